"""What the commands of the probabilistic types share: declarations, errors, lookups and the checks on memory."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final, TypeVar

from raftkv.commands import costs
from raftkv.commands.args import INT64_MAX, INT64_MIN, parse_float, parse_int
from raftkv.commands.registry import Context
from raftkv.commands.traits import Growth
from raftkv.errors import CommandError, LimitError, RefusedError, module_error
from raftkv.protocol.replies import OK, Reply
from raftkv.rules import versioned
from raftkv.store.probabilistic.sketch import BYTES_MAX, Sketch
from raftkv.store.value_types.registry import value_type_of
from raftkv.versions import V10
from raftkv.work import SKETCH, WorkBudget

_S = TypeVar("_S", bound=Sketch)
_T = TypeVar("_T")
_ALWAYS_FITS_BYTES: Final = 1024 * 1024
"""What one log entry may reserve however little memory is free, like any write that finds memory not yet full."""


def declaration(group: str, since: str, flags: str) -> dict[str, Any]:
    """Return the arguments of ``@command`` that follow from a command's type and flags."""
    return {
        "group": group,
        "since": f"RedisBloom {since}",
        "flags": flags,
        "keys": (1, 1, 1),
        "version": V10,
        "script_cost": costs.fixed(600),
        "growth": Growth.AMPLIFYING if "denyoom" in flags else None,
    }


# ------------------------------------------------------------------ errors and arguments
def integer(raw: bytes, line: str, low: int = INT64_MIN, high: int = INT64_MAX) -> int:
    """Parse an integer within bounds, or raise the error ``line``."""
    try:
        return parse_int(raw, low=low, high=high)
    except CommandError:
        raise module_error(line) from None


def number(raw: bytes, line: str) -> float:
    """Parse a double other than NaN, or raise the error ``line``."""
    try:
        return parse_float(raw)
    except CommandError:
        raise module_error(line) from None


def until_error(ctx: Context, items: Iterable[_T], change: Callable[[_T], Reply]) -> list[Reply]:
    """Apply a change to each item. As in Redis, an error ends the replies, and the earlier changes remain.

    A refusal is raised instead, so the handler must be ``all_or_nothing``.
    """
    replies = []
    try:
        for item in items:
            replies.append(change(item))  # noqa: PERF401 -- the replies before an error are needed
    except CommandError as failure:
        if _refuses_all(ctx, failure):
            raise
        replies.append(failure.with_traceback(None))
    return replies


@versioned
def _refuses_all(_ctx: Context, failure: CommandError) -> bool:
    return isinstance(failure, RefusedError)


# ------------------------------------------------------------------ values
def existing(ctx: Context, key: bytes, kind: type[_S], missing: str) -> _S:
    """Return the value at ``key``. Raises WRONGTYPE, or the error ``missing``."""
    value: _S | None = ctx.db.typed(key, kind)
    if value is None:
        raise module_error(missing)
    return value


def if_of_kind(ctx: Context, key: bytes, kind: type[_S]) -> _S | None:
    """Return the value at ``key``, or None if it is missing or of another type."""
    value = ctx.db.get(key)
    return value if isinstance(value, kind) else None


def check_size(size: int, remedy: str) -> None:
    """Raise CommandError if a value cannot have tables of ``size`` bytes."""
    if size > BYTES_MAX:
        raise LimitError(f"the value would take more than {BYTES_MAX} bytes, the most for one key. {remedy}")


def check_work(ctx: Context, units: int) -> None:
    """Raise LimitError if a whole budget does not cover this work."""
    if units > SKETCH.units:
        raise SKETCH.error(ctx.version)


def reserve(ctx: Context, size: int, work: WorkBudget) -> None:
    """Count bytes that are about to be added. Raises OOM if this log entry would exceed the logged free memory."""
    limits = ctx.keyspace.job_limits
    if limits is not None and ctx.added_bytes + size > max(limits.pending_bytes_max, _ALWAYS_FITS_BYTES):
        message = f"maxmemory has no room for another {size} bytes. Raise maxmemory, or choose smaller dimensions"
        raise LimitError(message, code="OOM")
    ctx.added_bytes += size
    work.charge(100 + size // 256)  # snapshots will copy it


def store(ctx: Context, key: bytes, value: Sketch) -> Reply:
    """Store a new value, whose tables take no memory until they are written. Raises OOM."""
    reserve(ctx, len(value), WorkBudget(SKETCH, ctx))
    ctx.keyspace.mark_used(value_type_of(value))
    ctx.db.set(key, value)
    return OK
