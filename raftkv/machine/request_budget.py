"""The memory that one script or transaction may add, so that no request can exhaust the RAM.

``maxmemory`` is checked only between requests, as in Redis. Within one, :mod:`raftkv.machine.growth` counts what each
command adds. That count is too high if the request overwrites or removes what it has added, or if the tier takes it. So
once the count exceeds the budget, the keys are measured, and the request is rolled back only if they really do.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from raftkv.commands.registry import Context
from raftkv.errors import LimitError
from raftkv.store.cold import KEY_BYTES_MAX, SPILL_BYTES_MIN
from raftkv.store.keyspace import Database
from raftkv.store.sizes import KEY_BYTES, is_container, total_bytes
from raftkv.store.value_types.registry import value_type_of

UNLIMITED: Final = 1 << 62
_RECHECK_SHARE: Final = 8
"""Measuring takes long, so it is repeated only after this fraction of the budget has been added."""


class RequestBudget:
    """The budget of the running script or transaction, in terms of :attr:`GrowthLimit.grown`."""

    __slots__ = ("_budget", "_grown_max", "_tiers", "next_check")

    def __init__(self) -> None:
        self.next_check = self._grown_max = UNLIMITED
        """The count above which :meth:`check` must be called before the next command."""
        self._budget, self._tiers = 0, False

    def begin(self, context: Context, grown: int, ceiling: int | None) -> None:
        """Start a request. It may use the free part of ``maxmemory``, and the spare RAM that the leader has logged."""
        limits = context.keyspace.job_limits
        if limits is None or ceiling is None or not limits.request_bytes_max:
            self.next_check = UNLIMITED
            return
        self._tiers = limits.command_bytes_max > 0  # the ceiling then allows for values that will be spilled
        self._budget = limits.request_bytes_max + (limits.pending_bytes_max if self._tiers else max(ceiling - grown, 0))
        self.next_check = self._grown_max = grown + self._budget

    def check(self, grown: int, charges: Mapping[tuple[Database, bytes], int]) -> LimitError | None:
        """Return the error if the request holds more than its budget. ``charges`` has the count of each key."""
        held = grown - sum([max(size - self._resident_bytes(*key_ref), 0) for key_ref, size in charges.items()])
        if held > self._grown_max:
            return LimitError(
                f"this script or transaction needs more than {self._budget} bytes, the most that the node's RAM can "
                "hold, so nothing was written. Write less at once",
                code="OOM",
            )
        self.next_check = grown + max(self._grown_max - held, self._budget // _RECHECK_SHARE)
        return None

    def _resident_bytes(self, database: Database, key: bytes) -> int:
        """Return the size of a key that has to stay in memory. It does not depend on which values are cold."""
        if (value := database.stored(key)) is None:
            return 0
        length_min = 0 if is_container(value) else SPILL_BYTES_MIN
        if (
            self._tiers
            and len(key) <= KEY_BYTES_MAX
            and length_min <= len(value) <= value_type_of(value).spill_length_max
        ):
            return KEY_BYTES + len(key)
        return total_bytes(key, database.raw(key))
