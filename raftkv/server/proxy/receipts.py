"""Settles the elements that this node has sent to a proxy whose connection closed before it gave a receipt.

A proxy gives the receipt just before it passes an element on, as a node announces a delivery to its peers
(:mod:`raftkv.server.blocking.reply_dispatcher`). So the same rule applies: without one, the element is put back once the
proxy's process is known to have exited. If that process answers instead, the element counts as delivered. Either its
receipt was lost, or it repeats the pop in its session and gets the stored reply.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from raftkv.consensus.transport.tunnels import TunnelTarget, is_connection_refused
from raftkv.errors import RaftKVError
from raftkv.server.blocking import BlockedClients, Recipient
from raftkv.server.connections import ConnectionHost
from raftkv.server.proxy.context import Context
from raftkv.server.shards import Method, is_unsupported

RUN_ID: Final = Method[None, str]("run id", None, str, needs_quorum=False)


class ProxyId(NamedTuple):
    """One run of a proxy's node."""

    shard: int
    node_id: str
    run_id: str
    """Empty for this node's own proxy."""

    def recipient(self, context: Context) -> Recipient:
        """Return who gets the reply to a blocking command in this context."""
        if not context.receipts:
            return Recipient.CLIENT
        return Recipient.PROXY if self.run_id else Recipient.OWN_PROXY


@dataclass(slots=True)
class _Unsettled:
    target: TunnelTarget
    pops: list[tuple[int, Callable[[bool], None]]] = field(default_factory=list)
    is_asking: bool = False


class MissingReceipts:
    """Asks each proxy that owes a receipt whether it still runs."""

    def __init__(self, node: ConnectionHost) -> None:
        self._node = node
        self._by_proxy: dict[ProxyId, _Unsettled] = {}
        node.shards.register(RUN_ID, lambda _request, done: done(node.run_id, None))

    def on_closed(self, proxy: ProxyId, clients: BlockedClients, client: int) -> None:
        """Handle the end of a proxy's connection. Only then is it certain that no receipt is on its way."""
        if (position := clients.missing_receipt(client)) is None:
            return
        settle = partial(clients.settle, client)
        if proxy not in self._by_proxy:
            if (target := self._find(proxy)) is None:  # it is this node's own, or may have joined a moment ago
                settle(is_delivered=True)
                return
            self._by_proxy[proxy] = _Unsettled(target)
        self._by_proxy[proxy].pops.append((position, settle))

    def step(self) -> None:
        for proxy, unsettled in list(self._by_proxy.items()):
            if not unsettled.is_asking:
                unsettled.is_asking, unsettled.target = True, self._find(proxy) or unsettled.target
                answered = partial(self._answered, proxy, len(unsettled.pops))
                self._node.shards.call_node(unsettled.target, RUN_ID, None, answered)

    def _find(self, proxy: ProxyId) -> TunnelTarget | None:
        return next((item for item in self._node.shards.targets(proxy.shard) if item.node_id == proxy.node_id), None)

    def _answered(self, proxy: ProxyId, count: int, run_id: str | None, error: RaftKVError | None) -> None:
        """The answer of a living proxy holds only for the first ``count`` pops, because it may have exited since."""
        unsettled, is_alive = self._by_proxy[proxy], run_id == proxy.run_id
        unsettled.is_asking = False
        if error is not None and not (is_connection_refused(error) or is_unsupported(error)) and self._find(proxy):
            return  # it may hang or be cut off, and is still a member
        settled = unsettled.pops[: count if is_alive else None]
        del unsettled.pops[: len(settled)]
        if not unsettled.pops:
            del self._by_proxy[proxy]
        for _, settle in sorted(settled, key=lambda pop: -pop[0]):  # the element popped first ends up at the front
            settle(is_alive)
