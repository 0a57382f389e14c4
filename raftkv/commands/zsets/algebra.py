"""Union, intersection and difference of sorted sets. Members of plain sets count as having score 1.

All variants share one parser and the same steps: look up the input sets, parse the options, then combine the inputs.
Unions and intersections combine their inputs from smallest to largest, as Redis does, because floating-point sums
depend on the order.

Source: https://redis.io/docs/latest/commands/zunion/
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from itertools import chain, compress, repeat
from typing import Any, Final, TypeAlias

from raftkv.commands import costs
from raftkv.commands.args import parse_float, parse_int, syntax_error
from raftkv.commands.events import emits_or_deletes
from raftkv.commands.key_finders import counted_keys, stored_keys
from raftkv.commands.paged_reads import require_strings, select_members
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.request_memory import ELEMENT_BYTES, PAIR_BYTES
from raftkv.commands.sets import count_common
from raftkv.commands.traits import Growth, NewOptions
from raftkv.errors import CommandError, WrongTypeError
from raftkv.fast import IndexedSet, ZSet, sort_strings
from raftkv.protocol.replies import Pairs, Reply
from raftkv.rules import versioned
from raftkv.store.paged_containers import PagedSet, PagedZSet
from raftkv.versions import V8

Aggregate: TypeAlias = Callable[[float, float], float]
Folded: TypeAlias = "dict[bytes, float]"
"""The result of a union, intersection or difference, as scores by member. No reply may depend on the dict's order."""

SET_SCORE: Final = 1.0
"""The score of a member of a plain set."""
_SET_CLASSES: Final[tuple[type, ...]] = ZSet, IndexedSet, PagedZSet, PagedSet


class Form(Enum):
    """The command variant: return the result, store it, or count it."""

    REPLY = "reply"
    STORE = "store"
    COUNT = "count"


@dataclass(frozen=True, slots=True)
class Request:
    """The parsed arguments of a command such as ZUNION or ZINTER. ``weights[i]`` is the weight of ``inputs[i]``."""

    sets: list[ZSet | IndexedSet]
    inputs: Sequence[Mapping[bytes, float]]
    """The scores that count for the members of each set."""
    weights: list[float]
    aggregate: Aggregate
    with_scores: bool
    limit: int
    """The count at which ZINTERCARD stops, or 0 for no limit."""


# -------------------------------------------------------------------- aggregates
def _sum(one: float, two: float) -> float:
    """Add two scores. Opposite infinities sum to 0, as in Redis."""
    total = one + two
    return 0.0 if math.isnan(total) else total


def _least(one: float, two: float) -> float:
    return two if two < one else one  # noqa: FURB136 -- makes explicit which operand wins with NaN


def _greatest(one: float, two: float) -> float:
    return two if two > one else one  # noqa: FURB136 -- makes explicit which operand wins with NaN


_AGGREGATES: Final[dict[bytes, Aggregate]] = {b"SUM": _sum, b"MIN": _least, b"MAX": _greatest}


def _weighted_score(score: float, weight: float) -> float:
    """Multiply a score by a weight. Infinity times 0 is 0, as in Redis."""
    product = score * weight
    return 0.0 if math.isnan(product) else product


class _Unscored(Mapping[bytes, float]):
    """A view of an input in which every member has score 1, so that a sum counts the inputs that have the member."""

    def __init__(self, scores: Mapping[bytes, float] | IndexedSet) -> None:
        self._scores = scores

    def __getitem__(self, member: bytes) -> float:
        if member not in self._scores:
            raise KeyError(member)
        return SET_SCORE

    def __contains__(self, member: Any) -> bool:
        return member in self._scores

    def items(self) -> Any:
        return zip(self._scores, repeat(SET_SCORE))

    def values(self) -> Any:
        return repeat(SET_SCORE, len(self._scores))

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._scores)

    def __len__(self) -> int:
        return len(self._scores)


# -------------------------------------------------------------------- parsing
def _set_at(ctx: Context, key: bytes) -> ZSet | IndexedSet:
    """Return a sorted set or set, empty for a missing key. Raises WrongTypeError."""
    found: ZSet | IndexedSet | None = ctx.db.get(key)
    if found is None:
        return ZSet()
    if isinstance(found, _SET_CLASSES):
        return found
    raise WrongTypeError


def _parse(ctx: Context, argv: Argv, at: int, form: Form, *, weighted: bool) -> Request:
    """Parse ``numkeys key [key ...] [options]`` at ``argv[at]``. Raises CommandError, checking in the same order as
    Redis.
    """
    numkeys = parse_int(argv[at])
    if numkeys < 1:
        raise CommandError(f"at least 1 input key is needed for '{argv[0].decode().lower()}' command")
    args = argv[at + 1 :]
    if numkeys > len(args):
        raise syntax_error()
    sets = [_set_at(ctx, key) for key in args[:numkeys]]
    return _parse_options(ctx, sets, args[numkeys:], form, weighted=weighted)


def _parse_options(
    ctx: Context, sets: list[ZSet | IndexedSet], args: list[bytes], form: Form, *, weighted: bool
) -> Request:
    inputs = [found.scores if hasattr(found, "scores") else _Unscored(found) for found in sets]
    weights, with_scores, limit = [1.0] * len(inputs), False, 0
    aggregate = b"SUM"
    at = 0
    while at < len(args):
        word, left = args[at].upper(), len(args) - at - 1
        if word == b"WEIGHTS" and weighted and left >= len(inputs):
            weights = [parse_float(raw, "weight value is not a float") for raw in args[at + 1 : at + 1 + len(inputs)]]
            at += len(inputs)
        elif word == b"AGGREGATE" and weighted and left and _is_aggregate(ctx, args[at + 1].upper()):
            aggregate = args[at + 1].upper()
            at += 1
        elif word == b"WITHSCORES" and form is Form.REPLY:
            with_scores = True
        elif word == b"LIMIT" and form is Form.COUNT and left:
            limit = parse_int(args[at + 1], "LIMIT can't be negative", low=0)
            at += 1
        else:
            raise syntax_error()
        at += 1
    if aggregate == b"COUNT":
        inputs, aggregate = list(map(_Unscored, inputs)), b"SUM"
    return Request(sets, inputs, weights, _AGGREGATES[aggregate], with_scores, limit)


@versioned
def _is_aggregate(_ctx: Context, word: bytes) -> bool:
    return word in _AGGREGATES or word == b"COUNT"


# -------------------------------------------------------------------- folding
def _by_size(request: Request) -> list[tuple[Mapping[bytes, float], float]]:
    """Return (input, weight) pairs, smallest input first. Inputs of equal size keep their argument order."""
    return sorted(zip(request.inputs, request.weights, strict=True), key=lambda pair: len(pair[0]))


def _weighted(scores: Mapping[bytes, float], weight: float) -> Iterable[tuple[bytes, float]]:
    if weight == 1:
        return scores.items()
    return zip(scores, map(_weighted_score, scores.values(), repeat(weight)), strict=True)


def _union(_ctx: Context, request: Request) -> Folded:
    smallest, *others = _by_size(request)
    folded, aggregate = dict(_weighted(*smallest)), request.aggregate
    for other in others:
        for member, value in _weighted(*other):
            before = folded.get(member)
            folded[member] = value if before is None else aggregate(before, value)
    return folded


def _intersection(ctx: Context, request: Request) -> Folded:
    smallest, *others = _by_size(request)
    first, *rest = sorted(request.sets, key=len)
    folded, aggregate = dict(compress(_weighted(*smallest), select_members(ctx, first, rest, True))), request.aggregate
    for scores, weight in others:
        is_unscored = type(scores) is _Unscored
        for member, value in folded.items():
            # As in Redis, a NaN product is not replaced by 0 here; only a NaN sum is.
            folded[member] = aggregate(value, weight if is_unscored else scores[member] * weight)
    return folded


def _difference(ctx: Context, request: Request) -> Folded:
    first, *others = request.sets
    return dict(compress(request.inputs[0].items(), select_members(ctx, first, others, False)))


Fold: TypeAlias = Callable[[Context, Request], Folded]


def _folded(ctx: Context, request: Request, fold: Fold) -> Folded:
    inputs = request.inputs
    held = inputs if fold is _union else [min(inputs, key=len) if fold is _intersection else inputs[0]]
    ctx.require_elements(sum(map(len, held)), PAIR_BYTES + ELEMENT_BYTES, of=inputs)
    require_strings(ctx, chain.from_iterable(held))
    return fold(ctx, request)


def _reply(ctx: Context, argv: Argv, fold: Fold) -> Reply:
    request = _parse(ctx, argv, 1, Form.REPLY, weighted=fold is not _difference)
    folded = _folded(ctx, request, fold)
    members = sort_strings(folded, len(folded), folded.values(), float)
    return Pairs((member, folded[member]) for member in members) if request.with_scores else members


def _store(ctx: Context, argv: Argv, fold: Fold) -> Reply:
    folded = _folded(ctx, _parse(ctx, argv, 2, Form.STORE, weighted=fold is not _difference), fold)
    ctx.db.store(argv[1], ZSet.from_distinct(folded.items()))
    return len(folded)


def _aggregate_count(numkeys_at: int) -> NewOptions:
    def words(argv: Argv) -> Argv:
        rest = argv[numkeys_at - 1 :]
        return rest[2 + len(counted_keys(rest)) :] if len(rest) > 1 else []

    return NewOptions(V8, b"COUNT", words)


# -------------------------------------------------------------------- commands
@command(
    "ZUNION",
    arity=-3,
    flags="readonly movablekeys",
    group="sorted-set",
    since="6.2.0",
    key_finder=counted_keys,
    summary="Get the union of sorted sets, aggregating the scores.",
    script_cost=costs.by_all_keys(1000, 80),
    new_options=_aggregate_count(1),
    syntax="numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX | COUNT>] [WITHSCORES]",
    complexity="O(N + M log M) for N members in all inputs together and M in the result",
)
def zunion(ctx: Context, argv: Argv) -> Reply:
    return _reply(ctx, argv, _union)


@command(
    "ZINTER",
    arity=-3,
    flags="readonly movablekeys",
    group="sorted-set",
    since="6.2.0",
    key_finder=counted_keys,
    summary="Get the intersection of sorted sets, aggregating the scores.",
    script_cost=costs.intersection(100),
    new_options=_aggregate_count(1),
    syntax="numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX | COUNT>] [WITHSCORES]",
    complexity="O(N K + M log M) for K inputs, the smallest of N members, and M members in the result",
)
def zinter(ctx: Context, argv: Argv) -> Reply:
    return _reply(ctx, argv, _intersection)


@command(
    "ZDIFF",
    arity=-3,
    flags="readonly movablekeys",
    group="sorted-set",
    since="6.2.0",
    key_finder=counted_keys,
    summary="Get the members of the first sorted set that are in none of the other sets.",
    script_cost=costs.difference(80),
    syntax="numkeys key [key ...] [WITHSCORES]",
    complexity="O(N + M log M) for N members in all inputs together and M in the result",
)
def zdiff(ctx: Context, argv: Argv) -> Reply:
    return _reply(ctx, argv, _difference)


_COMBINE_AND_STORE: Final[dict[str, Any]] = {
    "arity": -4,
    "flags": "write denyoom movablekeys",
    "keys": (1, 1, 1),
    "group": "sorted-set",
    "key_finder": stored_keys,
    "key_flags": ("OW update", "RO access"),
    "events": emits_or_deletes(),
    "growth": Growth.AMPLIFYING,
}


@command(
    "ZUNIONSTORE",
    since="2.0.0",
    summary="Store the union of sorted sets, overwriting the destination. Returns its size.",
    script_cost=costs.by_all_keys(1000, 80),
    new_options=_aggregate_count(2),
    syntax="destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX | COUNT>]",
    complexity="O(N) for N members in all inputs together",
    **_COMBINE_AND_STORE,
)
def zunionstore(ctx: Context, argv: Argv) -> Reply:
    return _store(ctx, argv, _union)


@command(
    "ZINTERSTORE",
    since="2.0.0",
    summary="Store the intersection of sorted sets, overwriting the destination. Returns its size.",
    script_cost=costs.intersection(100),
    new_options=_aggregate_count(2),
    syntax="destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX | COUNT>]",
    complexity="O(N K) for K inputs, the smallest of N members",
    **_COMBINE_AND_STORE,
)
def zinterstore(ctx: Context, argv: Argv) -> Reply:
    return _store(ctx, argv, _intersection)


@command(
    "ZDIFFSTORE",
    since="6.2.0",
    summary="Store the difference of sorted sets, overwriting the destination. Returns its size.",
    script_cost=costs.difference(80),
    syntax="destination numkeys key [key ...]",
    complexity="O(N) for N members in all inputs together",
    **_COMBINE_AND_STORE,
)
def zdiffstore(ctx: Context, argv: Argv) -> Reply:
    return _store(ctx, argv, _difference)


@command(
    "ZINTERCARD",
    arity=-3,
    flags="readonly movablekeys",
    group="sorted-set",
    since="7.0.0",
    key_finder=counted_keys,
    summary="Count the members in the intersection of sorted sets, up to an optional limit.",
    script_cost=costs.intersection(100),
    syntax="numkeys key [key ...] [LIMIT limit]",
    complexity="O(N K) for K inputs, the smallest of N members",
)
def zintercard(ctx: Context, argv: Argv) -> Reply:
    request = _parse(ctx, argv, 1, Form.COUNT, weighted=False)
    return count_common(ctx, request.sets, request.limit)
