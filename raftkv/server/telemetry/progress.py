"""Startup progress, updated by the recovery code and shown by ``/ready``, LOADING replies and the terminal.

Startup has three phases: ``log`` (bytes verified), ``snapshot`` (bytes loaded) and ``replay`` (entries applied, up to
the leader's commit index). The first two run on a thread, so that the event loop stays responsive.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Literal, TextIO

from raftkv.server.telemetry.logs import Logger

Phase = Literal["log", "snapshot", "replay"]

UNITS: Final[dict[Phase, str]] = {"log": "bytes", "snapshot": "bytes", "replay": "entries"}
REWRITE_S: Final = 0.25
"""How often the progress line on a terminal is redrawn."""
LOG_EVERY_S: Final = 5.0
"""How often progress is logged when there is no terminal."""
QUIET_S: Final = 1.0
"""No progress is reported for a startup shorter than this."""
RATE_AFTER_S: Final = 0.2
"""The minimum time over which a rate is computed."""


class AbandonedError(Exception):
    """The node was asked to stop during recovery."""


@dataclass(frozen=True, slots=True)
class RecoveryStatus:
    """The progress of recovery at one point in time."""

    phase: Phase
    done: int
    total: int
    """0 while unknown."""
    unit: str
    rate: float
    """Units per second since the phase began; 0 while it is too early to tell."""
    eta_s: float | None
    """The estimated time until the phase ends; None while it is too early to tell."""

    def as_dict(self) -> dict[str, Any]:
        """Return the status in a JSON-serializable form."""
        eta_s = None if self.eta_s is None else round(self.eta_s, 1)
        return {
            "phase": self.phase,
            "done": self.done,
            "total": self.total,
            "unit": self.unit,
            "rate": round(self.rate),
            "eta_s": eta_s,
        }

    def __str__(self) -> str:
        if not self.total:
            return f"{self.phase}: no progress reported yet"
        amount, rate = f"{self.done:,} of {self.total:,} entries", f"{self.rate:,.0f}/s"
        if self.unit == "bytes":
            amount, rate = f"{_mib(self.done)} of {_mib(self.total)} MiB", f"{_mib(self.rate)} MiB/s"
        eta = "" if self.eta_s is None else f", {rate}, {self.eta_s:.0f} s left"
        return f"{self.phase}: {amount} ({self.done / self.total:.0%}){eta}"


def _mib(size: float) -> str:
    return f"{size / 2**20:,.1f}"


class Progress:
    """Tracks recovery progress. One thread at a time may update it, and any thread may read it."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self.began = monotonic()
        self.seconds: dict[Phase, float] = {}
        """The duration of each completed phase."""
        self.finished = False
        self._abandoned = False
        self._phase: tuple[Phase, float] = ("log", self.began)
        self._at = (0, 0)
        self._works_since = self.began
        """When work on the phase actually began. A phase may first have to wait for the leader."""

    def begin(self, phase: Phase) -> None:
        """End the current phase and start the next."""
        self._close()
        self._at = (0, 0)
        self._works_since = self._monotonic()
        self._phase = (phase, self._works_since)

    def update(self, done: int, total: int) -> None:
        """Record progress in the phase's unit. Raises AbandonedError after :meth:`abandon`."""
        if self._abandoned:
            raise AbandonedError
        self._at = (done, total)
        if not done:
            self._works_since = self._monotonic()

    def end(self) -> None:
        """Mark recovery as complete: the node has caught up."""
        self._close()
        self.finished = True

    def abandon(self) -> None:
        """Cancel recovery: the next :meth:`update` raises AbandonedError."""
        self._abandoned = True

    @property
    def age_s(self) -> float:
        """The time since startup began."""
        return self._monotonic() - self.began

    def status(self) -> RecoveryStatus:
        (phase, _), (done, total) = self._phase, self._at
        elapsed_s = self._monotonic() - self._works_since
        rate = done / elapsed_s if elapsed_s >= RATE_AFTER_S else 0.0
        eta_s = max(0, total - done) / rate if rate and total else None
        return RecoveryStatus(phase, done, total, UNITS[phase], rate, eta_s)

    def _close(self) -> None:
        phase, began = self._phase
        self.seconds[phase] = self._monotonic() - began


async def report_progress(progress: Progress, log: Logger, terminal: TextIO | None) -> None:
    """Report progress until recovery ends, on a redrawn ``terminal`` line or else periodically in the log."""
    logged_s = QUIET_S - LOG_EVERY_S
    try:
        while not progress.finished:
            await asyncio.sleep(REWRITE_S)
            status = progress.status()
            if progress.finished or progress.age_s < QUIET_S or not status.total:
                continue
            if terminal is not None:
                # Return the cursor to the start, so that a log record overwrites the line instead of following it.
                _write(terminal, f"raftkv: {status}\r")
            elif progress.age_s - logged_s >= LOG_EVERY_S:
                logged_s = progress.age_s
                log.info("recovering", **status.as_dict())
    finally:
        if terminal is not None:
            _write(terminal, "")


def _write(terminal: TextIO, line: str) -> None:
    terminal.write(f"\r\x1b[K{line}")
    terminal.flush()
