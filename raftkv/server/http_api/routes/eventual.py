"""Shows an eventual database on all members at once, and restores values that lost a conflict."""

from __future__ import annotations

import asyncio
from base64 import b64decode
from collections.abc import AsyncIterator
from typing import Annotated, Any, Final, Literal

from msgspec import Meta, Struct

from raftkv.commands.registry import Argv
from raftkv.server.http_api.caller import Caller
from raftkv.server.http_api.problems import ProblemError
from raftkv.server.http_api.replicas import (
    SNIPPET_BYTES,
    Comparison,
    KeyComparer,
    Snippet,
    read_member,
    score_text,
    snippet,
)
from raftkv.server.http_api.routing import route
from raftkv.server.http_api.schemas import QueryParams, Strict, Text, to_bytes, to_text

INTERVAL_S: Final = 1.0
CONFLICTS_MAX: Final = 50
_LIMITS: Final = [b"COUNT", b"%d" % (CONFLICTS_MAX + 1), b"MAXLEN", b"%d" % SNIPPET_BYTES]


class EventualSelection(QueryParams):
    """An eventual database, and optionally a key to compare."""

    key: str | None = None
    base64: Annotated[bool, Meta(description="Whether key is in base64.")] = False
    conflicts: Annotated[Literal["all", "key"], Meta(description="List those of all keys, or only of key.")] = "all"


class Backlog(Struct):
    """What a member has yet to send to one peer, as in CRDT.STATUS."""

    member: str
    connected: bool
    pending: int
    behind_ms: Annotated[int | None, Meta(description="How long ago the member last had all of the peer's writes.")]
    whole_shards_waiting: int
    retention: str


class EventualMember(Struct):
    """A member's replication state."""

    node: str
    error: Annotated[str | None, Meta(description="Why the member is left out, if it is.")] = None
    backlog: list[Backlog] = []
    conflicts_error: Annotated[str | None, Meta(description="Why its conflicts are left out, if they are.")] = None


class LostWrite(Struct):
    """A write that lost a conflict, as in CRDT.CONFLICTS."""

    id: str
    key: Text
    type: str | None
    element: Annotated[Snippet | None, Meta(description="The hash field or sorted set member.")]
    value: Snippet
    reason: str
    state: Annotated[Literal["restorable", "current", "unrestorable"], Meta(description="On the first of recorded_by.")]
    lost_ms: int
    won_ms: int
    recorded_by: list[str]
    lost_on: Annotated[str | None, Meta(description="The member that took the write, unless it has restarted.")] = None
    won_on: str | None = None


class EventualState(Struct):
    """An eventual database on all members."""

    members: list[EventualMember]
    conflicts: Annotated[list[LostWrite], Meta(description=f"The newest {CONFLICTS_MAX} of all members, newest first.")]
    more_conflicts: bool
    comparison: Comparison | None
    denied: Annotated[list[str], Meta(description="The parts that the ACL hides: backlog, comparison, conflicts.")]


class Restore(Strict):
    """A conflict, and the state of its key that the restored value is meant to replace."""

    key: Text
    id: str
    node: Annotated[str, Meta(description="The member to write on. It must have recorded the conflict.")]
    digests: Annotated[
        dict[str, str], Meta(description="The key's digest by member, for node and any others to check.")
    ]


class Restored(Struct):
    """The member that has the restored value. It replicates like any other write."""

    node: str


@route("GET", "/eventual")
async def describe_eventual(caller: Caller, query: EventualSelection) -> EventualState:
    """Report the replication backlog, the conflicts and each member's value of a key. It works without a leader."""
    return await _Survey(caller, query).take()


@route("GET", "/eventual/events")
async def watch_eventual(caller: Caller, query: EventualSelection) -> AsyncIterator[EventualState]:
    """Send the document of GET /eventual once a second."""
    survey = _Survey(caller, query)
    while True:
        yield await survey.take()
        await asyncio.sleep(INTERVAL_S)


@route("POST", "/eventual/restore")
async def restore_conflict(caller: Caller, query: QueryParams, body: Restore) -> Restored:
    """Write the losing value of a conflict again, unless the key has changed on one of the given members."""
    key, db = to_bytes(body.key), _eventual_database(caller, query.db)
    if body.node not in body.digests:
        raise ProblemError("INVALID", f"digests has no entry for {body.node!r}; take them from GET /eventual?key=")
    write = [b"CRDT.RESTORE", key, body.id.encode(), body.digests[body.node].encode()]
    caller.require(write)
    for node, expected in body.digests.items():
        if await read_member(caller, node, db, [b"CRDT.DIGEST", key]) != [expected.encode()]:
            raise ProblemError("CONFLICT", f"the key has changed on {node} since its digest was read; nothing was done")
    await (await caller.shared(body.node, db)).execute(write, writes=True)
    return Restored(body.node)


def _eventual_database(caller: Caller, db: str) -> str:
    if caller.shard:
        raise ProblemError("DISABLED", "this route compares the replicas of shard 0; ask a node of that shard")
    if not caller.is_eventual(db):
        eventual = [*map(str, caller.eventual_databases())]
        remedy = f"choose one of {', '.join(eventual)} with ?db=" if eventual else "list it in the `eventual` setting"
        raise ProblemError("DISABLED", f"database {db!r} is not eventual; {remedy}")
    return db


def _selected_key(query: EventualSelection) -> bytes | None:
    if query.key is None:
        if query.conflicts == "key":
            raise ProblemError("INVALID", "conflicts=key needs the parameter key")
        return None
    try:
        return b64decode(query.key, validate=True) if query.base64 else query.key.encode()
    except ValueError:
        raise ProblemError("INVALID", "key is not valid base64") from None


class _Survey:
    """Reads from all members at once. A member that fails is marked, and does not fail the others."""

    def __init__(self, caller: Caller, query: EventualSelection) -> None:
        self._caller = caller
        self._db = _eventual_database(caller, query.db)
        key = _selected_key(query)
        self._comparer = None if key is None else KeyComparer(caller, self._db, key)
        only = [key] if key is not None and query.conflicts == "key" else []
        self._list_conflicts = [b"CRDT.CONFLICTS", *only, *_LIMITS]
        self._denied: set[str] = set()
        """The parts that the ACL has refused. They are not tried again, which would flood the ACL log."""

    async def take(self) -> EventualState:
        members = [EventualMember(node) for node in self._caller.members()]
        logs = await asyncio.gather(*map(self._read_member, members))
        conflicts = _merge({member.node: log for member, log in zip(members, logs, strict=True)})
        comparison = None
        if self._comparer is not None and "comparison" not in self._denied:
            comparison = await self._comparer.compare({member.node: member.error for member in members})
            if comparison is None:
                self._denied.add("comparison")
        more = len(conflicts) > CONFLICTS_MAX
        return EventualState(members, conflicts[:CONFLICTS_MAX], more, comparison, sorted(self._denied))

    async def _read_member(self, member: EventualMember) -> list[Any]:
        """Fill in a member's state, and return its newest conflicts."""
        peers, member.error = await self._read_part(member.node, "backlog", [b"CRDT.STATUS"])
        member.backlog = [*map(_backlog, peers)]
        if member.error is not None:
            return []
        log, member.conflicts_error = await self._read_part(member.node, "conflicts", self._list_conflicts)
        return log

    async def _read_part(self, node: str, part: str, argv: Argv) -> tuple[list[Any], str | None]:
        try:
            if part not in self._denied:
                return (await read_member(self._caller, node, self._db, argv))[0], None
        except ProblemError as error:
            if error.code != "NOPERM":
                return [], error.message
            self._denied.add(part)
        return [], None


def _backlog(peer: dict[bytes, Any]) -> Backlog:
    return Backlog(
        member=peer[b"member"].decode(),
        connected=bool(peer[b"connected"]),
        pending=peer[b"pending"],
        behind_ms=peer[b"behind_ms"] if peer[b"behind_ms"] >= 0 else None,
        whole_shards_waiting=peer[b"whole_shards_waiting"],
        retention=peer[b"retention"].decode(),
    )


def _merge(logs: dict[str, list[dict[bytes, Any]]]) -> list[LostWrite]:
    """Combine the members' conflict logs into one entry for each losing write, newest first."""
    merged: dict[tuple[bytes, bytes], LostWrite] = {}
    for node, log in logs.items():
        for found in reversed(log):  # a write can lose to several others, of which the newest counts
            identity = found[b"key"], found[b"id"]
            write = merged[identity] = merged.get(identity) or _lost_write(found)
            if node not in write.recorded_by:
                write.recorded_by.append(node)
            if found[b"lost_here"]:
                write.lost_on = node
            if found[b"won_here"] and found[b"won_ms"] == write.won_ms:
                write.won_on = node
    return sorted(merged.values(), key=lambda write: (write.won_ms, write.id), reverse=True)


def _lost_write(found: dict[bytes, Any]) -> LostWrite:
    kind, value = found[b"type"] and found[b"type"].decode(), found[b"value"]
    named = kind in {"hash", "zset"} and found[b"reason"] == b"older write"
    return LostWrite(
        id=found[b"id"].decode(),
        key=to_text(found[b"key"]),
        type=kind,
        element=snippet(found[b"element"], found[b"element_length"]) if named else None,
        value=snippet(value if isinstance(value, bytes) else score_text(value), found[b"value_length"]),
        reason=found[b"reason"].decode(),
        state=found[b"state"].decode(),
        lost_ms=found[b"lost_ms"],
        won_ms=found[b"won_ms"],
        recorded_by=[],
    )
