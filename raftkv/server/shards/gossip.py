"""Keeps every node's view current, with traffic that is linear in the number of shards.

Reports flow up and updates flow down a tree. Each leader reports to the *hub*, which is the leader of shard 0, and
long-polls it for changes. Each follower long-polls its own leader. The hub holds no durable state, so while shard 0 is
down, the lowest shard that answers takes its place.

A leader also passes its whole slot map to each new hub. So a shard that has forgotten a move hears of it, even if only
one other shard's log remembers it (:mod:`raftkv.server.shards.identity`).
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raftkv.errors import RaftKVError
from raftkv.machine.shards.orders import Learn, SetDirectory
from raftkv.server.shards.messages import DESCRIBE, POLL, REPORT, Cursor, Description, Poll, ShardReport, Update
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.rpc import TIMEOUT_S, Rpc
from raftkv.server.shards.tasks import Done, Task
from raftkv.server.shards.view import ClusterView

HEARTBEAT_S: Final = 1.0
"""The longest interval between two reports, and the longest that a poll is held."""
PAUSE_S: Final = 0.05
"""The shortest interval between two reports or polls. It bounds the traffic while slots are moving."""
RETRY_S: Final = 0.25
SILENCE_S: Final = 2.5
"""The hub asks a shard that has not reported for this long."""


class Gossip:
    """Exchanges reports and updates for one node. ``report`` describes this shard, and is called on its leader."""

    def __init__(self, replica: Replica, view: ClusterView, rpc: Rpc, report: Callable[[], ShardReport]) -> None:
        self._replica = replica
        self._view = view
        self._rpc = rpc
        self._report = report
        self._upstream: int | None = None
        """The shard from which updates are arriving."""
        self._cursors: dict[int, Cursor] = {}
        self._has_own_opinion = False
        """Whether this node, as a hub, has marked a shard as down. Only a whole update would correct that."""
        self._refreshing: set[int] = set()
        rpc.register(REPORT, self._serve_report)
        rpc.register_steps(POLL, self._serve_poll)

    # ------------------------------------------------------------ receiving updates
    async def poll(self) -> None:
        """Follow the best available source of updates. Runs on every node, and is restarted when the leader changes."""
        if self._replica.status().is_leader:  # a follower's log may be of an abandoned history
            await self._recall_moves()
        while True:
            self._upstream = None
            for rank, shard in enumerate(self._upstreams()):
                with suppress(RaftKVError):
                    await self._follow(shard, is_fallback=rank > 0)
                    break
                self._upstream = None
            await self._replica.sleep(RETRY_S)

    async def _recall_moves(self) -> None:
        while True:
            with suppress(RaftKVError):
                await self._replica.barrier()
                if self._replica.state.is_valid:
                    self._view.learn_logged_ranges()
                    return
            await self._replica.sleep(RETRY_S)

    def _upstreams(self) -> list[int]:
        own, status = self._replica.state.number or 0, self._replica.status()
        others = [shard.number for shard in self._view.shards() if shard.number != own and shard.state != "joining"]
        if status.is_leader:
            return [number for number in others if number < own]
        return [own, *others] if status.leader_id else others

    async def _follow(self, shard: int, *, is_fallback: bool) -> None:
        """Take updates from a shard until it fails, or until a better source seems to be back."""
        is_new, is_leader = True, self._replica.status().is_leader
        while True:
            if self._has_own_opinion:
                self._cursors, self._has_own_opinion = {}, False
            poll = self._view.poll(self._cursors.get(shard, Cursor()), with_ranges=is_new and is_leader)
            update = await self._rpc.request(shard, POLL, poll, HEARTBEAT_S + TIMEOUT_S)
            is_new = poll.cursor.source != update.cursor.source and not poll.ranges
            self._view.learn_update(update)
            self._cursors[shard] = Cursor() if self._view.is_foreign else update.cursor  # it has ignored the slots
            if is_fallback and update.connected:
                return
            if self._upstream != shard:
                self._upstream = shard
                self._view.changed.notify()
            await self._replica.sleep(PAUSE_S)

    async def _serve_poll(self, poll: Poll) -> Update:
        view, clock, status = self._view, self._replica.clock, self._replica.status()
        source = f"{status.node_id} {status.term}"  # a term has one leader, so this differs after a restart
        view.learn_ranges(poll.ranges)
        deadline, upstream = clock.monotonic() + HEARTBEAT_S, self._upstream
        while not view.has_news(source, poll) and upstream == self._upstream and clock.monotonic() < deadline:
            await view.changed.wait(max(deadline - clock.monotonic(), PAUSE_S))
        return view.update(
            source, poll, connected=self._replica.state.directory_number == 0 or self._upstream is not None
        )

    async def check_updates(self) -> None:
        """Look for moves that this shard has forgotten. Runs on every node."""
        replica, view, checked = self._replica, self._view, None
        while True:
            seen, hints = view.changed.count, view.hints()
            if (maps := (hints, replica.state.map.ranges())) != checked:
                with suppress(RaftKVError):
                    await self._rpc.identity.check_moves(hints)
                    checked = maps
                await replica.sleep(PAUSE_S)
            await view.changed.wait(HEARTBEAT_S, seen)

    async def log_updates(self) -> None:
        """Copy the directory and the slot map into this shard's log, from which it starts. Runs on the leader."""
        replica, view, learned = self._replica, self._view, None
        while True:
            seen, state = view.changed.count, replica.state
            try:
                if view.directory.revision > state.directory.revision:
                    await replica.commit(SetDirectory(view.directory))
                elif not state.rebalancing and (hints := view.hints()) is not learned:
                    epochs = state.map.epochs
                    news = [item for item in hints if min(epochs[item.first : item.last + 1]) < item.epoch]
                    if news := [item for item in news if item.shard != state.directory_number]:
                        await replica.commit(Learn(tuple(news)))
                    learned = hints
            except RaftKVError:
                await replica.sleep(RETRY_S)
            await view.changed.wait(HEARTBEAT_S, seen)

    # ------------------------------------------------------------ reporting
    async def report(self) -> None:
        """Report to the hub after every change, and as a heartbeat. Runs on the leader."""
        replica, view = self._replica, self._view
        sent: tuple[int, ShardReport] | None = None
        due = 0.0
        while True:
            report, hub = self._report(), self._upstream or 0
            view.learn_report(report)
            seen, own = view.changed.count, view.shard(report.status.number)
            must_report = own is not None and own.number != 0 and own.state != "retired"
            if must_report and ((hub, report) != sent or replica.clock.monotonic() >= due):
                sent, due = (hub, report), replica.clock.monotonic() + HEARTBEAT_S
                with suppress(RaftKVError):
                    await self._rpc.request(hub, REPORT, report)
            if self._upstream is None:
                self._contact_silent_shards(report)
            await replica.sleep(PAUSE_S)
            await view.changed.wait(HEARTBEAT_S - PAUSE_S, seen)

    def _serve_report(self, report: ShardReport, done: Done) -> None:
        self._view.learn_report(report)
        done(None, None)

    # ------------------------------------------------------------ asking directly
    def _contact_silent_shards(self, report: ShardReport) -> None:
        """Ask them. Shard 0 also reports to them, since a shard that missed a change of its members cannot find it."""
        view, now = self._view, self._replica.clock.monotonic()
        for shard in view.directory.shards:
            if shard.state not in ("active", "draining") or shard.number in self._refreshing:
                continue
            if now > view.heard_at.setdefault(shard.number, now) + SILENCE_S:
                self.refresh(shard.number)
                if report.status.number == 0:
                    Task(self._replica.call_later, self._rpc.request(shard.number, REPORT, report))

    def refresh(self, shard: int) -> None:
        """Ask a shard for its leader and slots, unless it has just been asked."""
        call_later = self._replica.call_later
        if shard != self._replica.state.directory_number and shard not in self._refreshing:
            self._refreshing.add(shard)
            Task(call_later, self.describe(shard), lambda *_: self._allow_refresh(shard))

    def _allow_refresh(self, shard: int) -> None:
        self._replica.call_later(PAUSE_S, lambda: self._refreshing.discard(shard))

    async def describe(self, shard: int) -> Description:
        """Fetch the current state of a shard, and add it to the view. Raises an error if it has no working leader."""
        try:
            description = await self._rpc.request(shard, DESCRIBE, None)
        except RaftKVError as error:
            if shard != self._replica.state.directory_number and self._upstream is None:
                self._view.learn_silence(shard, self._rpc.unreachable)
                self._has_own_opinion = True
            raise name_shard(shard, error) from None
        if description.directory is not None:
            self._view.learn_directory(description.directory)
        self._view.learn_report(description.report)
        return description


def name_shard(shard: int, error: RaftKVError) -> RaftKVError:
    """Return a definite error for a failed read from a shard, whose message begins with the shard's name."""
    name = f"shard {shard}"
    message = error.message if error.message.startswith(name) else f"{name}: {error.message}"
    return RaftKVError(message, code=error.code if error.definite else "CLUSTERDOWN")
