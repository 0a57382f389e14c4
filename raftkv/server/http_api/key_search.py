"""Finds and describes keys for a user, through ordinary commands and with bounded work."""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from itertools import chain
from typing import Annotated, Final, NamedTuple

from msgspec import Meta, Struct

from raftkv.commands.registry import lookup
from raftkv.commands.scan_cursors import page_end
from raftkv.server.http_api.caller import Caller
from raftkv.server.http_api.connection import NodeConnection, checked
from raftkv.server.http_api.problems import ProblemError
from raftkv.server.http_api.schemas import Text, to_text
from raftkv.store.slots import SLOTS, key_slot

VISITS_MAX: Final = 50_000
"""About how many keys one search request examines."""
STEP_MAX: Final = 2000
"""The largest COUNT of one SCAN, which blocks all other work on the node while it runs."""
NAME_BYTES_MAX: Final = 4096


class KeyInfo(Struct):
    """A key without its value."""

    key: Text
    truncated: Annotated[bool, Meta(description=f"Whether key holds only the first {NAME_BYTES_MAX} bytes.")]
    type: Annotated[str, Meta(description="The reply of TYPE: none if the key does not exist.")]
    ttl_ms: Annotated[int | None, Meta(description="null if it does not expire, or the user may not run PTTL.")]
    memory: Annotated[int | None, Meta(description="Estimated bytes. null if the user may not run MEMORY USAGE.")]
    writable: Annotated[bool, Meta(description="Whether the user may run a typical write command on the key.")]


class Position(NamedTuple):
    """A place in the order of keys by hash slot and then by name."""

    slot: int
    after: bytes | None = None


_WRITES: Final = {
    "string": (b"SET", b""),
    "hash": (b"HSET", b"", b""),
    "list": (b"RPUSH", b""),
    "set": (b"SADD", b""),
    "zset": (b"ZADD", b"0", b""),
    "TSDB-TYPE": (b"TS.ADD", b"*", b"0"),
    "vectorset": (b"VADD", b"VALUES", b"1", b"0", b""),
    "MBbloom--": (b"BF.ADD", b""),
    "MBbloomCF": (b"CF.ADD", b""),
    "CMSk-TYPE": (b"CMS.INCRBY", b"", b"0"),
    "TopK-TYPE": (b"TOPK.ADD", b""),
    "TDIS-TYPE": (b"TDIGEST.ADD", b"0"),
    "stream": (b"XADD", b"*", b"", b""),
    "ReJSON-RL": (b"JSON.SET", b"$", b"0"),
}
"""A write command for each type, without its key. They are checked against the ACL, and never run."""


async def search(
    caller: Caller, connection: NodeConnection, start: Position, filters: list[bytes], count: int
) -> tuple[list[bytes], Position | None]:
    """Return up to ``count`` keys that pass SCAN's ``filters``, and where to continue, or None at the end.

    Keys outside the user's key patterns are left out, although SCAN returns them.
    """
    first: list[tuple[int, bytes]] = []
    cursor, slot, step, visited = b"%d" % start.slot, start.slot, count, 0
    # SCAN has another order within a slot, so only the keys of the slots that it has left behind are final.
    while slot == start.slot or (slot < SLOTS and visited < VISITS_MAX):
        cursor, keys = await connection.execute([b"SCAN", cursor, b"COUNT", b"%d" % step, *filters])
        placed = ((key_slot(key), key) for key in keys if caller.allows([b"TYPE", key]))
        if start.after is not None:
            placed = (place for place in placed if place > (start.slot, start.after))
        first = heapq.nsmallest(count + 1, chain(first, placed))
        slot, _ = page_end(cursor)
        if len(first) > count and first[count - 1][0] < slot:
            return [key for _, key in first[:count]], Position(*first[count - 1])
        if len(first) <= count:  # otherwise the page is full as soon as this slot ends
            visited += max(step, len(keys))
        step = min(step * 4, STEP_MAX)
    return [key for at, key in first if at < slot], Position(slot) if slot < SLOTS else None


def progress(position: Position | None) -> float:
    """Return the share of the hash slots that lie before a position."""
    return 1.0 if position is None else position.slot / SLOTS


async def describe(caller: Caller, connection: NodeConnection, keys: Sequence[bytes]) -> list[KeyInfo]:
    """Describe keys. These commands do not count as accesses, so looking at a key does not delay its eviction."""
    wanted = [
        argv for key in keys for argv in ([b"TYPE", key], [b"PTTL", key], [b"MEMORY", b"USAGE", key, b"SAMPLES", b"5"])
    ]
    # A denied command is not sent, because it would fill the ACL log.
    allowed = [*map(caller.allows, wanted)]
    commands = [argv for argv, is_allowed in zip(wanted, allowed, strict=True) if is_allowed]
    received = iter(checked(await connection.pipeline(*commands)) if commands else ())
    replies = [next(received) if is_allowed else None for is_allowed in allowed]
    return [_key_info(caller, key, *replies[3 * at : 3 * at + 3]) for at, key in enumerate(keys)]


def require_type(caller: Caller) -> None:
    """Raise ProblemError unless the user may run TYPE, without which no key can be described."""
    if not caller.may_run(lookup([b"TYPE", b""])):
        raise ProblemError("NOPERM", f"the user {caller.user!r} may not run TYPE, which describing keys requires")


def _key_info(caller: Caller, key: bytes, kind: bytes | None, ttl_ms: int | None, memory: int | None) -> KeyInfo:
    name = (kind or b"none").decode()
    write, *arguments = _WRITES.get(name, _WRITES["string"])
    return KeyInfo(
        key=to_text(key[:NAME_BYTES_MAX]),
        truncated=len(key) > NAME_BYTES_MAX,
        type=name,
        ttl_ms=None if ttl_ms is None or ttl_ms < 0 else ttl_ms,
        memory=memory,
        writable=caller.allows([write, key, *arguments]),
    )
