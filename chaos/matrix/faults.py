"""The faults that can be injected at a failpoint, which form the columns of the matrix."""

from __future__ import annotations

import errno
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Final

from chaos.disk import SURVIVALS, Call, Disk, Killed, PowerCut, ProcessCrash, Survival

SEEDS: Final = 3
"""The number of seeds per fault in a full run."""
SAMPLED: Final = ("nothing", "names", "scattered")
"""The power cut survival modes used in a sampled run."""
RECOVERY_FAULTS_MAX: Final = 40
"""The maximum number of calls in one recovery that get a second fault."""


class CellDisk(Disk):
    """The simulated disk for one run of the crash matrix. It has one injected fault, and ``survival`` selects which
    unsynced changes survive a power cut (:data:`chaos.disk.Survival`).
    """

    def __init__(self, label: str) -> None:
        super().__init__(Random(label))  # noqa: S311 -- seeded on purpose
        self.make_dir("data")
        self.survival: Survival = "random"
        self.cuts = 0
        self.flip_at = 0
        self.flipped = ""
        """The file in which a bit was changed."""
        self._written: Call | None = None
        self._mutations = 0
        self._seed = self.rng.randrange(1 << 30)
        self.on_call = self._flip_before

    def power_cut(self, seed: int | None = None, survival: Survival | None = None) -> None:
        """Simulate a power cut. ``survival`` selects which unsynced changes remain, and defaults to ``self.survival``.

        Without ``seed``, the random choices depend only on this disk's seed and on the number of power cuts so far.
        """
        self.cuts += 1
        super().power_cut(self._seed + self.cuts if seed is None else seed, survival or self.survival)

    def flip_after(self, number: int) -> None:
        """Flip a bit in the data written by call ``number``, just before the following call."""
        self.arm(0)
        self._mutations, self.flip_at = 0, number

    def _flip_before(self, call: Call) -> None:
        if self.flip_at:
            self._mutations += 1
            if self._mutations == self.flip_at:
                self._written = call
            elif self._mutations > self.flip_at:
                self.flip_now()

    def flip_now(self) -> None:
        """Apply the pending bit flip, if there is one and its file still exists."""
        written, self._written = self._written, None
        if written is not None and written.path in self.names and written.length:
            offset = written.offset + self.rng.randrange(written.length)
            if offset < len(self.names[written.path].content):
                self.flip(written.path, offset)
                self.flipped = written.path


@dataclass(frozen=True, slots=True)
class Fault:
    """A disk fault or crash to inject. ``column`` is its column in the results table, which several faults
    may share.
    """

    column: str
    name: str
    applies: Callable[[str], bool]
    """Tests whether the fault applies to an operation."""
    raises: int | type[ProcessCrash] | None = None
    lasting: bool = False
    survival: Survival = "random"
    during_recovery: bool = False
    """Whether a second power cut is injected during recovery."""
    sampled: bool = True
    """Whether the fault is included in a sampled run."""

    def arm(self, disk: CellDisk, number: int) -> None:
        """Arm the fault for the ``number``-th call from now."""
        disk.survival = self.survival
        if self.raises is None:
            disk.flip_after(number)
        else:
            disk.arm(number, self.raises, lasting=self.lasting)

    def end(self, disk: CellDisk) -> None:
        """End the run with a power cut or a kill, leaving the disk as recovery will find it."""
        disk.capacity_bytes = None
        if self.raises is None:
            disk.flip_now()
        disk.flip_at = 0
        if self.raises is PowerCut:
            disk.power_cut()
        else:
            disk.kill()


def _any(_operation: str) -> bool:
    return True


def _takes_space(operation: str) -> bool:
    return operation not in ("unlink", "syncdir", "truncate")


def _writes(operation: str) -> bool:
    return operation == "write"


FAULTS: Final = (
    Fault("killed", "killed", _any, Killed),
    *(
        Fault(
            "power", f"power cut, survives: {survival}", _any, PowerCut, survival=survival, sampled=survival in SAMPLED
        )
        for survival in SURVIVALS
    ),
    Fault("again", "power cut, and another in the recovery", _any, PowerCut, during_recovery=True),
    Fault("full", "ENOSPC", _takes_space, errno.ENOSPC),
    Fault("full", "ENOSPC from here on", _takes_space, errno.ENOSPC, lasting=True, sampled=False),
    Fault("EIO", "EIO", _any, errno.EIO),
    Fault("EIO", "EIO from here on", _any, errno.EIO, lasting=True, sampled=False),
    Fault("EROFS", "read-only from here on", _any, errno.EROFS, lasting=True),
    Fault("flip", "bit flip", _writes),
)
COLUMNS: Final = tuple(dict.fromkeys(fault.column for fault in FAULTS))
