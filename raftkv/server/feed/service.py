"""Tracks this node's watchers and delivers key changes to them.

Each message contains all the changes of one log entry, so a client can resume on any node from the index of its last
message. The stream never has gaps: if this node cannot deliver the next change, it ends the watch.

A watcher that starts in the past waits for the next replay, which serves all watchers waiting at that time. Changes
applied during the replay are buffered and sent after it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final

from raftkv.config import Settings
from raftkv.consensus.node import RaftNode
from raftkv.errors import BusyError, CommandError, NoLeaderError, RaftKVError
from raftkv.machine.changes import Change, Changes, Interest, Interests
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import Push
from raftkv.server.clients import Client, ContainedObserver
from raftkv.server.feed.past import Past, Way
from raftkv.server.telemetry import contain

PROGRESS_S: Final = 0.5
"""The interval between progress messages, which report the applied index and double as heartbeats."""
LEADERLESS_S: Final = 3.0
"""Watches end after this long without a leader, as the node may be partitioned. An ordinary election is shorter."""
STUCK_S: Final = 5.0
"""A client that reads nothing for this long during a replay is disconnected, because it delays the other watchers."""
CHANGE_BYTES: Final = 100
"""An upper bound on the size of a change in a message, excluding its key and value."""


@dataclass(slots=True, eq=False)
class Watcher:
    """One client's watch."""

    client: Client
    interests: frozenset[Interest]
    told: int
    """The index up to which all changes have been sent."""
    is_live: bool = False
    held: bytearray | None = None
    """Live messages buffered until the watcher's replay has finished."""


class Feed:
    """Serves RAFT.WATCH for the clients of this node."""

    def __init__(
        self, raft: RaftNode, machine: StateMachine, past: Past, settings: Callable[[], Settings],
        monotonic: Callable[[], float],
    ) -> None:  # fmt: skip
        self._raft = raft
        self._machine = machine
        self._past = past
        self._settings = settings
        self._monotonic = monotonic
        self._watchers: dict[int, Watcher] = {}
        self._interests: Interests[Watcher] = Interests()
        self._soon = soon = asyncio.get_running_loop().call_soon
        self._changes = Changes(machine, self._interests, lambda: soon(self._tell), self._on_gap)
        self._observer = ContainedObserver(self._changes, self._on_failure)
        self._failed = False
        """Whether a change may have been missed."""
        self._replays: asyncio.Task[None] | None = None
        self._progress_at = self._led_at = 0.0

    @property
    def _applied(self) -> int:
        return self._raft.replica.core.applied

    # ------------------------------------------------------------ registration
    async def watch(self, client: Client, interests: Iterable[Interest], first: int | None) -> int:
        """Start a watch at entry ``first`` (None: the next entry) and return the index before it.

        Call this after a read barrier.
        """
        if first is None:
            first = self._applied + 1
        elif first > self._applied + 1:
            raise CommandError(f"the log ends with entry {self._applied}: FROM {first} is not an index of this cluster")
        elif first <= self._applied:
            await self._past.way_to(first)
        watcher = Watcher(client, frozenset(interests), first - 1, is_live=first > self._applied)
        self._watchers[client.id], client.follows = watcher, True
        self._interests.add(watcher, watcher.interests)
        self._machine.observe(self._observer, wanted=True)
        if not watcher.is_live and (self._replays is None or self._replays.done()):
            self._replays = asyncio.create_task(self._replay_all())
        return watcher.told

    def forget(self, client: Client) -> bool:
        """Remove the client's watch. Return whether it had one."""
        watcher = self._watchers.pop(client.id, None)
        if watcher is not None:
            client.follows, watcher.held = False, None
            self._interests.remove(watcher, watcher.interests)
            self._machine.observe(self._observer, wanted=bool(self._watchers))
        return watcher is not None

    def _end(self, watchers: Iterable[Watcher], error: RaftKVError) -> None:
        for one in [one for one in watchers if self._watchers.get(one.client.id) is one]:
            with contain("listener", one.client.close):
                self.forget(one.client)
                one.client.write(encode(Push([b"unwatched", one.told, str(error).encode(errors="replace")]), 3))

    # ------------------------------------------------------------ live changes
    def _tell(self) -> None:
        if self._raft.replica.core.halted:  # possibly mid-entry; a partial entry must not be delivered as complete
            self._end(self._watchers.values(), NoLeaderError("this node has halted; resume on another node"))
        if self._failed:
            self._fail_all()
        with contain("listener", self._fail_all):
            for index, changes in self._changes.take().items():
                for watcher, own in _shared_out(self._interests, index, changes).items():
                    with contain("listener", watcher.client.close):
                        self._deliver(watcher, index, own)

    def _deliver(self, watcher: Watcher, index: int, changes: list[Change]) -> None:
        limit = self._settings().pubsub_output_buffer_limit
        if watcher.is_live:
            self._send(watcher, index, changes)
        elif watcher.held is not None and len(watcher.held) + _size(changes) <= limit:
            watcher.held += _message(index, changes)
        else:
            watcher.held = None  # the next replay delivers these changes

    def _on_failure(self) -> None:
        """Handle an exception raised while collecting changes mid-entry. The watches end once that entry is applied."""
        if not self._failed:
            self._failed = True
            self._soon(self._tell)

    def _fail_all(self) -> None:
        self._failed = False
        self._end(self._watchers.values(), RaftKVError("internal error: changes may be missing; resume with FROM"))

    def _send(self, watcher: Watcher, index: int, changes: list[Change]) -> None:
        settings, unread, size = self._settings(), watcher.client.buffers()[1], _size(changes)
        if size > settings.client_output_buffer_limit:
            self._end([watcher], CommandError(
                f"the changes of entry {index} take {size} bytes, client_output_buffer_limit is "
                f"{settings.client_output_buffer_limit}; raise it, or watch from now on and read the keys again"
            ))  # fmt: skip
        elif watcher.is_live and unread > settings.pubsub_output_buffer_limit:
            self._end([watcher], BusyError("unread changes are above pubsub_output_buffer_limit; resume with FROM"))
        else:
            watcher.told = index
            watcher.client.write(_message(index, changes))

    def _on_gap(self) -> None:
        self._tell()
        self._end(
            self._watchers.values(),
            BusyError("this node has replaced its state; resume with FROM on any node"),
        )

    def step(self, now: float) -> None:
        """Send progress messages, and end all watches if there has been no leader for too long. Called periodically."""
        if self._raft.leader_id:
            self._led_at = now
        if not self._watchers or now < self._progress_at:
            return
        self._progress_at = now + PROGRESS_S
        self._tell()
        if now - self._led_at > LEADERLESS_S:
            self._end(self._watchers.values(), NoLeaderError("this node has no leader; resume on another node"))
        for one in [one for one in self._watchers.values() if not one.client.buffers()[1]]:
            self._send(one, self._applied if one.is_live else one.told, [])

    # ------------------------------------------------------------ replay
    async def _replay_all(self) -> None:
        with contain("listener", self._fail_all):
            await self._catch_up()

    async def _catch_up(self) -> None:
        while behind := [one for one in self._watchers.values() if not one.is_live]:
            told = min(one.told for one in behind)
            try:
                way = await self._past.way_to(told + 1)
            except RaftKVError as error:
                self._end((one for one in behind if one.told == told), error)
                continue
            try:
                await self._replay(way, told + 1, behind)
            except RaftKVError as error:
                self._end(behind, BusyError(f"the replay failed: {error.message}; resume on another node"))

    async def _replay(self, way: Way, first: int, watchers: list[Watcher]) -> None:
        self._tell()
        last = self._applied
        interests: Interests[Watcher] = Interests()
        for one in watchers:
            one.held = bytearray()
            interests.add(one, one.interests)
        async with aclosing(self._past.changes(way, first, last, interests)) as found:
            async for index, changes in found:
                for one, own in _shared_out(interests, index, changes).items():
                    if await one.client.drained(self._monotonic, STUCK_S) and self._watchers.get(one.client.id) is one:
                        self._send(one, index, own)
        self._tell()
        for one in watchers:
            if one.client.closing:
                self.forget(one.client)
            elif one.held is None:
                one.told = last
            elif self._watchers.get(one.client.id) is one:
                one.client.write(bytes(one.held))
                one.told, one.held, one.is_live = self._applied, None, True

    async def stop(self) -> None:
        """Cancel any replay in progress."""
        if self._replays is not None:
            self._replays.cancel()
            await asyncio.gather(self._replays, return_exceptions=True)


def _shared_out(interests: Interests[Watcher], index: int, changes: list[Change]) -> dict[Watcher, list[Change]]:
    found: dict[Watcher, list[Change]] = {}
    for change in changes:
        for one in interests.of(change.database, change.key):
            if one.told < index and not one.client.closing:
                found.setdefault(one, []).append(change)
    return found


def _size(changes: list[Change]) -> int:
    return sum(CHANGE_BYTES + len(one.key) + len(one.value or b"") for one in changes)


def _message(index: int, changes: list[Change]) -> bytes:
    rows = [[one.key, one.cause, one.kind, one.value, one.expires_ms] for one in changes]
    return encode(Push([b"changes", index, rows]), 3)
