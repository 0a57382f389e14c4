"""Branches, which took the expiry of a key or field for a write."""

from __future__ import annotations

from typing import Any

from raftkv.branches import base, commands, creation, fingerprints, merge
from raftkv.branches.fingerprints import KeptFingerprint
from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError
from raftkv.legacy import amends, replaces
from raftkv.protocol.replies import Reply
from raftkv.rules import Rule
from raftkv.store.expiring_hash import ExpiringHash
from raftkv.store.keyspace import Keyspace
from raftkv.store.value_types.expiring_hashes import EXPIRING_HASH


@replaces(base._changes_base_too, KeptFingerprint.is_outlived)
def _never(*_args: object) -> bool:
    return False


@replaces(base._is_absent)
def _is_absent(_keyspace: Keyspace, kept: KeptFingerprint | None) -> bool:
    return kept is None


@replaces(fingerprints._pack_hash)
def _pack_with_expired_fields(_keyspace: Keyspace, value: ExpiringHash) -> bytes:
    return EXPIRING_HASH.pack(value)


@amends(merge._plan)
def _plan_without_step_limit(newer: Rule, *args: object, **_options: bool) -> Any:
    return newer(*args, partial=False)


@amends(creation._highest_unused)
def _highest_unused(newer: Rule, ctx: Context, below: int) -> Any:
    try:
        return newer(ctx, below)
    except CommandError:
        raise CommandError(
            "no database is free for another branch; remove a branch with BRANCH.DROP, or empty a database"
        ) from None


@amends(commands.drop)
def _drop(newer: Rule, ctx: Context, argv: Argv) -> Reply:
    if len(argv) > 2:
        raise CommandError("wrong number of arguments for 'branch.drop' command")
    return newer(ctx, argv)
