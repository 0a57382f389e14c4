"""The commands of count-min sketches."""

from __future__ import annotations

import math
import struct
from typing import Final

from raftkv.commands.args import wrong_arity
from raftkv.commands.key_finders import stored_keys
from raftkv.commands.probabilistic.common import (
    check_size,
    declaration,
    existing,
    integer,
    number,
    store,
)
from raftkv.commands.registry import Argv, Context, command
from raftkv.errors import LimitError, module_error
from raftkv.protocol.replies import OK, Reply
from raftkv.store.probabilistic.count_min import COUNTER, CountMinSketch
from raftkv.store.probabilistic.sketch import BYTES_MAX, COUNTER_MAX, DEPTH_MAX, LOGARITHM_STEPS, logarithm
from raftkv.work import SKETCH, WorkBudget

_MISSING: Final = "CMS: key does not exist"
_CREATE: Final = declaration("cms", "2.0.0", "write denyoom fast")
_PER_ITEM: Final = "O(D) for each item, at depth D"


def _check_absent(ctx: Context, key: bytes) -> None:
    if key in ctx.db:
        raise module_error("CMS: key already exists")


def _create(ctx: Context, key: bytes, width: int, depth: int) -> Reply:
    check_size(COUNTER.size * width * depth, "Choose a lower width or depth")
    if depth > DEPTH_MAX:
        raise LimitError(f"invalid depth: it can be at most {DEPTH_MAX}", code="CMS:")
    return store(ctx, key, CountMinSketch(width, depth))


@command(
    "CMS.INITBYDIM",
    arity=4,
    syntax="key width depth",
    summary="Create a count-min sketch with the given dimensions.",
    key_flags="RW insert",
    **_CREATE,
)
def cms_initbydim(ctx: Context, argv: Argv) -> Reply:
    _check_absent(ctx, argv[1])
    return _create(ctx, argv[1], integer(argv[2], "CMS: invalid width", 1), integer(argv[3], "CMS: invalid depth", 1))


def _fraction(raw: bytes, line: str) -> float:
    if not 0 < (fraction := number(raw, line)) < 1:
        raise module_error(line)
    return fraction


def _single(value: float) -> float:
    """Round to single precision, in which Redis computes the depth."""
    rounded: float = struct.unpack("f", struct.pack("f", value))[0]
    return rounded


@command(
    "CMS.INITBYPROB",
    arity=4,
    syntax="key error probability",
    summary="Create a count-min sketch whose estimates are too high by more than a fraction of the total count only "
    "with the given probability.",
    key_flags="RW insert",
    **_CREATE,
)
def cms_initbyprob(ctx: Context, argv: Argv) -> Reply:
    _check_absent(ctx, argv[1])
    excess = _fraction(argv[2], "CMS: invalid overestimation value")
    probability = _single(_fraction(argv[3], "CMS: invalid prob value"))
    if probability in {0, 1}:
        raise module_error("CMS: invalid init arguments")
    ctx.charge(2 * LOGARITHM_STEPS, SKETCH)
    halvings = _single(logarithm(probability, decimal=True)) / _single(logarithm(0.5, decimal=True))
    return _create(ctx, argv[1], math.ceil(min(2 / excess, BYTES_MAX)), math.ceil(_single(halvings)))


@command(
    "CMS.INCRBY",
    arity=-4,
    syntax="key item increment [item increment ...]",
    complexity=_PER_ITEM,
    summary="Add to the counts of items in a count-min sketch, and return their estimates.",
    **declaration("cms", "2.0.0", "write denyoom"),
)
def cms_incrby(ctx: Context, argv: Argv) -> Reply:
    if len(argv) % 2:
        raise wrong_arity(argv)
    value, items, amounts = existing(ctx, argv[1], CountMinSketch, _MISSING), argv[2::2], []
    WorkBudget(SKETCH, ctx).spend(sum(map(value.steps, items)))
    for raw in argv[3::2]:
        amounts.append(integer(raw, "CMS: Cannot parse number"))
        if amounts[-1] < 0:
            raise module_error("CMS: Number cannot be negative")
    counts = list(map(value.increment, items, amounts))
    ctx.db.touch(argv[1])
    return [count if count < COUNTER_MAX else module_error("CMS: INCRBY overflow") for count in counts]


@command(
    "CMS.QUERY",
    arity=-3,
    syntax="key item [item ...]",
    complexity=_PER_ITEM,
    summary="Get the estimated counts of items in a count-min sketch.",
    **declaration("cms", "2.0.0", "readonly"),
)
def cms_query(ctx: Context, argv: Argv) -> Reply:
    value = existing(ctx, argv[1], CountMinSketch, _MISSING)
    WorkBudget(SKETCH, ctx).spend(sum(map(value.steps, argv[2:])))
    return list(map(value.estimate, argv[2:]))


@command(
    "CMS.MERGE",
    arity=-4,
    syntax="destination numkeys key [key ...] [WEIGHTS weight [weight ...]]",
    complexity="O(N) for N counters in all sources together",
    summary="Overwrite an existing count-min sketch with the weighted sum of others of the same dimensions.",
    key_finder=stored_keys,
    key_flags=("RW update", "RO access"),
    **declaration("cms", "2.0.0", "write denyoom movablekeys"),
)
def cms_merge(ctx: Context, argv: Argv) -> Reply:
    target = existing(ctx, argv[1], CountMinSketch, _MISSING)
    count = integer(argv[2], "CMS: invalid numkeys")
    if count <= 0:
        raise module_error("CMS: Number of keys must be positive")
    keys, rest = argv[3 : 3 + count], argv[3 + count :]
    if len(keys) < count or (rest and (rest[0].upper() != b"WEIGHTS" or len(rest) != 1 + count)):
        has_weights = b"WEIGHTS" in map(bytes.upper, argv[3:])
        raise module_error("CMS: wrong number of keys/weights" if has_weights else "CMS: wrong number of keys")
    sources = []
    for key, raw in zip(keys, rest[1:] or [b"1"] * count, strict=True):
        weight, source = integer(raw, "CMS: invalid weight value"), existing(ctx, key, CountMinSketch, _MISSING)
        if (source.width, source.depth) != (target.width, target.depth):
            raise module_error("CMS: width/depth is not equal")
        sources.append((source, weight))
    try:
        target.merge(sources, WorkBudget(SKETCH, ctx))
    except OverflowError:
        raise module_error("CMS: MERGE overflow") from None
    ctx.db.touch(argv[1])
    return OK


@command(
    "CMS.INFO",
    arity=2,
    syntax="key",
    summary="Get the width, depth and total count of a count-min sketch.",
    **declaration("cms", "2.0.0", "readonly fast"),
)
def cms_info(ctx: Context, argv: Argv) -> Reply:
    value = existing(ctx, argv[1], CountMinSketch, _MISSING)
    return {"width": value.width, "depth": value.depth, "count": value.total}
