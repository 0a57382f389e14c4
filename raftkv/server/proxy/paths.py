"""The read and write paths of a proxied connection."""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from raftkv.commands.registry import TABLE
from raftkv.fast.plain import BATCH_BYTES, BATCH_COMMANDS, Lane
from raftkv.machine.batch import RUN
from raftkv.protocol.encoder import encode_commands
from raftkv.server.client_state import SMALL_BYTES, Consistency, PendingRequest, SharedBatch
from raftkv.server.connections import ConnectionHost, ReadPath, WritePath
from raftkv.server.proxy.congestion import CongestionWindow
from raftkv.server.proxy.context import Sender
from raftkv.server.proxy.pipelines import Scatter, by_shard
from raftkv.server.proxy.refusals import refusal_of
from raftkv.server.proxy.router import Router
from raftkv.server.shards import WORDS_PER_KEY
from raftkv.server.telemetry import contain
from raftkv.util.callbacks import ignore

LANES_MAX: Final = 1024
SHARED_NAME: Final = "proxy"
"""The client name under which a shard sees the commands of a shared batch."""
STALLED_S: Final = 1.0
"""Writes that take longer no longer count as in flight, or a shard that is down would hold up those for the others."""


class WritesInFlight:
    """The large writes that the proxy has read and its shards have not answered.

    Sending one makes several copies, so they take turns within :attr:`ClientMemory.window`.
    """

    def __init__(self, node: ConnectionHost) -> None:
        self._node = node
        self._waiting: deque[tuple[PendingRequest, Scatter]] = deque()
        self._sent: dict[PendingRequest, float] = {}
        """When each stops counting."""
        self.size = self._sent_bytes = 0

    def start(self, request: PendingRequest, scatter: Scatter) -> None:
        """Start ``scatter`` now or in its turn. Call :meth:`finish` when it is done."""
        request.raw = request.raw or encode_commands(request.commands)
        if len(request.raw) <= SMALL_BYTES:
            scatter.start()
        else:
            self.size += len(request.raw)
            self._waiting.append((request, scatter))
            self._start_waiting()

    def finish(self, request: PendingRequest) -> None:
        if self._sent.pop(request, None) is not None:
            size = len(request.raw or b"")
            self.size, self._sent_bytes = self.size - size, self._sent_bytes - size
            self._start_waiting()

    def step(self) -> None:
        for request in [request for request, until in self._sent.items() if until < self._node.now]:
            self.finish(request)

    def _start_waiting(self) -> None:
        while self._waiting and self._sent_bytes < self._node.clients.memory.window:
            request, scatter = self._waiting.popleft()
            self._sent[request] = self._node.now + STALLED_S
            self._sent_bytes += len(request.raw or b"")
            scatter.start()


class _BatchQueue:
    """The shared reads or writes of one lane for one shard. Those that wait while it is congested are joined."""

    def __init__(self, node: ConnectionHost) -> None:
        call_later, round_trip_s = asyncio.get_running_loop().call_later, node.shards.control.replica.round_trip_s
        self._window = CongestionWindow(node.clock.monotonic, call_later, round_trip_s)
        self._open: list[SharedBatch] = []
        self._bytes = self._commands = 0

    def add(self, batch: SharedBatch) -> None:
        size = len(batch.raw or b"")
        self._bytes, self._commands = self._bytes + size, self._commands + batch.count
        if self._open and self._bytes <= BATCH_BYTES and self._commands <= BATCH_COMMANDS:
            self._open.append(batch)
            return
        self._open = parts = [batch]
        self._bytes, self._commands = size, batch.count
        # Only a client of this batch is sure to keep the lane's user, database and protocol until the batch is sent.
        paths: ShardPaths = batch.socket_states[0].owner.writer

        def start(ended: Callable[[], None]) -> None:
            whole = SharedBatch.joined(parts) if len(parts) > 1 else batch
            parts.clear()
            with contain("reply", partial(_close_clients, whole)):
                paths.send_shared(whole, ended)

        self._window.submit(start)


def _close_clients(batch: SharedBatch) -> None:
    for client in batch.clients:
        client.close()


class _Lane(NamedTuple):
    key: Lane
    """It is compared by identity."""
    queues: defaultdict[tuple[int | None, bool], _BatchQueue]
    """By shard, and by whether they write."""


class Lanes:
    """The lanes of the proxy's clients. Only clients of the same user share a batch."""

    def __init__(self, node: ConnectionHost) -> None:
        self._node = node
        self._lanes: dict[tuple[str, int, Consistency, int, int], _Lane] = {}

    def get(self, sender: Sender, consistency: Consistency, database: int, proto: int) -> _Lane:
        name = sender.user, sender.context.branch, consistency, database, proto
        if (lane := self._lanes.get(name)) is None:
            if len(self._lanes) >= LANES_MAX:
                self._lanes.clear()
            lane = self._lanes[name] = _Lane((database, proto), defaultdict(partial(_BatchQueue, self._node)))
        return lane


class ShardPaths:
    """Sends one client's requests to the shards, one at a time, because a redirected command must not be overtaken.

    Implements :class:`ReadPath` and :class:`WritePath`.
    """

    __slots__ = ("_lanes", "_queue", "_router", "_shared", "_writes", "consistency", "is_used", "local", "sender")

    consistency: Consistency
    sender: Sender
    local: tuple[ReadPath, WritePath]
    """This node's own paths, for transactions without keys."""

    def __init__(self, router: Router, lanes: Lanes, writes: WritesInFlight) -> None:
        self._writes = writes
        self._router = router
        self._lanes = lanes
        self._queue: deque[Callable[[], None]] = deque()
        """What starts each request. The first is in flight."""
        self._shared: Sender | None = None
        self.is_used = False
        """Whether the client has come to use these paths, which means that its earlier requests have completed."""

    def configure(self, sender: Sender, reader: ReadPath, writer: WritePath) -> None:
        """Adopt the client's current state, and the paths that it would use on the client port."""
        self.sender, self.consistency, self.local, self._shared = sender, reader.consistency, (reader, writer), None

    def lane(self, database: int, proto: int) -> Lane:
        self.is_used = True
        return self._lanes.get(self.sender, self.consistency, database, proto).key

    def add(self, request: PendingRequest) -> None:
        if request.group is None:
            self._start(request, writes=False)
        else:
            self.local[0].add(request)

    def submit(self, request: PendingRequest) -> None:
        if request.group is None:
            self._start(request, writes=True)
        elif request.group.kind == RUN:
            request.fail(refusal_of(TABLE[b"RAFT.SESSION"].subcommands[b"RUN"]))
        else:
            self.local[1].submit(request)

    def _start(self, request: PendingRequest, *, writes: bool) -> None:
        self.is_used = True
        if isinstance(request, SharedBatch) and request.is_shared:  # none of its clients has anything else in flight
            lane = self._lanes.get(self.sender, self.consistency, request.database, request.proto)
            may_be_grouped = all(name.upper() in WORDS_PER_KEY for name in request.counts or (b"",))
            for shard, batch in by_shard(self._router, request):
                if shard is None and may_be_grouped and batch is request:  # groups have their own queues
                    self.send_shared(batch, ignore)
                else:
                    lane.queues[shard, writes].add(batch)
            return
        self._queue.append(self._prepare(request, self.sender, self._start_next, writes=writes))
        if len(self._queue) == 1:
            self._queue[0]()

    def send_shared(self, batch: SharedBatch, ended: Callable[[], None]) -> None:
        """Send a batch whose first row is this client's."""
        self._prepare(
            batch, self._shared_sender() if len(batch.rows) > 1 else self.sender, ended, writes=batch.writes
        )()

    def _prepare(
        self, request: PendingRequest, sender: Sender, ended: Callable[[], None], *, writes: bool
    ) -> Callable[[], None]:
        """Return what starts a request."""

        def finished() -> None:
            self._writes.finish(request)
            ended()

        scatter = Scatter(self._router, sender, request, finished, writes=writes)
        return partial(self._writes.start, request, scatter) if writes else scatter.start

    def _shared_sender(self) -> Sender:
        if self._shared is None:
            self._shared = self.sender.but(
                shared=True, name=SHARED_NAME, address=self._router.node.settings.proxy_listen
            )
        return self._shared

    def _start_next(self) -> None:
        self._queue.popleft()
        if self._queue:
            self._queue[0]()
