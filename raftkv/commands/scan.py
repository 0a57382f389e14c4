"""KEYS, SCAN and RANDOMKEY.

:mod:`raftkv.commands.scan_cursors` describes the order of a scan.
https://redis.io/docs/latest/commands/scan/
"""

from __future__ import annotations

from bisect import bisect_right
from itertools import accumulate, compress, islice, repeat, tee
from typing import Final
from zlib import crc32

from raftkv.commands.args import parse_int, syntax_error
from raftkv.commands.glob import Matcher, compile_glob, is_literal, literal_prefix
from raftkv.commands.random_draws import draw
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import Merge, Route, Routing, all_shards
from raftkv.commands.scan_args import COUNT_DEFAULT, parse_cursor
from raftkv.commands.scan_cursors import CRC_END, cursor_at, has_inner_cursors, page_end, position_at
from raftkv.commands.traits import ExecutedCommand
from raftkv.fast import KeyTable, has_prefix
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.store.keyspace import type_name
from raftkv.store.slots import SLOTS

_WHOLE_SLOT_MAX: Final = 32
"""A slot with up to this many keys is returned in one page, whatever COUNT is."""
_DRAWS: Final = 100
"""The number of expired keys that RANDOMKEY may draw before it falls back to the first live key."""


def _whole_database_cost(run: ExecutedCommand) -> int:
    return SLOTS * 6 + run.db.size * 160


@command(
    "KEYS",
    arity=2,
    flags="readonly dangerous",
    group="generic",
    since="1.0.0",
    syntax="pattern",
    complexity="O(N) with N the number of keys",
    summary="List all keys that match a pattern. SCAN does the same incrementally.",
    script_cost=_whole_database_cost,
    routing=all_shards(Merge.UNION),
)
def keys(ctx: Context, argv: Argv) -> Reply:
    pattern = argv[1]
    if is_literal(pattern):
        return [pattern] if pattern in ctx.db else []
    ctx.expect(60 * ctx.db.size)
    if pattern == b"*":
        return list(ctx.db.keys())
    matches, names = compile_glob(pattern), ctx.db.keys()
    if prefix := literal_prefix(pattern):  # this test runs in C, and usually leaves few keys
        names, tested = tee(names)
        names = compress(names, map(has_prefix, tested, repeat((prefix,))))
    return list(filter(matches, names))


def _parse_options(args: list[bytes]) -> tuple[int, Matcher | None, str | None]:
    """Return COUNT, MATCH and TYPE."""
    count, match, wanted = COUNT_DEFAULT, None, None
    for at in range(0, len(args), 2):
        name = args[at].upper()
        if at + 1 == len(args):
            raise syntax_error()
        raw = args[at + 1]
        if name == b"COUNT":
            count = parse_int(raw)
            if count < 1:
                raise syntax_error()
        elif name == b"MATCH":
            match = None if raw == b"*" else compile_glob(raw)
        elif name == b"TYPE":
            wanted = raw.decode("latin-1").lower()
        else:
            raise syntax_error()
    return count, match, wanted


@versioned
def _scan_cost(run: ExecutedCommand) -> int:
    if not isinstance(run.reply, list) or not run.db.size:
        return 500
    slots = page_end(run.reply[0])[0] - position_at(parse_cursor(run.argv[1]))[0]
    return 500 + slots * 30 + run.examined * 150


@command(
    "SCAN",
    arity=-2,
    flags="readonly",
    group="generic",
    since="2.8.0",
    syntax="cursor [MATCH pattern] [COUNT count] [TYPE type]",
    complexity="O(COUNT) per call, O(N) for a full iteration",
    summary="Iterate over the keys of the database. Cursor 0 starts and ends the iteration.",
    script_cost=_scan_cost,
    routing=Routing(Route.CURSOR, parse=lambda argv: min(position_at(parse_cursor(argv[1]))[0], SLOTS - 1)),
)
def scan(ctx: Context, argv: Argv) -> Reply:
    cursor = parse_cursor(argv[1])
    count, match, wanted = _parse_options(argv[2:])
    db = ctx.db
    if not db.size:
        return [b"0", []]
    ctx.expect(60 * min(count, db.size))
    cursor, found = _walk_slots(ctx, cursor, count)
    if match is not None:
        found = list(filter(match, found))
    if wanted is not None:
        found = [name for name in found if type_name(db.stored(name)).lower() == wanted]
    return [b"%d" % cursor, found]


@versioned
def _walk_slots(ctx: Context, cursor: int, count: int) -> tuple[int, list[bytes]]:
    """Return the next cursor, and the unexpired ones among about ``count`` keys.

    Expired keys count too. Otherwise one call could traverse every key that is awaiting removal.
    """
    found: list[bytes] = []
    db, visited = ctx.db, 0
    slot, crc = position_at(cursor)
    while slot < SLOTS and visited < count:
        if size := len(db.bucket(slot)):
            if crc or (size > _WHOLE_SLOT_MAX and size > count - visited and _may_split_slots(ctx, cursor)):
                crc, names = _part_of_slot(db.bucket(slot), crc, count - visited)
                found += db.alive_among(slot, names)
                visited += len(names)
                if crc < CRC_END:
                    break
            else:
                found += db.keys_in_slot(slot)
                visited += size
        slot, crc = slot + 1, 0
    ctx.examined += visited
    return cursor_at(slot, crc), found


def _may_split_slots(ctx: Context, cursor: int) -> bool:
    """Return whether the reply may have an inner cursor.

    Proxies and Python clients of earlier releases would send one to the wrong shard, and miss keys. So a shard gives an
    inner cursor only in reply to another.
    """
    return cursor >= SLOTS or (ctx.keyspace.slot_states is None and has_inner_cursors(ctx.keyspace.cluster_version))


def _part_of_slot(table: KeyTable, crc: int, count: int) -> tuple[int, list[bytes]]:
    """Return the CRC-32 at which to go on, and about ``count`` keys from ``crc`` up to there."""
    names: list[bytes] = []
    width = CRC_END * count // len(table) + 1
    while crc < CRC_END and 2 * len(names) < count:
        names += table.names_by_crc(crc, crc := min(crc + width, CRC_END))
        width *= 2
    if len(names) > 2 * count:  # a client that deletes what it scans leaves the rest denser than the average
        crc = sorted(map(crc32, names))[count - 1] + 1
        names = [name for name in names if crc32(name) < crc]
    return crc, sorted(names)


@command(
    "RANDOMKEY",
    arity=1,
    flags="readonly",
    group="generic",
    since="1.0.0",
    complexity="O(slots)",
    summary="Get a random key, or nil if the database is empty.",
    script_cost=_whole_database_cost,
    routing=all_shards(Merge.RANDOM),
)
def randomkey(ctx: Context, _argv: Argv) -> Reply:
    db = ctx.db
    if not db.size:
        return None
    buckets = list(map(db.bucket, db.used_slots()))
    ends = list(accumulate(map(len, buckets)))
    for _ in range(_DRAWS):
        key = _nth_key(buckets, ends, draw(ctx.rng, db.size))
        if key in db:
            return key
    return next(db.keys(), None)


def _nth_key(buckets: list[KeyTable], ends: list[int], number: int) -> bytes:
    """Return the key at position ``number`` across all buckets. ``ends`` holds the cumulative bucket sizes."""
    at = bisect_right(ends, number)
    return next(islice(buckets[at], number - ends[at] + len(buckets[at]), None))
