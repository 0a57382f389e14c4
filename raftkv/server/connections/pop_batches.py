"""Forms pop batches (:mod:`raftkv.server.blocking.pop_batch`) from the input of connections.

A command that has to wait costs one more log entry if it is tried in a batch first. So a connection joins batches only
while its blocking commands find data at once (``pops_at_once``), or at first on a busy node. A command with hooks never
does, since they would see both attempts.

As in a shared batch, a client has nothing else in flight, and its later input waits for the row's replies.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from operator import attrgetter
from typing import Final, TypeAlias

from raftkv.access.permissions import Rights
from raftkv.commands.registry import Argv
from raftkv.errors import CommandError, RaftKVError
from raftkv.fast import ClientSocket, parse
from raftkv.fast.plain import BATCH_BYTES, BATCH_COMMANDS, WRITE, Lane
from raftkv.hooks.table import HookTable
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.parser import parse_commands
from raftkv.server.blocking import PopBatch, Row
from raftkv.server.client_state import SOCKET_BYTES, Client, SharedBatch
from raftkv.server.connections.admission import admit_following
from raftkv.server.connections.blocking import close_if_disconnected, has_hung_up
from raftkv.server.connections.connection import Connection
from raftkv.server.connections.host import ConnectionHost
from raftkv.server.telemetry import containment

ROW_COMMANDS_MAX: Final = 256
"""The limit of a row. What follows a command that has to wait is logged again, so rows must not be long."""
KNOWN_ROWS_MAX: Final = 1024
KNOWN_ROW_BYTES_MAX: Final = 256
"""The limits of the inputs that are remembered, because a worker sends the same bytes again and again."""
BUSY_INPUTS: Final = 8
"""Among this many inputs, even a connection's first pop may join a batch. Alone, it would cost several times as much."""
_SOCKET: Final = attrgetter("socket")
_IS_CLOSING: Final = attrgetter("owner.client.closing")

NamedRow: TypeAlias = tuple[Row, tuple[bytes, ...]]
"""A row and the names of its commands."""


class PopBatcher:
    """Gathers rows until the next log entry is made, because each batch has a fixed cost on every replica."""

    def __init__(self, node: ConnectionHost) -> None:
        self._node = node
        self._known: dict[tuple[bytes, Rights | None], NamedRow] = {}
        self._gathered: defaultdict[tuple[Lane, NamedRow], list[ClientSocket]] = defaultdict(list)

    def take(
        self, inputs: list[tuple[int, bytes | None]], socket_states: Mapping[int, ClientSocket]
    ) -> list[tuple[int, bytes | None]]:
        """Take those ``inputs``, as (socket, data), that are one whole row from an idle connection. Return the others."""
        known, gathered, now = self._known, self._gathered, self._node.now
        was_empty = not gathered
        if known and HookTable.find(self._node.machine.keyspace) is not None:
            known.clear()
        is_busy = len(inputs) >= BUSY_INPUTS and bool(known)
        others: list[tuple[int, bytes | None]] = []
        for socket, data in inputs:
            state = socket_states.get(socket)
            if is_busy and data and state and self._is_new_worker(state.owner, data):
                state.owner.pops_at_once = True
            if data and state and state.owner.pops_at_once and (lane := state.lane) and not state.in_flight:
                client = state.owner.client
                named = known.get((data, client.rights)) or self._parse(data, client)
                if named is not None and not client.eventual:
                    state.in_flight, state.last_command, state.last_interaction = True, named[1][-1], now
                    state.commands += len(named[1])
                    gathered[lane, named].append(state)
                    continue
            others.append((socket, data))
        if was_empty and gathered:
            self._node.forwarder.before_entry(self._submit)
        return others

    def _is_new_worker(self, connection: Connection, data: bytes) -> bool:
        """Return whether ``data`` is a connection's first blocking command, and one with which others have found data."""
        is_first = connection.pops_at_once is None and not connection.client.is_relayed  # a batch has no receipts
        return is_first and len(data) <= KNOWN_ROW_BYTES_MAX and (data, connection.client.rights) in self._known

    def _parse(self, data: bytes, client: Client) -> NamedRow | None:
        commands, end = parse(data, 0, ROW_COMMANDS_MAX, len(data), self._node.settings.proto_max_bulk_len)
        size, timeout_ms = _leading_row(self._node, client, commands) if end == len(data) else (0, 0)
        if not size or size < len(commands):
            return None
        named = Row(data, size, timeout_ms), tuple([argv[0] for argv in commands])
        if len(data) <= KNOWN_ROW_BYTES_MAX:
            if len(self._known) >= KNOWN_ROWS_MAX:
                self._known.clear()
            self._known[data, client.rights] = named
        return named

    def _submit(self) -> None:
        """Submit the gathered rows, in batches within the limits of a shared batch."""
        gathered, self._gathered = self._gathered, defaultdict(list)
        batches: dict[Lane, tuple[list[tuple[NamedRow, list[ClientSocket]]], int, int]] = {}
        for (lane, named), states in gathered.items():
            raw, size, _ = named[0]
            step = BATCH_COMMANDS // size
            for at in range(0, len(states), step):
                some = states[at : at + step]
                rows, commands, total_bytes = batches.get(lane) or ([], 0, 0)
                if rows and (commands + size * len(some) > BATCH_COMMANDS or total_bytes + len(raw) > BATCH_BYTES):
                    _submit_batch(self._node, lane, rows)
                    rows, commands, total_bytes = [], 0, 0
                rows.append((named, some))
                batches[lane] = rows, commands + size * len(some), total_bytes + len(raw)
        for lane, (rows, _, _) in batches.items():
            _submit_batch(self._node, lane, rows)


def row_at(connection: Connection, commands: list[Argv], at: int) -> NamedRow | None:
    """Return the row that begins with the blocking command ``commands[at]``, or None if that must run by itself."""
    node, client = connection.node, connection.client
    if (
        not (connection.pops_at_once and connection.fast_path)
        or node.routing.slow_path_only
        or client.socket_state.owner is None
        or connection.output.max_reply_bytes != node.settings.client_output_buffer_limit  # the limit of every row
    ):
        return None
    size, timeout_ms = _leading_row(node, client, commands[at : at + ROW_COMMANDS_MAX])
    taken = commands[at : at + size]
    return (Row(encode_commands(taken), size, timeout_ms), tuple([argv[0] for argv in taken])) if size else None


def submit_row(connection: Connection, named: NamedRow) -> None:
    """Submit a row of parsed input as a batch of its own. The connection must have nothing in flight."""
    node, client, state = connection.node, connection.client, connection.client.socket_state
    state.in_flight, state.last_command = True, named[1][-1]
    node.metrics.bytes_in -= len(named[0].raw)  # the batch counts them again
    _submit_batch(node, (client.db, client.proto), [(named, [state])])


def has_hooks(node: ConnectionHost, keys: Iterable[bytes], *, before_only: bool = False) -> bool:
    """Return whether a write to these keys may run a BEFORE or AFTER hook."""
    hooks = HookTable.find(node.machine.keyspace)
    return hooks is not None and any(hooks.gate.may_see(key, before_only=before_only) for key in keys)


def _leading_row(node: ConnectionHost, client: Client, commands: Sequence[Argv]) -> tuple[int, int]:
    """Return the size of the longest row with which ``commands`` begin, and the timeout of a blocking command in it.
    The size is 0 if there is no such command.
    """
    table, size, timeout_ms = node.routing.pop_batchable, 0, None
    for argv in commands:
        if argv in commands[max(size - 2, 0) : size]:  # pipelines repeat themselves, and the checks are slow
            size += 1
            continue
        command = table.get(argv[0])
        if command is None or admit_following(node, client, command, argv) is not argv:
            break
        try:
            if command.blocking is not None:
                if (found := command.blocking.timeout_ms(argv)) is None or has_hooks(node, command.keys_of(argv)):
                    break
                timeout_ms = found
        except CommandError:
            break
        size += 1
    return (0, 0) if timeout_ms is None else (size, timeout_ms)


def _submit_batch(node: ConnectionHost, lane: Lane, rows: list[tuple[NamedRow, list[ClientSocket]]]) -> None:
    try:
        node.blocked_clients.try_batch(_ConnectionBatch(node, lane, rows))
    except Exception as error:  # noqa: BLE001 -- the caller submits other clients' writes next
        containment.handle("connection", error)
        for socket_state in chain.from_iterable(states for _, states in rows):
            socket_state.owner.client.close()


class _ConnectionBatch(PopBatch):
    """A pop batch whose rows belong to connections."""

    def __init__(self, node: ConnectionHost, lane: Lane, rows: list[tuple[NamedRow, list[ClientSocket]]]) -> None:
        super().__init__(*lane, [(row, len(states)) for (row, _), states in rows])
        socket_states: list[ClientSocket] = []
        raws: list[bytes] = []
        sizes: list[int] = []
        counts: dict[bytes, int] = {}
        for (row, names), states in rows:
            socket_states += states
            raws += [row.raw] * len(states)
            sizes += [row.size] * len(states)
            for name in names:
                counts[name] = counts.get(name, 0) + len(states)
        limit = node.settings.client_output_buffer_limit
        self._shared = SharedBatch((lane, socket_states, raws, sizes, WRITE, counts), limit, node.metrics)
        """Writes the replies and records the statistics. It is never submitted."""
        self._node = node
        self._started = node.clock.monotonic()
        self._awaiting: set[int] = set()
        """The rows whose clients had not hung up when the reply became late."""

    def disconnected(self, rows: Sequence[int], *, is_late: bool) -> Iterable[int]:
        states = self._shared.socket_states
        unusual = {-1, *self._node.batch_reader.ready_sockets()}  # these have been closed, or have more to read
        is_prompt = not (is_late or self._awaiting)
        if is_prompt and unusual.isdisjoint(map(_SOCKET, states)) and not any(map(_IS_CLOSING, states)):
            return ()
        return [row for row in rows if self._close_if_disconnected(row, is_late=is_late)]

    def _close_if_disconnected(self, row: int, *, is_late: bool) -> bool:
        connection = self._shared.socket_states[row].owner
        is_gone = close_if_disconnected(connection, was_awaiting=row in self._awaiting)
        if is_late and not (is_gone or has_hung_up(connection)):
            self._awaiting.add(row)
        return is_gone

    def has_lost_database(self) -> bool:
        # A closed connection is not told of a drop. The other rows of a refused batch run on their own.
        return bool(self._dropped) or any(client.deselected or client.closing for client in self._shared.clients)

    def complete(self, rows: Sequence[int], replies: list[bytes]) -> None:
        shared = self._shared
        self._reply(shared if len(rows) == len(shared.rows) else shared.select(rows), replies)

    def _reply(self, shared: SharedBatch, replies: list[bytes]) -> None:
        self._node.account.record_requests([shared], self._started)
        if len(joined := b"".join(replies)) > SOCKET_BYTES:
            for socket_state, reply in zip(shared.socket_states, replies, strict=True):
                if len(reply) > SOCKET_BYTES:
                    self._node.clients.spool.protect(socket_state.owner)
        shared.complete_raw(joined)

    def resume(self, row: int, done: int, replies: bytes) -> None:
        connection = self._shared.socket_states[row].owner
        try:
            commands = parse_commands(self._shared.rows[row])
            connection.take_back(commands[done:], self._started)
            if done:
                self._reply(self._shared.head(row, commands[:done]), [replies])
            else:
                connection.client.socket_state.in_flight = False
                connection.finish_reply(b"")
        except Exception as error:  # noqa: BLE001 -- the caller replies to other clients next
            containment.handle("reply", error)
            connection.client.close()

    def fail(self, row: int, error: RaftKVError) -> None:
        self._shared.select([row]).fail(error)
