"""Merges the changes of a branch into its parent, key by key.

All writes are worked out before the first is made, so an error leaves both databases as they are. As in Git, the branch
itself does not change, and its content becomes the base of the next merge.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

from raftkv.branches.base import SLOT_LISTS_BYTES
from raftkv.branches.changes import DELETED, WORK_MAX, Comparison
from raftkv.branches.table import Branch
from raftkv.commands.args import printable_arg
from raftkv.commands.held_values import held_bytes_max
from raftkv.commands.registry import Context
from raftkv.commands.write_sets import KeyWrite, write_all, write_steps
from raftkv.errors import CommandError, LimitError
from raftkv.rules import versioned
from raftkv.store.keyspace import Database
from raftkv.store.sizes import total_bytes
from raftkv.store.value_types.registry import value_type_of

BYTES_MAX: Final = 64 * 1024 * 1024
"""The most bytes that one merge writes and replaces. It affects how the log replays."""
PARTIAL_STEPS_MAX: Final = 50_000_000
"""The work that a partial merge may cause from cluster version 10: half of what a command's hooks may spend."""
_CONFLICTS_NAMED: Final = 10


class Strategy(Enum):
    """Which side wins a conflict."""

    OURS = auto()
    """The parent."""
    THEIRS = auto()
    """The branch."""


@dataclass(slots=True)
class Plan:
    """Everything that a merge will do."""

    keys: list[bytes] = field(default_factory=list)
    """The written keys of the branch that the merge covers, including those that need no write."""
    writes: list[KeyWrite] = field(default_factory=list)
    kinds: Counter[bytes] = field(default_factory=Counter)
    """The number of writes by kind of change."""
    conflicts: list[bytes] = field(default_factory=list)
    has_unread: bool = False
    """Whether the base of a conflict was too large to compare."""


def merge(ctx: Context, branch: Branch, strategy: Strategy | None, *, partial: bool) -> Plan:
    """Merge a branch, or with ``partial`` as much of it as one entry allows. Return what was done.

    Raises CommandError, with nothing changed.
    """
    header, base = branch
    plan = Plan() if base.count > WORK_MAX and not partial else _plan(ctx, branch, strategy, partial=partial)
    if len(plan.keys) < base.count and not partial:
        raise LimitError(
            f"{header} has too many changes for one atomic merge: it wrote {base.count} keys, and the limit is "
            f"{WORK_MAX} small keys or {_bytes_max(ctx) >> 20} MiB. Repeat BRANCH.MERGE with PARTIAL until nothing remains"
        )
    if plan.conflicts and strategy is None:
        raise _conflict_error(branch, plan)
    if plan.keys and ctx.in_transaction:
        ctx.hold_memory(SLOT_LISTS_BYTES)
    write_all(ctx, header.parent, plan.writes)
    for key in plan.keys:
        base.remove(key)
    if plan.keys:
        base.refreeze()
        if ctx.keyspace.copy_meter is not None and ctx.in_transaction:
            ctx.keyspace.copy_meter.merged(header.database)
    return plan


def _bytes_max(ctx: Context) -> int:
    """With tiering, the copies in a plan are memory that the data did not need before, and may exceed a small node's."""
    return min(BYTES_MAX, held_bytes_max(ctx) // 2 or BYTES_MAX)


@versioned
def _plan(ctx: Context, branch: Branch, strategy: Strategy | None, *, partial: bool) -> Plan:
    """Plan the merge of as many keys as the limits allow. The first key is always included, however large it is."""
    sides, plan = Comparison(ctx.keyspace, branch.header), Plan()
    work = size = steps = 0
    for key, kept in (row for _, rows in branch.base.by_slot() for row in rows):
        work += sides.work(key)
        if work > WORK_MAX and plan.keys:
            break
        change = sides.change(key, kept)
        if change is not None and (strategy is Strategy.THEIRS or not change.is_conflict):
            size += total_bytes(key, sides.branch.raw(key)) + total_bytes(key, sides.parent.raw(key))
            if size > _bytes_max(ctx) and plan.keys:
                break
            write = KeyWrite(key) if change.kind == DELETED else _copy_of(sides.branch, key)
            steps += write_steps(ctx, branch.header.parent, write) if partial else 0
            if steps > PARTIAL_STEPS_MAX and plan.keys:
                break
            plan.writes.append(write)
            plan.kinds[change.kind] += 1
        if change is not None and change.is_conflict:
            plan.conflicts.append(key)
            plan.has_unread |= kept is not None and kept.is_unread
        plan.keys.append(key)
    return plan


def _copy_of(database: Database, key: bytes) -> KeyWrite:
    value = database.without_expired_fields(database.raw(key))
    return KeyWrite(key, value_type_of(value).clone(value), database.expiries.get(key))


def _conflict_error(branch: Branch, plan: Plan) -> CommandError:
    keys = plan.conflicts
    names = ", ".join(f"'{printable_arg(key)}'" for key in keys[:_CONFLICTS_NAMED])
    if len(keys) > _CONFLICTS_NAMED:
        names += f" and {len(keys) - _CONFLICTS_NAMED} more"
    if plan.has_unread:
        names += " (a list, stream or time series that is too large to compare counts as changed)"
    return CommandError(
        f"{branch.header} and its parent have both changed {names}, so nothing was merged. BRANCH.DIFF shows the "
        "conflicts; merge with OURS to keep the parent's values, or THEIRS to take the branch's",
        code="CONFLICT",
    )
