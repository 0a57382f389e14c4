"""A simulated node, as its parts, the network and the judges see it. The node itself: :mod:`chaos.sim.member`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from random import Random
from typing import Any, Protocol

from chaos.sim.profiles import Profile
from chaos.sim.scheduler import Scheduler
from persistence.wal import Log
from raftkv.consensus.core import Timing
from raftkv.consensus.replica import Replica
from raftkv.errors import RaftKVError
from raftkv.machine.machine import StateMachine
from raftkv.replicator import ReadReady

Done = Callable[[Any, RaftKVError | None], None]
"""Gets the result of what was asked for, or why there is none."""


class Node(Protocol):
    """One node over all its lives."""

    id: str
    up: bool
    incarnation: int
    """How many times it was started or ended."""
    busy_until: float
    disk_faulted: bool
    rotten: bool
    wiped: bool
    snapshots: int
    """How many it has written."""
    met: dict[bytes, int]
    """Lives of other nodes that it has had links with, and in which of its own last."""
    unwitnessed: list[bytes]
    """Answers for clients of a node that it has declared over when nobody was left who had heard that one."""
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
        """All nodes of the simulation by id, itself included."""
        ...

    @property
    def disk_id(self) -> str: ...
    @property
    def key(self) -> str: ...
    @property
    def former(self) -> tuple[str, ...]: ...
    @property
    def knows_time(self) -> bool:
        """As a leader it goes on from the last one's time, and not from its own date."""
        ...

    # -- what is durable, whatever a guard that was switched off pretends
    def durable_index(self) -> int: ...
    def durable_sequence(self) -> int: ...

    # -- time
    def monotonic(self) -> float: ...
    def wall_ms(self) -> int: ...
    def fsync_s(self) -> float: ...
    def snapshot_s(self) -> float: ...
    def charge(self, seconds: float) -> None: ...
    def later(self, delay_s: float, work: Callable[..., Any], *args: object) -> None: ...

    # -- what others ask of it
    def propose(self, group: bytes, done: Done) -> None: ...
    def read_barrier(self, done: ReadReady) -> None: ...
    def await_applied(self, index: int, done: Callable[[RaftKVError | None], None]) -> None: ...
