"""Lists every use of pysyncobj's private interface.

The pysyncobj version is pinned, because this package's workarounds for its defects were tested against exactly that
code. :func:`check` refuses to start on another version or if a name below is missing.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any, Final

import pysyncobj
from pysyncobj import SyncObj, syncobj
from pysyncobj.journal import Journal
from pysyncobj.transport import Transport
from pysyncobj.version import VERSION

from raftkv.errors import InvariantError

PINNED: Final = "0.3.17"

OVERRIDDEN: Final = {
    "_SyncObj__applyLogEntries": "unpickles commands; raftkv passes them to the state machine as bytes",
    "_SyncObj__sendAppendEntries": "resends entries that are in flight; raftkv keeps a window for each follower",
    "_checkCommandsToApply": "takes commands from the engine's queue; proposals go to the log directly",
}
"""Methods that :class:`raftkv.consensus.engine.Engine` replaces, and why."""

CALLED: Final = {
    "_getLeader": "the leader that this node follows",
    "_SyncObj__updateClusterConfiguration": "sets the voters; raftkv has its own rules for membership changes",
}
"""Private methods that this package calls."""

REPLACED: Final = {
    "_SyncObj__serializer": "snapshots are checksummed, streamed and aligned with the log",
    "_SyncObj__lastSerializedEntry": "a snapshot whose file is damaged is written again",
    "_poller": "the event loop polls, not the engine",
    "_SyncObj__lastResponseTime": "last reply times, for check-quorum; a new voter starts with a fresh one",
    "_SyncObj__raftMatchIndex": "what each voter acknowledged to this leader, up to what is durable here",
}
"""Engine attributes that this package writes."""

REDIRECTED: Final = {
    "_SyncObj__raftCurrentTerm": "the term",
    "_SyncObj__raftCommitIndex": "the commit index, which this package also raises, without waiting for a tick",
    "_SyncObj__raftLastApplied": "the applied index; entries are applied here",
    "_SyncObj__raftState": "the role",
    "_SyncObj__raftLeader": "the leader that this node follows",
    "_SyncObj__otherNodes": "the other voters",
    "_SyncObj__noopIDx": "the first entry of this leader's term",
}
"""Engine attributes that :class:`raftkv.consensus.engine.Engine` turns into properties, to store them where this package
reads them without a call.
"""

READ: Final = {"_SyncObj__raftElectionDeadline": "0 from the trigger of an election until the tick that begins it"}
"""Engine attributes that this package reads."""

TRANSPORT_METHODS: Final = {
    "_onMessageReceived": "a message for the engine",
    "_onNodeConnected": "a member can be reached",
}
"""Private methods of the engine's Transport that this package calls."""

GLOBALS: Final = ("createJournal", "monotonicTime", "random")

_original_create_journal = syncobj.createJournal


def _create_journal(journal: Any) -> Any:
    return journal if isinstance(journal, Journal) else _original_create_journal(journal)


def check() -> None:
    """Raise InvariantError if the installed pysyncobj is not the pinned version, or lacks a private name that this
    package uses.
    """
    if VERSION != PINNED:
        msg = (
            f"pysyncobj {VERSION} is installed, but raftkv was verified only with {PINNED}; install pysyncobj=={PINNED}"
        )
        raise InvariantError(msg)
    missing = [name for name in (*OVERRIDDEN, *CALLED) if not hasattr(SyncObj, name)]
    attributes = SyncObj.__init__.__code__.co_names  # assigned in __init__, so no instance is needed
    missing += {name for name in (*REPLACED, *REDIRECTED, *READ) if name not in attributes}
    missing += [name for name in TRANSPORT_METHODS if not hasattr(Transport, name)]
    missing += [name for name in GLOBALS if not hasattr(syncobj, name)]
    if missing:
        msg = f"pysyncobj {VERSION} at {pysyncobj.__file__} lacks {', '.join(sorted(missing))}"
        raise InvariantError(msg)


def install(monotonic: Callable[[], float], rng: random.Random) -> None:
    """Patch pysyncobj to accept our log object as its ``Journal``, and to use the given clock and random generator.

    These are module globals of pysyncobj, so there is one clock and one generator per process. A simulation with many
    nodes in one process shares its virtual clock anyway.
    """
    check()
    syncobj.createJournal = _create_journal
    syncobj.monotonicTime = monotonic
    syncobj.random = rng


class NullPoller:
    """Replaces pysyncobj's socket poller and does nothing."""

    def subscribe(self, descr: object, callback: object, eventMask: int) -> None:  # noqa: N803 -- engine's name
        pass

    def unsubscribe(self, descr: object) -> None:
        pass

    def poll(self, timeout: float) -> None:
        pass
