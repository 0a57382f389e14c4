"""The commands that a node runs while it lacks its cluster's users, and so cannot tell what a client may do.

They change only the client's own connection, or tell probes, tools and cluster clients about the node's state.
"""

from __future__ import annotations

from typing import Final

from raftkv.commands.registry import Argv, Command

# If one of these failed just before the users arrived, the commands behind it would run with another meaning.
_CONNECTION: Final = frozenset(
    {"AUTH", "HELLO", "QUIT", "RESET", "SELECT", "READ", "RAFT.KEYSPACE", "MULTI", "EXEC", "DISCARD", "UNWATCH"}
    | {f"CLIENT {name}" for name in ("ID", "GETNAME", "SETNAME", "SETINFO", "REPLY")}
)
_STATUS: Final = frozenset(
    {"PING", "ECHO", "HEALTH", "INFO", "ROLE", "ACL WHOAMI"}
    | {f"RAFT.{name}" for name in ("STATUS", "MEMBERS", "NODES", "SLOTS", "AUTOPILOT STATUS", "ALARM LIST")}
)
_DISCOVERY_GROUPS: Final = frozenset({"cluster", "sentinel"})
_ADDRESS_SETTINGS: Final = frozenset({b"api-listen", b"listen", b"advertise", b"console", b"tls-clients"})
"""The settings from which the console of another member builds its link to this node."""


def runs_without_users(command: Command, argv: Argv, *, has_password: bool) -> bool:
    """Return whether the call may run. ``has_password`` is whether the client's user needs one on this node."""
    name = command.full_name
    if name == "CONFIG GET":
        return _ADDRESS_SETTINGS.issuperset(argv[2:])
    if name == "RAFT.SECRETS":  # a rotation covers empty nodes too
        return has_password
    if command.group in _DISCOVERY_GROUPS:
        return command.scope != "data"
    return name in _CONNECTION or name in _STATUS or name.partition(" ")[0] == "COMMAND"
