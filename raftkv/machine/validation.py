"""Checks what another node has forwarded, before it enters the log."""

from __future__ import annotations

from collections.abc import Mapping

from raftkv.commands.registry import Argv
from raftkv.errors import InvariantError
from raftkv.fast import scan
from raftkv.machine import alarms, blocked_clients, modes
from raftkv.machine.batch import ALARM, FORWARDED, MODES, ORDER, PLAIN, WAITING, WATCH, Group, commands_in
from raftkv.machine.components import Component, target_component


def validate_group(group: Group, components: Mapping[bytes, Component], database_count: int) -> list[Argv] | None:
    """Validate a group of commands, such as a pipeline or transaction, for a state machine with these ``components``.

    Return the parsed commands, or None if all are common commands that the fast path recognizes, since those need no
    further checks. Raise InvariantError if applying the group would halt every replica.
    """
    databases = (group.database, *(watched.database for watched in group.watches))
    if max(databases) >= database_count or group.kind == FORWARDED:  # only the leader creates FORWARDED groups
        msg = f"a group of kind {group.kind} for database {max(databases)}"
        raise InvariantError(msg)
    if group.kind == PLAIN and (group.run is None or group.is_session_pipeline):
        found = scan(group.data, len(group.data))
        if found is not None and found[0] == group.commands:
            return None
    commands = commands_in(group)
    if not commands and (group.run is not None or group.kind == WATCH):
        msg = f"a group of kind {group.kind} holds no command"
        raise InvariantError(msg)
    if group.kind == ALARM:
        alarms.command_of(commands)
    if group.kind == MODES:
        modes.check(commands, database_count)
    if group.kind == WAITING:
        blocked_clients.check(commands)
    if group.kind == ORDER:
        target_component(components, commands)
    return commands
