"""The commands of top-k sketches."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import repeat
from typing import Final

from raftkv.commands.args import wrong_arity
from raftkv.commands.atomicity import all_or_nothing
from raftkv.commands.probabilistic.common import (
    check_size,
    declaration,
    existing,
    integer,
    number,
    store,
    until_error,
)
from raftkv.commands.registry import Argv, Context, command
from raftkv.errors import LimitError, module_error
from raftkv.protocol.replies import Reply
from raftkv.store.probabilistic.sketch import DEPTH_MAX
from raftkv.store.probabilistic.top_k import BUCKET, K_MAX, Entry, TopK
from raftkv.work import SKETCH, WorkBudget

_MISSING: Final = "TopK: key does not exist"
_DEFAULTS: Final = b"8", b"7", b"0.9"
_BAD_DECAY: Final = "TopK: invalid decay value. must be '<= 1' & '> 0'"
_INCREMENT_MAX: Final = 100_000
_BAD_INCREMENT: Final = (
    f"TopK: increment must be an integer greater or equal to 0{'':28}and smaller or equal to {_INCREMENT_MAX:,}"
)
"""Redis's text has these spaces too."""
_WRITE: Final = declaration("topk", "2.0.0", "write denyoom")
_READ: Final = declaration("topk", "2.0.0", "readonly")
_ADD_COMPLEXITY: Final = "O(D + log K) for each item, at depth D"


@command(
    "TOPK.RESERVE",
    arity=-3,
    syntax="key topk [width depth decay]",
    complexity="O(K)",
    summary="Create a sketch that tracks the most frequent items.",
    key_flags="RW insert",
    **declaration("topk", "2.0.0", "write denyoom fast"),
)
def topk_reserve(ctx: Context, argv: Argv) -> Reply:
    if len(argv) not in {3, 6}:
        raise wrong_arity(argv)
    if argv[1] in ctx.db:
        raise module_error("TopK: key already exists")
    k, given = integer(argv[2], "TopK: invalid k", 1), argv[3:] or _DEFAULTS
    width, depth = integer(given[0], "TopK: invalid width", 1), integer(given[1], "TopK: invalid depth", 1)
    if not 0 < (decay := number(given[2], _BAD_DECAY)) <= 1:
        raise module_error(_BAD_DECAY)
    if k > K_MAX:
        raise LimitError(f"invalid k: it can be at most {K_MAX}", code="TopK:")
    if depth > DEPTH_MAX:
        raise LimitError(f"invalid depth: it can be at most {DEPTH_MAX}", code="TopK:")
    check_size(BUCKET.size * width * depth, "Choose a lower width or depth")
    ctx.charge(k, SKETCH)
    return store(ctx, argv[1], TopK([Entry()] * k, width, depth, decay))


def _add_all(ctx: Context, key: bytes, increments: Iterable[tuple[bytes, bytes]]) -> Reply:
    value, work, random = existing(ctx, key, TopK, _MISSING), WorkBudget(SKETCH, ctx), ctx.rng.random

    def add(increment: tuple[bytes, bytes]) -> Reply:
        expelled = value.add(increment[0], integer(increment[1], _BAD_INCREMENT, 0, _INCREMENT_MAX), random, work)
        ctx.db.touch(key)
        return expelled

    return until_error(ctx, increments, add)


@command(
    "TOPK.ADD",
    arity=-3,
    syntax="key item [item ...]",
    complexity=_ADD_COMPLEXITY,
    summary="Count items in a top-k sketch. Returns for each the item that it expelled from the list, or nil.",
    **_WRITE,
)
@all_or_nothing
def topk_add(ctx: Context, argv: Argv) -> Reply:
    return _add_all(ctx, argv[1], zip(argv[2:], repeat(b"1")))


@command(
    "TOPK.INCRBY",
    arity=-4,
    syntax="key item increment [item increment ...]",
    complexity=f"{_ADD_COMPLEXITY}, plus the decrements of other items",
    summary="Count items several times in a top-k sketch. Returns for each the item that it expelled, or nil.",
    **_WRITE,
)
@all_or_nothing
def topk_incrby(ctx: Context, argv: Argv) -> Reply:
    if len(argv) % 2:
        raise wrong_arity(argv)
    return _add_all(ctx, argv[1], zip(argv[2::2], argv[3::2], strict=True))


@command(
    "TOPK.QUERY",
    arity=-3,
    syntax="key item [item ...]",
    complexity="O(1) for each item",
    summary="Check whether each item is among the most frequent ones.",
    **_READ,
)
def topk_query(ctx: Context, argv: Argv) -> Reply:
    ctx.charge(len(argv), SKETCH)
    return list(map(existing(ctx, argv[1], TopK, _MISSING).is_listed, argv[2:]))


@command(
    "TOPK.COUNT",
    arity=-3,
    syntax="key item [item ...]",
    complexity="O(D) for each item, at depth D",
    summary="Get the estimated counts of items in a top-k sketch, which may be too low.",
    **_READ,
)
def topk_count(ctx: Context, argv: Argv) -> Reply:
    value, work = existing(ctx, argv[1], TopK, _MISSING), WorkBudget(SKETCH, ctx)
    return [value.estimate(item, work) for item in argv[2:]]


@command(
    "TOPK.LIST",
    arity=-2,
    syntax="key [WITHCOUNT]",
    complexity="O(K log K)",
    summary="Get the most frequent items of a top-k sketch, in descending order.",
    **_READ,
)
def topk_list(ctx: Context, argv: Argv) -> Reply:
    if len(argv) > 3:
        raise wrong_arity(argv)
    if len(argv) == 3 and argv[2].upper() != b"WITHCOUNT":
        raise module_error("WITHCOUNT keyword expected")
    value = existing(ctx, argv[1], TopK, _MISSING)
    ctx.charge(2 * len(value.heap), SKETCH)
    ctx.expect(200 * len(value.heap))
    if len(argv) == 2:
        return [entry.item for entry in value.ranking()]
    return [part for entry in value.ranking() for part in (entry.item, entry.frequency)]


@command(
    "TOPK.INFO",
    arity=2,
    syntax="key",
    summary="Get the dimensions and the decay of a top-k sketch.",
    **declaration("topk", "2.0.0", "readonly fast"),
)
def topk_info(ctx: Context, argv: Argv) -> Reply:
    value = existing(ctx, argv[1], TopK, _MISSING)
    return {"k": len(value.heap), "width": value.width, "depth": value.depth, "decay": value.decay}
