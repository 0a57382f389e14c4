"""Rebuilds a replica's state from its own snapshot and log, after a failed apply left it partially updated.

The work is done on a second state machine, in steps. Subscribers and blocked clients therefore see no old entry a
second time, and the replica keeps answering its peers meanwhile.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, Protocol

from raftkv.consensus.journal import WriteAheadLog
from raftkv.consensus.repair.aborts import Abortable, Aborts
from raftkv.consensus.snapshots.manager import State
from raftkv.consensus.snapshots.receiver import Staged

STEP_ENTRIES: Final = 256
STEP_BYTES: Final = 512 * 1024
STEP_S: Final = 0.05
"""One step replays at most this much of the log, and starts no entry after this time."""


class Machine(Abortable, State, Protocol):
    """The replicated state machine."""

    def discard(self) -> Staged:
        """After a failed apply, detach the half-changed keyspace from the state machine. Return that keyspace for the
        caller to free.
        """
        ...

    def scratch(self) -> Machine:
        """Return a temporary, empty state machine in which to rebuild the state. It has no listeners, so replaying old
        entries in it notifies no clients.
        """
        ...

    def take_over(self, scratch: Any) -> None:
        """Replace this machine's state with that of ``scratch``, the temporary state machine in which the state was
        rebuilt. ``scratch`` must not be used afterwards.
        """
        ...


def rebuild(
    machine: Machine,
    snapshot: Iterable[bytes] | None,
    log: WriteAheadLog,
    entries: range,
    aborts: Aborts,
    monotonic: Callable[[], float],
) -> Iterator[None]:
    """Rebuild the state of ``machine`` by loading ``snapshot`` and replaying the index range ``entries`` of ``log``.

    The generator yields after each small step of work. ``machine`` is unchanged until the last step.
    """
    scratch = machine.scratch()
    staged = scratch.stage()
    try:
        if snapshot is not None:
            yield from _load(staged, snapshot)
            scratch.adopt(staged)
        first = entries.start
        while first < entries.stop:
            deadline = monotonic() + STEP_S
            for payload, index, _ in log.entries(first, min(STEP_ENTRIES, entries.stop - first), STEP_BYTES):
                aborts.replay(scratch, index, payload)
                first = index + 1
                if monotonic() >= deadline:
                    break
            yield
    except BaseException:
        # The next attempt needs the room in the disk tier, of which the garbage collector knows nothing.
        staged.release(sys.maxsize)
        scratch.discard().release(sys.maxsize)
        raise
    machine.take_over(scratch)


def _load(staged: Staged, snapshot: Iterable[bytes]) -> Iterator[None]:
    for chunk in snapshot:
        is_loaded = staged.offer(chunk)
        yield
        while not is_loaded:  # the disk tier is behind
            is_loaded = staged.offer(b"")
            yield
    staged.finish()
