"""Set commands. A set is an :class:`raftkv.fast.IndexedSet`.

The order of members in a reply depends only on the commands applied, never on hash values. Random members are chosen
with :mod:`raftkv.commands.random_draws` and :meth:`IndexedSet.at`.

Source: https://redis.io/docs/latest/commands/?group=set, version 7.0.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, compress, islice
from typing import Any, Final

from raftkv.commands import costs
from raftkv.commands.args import parse_int, syntax_error
from raftkv.commands.events import SET, del_if_missing, emits_or_deletes
from raftkv.commands.hash_scan import scan_cost, scan_set_page
from raftkv.commands.held_values import may_be_paged
from raftkv.commands.key_finders import counted_keys
from raftkv.commands.paged_reads import LOOKUPS_MAX, pop_members, require_each, require_strings, select_members
from raftkv.commands.random_draws import check_repeated, draw, parse_count, positions, shrinking_draws
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.request_memory import ELEMENT_BYTES, PAIR_BYTES
from raftkv.commands.scan_args import parse_cursor, parse_scan_options
from raftkv.commands.traits import Event, ExecutedCommand, Growth, Write, always
from raftkv.errors import CommandError
from raftkv.fast import IndexedSet, ZSet
from raftkv.protocol.replies import Reply, SetReply
from raftkv.rules import versioned
from raftkv.util.chunking import unique

_HASHED_MAX: Final = 4096
"""Up to this size, a dict finds the repeats in a union faster than a comparison of the sets."""
_TRIED_SHARE: Final = 16
"""A count with a limit first tries one in this many members singly, in the hope of stopping early."""


# -------------------------------------------------------------------- members
@command(
    "SADD",
    arity=-3,
    flags="write denyoom fast",
    keys=(1, 1, 1),
    group="set",
    since="1.0.0",
    summary="Add members to a set. Returns the number added.",
    key_flags="RW insert",
    script_cost=costs.no_cost,
    syntax="key member [member ...]",
    complexity="O(1) for each member",
)
def sadd(ctx: Context, argv: Argv) -> Reply:
    db, key = ctx.db, argv[1]
    members: IndexedSet | None = db.typed(key, IndexedSet)
    if members is None:
        members = IndexedSet(argv[2:])
        db.set(key, members)
        return len(members)
    added = int(members.add(argv[2])) if len(argv) == 3 else members.update(argv[2:])
    if added:
        db.touch(key)
    return added


@command(
    "SREM",
    arity=-3,
    flags="write fast",
    keys=(1, 1, 1),
    group="set",
    since="1.0.0",
    summary="Remove members from a set. Returns the number removed.",
    key_flags="RW delete",
    script_cost=costs.no_cost,
    syntax="key member [member ...]",
    complexity="O(N) for N members named",
)
def srem(ctx: Context, argv: Argv) -> Reply:
    db, key = ctx.db, argv[1]
    members: IndexedSet | None = db.typed(key, IndexedSet)
    if members is None:
        return 0
    removed = sum(map(members.discard, argv[2:]))
    if removed:
        db.touch_or_drop(key, members)
    return removed


@command(
    "SISMEMBER",
    arity=3,
    flags="readonly fast",
    keys=(1, 1, 1),
    group="set",
    since="1.0.0",
    summary="Check whether a member is in a set. Returns 1 or 0.",
    key_flags="RO",
    script_cost=costs.no_cost,
    syntax="key member",
)
def sismember(ctx: Context, argv: Argv) -> Reply:
    members: IndexedSet | None = ctx.db.typed(argv[1], IndexedSet)
    return int(members is not None and argv[2] in members)


@command(
    "SMISMEMBER",
    arity=-3,
    flags="readonly fast",
    keys=(1, 1, 1),
    group="set",
    since="6.2.0",
    summary="Check whether several members are in a set. Returns 1 or 0 for each.",
    script_cost=costs.no_cost,
    syntax="key member [member ...]",
    complexity="O(N) for N members requested",
)
def smismember(ctx: Context, argv: Argv) -> Reply:
    members: IndexedSet | None = ctx.db.typed(argv[1], IndexedSet)
    if members is None:
        return [0] * (len(argv) - 2)
    return [int(member in members) for member in argv[2:]]


@command(
    "SMEMBERS",
    arity=2,
    flags="readonly",
    keys=(1, 1, 1),
    group="set",
    since="1.0.0",
    summary="Get all members of a set.",
    script_cost=costs.no_cost,
    syntax="key",
    complexity="O(N) for N members",
)
def smembers(ctx: Context, argv: Argv) -> Reply:
    members = ctx.db.typed(argv[1], IndexedSet) or ()
    ctx.require_elements(len(members), of=(members,))
    require_strings(ctx, members)
    return SetReply(members)


@command(
    "SCARD",
    arity=2,
    flags="readonly fast",
    keys=(1, 1, 1),
    group="set",
    since="1.0.0",
    summary="Get the number of members in a set.",
    key_flags="RO",
    script_cost=costs.no_cost,
    syntax="key",
)
def scard(ctx: Context, argv: Argv) -> Reply:
    members: IndexedSet | None = ctx.db.typed(argv[1], IndexedSet)
    return 0 if members is None else len(members)


def _smove_events(write: Write) -> Iterator[Event]:
    source, destination = (write.db_index, write.argv[1]), (write.db_index, write.argv[2])
    yield SET, b"srem", source
    yield from del_if_missing(write, source)
    if destination in write.changed:
        yield SET, b"sadd", destination


@command(
    "SMOVE",
    arity=4,
    flags="write fast",
    keys=(1, 2, 1),
    group="set",
    since="1.0.0",
    summary="Move a member from one set to another. Returns 1 if it was in the source.",
    key_flags=("RW access delete", "RW insert"),
    events=_smove_events,
    script_cost=costs.fixed(300, per_arg=50),
    syntax="source destination member",
    adds_data=always,
)
def smove(ctx: Context, argv: Argv) -> Reply:
    db, source, target, member = ctx.db, argv[1], argv[2], argv[3]
    members: IndexedSet | None = db.typed(source, IndexedSet)
    if members is None:
        return 0
    target_members: IndexedSet | None = db.typed(target, IndexedSet)
    if member not in members:
        return 0
    if target_members is members:
        return 1
    members.discard(member)
    db.touch_or_drop(source, members)
    if target_members is None:
        db.set(target, IndexedSet((member,)))
    elif target_members.add(member):
        db.touch(target)
    return 1


@versioned
def _sscan_cost(run: ExecutedCommand) -> int:
    return scan_cost(run)


@command(
    "SSCAN",
    arity=-3,
    flags="readonly",
    keys=(1, 1, 1),
    group="set",
    since="2.8.0",
    summary="Iterate over the members of a set. Cursor 0 starts and ends the iteration.",
    script_cost=_sscan_cost,
    syntax="key cursor [MATCH pattern] [COUNT count]",
    complexity="O(log N + M) for a page of M of N members",
)
def sscan(ctx: Context, argv: Argv) -> Reply:
    cursor = parse_cursor(argv[2])
    members: IndexedSet | None = ctx.db.typed(argv[1], IndexedSet)
    if members is None:
        return [b"0", []]
    options = parse_scan_options(ctx, argv[3:])
    cursor, page = scan_set_page(ctx, members, cursor, options.count)
    return [b"%d" % cursor, page if options.match is None else list(filter(options.match, page))]


# -------------------------------------------------------------------- random members
@command(
    "SPOP",
    arity=-2,
    flags="write fast",
    keys=(1, 1, 1),
    group="set",
    since="1.0.0",
    summary="Remove and return a random member of a set, or count members.",
    key_flags="RW access delete",
    script_cost=costs.fixed(400, per_item=200),
    syntax="key [count]",
    complexity="O(1) without count, O(count) with it",
)
def spop(ctx: Context, argv: Argv) -> Reply:
    db, key = ctx.db, argv[1]
    if len(argv) == 2:
        members: IndexedSet | None = db.typed(key, IndexedSet)
        if members is None:
            return None
        member = members.pop_at(draw(ctx.rng, len(members)))
        db.touch_or_drop(key, members)
        return member
    if len(argv) > 3:
        raise syntax_error()
    count = parse_int(argv[2], "value is out of range, must be positive", low=0)
    members = db.typed(key, IndexedSet)
    if members is None or count == 0:
        return SetReply()
    ctx.take_elements(min(count, len(members)), of=(members,))
    if count >= len(members):
        require_strings(ctx, members)
        db.delete(key)
        return SetReply(members)
    popped = SetReply(pop_members(ctx, members, shrinking_draws(ctx.rng, len(members), count)))
    db.touch(key)
    return popped


@command(
    "SRANDMEMBER",
    arity=-2,
    flags="readonly",
    keys=(1, 1, 1),
    group="set",
    since="1.0.0",
    summary="Get random members of a set. A positive count returns distinct members; a negative count allows repeats.",
    script_cost=costs.fixed(400, per_item=200),
    syntax="key [count]",
    complexity="O(1) without count, O(count) with it",
)
def srandmember(ctx: Context, argv: Argv) -> Reply:
    if len(argv) == 2:
        members: IndexedSet | None = ctx.db.typed(argv[1], IndexedSet)
        return None if members is None else members.at(draw(ctx.rng, len(members)))
    if len(argv) > 3:
        raise syntax_error()
    count, _ = parse_count(argv)
    members = ctx.db.typed(argv[1], IndexedSet)
    if members is None:
        return []
    ctx.require_elements(min(count, len(members)), PAIR_BYTES, of=(members,))
    require_each(ctx, members, members.names_at, drawn := positions(ctx.rng, len(members), count))
    picked = members.names_at(drawn)
    check_repeated(count, picked)
    return picked


# -------------------------------------------------------------------- algebra
def _operands(ctx: Context, keys: list[bytes]) -> list[IndexedSet]:
    """Return the sets at ``keys``, with an empty set for a missing key. Raises WrongTypeError before any work
    is done.
    """
    db = ctx.db
    return [found if (found := db.typed(key, IndexedSet)) is not None else IndexedSet() for key in keys]


def _intersection(ctx: Context, sets: list[IndexedSet]) -> Iterable[bytes]:
    """Return the intersection, in the order of the smallest set (the first such set on a tie)."""
    smallest, *others = sorted(sets, key=len)
    ctx.require_elements(len(smallest), of=(smallest,))
    require_strings(ctx, smallest)
    return compress(smallest, select_members(ctx, smallest, others, True))


def _union(ctx: Context, sets: list[IndexedSet]) -> Iterable[bytes]:
    """Return the union, in order of first appearance."""
    ctx.require_elements(sum(map(len, sets)), 2 * ELEMENT_BYTES, of=sets)
    require_strings(ctx, chain.from_iterable(sets))
    if len(sets) == 2 and len(sets[0]) > _HASHED_MAX:
        return chain(sets[0], compress(sets[1], select_members(ctx, sets[1], sets[:1], False)))
    return unique(chain.from_iterable(sets))


def _difference(ctx: Context, sets: list[IndexedSet]) -> Iterable[bytes]:
    """Return the members found only in the first set, in that set's order."""
    ctx.require_elements(len(sets[0]), PAIR_BYTES, of=sets[:1])
    require_strings(ctx, sets[0])
    return compress(sets[0], select_members(ctx, sets[0], sets[1:], False))


def count_common(ctx: Context, sets: Sequence[IndexedSet | ZSet], limit: int) -> int:
    """Return the size of an intersection, but at most ``limit`` unless that is 0."""
    smallest, *others = sorted(sets, key=len)
    tried = len(smallest) // _TRIED_SHARE
    if is_paged := may_be_paged(ctx):  # each lookup may read pages, so their number is bounded
        tried = min(tried, LOOKUPS_MAX)
    if 0 < limit <= tried:
        members = islice(getattr(smallest, "scores", smallest), tried)
        common = (1 for member in members if all(member in other for other in others))
        if sum(islice(common, limit)) == limit:
            return limit
    if is_paged:
        ctx.require_elements(len(smallest))
    return min(select_members(ctx, smallest, others, True).count(1), limit or len(smallest))


def _store(ctx: Context, target: bytes, members: Iterable[bytes]) -> int:
    ctx.db.store(target, result := IndexedSet.from_distinct([*members]))
    return len(result)


@command(
    "SINTER",
    arity=-2,
    flags="readonly",
    keys=(1, -1, 1),
    group="set",
    since="1.0.0",
    summary="Get the intersection of sets.",
    script_cost=costs.intersection(20),
    syntax="key [key ...]",
    complexity="O(N K) for K sets, the smallest of N members",
)
def sinter(ctx: Context, argv: Argv) -> Reply:
    return SetReply(_intersection(ctx, _operands(ctx, argv[1:])))


@command(
    "SUNION",
    arity=-2,
    flags="readonly",
    keys=(1, -1, 1),
    group="set",
    since="1.0.0",
    summary="Get the union of sets.",
    script_cost=costs.by_all_keys(500, 15),
    syntax="key [key ...]",
    complexity="O(N) for N members in all sets together",
)
def sunion(ctx: Context, argv: Argv) -> Reply:
    return SetReply(_union(ctx, _operands(ctx, argv[1:])))


@command(
    "SDIFF",
    arity=-2,
    flags="readonly",
    keys=(1, -1, 1),
    group="set",
    since="1.0.0",
    summary="Get the members of the first set that are in none of the other sets.",
    script_cost=costs.difference(15),
    syntax="key [key ...]",
    complexity="O(N) for N members in all sets together",
)
def sdiff(ctx: Context, argv: Argv) -> Reply:
    return SetReply(_difference(ctx, _operands(ctx, argv[1:])))


_COMBINE_AND_STORE: Final[dict[str, Any]] = {
    "arity": -3,
    "flags": "write denyoom",
    "keys": (1, -1, 1),
    "group": "set",
    "since": "1.0.0",
    "events": emits_or_deletes(),
    "growth": Growth.AMPLIFYING,
    "syntax": "destination key [key ...]",
}


@command(
    "SINTERSTORE",
    summary="Store the intersection of sets, overwriting the destination. Returns its size.",
    key_flags=("RW update", "RO access"),
    script_cost=costs.intersection(20),
    complexity="O(N K) for K sets, the smallest of N members",
    **_COMBINE_AND_STORE,
)
def sinterstore(ctx: Context, argv: Argv) -> Reply:
    return _store(ctx, argv[1], _intersection(ctx, _operands(ctx, argv[2:])))


@command(
    "SUNIONSTORE",
    summary="Store the union of sets, overwriting the destination. Returns its size.",
    key_flags=("OW update", "RO access"),
    script_cost=costs.by_all_keys(500, 15),
    complexity="O(N) for N members in all sets together",
    **_COMBINE_AND_STORE,
)
def sunionstore(ctx: Context, argv: Argv) -> Reply:
    return _store(ctx, argv[1], _union(ctx, _operands(ctx, argv[2:])))


@command(
    "SDIFFSTORE",
    summary="Store the difference of sets, overwriting the destination. Returns its size.",
    key_flags=("OW update", "RO access"),
    script_cost=costs.difference(15),
    complexity="O(N) for N members in all sets together",
    **_COMBINE_AND_STORE,
)
def sdiffstore(ctx: Context, argv: Argv) -> Reply:
    return _store(ctx, argv[1], _difference(ctx, _operands(ctx, argv[2:])))


@command(
    "SINTERCARD",
    arity=-3,
    flags="readonly movablekeys",
    key_finder=counted_keys,
    group="set",
    since="7.0.0",
    summary="Count the members in the intersection of sets, up to an optional limit.",
    script_cost=costs.intersection(20),
    syntax="numkeys key [key ...] [LIMIT limit]",
    complexity="O(N K) for K sets, the smallest of N members",
)
def sintercard(ctx: Context, argv: Argv) -> Reply:
    count = parse_int(argv[1], "numkeys should be greater than 0", low=1)
    if count > len(argv) - 2:
        raise CommandError("Number of keys can't be greater than number of args")
    limit = _parse_limit(argv[2 + count :])
    sets = _operands(ctx, argv[2 : 2 + count])
    if not limit:
        smallest = min(sets, key=len)
        ctx.require_elements(len(smallest), of=(smallest,))
    return count_common(ctx, sets, limit)


def _parse_limit(args: list[bytes]) -> int:
    """Parse ``[LIMIT limit]``, where 0 means no limit. The last occurrence wins."""
    limit = 0
    for name, raw in zip(args[::2], args[1::2], strict=False):
        if name.upper() != b"LIMIT":
            raise syntax_error()
        limit = parse_int(raw, "LIMIT can't be negative", low=0)
    if len(args) % 2:
        raise syntax_error()
    return limit
