"""The admission step: whether a client may run a command now, and with which rights.

:func:`admit` decides. It leaves the command as it is to run in ``ResolvedCommand.authorized``, which is all that a later
step may propose. Only the scripts of unrestricted users carry no rights, so that they enter the log without being parsed.

A fast path decides nothing itself. While :func:`allows_fast_path` holds and the node refuses nothing
(``Routing.slow_path_only``), only the ACL is left to check. Parsed commands then use :func:`admit_following`. A scan uses
``Rights.permit``, which is computed from the same rules, with :func:`admits_group` and :func:`attach_rights`.
"""

from __future__ import annotations

import hmac
from typing import Final

from raftkv.access.permissions import NEED_RIGHTS
from raftkv.access.scripts import (
    as_unrestricted,
    ask_for_reads,
    mark_proxied,
    script_wrapper,
    with_creator,
    wrap_script,
)
from raftkv.commands.args import parse_int
from raftkv.commands.cluster_wide import cluster_wide_handler, not_alone_error
from raftkv.commands.registry import Argv, Command, unknown_command_message
from raftkv.commands.scripts.evaluation import no_debugger_error
from raftkv.errors import BEHIND_REFUSAL, NOW_SHARDED, AuthError, BusyError, CommandError, RaftKVError, refused_retry
from raftkv.fast.plain import ScannedGroup
from raftkv.machine.batch import SESSION_ID_BYTES, WATCH, SessionRequest
from raftkv.machine.packed import key_positions
from raftkv.machine.sessions import SessionError
from raftkv.protocol.parser import parse_commands
from raftkv.server.access import session_signature
from raftkv.server.client_state import LINEARIZABLE, SESSION_RUN_WORDS, Client, PendingRequest, ResolvedCommand
from raftkv.server.commands.connection import leave_transaction, selects_branch
from raftkv.server.commands.database_names import is_unknown_name
from raftkv.server.commands.keyspace_settings import is_keyspace_wide
from raftkv.server.commands.memory_settings import is_shared
from raftkv.server.commands.topology import is_cluster_node
from raftkv.server.connections.host import ConnectionHost

ONCE: Final = "RAFT.ONCE"
KILLS: Final = frozenset({"SCRIPT KILL", "FUNCTION KILL"})
WATCH_BYTES: Final = 160
_ALLOWED_WHILE_SUBSCRIBED: Final = frozenset(
    f"{kind}{verb}SUBSCRIBE" for kind in ("", "P", "S") for verb in ("", "UN")
) | {"PING", "QUIT", "RESET"}
_TELL_OF_SHARDS: Final = frozenset({"RAFT.STATUS", "RAFT.SLOTS", "RAFT.KEYSPACE", "RESET"})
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
        if not _owns_session(client, argv[2]):
            raise AuthError("the session does not belong to this user: open a new one", code=SessionError.code)
    elif isinstance(resolved.wrapped, ResolvedCommand):
        authorize(node, client, resolved.wrapped)
    if client.in_subscribed_mode and command.full_name not in _ALLOWED_WHILE_SUBSCRIBED:
        raise CommandError(
            f"Can't execute '{command.full_name.lower()}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are "
            "allowed in this context"
        )
    if _has_missed_sharding(node, client) and not _may_miss_sharding(client, command):
        raise BusyError(NOW_SHARDED)
    if client.is_stopped and command.name not in _TELL_OF_SHARDS:
        raise BusyError(BEHIND_REFUSAL)
    if client.deselected:
        _check_deselected(node, client, resolved)
    if client.transaction is not None and ("no_multi" in command.flags or selects_branch(command, argv)):
        raise CommandError("Command not allowed inside a transaction")
    if client.transaction is not None and command.name == "SELECT" and is_unknown_name(node, argv[1]):
        raise CommandError("a transaction cannot create a database; select it once before MULTI")
    if client.transaction is not None and is_cluster_wide(node, client, command):
        is_proxied = client.standalone or client.whole_keyspace  # the proxy loads a script before the transaction
        if not (is_proxied and command.full_name == "SCRIPT LOAD"):
            raise not_alone_error(command)
    if command.group == "cluster" and (client.standalone or not is_cluster_node(node)):
        raise CommandError("This instance has cluster support disabled")
    if command.group == "sentinel" and node.machine.shards.number is not None:
        raise CommandError("a sharded cluster has no single master; use a Redis Cluster client or the proxy port")
    refusal = node.routing.refusal(command)
    if refusal is not None:
        raise refusal
    if command.group == "scripting" or client.script_debug:
        _check_debugging(client, resolved)
    if command.name == "WATCH":
        client.watch_bytes += sum(WATCH_BYTES + len(key) for key in argv[1:] if (client.db, key) not in client.watches)


def authorize(node: ConnectionHost, client: Client, resolved: ResolvedCommand) -> None:
    """Set ``resolved.authorized`` from the user's current permissions. Raises AuthError if they forbid the command.

    A command that has waited since its admission calls this again, because the permissions may have changed.
    """
    resolved.authorized = _authorized(node, client, resolved.command, resolved.argv)
    if resolved.command.name in {"HOOK.ADD", "RAFT.AS"}:
        resolved.authorized = with_creator(resolved.authorized, client.user, node.machine.cluster_version)
    if client.strict_scripts and not client.eventual:
        resolved.authorized = mark_proxied(resolved.authorized)
    if resolved.reports_reads:
        resolved.authorized = ask_for_reads(resolved.authorized, node.machine.cluster_version)


def _authorized(node: ConnectionHost, client: Client, command: Command, argv: Argv) -> Argv:
    node.access.check(client, command, argv)
    if "internal" in command.flags and not client.is_internal:
        raise CommandError(unknown_command_message(argv))
    if client.rights is not None:
        if argv[0].upper() in NEED_RIGHTS:
            return wrap_script(argv, client.rights, node.access.caller_name(client))
    elif command.group == "hooks" and node.machine.shards.number is None:  # shard 0 may be of another version
        return as_unrestricted(argv, node.machine.cluster_version)
    return argv


def take_transaction(node: ConnectionHost, client: Client) -> list[ResolvedCommand]:
    """End the open transaction, and return its commands, authorized again. Raises RaftKVError if it must not run."""
    queue, failed = client.transaction or [], client.transaction_failed
    leave_transaction(client)
    if failed:
        raise CommandError("Transaction discarded because of previous errors.", code="EXECABORT")
    for item in queue:
        authorize(node, client, item)
    return queue


def _check_debugging(client: Client, resolved: ResolvedCommand) -> None:
    """Reject EVAL while the client has turned on SCRIPT DEBUG, which raftkv does not support.

    Rejecting SCRIPT DEBUG itself is not enough: ``redis-cli --ldb`` ignores that error and sends the script anyway.
    A proxy checks each of its clients itself, because they share its connections.
    """
    if resolved.command.full_name == "SCRIPT DEBUG" and not client.is_relayed:
        client.script_debug = resolved.argv[2].upper() in {b"YES", b"SYNC"}
        client.refresh_dispatch()
    elif client.script_debug and _inner_command(resolved).name.startswith("EVAL"):
        raise no_debugger_error()


def _has_missed_sharding(node: ConnectionHost, client: Client) -> bool:
    return client.assumes_unsharded and node.machine.shards.number is not None


def _may_miss_sharding(client: Client, command: Command) -> bool:
    """A transaction with watched keys may go on, unless a command could take this shard's keys for all keys."""
    if not client.watches:
        return command.name in _TELL_OF_SHARDS
    return client.whole_keyspace or command.scope != "data" or command.name.encode() in key_positions()


def _inner_command(resolved: ResolvedCommand) -> Command:
    return resolved.wrapped.command if isinstance(resolved.wrapped, ResolvedCommand) else resolved.command


def _check_deselected(node: ConnectionHost, client: Client, resolved: ResolvedCommand) -> None:
    """Refuse a command that needs a database. A retry gets UNKNOWN, because its branch may have been merged."""
    if client.transaction_failed and ends_transaction(resolved) and _may_have_run(node, client, resolved):
        leave_transaction(client)
        raise refused_retry(client.no_database_error())
    if _inner_command(resolved).uses_database:
        error = client.no_database_error()
        raise refused_retry(error) if _may_have_run(node, client, resolved) else error


def _may_have_run(node: ConnectionHost, client: Client, resolved: ResolvedCommand) -> bool:
    if resolved.command.name == ONCE:
        return node.machine.idempotency.has_key(client.user, resolved.argv[1])
    return resolved.wrapped is not None and node.machine.sessions.may_have_run(parse_run(resolved.argv))


def parse_run(argv: Argv) -> SessionRequest:
    """Return the session and sequence numbers of RAFT.SESSION RUN. Raises CommandError."""
    try:
        identity = bytes.fromhex(argv[2].decode())
        if len(identity) == 2 * SESSION_ID_BYTES:  # with its signature
            identity = identity[:SESSION_ID_BYTES]
    except ValueError:
        identity = b""
    if len(identity) != SESSION_ID_BYTES:
        raise CommandError(f"session id must be {2 * SESSION_ID_BYTES} hex digits, as RAFT.SESSION OPEN returns")
    sequence = parse_int(argv[3], "session sequence must be a positive integer", low=1)
    acknowledged = parse_int(argv[4], "acknowledged sequence must be below the sequence", low=0, high=sequence - 1)
    return SessionRequest(identity, sequence, acknowledged)


def _owns_session(client: Client, session: bytes) -> bool:
    """Return whether a session id, as the client sent it, carries the signature of the client's restricted user."""
    identity, signed = session[: 2 * SESSION_ID_BYTES], session[2 * SESSION_ID_BYTES :]
    return hmac.compare_digest(signed, session_signature(client, identity))


# ---------------------------------------------------------------- fast paths
def allows_fast_path(node: ConnectionHost, client: Client) -> bool:
    """Return whether the client is in no mode in which :func:`admit` could refuse a command that its ACL allows."""
    return (
        client.authenticated
        and client.transaction is None
        and not (client.in_subscribed_mode or client.script_debug or client.deselected or client.is_stopped)
        and not _has_missed_sharding(node, client)
        and (node.access.up_to_date or (client.eventual and not node.access.lacks_users))
    )


def admit_following(node: ConnectionHost, client: Client, command: Command, argv: Argv) -> Argv | None:
    """Return a command as it is to run in a batch, or None if it must go through :func:`admit` by itself."""
    try:
        command.check_arity(argv)
        authorized = _authorized(node, client, command, argv)
    except RaftKVError:
        return None
    # The permit leaves scripts out if their user's rules are too long to repeat for a whole batch.
    return authorized if authorized is argv or argv[0].upper() in (client.socket_state.permit or ()) else None


def admits_group(client: Client, group: ScannedGroup) -> bool:
    """Return whether the client may send the MULTI, EXEC or session id around commands that have passed the scan."""
    source, _, _, name, session = group
    if client.rights is None:
        return True
    if name is None and not client.rights.allows_transactions:
        return False
    return session is None or _owns_session(client, parse_commands(source)[-1][2])


def attach_rights(node: ConnectionHost, client: Client, raw: bytes) -> bytes:
    """Return scanned commands with the current permissions of a restricted user attached to each bare script."""
    rights = client.rights
    if rights is None:
        return raw
    if client.script_wrapper is None or client.script_wrapper[0] is not rights:
        client.script_wrapper = rights, script_wrapper(rights, node.access.caller_name(client))
    return client.script_wrapper[1](raw)


def lacks_rights(request: PendingRequest) -> bool:
    """Return whether a request holds a command that would run Lua code without restriction.

    A request that is not parsed needs no check, because ``PendingPipeline`` wraps its scripts when it is created.
    """
    if request.group is not None and request.group.kind == WATCH:  # its words are keys
        return False
    return any(argv[0].upper() in NEED_RIGHTS for argv in request.parsed or ())


# ---------------------------------------------------------------- kinds of commands
def is_cluster_wide(node: ConnectionHost, client: Client, command: Command) -> bool:
    """Return whether the command must be ordered by shard 0. Eventual databases have their own scripts."""
    return cluster_wide_handler(command) is not None and node.catalog.enabled and not client.eventual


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
        if command.full_name in KILLS:  # catching up would wait for the script
            return False
        if command.full_name == "CONFIG SET":
            names = (name.decode(errors="replace") for name in resolved.argv[2::2])
            return any(is_shared(name) or is_keyspace_wide(name) for name in names)
        return command.full_name in _CLUSTER_WIDE_COMMANDS or _is_ordered(client, command)
    return ends_transaction(resolved) and any(
        _is_ordered(client, item.command) for item in (resolved, *client.transaction)
    )


def _is_ordered(client: Client, command: Command) -> bool:
    fresh = client.consistency is LINEARIZABLE or bool(client.watches)
    return not client.eventual and (command.write or (command.scope == "data" and fresh))
