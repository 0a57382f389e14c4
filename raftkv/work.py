"""Limits on work, and the budget that enforces them.

Every replica must give up at the same point, so work is counted rather than timed. It is measured in *steps* of about
10 ns, which is one Lua instruction. A handler counts *units*, such as values or samples, and its :class:`Limit` gives
their price in steps.

The budgets of a script's commands are parts of the script's own: each joins ``Context.work``, and the script pays for
what they have spent. The commands of a transaction share no limit, so whatever fits alone also fits in MULTI.

The numbers and texts here decide how the log replays, so changing one needs a new cluster version.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final, Protocol

from raftkv.errors import LimitError
from raftkv.rules import versioned
from raftkv.versions import LATEST


@dataclass(slots=True, eq=False)
class Limit:
    """The most work of one kind that a command may do."""

    units: int
    unit_steps: int
    message: str
    """The cause and the remedy of a refusal. It may refer to ``{steps}`` and ``{units}``."""
    code: str = "ERR"
    is_prepaid: bool = False
    """Whether a refused amount is free, because it was counted before the work. Otherwise an excess costs the limit."""
    unit_bytes: int = 48
    """The memory of a unit that is part of the result."""

    @versioned
    def error(self, _version: int) -> LimitError:
        """Return the refusal of a command that exceeds this limit."""
        return LimitError(self.message.format(steps=self.units * self.unit_steps, units=self.units), code=self.code)


ANNOUNCED_STEPS: Final = 100_000
"""Work is announced in pieces of at least this size, so that a long read can give way. This has no effect on replay."""
BYTES_PER_UNIT: Final = 32
"""In JSON and search, a unit is one visited value, or this much parsed or serialized text."""
_CHECKED_BYTES: Final = 64 * 1024
_NO_PATTERNS: Final[frozenset[str]] = frozenset()
HISTORY_KEYS_MAX: Final = 10_000
_HISTORY: Final = (
    f"this involves more than {HISTORY_KEYS_MAX} keys or 16 MiB, the most for one command; nothing was changed. "
)

# A unit is a probe of a sketch, a sample or result of a series, and a byte of history.
UNLIMITED: Final = Limit(2**59, 1, "this takes too many steps")
JSON_COMMAND: Final = Limit(
    2_000_000,
    150,
    "this takes more than {steps} steps, the most for one JSON command; nothing was changed. Use a narrower path or, "
    "in JSON.FIND, an index or a LIMIT",
)
SEARCH_QUERY: Final = Limit(
    2_000_000,
    150,
    "this search takes more than {steps} steps, the most for one command; use a more selective filter, a smaller "
    "LIMIT or RETURN, or sort by a SORTABLE field",
)
INDEX_FILTER: Final = Limit(200_000, 100, "the FILTER of an index takes more than {steps} steps for one document")
SKETCH: Final = Limit(
    5_000_000,
    20,
    "this takes more than {steps} steps, the most for one command. Send fewer or shorter items at once",
    is_prepaid=True,
)
SERIES_SAMPLES: Final = Limit(
    3_000_000, 30, "TSDB: the query examines more than {units} samples; narrow the range, or query a compaction"
)
SERIES_RESULTS: Final = Limit(
    200_000,
    900,
    "TSDB: the query returns more than {units} values; narrow it, or use COUNT or larger buckets",
    unit_bytes=112,
)
HISTORY_READ: Final = Limit(16 << 20, 2, _HISTORY + "Read fewer keys at a time", is_prepaid=True)
HISTORY_REVERT: Final = Limit(16 << 20, 4, _HISTORY + "Revert longer prefixes one at a time", is_prepaid=True)
SCHEMA_CHECK: Final = Limit(
    25_000_000, 1, "checking the value takes more than {steps} steps; store less in one key, or simplify the schema"
)
SCHEMA_SIZE: Final = Limit(
    20_000_000,
    1,
    "the schema is too large once its references and the repetitions in its patterns are expanded; simplify it, or "
    "split it by key pattern",
    is_prepaid=True,
)
SCAN: Final = Limit(
    0,  # see ScanBudget
    100,
    "with tiering, one command may examine {units} KiB of a collection, and this one needs more; nothing was changed. "
    "Raise maxmemory, or use MAXLEN in LPOS, a count in LREM, smaller steps in XTRIM, shorter compaction buckets, a "
    "smaller search area, or equal scores for a lexicographic range",
)
HOOK_CALL: Final = Limit(1_000_000, 1, "the function was stopped after {steps} steps, the most for a hook")
HOOK_LOOP: Final = Limit(
    1_000_000,
    1,
    "the hook did not run, because hooks that set each other off in a loop have used up their {steps} steps",
)
COMMAND_HOOKS: Final = Limit(
    100_000_000,
    1,
    "the hooks of this command need more than {steps} steps; write fewer or smaller keys at once, or make the hooks "
    "cheaper",
    code="REJECTED",
    is_prepaid=True,
)


class Payer(Protocol):
    """The part of a command's context that a budget uses."""

    version: int
    work: list[WorkBudget] | None

    def require_memory(self, size: int) -> None: ...
    def expect(self, steps: int) -> None: ...


class WorkBudget:
    """Counts work against a limit."""

    __slots__ = ("_announce_below", "_ctx", "_produced", "left", "limit", "patterns")

    def __init__(self, limit: Limit, ctx: Payer | None) -> None:
        """``ctx`` is None for work that is local to a node, or that the caller charges itself."""
        self.limit, self.left = limit, limit.units
        self._ctx, self._produced = ctx, 0
        self._announce_below = max(limit.units - ANNOUNCED_STEPS // limit.unit_steps, 0)
        self.patterns = _NO_PATTERNS
        """The regular expressions whose compilation has been paid for, whatever this node has cached."""
        if ctx is not None and ctx.work is not None:
            ctx.work.append(self)

    def spend(self, units: int) -> None:
        """Count work. Raises LimitError if it does not fit."""
        self.left -= units
        if self.left >= self._announce_below:
            return
        if self.left < 0:
            if self.limit.is_prepaid:
                self.left += units
            raise self.limit.error(self.version)
        self._announce_below = max(self.left - ANNOUNCED_STEPS // self.limit.unit_steps, 0)
        self.expect(max(units * self.limit.unit_steps, ANNOUNCED_STEPS))

    def expect(self, steps: int) -> None:
        """Announce work without counting it, as ``Context.expect`` does."""
        if self._ctx is not None:
            self._ctx.expect(steps)

    def produce(self, units: int, size: int = 0) -> None:
        """Like :meth:`spend`, for work whose result stays in memory: ``size`` bytes, or else ``unit_bytes`` each."""
        self.spend(units)
        before, self._produced = self._produced, self._produced + (size or units * self.limit.unit_bytes)
        if (rounded := self._produced & -_CHECKED_BYTES) > before and self._ctx is not None:
            self._ctx.require_memory(rounded)

    def require(self, size: int) -> None:
        """Raise LimitError unless ``size`` bytes fit into the request's memory besides what has been produced."""
        if self._ctx is not None:
            self._ctx.require_memory(self._produced + size)

    def charge(self, units: int) -> None:
        """Count work that cannot be refused. If it does not fit, the next :meth:`spend` fails."""
        self.left -= units

    @property
    def version(self) -> int:
        """The cluster version whose rules apply to the work."""
        return LATEST if self._ctx is None else self._ctx.version

    @property
    def spent(self) -> int:
        """The units used so far."""
        return self.limit.units - (self.left if self.left > 0 or self.limit.is_prepaid else 0)


class ScanBudget(WorkBudget):
    """Counts the bytes of the elements that a command examines. They may be on disk on any replica, so all count."""

    __slots__ = ("_examined",)

    def __init__(self, bytes_max: int, ctx: Payer | None) -> None:
        super().__init__(replace(SCAN, units=bytes_max >> 10), ctx)
        self._examined = 0

    def examine(self, size: int) -> None:
        """Count bytes, with a result that does not depend on how they are divided. Raises LimitError."""
        self._examined += size
        self.left = self.limit.units - (self._examined >> 10)
        self.spend(0)
