"""The admission check shared by all entry points: whether a client may run a command now."""

from __future__ import annotations

import hmac
from typing import Final

from raftkv.access.permissions import NEED_RIGHTS, Rights
from raftkv.commands.cluster_wide import not_alone_error
from raftkv.commands.registry import Argv, Command
from raftkv.errors import AuthError, CommandError
from raftkv.machine.batch import SESSION_ID_BYTES
from raftkv.machine.sessions import SessionError
from raftkv.server.access import session_signature
from raftkv.server.client_state import LINEARIZABLE, SESSION_RUN_WORDS, Client, ResolvedCommand
from raftkv.server.commands.connection import selects_branch
from raftkv.server.commands.memory_settings import is_shared
from raftkv.server.commands.topology import is_cluster_node
from raftkv.server.connections.authorization import authorize
from raftkv.server.connections.cluster_wide import is_cluster_wide
from raftkv.server.connections.host import ConnectionHost
from raftkv.server.connections.once import ONCE

_ALLOWED_WHILE_SUBSCRIBED: Final = frozenset(
    f"{kind}{verb}SUBSCRIBE" for kind in ("", "P", "S") for verb in ("", "UN")
) | {"PING", "QUIT", "RESET"}
_CLUSTER_WIDE_COMMANDS: Final = frozenset(
    {
        "ACL SETUSER",
        "ACL DELUSER",
        "ACL LOAD",
        "RAFT.ADD",
        "RAFT.REMOVE",
        "RAFT.PROMOTE",
        "RAFT.AUTOPILOT MEMBERS",
        "RAFT.AUTOPILOT OFF",
        "RAFT.AUTOPILOT RESTART",
        "RAFT.TRANSFER",
        "RAFT.ALARM CLEAR",
    }
)


def admit(node: ConnectionHost, client: Client, resolved: ResolvedCommand) -> None:
    """Raise a RaftKVError if the client may not run the command now."""
    command, argv = resolved.command, resolved.argv
    authorize(node, client, resolved)
    if client.rights is not None and resolved.wrapped is not None:
        authorize(node, client, resolved.unwrap())
        if not owns_session(client, argv[2]):
            raise AuthError("the session does not belong to this user: open a new one", code=SessionError.code)
    elif isinstance(resolved.wrapped, ResolvedCommand):
        authorize(node, client, resolved.wrapped)
    if client.in_subscribed_mode and command.full_name not in _ALLOWED_WHILE_SUBSCRIBED:
        raise CommandError(
            f"Can't execute '{command.full_name.lower()}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are "
            "allowed in this context"
        )
    if client.deselected and _uses_selected_database(resolved):
        raise CommandError(f"{client.deselected}, so this connection has no database; choose one with SELECT")
    if client.transaction is not None and ("no_multi" in command.flags or selects_branch(command, argv)):
        raise CommandError("Command not allowed inside a transaction")
    if client.transaction is not None and is_cluster_wide(node, client, command):
        raise not_alone_error(command)
    if command.group == "cluster" and (client.standalone or not is_cluster_node(node)):
        raise CommandError("This instance has cluster support disabled")
    if command.group == "sentinel" and node.machine.shards.number is not None:
        raise CommandError("a sharded cluster has no single master; use a Redis Cluster client or the proxy port")
    refusal = node.routing.refusal(command)
    if refusal is not None:
        raise refusal


def _uses_selected_database(resolved: ResolvedCommand) -> bool:
    command = resolved.wrapped.command if isinstance(resolved.wrapped, ResolvedCommand) else resolved.command
    if command.group == "branches":  # their names are global
        return command.name == "BRANCH.CREATE"
    return command.scope == "data" or command.name == "MIGRATE"


def owns_session(client: Client, session: bytes) -> bool:
    """Return whether a session id, as the client sent it, carries the signature of the client's restricted user."""
    identity, signed = session[: 2 * SESSION_ID_BYTES], session[2 * SESSION_ID_BYTES :]
    return hmac.compare_digest(signed, session_signature(client, identity))


def is_batchable(rights: Rights, command: Command, argv: Argv) -> bool:
    """Return whether a command that reads or writes keys can join a batch: its arity is valid and the ACL
    ``rights`` permit it.

    The batch must attach the user's permissions to each script, so a script may join only if the permit lists it.
    """
    try:
        command.check_arity(argv)
        name = argv[0].upper()
        return (name not in NEED_RIGHTS or name in rights.permit) and rights.refusal(command, argv) is None
    except CommandError:
        return False


def ends_transaction(resolved: ResolvedCommand) -> bool:
    """Return whether the command executes a MULTI queue: EXEC, an EXEC wrapped in RAFT.SESSION RUN, or RAFT.ONCE."""
    if resolved.wrapped is not None:
        return resolved.argv[SESSION_RUN_WORDS].upper() == b"EXEC"
    return resolved.command.name in {"EXEC", ONCE}


def needs_leader(node: ConnectionHost, client: Client, resolved: ResolvedCommand) -> bool:
    """Return whether the command cannot complete without a leader.

    Before running such a command, this node can afford to fetch the latest ACL from the leader. That costs no
    availability, because the command needs the leader anyway.
    """
    if not client.authenticated:
        return False
    if node.access.is_withheld(client, resolved.command, resolved.argv):
        return True
    if client.transaction is None:
        command = resolved.command
        if command.full_name == "CONFIG SET":
            return any(is_shared(name.decode(errors="replace")) for name in resolved.argv[2::2])
        return command.full_name in _CLUSTER_WIDE_COMMANDS or _is_ordered(client, command)
    return ends_transaction(resolved) and any(
        _is_ordered(client, item.command) for item in (resolved, *client.transaction)
    )


def _is_ordered(client: Client, command: Command) -> bool:
    fresh = client.consistency is LINEARIZABLE or bool(client.watches)
    return not client.eventual and (command.write or (command.scope == "data" and fresh))
