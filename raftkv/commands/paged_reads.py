"""Reads of hashes, sets and sorted sets that may have pages (:mod:`raftkv.store.paged_table`).

A reply shares long strings with a container in memory, but not with a page. Replicas have different pages and must refuse
the same requests. So with tiering, a command counts every string that it is going to hold, wherever that is.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any, Final, TypeVar

from raftkv import fast
from raftkv.commands.held_values import may_be_paged, reply_bytes
from raftkv.commands.registry import Context
from raftkv.commands.request_memory import new_budget
from raftkv.fast import ZSet, plain_numbers
from raftkv.fast.containers import membership
from raftkv.store.paged_table import PagedTable

T = TypeVar("T")

_READ_AT_ONCE: Final = 16
"""The elements that are read before they have been counted."""
_ALWAYS_ALLOWED_BYTES: Final = 1024 * 1024
"""It is more than a reply of the fast path, which asks no budget, and it affects how the log replays."""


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


def require_each(ctx: Context, read: Callable[[list[Any]], Iterable[bytes]], places: Iterable[Any]) -> None:
    """Like :func:`require_strings`, for what ``read`` finds at a list of positions."""
    if may_be_paged(ctx):
        require_strings(ctx, chain.from_iterable(read([place]) for place in places))


def require_values(ctx: Context, fields: Any, names: Iterable[bytes]) -> None:
    """Like :func:`require_strings`, for the values of those fields of a hash that exist."""
    if may_be_paged(ctx):
        require_strings(ctx, filter(None, map(fields.get, names)))


def select_members(first: Any, others: list[Any], is_common: bool, /) -> bytes:
    """Call :func:`raftkv.fast.select_members`, whose C form cannot read pages."""
    has_pages = any(isinstance(members, PagedTable) for members in (first, *others))
    return (membership.select_members if has_pages else fast.select_members)(first, others, is_common)


def members_near(zset: ZSet, start: int, stop: int, *area: Any) -> Iterable[tuple[bytes, float, Any, int]]:
    """Call :func:`raftkv.fast.members_near`, likewise."""
    if isinstance(zset, PagedTable):
        return in_steps(lambda first, end: plain_numbers.members_near(zset, first, end, *area), start, stop)
    return fast.members_near(zset, start, stop, *area)
