"""The commands of t-digests."""

from __future__ import annotations

import math
from typing import Final

from raftkv.commands.args import wrong_arity
from raftkv.commands.key_finders import stored_keys
from raftkv.commands.probabilistic.common import declaration, existing, integer, number, reserve, store
from raftkv.commands.registry import Argv, Context, command
from raftkv.errors import CommandError, LimitError
from raftkv.protocol.replies import OK, Reply
from raftkv.store.probabilistic.distribution import Distribution
from raftkv.store.probabilistic.t_digest import COMPRESSION_MAX, NODE_BYTES, TDigest, capacity_for
from raftkv.work import SKETCH, WorkBudget

_COMPRESSION: Final = 100
_ESTIMATE_STEPS: Final = 20
_RESET: Final = declaration("tdigest", "2.4.0", "write denyoom fast")
_READ: Final = declaration("tdigest", "2.4.0", "readonly fast")
_ESTIMATE_COMPLEXITY: Final = "O(log C) for each argument at compression C, plus O(C log C) after a write"


def _error(message: str) -> CommandError:
    return CommandError(f"T-Digest: {message}")


def _existing(ctx: Context, key: bytes) -> TDigest:
    return existing(ctx, key, TDigest, "ERR T-Digest: key does not exist")


def _number(raw: bytes, what: str) -> float:
    return number(raw, f"ERR T-Digest: error parsing {what}")


def _parse_compression(raw: bytes) -> int:
    compression = integer(raw, "ERR T-Digest: error parsing compression parameter")
    if compression <= 0:
        raise _error("compression parameter needs to be a positive integer")
    if compression > COMPRESSION_MAX:
        raise LimitError(f"T-Digest: compression parameter can be at most {COMPRESSION_MAX}")
    return compression


# ------------------------------------------------------------------ writing
@command(
    "TDIGEST.CREATE",
    arity=-2,
    syntax="key [COMPRESSION compression]",
    summary="Create an empty t-digest.",
    key_flags="RW insert",
    **_RESET,
)
def tdigest_create(ctx: Context, argv: Argv) -> Reply:
    if len(argv) not in {2, 4}:
        raise wrong_arity(argv)
    if ctx.db.typed(argv[1], TDigest) is not None:
        raise _error("key already exists")
    if len(argv) == 4 and argv[2].upper() != b"COMPRESSION":
        raise _error("wrong keyword")
    return store(ctx, argv[1], TDigest(_parse_compression(argv[3]) if len(argv) == 4 else _COMPRESSION))


@command("TDIGEST.RESET", arity=2, syntax="key", summary="Remove all observations from a t-digest.", **_RESET)
def tdigest_reset(ctx: Context, argv: Argv) -> Reply:
    _existing(ctx, argv[1]).reset()
    ctx.db.touch(argv[1])
    return OK


@command(
    "TDIGEST.ADD",
    arity=-3,
    syntax="key value [value ...]",
    complexity="Amortized O(log C) for each value at compression C",
    summary="Add observations to a t-digest.",
    **declaration("tdigest", "2.4.0", "write denyoom"),
)
def tdigest_add(ctx: Context, argv: Argv) -> Reply:
    value, work, observations = _existing(ctx, argv[1]), WorkBudget(SKETCH, ctx), []
    work.spend(20 + 4 * len(argv))
    for raw in argv[2:]:
        observations.append(_number(raw, "val parameter"))
        if math.isinf(observations[-1]):
            raise _error("val parameter needs to be a finite number")
    try:
        value.add(observations, [1] * len(observations), work)
    except OverflowError:
        raise _error("overflow detected") from None
    ctx.db.touch(argv[1])
    return OK


def _parse_merge(argv: Argv) -> tuple[list[bytes], int | None, bool]:
    """Return the source keys, the compression if it is given, and whether to override the destination."""
    count = integer(argv[2], "ERR T-Digest: error parsing numkeys")
    if count <= 0:
        raise _error("numkeys needs to be a positive integer")
    if count > len(argv) - 3:
        raise wrong_arity(argv)
    compression, overrides, words = None, False, iter(argv[3 + count :])
    for word in map(bytes.upper, words):
        if word == b"OVERRIDE":
            overrides = True
        elif word != b"COMPRESSION":
            raise _error("wrong keyword")
        elif (raw := next(words, None)) is None:
            raise wrong_arity(argv)
        else:
            compression = _parse_compression(raw)
    return argv[3 : 3 + count], compression, overrides


@command(
    "TDIGEST.MERGE",
    arity=-4,
    syntax="destination numkeys key [key ...] [COMPRESSION compression] [OVERRIDE]",
    complexity="O(N log N) for N centroids in all inputs together",
    summary="Add the observations of t-digests to another, which is created if necessary. OVERRIDE empties it first.",
    key_finder=stored_keys,
    key_flags=("RW access update", "RO access"),
    **declaration("tdigest", "2.4.0", "write denyoom movablekeys"),
)
def tdigest_merge(ctx: Context, argv: Argv) -> Reply:
    old: TDigest | None = ctx.db.typed(argv[1], TDigest)
    keys, compression, overrides = _parse_merge(argv)
    sources = [_existing(ctx, key) for key in keys]
    if old is not None and not overrides:
        sources.insert(0, old)
        compression = compression or old.compression
    merged, work = TDigest(compression or max(source.compression for source in sources)), WorkBudget(SKETCH, ctx)
    try:
        for source in sources:
            merged.absorb(source, work)
    except OverflowError:
        raise _error("overflow detected") from None
    if old is None:
        return store(ctx, argv[1], merged)
    reserve(ctx, max(len(merged) - len(old), 0), work)
    ctx.db.set(argv[1], merged)
    return OK


# ------------------------------------------------------------------ reading
def _distribution(ctx: Context, value: TDigest, estimates: int) -> Distribution | None:
    """Return the distribution for a number of estimates, or None if there are no observations."""
    WorkBudget(SKETCH, ctx).spend(value.merge_steps + _ESTIMATE_STEPS * estimates)
    return value.distribution() if value.weight else None


@command("TDIGEST.MIN", arity=2, syntax="key", summary="Get the smallest observation of a t-digest.", **_READ)
def tdigest_min(ctx: Context, argv: Argv) -> Reply:
    value = _existing(ctx, argv[1])
    return value.low if value.weight else math.nan


@command("TDIGEST.MAX", arity=2, syntax="key", summary="Get the largest observation of a t-digest.", **_READ)
def tdigest_max(ctx: Context, argv: Argv) -> Reply:
    value = _existing(ctx, argv[1])
    return value.high if value.weight else math.nan


@command(
    "TDIGEST.QUANTILE",
    arity=-3,
    syntax="key quantile [quantile ...]",
    complexity=_ESTIMATE_COMPLEXITY,
    summary="Estimate the value below which each given fraction of the observations lie.",
    **_READ,
)
def tdigest_quantile(ctx: Context, argv: Argv) -> Reply:
    found, fractions = _distribution(ctx, _existing(ctx, argv[1]), len(argv)), []
    for raw in argv[2:]:
        fractions.append(_number(raw, "quantile"))
        if not 0 <= fractions[-1] <= 1:
            raise _error("quantile should be in [0,1]")
    return [math.nan if found is None else found.quantile(fraction) for fraction in fractions]


@command(
    "TDIGEST.CDF",
    arity=-3,
    syntax="key value [value ...]",
    complexity=_ESTIMATE_COMPLEXITY,
    summary="Estimate the fraction of the observations below each value, counting half of those that equal it.",
    **_READ,
)
def tdigest_cdf(ctx: Context, argv: Argv) -> Reply:
    found = _distribution(ctx, _existing(ctx, argv[1]), len(argv))
    values = [_number(raw, "cdf") for raw in argv[2:]]
    return [math.nan if found is None else found.cdf(value) for value in values]


def _rank(found: Distribution, value: float, *, reverse: bool) -> int:
    if not found.low <= value <= found.high:
        return found.total if (value > found.high) != reverse else -1
    whole, fraction = divmod(found.cdf(value) * found.total, 1)
    return found.total - int(whole) - (fraction >= 0.5) if reverse else int(whole) + (fraction > 0.5)


def _ranks(ctx: Context, argv: Argv, *, reverse: bool) -> Reply:
    found = _distribution(ctx, _existing(ctx, argv[1]), len(argv))
    values = [_number(raw, "value") for raw in argv[2:]]
    return [-2 if found is None else _rank(found, value, reverse=reverse) for value in values]


@command(
    "TDIGEST.RANK",
    arity=-3,
    syntax="key value [value ...]",
    complexity=_ESTIMATE_COMPLEXITY,
    summary="Estimate how many observations are below each value. Returns -1 below the minimum, and -2 if empty.",
    **_READ,
)
def tdigest_rank(ctx: Context, argv: Argv) -> Reply:
    return _ranks(ctx, argv, reverse=False)


@command(
    "TDIGEST.REVRANK",
    arity=-3,
    syntax="key value [value ...]",
    complexity=_ESTIMATE_COMPLEXITY,
    summary="Estimate how many observations are above each value. Returns -1 above the maximum, and -2 if empty.",
    **_READ,
)
def tdigest_revrank(ctx: Context, argv: Argv) -> Reply:
    return _ranks(ctx, argv, reverse=True)


def _by_rank(found: Distribution, rank: int, *, reverse: bool) -> float:
    if rank >= found.total:
        return -math.inf if reverse else math.inf
    if not rank:
        return found.high if reverse else found.low
    return found.quantile((found.total - rank - 1 if reverse else rank) / found.total)


def _by_ranks(ctx: Context, argv: Argv, *, reverse: bool) -> Reply:
    found, ranks = _distribution(ctx, _existing(ctx, argv[1]), len(argv)), []
    for raw in argv[2:]:
        ranks.append(integer(raw, "ERR T-Digest: error parsing rank"))
        if ranks[-1] < 0:
            raise _error("rank needs to be non negative")
    return [math.nan if found is None else _by_rank(found, rank, reverse=reverse) for rank in ranks]


@command(
    "TDIGEST.BYRANK",
    arity=-3,
    syntax="key rank [rank ...]",
    complexity=_ESTIMATE_COMPLEXITY,
    summary="Estimate the observation at each rank, where 0 is the smallest.",
    **_READ,
)
def tdigest_byrank(ctx: Context, argv: Argv) -> Reply:
    return _by_ranks(ctx, argv, reverse=False)


@command(
    "TDIGEST.BYREVRANK",
    arity=-3,
    syntax="key rank [rank ...]",
    complexity=_ESTIMATE_COMPLEXITY,
    summary="Estimate the observation at each rank, where 0 is the largest.",
    **_READ,
)
def tdigest_byrevrank(ctx: Context, argv: Argv) -> Reply:
    return _by_ranks(ctx, argv, reverse=True)


@command(
    "TDIGEST.TRIMMED_MEAN",
    arity=4,
    syntax="key low_quantile high_quantile",
    complexity="O(C) at compression C, plus O(C log C) after a write",
    summary="Estimate the mean of the observations between two quantiles.",
    **declaration("tdigest", "2.4.0", "readonly"),
)
def tdigest_trimmed_mean(ctx: Context, argv: Argv) -> Reply:
    value = _existing(ctx, argv[1])
    low, high = _number(argv[2], "low_cut_percentile"), _number(argv[3], "high_cut_percentile")
    if not (0 <= low <= 1 and 0 <= high <= 1):
        raise _error("low_cut_percentile and high_cut_percentile should be in [0,1]")
    if low >= high:
        raise _error("low_cut_percentile should be lower than high_cut_percentile")
    found = _distribution(ctx, value, 1)
    return math.nan if found is None else found.trimmed_mean(low, high)


@command("TDIGEST.INFO", arity=2, syntax="key", summary="Get the dimensions and the counts of a t-digest.", **_READ)
def tdigest_info(ctx: Context, argv: Argv) -> Reply:
    value = _existing(ctx, argv[1])
    ctx.charge(len(value.means) // 8, SKETCH)
    capacity, buffered = capacity_for(value.compression), sum(value.weights[value.merged :])
    return {
        "Compression": value.compression,
        "Capacity": capacity,
        "Merged nodes": value.merged,
        "Unmerged nodes": len(value.means) - value.merged,
        "Merged weight": value.weight - buffered,
        "Unmerged weight": buffered,
        "Observations": value.weight,
        "Total compressions": value.compressions,
        "Memory usage": 8 + NODE_BYTES * capacity,  # the size in Redis
    }
