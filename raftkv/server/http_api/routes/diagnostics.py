"""Streams the slow log, hot keys, clients and audit log of one member or all. Each event is the whole current list.

The lists come from ordinary commands on the caller's connections, so each member applies the user's ACL rules.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Annotated, Any, Final, Generic, Literal, TypeAlias, TypeVar

from msgspec import Meta, Struct

from raftkv.server.client_state import CONSOLE_CLIENT_NAME
from raftkv.server.http_api.caller import Caller
from raftkv.server.http_api.connection import NodeConnection
from raftkv.server.http_api.problems import ProblemError
from raftkv.server.http_api.routing import route
from raftkv.server.http_api.schemas import QueryParams, Strict, Text, to_text

T = TypeVar("T")

INTERVAL_S: Final = 2.0
ROWS_PER_S: Final = 600
"""A long list is sent less often, so that it takes about 1% of a core whatever its length."""
HOT_KEYS_INTERVAL_S: Final = 5.0
MEMBER_TIMEOUT_S: Final = 3.0
"""For how long a member that does not reply may delay the others' rows."""
RECORD_CHARACTERS_MAX: Final = 2000
_MEMBER_DOWN: Final = frozenset({"UNREACHABLE", "TIMEOUT", "CLOSED"})
_CLIENT_LINE: Final = re.compile(
    r"^id=(\d+) addr=(\S*) \S+ \S+ name=(\S*) age=(\d+) idle=(\d+) flags=(\S+) db=(\d+) .*? tot-mem=(\d+) \S+ "
    r"cmd=(.*?) user=(.*?) redir=\S+ \S+ lib-name=(\S*) lib-ver=(\S*)",
    re.MULTILINE,
)

Member: TypeAlias = Annotated[str, Meta(description="The id of a member. By default, all members.")]
Count: TypeAlias = Annotated[int, Meta(ge=1, le=1000, description="The most rows, from each member.")]
Console: TypeAlias = Annotated[bool, Meta(description="Whether the web console is the client.")]


class MemberParams(Strict):
    """Whose list to send."""

    node: Member | None = None


class LogParams(MemberParams):
    """Whose log to send, and how many of its newest entries."""

    count: Count = 200


class AuditParams(LogParams):
    """Which audit log to send."""

    log: Literal["changes", "refusals"] = "changes"


class HotKeysParams(QueryParams):
    """Which accesses to rank."""

    node: Member | None = None
    count: Annotated[int, Meta(ge=1, le=1000)] = 100


class Listing(Struct, Generic[T]):
    """The rows of the members that replied."""

    rows: list[T]
    missing: Annotated[dict[str, str], Meta(description="The members whose rows are missing, each with the cause.")]
    interval_s: Annotated[float, Meta(description="The time until the next event.")]


class SlowCommand(Struct):
    """An entry of SLOWLOG GET."""

    node: str
    id: int
    time_s: int
    duration_us: int
    command: list[Text]
    address: str
    name: str
    console: Console


class ConnectedClient(Struct, gc=False):
    """A line of CLIENT LIST."""

    node: str
    id: int
    address: str
    name: str
    age_s: int
    idle_s: int
    flags: str
    db: int
    buffer_bytes: int
    command: str
    user: str
    library: str
    console: Console


class AuditRecord(Struct):
    """A record of RAFT.AUDIT."""

    node: str
    time: str
    user: str
    address: str
    subject: Annotated[str, Meta(description="The command of a change, or what was refused.")]
    outcome: Annotated[str, Meta(description="OK or an error code, or the reason for a refusal.")]
    count: Annotated[int, Meta(description="How many times in a row a refusal has happened.")]


class HotKey(Struct):
    """The estimated accesses to a key, with the bounds of their sum."""

    key: Text
    reads: int
    writes: int
    uses_at_least: int
    uses_at_most: int


class HotKeys(Listing[HotKey]):
    """The most accessed keys, hottest first."""

    window_s: Annotated[int, Meta(description="The time that the counts cover.")]
    observed: Annotated[str, Meta(description="Whether every command was counted, or how coarse the sample is.")]


@route("GET", "/diagnostics/slowlog", needs=("SLOWLOG GET",))
async def slow_log(caller: Caller, query: LogParams) -> AsyncIterator[Listing[SlowCommand]]:
    """Stream the newest entries of the slow log."""

    async def read(node: str, connection: NodeConnection) -> list[SlowCommand]:
        entries = await connection.execute([b"SLOWLOG", b"GET", b"%d" % query.count])
        return [_slow_command(node, entry) for entry in entries]

    while True:
        yield (listing := await _collect(caller, query.node, read))
        await asyncio.sleep(listing.interval_s)


@route("GET", "/diagnostics/clients", needs=("CLIENT LIST",))
async def clients(caller: Caller, query: MemberParams) -> AsyncIterator[Listing[ConnectedClient]]:
    """Stream the list of client connections. To close one, send CLIENT KILL to its member with POST /commands."""

    async def read(node: str, connection: NodeConnection) -> list[ConnectedClient]:
        return parse_clients(node, _string(await connection.execute([b"CLIENT", b"LIST"])))

    while True:
        yield (listing := await _collect(caller, query.node, read))
        await asyncio.sleep(listing.interval_s)


@route("GET", "/diagnostics/audit")
async def audit_log(caller: Caller, query: AuditParams) -> AsyncIterator[Listing[AuditRecord]]:
    """Stream the newest records of an audit log."""
    command = [b"RAFT.AUDIT", query.log.upper().encode(), b"%d" % query.count]
    caller.require(command)

    async def read(node: str, connection: NodeConnection) -> list[AuditRecord]:
        return [_audit_record(node, record) for record in reversed(await connection.execute(command))]

    while True:
        yield (listing := await _collect(caller, query.node, read))
        await asyncio.sleep(listing.interval_s)


@route("GET", "/diagnostics/hotkeys", needs=("HOTKEYS",))
async def hot_keys(caller: Caller, query: HotKeysParams) -> AsyncIterator[HotKeys]:
    """Stream a database's most accessed keys of the last five minutes."""
    command = [b"HOTKEYS", b"%d" % query.count, *([b"LOCAL"] if query.node else [])]
    while True:
        try:
            report = await (await caller.shared(query.node, query.db)).execute(command)
        except ProblemError as error:
            if error.code not in _MEMBER_DOWN:
                raise
            yield HotKeys(
                [], {query.node or caller.node_id: error.document().detail}, HOT_KEYS_INTERVAL_S, 0, "nothing"
            )
        else:
            yield _hot_keys(report)
        await asyncio.sleep(HOT_KEYS_INTERVAL_S)


async def _collect(
    caller: Caller, only: str | None, read: Callable[[str, NodeConnection], Awaitable[list[T]]]
) -> Listing[T]:
    """Read the rows of the member ``only``, or of all members at once."""
    missing = {}

    async def rows_of(node: str) -> list[T]:
        try:
            async with caller.reading(node, within_s=MEMBER_TIMEOUT_S) as connection:
                return await read(node, connection)
        except ProblemError as error:
            if only and error.code == "NONODE":
                raise
            missing[node] = error.document().detail
        return []

    parts = await asyncio.gather(*map(rows_of, [only] if only else caller.members()))
    rows = [row for part in parts for row in part]
    return Listing(rows, dict(sorted(missing.items())), max(INTERVAL_S, round(len(rows) / ROWS_PER_S, 1)))


def parse_clients(node: str, lines: str) -> list[ConnectedClient]:
    """Parse the reply to CLIENT LIST."""
    return [
        ConnectedClient(
            node=node,
            id=int(number),
            address=address,
            name=name,
            age_s=int(age),
            idle_s=int(idle),
            flags=flags,
            db=int(db),
            buffer_bytes=int(memory),
            command="" if command == "NULL" else command.replace("|", " "),
            user=user,
            library=f"{library} {version}".strip(),
            console=name == CONSOLE_CLIENT_NAME,
        )
        for number, address, name, age, idle, flags, db, memory, command, user, library, version in (
            _CLIENT_LINE.findall(lines)
        )
    ]


def _hot_keys(report: dict[bytes, Any]) -> HotKeys:
    return HotKeys(
        rows=[
            HotKey(to_text(row[b"key"]), row[b"reads"], row[b"writes"], row[b"uses_at_least"], row[b"uses_at_most"])
            for row in report[b"keys"]
        ],
        missing=dict.fromkeys(map(_string, report[b"nodes_missing"]), "it did not reply, or has analytics off"),
        interval_s=HOT_KEYS_INTERVAL_S,
        window_s=report[b"window_s"],
        observed=_string(report[b"observed"]),
    )


def _slow_command(node: str, entry: list[Any]) -> SlowCommand:
    number, time_s, duration_us, argv, address, raw_name = entry
    name = _string(raw_name)
    command = [*map(to_text, argv)]
    return SlowCommand(node, number, time_s, duration_us, command, _string(address), name, name == CONSOLE_CLIENT_NAME)


def _audit_record(node: str, record: dict[bytes, bytes]) -> AuditRecord:
    def field(*names: bytes) -> str:
        text = _string(next((record[name] for name in names if name in record), b""))
        return text if len(text) <= RECORD_CHARACTERS_MAX else f"{text[:RECORD_CHARACTERS_MAX]}... (truncated)"

    count = record.get(b"count", b"")
    return AuditRecord(
        node=node,
        time=field(b"time"),
        user=field(b"user"),
        address=field(b"client"),
        subject=field(b"command", b"object"),
        outcome=field(b"outcome", b"reason"),
        count=int(count) if count.isdigit() else 1,
    )


def _string(reply: bytes) -> str:
    return reply.decode(errors="backslashreplace")
