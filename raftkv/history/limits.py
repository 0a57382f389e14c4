"""Bounds the work of one HISTORY.AT or HISTORY.REVERT. Log entries depend on these numbers."""

from __future__ import annotations

from typing import Final

from raftkv.commands.registry import Context
from raftkv.work import HISTORY_KEYS_MAX, WorkBudget

_KEY_BYTES: Final = 750
"""A key costs a script as much as this many bytes."""


def admit_key(ctx: Context, work: WorkBudget, position: int, size: int) -> None:
    """Count a key of ``size`` bytes before it is handled. Raises LimitError, but never for the first, at position 0."""
    if position >= HISTORY_KEYS_MAX:
        raise work.limit.error(ctx.version)
    (work.spend if position else work.charge)(size)
    ctx.charge(_KEY_BYTES, work.limit)
