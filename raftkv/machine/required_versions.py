"""Determines the cluster version that a request requires before it may enter the log.

Each command declares its version and that of its later options (``version`` and ``new_options`` in
:func:`raftkv.commands.registry.command`). A log entry consists of groups, such as a transaction or a control record
(:mod:`raftkv.machine.batch`), and each kind of group also has a version.
Kinds and control records that are not listed here require version 4.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from raftkv.access.scripts import unwrap_script
from raftkv.commands.registry import TABLE, Argv
from raftkv.commands.scripts.locks import runs_in_version_1
from raftkv.errors import ProtocolError
from raftkv.machine.batch import (
    ALARM,
    DIGEST,
    FENCE,
    IN_ORDER,
    MODES,
    OPEN,
    ORDER,
    PLAIN,
    TICK,
    TXN,
    WAITING,
    WATCH,
    Group,
    commands_in,
)
from raftkv.machine.blocked_clients import ASK, RECALL, TRY, lock_of
from raftkv.machine.catalog import CATALOG
from raftkv.machine.components import V3_COMPONENTS
from raftkv.machine.database_use import DATABASE_USE
from raftkv.machine.idempotency import RECEIPTS
from raftkv.machine.lineage import LINEAGE
from raftkv.machine.memory import MEMORY
from raftkv.machine.plugins import PLUGINS
from raftkv.machine.quarantine import QUARANTINE
from raftkv.machine.sessions import SENT, SESSIONS
from raftkv.machine.settings import SETTINGS
from raftkv.machine.shards.orders import SHARDS
from raftkv.machine.shards.placing import PLACEMENT
from raftkv.machine.shards.transaction_orders import TRANSACTIONS, limits_replies
from raftkv.protocol.parser import parse_commands
from raftkv.versions import V1, V2, V3, V4, V7, V8, V9, V10, V11

GROUP_VERSIONS: Final = {
    **dict.fromkeys((PLAIN, TXN, OPEN, WATCH, TICK, DIGEST, ALARM), V1),
    MODES: V2,
    WAITING: V2,
    ORDER: V3,
    FENCE: V11,
}
"""The version that introduced each group kind."""


class VersionRequirement(NamedTuple):
    """A required cluster version, and the name of the feature that requires it, for error messages."""

    version: int
    feature: str


NO_REQUIREMENT: Final = VersionRequirement(V1, "")
TIERING: Final = VersionRequirement(V8, "maxmemory-policy tier")
_POLICIES: Final = {b"tier": TIERING, b"allkeys-learned": VersionRequirement(V9, "maxmemory-policy allkeys-learned")}
"""The memory policies that some releases with ``maxmemory`` cannot parse."""
_PROXY_SESSIONS: Final = VersionRequirement(V10, "a session of the proxy")
_COMPONENTS: Final = {
    **dict.fromkeys((SHARDS, CATALOG), VersionRequirement(V7, "sharding")),
    SESSIONS: _PROXY_SESSIONS,
    TRANSACTIONS: VersionRequirement(V10, "a transaction across slots"),
    PLACEMENT: VersionRequirement(V11, "a placement rule"),
    LINEAGE: VersionRequirement(V11, "a timeline"),
    SETTINGS: VersionRequirement(V11, "a setting of the whole keyspace"),
    PLUGINS: VersionRequirement(V9, "a plugin"),
    DATABASE_USE: VersionRequirement(V10, "more than 16 databases, or a claim of one"),
}


def command_requirement(argv: Argv) -> VersionRequirement:
    """Return the version that one command requires. An unknown command requires none: every version rejects it."""
    command = TABLE.get(argv[0].upper())
    if command is None or runs_in_version_1(argv):
        return NO_REQUIREMENT
    if (wrapped := unwrap_script(argv)) is not argv:
        return max(VersionRequirement(command.version, command.full_name), command_requirement(wrapped))
    if len(argv) > 1:
        command = command.subcommands.get(argv[1].upper(), command)
    new = command.new_options
    if new is not None and (option := new.used_by(argv)) is not None:
        return VersionRequirement(new.version, f"{command.full_name} {option.decode()}")
    return VersionRequirement(command.version, command.full_name)


def group_requirement(group: Group, commands: Sequence[Argv] = ()) -> VersionRequirement:
    """Return the cluster version needed to log ``group``, which is one part of a log entry, such as a transaction.

    If the group's commands are already parsed, pass them as ``commands`` to avoid parsing them again.
    """
    version = GROUP_VERSIONS.get(group.kind, V4)
    if group.is_session_pipeline:
        return VersionRequirement(V11, "an ordered pipeline") if IN_ORDER in group.numbers else _PROXY_SESSIONS
    if group.kind in {PLAIN, TXN}:
        return max(map(command_requirement, commands or commands_in(group)), default=NO_REQUIREMENT)
    if group.kind == WAITING:
        head, *rest = commands_in(group)
        needs = [*map(command_requirement, rest)]
        if head[0] in {TRY, RECALL}:
            needs.append(VersionRequirement(V10, "a batch of blocking commands"))
        elif head[0] == ASK and lock_of(head[2:]) is not None:
            needs.append(VersionRequirement(V11, "a blocking pop with keys in several slots"))
        return max(needs, default=VersionRequirement(version, "a blocking command"))
    if group.kind == ORDER:
        return _control_requirement(commands_in(group)[0])
    return VersionRequirement(version, "an eventual database" if group.kind == MODES else "this request")


def _control_requirement(order: Argv) -> VersionRequirement:
    if order[0] == QUARANTINE:
        return NO_REQUIREMENT  # sent only after an abort record, which no earlier release can apply either
    if order[:2] == [SESSIONS, SENT] or (order[0] == TRANSACTIONS and limits_replies(order[1:])):
        return VersionRequirement(V11, "a limit on kept replies")
    if order[0] in _COMPONENTS:
        return _COMPONENTS[order[0]]
    if order[:2] == [MEMORY, b"SET"]:
        policy = dict(zip(order[2::2], order[3::2], strict=False)).get(b"maxmemory_policy", b"")
        if policy in _POLICIES:
            return _POLICIES[policy]
        if policy.startswith(b"function:"):
            return VersionRequirement(V11, "an eviction function")
    if order[0] not in V3_COMPONENTS:
        return VersionRequirement(V4, "this request")
    own, inner = VersionRequirement(V3, V3_COMPONENTS[order[0]]), NO_REQUIREMENT
    if order[0] == RECEIPTS:
        with suppress(ProtocolError):  # apply replies to malformed commands with an error
            inner = max(map(command_requirement, parse_commands(order[-1])), default=inner)
    return max(own, inner, key=lambda need: need.version)  # a tie names the record, not its command
