"""Determines the cluster version that a command or a group requires before it may enter the log.

Each command declares its version (``version`` in :func:`raftkv.commands.registry.command`). A group kind or component
that is not listed here requires version 4.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from raftkv.commands.lock_scripts import runs_in_version_1
from raftkv.commands.registry import TABLE, Argv
from raftkv.errors import ProtocolError
from raftkv.machine.batch import ALARM, DIGEST, MODES, OPEN, ORDER, PLAIN, TICK, TXN, WAITING, WATCH, Group, commands_in
from raftkv.machine.parts import V3_PARTS
from raftkv.machine.quarantine import QUARANTINE
from raftkv.machine.receipts import RECEIPTS
from raftkv.protocol.parser import parse_commands
from raftkv.versions import V1, V2, V3, V4

GROUP_VERSIONS: Final = {
    **dict.fromkeys((PLAIN, TXN, OPEN, WATCH, TICK, DIGEST, ALARM), V1),
    MODES: V2,
    WAITING: V2,
    ORDER: V3,
}
"""The version that introduced each group kind."""


class Need(NamedTuple):
    """A required cluster version, and the name of the feature that requires it, for error messages."""

    version: int
    feature: str


NOTHING: Final = Need(V1, "")


def command_need(argv: Argv) -> Need:
    """Return the version that one command requires. An unknown command requires none: every version rejects it."""
    command = TABLE.get(argv[0].upper())
    if command is None or runs_in_version_1(argv):
        return NOTHING
    if len(argv) > 1:
        command = command.subcommands.get(argv[1].upper(), command)
    return Need(command.version, command.full_name)


def group_need(group: Group, commands: Sequence[Argv] = ()) -> Need:
    """Return the version that a group and its commands require. Pass ``commands`` to avoid parsing them again."""
    version = GROUP_VERSIONS.get(group.kind, V4)
    if group.kind in {PLAIN, TXN}:
        return max(map(command_need, commands or commands_in(group)), default=NOTHING)
    if group.kind == WAITING:
        return max(map(command_need, commands_in(group)[1:]), default=Need(version, "a blocking command"))
    if group.kind == ORDER:
        return _order_need(commands_in(group)[0])
    return Need(version, "an eventual database" if group.kind == MODES else "this request")


def _order_need(order: Argv) -> Need:
    if order[0] == QUARANTINE:
        return NOTHING  # sent only after an abort record, which no earlier release can apply either
    if order[0] not in V3_PARTS:
        return Need(V4, "this request")
    needs = [Need(V3, V3_PARTS[order[0]])]
    if order[0] == RECEIPTS:
        with suppress(ProtocolError):  # apply replies to malformed commands with an error
            needs += [need for need in map(command_need, parse_commands(order[-1])) if need.version > V3]
    return max(needs)
