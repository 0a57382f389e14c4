"""Keeps a shard from popping elements for a proxy that hangs or is cut off, whose connections stay open.

A proxy sends heartbeats to each node on which it has blocked pops. When they stop, that node withdraws the pops, and a
proxy that was only slow sends them again. Time is counted in housekeeping steps, so that a node does not take a pause of
its own for the proxy's silence.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftkv.consensus.transport.tunnels import TunnelTarget
from raftkv.server.connections import ConnectionHost
from raftkv.server.shards import Done, Method

HEARTBEAT: Final = Method[str, None]("proxy heartbeat", str, None, needs_quorum=False)
"""The request is the run id of the proxy's node."""
HEARTBEAT_STEPS: Final = 2
SILENT_STEPS: Final = 10


@dataclass(slots=True)
class _RemoteProxy:
    silent_steps: int = 0
    pops: set[Callable[[], None]] = field(default_factory=set)
    """The function that withdraws each of its blocked pops."""


class Heartbeats:
    """Sends the heartbeats of this node's proxy, and watches those of other proxies."""

    def __init__(self, node: ConnectionHost) -> None:
        self._node = node
        self._steps = 0
        self._targets: Counter[TunnelTarget] = Counter()
        self._unanswered: set[TunnelTarget] = set()
        self._proxies: dict[str, _RemoteProxy] = {}
        node.shards.register(HEARTBEAT, self._serve)

    @contextmanager
    def sent_to(self, target: TunnelTarget) -> Iterator[None]:
        """Send heartbeats to a node until the block ends."""
        self._targets[target] += 1
        try:
            yield
        finally:
            self._targets[target] -= 1

    def watch(self, run_id: str, withdraw: Callable[[], None]) -> None:
        """Call ``withdraw`` at intervals while a proxy, which has just sent a command, is silent."""
        proxy = self._proxies.setdefault(run_id, _RemoteProxy())
        proxy.silent_steps = 0
        proxy.pops.add(withdraw)

    def unwatch(self, run_id: str, withdraw: Callable[[], None]) -> None:
        if (proxy := self._proxies.get(run_id)) is not None:
            proxy.pops.discard(withdraw)
            if not proxy.pops:
                del self._proxies[run_id]

    def step(self) -> None:
        self._steps += 1
        if self._steps % HEARTBEAT_STEPS == 0:
            self._targets = +self._targets  # drops the counts of zero
            for target in self._targets.keys() - self._unanswered:
                self._unanswered.add(target)
                self._node.shards.call_node(target, HEARTBEAT, self._node.run_id, partial(self._answered, target))
        for proxy in list(self._proxies.values()):
            proxy.silent_steps += 1
            if proxy.silent_steps % SILENT_STEPS == 0:
                for withdraw in list(proxy.pops):
                    withdraw()

    def _answered(self, target: TunnelTarget, _result: object, _error: Exception | None) -> None:
        self._unanswered.discard(target)

    def _serve(self, run_id: str, done: Done) -> None:
        if (proxy := self._proxies.get(run_id)) is not None:
            proxy.silent_steps = 0
        done(None, None)
