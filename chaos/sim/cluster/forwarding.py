"""The production forwarder and proposer on a simulated node."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, cast

from xxhash import xxh3_64_hexdigest

from chaos.sim.cluster.node import Node
from raftkv.consensus.outcomes import Cause
from raftkv.errors import NodeStoppedError, RaftKVError
from raftkv.replicator import Applied
from raftkv.server.client_state import PendingRequest
from raftkv.server.writes import Forwarder, Proposer

ENTRY_BYTES_MAX: Final = 256
PENDING_BYTES_MAX: Final = 2048
"""Both are small, so that several entries are in flight and a leader is sometimes busy."""


class Forwarding:
    """Runs the production code that proposes writes or forwards them to the leader, on one simulated node.

    This object also stands in for what that code needs from a real server: the Raft node, the metrics and the command
    statistics.
    """

    commands_forwarded = 0

    def __init__(self, member: Node, both_ways: Callable[[str], bool], send: Callable[[str, bytes], bool]) -> None:
        """Create the proposer and the forwarder of ``member``, whose replica must already exist."""
        self._send = send
        self.both_ways = both_ways
        self.links = self
        self.replica = member.replica
        self.monotonic = member.monotonic
        self.wall_ms = member.replica.core.wall_ms
        self.is_alive = member.replica.replication.is_alive
        self.me = SimpleNamespace(node_id=member.id, boot_id=xxh3_64_hexdigest(member.id.encode(), member.incarnation))
        this, soon = cast("Any", self), partial(member.later, 0.0)
        proposer = Proposer(
            this,
            member.machine,
            this,
            this,
            soon,
            call_later=member.later,
            round_trip_s=lambda: self.replica.core.quorum_round_trip_s,
            entry_bytes_max=ENTRY_BYTES_MAX,
            pending_bytes_max=PENDING_BYTES_MAX,
            refused=self._refused,
            account=this,
        )
        self.forwarder = Forwarder(
            this, member.machine, proposer, this, this, soon, request_s=member.timing.request_s, account=this
        )

    def _refused(self, requests: list[PendingRequest]) -> None:
        self.forwarder.take_back(requests)

    @property
    def is_leader(self) -> bool:
        return self.replica.core.is_leader

    @property
    def leader_id(self) -> str:
        return self.replica.leader_id

    def propose(self, entry: bytes, done: Applied) -> None:
        self.replica.propose(entry, done)

    def refusal(self) -> RaftKVError | None:
        if self.replica.core.halted:
            return NodeStoppedError(self.replica.core.halted)
        if self.replica.core.dispute:
            return Cause.DISPUTED.error(self.replica.core.dispute)
        return Cause.WAIT_HOPELESS.error() if self.replica.isolation.is_isolated and not self.leader_id else None

    def send_application(self, peer: str, data: bytes, **_lane: bool) -> bool:
        return self._send(peer, data)

    def observe_batch(self, _commands: int, _size: int) -> None:
        """The simulation keeps no metrics."""

    def record_requests(self, _requests: object, _started: float) -> None:
        """The simulation keeps no command statistics."""
