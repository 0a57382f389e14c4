"""The calls with which a command charges the memory budget of its request (:mod:`raftkv.commands.request_memory`)."""

from __future__ import annotations

from typing import Final

from raftkv.commands.registry import Context
from raftkv.commands.request_memory import ELEMENT_BYTES, RequestMemory
from raftkv.rules import versioned

UNCHECKED_ELEMENTS_MAX: Final = 16_384
"""More than fit into a reply of the fast path, which asks no budget."""


@versioned
def new_budget(ctx: Context) -> RequestMemory | None:
    """Return the budget for a request that begins now, or None if memory is not limited."""
    limits, growth = ctx.keyspace.job_limits, ctx.growth
    if limits is None or not limits.request_bytes_max or ctx.is_undo:
        return None
    free = 0 if growth is None or growth.ceiling is None else growth.ceiling - growth.grown
    return RequestMemory(limits.request_bytes_max, free, limits.command_bytes_max > 0)


def require(ctx: Context, size: int) -> None:
    """Call this before a command allocates ``size`` bytes, and before it changes anything. Raises LimitError."""
    if size > 0 and (ctx.memory or ctx.keyspace.job_limits) and (memory := ctx.memory or new_budget(ctx)):
        memory.require(size)


def require_elements(ctx: Context, count: int, each: int = ELEMENT_BYTES) -> None:
    """Like :func:`require`, for ``count`` elements that a command unpacks from a collection."""
    if count > UNCHECKED_ELEMENTS_MAX:
        require(ctx, count * each)


def hold(ctx: Context, size: int) -> None:
    """Count bytes that stay in memory until the open savepoint ends, if there is one. Raises LimitError."""
    if ctx.memory is not None:
        ctx.memory.hold(size)
    elif ctx.keyspace.savepoint is not None:
        require(ctx, size)


def take_elements(ctx: Context, count: int, each: int = ELEMENT_BYTES) -> None:
    """Like :func:`require_elements`, for elements that the command removes, and that an undo log would keep."""
    if ctx.memory is not None:
        ctx.memory.hold(count * each)
    elif count > UNCHECKED_ELEMENTS_MAX:
        require(ctx, count * each)
