"""Collects METRICS.HISTORY from all members, for charts of the whole cluster."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Annotated, Final

from msgspec import Meta, Struct

from raftkv.server.http_api.caller import Caller
from raftkv.server.http_api.problems import ProblemError
from raftkv.server.http_api.routing import route
from raftkv.server.http_api.schemas import Strict
from raftkv.server.telemetry import EventKind

INTERVAL_S: Final = 1.0
MEMBER_TIMEOUT_S: Final = 1.5
"""How long a frozen member may delay the others' history."""


class HistoryRange(Strict):
    """The part of the history to return."""

    from_ms: Annotated[int, Meta(ge=0, le=2**53, description="A Unix time. By default, the last 15 minutes.")] = 0


class Sample(Struct):
    """The data commands that one member's clients finished in one second. A second without any has no sample."""

    time_ms: int
    reads: Annotated[int, Meta(description="Read-only commands that succeeded.")]
    writes: Annotated[int, Meta(description="Other commands that succeeded.")]
    errors: Annotated[int, Meta(description="Error replies.")]
    latency: Annotated[list[int], Meta(description="Commands per bucket of latency_bounds_us, then those above.")]


class NodeEvent(Struct):
    """An event that one member saw."""

    time_ms: int
    kind: EventKind
    member: Annotated[str, Meta(description="The new leader, or the peer of a cut or healed link.")]
    number: Annotated[int, Meta(description="The term of an election, or the index of a snapshot.")]


class MemberHistory(Struct):
    """One member's history, by its own clock. It is kept in memory, and begins when the process starts."""

    id: str
    error: Annotated[str | None, Meta(description="Why the member's history is missing, if it is.")] = None
    started_ms: int = 0
    until_ms: Annotated[int, Meta(description="The history is complete before this time.")] = 0
    latency_bounds_us: list[int] = []
    samples: list[Sample] = []
    events: list[NodeEvent] = []


class ClusterHistory(Struct):
    """The history of every member. Each command is counted by the member that its client is connected to."""

    members: list[MemberHistory]


class HistoryReader:
    """Reads every member's history in steps, on connections of its own."""

    def __init__(self, caller: Caller, from_ms: int = 0) -> None:
        self._caller = caller
        self._from_ms = from_ms
        self._cursors: dict[str, int] = {}

    async def read(self) -> ClusterHistory:
        """Return what has been added since the last call."""
        caller, cursors, from_ms = self._caller, self._cursors, self._from_ms
        members = await asyncio.gather(*(_read(caller, name, cursors.get(name, from_ms)) for name in caller.members()))
        cursors |= {member.id: max(member.until_ms, from_ms) for member in members if member.error is None}
        return ClusterHistory(members)


@route("GET", "/history", needs=("METRICS.HISTORY",))
async def get_history(caller: Caller, query: HistoryRange) -> ClusterHistory:
    """Return throughput, latency, elections, snapshots and faults for the last 15 minutes. It works without a leader."""
    return await HistoryReader(caller, query.from_ms).read()


@route("GET", "/history/events", needs=("METRICS.HISTORY",))
async def follow_history(caller: Caller, query: HistoryRange) -> AsyncIterator[ClusterHistory]:
    """Send the history, and then every second what has been added to it."""
    reader = HistoryReader(caller, query.from_ms)
    while True:
        yield await reader.read()
        await asyncio.sleep(INTERVAL_S)


async def _read(caller: Caller, member: str, from_ms: int) -> MemberHistory:
    try:
        async with caller.reading(member, within_s=MEMBER_TIMEOUT_S, lane="history") as connection:
            reply = await connection.execute([b"METRICS.HISTORY", b"%d" % from_ms])
    except ProblemError as error:
        return MemberHistory(member, error.document().detail)
    return MemberHistory(
        member,
        started_ms=reply[b"started_ms"],
        until_ms=reply[b"until_ms"],
        latency_bounds_us=reply[b"latency_bounds_us"],
        samples=[Sample(*sample) for sample in reply[b"samples"]],
        events=[NodeEvent(at, kind.decode(), peer.decode(), number) for at, kind, peer, number in reply[b"events"]],
    )
