"""The directory: the shards of a cluster, their members, and the rebalancing plan.

Shard 0 changes the directory by compare-and-set. Every other shard logs a copy, so that it can start and redirect its
clients while shard 0 is down.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeAlias

from msgspec import UNSET, Meta, Struct, UnsetType

from raftkv.store.keyspace import DATABASES_MAX
from raftkv.store.placement import PlacementRule
from raftkv.store.slots import SLOTS

SHARDS_MAX: Final = 1024
"""Shard numbers are below this limit. They are never reused."""
ShardNumber: TypeAlias = Annotated[int, Meta(ge=0, lt=SHARDS_MAX)]
Slot: TypeAlias = Annotated[int, Meta(ge=0, lt=SLOTS)]
Natural: TypeAlias = Annotated[int, Meta(ge=0, lt=1 << 62)]
DatabaseNumber: TypeAlias = Annotated[int, Meta(ge=0, lt=DATABASES_MAX)]
ShardPhase: TypeAlias = Literal["joining", "active", "draining", "retired"]


class ShardMember(Struct, frozen=True):
    """A node of a shard."""

    node_id: str
    peer_address: str
    client_address: str


class Shard(Struct, frozen=True):
    """One Raft group."""

    number: ShardNumber
    cluster_id: str
    members: tuple[ShardMember, ...] = ()
    state: ShardPhase = "active"
    pinned_leader: str = ""
    """The member that an operator last made the leader. While it leads, leadership is not moved automatically."""
    incarnation: str | UnsetType = UNSET
    """The incarnation that the group first reported. It is not encoded while it is unset."""


class Transfer(Struct, frozen=True):
    """A step of a plan: the slots from ``first`` to ``last`` inclusive shall belong to the shard ``target``."""

    first: Slot
    last: Slot
    target: ShardNumber


class AutopilotPlan(Struct, frozen=True):
    """What a plan of autopilot was to move, and why. ``routes`` has each source with its target."""

    time_ms: Natural
    slots: Natural
    bytes: Natural
    routes: tuple[tuple[ShardNumber, ShardNumber], ...]
    reason: str
    cancelled: bool = False


class Autopilot(Struct, frozen=True):
    """The settings of automatic balancing, and its last plans."""

    interval_s: Natural = 30
    bytes_max: Natural = 64 * 1024 * 1024
    paused_by: str = ""
    """The operator's command that balancing must not undo."""
    owns_plan: bool = False
    """Whether the directory's newest plan is the last of ``plans``."""
    plans: tuple[AutopilotPlan, ...] = ()


class Directory(Struct, frozen=True):
    """One revision of the directory."""

    revision: Natural = 0
    shards: tuple[Shard, ...] = ()
    plan: tuple[Transfer, ...] = ()
    """The rebalance in progress, if any. A shard that knows of a plan refuses flushes."""
    force: bool = False
    """Whether the plan may move slots that are large enough to pause their writes noticeably."""
    running: bool = False
    """Whether every shard knows of the plan, so that moves may begin."""
    id: str = ""
    """Identifies the sharded cluster, so that a group cannot become a shard of two."""
    cancelled: bool = False
    """Whether the plan was stopped. It remains until every shard has closed its move."""
    eventual: tuple[DatabaseNumber, ...] = ()
    """The eventual databases: those that shard 0 had when it was enlisted, and those in ``spread``."""
    placement: tuple[PlacementRule, ...] | UnsetType = UNSET
    """The final placement rules. This field and the next are not encoded while they are unset."""
    placing: tuple[PlacementRule, ...] | UnsetType = UNSET
    """The rules that shards are adopting: proposed ones, or else the final ones (:mod:`raftkv.server.shards.placer`)."""
    autopilot: Autopilot | UnsetType = UNSET
    """It is unset, and not encoded, while automatic balancing is off."""
    spread: tuple[DatabaseNumber, ...] | UnsetType = UNSET
    """The eventual databases whose keys are on the owners of their slots. The others are on shard 0."""
    spreading: DatabaseNumber | UnsetType = UNSET
    """The database that is to be in ``spread`` next (:mod:`raftkv.server.shards.eventual_databases`)."""
    abandoned: tuple[tuple[ShardNumber, str], ...] | UnsetType = UNSET
    """The number and cluster id of each group that a recovery has replaced (:mod:`raftkv.server.shards.replacement`)."""

    @property
    def spreads_keys(self) -> bool:
        """Whether shard 0 is handing an eventual database to the owners of its slots. Moves then carry only its keys."""
        return self.spreading in self.eventual

    @property
    def by_slot(self) -> tuple[int, ...]:
        """The eventual databases that any shard may have keys of."""
        return (*(self.spread or ()), *(number for number in self.eventual if number == self.spreading))

    @property
    def is_automatic(self) -> bool:
        """Whether a plan of autopilot is in progress."""
        return bool(self.plan) and self.autopilot is not UNSET and self.autopilot.owns_plan

    @property
    def live_shards(self) -> list[Shard]:
        """The shards that are not retired."""
        return [shard for shard in self.shards if shard.state != "retired"]

    @property
    def is_busy(self) -> bool:
        """Whether a plan is in progress, a database is being spread or a shard is joining."""
        return bool(self.plan) or self.spreading is not UNSET or any(shard.state == "joining" for shard in self.shards)

    def recoveries(self, number: int) -> int:
        """Return how often a shard was recovered. Each time, it may have reused log indexes."""
        return sum(shard == number for shard, _ in self.abandoned or ())

    def shard(self, number: int) -> Shard | None:
        """Return the shard with this number, if there is one."""
        return next((shard for shard in self.shards if shard.number == number), None)
