"""WATCH and EXEC, which go through the Raft log.

Each handler returns either a reply, or :data:`PENDING` if a callback will reply later.
"""

from __future__ import annotations

from collections.abc import Awaitable, Iterator
from itertools import compress
from typing import Any, Final

from raftkv.commands.registry import Argv, Command
from raftkv.errors import CommandError, RaftKVError
from raftkv.fast import split_replies
from raftkv.fast.plain import READ
from raftkv.machine.batch import TXN, WATCH, Group, SessionRequest, WatchedKey
from raftkv.machine.results import REPLY_TOO_LARGE
from raftkv.machine.shards.guard import CrossSlotError, SlotError
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode, encode_command, encode_commands
from raftkv.protocol.replies import NIL_ARRAY, OK, Raw, Reply
from raftkv.protocol.sizes import payload_bytes
from raftkv.replicator import Applied
from raftkv.server.client_state import CHANNEL, SHARD, AtomicRead, ResolvedCommand
from raftkv.server.commands.transactions import exec_ as check_exec
from raftkv.server.commands.transactions import watch as check_watch
from raftkv.server.connections.admission import authorize, take_transaction
from raftkv.server.connections.connection import PENDING, Connection
from raftkv.server.connections.keys import slots_in
from raftkv.server.connections.single_slot import SlotFollower, submit_group
from raftkv.server.context import ServerContext
from raftkv.versions import LOGGED_PUBLISH

PUBLISHES: Final = {"PUBLISH": CHANNEL, "SPUBLISH": SHARD}
_WITHOUT_EFFECT: Final = frozenset({"UNWATCH", "PING", "ECHO", "TIME"})
"""The server commands that span shards, such as WAIT and PUBSUB, have none either."""
_OBJECTS_BYTES_MAX: Final = 256
"""Larger replies of server commands are encoded at once, since they take several times as much memory as objects."""


def watch(connection: Connection, resolved: ResolvedCommand) -> Reply:
    """Handle WATCH by writing the keys to the Raft log. The keys are watched from that log entry on."""
    client = connection.client
    if client.transaction is not None:
        return check_watch(connection.context, resolved.argv)
    keys = resolved.argv[1:]
    database = client.db

    def registered(index: int) -> Reply:
        for key in keys:
            client.watches.setdefault((database, key), index)
        return OK

    group = Group(WATCH, database, 1, encode_command(keys))
    submit_group(connection, group, [keys], connection.defer_reply(resolved, registered))
    return PENDING


def _read_atomically(connection: Connection, commands: list[Argv], done: Applied, *, is_all_data: bool) -> None:
    def on_read() -> None:
        if connection.cached_reads is not None:
            connection.cached_reads.renew()

    def start(finished: Applied) -> None:
        def read(replies: Any, error: RaftKVError | None) -> None:
            finished(replies, error or next((reply for reply in replies if isinstance(reply, SlotError)), None))

        client = connection.client
        request = AtomicRead(commands, client.db, read, on_read, client)
        if client.eventual:  # large replies may wait in a file, encoded for their client
            request.client, request.proto = client, client.proto
        if is_all_data:  # server commands run on completion, and must see the same state
            request.allow_giving_way(client, connection.output.max_reply_bytes)
        connection.dispatcher.send(READ, request)

    SlotFollower(connection, start, done, commands).run()


def check_repeatable(queue: list[ResolvedCommand], replicated: list[bool]) -> None:
    """Refuse a session's transaction if a retry would repeat the effect of a command that is not in its log entry."""
    for item, is_replicated in zip(queue, replicated, strict=True):
        name, routing = item.command.full_name, item.command.routing
        if not (is_replicated or name in _WITHOUT_EFFECT or (routing is not None and routing.spans_shards)):
            raise CommandError(f"a session's transaction cannot hold {name}; nothing was done. Send it on its own")


def exec_(connection: Connection, resolved: ResolvedCommand, run: SessionRequest | None = None) -> Reply:
    """Run the queued commands as one log entry, or as one read if none of them writes."""
    client = connection.client
    if client.transaction is None:
        return check_exec(connection.context, resolved.argv)
    watches = tuple(WatchedKey(database, key, index) for (database, key), index in client.watches.items())
    queue = take_transaction(connection.node, client)
    if not queue and not watches:
        return []
    commands = [item.command for item in queue]
    refusal = connection.node.routing.refusal(*commands)
    if refusal is not None and not is_completed_retry(connection, run):
        raise CommandError(f"Transaction discarded because of: {refusal}", code="EXECABORT")
    if spans_eventual_database(connection, queue):
        raise CommandError(
            "Transaction discarded because of: SELECT cannot switch to or from an eventual database in a transaction",
            code="EXECABORT",
        )
    # Apply checks this too, but sees neither shard channels nor read-only transactions.
    if (
        connection.node.machine.shards.number is not None
        and run is None
        and (not client.eventual or client.db in connection.node.machine.shards.directory.by_slot)
        and len(slots_in((item.argv for item in queue), connection.slot_of)) > 1
    ):
        raise CrossSlotError
    publishes = _publishes_in_the_log(connection, commands)
    replicated = [
        command.scope == "data" or command.name == "SELECT" or (publishes and command.name in PUBLISHES)
        for command in commands
    ]
    data = [item.authorized for item in compress(queue, replicated)]
    if run is not None:
        check_repeatable(queue, replicated)

    def merge(result: Any) -> Reply:
        if connection.node.account.monitors.clients:
            connection.node.account.monitors.finished(client, [item.argv for item in queue])
        if result is not NIL_ARRAY:
            connection.node.account.record_transaction(client, client.db, data)
        if run is not None:
            result = run_reply(connection, result)
            if any(command.scope != "data" for command in commands):
                result = _merge_stored(connection, queue, replicated, result)
        elif result is not NIL_ARRAY:
            result = merge_replies(connection, queue, replicated, iter(result))
        connection.node.account.count_errors_in_transaction(result)
        return result

    if connection.node.account.monitors.clients:
        connection.node.account.monitors.submitted(client, [item.argv for item in queue])
    done = connection.defer_reply(resolved, merge)
    reads_only = not (
        watches or run or publishes or any(command.write or command.name == "SELECT" for command in commands)
    )
    if reads_only:
        _read_atomically(connection, data, done, is_all_data=all(replicated))
    else:
        group = Group(TXN, client.db, len(data), encode_commands(data), watches, run)
        submit_group(connection, group, data, done)
    return PENDING


def _publishes_in_the_log(connection: Connection, commands: list[Command]) -> bool:
    """Return whether a transaction's PUBLISH commands go into the transaction's log entry. If so, every node delivers
    the messages when applying that entry, in commit order.

    The result is False if the transaction also subscribes or unsubscribes. Subscription commands run on the client's
    node after the entry is applied, so the PUBLISH commands must run there too, to stay in order.
    """
    names = {command.name for command in commands}
    return (
        not names.isdisjoint(PUBLISHES)
        and not any(name.endswith("SUBSCRIBE") for name in names)
        and not connection.client.eventual
        and connection.node.machine.cluster_version in LOGGED_PUBLISH
    )


def spans_eventual_database(connection: Connection, queue: list[ResolvedCommand]) -> bool:
    """Return whether a transaction spans an eventual database and another database, which cannot be atomic."""
    eventual = connection.node.eventual
    selected = [item.argv[1] for item in queue if item.command.name == "SELECT"]
    if eventual is None or not selected:
        return False
    return connection.client.db in eventual or any(item.isdigit() and int(item) in eventual for item in selected)


def merge_replies(
    connection: Connection, queue: list[ResolvedCommand], replicated: list[bool], results: Iterator[Reply]
) -> Reply:
    """Build the reply to EXEC, in queue order.

    ``results`` holds the replies of the commands marked in ``replicated``. The others are server commands, which are
    not replicated and are run now.
    """
    replies: list[Reply] = []
    room, has_published = connection.output.max_reply_bytes, False
    for item, is_data in zip(queue, replicated, strict=True):
        command, argv = item.command, item.argv
        if is_data:
            reply = next(results)
            if command.name == "SELECT" and reply in (OK, Raw(b"+OK\r\n")):
                connection.client.db, connection.client.deselected = int(argv[1]), ""
            elif command.name in PUBLISHES:
                connection.client.published_index = ReplyParser().feed(encode(reply, 2))[0]
                reply = connection.node.pubsub.receivers(PUBLISHES[command.name], argv[1])
        else:
            reply = _run_locally(connection, item)
            has_published |= command.name in PUBLISHES
            connection.confirm_if_muted(command, reply)
            if room < 0:  # sending the replies will disconnect the client
                reply = Raw(REPLY_TOO_LARGE)
            elif size := payload_bytes(reply):
                if isinstance(reply, list | dict) and size > _OBJECTS_BYTES_MAX:
                    size = len(reply := Raw(encode(reply, connection.client.proto)))
                room -= size
        replies.append(reply)
    if has_published:
        connection.node.relay.withhold_reply(connection.client)
    return replies


def _merge_stored(connection: Connection, queue: list[ResolvedCommand], replicated: list[bool], stored: Raw) -> Reply:
    """Like :func:`_merge`, for the encoded reply that a session has stored. That may also be nil or an error."""
    head, _, body = stored.partition(b"\r\n")
    if head != b"*%d" % sum(replicated):
        return stored
    return merge_replies(connection, queue, replicated, map(Raw, split_replies(body, [1] * sum(replicated)) or ()))


def _run_locally(connection: Connection, item: ResolvedCommand) -> Reply:
    command, argv = item.command, item.argv
    try:
        authorize(connection.node, connection.client, item)  # the permissions may have changed during replication
        context = ServerContext(connection.node, connection.client, may_block=False, in_transaction=True)
        reply = context.run(command, argv)
    except RaftKVError as error:
        return error
    except Exception as error:  # noqa: BLE001 -- the transaction is committed, and its other replies stand
        return connection.command_failed(error)
    if isinstance(reply, Awaitable):
        close = getattr(reply, "close", None) or getattr(reply, "cancel", None)
        if close is not None:
            close()
        return CommandError(f"'{command.full_name.lower()}' cannot run inside a transaction")
    return reply


# ---------------------------------------------------------------- sessions
def is_completed_retry(connection: Connection, run: SessionRequest | None) -> bool:
    """Return whether ``run`` is a retry of a write whose reply is already cached in its client session. A retry only
    fetches that reply, so it may run even when the disk is full.
    """
    return run is not None and connection.node.machine.sessions.has_reply(run)


def run_reply(connection: Connection, result: Any) -> Reply:
    """Return the reply to ``RAFT.SESSION RUN`` (a write deduplicated by a client session) in the connection's RESP
    version.

    On the leader, ``result`` is a pair of RESP2 and RESP3 encodings. A follower receives only the encoding that it
    needs.
    """
    return Raw(result[connection.client.proto - 2]) if isinstance(result, tuple) else result
