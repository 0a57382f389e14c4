"""Tracks this node's watchers and delivers key changes to them.

Each message contains all the changes of one log entry, so a client can resume on any node from the index of its last
message. The stream never has gaps: if this node cannot deliver the next change, it ends the watch.

A watcher that starts in the past waits for the next replay, which serves all watchers waiting at that time. Changes
applied during the replay are buffered and sent after it. A recent past is replayed from the backlog instead of the log.
That is cheap, so a client that reads slowly gets a replay of its own.

A shard streams its own keys only. A watcher that follows moves gets a marker whenever slots arrive or leave; the client
merges the shards' streams by them. Any other watch ends when one of its keys may have left, instead of falling silent.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import aclosing
from dataclasses import dataclass
from itertools import islice
from typing import Final

import msgspec

from raftkv.config import Settings
from raftkv.consensus.node import RaftNode
from raftkv.errors import BusyError, CommandError, NoLeaderError, ProtocolError, RaftKVError
from raftkv.machine.changes import FILTERED_MAX, Change, ChangeCollector, Entry, Interest, InterestIndex, Marker
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards.state import Handover
from raftkv.offline.replay import ReplayBase
from raftkv.protocol.change_merge import RULES
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import Push
from raftkv.serialization import encode_msgpack
from raftkv.server.client_state import Client, ContainedObserver
from raftkv.server.runtime import Component, GroupEvents
from raftkv.server.telemetry import contain
from raftkv.server.watch.backlog import BYTES_MAX, Backlog
from raftkv.server.watch.log_replayer import LogReplayer
from raftkv.store.placement import Placement

PROGRESS_S: Final = 0.5
"""The interval between progress messages, which report the applied index and double as heartbeats."""
LEADERLESS_S: Final = 3.0
"""Watches end after this long without a leader, as the node may be partitioned. An ordinary election is shorter."""
STUCK_S: Final = 5.0
"""A client that reads nothing for this long during a replay is disconnected, because it delays the other watchers."""
CHANGE_BYTES: Final = 100
"""An upper bound on the size of a change in a message, excluding its key and value."""
INTERESTS_MARK: Final = b"I"
"""The type prefix of a peer message that lists what the sender's clients watch."""
_SHARED_NAME_BYTES_MAX: Final = 512


class ShardedError(CommandError):
    """A watch without MOVES cannot follow its keys on a sharded cluster."""

    code = "SHARDED"

    def __init__(self, cause: str) -> None:
        super().__init__(f"{cause}; use the proxy port, or RAFT.WATCH ... MOVES on every shard, as changes() does")


@dataclass(slots=True, eq=False)
class Watcher:
    """One client's watch."""

    client: Client
    interests: frozenset[Interest]
    sent_index: int
    """The index up to which all changes have been sent."""
    follows_moves: bool = False
    is_live: bool = False
    is_recent: bool = False
    """Whether it catches up from the backlog, and so need not wait for a replay of the log."""
    is_alone: bool = False
    """Whether it has left the shared replays, for one of its own."""
    predates_shards: bool = False
    """Whether the watch began on an unsharded cluster. It ends at the first move, while the new shard's log is short."""
    buffered: bytearray | None = None
    """Live messages buffered until the watcher's replay has finished."""
    dropped: tuple[int, str] | None = None
    """The entry that dropped the watched branch, and the error that ends the watch there."""


class WatchService(Component):
    """Serves RAFT.WATCH for the clients of this node."""

    def __init__(
        self,
        raft: RaftNode,
        machine: StateMachine,
        replayer: LogReplayer,
        settings: Settings,
        monotonic: Callable[[], float],
    ) -> None:
        self._raft = raft
        self._machine = machine
        self._replayer = replayer
        self._settings = settings
        self._monotonic = monotonic
        self._watchers: dict[int, Watcher] = {}
        self._interests: InterestIndex[Watcher] = InterestIndex()
        self._soon = soon = asyncio.get_running_loop().call_soon
        self._changes = ChangeCollector(machine, self._interests, lambda: soon(self._deliver_pending), self._on_gap)
        machine.shards.handover_listeners.append(self._on_handover)
        machine.placing.listeners.append(self._on_placement)
        self._observer = ContainedObserver(self._changes, self._on_failure)
        self._failed = False
        """Whether a change may have been missed."""
        self._replays: dict[bool | Watcher, asyncio.Task[None]] = {}
        """By :attr:`Watcher.is_recent`, or by the watcher that is alone."""
        self._progress_at = self._leader_seen_at = 0.0
        self._backlog = Backlog(machine)

    def attach(self, events: GroupEvents) -> None:
        events.messages.register(INTERESTS_MARK, self._on_interests)
        events.disputed.subscribe(self._backlog.clear)

    def limit_memory(self, size: int) -> None:
        self._backlog.bytes_max = min(size, BYTES_MAX)

    def apply_settings(self, settings: Settings) -> None:
        self._settings = settings

    @property
    def _applied(self) -> int:
        return self._raft.replica.core.applied

    # ------------------------------------------------------------ registration
    async def watch(
        self, client: Client, interests: Iterable[Interest], first: int | None, *, follows_moves: bool = False
    ) -> int:
        """Start streaming key changes to ``client`` from log entry ``first``, or from the next entry if ``first`` is
        None.

        Return the index of the entry just before the starting one. Call this after a read barrier.
        """
        interests = frozenset(interests)
        if first is None:
            first = self._applied + 1
        elif first > self._applied + 1:
            raise CommandError(f"the log ends with entry {self._applied}: FROM {first} is not an index of this cluster")
        elif first <= self._applied and not self._backlog.covers(interests, first - 1):
            await self._replayer.find_base(first)
        if client.deselected:  # since the command was admitted
            raise CommandError(client.deselected)
        watcher = Watcher(client, interests, first - 1, follows_moves, is_live=first > self._applied)
        watcher.predates_shards = self._machine.shards.number is None
        self._watchers[client.id], client.is_watcher = watcher, True
        client.on_close(self, self.forget, on_reset=True)
        self._interests.add(watcher, watcher.interests)
        self._machine.observe(self._observer, wanted=True)
        if not watcher.is_live:
            self._await_replay(watcher)
        return watcher.sent_index

    def is_live(self, client: Client) -> bool:
        """Return whether the client's watch has caught up with the state machine."""
        return self._watchers[client.id].is_live

    def hand_over(self, client: Client) -> Watcher | None:
        """Remove and return the client's watch, if it has one here, for the proxy to continue."""
        watcher = self._watchers.get(client.id)
        self.forget(client)
        return watcher

    def forget(self, client: Client) -> bool:
        """Remove the client's watch. Return whether it had one."""
        watcher = self._watchers.pop(client.id, None)
        if watcher is not None:
            client.is_watcher, watcher.buffered = False, None
            self._interests.remove(watcher, watcher.interests)
            self._machine.observe(self._observer, wanted=bool(self._watchers))
        return watcher is not None

    def on_branch_dropped(self, database: int, reason: str) -> None:
        """End the watches of a branch after the entry being applied, because the next branch may get its database."""
        for watcher in self._watchers.values():
            if watcher.dropped is None and any(item.database == database for item in watcher.interests):
                watcher.dropped = self._machine.index, reason

    def _end(self, watchers: Iterable[Watcher], error: RaftKVError) -> None:
        for watcher in [watcher for watcher in watchers if self._watchers.get(watcher.client.id) is watcher]:
            with contain("listener", watcher.client.close):
                self.forget(watcher.client)
                watcher.client.write(
                    encode(Push([b"unwatched", watcher.sent_index, str(error).encode(errors="replace")]), 3)
                )

    # ------------------------------------------------------------ live changes
    def _deliver_pending(self) -> None:
        if self._raft.replica.core.halted:  # possibly mid-entry; a partial entry must not be delivered as complete
            self._end(self._watchers.values(), NoLeaderError("this node has halted; resume on another node"))
        elif self._raft.replica.core.dispute:
            self._end(self._watchers.values(), NoLeaderError("this replica may be wrong; resume on another node"))
        if self._failed:
            self._fail_all()
        with contain("listener", self._fail_all):
            for index, items in self._changes.take().items():
                entry = Entry.of(items)
                for watcher, own in _by_watcher(
                    self._interests, self._watchers.values(), index, entry, self._machine
                ).items():
                    with contain("listener", watcher.client.close):
                        self._deliver(watcher, index, own)

    def _on_handover(self, handover: Handover) -> None:
        if self._watchers:
            self._changes.handed_over(handover)

    def _deliver(self, watcher: Watcher, index: int, entry: Entry) -> None:
        limit = self._settings.pubsub_output_buffer_limit
        if self._watchers.get(watcher.client.id) is not watcher:
            return
        if watcher.is_live:
            self._send(watcher, index, entry)
        elif (
            watcher.buffered is not None
            and watcher.dropped is None
            and len(watcher.buffered) + _size(entry.changes) <= limit
            and (watcher.follows_moves or not entry.markers)
        ):
            watcher.buffered += _message(index, entry)
        else:
            watcher.buffered = None  # the next replay delivers these changes

    def _on_failure(self) -> None:
        """Handle an exception that occurred while collecting the key changes of a log entry.

        Changes may be missing, so all watches are ended with an error once the entry has been applied.
        """
        if not self._failed:
            self._failed = True
            self._soon(self._deliver_pending)

    def _fail_all(self) -> None:
        self._failed = False
        self._end(self._watchers.values(), RaftKVError("internal error: changes may be missing; resume with FROM"))

    def _send(self, watcher: Watcher, index: int, entry: Entry) -> None:
        settings, unread, size = self._settings, watcher.client.buffers()[1], _size(entry.changes)
        if entry.markers and not watcher.follows_moves:
            watcher.sent_index = index - 1
            self._end([watcher], ShardedError("slots have moved, or the placement rules have changed"))
        elif watcher.dropped is not None and index >= watcher.dropped[0]:
            last, reason = watcher.dropped
            if index == last:  # its other changes are obsolete, or belong to the next branch
                watcher.client.write(_message(last, Entry([row for row in entry.changes if row.kind == b"none"], [])))
            watcher.sent_index = last
            self._end([watcher], CommandError(reason))
        elif size > settings.client_output_buffer_limit:
            self._end(
                [watcher],
                CommandError(
                    f"the changes of entry {index} take {size} bytes, client_output_buffer_limit is "
                    f"{settings.client_output_buffer_limit}; raise it, or watch from now on and read the keys again"
                ),
            )
        elif watcher.is_live and unread > settings.pubsub_output_buffer_limit:
            self._end([watcher], BusyError("unread changes are above pubsub_output_buffer_limit; resume with FROM"))
        else:
            watcher.sent_index = index
            watcher.client.write(_message(index, entry))

    def _on_placement(self) -> None:
        if self._watchers:
            self._changes.rules_changed()

    def _on_gap(self) -> None:
        self._deliver_pending()
        self._end(
            self._watchers.values(),
            BusyError("this node has replaced its state; resume with FROM on any node"),
        )

    def step(self) -> None:
        """Tell each RAFT.WATCH client the log index that its watch has reached. End all watches if there has been no
        leader for too long. Called periodically.
        """
        now = self._monotonic()
        if self._raft.leader_id:
            self._leader_seen_at = now
        if now < self._progress_at:
            return
        self._share_interests(now)
        if not self._watchers:
            return
        self._progress_at = now + PROGRESS_S
        self._deliver_pending()
        if now - self._leader_seen_at > LEADERLESS_S:
            self._end(self._watchers.values(), NoLeaderError("this node has no leader; resume on another node"))
        for watcher in [watcher for watcher in self._watchers.values() if not watcher.client.buffers()[1]]:
            self._send(watcher, self._applied if watcher.is_live else watcher.sent_index, Entry([], []))
        if self._machine.shards.is_retired:
            finished = [watcher for watcher in self._watchers.values() if watcher.is_live]
            self._end(finished, CommandError("this shard was removed, and will have no more changes", code="RETIRED"))

    # ------------------------------------------------------------ replay
    def _share_interests(self, now: float) -> None:
        own = [item for item in islice(self._interests, FILTERED_MAX) if len(item.name) <= _SHARED_NAME_BYTES_MAX]
        self._backlog.follow(own, now)
        for peer in self._raft.replica.core.other_members if own else ():
            self._raft.send_application(peer, INTERESTS_MARK + encode_msgpack(own))

    def _on_interests(self, _peer: str, data: bytes) -> None:
        try:
            interests = msgspec.msgpack.decode(data[len(INTERESTS_MARK) :], type=list[Interest])
        except msgspec.DecodeError as error:
            raise ProtocolError(f"the interests of watchers cannot be read: {error}") from None
        self._backlog.follow(interests, self._monotonic())

    def _await_replay(self, watcher: Watcher) -> None:
        watcher.is_recent = is_recent = self._backlog.covers(watcher.interests, watcher.sent_index)
        if is_recent not in self._replays or self._replays[is_recent].done():
            self._replays[is_recent] = asyncio.create_task(self._replay_all(is_recent=is_recent))

    async def _replay_all(self, *, is_recent: bool) -> None:
        with contain("listener", self._fail_all):
            await (self._catch_up_from_backlog() if is_recent else self._catch_up())

    def _behind(self, *, is_recent: bool) -> list[Watcher]:
        return [
            item
            for item in self._watchers.values()
            if not (item.is_live or item.is_alone) and item.is_recent == is_recent
        ]

    async def _catch_up_from_backlog(self) -> None:
        while True:
            for watcher in self._behind(is_recent=True):
                self._await_replay(watcher)  # the backlog may have moved on
            if not (behind := self._behind(is_recent=True)):
                return
            await self._replay(None, min(watcher.sent_index for watcher in behind) + 1, behind)

    async def _catch_up_alone(self, watcher: Watcher) -> None:
        with contain("listener", self._fail_all):
            if self._backlog.covers(watcher.interests, watcher.sent_index):
                await self._replay(None, watcher.sent_index + 1, [watcher])
        del self._replays[watcher]
        watcher.is_alone = False
        if not watcher.is_live:
            self._await_replay(watcher)

    async def _catch_up(self) -> None:
        while behind := self._behind(is_recent=False):
            oldest = min(watcher.sent_index for watcher in behind)
            try:
                base = await self._replayer.find_base(oldest + 1)
            except RaftKVError as error:
                self._end((watcher for watcher in behind if watcher.sent_index == oldest), error)
                continue
            try:
                await self._replay(base, oldest + 1, behind)
            except RaftKVError as error:
                self._end(behind, BusyError(f"the replay failed: {error.message}; resume on another node"))

    async def _replay(self, base: ReplayBase | None, first: int, watchers: list[Watcher]) -> None:
        self._deliver_pending()
        last, starts = self._applied, {watcher: watcher.sent_index for watcher in watchers}
        interests: InterestIndex[Watcher] = InterestIndex()
        for watcher in watchers:
            watcher.buffered = bytearray()
            interests.add(watcher, watcher.interests)
        wanted = [*{interest for watcher in watchers for interest in watcher.interests}]
        if base is None:
            replay = self._backlog.changes(first, last)
        else:
            replay = self._replayer.changes(base, first, last, wanted, is_added_shard=bool(self._machine.shards.number))
        async with aclosing(replay) as found:
            async for index, entry in found:
                for watcher, own in _by_watcher(interests, watchers, index, entry, self._machine).items():
                    if base is None and not (watcher.is_alone or watcher.client.is_drained):
                        watchers.remove(watcher)
                        interests.remove(watcher, watcher.interests)
                        watcher.is_alone = True
                        self._replays[watcher] = asyncio.create_task(self._catch_up_alone(watcher))
                    elif (
                        await watcher.client.wait_drained(self._monotonic, STUCK_S)
                        and self._watchers.get(watcher.client.id) is watcher
                    ):
                        self._send(watcher, index, own)
                if entry.markers:  # a watcher that starts later still needs the slot map as of its start
                    known = Entry([], [marker._replace(kind=b"known") for marker in entry.markers])
                    for watcher in watchers:
                        if (
                            watcher.follows_moves
                            and index <= starts[watcher]
                            and self._watchers.get(watcher.client.id) is watcher
                        ):
                            watcher.client.write(_message(watcher.sent_index, known))
        self._deliver_pending()
        for watcher in watchers:
            if watcher.client.closing:
                self.forget(watcher.client)
            elif watcher.buffered is None:
                watcher.sent_index = last
            elif self._watchers.get(watcher.client.id) is watcher:
                watcher.client.write(bytes(watcher.buffered))
                watcher.sent_index, watcher.buffered, watcher.is_live = self._applied, None, True

    async def stop(self) -> None:
        """Cancel any replay in progress."""
        for task in self._replays.values():
            task.cancel()
        await asyncio.gather(*self._replays.values(), return_exceptions=True)


def _size(changes: list[Change]) -> int:
    return sum(CHANGE_BYTES + len(change.key) + len(change.value or b"") for change in changes)


def _by_watcher(
    interests: InterestIndex[Watcher], watchers: Iterable[Watcher], index: int, entry: Entry, machine: StateMachine
) -> dict[Watcher, Entry]:
    """Return the part of a log entry that each watcher has yet to receive."""
    found: defaultdict[Watcher, Entry] = defaultdict(lambda: Entry([], []))
    for change in entry.changes:
        for watcher in interests.subscribers_of(change.database, change.key):
            found[watcher].changes.append(change)
    for marker in entry.markers:
        for watcher in watchers:
            if (
                watcher.follows_moves
                or watcher.predates_shards
                or marker.first == RULES
                or _may_lose_keys(watcher, marker, machine.keyspace.placement)
            ):
                found[watcher].markers.append(marker)
    return {watcher: own for watcher, own in found.items() if watcher.sent_index < index and not watcher.client.closing}


def _may_lose_keys(watcher: Watcher, marker: Marker, placement: Placement) -> bool:
    slots = range(marker.first, marker.last + 1)
    return any(item.is_prefix or placement[item.database](item.name) in slots for item in watcher.interests)


def _message(index: int, entry: Entry) -> bytes:
    """Encode one message per log entry, so that a client never resumes in the middle of one."""
    rows = [[change.key, change.cause, change.kind, change.value, change.expires_ms] for change in entry.changes]
    markers = [[list(marker) for marker in entry.markers]] if entry.markers else []
    return encode(Push([b"changes", index, rows, *markers]), 3)
