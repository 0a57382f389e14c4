"""``BRANCH.DROP IFUNCHANGED`` failed after any write, even one that left its key as it was. An undelivered
element was put back even if its branch had been dropped.
"""

from __future__ import annotations

from raftkv.branches import commands
from raftkv.branches.table import Branch
from raftkv.commands.registry import Context
from raftkv.legacy import replaces
from raftkv.machine.blocked_clients import BlockedClients
from raftkv.store.keyspace import Keyspace


@replaces(commands._has_changes)
def _has_rows(_ctx: Context, branch: Branch) -> bool:
    return branch.base.count > 0


@replaces(BlockedClients._forget_pops)
def _keep_pops(_clients: BlockedClients, _keyspace: Keyspace, _database: int) -> None:
    return None
