"""The shard's end of an upstream connection (see :mod:`raftkv.server.proxy.context`)."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from raftkv.access.scripts import AS, ask_for_reads, mark_proxied
from raftkv.branches.shards import is_dropped
from raftkv.commands.nested_groups import GROUP
from raftkv.commands.registry import Argv, Command
from raftkv.errors import BusyError, NodeStoppedError, NoLeaderError, RaftKVError
from raftkv.fast.plain import READ, WRITE
from raftkv.machine.batch import OPEN, PLAIN, TXN, Group, SessionRequest
from raftkv.machine.components import control_group
from raftkv.machine.sessions import ANONYMOUS, CLOSE, RENEW, SESSIONS, SessionError
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.protocol.replies import Raw, Reply
from raftkv.rules import versioned
from raftkv.server.client_state import (
    LINEARIZABLE,
    AtomicRead,
    PendingGroup,
    PendingRequest,
    ResolvedCommand,
    error_of,
    resolve,
)
from raftkv.server.commands.connection import leave_transaction
from raftkv.server.commands.slots import orders_pipelines
from raftkv.server.connections import (
    Connection,
    ConnectionHost,
    Dispatcher,
    MovedError,
    PendingPipeline,
    Relay,
    Resolution,
    blocking_timeout_ms,
    exec_,
    exec_once,
    relay_of,
    run_blocking,
)
from raftkv.server.proxy.context import (
    FRAME_MARK,
    NILS,
    OWN_KEY,
    PROXY_KEY,
    RECEIPT,
    SESSION_MARK,
    UNBLOCK,
    WITHDRAWN,
    Context,
    Upkeep,
    decode_frame,
    decode_session_head,
    encode_failure,
    login_of,
    may_be_in_session,
)
from raftkv.server.proxy.pool import Pool
from raftkv.server.proxy.receipts import ProxyId
from raftkv.server.proxy.session_pipeline import SessionPipeline
from raftkv.server.shards import ShardIdentity

_DECLINED: Final = RaftKVError("the shard does not admit one of the commands")
_NEVER_STORED: Final = frozenset({BusyError.code, NodeStoppedError.code, NoLeaderError.code, SessionError.code})


def accept_upstream(
    node: ConnectionHost, pool: Pool, request: dict[str, Any], stream: asyncio.StreamWriter | None = None
) -> Connection:
    """Return the connection for a proxy. Raises RaftKVError to refuse it, which the proxy could later take for a reply."""
    # The proxies of releases before cluster version 10 name neither the shard nor their run id.
    node.shards.check_identity(ShardIdentity(*request["shard"]) if "shard" in request else None)
    if "sender" in request and node.shards.control.view.is_abandoned(*request["sender"]):
        raise RaftKVError("raftkv recover has replaced this proxy's shard with a new group; use another node")
    if node.clients.count >= node.clients_max:
        raise BusyError("it has reached maxclients")
    shard, node_id = request.get(PROXY_KEY, (0, ""))
    dispatcher = partial(UpstreamReceiver, pool, ProxyId(shard, node_id, request.get("run_id", "")))
    relay = Relay("?:0", "", stream) if request.get(OWN_KEY) else relay_of(node, request, stream)
    return Connection(node, dispatcher, relay=relay)


class UpstreamReceiver(Dispatcher):
    """Runs the exchanges of a proxy, each in the context that the proxy announced for it."""

    __slots__ = ("_announced", "_frame", "_in_session", "_is_withdrawn", "_pool", "_proxy", "_request")

    def __init__(self, pool: Pool, proxy: ProxyId, connection: Connection) -> None:
        super().__init__(connection)
        # Only the proxy closes an idle connection. The idle timeout could cross a write, and leave its outcome unknown.
        self.client.has_pending_replies = lambda: True
        self._pool = pool
        self._proxy = proxy
        """It has a run id only if it is another process, and sends heartbeats."""
        self._is_withdrawn = False
        self._frame = bytearray()
        """The start of an incomplete frame or session request."""
        self._request: SessionRequest | None = None
        """The session request of the current exchange, until its commands start."""
        self._in_session: bytes | None = None
        """While a transaction or a blocking command runs in a session, the replies that precede its own."""
        self._announced = Context(0, 2, LINEARIZABLE, "", "")
        """The context of the last frame."""

    def commands_in(self, data: bytes) -> bytes:
        """Act on what precedes the commands in ``data``, and return the commands."""
        if self.client.deselected and self._has_branch(self._announced):  # the next client may have the same context
            self.client.deselected = ""
            self.connection.select_paths()
        if not self._frame and (self.connection.parser.buffered or data.startswith(b"*")):
            return data
        if self._frame:
            self._frame += data
            if self._frame[0] == SESSION_MARK and decode_session_head(self._frame) is None:
                return b""
            data = bytes(self._frame)
            self._frame.clear()
        if data.startswith(UNBLOCK):
            data = data.lstrip(UNBLOCK)
            self._unblock()
        if data.startswith(RECEIPT):
            data = data[1:]
            self.node.blocked_clients.settle(self.client.id, is_delivered=True)
        if data and data[0] == FRAME_MARK and (frame := decode_frame(data)) is not None:
            self._enter_context(frame[0])
            data = frame[1]
        if data and data[0] == SESSION_MARK and (found := decode_session_head(data)) is not None:
            self._request, data = found
        elif data and data[0] in {FRAME_MARK, SESSION_MARK}:
            self._frame += data
            return b""
        return data

    def _unblock(self) -> None:
        if self.client.blocked:
            self.node.blocked_clients.unblock(self.client.id, lambda _result, _error: None)

    def _withdraw(self) -> None:
        self._is_withdrawn |= self.client.blocked
        self._unblock()

    def finish(self, resolved: ResolvedCommand, started: float, value: Reply) -> None:
        self._pool.heartbeats.unwatch(self._proxy.run_id, self._withdraw)
        if self._is_withdrawn and encode(value, 2) in NILS:
            value = Raw(WITHDRAWN)
        self._is_withdrawn = False
        before, self._in_session = self._in_session, None
        if before is not None and _is_failure(resolved.command, value):
            value = Raw(encode_failure(value))
        elif before:
            value = Raw(before + encode(value, self.client.proto))
        super().finish(resolved, started, value)

    def on_closed(self) -> None:
        self._pool.heartbeats.unwatch(self._proxy.run_id, self._withdraw)
        self._pool.missing_receipts.on_closed(self._proxy, self.node.blocked_clients, self.client.id)

    def _has_branch(self, context: Context) -> bool:
        return not is_dropped(self.node.machine.keyspace, context.db, context.branch)

    def _enter_context(self, context: Context) -> None:
        client, relay = self.client, self.connection.relay
        client.db, client.proto, client.name, client.address = context.db, context.proto, context.name, context.address
        client.deselected = "" if self._has_branch(context) else "the branch was dropped"
        # The index of "at least" belongs to the log of the proxy's own shard, which it reaches without a tunnel.
        is_foreign = context.consistency.mode == "at least" and relay is not None and relay.stream is not None
        client.consistency = LINEARIZABLE if is_foreign or context.consistency == LINEARIZABLE else context.consistency
        if not context.watching:
            leave_transaction(client)
        if context.multi:
            client.transaction, client.transaction_failed = [], False
        client.is_internal = context.unrestricted
        if context.unrestricted:
            client.authenticated, client.rights, client.socket_state.permit = True, None, None
        elif self._announced.unrestricted:
            self.node.access.init_client(client)
            if not client.authenticated or client.user != client.certificate_user:
                self.connection.close()
        self._announced = context
        self.connection.pop_recipient, self.connection.pop_lock = self._proxy.recipient(context), context.lock
        self.connection.pops_at_once = self.connection.pops_at_once and not context.receipts
        self.connection.select_paths()

    def select_paths(self) -> None:
        super().select_paths()
        connection, context, output = self.connection, self._announced, self.connection.output
        self._table = self._routing.proxy_table if self.client.rights is None else self._routing.table
        if context.survey or context.upkeep is not None or self._is_login_outdated():
            connection.fast_path = False
        output.limit_floor = context.reply_bytes_max(0, self.node.clients.memory.limit)
        # A shared batch would bypass send(), and applies the usual limit to each row.
        has_usual_limit = output.limit_floor <= self.node.settings.client_output_buffer_limit
        connection.shares_batches = has_usual_limit and not context.scripts

    # ------------------------------------------------------------ sessions
    def run(self, commands: list[Argv], raw: bytes | None, first: Resolution | None) -> None:
        upkeep = self._announced.upkeep
        if upkeep is not None and self._start_upkeep(upkeep, self.node.machine.cluster_version):
            return
        if self._request is None:
            super().run(commands, raw, first)
        else:
            self._run_in_session(self._request, commands, raw)

    @versioned
    def _start_upkeep(self, upkeep: Upkeep, _version: int) -> bool:
        """Open, renew or close sessions. Return whether that takes the place of the exchange's commands."""
        if upkeep.open_ttl_ms:
            group = Group(OPEN, 0, 0, b"", numbers=(upkeep.open_ttl_ms,))
        else:
            group = control_group(SESSIONS, CLOSE if upkeep.close else RENEW, *(upkeep.close or upkeep.renew))

        def done(reply: Reply, error: RaftKVError | None) -> None:
            self.connection.output.write(encode(reply, 2) if error is None else encode_failure(error))
            self.connection.resume()

        self.connection.suspend()
        self.node.forwarder.submit(PendingGroup(group, [], 2, done))
        return True

    def _run_in_session(self, run: SessionRequest, commands: list[Argv], raw: bytes | None) -> None:
        """Start all commands of an exchange as one request, or none of them."""
        client, admitted = self.client, list[ResolvedCommand]()
        for resolved in map(resolve, commands):
            if isinstance(resolved, ResolvedCommand) and self._must_wait(resolved, admitted):
                self.connection.hold(commands, raw, None)
                return
            if not isinstance(resolved, ResolvedCommand) or not self._may_log(resolved, run):
                self._decline()
                return
            admitted.append(resolved)
        first, last = admitted[0], admitted[-1]
        if client.transaction is not None:
            client.transaction, self._request, self._in_session = (
                admitted[:-1],
                None,
                b"+QUEUED\r\n" * len(admitted[1:]),
            )
            is_exec = last.command.name == "EXEC"
            self._execute(last, partial(exec_ if is_exec else exec_once, run=run))
        elif (timeout_ms := blocking_timeout_ms(client, first)) is not None:
            self._request, self._in_session = None, b""
            run_blocking(self.connection, first, timeout_ms, run)
            self._watch_proxy(first)
        else:
            kind = WRITE if any(item.command.write for item in admitted) else READ
            self._start_batch(kind, first, commands, [item.authorized for item in admitted[1:]], raw)

    def _must_wait(self, resolved: ResolvedCommand, earlier: list[ResolvedCommand]) -> bool:
        if self.client.transaction is not None:
            self.client.transaction = earlier
        if not self.node.access.up_to_date and self._waits_for_acl(resolved):
            return True
        return self._is_paused(resolved)

    def _may_log(self, resolved: ResolvedCommand, run: SessionRequest) -> bool:
        client, error = self.client, self._admit(resolved)
        if error is not None and not (error.code == "NOSPACE" and self.node.machine.sessions.has_reply(run)):
            return False
        return self._suits_database(run) and (client.transaction is not None or may_be_in_session(resolved.command))

    def _suits_database(self, run: SessionRequest) -> bool:
        return self.client.eventual == (run.session == ANONYMOUS)

    def _decline(self) -> None:
        self._request = None
        leave_transaction(self.client)
        self.connection.output.write(encode_failure(self._catch_up_error or _DECLINED))

    def _submit(self, kind: int, request: PendingPipeline) -> None:
        run, self._request = self._request, None
        if run is not None and not self._suits_database(run):
            self._decline()
        elif run is None or kind == READ:
            super()._submit(kind, request)
        else:
            in_order = self._announced.in_order and orders_pipelines(self.node.machine.cluster_version)
            super()._submit(kind, SessionPipeline(request, run, in_order=in_order))

    # ------------------------------------------------------------ commands
    def send(self, kind: int, request: PendingRequest) -> None:
        if self._announced.scripts:
            version, restricted = self.node.machine.cluster_version, self.client.rights is not None
            if not self.client.eventual or self.client.db in self.node.machine.shards.directory.by_slot:
                _mark_scripts(request, version, restricted=restricted)
            if self._announced.tracked:
                _change_scripts(request, lambda argv: ask_for_reads(argv, version), restricted=restricted)
        super().send(kind, request)

    def _is_login_outdated(self) -> bool:
        context = self._announced
        return bool(context.login) and not context.unrestricted and context.login != login_of(self.client)

    def _admit(self, resolved: ResolvedCommand) -> RaftKVError | None:
        if self._is_login_outdated():
            return NoLeaderError(
                "this user has changed since the proxy's node lost its leader; the command did not run; use another node"
            )
        client = self.client
        if resolved.argv[0] != GROUP or client.rights is not None:
            return super()._admit(resolved)
        was_internal, client.is_internal = client.is_internal, True
        error, client.is_internal = super()._admit(resolved), was_internal
        return error or self.node.machine.refusal  # it may hold any write

    def _route_data(self, resolved: ResolvedCommand, commands: list[Argv], at: int, raw: bytes | None) -> int:
        if not self._announced.survey:
            consumed = super()._route_data(resolved, commands, at, raw)
            self._watch_proxy(resolved)
            return consumed
        self._survey(resolved)
        return 1

    def _watch_proxy(self, resolved: ResolvedCommand) -> None:
        if self._proxy.run_id and self.client.blocked_command is not None and resolved.command.write:
            self._pool.heartbeats.watch(self._proxy.run_id, self._withdraw)

    def _survey(self, resolved: ResolvedCommand) -> None:
        """Run a read. Add the ranges of slots that this shard owns at that time, and 1 if the database has placement rules."""
        machine, database, answer = self.node.machine, self.client.db, list[Reply]()

        def note_slots() -> None:
            state, eventual = machine.shards, self.node.eventual
            if eventual is not None and (held := eventual.slots.surveyed_ranges(database)) is not None:
                answer[:] = [held, None]
                return
            ranges = [[item.first, item.last] for item in state.map.ranges() if item.shard == state.directory_number]
            answer[:] = [ranges, None, 1] if machine.keyspace.placement.prefixes_in(database) else [ranges, None]

        def with_slots(replies: list[Reply]) -> Reply:
            answer[1] = replies[0]
            return error_of(replies[0]) or answer

        note_slots()  # the reader of an eventual database does not call it
        request = AtomicRead([resolved.argv], database, self.connection.defer_reply(resolved, with_slots), note_slots)
        request.allow_giving_way(self.client, self.connection.output.max_reply_bytes)
        self.connection.reader.add(request)


def _is_failure(command: Command, value: Reply) -> bool:
    """Return whether the reply to a transaction or a blocking command is an error that its session has not stored."""
    if not isinstance(value, RaftKVError) or isinstance(value, MovedError):
        return False
    return command.blocking is None or not value.definite or value.code in _NEVER_STORED


@versioned
def _mark_scripts(request: PendingRequest, _version: int, *, restricted: bool) -> None:
    """Have apply refuse those calls of the request's scripts that would see only this shard's keys."""
    _change_scripts(request, mark_proxied, restricted=restricted)


def _change_scripts(request: PendingRequest, change: Callable[[Argv], Argv], *, restricted: bool) -> None:
    group = request.group
    if group is None or group.kind in {PLAIN, TXN}:
        if request.counts is None and request.client is not None and not isinstance(request, PendingGroup):
            request.counts = Counter(argv[0] for argv in request.commands)  # type: ignore[misc]  # a pipeline has the slot
        # A restricted user's script that carries no rights must stay as it is, and be refused.
        request.parsed = [argv if restricted and argv[0] != AS else change(argv) for argv in request.commands]
        request.raw = encode_commands(request.parsed)
        if group is not None:
            request.group = group._replace(data=request.raw)  # type: ignore[misc]  # so has any request with a group
