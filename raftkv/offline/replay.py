"""The process that replays past log entries for watchers and rollbacks (:mod:`raftkv.server.watch.log_replayer`).

A node forks it, which is quick. A node with tiering runs this module as a program instead, with a socket as standard
input, because the replay needs a tier of its own and RocksDB cannot be used in a forked child.
"""

from __future__ import annotations

import gc
import logging
import os
import signal
import socket
import sys
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, islice, takewhile
from struct import Struct
from typing import BinaryIO, Final, TypeAlias

import msgspec

from persistence.archive import LogPosition, entries_after
from persistence.files import OsFiles
from persistence.points import plan_restore
from raftkv.consensus.repair.aborts import Aborts
from raftkv.errors import Position, RaftKVError
from raftkv.machine.changes import ChangeCollector, Entry, Interest, InterestIndex, known_markers
from raftkv.machine.machine import StateMachine
from raftkv.offline.arithmetic import check_past_entry
from raftkv.offline.backup import translate_errors
from raftkv.offline.past import PastBatch, PastState, shard_point
from raftkv.offline.points import Replay, RestoreTarget
from raftkv.offline.restorable import restorable
from raftkv.offline.state import load_snapshot
from raftkv.offline.tier import bounded_machine, tiered_limit
from raftkv.platform.sockets import wait_until_closed
from raftkv.serialization import encode_msgpack
from raftkv.util import forked
from raftkv.util.system_memory import memory_available

FRAME: Final = Struct(">QQ")
"""Frame header: (index, length). Frames carry entries to the child and changes back. Index 0 carries the request to the
child, or an error back.
"""
_Entries: TypeAlias = Iterator[tuple[int, bytes]]


@dataclass(frozen=True, order=True)
class ReplayBase:
    """The starting point of a log replay: the state after entry ``index``.

    That state comes from the ``snapshot`` file or from the log ``archive``. If neither is set, it is the empty state.
    """

    index: int = 0
    snapshot: str = ""
    archive: str = ""


class ReplayRequest(msgspec.Struct, frozen=True):
    """Asks for the changes that the entries ``first`` to ``last`` made to the keys in ``interests``."""

    base: tuple[int, bytes, bytes]
    """The fields of a :class:`ReplayBase`. Paths are bytes, because they need not be UTF-8."""
    first: int
    last: int
    interests: list[Interest]
    aborts: dict[int, dict[int, Position]]
    is_added_shard: bool
    tier: bytes | None
    """The directory for a temporary tier, or None to keep everything in memory."""
    wants_past: bool = False
    """Asks instead for the keys of the only interest, a prefix, as they were before ``first`` and if they differ now."""
    shard: int | None = None
    """With ``wants_past``, the group's number if it is a shard now."""
    stepwise: frozenset[int] = frozenset()
    """The entries that the node has applied one command at a time."""


def framed(index: int, body: bytes) -> bytes:
    return FRAME.pack(index, len(body)) + body


def serve(parent: socket.socket) -> None:
    """Read a request and the log entries that follow it, and send back the changes."""
    logging.disable()  # scripts have already logged their output once
    frames = _received_frames(parent.makefile("rb"))
    try:
        for _, request in islice(frames, 1):
            _replay(parent, msgspec.msgpack.decode(request, type=ReplayRequest), frames)
    except RaftKVError as error:
        parent.sendall(framed(0, error.message.encode(errors="replace")))
        deque(frames, 0)  # exiting with unread input would reset the connection and lose the error


def _replay(parent: socket.socket, request: ReplayRequest, entries: _Entries) -> None:
    aborts = Aborts()
    aborts.by_entry, aborts.stepwise = request.aborts, {*request.stepwise}
    tier = request.tier
    machine = (
        StateMachine.for_replay()
        if tier is None
        else bounded_machine(os.fsdecode(tier), tiered_limit(memory_available()))
    )
    base = ReplayBase(request.base[0], os.fsdecode(request.base[1]), os.fsdecode(request.base[2]))
    archived = _load_base(machine, base, request.first, aborts)
    gc.freeze()  # leave inherited objects untouched; collect only garbage from the replay
    gc.enable()
    send = _send_past if request.wants_past else _send_changes
    send(parent, request, machine, aborts, _until_last(request, machine, chain(archived, entries)))


def _until_last(request: ReplayRequest, machine: StateMachine, entries: _Entries) -> _Entries:
    index = request.base[0]
    for index, payload in entries:
        check_past_entry(machine, index, payload)
        yield index, payload
        if index == request.last:
            return
    raise RaftKVError(f"entry {index + 1} cannot be read from the log")


def _send_changes(
    parent: socket.socket, request: ReplayRequest, machine: StateMachine, aborts: Aborts, entries: _Entries
) -> None:
    interests = InterestIndex[None]()
    interests.add(None, request.interests)
    changes, observes = ChangeCollector(machine, interests), False
    for index, payload in entries:
        if index >= request.first and not observes:
            observes = True
            machine.observe(changes, wanted=True)
            machine.shards.handover_listeners.append(changes.handed_over)
            machine.placing.listeners.append(changes.rules_changed)
            if index > 1 and machine.shards.number is not None:
                parent.sendall(framed(index - 1, encode_msgpack(Entry([], known_markers(machine)))))
        aborts.replay(machine, index, payload)
        found = changes.take().get(index, [])
        if request.is_added_shard and machine.shards.number is None:
            found = []
        if found or index == request.last:
            parent.sendall(framed(index, encode_msgpack(Entry.of(found))))


def _send_past(
    parent: socket.socket, request: ReplayRequest, machine: StateMachine, aborts: Aborts, entries: _Entries
) -> None:
    """Send batches of past keys. Only the final batch, which is empty, carries the index ``last``."""
    ((number, prefix, _),) = request.interests
    past, time_ms, shard, then = None, 0, request.shard, None
    for index, payload in entries:
        if index == request.first:
            if shard is not None:
                then = shard_point(machine, shard, prefix)
            elif machine.shards.number is not None:
                raise RaftKVError("the cluster was sharded at that point; choose a later one, or restore a backup")
            past, time_ms = PastState(machine, number, prefix, then), machine.stamp_ms
        aborts.replay(machine, index, payload)
    assert past is not None
    machine.keyspace.now_ms = machine.stamp_ms
    if shard is not None:
        points = encode_msgpack((then, shard_point(machine, shard, prefix)))
        parent.sendall(framed(request.first - 1, encode_msgpack(PastBatch(time_ms, [], points))))
    for keys in past.differences():
        parent.sendall(framed(request.first - 1, encode_msgpack(PastBatch(time_ms, keys))))
    parent.sendall(framed(request.last, encode_msgpack(PastBatch(time_ms, []))))


def _load_base(machine: StateMachine, base: ReplayBase, first: int, aborts: Aborts) -> _Entries:
    """Load the state from which a replay of entry ``first`` and later entries starts.

    Return the archived entries that fill the gap between that state and the start of this node's log.
    """
    if base.archive:
        # Entry 1 changes nothing, so the state after it also serves as the state before it.
        files, target = OsFiles(), RestoreTarget(index=max(1, first - 1))
        with translate_errors(base.archive):
            held = restorable(base.archive, files).find(target.index)[-1]  # this node's history is the newest
        point = Replay(base.archive, held, target, files, into=(machine, aborts)).load()
        return _archived_entries(base, LogPosition(point.index, point.term))
    if base.snapshot:
        load_snapshot(base.snapshot, into=machine)
    return iter(())


def _archived_entries(base: ReplayBase, start: LogPosition) -> _Entries:
    files, index = OsFiles(), start.index
    with translate_errors(base.archive):
        found = plan_restore(base.archive, files, to_index=start.index)
        entries = entries_after(files, found.run, start, found.cluster_id)
        for entry in takewhile(lambda entry: entry.index <= base.index, entries):
            index = entry.index
            yield index, entry.payload
    if index != base.index:
        raise RaftKVError(f"entry {index + 1} is neither in the archive nor in the log")


def _received_frames(file: BinaryIO) -> _Entries:
    while head := file.read(FRAME.size):
        index, size = FRAME.unpack(head)
        yield index, file.read(size)


def _exit_with(parent: socket.socket) -> None:
    """End this process once the node has closed its socket, as it does when it is killed."""
    wait_until_closed(parent)
    os.kill(os.getpid(), signal.SIGTERM)


def _main() -> None:
    parent = socket.socket(fileno=sys.stdin.fileno())
    os.nice(forked.CHILD_NICENESS)
    gc.disable()
    threading.Thread(target=_exit_with, args=(parent,), daemon=True).start()
    with suppress(ConnectionError, KeyboardInterrupt):
        serve(parent)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # it must not interrupt the removal of the tier at exit


if __name__ == "__main__":
    _main()
