"""Refuses the commands and values that are newer than a log entry. Every version but the latest has these rules."""

from __future__ import annotations

from typing import Any

from raftkv.commands import dump_restore, slots
from raftkv.commands.registry import Argv, Command, Context
from raftkv.errors import CommandError, LimitError
from raftkv.legacy import amends, replaces
from raftkv.machine import catalog
from raftkv.machine.shards import transfer
from raftkv.rules import Rule
from raftkv.store.keyspace import DATABASES
from raftkv.store.value_types.registry import value_type_of
from raftkv.versions import V10


@replaces(Command.is_unknown_in)
def _is_unknown_in(command: Command, version: int) -> bool:
    return command.version > version


@amends(slots.data_command)
def _data_command(newer: Rule, argv: Argv, version: int) -> Command | None:
    found: Command | None = newer(argv, version)
    if found is None:
        return None
    command = found.as_of(version)
    return None if command.is_unknown_in(version) or 0 < command.arity != len(argv) else command


@amends(dump_restore._decode)
def _decode(newer: Rule, ctx: Context, payload: bytes) -> Any:
    value_type = value_type_of(value := newer(ctx, payload))
    # Logs of older releases may restore a type in an entry below its ``restore_version``, if the keyspace may already
    # hold that type (see raftkv.legacy.version3.json).
    if ctx.version < value_type.restore_version and not ctx.keyspace.may_hold(value_type):
        raise CommandError("Bad data format")
    return value


@replaces(catalog._check_command)
def _check_command(command: Command, entry_version: int, version: int) -> None:
    if command.version > entry_version:
        raise LimitError(f"{command.full_name} needs cluster version {command.version}; upgrade the nodes of shard 0")
    if command.version > version:
        raise LimitError(
            f"{command.full_name} needs cluster version {command.version} on every shard; upgrade or start the "
            "nodes of the other shards"
        )


@replaces(transfer._check_content)
def _check_content(part: transfer._Part, values: list[Any], extensions: list[Any], version: int) -> None:
    needed = max((value_type_of(value).cluster_version_of(value) for value in values), default=version)
    if extensions or any(table.database >= DATABASES for table in part.tables):
        needed = max(needed, V10)
    if needed > version:
        raise CommandError(
            f"the keys need cluster version {needed}, and the target is at version {version}. Upgrade all its members, "
            "and raise their max_cluster_version if it is set"
        )
