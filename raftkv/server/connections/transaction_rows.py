"""Lets the transactions and WATCH commands of idle clients join shared batches, on a node and through the proxy.

A packet that is one WATCH, or one whole transaction of common commands, becomes a row of one RAFT.GROUP
(:mod:`raftkv.machine.nested_groups`). If the row is not run, the client's commands go back to its connection, which
dispatches them one by one. On a shard, the keys must be in one slot. The proxy port passes a transaction with other keys
straight to the coordinator, and uses a batch of that one row only to reply.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping
from functools import partial
from operator import itemgetter
from typing import Final

from raftkv.commands.nested_groups import ALONE, GROUP
from raftkv.commands.registry import TABLE
from raftkv.errors import RaftKVError
from raftkv.fast import describe_commands, parse, scan_groups
from raftkv.fast.plain import BATCH_BYTES, BATCH_COMMANDS, WRITE, ClientSocket, CommandBatch
from raftkv.machine.batch import TXN, WATCH, new_group
from raftkv.machine.nested_groups import nest
from raftkv.machine.packed import key_positions
from raftkv.machine.results import DeferredResult, EncodedReplies, RowResults
from raftkv.protocol.encoder import encode
from raftkv.protocol.parser import parse_commands
from raftkv.protocol.replies import Raw
from raftkv.server.client_state import (
    LINEARIZABLE,
    SMALL_BYTES,
    SOCKET_BYTES,
    Client,
    NestedInput,
    SharedBatch,
    may_hold_errors,
)
from raftkv.server.connections.across_slots import transact, watches_of
from raftkv.server.connections.admission import WATCH_BYTES
from raftkv.server.connections.connection import Connection
from raftkv.server.connections.host import ConnectionHost
from raftkv.server.connections.state import FAST
from raftkv.server.telemetry import contain

_START: Final = re.compile(rb"\*\d\d?\r\n\$5\r\n(?:(multi)|watch)\r", re.IGNORECASE)
_NOT_RUN: Final = (encode(ALONE, 2), b"-NOPERM ", b"-NOSPACE ")
"""The errors are those of a shard that does not admit RAFT.GROUP. It may still admit the commands themselves."""
_WATCHED_KEY: Final = itemgetter(1)
_MULTI, _EXEC, _WATCH = TABLE[b"MULTI"], TABLE[b"EXEC"], TABLE[b"WATCH"]


class TransactionRows:
    """Turns input into rows."""

    def __init__(self, node: ConnectionHost) -> None:
        self._node = node
        self._table = {name: row for name, row in node.routing.table.items() if row[0] in key_positions()}

    def take(
        self, inputs: list[tuple[int, bytes | None]], states: Mapping[int, ClientSocket], batches: list[CommandBatch]
    ) -> list[tuple[int, bytes | None]]:
        """Add those ``inputs``, as (socket, data), that can be rows to ``batches``. Return the others."""
        others: list[tuple[int, bytes | None]] = []
        for socket, data in inputs:
            start = data and _START.match(data)
            if start and self._are_allowed and (state := states.get(socket)) and _is_idle(state.owner):
                take = self._take_transaction if start[1] else self._take_watch
                if take(state.owner, start.string, batches):
                    continue
            others.append((socket, data))
        return others

    def _take_watch(self, connection: Connection, data: bytes, batches: list[CommandBatch]) -> bool:
        node, client = self._node, connection.client
        commands, end = parse(data, 0, 1, len(data), node.settings.proto_max_bulk_len)
        if end < len(data) or end > SMALL_BYTES or client.consistency is not LINEARIZABLE:
            return False
        keys = commands[0][1:]
        if not keys or (len(keys) > 1 and self._is_shard and len({*map(connection.slot_of, keys)}) > 1):
            return False
        row = nest(new_group((WATCH, client.db, 1, encode(keys, 2), (), None, ())), keys[0], None)
        _add_row(batches, connection, NestedInput(data, 0, keys, node.clock.monotonic()), row)
        return True

    def _take_transaction(self, connection: Connection, data: bytes, batches: list[CommandBatch]) -> bool:
        node, client = self._node, connection.client
        found = scan_groups(data, node.settings.proto_max_bulk_len, None, self._table)
        if found is None or len(found) > 1 or found[0][4] is not None:
            return False
        _, raw, count, _, _ = found[0]
        sent = NestedInput(data, count, [], node.clock.monotonic())
        watches = watches_of(node, client) if client.watches else ()
        key = self._key_of_slot(client, raw, count) if self._is_shard else b""
        shard, *other_shards = {shard for shard, _ in watches} or (None,)
        if key is not None and not other_shards:
            group = new_group((TXN, client.db, count, raw, tuple(map(_WATCHED_KEY, watches)), None, ()))
            _add_row(batches, connection, sent, nest(group, key, shard))
        elif connection.writer is node.forwarder:  # only the proxy port takes several slots
            return False
        else:
            commands = parse_commands(raw)
            node.account.record_transaction(client, client.db, commands)
            alone: list[CommandBatch] = []
            _add_row(alone, connection, sent, encode([GROUP], 2))
            batch = BatchWithGroups(alone[0], node.settings.client_output_buffer_limit, node.metrics)
            pending = transact(
                node,
                client.user,
                client.db,
                client.proto,
                commands,
                branch=client.branch,
                is_multi=True,
                watches=watches,
            )
            pending.add_done_callback(partial(_coordinated, connection, batch))
        return True

    @property
    def _are_allowed(self) -> bool:
        """The disk tier does not look into RAFT.GROUP for the values to fetch ahead."""
        machine, monitors = self._node.machine, self._node.account.monitors
        return not (machine.spills or monitors.clients or TABLE[GROUP].is_unknown_in(machine.cluster_version))

    @property
    def _is_shard(self) -> bool:
        return self._node.machine.shards.number is not None

    def _key_of_slot(self, client: Client, raw: bytes, count: int) -> bytes | None:
        """Return a key of a transaction, if all of them and the watched keys are in one slot."""
        placement, positions = self._node.machine.keyspace.placement, key_positions()
        found = describe_commands(raw, count, positions, placement.prefixes_in(client.db))
        if found is None or found[0] != found[0][:2] * count:
            return None
        slot = int.from_bytes(found[0][:2], "little")
        if any(db != client.db or placement[db](key) != slot for db, key in client.watches):
            return None
        first = parse(raw, 0, 1, len(raw), len(raw))[0][0]
        return first[positions[first[0].upper()] & 0xFF]


def _is_idle(connection: Connection) -> bool:
    """Return whether the connection may start a row, which is admitted without a look at its commands."""
    client = connection.client
    return (
        connection.state is FAST
        and not (connection.replies or client.socket_state.in_flight or client.eventual or client.is_relayed)
        and client.rights is None
        # Otherwise the connection has to count the memory of the watched keys, or to change its read path.
        and (not client.watches or (client.watch_bytes <= SMALL_BYTES and client.consistency is LINEARIZABLE))
        and all(client.watches.values())  # the proxy has no index for those that an upstream connection holds
    )


def _add_row(batches: list[CommandBatch], connection: Connection, sent: NestedInput, row: bytes) -> None:
    client, node = connection.client, connection.node
    state, client.nested = client.socket_state, sent
    state.in_flight, state.last_interaction, state.last_command = True, node.now, "WATCH" if sent.watched else "EXEC"
    state.commands += 1 if sent.watched else sent.count + 2
    node.metrics.bytes_in += len(sent.data) - len(row)  # the batch counts the row as received
    lane = state.lane or connection.reader.lane(client.db, client.proto) or (client.db, client.proto)
    room = BATCH_BYTES - len(row)
    for batch in reversed(batches):
        if (
            batch[0] is lane
            and batch[4] == WRITE
            and sum(map(len, batch[2])) <= room
            and sum(batch[3]) < BATCH_COMMANDS
        ):
            break
    else:
        batches.append(batch := (lane, [], [], [], WRITE, {}))
    _, states, rows, sizes, _, counts = batch
    states.append(state)
    rows.append(row)
    sizes.append(1)
    counts[GROUP] = counts.get(GROUP, 0) + 1


def _coordinated(connection: Connection, batch: BatchWithGroups, pending: asyncio.Future[bytes]) -> None:
    if pending.cancelled():  # the node is stopping
        return
    with contain("reply", connection.close):
        try:
            reply = pending.result()
        except RaftKVError as error:
            reply = encode(error, 2)
        if len(reply) > SOCKET_BYTES:
            connection.node.clients.spool.protect(connection)
        batch.complete_raw(reply)


class BatchWithGroups(SharedBatch):
    """A shared batch in which some rows are a RAFT.GROUP."""

    __slots__ = ()

    def complete(self, results: RowResults) -> None:
        results = [*results]
        for at, (state, result) in enumerate(zip(self.socket_states, results, strict=False)):
            if state.owner.client.nested is not None and type(result) is not DeferredResult:
                try:
                    results[at] = _for_client(state.owner, self.database, result)
                except Exception as error:  # noqa: BLE001 -- the other clients get their replies
                    results[at] = b""
                    state.owner.abandon("reply", error)
        super().complete(results)


def _for_client(connection: Connection, database: int, result: bytes | EncodedReplies) -> bytes | EncodedReplies:
    """End a client's transaction or WATCH, and return the replies to its commands, given that to RAFT.GROUP."""
    client, node = connection.client, connection.node
    sent, client.nested = client.nested, None
    assert sent is not None
    reply = result if isinstance(result, bytes) else result.replies
    if reply.startswith(_NOT_RUN) or (reply.startswith(b"-ERR ") and GROUP in reply):  # the shard may be too old
        connection.put_back(parse_commands(sent.data))
        connection.wait_for_batch()
        return b""
    command = _WATCH if sent.watched else _EXEC
    node.metrics.stat(command).observe_many(1, node.clock.monotonic() - sent.started)
    if not sent.watched:
        node.metrics.stat(_MULTI).observe_many(1, 0.0)
        client.unwatch()
        if may_hold_errors(reply):
            node.account.count_errors_in_transaction(Raw(reply))
        head = b"+OK\r\n" + b"+QUEUED\r\n" * sent.count
    elif reply.startswith(b"+"):
        index, shard = map(int, reply[1:].split())
        for key in sent.watched:
            if (name := (database, key)) not in client.watches:
                client.watches[name], client.watch_shards[name] = index, shard
                client.watch_bytes += WATCH_BYTES + len(key)
        return b"+OK\r\n"
    else:
        head = b""
    if isinstance(result, bytes):
        return head + result
    errors = [([command.name.encode()], error) for _, error in result.errors]
    return EncodedReplies(reply and head + reply, len(head) + result.size, result.misses, errors)
