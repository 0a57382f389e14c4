"""``BRANCH.DROP IFUNCHANGED`` failed after any write, even one that left its key as it was. An undelivered
element was put back even if its branch had been dropped. A sharded cluster had no branches.
"""

from __future__ import annotations

from typing import Any

from raftkv.branches import commands
from raftkv.branches.table import Branch
from raftkv.commands import cluster_wide, keys
from raftkv.commands.registry import Argv, Context
from raftkv.errors import LimitError
from raftkv.legacy import amends, replaces
from raftkv.machine.blocked_clients import BlockedClients
from raftkv.rules import Rule
from raftkv.store.keyspace import Keyspace


@replaces(commands._has_changes)
def _has_rows(_ctx: Context, branch: Branch) -> bool:
    return branch.base.count > 0


@replaces(BlockedClients._forget_pops)
def _keep_pops(_clients: BlockedClients, _keyspace: Keyspace, _database: int) -> None:
    return None


@amends(commands._find_table)
def _refuse_on_shard(newer: Rule, ctx: Context) -> Any:
    if ctx.keyspace.slot_states is not None:
        raise LimitError("a sharded cluster has no branches, because a merge could not be atomic across shards")
    return newer(ctx)


@replaces(cluster_wide.changes_branches)
def _never(_command: object, _version: int) -> bool:
    return False


@replaces(commands._diff_options)
def _all_words(argv: Argv, _version: int) -> Argv:
    return argv[2:]


@replaces(commands._split_condition)
def _no_condition(_ctx: Context, argv: Argv) -> Argv:
    return argv


@replaces(keys._check_keeps_database)
def _allow(_ctx: Context) -> None:
    """A script could drop its own branch, and then wrote to the freed database."""
