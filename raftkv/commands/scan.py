"""KEYS, SCAN and RANDOMKEY.

A SCAN cursor is the number of the next hash slot to visit. A key never changes its slot, so a key that exists
throughout the scan is returned exactly once, whatever else changes and whichever node serves each call. The cost is
that a call returns whole slots, so it may return more than COUNT keys.
https://redis.io/docs/latest/commands/scan/
"""

from __future__ import annotations

from bisect import bisect_right
from itertools import accumulate, compress, islice, repeat, tee
from typing import Final

from raftkv.commands import costs
from raftkv.commands.args import parse_int, syntax_error
from raftkv.commands.glob import Matcher, compile_glob, is_literal, literal_prefix
from raftkv.commands.random_draws import draw
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import Merge, Route, Routing, all_shards
from raftkv.commands.scan_args import COUNT_DEFAULT, parse_cursor
from raftkv.commands.traits import ExecutedCommand
from raftkv.fast import KeyTable, has_prefix
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.store.keyspace import type_name
from raftkv.store.slots import SLOTS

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
    if pattern == b"*":
        return list(ctx.db.keys())
    if is_literal(pattern):
        return [pattern] if pattern in ctx.db else []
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


def _scan_cost(run: ExecutedCommand) -> int:
    if not isinstance(run.reply, list) or not run.db.size:
        return 500
    slots = max((int(run.reply[0]) or SLOTS) - costs.integer_at(run.argv, 1), 0)
    return (
        500 + slots * 30 + min(costs.integer_option(run.argv, b"COUNT", 10) + run.db.size // SLOTS, run.db.size) * 150
    )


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
    routing=Routing(Route.CURSOR, parse=lambda argv: min(parse_cursor(argv[1]), SLOTS - 1)),
)
def scan(ctx: Context, argv: Argv) -> Reply:
    slot = parse_cursor(argv[1])
    count, match, wanted = _parse_options(argv[2:])
    db = ctx.db
    if not db.size:
        return [b"0", []]
    slot, found = _walk_slots(ctx, slot, count)
    if match is not None:
        found = list(filter(match, found))
    if wanted is not None:
        found = [name for name in found if type_name(db.stored(name)).lower() == wanted]
    return [b"%d" % slot if slot < SLOTS else b"0", found]


@versioned
def _walk_slots(ctx: Context, slot: int, count: int) -> tuple[int, list[bytes]]:
    """Return the next slot to visit, and the keys of as many slots as hold ``count`` keys."""
    found: list[bytes] = []
    db, visited = ctx.db, 0
    while slot < SLOTS and visited < count:
        if size := len(db.bucket(slot)):
            found += db.keys_in_slot(slot)
            # Count expired keys too. Otherwise one call could traverse every key that is awaiting removal.
            visited += size
        slot += 1
    return slot, found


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
