"""The shards and the running plan, from RAFT.SHARDS STATUS. A cluster without shards appears as shard 0."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta, Struct

from raftkv.health import assess_shards
from raftkv.machine.shards.directory import Autopilot
from raftkv.server.http_api.caller import Caller
from raftkv.server.http_api.routing import route
from raftkv.server.http_api.schemas import Strict, Text, to_bytes

NEEDS: Final = ("RAFT.SHARDS STATUS",)
IDLE_INTERVAL_S: Final = 2.0
"""Every status costs each shard's leader a read barrier and a sample of its keys."""
BUSY_INTERVAL_S: Final = 0.5


class ShardNode(Struct):
    """A member of a shard."""

    node_id: str
    peer_address: str
    client_address: Annotated[str, Meta(description="Empty until the node has connected to its leader.")]
    voter: bool
    reachable: bool
    zone: Annotated[str, Meta(description="Empty if it has none, or if it is unknown.")]
    leader_priority: int


class TransactionInDoubt(Struct):
    """A transaction across shards that has held its locks for longer than it should."""

    id: str
    decider: Annotated[int, Meta(description="The shard whose log holds its outcome.")]
    age_ms: int
    slots: Annotated[int, Meta(description="The number of slots in which it holds locks.")]
    keys: Annotated[list[str], Meta(description="Its first keys, as far as the user may read them.")]
    error: Annotated[str, Meta(description="Why the decider's answer is missing, or empty.")]


class ShardStatus(Struct):
    """One shard."""

    number: int
    state: Literal["joining", "active", "draining", "retired"]
    cluster_id: str
    leader: Annotated[str, Meta(description="Empty if the shard has no working leader.")]
    pinned_leader: Annotated[str, Meta(description="The leader chosen with RAFT.TRANSFER, or empty.")]
    members: list[ShardNode]
    ranges: Annotated[list[list[int]], Meta(description="The first and last slot of each range that it owns.")]
    slots: int
    keys: int
    bytes: Annotated[int, Meta(description="The memory of its keys, estimated from a sample.")]
    sessions: Annotated[int, Meta(description="The client sessions that a draining shard waits for.")]
    in_doubt: list[TransactionInDoubt]
    error: Annotated[str, Meta(description="Why the shard did not answer, or empty. Its keys and bytes are then 0.")]
    zone_warning: Annotated[str, Meta(description="Why losing one zone would or may lose its quorum, or empty.")]
    health: Annotated[str, Meta(description="As in GET /cluster; empty if it is retired or its leader is too old.")]
    reasons: list[str]


class PlannedTransfer(Struct):
    """The slots from first to last inclusive, and the shard that is to own them."""

    first: int
    last: int
    target: int


class OpenMove(PlannedTransfer):
    """A batch of slots on its way."""

    source: int
    phase: Literal["frozen", "given", "aborted"]


class PlanProgress(Struct):
    """How many of the plan's slots have reached their target."""

    slots_total: int
    slots_moved: int


class PlacedKeys(Struct):
    """Key prefixes and databases whose keys are kept together in one slot."""

    prefixes: list[str]
    databases: list[int]
    slot: int
    shard: int


class Balancing(Autopilot, frozen=True):
    """The settings of automatic balancing, and its last plans."""

    verdict: Annotated[str, Meta(description="What it has made of its last reading.")] = ""


class EventualDatabase(Struct):
    """Where an eventual database has its keys."""

    database: int
    spread: Annotated[bool, Meta(description="Whether they are on the owners of their slots, and not on shard 0.")]


class Shards(Struct):
    """All shards, as the serving node finds them."""

    enabled: Annotated[bool, Meta(description="Whether the cluster is sharded.")]
    revision: Annotated[int, Meta(description="Rises with every change to the list of shards or the plan.")]
    phase: Literal["idle", "preparing", "moving", "finishing"]
    force: Annotated[bool, Meta(description="Whether the plan also moves slots above 16 MiB.")]
    autopilot: Annotated[Balancing | None, Meta(description="Null while automatic balancing is off.")]
    shards: list[ShardStatus]
    placed: list[PlacedKeys]
    eventual: list[EventualDatabase]
    plan: list[PlannedTransfer]
    progress: PlanProgress
    moves: list[OpenMove]
    errors: Annotated[list[str], Meta(description="What is wrong now.")]
    last_error: Annotated[str, Meta(description="The first of errors, or else one that the plan has overcome.")]
    health: Literal["healthy", "degraded", "unavailable"]
    reasons: Annotated[list[str], Meta(description="Why it is not healthy, the most important first.")]


class KeyToLocate(Strict):
    """A key, which need not exist."""

    key: Text


class KeyLocation(Struct):
    """A key's hash slot, and its owner as the serving node knows it."""

    slot: int
    shard: int


@route("GET", "/shards", needs=NEEDS)
async def describe_shards(caller: Caller) -> Shards:
    """Describe every shard and the running plan. It works while any shard is down."""
    connection = await caller.shared()
    status = msgspec.json.decode(await connection.execute([b"RAFT.SHARDS", b"STATUS"]))
    health = assess_shards(status)
    return msgspec.convert(status | {"health": health.verdict, "reasons": health.reasons}, Shards)


@route("GET", "/shards/events", needs=NEEDS)
async def watch_shards(caller: Caller) -> AsyncIterator[Shards]:
    """Describe the shards every two seconds, and twice a second while a plan runs."""
    while True:
        shards = await describe_shards(caller)
        yield shards
        await asyncio.sleep(IDLE_INTERVAL_S if shards.phase == "idle" else BUSY_INTERVAL_S)


@route("POST", "/shards/locate", needs=NEEDS)
async def locate_key(caller: Caller, body: KeyToLocate) -> KeyLocation:
    """Return the slot and the shard of a key."""
    slot = caller.slot_of(to_bytes(body.key))
    return KeyLocation(slot, caller.owner(slot))
