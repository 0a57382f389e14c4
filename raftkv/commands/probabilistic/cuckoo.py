"""The commands of cuckoo filters."""

from __future__ import annotations

import struct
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
    reserve,
    store,
    until_error,
)
from raftkv.commands.registry import Argv, Context, command
from raftkv.errors import CommandError, module_error
from raftkv.protocol.replies import OK, ByProtocol, Reply
from raftkv.store.probabilistic.cuckoo import (
    BUCKET_SIZE_MAX,
    EXPANSION_MAX,
    FILTERS_MAX,
    ITERATIONS_MAX,
    CuckooFilter,
    locate,
    power_of_two,
)
from raftkv.work import SKETCH, WorkBudget

_CAPACITY: Final = 1024
_CAPACITY_MAX: Final = 2**30
_DEFAULTS: Final = {b"BUCKETSIZE": 2, b"MAXITERATIONS": 20, b"EXPANSION": 1}
_RANGES: Final = {
    b"BUCKETSIZE": (1, BUCKET_SIZE_MAX),
    b"MAXITERATIONS": (1, ITERATIONS_MAX),
    b"EXPANSION": (0, EXPANSION_MAX),
}
_EXPANSIONS_MAX: Final = 32
"""A filter with this many sub-filters takes no further command that adds items."""
_NO_MORE_EXPANSIONS: Final = "Maximum expansions reached"
_COMPACTION_STEPS: Final = 100_000
"""The most work that CF.DEL spends on compaction."""
_NOT_FOUND: Final = "ERR not found"
_WRITE: Final = declaration("cuckoo", "1.0.0", "write denyoom")
_REMOVE: Final = declaration("cuckoo", "1.0.0", "write")
_READ: Final = declaration("cuckoo", "1.0.0", "readonly fast")
_INSERT_SYNTAX: Final = "key [CAPACITY capacity] [NOCREATE] ITEMS item [item ...]"
_ADD_COMPLEXITY: Final = "O(K + I) for each item, with K sub-filters and I iterations"
_FIND_COMPLEXITY: Final = "O(K) for each item, with K sub-filters"


def _new_filter(capacity: int, options: dict[bytes, int]) -> CuckooFilter:
    bucket_size, iterations, expansion = options.values()
    buckets = power_of_two(capacity // bucket_size)
    check_size(buckets * bucket_size, "Choose a lower capacity")
    return CuckooFilter(buckets, bucket_size, iterations, power_of_two(expansion))


@command(
    "CF.RESERVE",
    arity=-3,
    syntax="key capacity [BUCKETSIZE bucket_size] [MAXITERATIONS iterations] [EXPANSION expansion]",
    summary="Create an empty cuckoo filter.",
    key_flags="RW insert",
    **declaration("cuckoo", "1.0.0", "write denyoom fast"),
)
def cf_reserve(ctx: Context, argv: Argv) -> Reply:
    if len(argv) % 2 == 0:
        raise wrong_arity(argv)
    capacity, options = integer(argv[2], "Bad capacity"), _DEFAULTS.copy()
    for word, raw in zip(map(bytes.upper, argv[3::2]), argv[4::2], strict=True):
        if word not in options:
            raise module_error("Unknown argument received")
        (low, high), name = _RANGES[word], word.decode()
        options[word] = integer(raw, f"Couldn't parse {name}")
        if not low <= options[word] <= high:
            raise module_error(f"{name}: value must be in the range [{low}, {high}]")
    if not 2 * options[b"BUCKETSIZE"] <= capacity <= _CAPACITY_MAX:
        raise module_error(f"Capacity must be in the range [2 * BUCKETSIZE, {_CAPACITY_MAX}]")
    if ctx.db.typed(argv[1], CuckooFilter) is not None:
        raise CommandError("item exists")
    return store(ctx, argv[1], _new_filter(capacity, options))


# ------------------------------------------------------------------ adding
class _Adder:
    """Adds the items of one command to the filter at a key, which is created if a capacity is given."""

    __slots__ = ("_ctx", "_key", "_value", "_work")

    def __init__(self, ctx: Context, key: bytes, capacity: int | None) -> None:
        value: CuckooFilter | None = ctx.db.typed(key, CuckooFilter)
        if value is None:
            if capacity is None:
                raise module_error(_NOT_FOUND)
            store(ctx, key, value := _new_filter(capacity, _DEFAULTS))
        if len(value.tables) >= _EXPANSIONS_MAX:
            raise module_error(_NO_MORE_EXPANSIONS)
        self._ctx, self._key, self._value, self._work = ctx, key, value, WorkBudget(SKETCH, ctx)

    def add(self, item: bytes, *, if_absent: bool) -> int:
        """Return 1 if the item was added, 0 if it may be present, and -1 if the filter is full."""
        value = self._value
        self._work.spend(_steps(value, item, if_absent=if_absent))
        hashed, fingerprint = locate(item)
        if if_absent and value.contains(hashed, fingerprint):
            return 0
        while not value.insert(hashed, fingerprint, self._work):
            if not value.expansion:
                return -1
            if len(value.tables) == FILTERS_MAX:
                raise module_error(_NO_MORE_EXPANSIONS)
            check_size(value.table_bytes + value.next_size, "The filter is full: add further items to another one")
            reserve(self._ctx, value.next_size, self._work)
            value.grow()
        self._ctx.db.touch(self._key)
        return 1


def _steps(value: CuckooFilter, item: bytes, *, if_absent: bool) -> int:
    return (1 + if_absent) * value.steps(item)


def _add_one(ctx: Context, argv: Argv, *, if_absent: bool) -> bool:
    if argv[1] not in ctx.db:  # a refused command must leave no filter behind
        check_work(ctx, _steps(_new_filter(_CAPACITY, _DEFAULTS), argv[2], if_absent=if_absent))
    outcome = _Adder(ctx, argv[1], _CAPACITY).add(argv[2], if_absent=if_absent)
    if outcome < 0:
        raise module_error("Filter is full")
    return bool(outcome)


@command(
    "CF.ADD",
    arity=3,
    syntax="key item",
    complexity=_ADD_COMPLEXITY,
    summary="Add a copy of an item to a cuckoo filter, which is created if necessary.",
    **_WRITE,
)
def cf_add(ctx: Context, argv: Argv) -> Reply:
    return _add_one(ctx, argv, if_absent=False)


@command(
    "CF.ADDNX",
    arity=3,
    syntax="key item",
    complexity=_ADD_COMPLEXITY,
    summary="Add an item to a cuckoo filter, unless it may be present.",
    **_WRITE,
)
def cf_addnx(ctx: Context, argv: Argv) -> Reply:
    return _add_one(ctx, argv, if_absent=True)


def _parse_insert(argv: Argv) -> tuple[int | None, list[bytes]]:
    """Return the capacity of a new filter, or None for NOCREATE, and the items."""
    capacity, may_create, words = _CAPACITY, True, iter(argv[2:])
    for word in map(bytes.upper, words):
        if word == b"ITEMS":
            break
        if word == b"NOCREATE":
            may_create = False
        elif word != b"CAPACITY":
            raise module_error("Unknown argument received")
        elif (raw := next(words, None)) is not None:
            capacity = integer(raw, "Bad capacity")
            if not 2 * _DEFAULTS[b"BUCKETSIZE"] <= capacity <= _CAPACITY_MAX:
                raise module_error(f"Capacity must be in the range [cf-bucket-size * 2, {_CAPACITY_MAX}]")
    if not (items := list(words)):
        raise wrong_arity(argv)
    return capacity if may_create else None, items


@command(
    "CF.INSERT",
    arity=-4,
    syntax=_INSERT_SYNTAX,
    complexity=_ADD_COMPLEXITY,
    summary="Add items to a cuckoo filter. Returns 1 for each, or -1 (false in RESP3) if the filter is full.",
    **_WRITE,
)
@all_or_nothing
def cf_insert(ctx: Context, argv: Argv) -> Reply:
    capacity, items = _parse_insert(argv)
    adder = _Adder(ctx, argv[1], capacity)
    return until_error(ctx, items, lambda item: adder.add(item, if_absent=False) > 0 or ByProtocol(-1, resp3=False))


@command(
    "CF.INSERTNX",
    arity=-4,
    syntax=_INSERT_SYNTAX,
    complexity=_ADD_COMPLEXITY,
    summary="Add items to a cuckoo filter. Returns 1 for each, 0 if it may be present, or -1 if the filter is full.",
    **_WRITE,
)
@all_or_nothing
def cf_insertnx(ctx: Context, argv: Argv) -> Reply:
    capacity, items = _parse_insert(argv)
    adder = _Adder(ctx, argv[1], capacity)
    return until_error(ctx, items, lambda item: adder.add(item, if_absent=True))


# ------------------------------------------------------------------ deleting
@command(
    "CF.DEL",
    arity=3,
    syntax="key item",
    complexity="O(K) for K sub-filters, plus a bounded compaction",
    summary="Delete one copy of an item that was added to a cuckoo filter.",
    key_flags="RW access delete",
    **_REMOVE,
)
def cf_del(ctx: Context, argv: Argv) -> Reply:
    if (value := if_of_kind(ctx, argv[1], CuckooFilter)) is None:
        raise module_error("Not found")
    WorkBudget(SKETCH, ctx).spend(value.steps(argv[2]))
    if not value.delete(*locate(argv[2])):
        return False
    if value.needs_compaction:
        ctx.charge(value.compact(_COMPACTION_STEPS, thorough=False), SKETCH)
    ctx.db.touch(argv[1])
    return True


@command(
    "CF.COMPACT",
    arity=2,
    syntax="key",
    complexity="O(N) for a filter of N bytes",
    summary="Move the items of a cuckoo filter to its older sub-filters, and free those that become empty.",
    **_REMOVE,
)
def cf_compact(ctx: Context, argv: Argv) -> Reply:
    if (value := if_of_kind(ctx, argv[1], CuckooFilter)) is None:
        raise module_error("Cuckoo filter was not found")
    ctx.charge(value.compact(SKETCH.units, thorough=True), SKETCH)
    ctx.db.touch(argv[1])
    return OK


# ------------------------------------------------------------------ reading
@command(
    "CF.EXISTS",
    arity=3,
    syntax="key item",
    complexity=_FIND_COMPLEXITY,
    summary="Check whether an item may be in a cuckoo filter.",
    **_READ,
)
def cf_exists(ctx: Context, argv: Argv) -> Reply:
    return cf_mexists(ctx, argv)[0]


@command(
    "CF.MEXISTS",
    arity=-3,
    syntax="key item [item ...]",
    complexity=_FIND_COMPLEXITY,
    summary="Check whether each item may be in a cuckoo filter.",
    **_READ,
)
def cf_mexists(ctx: Context, argv: Argv) -> Reply:
    items = argv[2:]
    if (value := if_of_kind(ctx, argv[1], CuckooFilter)) is None:
        return [False] * len(items)
    WorkBudget(SKETCH, ctx).spend(sum(map(value.steps, items)))
    return [value.contains(*locate(item)) for item in items]


@command(
    "CF.COUNT",
    arity=3,
    syntax="key item",
    complexity=_FIND_COMPLEXITY,
    summary="Get an upper bound on the copies of an item in a cuckoo filter.",
    **_READ,
)
def cf_count(ctx: Context, argv: Argv) -> Reply:
    if (value := if_of_kind(ctx, argv[1], CuckooFilter)) is None:
        return 0
    WorkBudget(SKETCH, ctx).spend(value.steps(argv[2]))
    return value.count(*locate(argv[2]))


@command("CF.INFO", arity=2, syntax="key", summary="Get the dimensions and the counts of a cuckoo filter.", **_READ)
def cf_info(ctx: Context, argv: Argv) -> Reply:
    value = existing(ctx, argv[1], CuckooFilter, _NOT_FOUND)
    ctx.charge(len(value.tables), SKETCH)
    return {
        "Size": 40 + 16 * len(value.tables) + value.table_bytes,  # the size in Redis
        "Number of buckets": value.buckets,
        "Number of filters": len(value.tables),
        "Number of items inserted": value.items,
        "Number of items deleted": value.deletes,
        "Bucket size": value.bucket_size,
        "Expansion rate": value.expansion,
        "Max iterations": value.iterations,
    }


@command("CF.DEBUG", arity=2, syntax="key", summary="Describe a cuckoo filter in one line.", **_READ)
def cf_debug(ctx: Context, argv: Argv) -> Reply:
    value = existing(ctx, argv[1], CuckooFilter, _NOT_FOUND)
    return (
        f"bktsize:{value.bucket_size} buckets:{value.buckets} items:{value.items} deletes:{value.deletes} "
        f"filters:{len(value.tables)} max_iterations:{value.iterations} expansion:{value.expansion}"
    ).encode()


# ------------------------------------------------------------------ copying in chunks
@command(
    "CF.SCANDUMP",
    arity=3,
    syntax="key iterator",
    complexity="O(N) for a chunk of N bytes",
    summary="Get the next iterator and chunk of a cuckoo filter, for CF.LOADCHUNK. The iterator is 0 first and last.",
    **_READ,
)
def cf_scandump(ctx: Context, argv: Argv) -> Reply:
    iterator = integer(argv[2], "Invalid position", low=0)
    value = existing(ctx, argv[1], CuckooFilter, _NOT_FOUND)
    return list((read_chunk(ctx, value, iterator) if value.items else None) or (0, None))


@command(
    "CF.LOADCHUNK",
    arity=4,
    syntax="key iterator data",
    complexity="O(N) for a chunk of N bytes",
    summary="Restore a chunk from CF.SCANDUMP. The first one creates the cuckoo filter.",
    **_WRITE,
)
def cf_loadchunk(ctx: Context, argv: Argv) -> Reply:
    key, iterator, chunk = argv[1], integer(argv[2], "Invalid position"), argv[3]
    if not iterator:
        raise module_error("Invalid position")
    if iterator == 1:
        return _load_header(ctx, key, chunk)
    found = find_table(existing(ctx, key, CuckooFilter, _NOT_FOUND), iterator - len(chunk))
    if found is None or not 0 < len(chunk) <= found[0].size - found[1]:
        raise module_error("Couldn't load chunk!")
    write_chunk(ctx, key, *found, chunk)
    return OK


def _load_header(ctx: Context, key: bytes, header: bytes) -> Reply:
    if ctx.db.typed(key, CuckooFilter) is not None:
        raise CommandError("item exists")
    try:
        value = CuckooFilter.from_header(header)
    except struct.error:
        raise module_error("Invalid header") from None
    except ValueError:
        raise module_error("Couldn't create filter!") from None
    ctx.charge(10 * len(value.tables), SKETCH)
    return store(ctx, key, value)
