"""Bounds the work of one HISTORY.AT or HISTORY.REVERT. Log entries depend on these numbers."""

from __future__ import annotations

from typing import Final

from raftkv.commands.registry import Context
from raftkv.errors import LimitError

KEYS_MAX: Final = 10_000
MIB_MAX: Final = 16
_KEY_STEPS: Final = 1500
_BYTE_STEPS: Final = 2


class WorkLimit:
    """Counts the keys and bytes that a command handles, and reports them as script steps in ``ctx.examined``."""

    def __init__(self, ctx: Context, remedy: str) -> None:
        self._ctx = ctx
        self._remedy = remedy
        self._keys = self._bytes = 0

    def admit(self, size: int) -> None:
        """Count one key before it is handled. Raises CommandError beyond the limits, but never for the first key."""
        self._keys += 1
        self._bytes += size
        if self._keys > KEYS_MAX or (self._keys > 1 and self._bytes > MIB_MAX << 20):
            raise LimitError(
                f"this involves more than {KEYS_MAX} keys or {MIB_MAX} MiB, the most for one command; nothing was "
                f"changed. {self._remedy}"
            )
        self._ctx.examined += _KEY_STEPS + _BYTE_STEPS * size
