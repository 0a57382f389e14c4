"""Reads of hashes, sets and sorted sets that may have pages (:mod:`raftkv.store.paged_table`).

A reply shares long strings with a container in memory, but not with a page. Replicas have different pages and must refuse
the same requests. So with tiering, a command counts every string that it is going to hold, wherever that is. For the
same reason, the number of its lookups is limited by the size of the collection, and not by what is in pages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, compress
from typing import Any, Final, TypeVar

from raftkv import fast
from raftkv.commands.held_values import held_bytes_max, may_be_paged, reply_bytes
from raftkv.commands.registry import Context
from raftkv.commands.request_memory import new_budget
from raftkv.errors import LimitError
from raftkv.fast import IndexedSet, ZSet, plain_numbers
from raftkv.store.paged_containers import PagedSet
from raftkv.store.paged_table import PagedTable, batched
from raftkv.store.sizes import element_bytes

T = TypeVar("T")

_READ_AT_ONCE: Final = 16
"""The elements that are read before they have been counted."""
_ALWAYS_ALLOWED_BYTES: Final = 1024 * 1024
"""It is more than a reply of the fast path, which asks no budget, and it affects how the log replays."""
LOOKUPS_MAX: Final = 10_000
"""In a collection that is larger than memory, each lookup reads its own pages. This affects how the log replays."""
_LOOKUP_STEPS: Final = 10_000


def require_lookups(ctx: Context, count: int, *collections: Any) -> None:
    """Call this before a command finds or removes ``count`` elements that the client has not named. Raises LimitError."""
    if not may_be_paged(ctx):
        return
    if count > LOOKUPS_MAX and any(
        len(value) > LOOKUPS_MAX and element_bytes(value) > held_bytes_max(ctx) for value in collections
    ):
        raise LimitError(
            f"one command may look up or remove {LOOKUPS_MAX} elements of a collection that is larger than maxmemory, and "
            f"this one needs {count}; nothing was changed. Work in steps, with a lower count, a narrower range, SMISMEMBER "
            "or ZMSCORE"
        )
    ctx.expect(count * _LOOKUP_STEPS * sum([isinstance(value, PagedTable) for value in collections]))


def counted(ctx: Context, items: Iterable[T], size_of: Callable[[T], int]) -> Iterator[T]:
    """Yield items, and raise LimitError once they would not fit into memory together. Check ``may_be_paged`` first."""
    memory, size = ctx.memory or new_budget(ctx), 0
    for item in items:
        if (size := size + size_of(item)) > _ALWAYS_ALLOWED_BYTES and memory is not None:
            memory.require(reply_bytes(size))
        yield item


def require_strings(ctx: Context, strings: Iterable[bytes]) -> None:
    """Call this before a command holds strings of a collection, which must come one by one. Raises LimitError."""
    if may_be_paged(ctx):
        ctx.expect(sum(map(len, counted(ctx, strings, len))) // 8)


def in_steps(read: Callable[[int, int], Iterable[T]], start: int, stop: int, step: int = _READ_AT_ONCE) -> Iterator[T]:
    """Return what ``read(start, stop)`` does, but read it only as it is needed."""
    return chain.from_iterable(read(at, min(at + step, stop)) for at in range(start, stop, step))


def require_span(ctx: Context, zset: ZSet, start: int, stop: int) -> None:
    """Like :func:`require_strings`, for a range of ranks."""
    if stop - start > 1 and may_be_paged(ctx):
        require_strings(ctx, in_steps(zset.members, start, stop))


def require_each(ctx: Context, value: Any, read: Callable[[list[int]], Iterable[bytes]], places: Sequence[int]) -> None:
    """Like :func:`require_lookups` and :func:`require_strings`, for what ``read`` finds at positions of a value."""
    if may_be_paged(ctx):
        require_lookups(ctx, len(places), value)
        require_strings(ctx, chain.from_iterable(read([place]) for place in sorted(places)))


def pop_members(ctx: Context, members: IndexedSet, draws: list[int]) -> list[bytes]:
    """Pop at each position in turn. Raises LimitError. The last members count too, because they fill the gaps."""
    if may_be_paged(ctx):
        require_lookups(ctx, len(draws), members)
        require_strings(ctx, map(members.at, sorted({*draws, *range(len(members) - len(draws), len(members))})))
    return members.pop_all(draws) if isinstance(members, PagedSet) else [*map(members.pop_at, draws)]


def require_values(ctx: Context, fields: Any, names: Iterable[bytes]) -> None:
    """Like :func:`require_strings`, for the values of those fields of a hash that exist."""
    if may_be_paged(ctx):
        require_strings(ctx, filter(None, map(fields.get, names)))


def select_members(ctx: Context, first: Any, others: list[Any], is_common: bool, /) -> bytes:
    """Like :func:`raftkv.fast.select_members`, which cannot read pages. Raises LimitError."""
    require_lookups(ctx, len(first), *others)
    paged = [other for other in others if isinstance(other, PagedTable)]
    if not (paged or isinstance(first, PagedTable)):
        return fast.select_members(first, others, is_common)
    plain, marks = [other for other in others if not isinstance(other, PagedTable)], bytearray()
    for batch in batched(getattr(first, "scores", first)):
        rest = {*compress(batch, fast.select_members(IndexedSet.from_distinct(batch[:]), plain, is_common))}
        for other in paged:
            rest = other.intersection(rest) if is_common else rest - other.intersection(rest)
        marks.extend([member in rest for member in batch])
    return bytes(marks)


def members_near(zset: ZSet, start: int, stop: int, *area: Any) -> Iterable[tuple[bytes, float, Any, int]]:
    """Call :func:`raftkv.fast.members_near`, which cannot read pages either."""
    if isinstance(zset, PagedTable):
        return in_steps(lambda first, end: plain_numbers.members_near(zset, first, end, *area), start, stop)
    return fast.members_near(zset, start, stop, *area)
