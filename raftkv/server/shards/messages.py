"""The remote procedure calls between shards, with their requests and responses."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, Generic, TypeAlias, TypeVar

from msgspec import Struct

from raftkv.machine.shards.directory import DatabaseNumber, Directory, ShardNumber, Slot
from raftkv.machine.shards.orders import AdvanceTime, Discard, Enlist, Stage, Take
from raftkv.machine.shards.placing import Adopt
from raftkv.machine.shards.slot_map import SlotRange
from raftkv.machine.shards.state import Move
from raftkv.server.shards.replica import MemberView, Memory
from raftkv.store.placement import PlacementRule

Q = TypeVar("Q")
R = TypeVar("R")


@dataclass(frozen=True)
class Method(Generic[Q, R]):
    """Declares a call. ``request`` and ``response`` are types that msgspec can decode."""

    name: str
    request: Any
    response: Any
    leader_only: bool = False
    repeatable: bool = True
    """Whether a request whose response was lost may be sent to another member."""
    needs_quorum: bool = True
    """Whether a node that knows no leader refuses the request."""
    needs_data: bool = True
    """Whether a shard that has lost a move refuses the request."""


# ---------------------------------------------------------------- the view
class ShardStatus(Struct, frozen=True, array_like=True):
    """A shard's leader and members. ``leader`` is empty if it has none or cannot be reached."""

    number: ShardNumber
    term: int
    leader: str
    members: tuple[MemberView, ...]
    cluster_version: int = 0
    """It is 0 if unknown. Releases before cluster version 11 neither send it nor pass it on."""


class ShardReport(Struct, frozen=True, array_like=True):
    """What a leader says about its shard. Apart from ``status`` and the errors, this is committed state."""

    status: ShardStatus
    ranges: tuple[SlotRange, ...]
    """The slots that the shard owns."""
    revision: int
    """The revision of its copy of the directory."""
    rebalancing: bool
    remaining: int
    """The number of slots that it must still give away under that revision's plan."""
    move: Move | None
    sessions: int
    """The number of unexpired client sessions. Counted only while the shard is draining."""
    errors: tuple[str, ...]
    """What is holding up the plan now."""
    last_error: str
    incarnation: str = ""


class InDoubt(Struct, frozen=True):
    """A transaction that holds locks on a shard for longer than it should."""

    id: str
    decider: int
    age_ms: int
    slots: int
    keys: list[str]
    """The first of the locked keys. Empty if whole slots are locked."""
    error: str
    """Why the decider's answer is missing."""


class Description(Struct, frozen=True):
    """A report that was confirmed by a read barrier. Only shard 0 includes the directory."""

    report: ShardReport
    keys: int
    bytes: int
    directory: Directory | None
    in_doubt: list[InDoubt] = []
    health: str = ""
    """The leader's verdict on its shard. Older releases give none."""
    reasons: list[str] = []
    is_sharded: bool = True
    """False for shard 0 of a cluster that is unsharded again."""
    autopilot: str = ""
    """On shard 0, what autopilot's last reading led to."""


class Cursor(Struct, frozen=True, array_like=True):
    """How much of one leader's view has been received."""

    source: str = ""
    serial: int = 0


class Poll(Struct, frozen=True, array_like=True):
    """Asks for what a view lacks. ``revision`` and ``digest`` identify its directory."""

    cursor: Cursor
    revision: int
    digest: int
    ranges: list[SlotRange] = []
    """A leader's slot map, for a recipient that may not have seen it. Releases up to 0.2.0 ignore it."""


class DirectoryChange(Struct, frozen=True, array_like=True):
    """A directory without the shards that are the same in the one with the digest ``base``, or whole if that is 0."""

    base: int
    directory: Directory
    same_plan: bool = False
    """Whether the plan is left out too."""


class Update(Struct, frozen=True, array_like=True):
    """The response to a poll."""

    cursor: Cursor
    directory: DirectoryChange | None
    shards: list[ShardStatus]
    ranges: list[SlotRange]
    connected: bool
    """Whether the sender is in shard 0, or is itself receiving updates."""


REPORT: Final = Method[ShardReport, None]("report", ShardReport, None, leader_only=True, needs_data=False)
POLL: Final = Method[Poll, Update]("poll", Poll, Update, leader_only=True, needs_data=False)
DESCRIBE: Final = Method[None, Description]("describe", None, Description, leader_only=True)
VERSION: Final = Method[None, int]("version", None, int, leader_only=True)
"""Reads the shard's cluster version linearizably. Releases before cluster version 11 lack it."""

# ---------------------------------------------------------------- moves
TargetOrder: TypeAlias = AdvanceTime | Enlist | Stage | Take | Discard
ORDER: Final = Method[TargetOrder, None]("order", TargetOrder, None, needs_data=False)
PREPARE: Final = Method[int, int]("prepare", int, int, leader_only=True)
"""Asks whether the target has room for so many bytes. The response is its leader's time in ms."""


# ---------------------------------------------------------------- planning
class Candidate(Struct, frozen=True):
    """A Raft group that may become a shard, or receive slots."""

    members: tuple[MemberView, ...]
    cluster_version: int
    number: int | None
    is_empty: bool
    now_ms: int
    veto: str | None = None
    """Why a feature that the group uses keeps it from becoming a shard."""
    host_ms: int = 0
    """The wall clock of the leader's host. Releases before cluster version 11 do not report it."""


class RangeSizes(Struct, frozen=True, array_like=True):
    """The number of keys and the estimated bytes of memory in each slot from ``first`` on."""

    first: Slot
    keys: list[int]
    bytes: list[int]


class Load(Struct, frozen=True):
    """A node's key accesses by slot in the last ``seconds``. ``counts`` is None if it takes no samples."""

    seconds: float
    counts: dict[Slot, int] | None
    samples: int
    is_held: bool
    """Whether a backup keeps it from moving slots."""


LOAD: Final = Method[float, Load]("load", float, Load)
"""Also asks the node to go on counting for so many seconds."""
INSPECT: Final = Method[None, Candidate]("inspect", None, Candidate, leader_only=True)
MEASURE: Final = Method[None, list[RangeSizes]]("measure", None, list[RangeSizes], leader_only=True)
MEMORY: Final = Method[None, Memory]("memory", None, Memory, leader_only=True)
LEAD: Final = Method[str, None]("lead", str, None, leader_only=True)
"""Asks a leader to transfer leadership to the given member."""


# ---------------------------------------------------------------- placed keys
ADOPT: Final = Method[Adopt, None]("adopt", Adopt, None, leader_only=True)
FIND_STRANDED: Final = Method[tuple[PlacementRule, ...], str](
    "stranded", tuple[PlacementRule, ...], str, leader_only=True
)
"""Describes any data that the shard holds, but would not own under these rules."""


# ---------------------------------------------------------------- eventual databases
class Holdings(Struct, frozen=True):
    """What a member has of some slots in eventual databases, after a read barrier."""

    vectors: dict[int, list[bytes]]
    """The version vectors of the slots' stripes."""
    has_foreign_keys: bool


HOLDINGS: Final = Method[tuple[Slot, Slot], Holdings]("holdings", tuple[Slot, Slot], Holdings)
CHECK_VACANT: Final = Method[tuple[Slot, Slot], int]("vacant", tuple[Slot, Slot], int, leader_only=True)
"""Fails unless every member of the shard is rid of the eventual keys that it once had in these slots. Returns how many
milliseconds the time of its eventual databases is ahead of its clock.
"""
CHECK_UNUSED: Final = Method[DatabaseNumber, None]("unused", DatabaseNumber, None, leader_only=True)
RESERVE: Final = Method[DatabaseNumber, None]("reserve", DatabaseNumber, None, leader_only=True)


# ---------------------------------------------------------------- administration
class _Change(Struct, frozen=True, tag=True, kw_only=True):
    dry_run: bool = False
    force: bool = False


class Add(_Change, frozen=True):
    """Enlists the group of the given node as a shard, and gives it its share of the slots."""

    cluster_id: str
    node_id: str
    peer_address: str


class Remove(_Change, frozen=True):
    """Moves all slots off a shard, and retires it."""

    number: ShardNumber


class Rebalance(_Change, frozen=True):
    """Evens out the memory use of the shards."""


class MoveSlots(_Change, frozen=True):
    """Moves the slots from ``first`` to ``last`` inclusive."""

    first: Slot
    last: Slot
    target: ShardNumber


class Place(_Change, frozen=True):
    """Adds a rule that keeps keys together on a shard, or moves the slot of their rule there."""

    prefixes: tuple[bytes, ...]
    databases: tuple[int, ...]
    target: ShardNumber


class Unplace(_Change, frozen=True):
    """Removes the rule that has these prefixes and databases."""

    prefixes: tuple[bytes, ...]
    databases: tuple[int, ...]


class MakeEventual(_Change, frozen=True):
    """Makes a database eventual on all shards: an empty one, or unless ``only_new`` an eventual one of shard 0."""

    database: DatabaseNumber
    only_new: bool = False


class Cancel(_Change, frozen=True):
    """Stops the plan. Slots that have moved stay where they are."""


class PinLeader(_Change, frozen=True):
    """Records that an operator chose a shard's leader."""

    number: ShardNumber
    node_id: str


class SetAutopilot(_Change, frozen=True):
    """Turns automatic balancing on or off. A setting of 0 keeps its value."""

    enabled: bool
    interval_s: int = 0
    bytes_max: int = 0


class PlannedTransfer(Struct, frozen=True):
    """A range of slots that will move, and its present size."""

    first: int
    last: int
    source: int
    target: int
    slots: int
    keys: int
    bytes: int


class Plan(Struct, frozen=True):
    """The response to a change. ``shard`` is the one that is added or removed."""

    revision: int
    shard: int | None = None
    plan: tuple[PlannedTransfer, ...] = ()
    slots: int = 0
    keys: int = 0
    bytes: int = 0
    warnings: tuple[str, ...] = ()
    dry_run: bool = False
    autopilot_paused_by: str = ""


Change: TypeAlias = (
    Add | Remove | Rebalance | MoveSlots | Place | Unplace | MakeEventual | Cancel | PinLeader | SetAutopilot
)
CHANGE: Final = Method[Change, Plan]("change", Change, Plan, leader_only=True, repeatable=False)
