"""``BRANCH.DROP IFUNCHANGED`` failed after any write, even one that left its key as it was."""

from __future__ import annotations

from raftkv.branches import commands
from raftkv.branches.table import Branch
from raftkv.commands.registry import Context
from raftkv.legacy import replaces


@replaces(commands._has_changes)
def _has_rows(_ctx: Context, branch: Branch) -> bool:
    return branch.base.count > 0
