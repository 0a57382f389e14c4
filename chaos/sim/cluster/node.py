"""The interface of a simulated node for its components, the network and the checkers. See :mod:`chaos.sim.cluster.member`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from random import Random
from typing import Any, Protocol

from chaos.sim.cluster.scheduler import Scheduler
from chaos.sim.profiles import Profile
from persistence.wal import Log
from raftkv.consensus.core import Timing
from raftkv.consensus.replica import Replica
from raftkv.errors import RaftKVError
from raftkv.machine.machine import StateMachine
from raftkv.replicator import ReadReady

Done = Callable[[Any, RaftKVError | None], None]
"""Called with a request's result or its error."""


class Node(Protocol):
    """One simulated node. The same object represents the node across crashes and restarts."""

    id: str
    up: bool
    incarnation: int
    """Incremented at every start and every crash."""
    busy_until: float
    disk_faulted: bool
    corrupted: bool
    wiped: bool
    snapshots: int
    """The number of snapshots that the node has written."""
    connected_origins: dict[bytes, int]
    """Maps each peer incarnation that this node has connected to, to this node's own incarnation at the time."""
    unwitnessed: list[bytes]
    """Replies for blocked clients that may legitimately be lost: this node declared the clients' node dead, and no
    surviving node was connected to that node to know whether it had delivered them.
    """
    exits_declared: dict[bytes, list[set[bytes]]]
    """For each process that this node declared dead, the processes that it could reach each time, including its own."""
    rng: Random
    profile: Profile
    timing: Timing
    scheduler: Scheduler

    @property
    def replica(self) -> Replica: ...
    @property
    def machine(self) -> StateMachine: ...
    @property
    def log(self) -> Log: ...
    @property
    def others(self) -> Mapping[str, Node]:
        """All nodes of the simulation by id, including this one."""
        ...

    @property
    def disk_id(self) -> str: ...
    @property
    def key(self) -> str: ...
    @property
    def former(self) -> tuple[str, ...]: ...
    @property
    def knows_time(self) -> bool:
        """Whether this node has learned a leader's time since the node started. If so, on becoming leader it continues
        log timestamps from that time. Otherwise it starts from its own wall clock.
        """
        ...

    # -- true durability, even if a disabled guard reports otherwise
    def durable_index(self) -> int: ...
    def durable_sequence(self) -> int: ...

    # -- time
    def monotonic(self) -> float: ...
    def wall_ms(self) -> int: ...
    def fsync_s(self) -> float: ...
    def snapshot_s(self) -> float: ...
    def charge(self, seconds: float) -> None: ...
    def advance(self) -> None: ...
    def later(self, delay_s: float, work: Callable[..., Any], *args: object) -> None: ...

    # -- requests
    def propose(self, group: bytes, done: Done) -> None: ...
    def read_barrier(self, done: ReadReady) -> None: ...
    def await_applied(self, index: int, done: Callable[[RaftKVError | None], None]) -> None: ...
