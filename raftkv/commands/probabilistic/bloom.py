"""The commands of Bloom filters."""

from __future__ import annotations

import struct
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftkv.commands.args import wrong_arity
from raftkv.commands.atomicity import all_or_nothing
from raftkv.commands.probabilistic.chunks import find_table, read_chunk, write_chunk
from raftkv.commands.probabilistic.common import (
    check_size,
    check_work,
    declaration,
    existing,
    if_of_kind,
    integer,
    number,
    reserve,
    store,
    until_error,
)
from raftkv.commands.registry import Argv, Context, command
from raftkv.errors import CommandError, module_error
from raftkv.protocol.replies import OK, ByProtocol, Reply
from raftkv.store.probabilistic.bloom import EXACT_SIZE, NONSCALING, TIGHTENING, WIDE_HASH, BloomFilter, dimensions
from raftkv.store.probabilistic.sketch import LOGARITHM_STEPS
from raftkv.work import SKETCH, WorkBudget

_CAPACITY_MAX: Final = 2**30
_EXPANSION_MAX: Final = 32768
_ERROR_RATE_MAX: Final = 0.25
"""Redis 8 lowers any higher rate to this one."""
_NOT_FOUND: Final = "ERR not found"
_INFO_FIELDS: Final = {
    b"CAPACITY": "Capacity",
    b"SIZE": "Size",
    b"FILTERS": "Number of filters",
    b"ITEMS": "Number of items inserted",
    b"EXPANSION": "Expansion rate",
}
_WRITE: Final = declaration("bloom", "1.0.0", "write denyoom")
_READ: Final = declaration("bloom", "1.0.0", "readonly fast")
_PER_ITEM: Final = "O(K) for each item, with K hash functions in all sub-filters"


@dataclass(slots=True)
class _Settings:
    error_rate: float = 0.01
    capacity: int = 100
    expansion: int = 2
    is_nonscaling: bool = False


def _create(ctx: Context, key: bytes, settings: _Settings, only_item: bytes = b"") -> BloomFilter:
    scales = settings.expansion > 0 and not settings.is_nonscaling
    error_rate = min(settings.error_rate, _ERROR_RATE_MAX) * (TIGHTENING if scales else 1)
    if not error_rate:
        raise CommandError("could not create filter")
    ctx.charge(LOGARITHM_STEPS, SKETCH)
    first = dimensions(settings.capacity, error_rate)
    check_size(first.size, "Choose a lower capacity or a higher error rate")
    value = BloomFilter(EXACT_SIZE | WIDE_HASH | (0 if scales else NONSCALING), settings.expansion, [first], [0])
    check_work(ctx, value.steps(only_item))  # a refused command must leave no filter behind
    store(ctx, key, value)
    return value


@command(
    "BF.RESERVE",
    arity=-4,
    syntax="key error_rate capacity [EXPANSION expansion] [NONSCALING]",
    summary="Create an empty Bloom filter.",
    key_flags="RW insert",
    **declaration("bloom", "1.0.0", "write denyoom fast"),
)
def bf_reserve(ctx: Context, argv: Argv) -> Reply:
    if len(argv) > 7:
        raise wrong_arity(argv)
    error_rate = number(argv[2], "ERR bad error rate")
    if not 0 < error_rate < 1:
        raise CommandError("error rate must be in the range (0.000000, 1.000000)")
    capacity = integer(argv[3], "ERR bad capacity")
    if not 1 <= capacity <= _CAPACITY_MAX:
        raise CommandError(f"capacity must be in the range [1, {_CAPACITY_MAX}]")
    settings, expansion, words = _Settings(error_rate, capacity), None, iter(argv[4:])
    for word in map(bytes.upper, words):
        if word == b"NONSCALING":
            settings.is_nonscaling = True
        elif word != b"EXPANSION":
            raise module_error("Unknown argument received")
        elif (raw := next(words, None)) is None:
            raise CommandError("no expansion")
        else:
            settings.expansion = expansion = integer(raw, "ERR bad expansion")
    if expansion and settings.is_nonscaling:
        raise module_error("Nonscaling filters cannot expand")
    if not 0 <= settings.expansion <= _EXPANSION_MAX:
        raise CommandError(f"expansion must be in the range [0, {_EXPANSION_MAX}]")
    if ctx.db.typed(argv[1], BloomFilter) is not None:
        raise CommandError("item exists")
    _create(ctx, argv[1], settings)
    return OK


# ------------------------------------------------------------------ adding
def _grow(ctx: Context, value: BloomFilter, work: WorkBudget) -> None:
    if value.options & NONSCALING:
        raise CommandError("non scaling filter is full")
    work.charge(LOGARITHM_STEPS)
    if (following := value.next_filter()) is None:
        raise CommandError("problem inserting into filter")
    check_size(value.table_bytes + following.size, "The filter is full: add further items to another one")
    reserve(ctx, following.size, work)
    value.grow(following)


def _add(ctx: Context, key: bytes, value: BloomFilter, work: WorkBudget, item: bytes) -> bool:
    work.spend(value.steps(item))
    start, stride = value.hash(item)
    if value.contains(start, stride):
        return False
    if value.is_full:
        _grow(ctx, value, work)
    value.insert(start, stride)
    ctx.db.touch(key)
    return True


@command(
    "BF.ADD",
    arity=3,
    syntax="key item",
    complexity="O(K) for K hash functions in all sub-filters",
    summary="Add an item to a Bloom filter, which is created if necessary. Returns false if it may have been present.",
    **_WRITE,
)
def bf_add(ctx: Context, argv: Argv) -> Reply:
    value = ctx.db.typed(argv[1], BloomFilter) or _create(ctx, argv[1], _Settings(), argv[2])
    return _add(ctx, argv[1], value, WorkBudget(SKETCH, ctx), argv[2])


@command(
    "BF.MADD",
    arity=-3,
    syntax="key item [item ...]",
    complexity=_PER_ITEM,
    summary="Add items to a Bloom filter, which is created if necessary.",
    **_WRITE,
)
@all_or_nothing
def bf_madd(ctx: Context, argv: Argv) -> Reply:
    value = ctx.db.typed(argv[1], BloomFilter) or _create(ctx, argv[1], _Settings())
    return until_error(ctx, argv[2:], partial(_add, ctx, argv[1], value, WorkBudget(SKETCH, ctx)))


@command(
    "BF.INSERT",
    arity=-4,
    syntax="key [CAPACITY capacity] [ERROR error_rate] [EXPANSION expansion] [NOCREATE] [NONSCALING] "
    "ITEMS item [item ...]",
    complexity=_PER_ITEM,
    summary="Add items to a Bloom filter. The settings apply only to a new filter.",
    **_WRITE,
)
@all_or_nothing
def bf_insert(ctx: Context, argv: Argv) -> Reply:
    settings, may_create, words = _Settings(), True, iter(argv[2:])
    for word in map(bytes.upper, words):
        if word == b"ITEMS":
            break
        if word == b"NOCREATE":
            may_create = False
        elif word == b"NONSCALING":
            settings.is_nonscaling = True
        elif word not in {b"CAPACITY", b"ERROR", b"EXPANSION"}:
            raise module_error("Unknown argument received")
        elif (raw := next(words, None)) is not None:
            _set_option(settings, word, raw)
    if not (items := list(words)):
        raise wrong_arity(argv)
    value = ctx.db.typed(argv[1], BloomFilter)
    if value is None and not may_create:
        raise module_error(_NOT_FOUND)
    return until_error(
        ctx, items, partial(_add, ctx, argv[1], value or _create(ctx, argv[1], settings), WorkBudget(SKETCH, ctx))
    )


def _set_option(settings: _Settings, word: bytes, raw: bytes) -> None:
    if word == b"CAPACITY":
        settings.capacity = integer(raw, "Bad capacity", 1, _CAPACITY_MAX)
    elif word == b"EXPANSION":
        settings.expansion = integer(raw, "Bad expansion", 0, _EXPANSION_MAX)
    else:
        settings.error_rate = number(raw, "Bad error rate")
        if not 0 < settings.error_rate < 1:
            raise module_error("Bad error rate")


# ------------------------------------------------------------------ reading
@command(
    "BF.EXISTS",
    arity=3,
    syntax="key item",
    complexity="O(K) for K hash functions in all sub-filters",
    summary="Check whether an item may be in a Bloom filter.",
    **_READ,
)
def bf_exists(ctx: Context, argv: Argv) -> Reply:
    if (value := if_of_kind(ctx, argv[1], BloomFilter)) is None:
        return False
    WorkBudget(SKETCH, ctx).spend(value.steps(argv[2]))
    return value.contains(*value.hash(argv[2]))


@command(
    "BF.MEXISTS",
    arity=-3,
    syntax="key item [item ...]",
    complexity=_PER_ITEM,
    summary="Check whether each item may be in a Bloom filter.",
    **_READ,
)
def bf_mexists(ctx: Context, argv: Argv) -> Reply:
    items = argv[2:]
    if (value := if_of_kind(ctx, argv[1], BloomFilter)) is None:
        return [False] * len(items)
    WorkBudget(SKETCH, ctx).spend(sum(map(value.steps, items)))
    return [value.contains(*value.hash(item)) for item in items]


@command(
    "BF.CARD",
    arity=2,
    syntax="key",
    summary="Get the number of items that a Bloom filter has accepted as new.",
    **declaration("bloom", "2.4.4", "readonly fast"),
)
def bf_card(ctx: Context, argv: Argv) -> Reply:
    value = ctx.db.typed(argv[1], BloomFilter)
    return 0 if value is None else sum(value.counts)


@command(
    "BF.INFO",
    arity=-2,
    syntax="key [CAPACITY | SIZE | FILTERS | ITEMS | EXPANSION]",
    summary="Get the dimensions and the count of a Bloom filter.",
    **_READ,
)
def bf_info(ctx: Context, argv: Argv) -> Reply:
    if len(argv) > 3:
        raise wrong_arity(argv)
    value = existing(ctx, argv[1], BloomFilter, _NOT_FOUND)
    ctx.charge(len(value.filters), SKETCH)
    figures = (
        sum(sub.capacity for sub in value.filters),
        32 + 64 * len(value.filters) + value.table_bytes,  # the size in Redis
        len(value.filters),
        sum(value.counts),
        None if value.options & NONSCALING else value.expansion,
    )
    info = dict(zip(_INFO_FIELDS.values(), figures, strict=True))
    if len(argv) == 2:
        return info
    if (name := _INFO_FIELDS.get(argv[2].upper())) is None:
        raise module_error("Invalid information value")
    return ByProtocol([info[name]], {name: info[name]})


@command("BF.DEBUG", arity=2, syntax="key", summary="Describe each sub-filter of a Bloom filter.", **_READ)
def bf_debug(ctx: Context, argv: Argv) -> Reply:
    value = existing(ctx, argv[1], BloomFilter, _NOT_FOUND)
    ctx.charge(10 * len(value.filters), SKETCH)
    width = 64 if value.options & WIDE_HASH else 32
    return [b"size:%d" % sum(value.counts)] + [
        b"bytes:%d bits:%d hashes:%d hashwidth:%d capacity:%d size:%d ratio:%g"
        % (sub.size, sub.bits, sub.hashes, width, sub.capacity, count, sub.error_rate)
        for sub, count in zip(value.filters, value.counts, strict=True)
    ]


# ------------------------------------------------------------------ copying in chunks
@command(
    "BF.SCANDUMP",
    arity=3,
    syntax="key iterator",
    complexity="O(N) for a chunk of N bytes",
    summary="Get the next iterator and chunk of a Bloom filter, for BF.LOADCHUNK. The iterator is 0 first and last.",
    **_READ,
)
def bf_scandump(ctx: Context, argv: Argv) -> Reply:
    value = existing(ctx, argv[1], BloomFilter, _NOT_FOUND)
    return list(read_chunk(ctx, value, integer(argv[2], "Second argument must be numeric")) or (0, b""))


@command(
    "BF.LOADCHUNK",
    arity=4,
    syntax="key iterator data",
    complexity="O(N) for a chunk of N bytes",
    summary="Restore a chunk from BF.SCANDUMP. The first one creates the Bloom filter.",
    **_WRITE,
)
def bf_loadchunk(ctx: Context, argv: Argv) -> Reply:
    key, iterator, chunk = argv[1], integer(argv[2], "ERR Second argument must be numeric"), argv[3]
    if iterator == 1 and key not in ctx.db:
        ctx.charge(len(chunk), SKETCH)
        try:
            return store(ctx, key, BloomFilter.from_header(chunk))
        except (ValueError, struct.error):
            raise CommandError("received bad data") from None
    value = existing(ctx, key, BloomFilter, _NOT_FOUND)
    if iterator < max(len(chunk), 1):
        raise CommandError("received bad data")
    if (found := find_table(value, iterator - len(chunk))) is None:
        raise CommandError("invalid offset - no link found")
    if found[1] + len(chunk) > found[0].size:
        raise CommandError("invalid chunk - Too big for current filter")
    write_chunk(ctx, key, *found, chunk)
    return OK
