"""Monitors free disk space, raises and clears the node's NOSPACE alarm, and maintains the space reserve.

A thread polls the disk (:class:`SpacePoller`), because a failing disk can block its caller. The event loop makes the
decisions (:class:`SpaceAlarmPolicy`, which has no thread or clock of its own). An alarm is a log entry
(:mod:`raftkv.machine.alarms`), so all members reject the same commands.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from typing import Final

from persistence.files import DiskSpace, Files
from persistence.reserve import Reserve
from raftkv.commands.registry import Argv
from raftkv.machine.alarms import NOSPACE, Alarms, clear_command, raise_command
from raftkv.machine.batch import ALARM, Group
from raftkv.protocol.encoder import encode_commands
from raftkv.server.telemetry import human_bytes

POLL_INTERVAL_S: Final = 1.0
"""The interval between two checks of free space."""
PROPOSE_RETRY_S: Final = 2.0
"""The delay before an alarm change that has not taken effect is proposed again."""


def alarm_group(argv: Argv) -> Group:
    """Encode the command ``argv``, which raises or clears a cluster alarm, as an item of a Raft log entry."""
    return Group(ALARM, 0, 1, encode_commands([argv]))


class SpacePoller:
    """A thread that polls free disk space. ``report`` is called on that thread after each poll and must not block."""

    def __init__(
        self,
        path: str,
        reserve: Reserve,
        files: Files,
        low_bytes: Callable[[], int],
        report: Callable[[DiskSpace], object],
    ) -> None:
        self._path = path
        self._reserve = reserve
        self._files = files
        self._low_bytes = low_bytes
        self._report = report
        self._stopped = threading.Event()
        # A daemon thread, so that a hung disk cannot keep the process from exiting.
        self._thread = threading.Thread(target=self._run, name="disk-space", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Stop polling, without waiting for a poll in progress."""
        self._stopped.set()

    def _run(self) -> None:
        while not self._stopped.is_set():
            try:
                self._report(self.poll())
            except OSError:
                pass  # the log detects and reports disk failures
            except RuntimeError:
                return  # the event loop is closed
            self._stopped.wait(POLL_INTERVAL_S)

    def poll(self) -> DiskSpace:
        """Measure and return the disk space.

        The node keeps some space reserved for when the disk fills up (:class:`persistence.reserve.Reserve`). If that
        reserve is missing or incomplete and there is room, allocate it first.
        """
        reserve, space = self._reserve, self._files.space(self._path)
        held = 0 if reserve.shortage else reserve.held_bytes  # after a shortage allocate() needs extra room
        lacking = reserve.size_bytes - held
        if reserve.needs_allocation and space.free >= lacking + self._low_bytes():
            reserve.allocate()
            space = self._files.space(self._path)
        return space


class SpaceAlarmPolicy:
    """Decides when to raise and clear the node's NOSPACE alarm. ``propose`` submits an alarm command, best effort."""

    def __init__(
        self,
        node_id: str,
        reserve: Reserve,
        alarms: Callable[[], Alarms],
        propose: Callable[[Argv], object],
        shortage: Callable[[], str] = str,
    ) -> None:
        """``shortage`` returns a description of an operation that currently lacks disk space, or an empty string if
        there is none.
        """
        self._node_id = node_id
        self._reserve = reserve
        self._shortage = shortage
        self._alarms = alarms
        self._propose = propose
        self._proposed_at = -PROPOSE_RETRY_S

    def update(self, now: float, free: int, low: int, high: int) -> None:
        """Raise the NOSPACE alarm if ``free`` bytes are below ``low``, or if an operation lacks disk space. Clear the
        alarm once ``free`` exceeds ``high``.
        """
        own = self._alarms().nospace_alarm(self._node_id)
        reason = self.alarm_reason(free, low)
        if own is None and reason:
            self._propose_throttled(now, raise_command(self._node_id, NOSPACE, reason))
        elif own is not None and not reason and free > high:
            self._propose_throttled(now, clear_command(self._node_id, NOSPACE))

    def alarm_reason(self, free: int, low: int) -> str:
        """Return why this node should raise its NOSPACE alarm, given ``free`` bytes and the threshold ``low``. Return
        an empty string if there is enough disk space.
        """
        shortage = self._shortage() or self._reserve.shortage
        if shortage:
            return shortage
        if free < low:
            return f"{human_bytes(free)} free, below disk_low_bytes {human_bytes(low)}"
        return ""

    def clear_removed_members(self, now: float, members: Iterable[str]) -> None:
        """Clear the alarms of removed nodes, which cannot do so themselves. Called on the leader."""
        known = set(members)
        for alarm in self._alarms().active:
            if alarm.node not in known:
                self._propose_throttled(now, clear_command(alarm.node, alarm.kind))

    def _propose_throttled(self, now: float, argv: Argv) -> None:
        if now - self._proposed_at >= PROPOSE_RETRY_S:
            self._proposed_at = now
            self._propose(argv)
