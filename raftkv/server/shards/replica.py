"""Everything that the control of shards needs from its node. The server and the simulator each provide one."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, TypeAlias

from msgspec import Struct

from raftkv.consensus.transport.tunnels import TunnelTarget
from raftkv.errors import RaftKVError
from raftkv.machine.batch import Group
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards.orders import Order, order_group
from raftkv.machine.shards.state import ShardState
from raftkv.replicator import Applied, ReadReady, Report
from raftkv.routing.retries import Attempts
from raftkv.server.shards.tasks import CallLater, Done, Operation, sleep
from raftkv.server.writes import version_barrier
from raftkv.util.clock import Clock
from raftkv.versions import V7

Send: TypeAlias = Callable[[TunnelTarget, bytes, float, Done], None]
"""Sends a request to one node. The callback gets the response or an error, exactly once and within the timeout in
seconds. The error is definite only if the request was not sent.
"""
TransferLeadership: TypeAlias = Callable[[str, Callable[[RaftKVError | None], None]], None]


class MemberView(Struct, frozen=True, array_like=True):
    """A node of a shard. ``client_address`` is empty until the node has connected to its leader."""

    node_id: str
    peer_address: str
    client_address: str
    voter: bool = True
    reachable: bool = True
    zone: str = ""
    leader_priority: int = 0


class KeptHistory(Struct, frozen=True):
    """What a shard holds under one history rule. ``oldest_ms`` is None unless the rule is recording."""

    database: int
    prefix: bytes
    age_ms: int
    max_bytes: int
    size: int
    oldest_ms: int | None


class Memory(Struct, frozen=True):
    """A node's accounted memory, which includes its indexes. ``limit`` is 0 if there is none."""

    used: int = 0
    limit: int = 0
    tiers: bool = False
    keys: int = 0
    index_bytes_per_key: int = 0
    spare: int = 0
    """The spare RAM of the shard's smallest member, or 0 if the node's release does not report it."""
    history: tuple[KeptHistory, ...] = ()

    @property
    def room(self) -> float:
        """How much RAM a move may take for a moment."""
        return self.spare + max(self.limit - self.used, 0) if self.limit and self.spare else math.inf


class GroupStatus(NamedTuple):
    """This node's Raft group, as this node sees it. ``leader_id`` is empty if no leader is known."""

    cluster_id: str
    node_id: str
    leader_id: str
    term: int
    members: tuple[MemberView, ...]
    incarnation: str = ""
    """Empty until this node has applied the entry that holds it."""

    @property
    def is_leader(self) -> bool:
        return self.leader_id == self.node_id


def _no_transfer(_node_id: str, done: Callable[[RaftKVError | None], None]) -> None:
    done(RaftKVError("this replica cannot transfer leadership"))


def _run_here(work: Callable[[], object], done: Done) -> None:
    done(work(), None)


@dataclass(frozen=True, slots=True)
class Replica:
    """One member of a shard: its state, clock, log and network."""

    machine: StateMachine
    clock: Clock
    """Its wall time is that of the log's timestamps, and is read only on the leader."""
    call_later: CallLater
    submit: Callable[[Group, Applied], None]
    """Commits a record through the leader, whichever node that is."""
    read_barrier: Callable[[ReadReady], None]
    status: Callable[[], GroupStatus]
    send: Send
    log: Report
    run_id: bytes
    """Differs between all processes, and from one start of a node to the next."""
    free_bytes: Callable[[], int | None] = lambda: None
    """Returns how much more data fits under ``maxmemory``, or None if there is no limit or room can be made."""
    memory: Callable[[], Memory] = Memory
    transfer_leadership: TransferLeadership = _no_transfer
    has_stalled: Callable[[str], bool] = lambda _node_id: False
    """Returns whether another member's disk has recently stalled or been slow."""
    host_ms: Callable[[], int | None] = lambda: None
    """Returns the host's wall clock, if that can differ from ``clock``."""
    round_trip_s: Callable[[], float] = lambda: 0.0
    """Returns the network's round-trip time to a majority of this shard."""
    run_blocking: Callable[[Callable[[], object], Done], None] = _run_here
    """Runs a function that waits for the disk, without holding up other work."""

    @property
    def state(self) -> ShardState:
        return self.machine.shards

    async def commit(self, order: Order) -> Any:
        """Commit an order to this shard's log, and return its result. Raises its error."""
        return await self.commit_group(order_group(order))

    async def commit_group(self, group: Group) -> Any:
        """Commit any record, as :meth:`commit` does."""
        result: object = await Operation(lambda done: self.submit(group, done))
        if isinstance(result, RaftKVError):
            raise result
        return result

    def barrier(self) -> Operation[int]:
        """Wait until the local state is current, and return the leader's time in ms."""
        return Operation(self.read_barrier)

    def version_barrier(self, wanted: int = V7) -> Operation[int]:
        """Like :meth:`barrier`, but also raise the cluster version to ``wanted``, if the members allow."""
        return Operation(partial(version_barrier, self.machine, wanted, self.read_barrier, self.submit))

    def read_disk(self, read: Callable[[], list[bytes]]) -> Operation[list[bytes]]:
        return Operation(lambda done: self.run_blocking(read, done))

    def sleep(self, delay_s: float) -> Operation[None]:
        return sleep(self.call_later, delay_s)

    def attempts(self, pause_s: float, deadline: float) -> Attempts:
        return Attempts((pause_s,), self.clock.monotonic, self.sleep, deadline)
