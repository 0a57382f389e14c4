"""The general (slow) path: takes parsed commands one at a time through three steps.

1. **Resolve** looks the command up in the registry. The :class:`ResolvedCommand` is passed to every later step, and is
   kept while the command waits in the backlog or in a transaction.
2. **Admit** decides whether this client may run the command now (:mod:`raftkv.server.connections.admission`).
3. **Route** queues it in the open transaction, redirects it, or runs it here. A data command starts on the read or
   write path, as one request with the data commands that follow it.

A command that has to wait is admitted again when it is retried, because permissions and alarms may have changed.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from itertools import takewhile
from operator import itemgetter
from typing import Final

from raftkv.access.permissions import SCRIPTS
from raftkv.access.scripts import wrap_script
from raftkv.commands.registry import Argv
from raftkv.commands.scripts.evaluation import no_debugger_error
from raftkv.errors import AuthError, RaftKVError
from raftkv.fast.plain import READ, WRITE
from raftkv.machine.shards.guard import CrossSlotError
from raftkv.protocol.replies import QUEUED, Reply
from raftkv.protocol.sizes import SMALL
from raftkv.server.client_state import LINEARIZABLE, SESSION_RUN, ResolvedCommand, resolve, slot_of_result
from raftkv.server.commands.connection import leave_transaction
from raftkv.server.connections.admission import admit, ends_transaction, is_batchable, needs_leader
from raftkv.server.connections.blocking import blocking_timeout_ms, run_blocking
from raftkv.server.connections.cluster_wide import is_cluster_wide, run_cluster_wide
from raftkv.server.connections.host import ConnectionHost
from raftkv.server.connections.once import ONCE, exec_once
from raftkv.server.connections.pop_batches import row_at, submit_row
from raftkv.server.connections.publishing import publish_following
from raftkv.server.connections.redirector import Verdicts
from raftkv.server.connections.reply_sequencer import (
    PENDING,
    PendingResolvedPipeline,
    PendingTrackedRead,
    ReplySequencer,
    Resolution,
)
from raftkv.server.connections.sessions import (
    PendingSessionRequest,
    SessionRequest,
    is_pipelined_session_request,
    session_open,
    session_run,
)
from raftkv.server.connections.state import RUNNING, WAITING
from raftkv.server.connections.transactions import exec_, watch
from raftkv.store.slots import key_slot

_NAME: Final = itemgetter(0)
_IMMEDIATE: Final = frozenset({"EXEC", "DISCARD", "MULTI", "WATCH", "RESET", "QUIT", SESSION_RUN, ONCE})
"""Commands that are not queued inside MULTI."""
_FOLLOW_SLOT: Final = frozenset({"SSUBSCRIBE", "SPUBLISH", "ANALYZE", "SUGGEST-TTL"})
"""Server commands that must run on the shard that owns their slot."""
_SPECIAL: Final[dict[str, Callable[[ReplySequencer, ResolvedCommand], Reply]]] = {
    "EXEC": exec_,
    "WATCH": watch,
    "RAFT.SESSION OPEN": session_open,
    SESSION_RUN: session_run,
    ONCE: exec_once,
}
"""Commands that the connection runs with a handler of its own, because they go through the Raft log."""


class Dispatcher(ReplySequencer):
    """Resolves, admits and routes a connection's commands.

    A method that routes or rejects a command returns the number of commands that it consumed, or 0 if the command must wait.
    """

    __slots__ = ("_catch_up_error", "_routing", "_task")

    def __init__(self, node: ConnectionHost) -> None:
        super().__init__(node)
        self._routing = node.routing
        self._catch_up_error: RaftKVError | None = None
        """The error for commands that waited for an ACL catch-up that failed."""
        self._task: asyncio.Task[None] | None = None
        """The task that awaits the reply to an asynchronous server command."""

    def _run(self, commands: list[Argv], raw: bytes | None, first: Resolution | None) -> None:
        """Run commands one at a time, and send their replies in one write. A system call per reply would cost more than
        the commands themselves.
        """
        if len(commands) == 1 or self._coalesced is not None:
            self._dispatch_each(commands, raw, first)
            return
        self._coalesced = bytearray()
        try:
            self._dispatch_each(commands, raw, first)
            self._flush()
        finally:
            self._coalesced = None

    def _dispatch_each(self, commands: list[Argv], raw: bytes | None, first: Resolution | None) -> None:
        at = 0
        while at < len(commands):
            if self.state is not RUNNING:
                self._backlog.appendleft((commands[at:], None, None))
                return
            resolved = resolve(commands[at]) if at or first is None else first
            if not isinstance(resolved, ResolvedCommand):
                consumed = self._reject(commands[at], None, resolved)
            elif not self.node.access.up_to_date and self._waits_for_acl(resolved):
                consumed = 0
            elif (error := self._admit(resolved)) is not None:
                consumed = self._reject(resolved.argv, resolved, error)
            elif self.client.whole_keyspace and (handler := self.node.proxy.handler_of(self.client, resolved)):
                waits = self._requests or self._routing.defer_if_paused(resolved.command, self.retry)
                self.client.socket_state.last_command = resolved.command.full_name
                consumed = 0 if waits else self._execute(resolved, handler)
            elif resolved.command.scope == "data" and self.client.transaction is None:
                consumed = self._route_data(resolved, commands, at, raw)
            else:
                consumed = self._route_local(resolved)
                if consumed and resolved.command.name == "PUBLISH":
                    consumed += publish_following(self, resolved, commands, at + 1)
            if not consumed:
                self._hold(commands[at:], None if at else raw, resolved)
                return
            at += consumed

    # ------------------------------------------------------------ admit
    def _admit(self, resolved: ResolvedCommand) -> RaftKVError | None:
        """Return the error to reject the command with, or None if it may be routed."""
        node, client = self.node, self.client
        if self._catch_up_error is not None and not node.access.up_to_date and needs_leader(node, client, resolved):
            return self._catch_up_error
        try:
            admit(node, client, resolved)
            if resolved.command.group == "scripting":
                self._check_debugging(resolved)
        except RaftKVError as error:
            return error.with_traceback(None)
        return None

    def _waits_for_acl(self, resolved: ResolvedCommand) -> bool:
        """Return whether the command must wait because this node's copy of the ACL may be out of date.

        If so, start bringing the ACL up to date, unless the connection still has requests in flight.
        """
        if self._catch_up_error is not None or not needs_leader(self.node, self.client, resolved):
            return False
        if not self._requests:
            self.node.acl_replicator.catch_up(self._caught_up)  # calls back in a later loop iteration
        return True

    def _caught_up(self, error: RaftKVError | None) -> None:
        self._catch_up_error = error
        self.retry()
        self._catch_up_error = None

    def _check_debugging(self, resolved: ResolvedCommand) -> None:
        """Track whether the client has turned on SCRIPT DEBUG, which raftkv does not support. While debugging is on,
        reject the client's EVAL commands.

        Rejecting SCRIPT DEBUG itself is not enough: ``redis-cli --ldb`` ignores that error and sends the script anyway.
        """
        if resolved.command.name == "DEBUG":
            self.client.script_debug = resolved.argv[2].upper() in {b"YES", b"SYNC"}
            self._select_paths()
        elif self.client.script_debug and resolved.command.name.startswith("EVAL"):
            raise no_debugger_error()

    def _reject(self, argv: Argv, resolved: ResolvedCommand | None, error: RaftKVError) -> int:
        """Reply with an error once the earlier replies have been sent. Inside MULTI this also fails the transaction."""
        if self._requests:
            return 0
        client, self.tried_since = self.client, None
        self.node.account.count_rejected(argv, None if resolved is None else resolved.command)
        self.node.access.record_denial(client, error)
        if client.transaction is not None:
            client.transaction_failed = True
            is_acl_error = error is self._catch_up_error or isinstance(error, AuthError)
            if is_acl_error and resolved is not None and ends_transaction(resolved):
                leave_transaction(client)
                self._select_paths()
        self.reply(error)
        return 1

    # ------------------------------------------------------------ route: data commands
    def _route_data(self, resolved: ResolvedCommand, commands: list[Argv], at: int, raw: bytes | None) -> int:
        """Route ``commands[at]``, which reads or writes keys: reply MOVED, run it as a blocking command, or start it in
        a batch with the commands that follow it. ``raw`` is the encoding of all ``commands``, if available.

        Return the number of commands consumed, or 0 if the command must wait.
        """
        command = resolved.command
        tried_since, self.tried_since = self.tried_since, None
        if is_cluster_wide(self.node, self.client, command):
            waits = self._requests or self._routing.defer_if_paused(command, self.retry)
            return 0 if waits else self._execute(resolved, run_cluster_wide)
        kind = WRITE if command.write else READ
        timeout_ms = blocking_timeout_ms(self.client, resolved)
        if self._routing.defer_if_paused(command, self.retry):
            return 0
        moved = None
        if self.redirects and self.writer is self.node.forwarder:
            moved = self._routing.moved(command, resolved.argv, self.reader.consistency)
        end, is_alone = at + 1, command.name in self._routing.unbatched
        if timeout_ms is None and moved is None and not is_alone:
            kind, end = self._extend_batch(kind, commands, end)
        if self._requests and (kind != self._kind or timeout_ms is not None or moved is not None or is_alone):
            return 0
        if moved is not None:
            self.node.metrics.commands_moved += 1
            self.node.account.count_rejected(resolved.argv, command)
            self.reply(moved)
            return 1
        if timeout_ms is not None:
            return self._start_blocking(resolved, commands, at, timeout_ms, tried_since)
        self._start_batch(kind, resolved, commands[at:end], raw if end - at == len(commands) else None)
        if is_alone and self._requests:
            self._enter(WAITING)
        return end - at

    def _start_blocking(
        self, resolved: ResolvedCommand, commands: list[Argv], at: int, timeout_ms: int, tried_since: float | None
    ) -> int:
        """Start ``commands[at]`` in a pop batch, or else by itself. Return the number of commands consumed."""
        if (row := row_at(self, commands, at)) is not None:
            self._wait_for_batch()
            submit_row(self, row)
            return row[0].size
        if timeout_ms and tried_since is not None:
            timeout_ms = max(1, timeout_ms - int(1000 * (self.node.clock.monotonic() - tried_since)))
        run_blocking(self, resolved, timeout_ms)
        return 1

    def _extend_batch(self, kind: int, commands: list[Argv], start: int) -> tuple[int, int]:
        """Extend a batch of ``kind`` READ or WRITE with the commands from index ``start`` on that may join it. Return
        the batch's kind, which is WRITE if any of its commands writes, and its end.
        """
        routing, rights = self._routing, self.client.rights
        if start == len(commands) or not self.fast_path or routing.slow_path_only:
            return kind, start
        rest: Iterable[Argv] = map(commands.__getitem__, range(start, len(commands)))
        if rights is not None:
            plain = routing.batchable
            rest = takewhile(lambda argv: argv[0] in plain and is_batchable(rights, plain[argv[0]], argv), rest)
        joins = bool if self._may_mix_kinds(commands, start - 1) else {kind}.__contains__
        found = [*takewhile(joins, map(routing.kinds.get, map(_NAME, rest)))]
        return WRITE if WRITE in found else kind, start + len(found)

    def _may_mix_kinds(self, commands: list[Argv], at: int) -> bool:
        """Return whether the batch that begins with ``commands[at]`` may take reads into the log with its writes."""
        kinds = self._routing.kinds
        if self.reader.consistency is LINEARIZABLE:
            return commands[at][0] in kinds  # reads such as MEMORY USAGE report on this node
        # These reads need no quorum, so they enter the log only as on the fast path: in a pipeline of data commands.
        return not at and all(map(kinds.__contains__, map(_NAME, commands)))

    def _start_batch(self, kind: int, first: ResolvedCommand, batch: list[Argv], raw: bytes | None) -> None:
        client, counts = self.client, None
        client.socket_state.last_command = first.command.full_name if len(batch) == 1 else batch[-1][0]
        if client.rights is not None or first.authorized is not first.argv:
            counts = Counter([argv[0] for argv in batch])
            batch[0] = first.authorized
            raw = raw if batch[0] is first.argv else None
            if client.rights is not None and not SCRIPTS.isdisjoint(map(bytes.upper, counts)):
                caller, raw = self.node.access.caller_name(client), None
                batch[1:] = [wrap_script(argv, client.rights, caller) for argv in batch[1:]]
        tracking = None if self.is_tracked_by_proxy else client.tracking
        is_tracked = tracking is not None and tracking.should_track_next() and kind == READ
        request_type = PendingTrackedRead if is_tracked else PendingResolvedPipeline
        self._submit(kind, request_type(self, first, batch, raw, counts, mute=self._muted()))

    # ------------------------------------------------------------ route: server commands and transactions
    def _route_local(self, resolved: ResolvedCommand) -> int:
        """Queue the command in the open transaction, or run it as a server command."""
        client, command = self.client, resolved.command
        if self._requests and not (self._kind == WRITE and is_pipelined_session_request(client, resolved)):
            return 0
        if self._routing.defer_if_paused(command, self.retry):
            return 0
        client.socket_state.last_command = name = command.full_name
        if name in _FOLLOW_SLOT and self._is_for_another_shard(resolved):
            return 1
        if client.transaction is None or name in _IMMEDIATE:
            return self._execute(resolved, _SPECIAL.get(name))
        if command.name == "SELECT":
            resolved.argv = [resolved.argv[0], self.context.resolve_database(resolved.argv[1])]
        client.transaction.append(resolved)
        self.reply(QUEUED)
        return 1

    def _is_for_another_shard(self, resolved: ResolvedCommand) -> bool:
        """Reject or redirect a server command, unless its keys or channels belong here. Return whether it was taken."""
        shards = self.node.machine.shards
        if shards.number is None or (self.client.eventual and resolved.command.group != "pubsub"):
            return False
        slot, *others = {*map(key_slot, resolved.command.keys_of(resolved.argv))}
        if others:
            return bool(self._reject(resolved.argv, resolved, CrossSlotError()))
        if shards.map.owner(slot) == shards.number:
            return False
        self.suspend()
        self._follow_slot(resolved, slot)
        return True

    def _follow_slot(self, resolved: ResolvedCommand, slot: int) -> None:
        """Redirect the server command that has suspended the connection, or start it again if ``slot`` stays here."""

        def decided(verdicts: Verdicts) -> None:
            if (error := verdicts[slot]) is None:
                self._backlog.appendleft(([resolved.argv], None, resolved))
            else:
                self._reject(resolved.argv, resolved, error)
            self.resume()

        self.node.redirector.resolve(self, (slot,), self.node.redirector.deadline(), decided)

    def _execute(
        self, resolved: ResolvedCommand, special: Callable[[ReplySequencer, ResolvedCommand], Reply] | None
    ) -> int:
        """Run a command that the server handles itself rather than in the state machine, such as INFO or CLIENT.

        If ``special`` is given, call it instead of the command's usual handler. Return 1, or 0 if the command must wait
        for earlier replies.
        """
        node = self.node
        started = node.clock.monotonic()
        try:
            result = self.context.run(resolved.command, resolved.argv) if special is None else special(self, resolved)
        except RaftKVError as error:
            if self._requests:  # a rejected session request must not overtake earlier ones
                return 0
            node.access.record_denial(self.client, error)
            result = error
        except Exception as error:
            if self._requests:  # the error reply would overtake the replies to earlier requests
                raise
            result = self.command_failed(error)
        if type(result) not in SMALL and isinstance(result, Awaitable):  # the second test is slow
            self.suspend()
            self._task = asyncio.ensure_future(self._finish_later(resolved, started, result))
        elif isinstance(result, SessionRequest):
            self._start_session_request(resolved, result)
        elif result is not PENDING:
            self.finish(resolved, started, result)
        return 1

    def _start_session_request(self, resolved: ResolvedCommand, session_request: SessionRequest) -> None:
        """Start a RAFT.SESSION RUN without suspending the connection.

        These commands can be pipelined: the Raft log orders their execution, and the connection's request queue orders
        their replies.
        """
        self._kind = WRITE
        request = PendingSessionRequest(self, resolved, session_request, mute=self._muted())
        self._requests.append(request)
        self.send(WRITE, request)

    async def _finish_later(self, resolved: ResolvedCommand, started: float, result: Awaitable[Reply]) -> None:
        try:
            value: Reply = await result
        except RaftKVError as error:
            value = error
        except Exception as error:  # noqa: BLE001 -- ends this connection only
            value = self.command_failed(error)
        self._task = None
        if resolved.command.name == "MIGRATE" and (slot := slot_of_result(value)) is not None:  # it had no effect
            self._follow_slot(resolved, slot)
            return
        try:
            self.finish(resolved, started, value)
        except Exception as error:  # noqa: BLE001 -- likewise
            self.abandon("reply", error)
        self.resume()
