"""Errors called a limit's own units steps, and a script also paid for some JSON and search work of its hooks, and for
the size of a value of the wrong type.
"""

from collections.abc import Iterable

from raftkv.commands import costs
from raftkv.commands.registry import Context
from raftkv.commands.traits import Cost, ExecutedCommand
from raftkv.errors import CommandError, LimitError
from raftkv.legacy import amends, replaces
from raftkv.rules import Rule
from raftkv.work import Limit, WorkBudget


@replaces(Limit.error)
def _error(limit: Limit, _version: int) -> LimitError:
    return LimitError(limit.message.format(steps=limit.units, units=limit.units), code=limit.code)


def pass_on(ctx: Context, budgets: Iterable[WorkBudget]) -> None:
    """Add the JSON and search work of a nested command to that of the command that a script is running."""
    if ctx.work is not None:
        ctx.work += [work for work in budgets if work.limit in costs.DOCUMENT_LIMITS]


@replaces(costs.failed_steps)
def _failed_steps(cost: Cost, run: ExecutedCommand, _error: CommandError) -> int:
    return cost(run)


@amends(costs.counted_steps)
def _counted_steps(newer: Rule, ctx: Context, cost: Cost | None, budgets: list[WorkBudget]) -> int:
    if cost is not costs.DEFAULT_COST:
        pass_on(ctx, budgets)
    return int(newer(ctx, cost, budgets))
