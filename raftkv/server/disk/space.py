"""Monitors free disk space, raises and clears the node's NOSPACE alarm, and maintains the space reserve.

A thread polls the disk (:class:`SpacePoller`), because a failing disk can block its caller. The event loop makes the
decisions (:class:`SpaceAlarmPolicy`, which has no thread or clock of its own). An alarm is a log entry
(:mod:`raftkv.machine.alarms`), so all members reject the same commands.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from typing import Final

from persistence.files import Files, Space
from persistence.reserve import Reserve
from raftkv.commands.registry import Argv
from raftkv.machine.alarms import NOSPACE, Alarms, clearing, raising
from raftkv.machine.batch import ALARM, Group
from raftkv.protocol.encoder import encode_commands
from raftkv.server.telemetry import human_bytes

LOOK_S: Final = 1.0
"""The interval between two checks of free space."""
ORDER_AGAIN_S: Final = 2.0
"""The delay before an alarm change that has not taken effect is proposed again."""


def alarm_group(words: Argv) -> Group:
    """Build the command group that raises or clears an alarm."""
    return Group(ALARM, 0, 1, encode_commands([words]))


class SpaceWatch:
    """A thread that polls free disk space. ``report`` is called on that thread after each poll and must not block."""

    def __init__(
        self, path: str, reserve: Reserve, files: Files, low_bytes: Callable[[], int], report: Callable[[Space], object]
    ) -> None:
        self._path = path
        self._reserve = reserve
        self._files = files
        self._low_bytes = low_bytes
        self._report = report
        self._ended = threading.Event()
        # A daemon thread, so that a hung disk cannot keep the process from exiting.
        self._thread = threading.Thread(target=self._run, name="disk-space", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Stop polling, without waiting for a poll in progress."""
        self._ended.set()

    def _run(self) -> None:
        while not self._ended.is_set():
            try:
                self._report(self.look())
            except OSError:
                pass  # the log detects and reports disk failures
            except RuntimeError:
                return  # the event loop is closed
            self._ended.wait(LOOK_S)

    def look(self) -> Space:
        """Reallocate the reserve if it is missing or incomplete and there is room, then return the disk space."""
        reserve, space = self._reserve, self._files.space(self._path)
        held = 0 if reserve.shortage else reserve.held_bytes  # after a shortage allocate() needs extra room
        lacking = reserve.size_bytes - held
        if reserve.wanting and space.free >= lacking + self._low_bytes():
            reserve.make()
            space = self._files.space(self._path)
        return space


class SpaceKeeper:
    """Decides when to raise and clear the node's NOSPACE alarm. ``propose`` submits an alarm command, best effort."""

    def __init__(
        self,
        node_id: str,
        reserve: Reserve,
        alarms: Callable[[], Alarms],
        order: Callable[[Argv], object],
        shortage: Callable[[], str] = str,
    ) -> None:
        """``shortage`` describes any other operation that lacks space, or returns an empty string."""
        self._node_id = node_id
        self._reserve = reserve
        self._shortage = shortage
        self._alarms = alarms
        self._order = order
        self._ordered_at = -ORDER_AGAIN_S

    def look(self, now: float, free: int, low: int, high: int) -> None:
        """Raise the alarm if ``free`` is below ``low`` or there is a shortage. Clear it once ``free`` exceeds
        ``high``.
        """
        own = self._alarms().of(self._node_id)
        trouble = self.trouble(free, low)
        if own is None and trouble:
            self._order_at(now, raising(self._node_id, NOSPACE, trouble))
        elif own is not None and not trouble and free > high:
            self._order_at(now, clearing(self._node_id, NOSPACE))

    def trouble(self, free: int, low: int) -> str:
        """Return the reason to raise an alarm, or empty if there is none."""
        shortage = self._shortage() or self._reserve.shortage
        if shortage:
            return shortage
        if free < low:
            return f"{human_bytes(free)} free, below disk_low_bytes {human_bytes(low)}"
        return ""

    def clear_of_former(self, now: float, members: Iterable[str]) -> None:
        """Clear the alarms of removed nodes, which cannot do so themselves. Called on the leader."""
        known = set(members)
        for one in self._alarms().standing:
            if one.node not in known:
                self._order_at(now, clearing(one.node, one.kind))

    def _order_at(self, now: float, words: Argv) -> None:
        if now - self._ordered_at >= ORDER_AGAIN_S:
            self._ordered_at = now
            self._order(words)
