"""A transaction or a WATCH as one command, so that it can share a batch as SET does.

    RAFT.GROUP key shard group

``group`` is an encoded TXN or WATCH group (:mod:`raftkv.machine.batch`). Since it is a single command with a single reply,
nothing that forwards, splits or repeats a batch can take it apart. The proxy routes it by ``key``. ``shard`` is the one in
whose log the watched keys have their indexes, and is empty if there are none.

The reply is that of EXEC, or "index shard" for WATCH. It is never a redirect: where a command would be refused for its
slot, the reply is ALONE, and the client's node takes the general path, which follows moves and waits for locks.
"""

from __future__ import annotations

from typing import Final, Protocol

from raftkv.commands.args import syntax_error
from raftkv.commands.nested_groups import ALONE, GROUP
from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError, InvariantError
from raftkv.machine.batch import TXN, WATCH, Group, commands_in, encode_group, groups
from raftkv.machine.runner import reply_too_large
from raftkv.machine.sessions import MEDIUM_REPLY_BYTES
from raftkv.machine.shards.guard import runs_again
from raftkv.machine.shards.state import ShardState
from raftkv.machine.transactions import Host, run_transaction
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import Reply

_TOO_LARGE: Final = reply_too_large(MEDIUM_REPLY_BYTES).message


class Machine(Host, Protocol):
    """The parts of the state machine that a nested group uses."""

    shards: ShardState

    def watch(self, context: Context, keys: Argv) -> int | CommandError: ...


def nest(group: Group, key: bytes, shard: int | None) -> bytes:
    """Return the encoded command for a group."""
    return encode([GROUP, key, b"" if shard is None else b"%d" % shard, encode_group(group)], 2)


def as_sent(argv: Argv) -> list[Argv]:
    """Return the client's commands that a command stands for."""
    if argv[0] != GROUP:
        return [argv]
    group, commands = _decode(argv)
    return [[b"WATCH", *commands[0]]] if group.kind == WATCH else [[b"MULTI"], *commands, [b"EXEC"]]


def _decode(argv: Argv) -> tuple[Group, list[Argv]]:
    try:
        (group,) = groups(argv[3], 0)
        commands = commands_in(group)
    except (IndexError, ValueError, InvariantError):
        raise syntax_error() from None
    if not commands or group.kind not in {TXN, WATCH}:
        raise syntax_error()
    return group, commands


def run_nested(machine: Machine, context: Context, argv: Argv) -> Reply:
    """Apply RAFT.GROUP."""
    try:
        group, commands = _decode(argv)
    except CommandError as error:
        return error.with_traceback(None)
    shard, database = machine.shards.number, context.db_index
    if group.kind == WATCH:
        keys, locked = commands[0], machine.keyspace.locked_slots
        # The lock's transaction may have been acknowledged already, so its writes must not count as later changes.
        if locked and machine.keyspace.placement[database](keys[0]) in locked:
            return ALONE
        index = machine.watch(context, keys)
        return ALONE if isinstance(index, CommandError) else f"{index} {shard or 0}"
    if group.watches and argv[2] != b"%d" % (shard or 0):  # the indexes mean nothing in this log
        return ALONE
    # The proxy's session may be unable to keep a large reply. Only the general path then rolls the transaction back.
    reply = run_transaction(machine, context, group, commands, 0 if shard is None else MEDIUM_REPLY_BYTES)
    context.db_index = database
    return ALONE if isinstance(reply, CommandError) and (runs_again(reply) or _TOO_LARGE in reply.message) else reply
