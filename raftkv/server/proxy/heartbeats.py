"""Lets each end of an upstream connection notice that the other hangs or is cut off, while the connection stays open.

A proxy sends heartbeats to each node whose reply it awaits. When they stop, that node withdraws the proxy's blocked pops,
and a proxy that was only slow sends them again. A node *works* if it answers and knows a leader. When it stops working,
the proxy asks the other members of its shard, and leaves the node only if one of those works. Time is counted in
housekeeping steps, so that a node does not take a pause of its own for the other's silence.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftkv.consensus.transport.tunnels import TunnelTarget
from raftkv.server.connections import ConnectionHost
from raftkv.server.shards import Done, Method

HEARTBEAT: Final = Method[str, bool]("proxy heartbeat", str, bool, needs_quorum=False)
"""The request is the run id of the proxy's node. The response says whether the recipient knows a leader."""
HEARTBEAT_STEPS: Final = 2
SILENT_STEPS: Final = 10
DOUBT_STEPS: Final = 3
FAILED_STEPS: Final = 5
"""About an election timeout."""
SLOWNESS: Final = 3
SLOWNESS_STEPS_MAX: Final = 20
"""A node gets further steps: SLOWNESS times those of its slowest recent answer, up to this many. Leaving an overloaded
leader would only add to its load, because the other members pass it the resent writes.
"""


@dataclass(slots=True)
class _RemoteProxy:
    silent_steps: int = 0
    pops: dict[Callable[[], None], None] = field(default_factory=dict)
    """The function that withdraws each of its blocked pops."""


class Heartbeats:
    """Sends the heartbeats of this node's proxy, and watches those of other proxies."""

    def __init__(self, node: ConnectionHost) -> None:
        self._node = node
        self._steps = 0
        self._awaited_since: dict[TunnelTarget, int] = {}
        self._worked_at: dict[TunnelTarget, int] = {}
        self._extra_steps: dict[TunnelTarget, int] = {}
        self._unanswered: set[TunnelTarget] = set()
        self._proxies: dict[str, _RemoteProxy] = {}
        node.shards.register(HEARTBEAT, self._serve)

    def watch(self, run_id: str, withdraw: Callable[[], None]) -> None:
        """Call ``withdraw`` at intervals while a proxy, which has just sent a command, is silent."""
        proxy = self._proxies.setdefault(run_id, _RemoteProxy())
        proxy.silent_steps = 0
        proxy.pops[withdraw] = None

    def unwatch(self, run_id: str, withdraw: Callable[[], None]) -> None:
        if (proxy := self._proxies.get(run_id)) is not None:
            proxy.pops.pop(withdraw, None)
            if not proxy.pops:
                del self._proxies[run_id]

    def step(self, awaited: Mapping[TunnelTarget, int]) -> set[TunnelTarget]:
        """Do one housekeeping step. ``awaited`` has the shard of each node whose reply the proxy awaits. Return those
        of these nodes that have failed while another member of their shard works.
        """
        self._steps += 1
        self._withdraw_from_silent_proxies()
        self._awaited_since = {target: self._awaited_since.get(target, self._steps) for target in awaited}
        wanted, failed = {*awaited}, set()
        for target, shard in awaited.items():
            missed = min(self._steps_since_working(target), self._steps - self._awaited_since[target])
            if missed >= DOUBT_STEPS:
                others = [other for other in self._node.shards.targets(shard) if other.node_id != target.node_id]
                wanted.update(others)
                is_overdue = missed >= FAILED_STEPS + self._extra_steps.get(target, 0)
                if is_overdue and any(self._steps_since_working(other) < DOUBT_STEPS for other in others):
                    failed.add(target)
        self._worked_at = {target: step for target, step in self._worked_at.items() if target in wanted}
        self._extra_steps = {target: steps for target, steps in self._extra_steps.items() if target in wanted}
        if self._steps % HEARTBEAT_STEPS == 0:
            for target in sorted(wanted - self._unanswered):
                self._unanswered.add(target)
                answered = partial(self._answered, target, self._steps)
                self._node.shards.call_node(target, HEARTBEAT, self._node.run_id, answered)
        return failed

    def is_silent(self, target: TunnelTarget | None) -> bool:
        """Return whether a node whose reply has long been awaited does not answer heartbeats either."""
        return target is not None and self._steps_since_working(target) > FAILED_STEPS + SLOWNESS_STEPS_MAX

    def _steps_since_working(self, target: TunnelTarget) -> float:
        return self._steps - self._worked_at.get(target, -math.inf)

    def _answered(self, target: TunnelTarget, sent_at: int, has_leader: object, error: Exception | None) -> None:
        self._unanswered.discard(target)
        if has_leader:
            self._worked_at[target] = self._steps
            extra = min(SLOWNESS * (self._steps - sent_at), SLOWNESS_STEPS_MAX)
            self._extra_steps[target] = max(extra, self._extra_steps.get(target, 0) - 1)
        elif error is None:  # unlike silence, this answer leaves no doubt
            self._worked_at.pop(target, None)
            self._extra_steps.pop(target, None)

    def _withdraw_from_silent_proxies(self) -> None:
        for proxy in list(self._proxies.values()):
            proxy.silent_steps += 1
            if proxy.silent_steps % SILENT_STEPS == 0:
                for withdraw in list(proxy.pops):
                    withdraw()

    def _serve(self, run_id: str, done: Done) -> None:
        if (proxy := self._proxies.get(run_id)) is not None:
            proxy.silent_steps = 0
        done(bool(self._node.replicator.status().leader_id), None)
