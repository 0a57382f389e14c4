"""The read and write paths of a proxied connection."""

from __future__ import annotations

from collections import deque
from typing import Final

from raftkv.commands.registry import TABLE
from raftkv.fast.plain import Lane
from raftkv.machine.batch import RUN
from raftkv.server.client_state import Consistency, PendingRequest
from raftkv.server.connections import ReadPath, WritePath
from raftkv.server.proxy.context import Sender
from raftkv.server.proxy.pipelines import Scatter
from raftkv.server.proxy.refusals import refusal_of
from raftkv.server.proxy.router import Router
from raftkv.util.callbacks import ignore

LANES_MAX: Final = 1024
SHARED_NAME: Final = "proxy"
"""The client name under which a shard sees the commands of a shared batch."""


class Lanes:
    """The batching keys of the proxy's clients. Only clients of the same user share a batch."""

    def __init__(self) -> None:
        self._lanes: dict[tuple[str, Consistency, int, int], Lane] = {}

    def get(self, user: str, consistency: Consistency, database: int, proto: int) -> Lane:
        """Return the key, which is compared by identity."""
        if len(self._lanes) >= LANES_MAX:
            self._lanes.clear()
        return self._lanes.setdefault((user, consistency, database, proto), (database, proto))


class ShardPaths:
    """Sends one client's requests to the shards, one at a time, because a redirected command must not be overtaken.

    Implements :class:`ReadPath` and :class:`WritePath`.
    """

    __slots__ = ("_lanes", "_queue", "_router", "_shared", "consistency", "is_used", "local", "sender")

    consistency: Consistency
    sender: Sender
    local: tuple[ReadPath, WritePath]
    """This node's own paths, for transactions without keys."""

    def __init__(self, router: Router, lanes: Lanes) -> None:
        self._router = router
        self._lanes = lanes
        self._queue: deque[Scatter] = deque()
        self._shared: Sender | None = None
        self.is_used = False
        """Whether the client has come to use these paths, which means that its earlier requests have completed."""

    def configure(self, sender: Sender, reader: ReadPath, writer: WritePath) -> None:
        """Adopt the client's current state, and the paths that it would use on the client port."""
        self.sender, self.consistency, self.local, self._shared = sender, reader.consistency, (reader, writer), None

    def lane(self, database: int, proto: int) -> Lane:
        self.is_used = True
        return self._lanes.get(self.sender.user, self.consistency, database, proto)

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
        if not request.is_shared:
            self._queue.append(scatter := Scatter(self._router, self.sender, request, self._next, writes=writes))
            if len(self._queue) == 1:
                scatter.start()
        else:  # none of its clients has anything else in flight
            sender = self.sender if len(request.rows) == 1 else self._shared_sender()
            Scatter(self._router, sender, request, ignore, writes=writes).start()

    def _shared_sender(self) -> Sender:
        if self._shared is None:
            self._shared = self.sender.but(
                shared=True, name=SHARED_NAME, address=self._router.node.settings.proxy_listen
            )
        return self._shared

    def _next(self) -> None:
        self._queue.popleft()
        if self._queue:
            self._queue[0].start()
