"""The pool of upstream connections.

A connection is leased for one exchange, or for as long as a client blocks, watches or subscribes. So a slow exchange
delays no other, and the number of connections follows the load instead of the number of clients.

A lease that finds no idle connection waits in line, for one that is released or for its turn to open one. While connections
are being released, the pool grows slowly: a shard that is overloaded should not also have to spend its time on handshakes.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from raftkv.consensus.transport.tunnels import TunnelTarget
from raftkv.errors import BusyError, NoLeaderError, RaftKVError
from raftkv.routing.members import Suspects
from raftkv.routing.retries import Attempts
from raftkv.server.connections import ConnectionHost
from raftkv.server.proxy.context import OWN_KEY, PROXY_KEY, REQUEST_KEY
from raftkv.server.proxy.heartbeats import Heartbeats
from raftkv.server.proxy.pipe import connect_in_process
from raftkv.server.proxy.receipts import MissingReceipts
from raftkv.server.proxy.upstream import Destination, LargeReplies, Upstream

IDLE_S: Final = 30.0
"""An idle connection is closed after this long."""
CONNECT_S: Final = 1.0
"""How long a member has to accept before the next one is tried. It doubles with every round."""
DIALS_MAX: Final = 8
"""How many connections to one shard are opened at once. Thousands of handshakes together would all time out, and take
the peer port's TLS handshakes away from Raft.
"""
RELEASED_S: Final = 1.0
CONNECTIONS_PER_DIAL: Final = 64
"""For RELEASED_S after a release, only one is opened at once, and one more for this many that are open."""
SUSPECT_S: Final = 10.0
"""For how long a member that has failed is tried last."""
RETRY_S: Final = 0.1
GRACE_S: Final = 1.0
"""What a member may take beyond its own timeouts, after which it counts as frozen or cut off."""
SILENT: Final = "does not answer"

Serve: TypeAlias = Callable[[dict[str, Any]], asyncio.Protocol]
"""Returns the far end of a connection to this node's own shard."""


@dataclass(slots=True)
class _Line:
    """The leases that wait for a connection to one shard."""

    waiters: deque[tuple[Destination, asyncio.Future[Upstream | None]]] = field(default_factory=deque)
    dials: int = 0
    released_at: float = -math.inf
    reached_at: float = 0.0
    """When a connection was last opened."""


class Pool:
    """Opens, lends and expires a node's upstream connections."""

    def __init__(self, node: ConnectionHost, serve: Serve) -> None:
        self.node, self._serve = node, serve
        self.heartbeats = Heartbeats(node)
        self.missing_receipts = MissingReceipts(node)
        self._open: dict[Upstream, None] = {}  # ordered, so that a simulation can be replayed
        self._opening = 0
        self._idle: defaultdict[Destination, list[Upstream]] = defaultdict(list)
        self._suspects = Suspects(lambda: node.now, SUSPECT_S)
        self._large = LargeReplies()
        self._lines: defaultdict[int, _Line] = defaultdict(_Line)
        self._swept_at = 0.0

    def take(self, destination: Destination) -> Upstream | None:
        """Lease an idle connection, if there is one."""
        idle = self._idle[destination]
        while idle:
            upstream = idle.pop()
            if not upstream.transport.is_closing():
                upstream.since, upstream.bytes_max = self.node.now, self.node.settings.client_output_buffer_limit
                return upstream
        return None

    async def lease(self, destination: Destination) -> Upstream:
        """Lease a connection, opening one if necessary. Raises a definite RaftKVError."""
        return self.take(destination) or await self._connect(destination)

    def release(self, upstream: Upstream) -> None:
        """End a lease."""
        if upstream.is_busy or upstream.on_stream is not None:
            upstream.abort()
        elif not upstream.transport.is_closing():
            upstream.since, upstream.is_patient, upstream.is_repeatable = self.node.now, False, False
            self._idle[upstream.destination].append(upstream)
            line = self._lines[upstream.destination.shard]
            line.released_at = self.node.now
            for at, (destination, waiter) in enumerate(line.waiters):
                if destination == upstream.destination and not waiter.cancelled():
                    del line.waiters[at]
                    waiter.set_result(self.take(destination))
                    break

    def avoid(self, node_id: str) -> None:
        """Prefer the other members of a node's shard for a while."""
        self._suspects.add(node_id)
        for idle in self._idle.values():
            for upstream in idle:
                if upstream.writer is not None and upstream.node_id == node_id:
                    upstream.abort()

    def close(self) -> None:
        """Close all connections."""
        for upstream in list(self._open):
            upstream.abort("the proxy's node is stopping")

    # ------------------------------------------------------------ opening
    async def _connect(self, destination: Destination) -> Upstream:
        node, shard, now = self.node, destination.shard, self.node.clock.monotonic
        began, timeout_s = now(), node.settings.request_timeout_ms / 1000
        cause, patience_s, line = "none of its members answers", CONNECT_S, self._lines[shard]
        async for _ in Attempts((RETRY_S,), now, asyncio.sleep, began + timeout_s):
            if upstream := await self._wait_in_line(destination):
                return upstream
            try:
                # Waiting for a turn is no failure while the shard accepts the connections of others.
                if now() < max(began, line.reached_at) + timeout_s:
                    self._make_room()
                    for target in (None,) if shard == node.shards.number else self._targets(shard):
                        try:
                            return await self._open_to(destination, target, patience_s)
                        except RaftKVError as error:
                            cause = error.message
            finally:
                self._end_turn(line)
            node.shards.refresh(shard)
            patience_s = min(2 * patience_s, timeout_s + CONNECT_S)
        raise NoLeaderError(f"the proxy cannot reach shard {shard}: {cause}; the command did not run")

    async def _wait_in_line(self, destination: Destination) -> Upstream | None:
        """Return an open connection, or else None for a turn to open one, which the caller must end."""
        line = self._lines[destination.shard]
        while (upstream := self.take(destination)) is None:
            waiter: asyncio.Future[Upstream | None] = asyncio.get_running_loop().create_future()
            line.waiters.append((destination, waiter))
            self._give_turns(line)
            try:
                upstream = await waiter
            except asyncio.CancelledError:
                if not waiter.cancelled() and (upstream := waiter.result()):  # it had just been served
                    self.release(upstream)
                elif not waiter.cancelled():
                    self._end_turn(line)
                raise
            if upstream is None or not upstream.transport.is_closing():
                break
        return upstream

    def _end_turn(self, line: _Line) -> None:
        line.dials -= 1
        self._give_turns(line)

    def _give_turns(self, line: _Line) -> None:
        is_releasing = self.node.now < line.released_at + RELEASED_S
        limit = min(DIALS_MAX, 1 + len(self._open) // CONNECTIONS_PER_DIAL) if is_releasing else DIALS_MAX
        while line.waiters and line.dials < limit:
            if not (waiter := line.waiters.popleft()[1]).cancelled():
                line.dials += 1
                waiter.set_result(None)

    async def _open_to(self, destination: Destination, target: TunnelTarget | None, patience_s: float) -> Upstream:
        node = self.node
        request = {"user": destination.user, "address": "?:0", REQUEST_KEY: True, OWN_KEY: destination.is_own}
        upstream = Upstream(
            destination,
            node.settings.node_id if target is None else target.node_id,
            node.clients.memory,
            self._large,
            self._forget,
        )
        if target is None:
            upstream.far_end = self._serve(request)
            connect_in_process(upstream, upstream.far_end)
        else:
            request |= {"shard": node.shards.identity(destination.shard), "run_id": node.run_id}
            request["sender"] = node.shards.sender
            request[PROXY_KEY] = node.shards.number, node.settings.node_id
            upstream.target, upstream.writer = target, await self._dial(target, request, patience_s)
            upstream.writer.transport.set_protocol(upstream)
            upstream.connection_made(upstream.writer.transport)
        if upstream.transport.is_closing():
            raise BusyError(f"{upstream.node_id} closed the connection")
        upstream.since, upstream.bytes_max = node.now, node.settings.client_output_buffer_limit
        self._open[upstream] = None
        self._lines[destination.shard].reached_at = node.clock.monotonic()
        return upstream

    async def _dial(self, target: TunnelTarget, request: dict[str, object], patience_s: float) -> asyncio.StreamWriter:
        self._opening += 1
        try:
            async with asyncio.timeout(patience_s):
                reader, writer = await self.node.tunnels.open(target, request)
        except (TimeoutError, RaftKVError) as error:
            self._suspects.add(target.node_id)
            raise BusyError(getattr(error, "message", f"{target.node_id} did not answer")) from None
        finally:
            self._opening -= 1
        if reader.at_eof():
            writer.close()
        return writer

    def _make_room(self) -> None:
        """Keep the connections within the file descriptors that the node has set aside for them."""
        if len(self._open) + self._opening < self.node.clients_max:
            return
        idle = next(filter(None, self._idle.values()), None)
        if idle is None:
            raise BusyError("the proxy has as many connections to shards as maxclients allows; the command did not run")
        idle.pop(0).abort()

    def _targets(self, shard: int) -> list[TunnelTarget]:
        """Return the members of a shard, the most promising first."""
        return self._suspects.put_last(self.node.shards.targets(shard), lambda target: target.node_id)

    def _forget(self, upstream: Upstream) -> None:
        self._open.pop(upstream, None)

    # ------------------------------------------------------------ expiry
    def sweep(self) -> None:
        """Close the connections that are no longer needed, and those whose member does not answer."""
        self._leave_failed_members()
        self.missing_receipts.step()
        if not self._open:
            return
        node = self.node
        # A member answers within two timeouts: one for a move of the slot, and one for the command.
        limit_s = 2 * node.settings.request_timeout_ms / 1000 + GRACE_S
        views = node.shards.shards()
        down = {item.node_id for view in views for item in view.members if not item.reachable}
        down -= {view.leader for view in views}
        for upstream in list(self._open):
            if upstream.writer is None or node.now - upstream.since < limit_s:
                continue
            is_waiting = upstream.is_patient or upstream.on_stream is not None
            if upstream.node_id in down if is_waiting else upstream.is_busy:
                self.avoid(upstream.node_id)
                if not is_waiting and self.heartbeats.is_silent(upstream.target):
                    upstream.is_repeatable = False  # it would have gone to another member long ago if one worked
                upstream.abort(f"{upstream.node_id} {SILENT}")
        for destination, idle in list(self._idle.items()):
            self._expire(destination, idle)

    def _leave_failed_members(self) -> None:
        """End the exchanges that wait for a failed member, if they can be sent to another."""
        # Under load, some exchange is always in progress. Only one that has lasted a whole step is worth heartbeats.
        before, self._swept_at = self._swept_at, self.node.now
        slow = [item for item in self._open if item.is_busy and item.target is not None and item.since < before]
        failed = self.heartbeats.step({item.target: item.destination.shard for item in slow if item.target})
        for node_id in sorted({target.node_id for target in failed}):
            self.avoid(node_id)
        for upstream in slow if failed else ():
            if upstream.is_repeatable and upstream.target in failed:
                upstream.abort(f"{upstream.node_id} does not answer, or has lost its leader")

    def _expire(self, destination: Destination, idle: list[Upstream]) -> None:
        """Close idle connections that are old, or that lead to another member than the shard's leader."""
        node = self.node
        best = [target.node_id for target in self._targets(destination.shard)[:1]]
        for upstream in idle:
            if node.now - upstream.since > IDLE_S or (upstream.writer is not None and upstream.node_id not in best):
                upstream.abort()
        idle[:] = [upstream for upstream in idle if not upstream.transport.is_closing()]
        if not idle:
            del self._idle[destination]
