"""Takes a connection's commands through three steps.

1. **Resolve** looks the command up in the registry. The :class:`ResolvedCommand` is passed to every later step, and is
   kept while the command waits in the backlog or in a transaction.
2. **Admit** decides whether this client may run the command now (:mod:`raftkv.server.connections.admission`). A command
   that has to wait is admitted again when it is retried, because permissions and alarms may have changed.
3. **Route** queues it in the open transaction, redirects it, or runs it here. A data command starts on the read or
   write path, as one request with the data commands that follow it.

On the fast path, a scan does the first two steps for a whole packet without parsing it, and the same requests result.
If a pipeline includes a write, its reads go through the log too, so that it costs one round trip.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from itertools import takewhile
from operator import itemgetter
from typing import Final, TypeAlias

from raftkv.access.permissions import SCRIPTS
from raftkv.access.scripts import ask_for_reads, no_rights_error
from raftkv.branches.table import branch_id
from raftkv.commands.registry import TABLE, Argv, lookup
from raftkv.commands.slots import reads_all_shards, slots_of, writes_all_shards
from raftkv.errors import AuthError, BusyError, NoLeaderError, RaftKVError
from raftkv.fast import scan, scan_groups
from raftkv.fast.plain import LOCAL, READ, WRITE, ScannedGroup
from raftkv.machine.runner import GENERAL_PATH_MAX
from raftkv.machine.shards.guard import CrossSlotError
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.parser import ARGUMENT_BYTES
from raftkv.protocol.replies import QUEUED, Reply
from raftkv.protocol.sizes import SMALL
from raftkv.server.client_state import (
    LINEARIZABLE,
    SESSION_RUN,
    SMALL_BYTES,
    PendingRequest,
    ResolvedCommand,
    request_too_large,
    resolve,
    slot_of_result,
)
from raftkv.server.commands.connection import leave_transaction
from raftkv.server.connections.across_slots import run_cluster_wide
from raftkv.server.connections.admission import (
    KILLS,
    ONCE,
    admit,
    admit_following,
    admits_group,
    allows_fast_path,
    ends_transaction,
    is_cluster_wide,
    lacks_rights,
    needs_leader,
)
from raftkv.server.connections.blocking import blocking_timeout_ms, run_blocking
from raftkv.server.connections.cached_reads import CachedReads, Tracker
from raftkv.server.connections.connection import PENDING, Connection, Resolution
from raftkv.server.connections.once import exec_once
from raftkv.server.connections.pipelined_groups import PipelinedGroup
from raftkv.server.connections.pop_batches import row_at, submit_row
from raftkv.server.connections.publishing import publish_all
from raftkv.server.connections.redirector import Verdicts
from raftkv.server.connections.reply_queue import PendingPipeline
from raftkv.server.connections.script_kill import kill_script
from raftkv.server.connections.sessions import is_pipelined_session_request, session_open, session_run
from raftkv.server.connections.state import CLOSED, RUNNING, SUSPENDED, WAITING
from raftkv.server.connections.transactions import PUBLISHES, exec_, watch

Special: TypeAlias = Callable[[Connection, ResolvedCommand], Reply]
"""A handler that runs in place of a command's own, and may return an awaitable or PENDING."""
_NAME: Final = itemgetter(0)
_IMMEDIATE: Final = frozenset({"EXEC", "DISCARD", "MULTI", "WATCH", "RESET", "QUIT", SESSION_RUN, ONCE})
"""Commands that are not queued inside MULTI."""
_WORDS_KEPT_MAX: Final = 24
"""A pipeline of longer writes waits unparsed. Its objects would fill arenas that Python seldom returns to the system."""
_UNCONFIRMED_MAX: Final = 256
_FOLLOW_SLOT: Final = frozenset({"SSUBSCRIBE", "SPUBLISH", "ANALYZE", "SUGGEST-TTL"})
"""Server commands that must run on the shard that owns their slot."""
_SPECIAL: Final[dict[str, Special]] = {
    "EXEC": exec_,
    "WATCH": watch,
    "RAFT.SESSION OPEN": session_open,
    SESSION_RUN: session_run,
    ONCE: exec_once,
}
"""Commands that the connection runs with a handler of its own, because they wait for the Raft log."""


class Dispatcher:
    """Resolves, admits and routes a connection's commands within this node's shard.

    A method that routes or rejects a command returns the number of commands that it consumed, or 0 if the command must wait.
    """

    __slots__ = ("_catch_up_error", "_routing", "_table", "client", "connection", "node", "replies")

    def __init__(self, connection: Connection) -> None:
        self.connection, self.replies = connection, connection.replies
        self.node, self.client = connection.node, connection.client
        self._routing = self.node.routing
        self._table = self._routing.table
        self._catch_up_error: RaftKVError | None = None
        """The error for commands that waited for an ACL catch-up that failed."""

    def select_paths(self) -> None:
        """Choose where the connection's reads and writes go (Raft, or the eventually consistent databases), and whether
        whole pipelines may start at once (the fast path) rather than one command at a time.
        """
        connection, node, client, eventual = self.connection, self.node, self.client, self.node.eventual
        client.eventual = eventual is not None and client.db in eventual
        if (client.branch or node.machine.keyspace.sharing_databases) and not client.deselected:
            client.branch = branch_id(node.machine.keyspace, client.db)
        if eventual is not None and client.eventual:
            connection.reader = connection.writer = eventual
        else:
            # What is read between WATCH and EXEC must not be older than the watch. Nor may a cached value be older than
            # the invalidations, which the proxy can get from another member than the value.
            consistency = LINEARIZABLE if client.watches or connection.is_tracked_by_proxy else client.consistency
            # The eventual databases also read at the level LOCAL, so the level alone does not identify the path.
            if consistency is not connection.reader.consistency or connection.reader is eventual:
                connection.reader = node.readers.of(consistency)
            connection.writer = node.forwarder
        tracking = None if connection.is_tracked_by_proxy else client.tracking
        connection.fast_path = (
            allows_fast_path(node, client)
            and client.reply_on
            and not (client.reply_skip or client.whole_keyspace or client.strict_scripts or connection.output.withheld)
            and (tracking is None or (tracking.broadcast and not tracking.no_loop))
            and not (connection.redirects and self._routing.redirects)
            and not self._may_miss_shards()
        )

    @property
    def _expects_all_keys(self) -> bool:
        return self.client.whole_keyspace or self.client.assumes_unsharded

    def _may_miss_shards(self) -> bool:
        """An eventual database serves before the log is applied, which is where the node learns of the other shards."""
        eventual = self.node.eventual if self.client.eventual else None
        return eventual is not None and eventual.slots.has_old_map and self._expects_all_keys

    def commands_in(self, data: bytes) -> bytes:
        """Return the part of new input that is RESP."""
        return data

    def _tracker(self) -> Tracker | None:
        """Return the table that must learn the keys of a tracking client's commands. With BCAST, the node's need not."""
        return None if self.client.tracking is None or self.client.tracking.broadcast else self.node.tracking

    def on_closed(self) -> None:
        """Release what this dispatcher holds for its connection."""

    # ------------------------------------------------------------ scanned input
    def run_scanned(self, data: bytes) -> bool:
        """Start the commands in ``data`` without parsing them. Return False if they need :meth:`run`, or must wait for
        requests of another kind.
        """
        routing, replies, socket_state = self._routing, self.replies, self.client.socket_state
        if routing.slow_path_only:
            return False
        bulk = self.connection.parser.limits.bulk
        found = scan(data, bulk, socket_state.permit, self._table)
        if found is None:
            groups = scan_groups(data, bulk, socket_state.permit, routing.table)
            return groups is not None and self._start_groups(groups)
        count, kind, counts, last = found
        if replies and kind != replies.kind:
            return False
        socket_state.commands += count
        socket_state.last_command = last
        if kind == LOCAL:
            replies.output.write(b"+PONG\r\n" * count)
            self.node.metrics.stat(TABLE[last]).observe_many(count, 0.0)
        else:
            self._submit(kind, PendingPipeline(replies, None, count, data, counts))
        return True

    def _start_groups(self, groups: list[ScannedGroup]) -> bool:
        client, replies = self.client, self.replies
        # A parsed transaction shows MULTI to MONITOR clients at once, and carries the watched keys.
        if (replies and replies.kind != WRITE) or client.watches or self.node.account.monitors.clients:
            return False
        if client.rights is not None and not all(admits_group(client, group) for group in groups):
            return False
        socket_state, started = client.socket_state, self.node.clock.monotonic()
        for group in groups:
            if self.connection.state is CLOSED:  # the reply to a refused request closed it
                break
            _, _, count, name, session = group
            socket_state.commands += count + 2 if name is None else 1
            socket_state.last_command = "EXEC" if session is None else SESSION_RUN
            replies.kind = WRITE  # hot path: _submit() would have nothing to show or check
            replies.append(request := PipelinedGroup(replies, group, started))
            self.connection.writer.submit(request)
        return True

    # ------------------------------------------------------------ parsed input
    def run(self, commands: list[Argv], raw: bytes | None, first: Resolution | None) -> None:
        """Run the connection's next commands (at least one), and send their replies in one write. A system call per
        reply would cost more than the commands themselves.

        ``raw`` is their RESP encoding, if available. ``first`` is the first command, if it was resolved and had to wait.
        """
        output = self.connection.output
        if len(commands) == 1 or output.coalesced is not None:
            self._dispatch_each(commands, raw, first)
            return
        output.coalesced = bytearray()
        try:
            self._dispatch_each(commands, raw, first)
            output.flush()
        finally:
            output.coalesced = None

    def _dispatch_each(self, commands: list[Argv], raw: bytes | None, first: Resolution | None) -> None:
        at = 0
        while at < len(commands):
            if self.connection.state is not RUNNING:
                self.connection.put_back(commands[at:])
                return
            resolved = resolve(commands[at]) if at or first is None else first
            if self.client.has_direct_messages and self._may_overtake_messages(commands[at]):
                self.node.pubsub.wait_for_direct_messages(self.client)
            if self.connection.output.withheld and not self._may_follow_withheld(commands[at]):
                consumed = 0
            elif not isinstance(resolved, ResolvedCommand):
                consumed = self._reject(commands[at], None, resolved)
            elif not self.node.access.up_to_date and self._waits_for_acl(resolved):
                consumed = 0
            elif (error := self._admit(resolved)) is not None:
                consumed = self._reject(resolved.argv, resolved, error)
            elif self.client.whole_keyspace and (handler := self.node.proxy.handler_of(self.client, resolved)):
                self.client.socket_state.last_command = resolved.command.full_name
                consumed = 0 if self.replies or self._is_paused(resolved) else self._execute(resolved, handler)
            elif resolved.command.scope == "data" and self.client.transaction is None:
                consumed = self._route_data(resolved, commands, at, raw)
                if self.client.tracking is not None and consumed:
                    self._track_if_suspended(resolved)
            elif resolved.command.name == "PUBLISH" and self.client.transaction is None:
                consumed = publish_all(self.connection, resolved, commands, at) or self._route_local(resolved)
            else:
                consumed = self._route_local(resolved)
            if not consumed:
                self.connection.hold(commands[at:], None if at else raw, resolved)
                return
            at += consumed

    def _may_overtake_messages(self, argv: Argv) -> bool:
        """Any command may begin a batch or a transaction that enters the log, unless its database is eventual."""
        return not (self.client.eventual or self._follows_last_message(argv))

    def _follows_last_message(self, argv: Argv) -> bool:
        """Return whether a command and the previous one publish on the same path. With shards, each kind has its own."""
        name, last = argv[0].upper().decode("latin-1"), self.client.socket_state.last_command
        return name in PUBLISHES and last in PUBLISHES and (name == last or self.node.machine.shards.number is None)

    def _may_follow_withheld(self, argv: Argv) -> bool:
        """Return whether a command may start before the connection's subscriptions or messages are confirmed."""
        is_alike = argv[0].upper().endswith(b"SUBSCRIBE") or self._follows_last_message(argv)
        return is_alike and len(self.connection.output.withheld) < _UNCONFIRMED_MAX

    # ------------------------------------------------------------ admit
    def _admit(self, resolved: ResolvedCommand) -> RaftKVError | None:
        """Return the error to reject the command with, or None if it may be routed."""
        node, client = self.node, self.client
        if self._catch_up_error is not None and not node.access.up_to_date and needs_leader(node, client, resolved):
            return self._catch_up_error
        try:
            admit(node, client, resolved)
        except RaftKVError as error:
            return error.with_traceback(None)
        if self._may_miss_shards() and _may_use_all_keys(resolved):
            return NoLeaderError(
                "this node has restarted, and needs a leader to find the other shards: nothing was done; use another node"
            )
        return None

    def _waits_for_acl(self, resolved: ResolvedCommand) -> bool:
        """Return whether the command must wait because this node's copy of the ACL may be out of date.

        If so, start bringing the ACL up to date, unless the connection still has requests in flight.
        """
        if self._catch_up_error is not None or not needs_leader(self.node, self.client, resolved):
            return False
        if not self.replies:
            self.node.acl_replicator.catch_up(self._caught_up)  # calls back in a later loop iteration
        return True

    def _caught_up(self, error: RaftKVError | None) -> None:
        self._catch_up_error = error
        self.connection.retry()
        self._catch_up_error = None

    def _is_paused(self, resolved: ResolvedCommand) -> bool:
        """Return whether CLIENT PAUSE holds the command back. If so, the end of the pause retries it."""
        return self._routing.defer_if_paused(resolved.command, self.connection.retry)

    def _reject(self, argv: Argv, resolved: ResolvedCommand | None, error: RaftKVError) -> int:
        """Reply with an error once the earlier replies have been sent. Inside MULTI this also fails the transaction."""
        if self.replies:
            return 0
        client, self.connection.tried_since = self.client, None
        self.node.account.count_rejected(argv, None if resolved is None else resolved.command)
        self.node.access.record_denial(client, error)
        if client.transaction is not None:
            client.transaction_failed = True
            is_refusal = error is self._catch_up_error or isinstance(error, AuthError | BusyError)
            if is_refusal and resolved is not None and ends_transaction(resolved):
                leave_transaction(client)
                self.connection.select_paths()
        self._end_caching_choice()
        self.connection.reply(error)
        return 1

    def _end_caching_choice(self) -> None:
        """CLIENT CACHING applies to the next command or transaction, even if that reads no key."""
        if self.client.tracking is not None and self.client.transaction is None:
            self.client.tracking.caching = None

    # ------------------------------------------------------------ route: data commands
    def _route_data(self, resolved: ResolvedCommand, commands: list[Argv], at: int, raw: bytes | None) -> int:
        """Route ``commands[at]``, which reads or writes keys: reply MOVED, run it as a blocking command, or start it in
        a batch with the commands that follow it. ``raw`` is the encoding of all ``commands``, if available.

        Return the number of commands consumed, or 0 if the command must wait.
        """
        connection, command = self.connection, resolved.command
        tried_since, connection.tried_since = connection.tried_since, None
        if command.full_name in KILLS and not self.replies:
            return self._execute(resolved, lambda *_: kill_script(self.node))
        if is_cluster_wide(self.node, self.client, command):
            return 0 if self.replies or self._is_paused(resolved) else self._execute(resolved, run_cluster_wide)
        kind = WRITE if command.write else READ
        timeout_ms = blocking_timeout_ms(self.client, resolved)
        if self._is_paused(resolved):
            return 0
        moved = None
        if connection.redirects and connection.writer is self.node.forwarder:
            moved = self._routing.moved(command, resolved.argv, connection.reader.consistency)
        following: list[Argv] = []
        is_alone = command.name in self._routing.unbatched
        if timeout_ms is None and moved is None and not is_alone:
            kind, following = self._following(kind, commands, at + 1)
            if kind == READ and at + 1 + len(following) < len(commands):
                following += self._reads_with_subcommands(resolved, commands, at + 1 + len(following))
        if self.replies and (kind != self.replies.kind or timeout_ms is not None or moved is not None or is_alone):
            return 0
        if moved is not None:
            self.node.metrics.commands_moved += 1
            self.node.account.count_rejected(resolved.argv, command)
            connection.reply(moved)
            return 1
        if timeout_ms is not None:
            return self._start_blocking(resolved, commands, at, timeout_ms, tried_since)
        size = 1 + len(following)
        self._start_batch(kind, resolved, commands[at : at + size], following, raw if size == len(commands) else None)
        if is_alone and self.replies:
            connection.enter(WAITING)
        return size

    def _start_blocking(
        self, resolved: ResolvedCommand, commands: list[Argv], at: int, timeout_ms: int, tried_since: float | None
    ) -> int:
        """Start ``commands[at]`` in a pop batch, or else by itself. Return the number of commands consumed."""
        if (row := row_at(self.connection, commands, at)) is not None:
            self.connection.wait_for_batch()
            submit_row(self.connection, row)
            return row[0].size
        if timeout_ms and tried_since is not None:
            timeout_ms = max(1, timeout_ms - int(1000 * (self.node.clock.monotonic() - tried_since)))
        run_blocking(self.connection, resolved, timeout_ms)
        return 1

    def _following(self, kind: int, commands: list[Argv], start: int) -> tuple[int, list[Argv]]:
        """Find the commands from index ``start`` on that may join a batch of ``kind`` READ or WRITE. Return the batch's
        kind, which is WRITE if any of its commands writes, and these commands as they are to run.
        """
        routing = self._routing
        if start == len(commands) or not self.connection.fast_path or routing.slow_path_only:
            return kind, []
        joins = bool if self._may_mix_kinds(commands, start - 1) else {kind}.__contains__
        names = map(_NAME, map(commands.__getitem__, range(start, len(commands))))
        kinds = takewhile(joins, map(routing.kinds.get, names))
        if self.client.rights is None:
            found = [*kinds]
            return WRITE if WRITE in found else kind, commands[start : start + len(found)]
        following: list[Argv] = []
        for at, other in enumerate(kinds, start):
            argv = admit_following(self.node, self.client, routing.batchable[commands[at][0]], commands[at])
            if argv is None:
                break
            following.append(argv)
            kind = WRITE if other == WRITE else kind
        return kind, following

    def _reads_with_subcommands(self, first: ResolvedCommand, commands: list[Argv], start: int) -> list[Argv]:
        """Go on with a batch of reads where :meth:`_following` has stopped, past subcommands such as MEMORY USAGE.

        Statistics count a batch by the first word of each command, so it takes only one subcommand of each.
        """
        routing, client, found = self._routing, self.client, list[Argv]()
        if not self.connection.fast_path or routing.slow_path_only:
            return found
        seen = {first.argv[0].upper(): first.command}
        admitted: set[tuple[bytes, bytes, int]] = set()  # for an unrestricted user, nothing else matters
        for argv in map(commands.__getitem__, range(start, len(commands))):
            name = argv[0]
            command = routing.batchable.get(name)
            word = argv[1] if command is None and len(argv) > 1 else b""
            if client.rights is not None or (name, word, len(argv)) not in admitted:
                command = command or routing.read_subcommands.get((name, word.upper()))
                if command is None or command.write or seen.setdefault(name.upper(), command) is not command:
                    break
                if admit_following(self.node, client, command, argv) is not argv:
                    break
                admitted.add((name, word, len(argv)))
            found.append(argv)
        return found

    def _may_mix_kinds(self, commands: list[Argv], at: int) -> bool:
        """Return whether the batch that begins with ``commands[at]`` may take reads into the log with its writes."""
        kinds = self._routing.kinds
        if self.connection.reader.consistency is LINEARIZABLE:
            return commands[at][0] in kinds  # reads such as MEMORY USAGE report on this node
        # These reads need no quorum, so they enter the log only as on the fast path: in a pipeline of data commands.
        return not at and all(map(kinds.__contains__, map(_NAME, commands)))

    def _start_batch(
        self, kind: int, first: ResolvedCommand, sent: list[Argv], following: list[Argv], raw: bytes | None
    ) -> None:
        """Start ``first`` and the admitted commands ``following`` it. The client has ``sent`` them, encoded as ``raw``."""
        client, counts, batch = self.client, None, [first.authorized, *following]
        if not following:
            client.socket_state.last_command = first.command.full_name
        else:
            last = sent[-1]
            client.socket_state.last_command = last[0] if last[0] in self._routing.kinds else lookup(last).full_name
        if (tracker := None if client.tracking is None else self._tracker()) is not None:
            batch = [ask_for_reads(argv, self.node.machine.cluster_version) for argv in batch]
        if client.rights is not None or first.authorized is not first.argv or (tracker is not None and batch != sent):
            counts, raw = Counter(map(_NAME, sent)), raw if batch == sent else None
        request = PendingPipeline(self.replies, batch, len(batch), raw, counts)
        if tracker is not None:
            request.cached_reads = CachedReads(tracker, client, [first, *map(resolve, sent[1:])])
            request.is_local_read = kind == READ and not self.connection.is_tracked_by_proxy
        request.first, request.mute = first, self.connection.is_next_muted()
        is_wordy = len(first.argv) > _WORDS_KEPT_MAX and len(batch) > GENERAL_PATH_MAX and client.rights is None
        if kind == WRITE and (is_wordy or (raw is None and sum(map(len, first.argv)) > SMALL_BYTES)):
            # Keep one copy while it waits.
            request.raw, request.counts = raw or encode_commands(batch), Counter(map(_NAME, sent))
            request.parsed = request.first = None
        self._submit(kind, request)

    def _track_if_suspended(self, resolved: ResolvedCommand) -> None:
        if self.connection.state is SUSPENDED and (tracker := self._tracker()) is not None:
            self.connection.cached_reads = CachedReads(tracker, self.client, [resolved])

    def _submit(self, kind: int, request: PendingPipeline) -> None:
        """Start a request of ``kind`` READ or WRITE, which must also be the kind of any others in flight."""
        self.replies.kind = kind
        self.replies.append(request)
        if self.node.account.monitors.clients and not isinstance(request, PipelinedGroup):  # that is shown at its end
            self.node.account.monitors.submitted(self.client, request.commands)
        self.send(kind, request)

    def send(self, kind: int, request: PendingRequest) -> None:
        """Pass a request to the READ or WRITE path, unless it would escape the restrictions of its user."""
        if self.client.rights is not None and lacks_rights(request):
            request.fail(no_rights_error())
        elif kind == READ:
            self.connection.reader.add(request)
        else:
            self.connection.writer.submit(request)

    # ------------------------------------------------------------ route: server commands and transactions
    def _route_local(self, resolved: ResolvedCommand) -> int:
        """Queue the command in the open transaction, or run it as a server command."""
        client, command = self.client, resolved.command
        if self.replies and not (self.replies.kind == WRITE and is_pipelined_session_request(client, resolved)):
            return 0
        if self._is_paused(resolved):
            return 0
        client.socket_state.last_command = name = command.full_name
        is_coordinated = client.whole_keyspace and client.transaction is not None and not client.eventual
        if name in _FOLLOW_SLOT and not is_coordinated and self._is_for_another_shard(resolved):
            return 1
        if client.transaction is None or name in _IMMEDIATE:
            if client.tracking is not None and client.transaction is not None and ends_transaction(resolved):
                self._track_transaction(client.transaction, may_be_old=name != "EXEC")
            return self._execute(resolved, _SPECIAL.get(name))
        if command.name == "SELECT":
            resolved.argv = [resolved.argv[0], self.connection.context.resolve_database(resolved.argv[1])]
        size, objects = sum(map(len, resolved.argv)), len(resolved.argv) + 2
        if client.transaction:
            size, objects = size + client.transaction_bytes, objects + client.transaction_objects
        if 0 < (limit := self.node.settings.max_request_bytes) < size + ARGUMENT_BYTES * objects:
            return self._reject(resolved.argv, resolved, request_too_large(limit))
        client.transaction_bytes, client.transaction_objects = size, objects
        client.transaction.append(resolved)
        self.connection.reply(QUEUED)
        return 1

    def _track_transaction(self, queue: list[ResolvedCommand], *, may_be_old: bool) -> None:
        """A stored reply may go to a retry without tracking, so its scripts must not report their reads."""
        if (tracker := self._tracker()) is not None:
            for item in queue:
                item.reports_reads = not may_be_old
            self.connection.cached_reads = CachedReads(
                tracker, self.client, queue, is_transaction=True, may_be_old=may_be_old
            )

    def _is_for_another_shard(self, resolved: ResolvedCommand) -> bool:
        """Reject or redirect a server command, unless its keys or channels belong here. Return whether it was taken."""
        shards = self.node.machine.shards
        if shards.number is None or (self.client.eventual and resolved.command.group != "pubsub"):
            return False
        slot, *others = {*slots_of(resolved.command, resolved.command.keys_of(resolved.argv), self.connection.slot_of)}
        if others:
            return bool(self._reject(resolved.argv, resolved, CrossSlotError()))
        if shards.map.owner(slot) == shards.number:
            return False
        self.connection.suspend()
        self._follow_slot(resolved, slot)
        return True

    def _follow_slot(self, resolved: ResolvedCommand, slot: int) -> None:
        """Redirect the server command that has suspended the connection, or start it again if ``slot`` stays here."""

        def decided(verdicts: Verdicts) -> None:
            if (error := verdicts[slot]) is None:
                self.connection.put_back([resolved.argv], None, resolved)
            else:
                self._reject(resolved.argv, resolved, error)
            self.connection.resume()

        self.node.redirector.resolve(self.connection, (slot,), self.node.redirector.deadline(), decided)

    def _execute(self, resolved: ResolvedCommand, special: Special | None) -> int:
        """Run a command that the server handles itself rather than in the state machine, such as INFO or CLIENT.

        If ``special`` is given, call it instead of the command's usual handler. Return 1, or 0 if the command must wait
        for earlier replies.
        """
        node, connection = self.node, self.connection
        started = node.clock.monotonic()
        try:
            result = (
                special(connection, resolved) if special else connection.context.run(resolved.command, resolved.argv)
            )
        except RaftKVError as error:
            if self.replies:  # a rejected session request must not overtake earlier ones
                return 0
            node.access.record_denial(self.client, error)
            result = error.with_traceback(None)  # a cycle would keep the arguments until the next collection
        except Exception as error:
            if self.replies:  # the error reply would overtake the replies to earlier requests
                raise
            result = connection.command_failed(error)
        if type(result) not in SMALL and isinstance(result, Awaitable):  # the second test is slow
            connection.suspend()
            connection.task = asyncio.ensure_future(self._finish_later(resolved, started, result))
            if isinstance(result, Coroutine):
                connection.task.add_done_callback(partial(_close, result))
        elif isinstance(result, PipelinedGroup):
            result.mute = connection.is_next_muted()
            self._submit(WRITE, result)
        elif result is not PENDING:
            self.finish(resolved, started, result)
        return 1

    async def _finish_later(self, resolved: ResolvedCommand, started: float, result: Awaitable[Reply]) -> None:
        try:
            value: Reply = await result
        except RaftKVError as error:
            value = error.with_traceback(None)
        except Exception as error:  # noqa: BLE001 -- ends this connection only
            value = self.connection.command_failed(error)
        self.connection.task = None
        if value is PENDING:
            return
        if resolved.command.name == "MIGRATE" and (slot := slot_of_result(value)) is not None:  # it had no effect
            self._follow_slot(resolved, slot)
            return
        try:
            self.finish(resolved, started, value)
        except Exception as error:  # noqa: BLE001 -- likewise
            self.connection.abandon("reply", error)
        self.connection.resume()

    def finish(self, resolved: ResolvedCommand, started: float, value: Reply) -> None:
        """Complete a command that was dispatched individually rather than in a batch: record its statistics and send
        its reply.
        """
        self.node.account.record_command(resolved, started, value, self.client)
        if (reads := self.connection.cached_reads) is not None:
            self.connection.cached_reads, value = None, reads.finish_value(value)
        if self.client.tracking is not None and resolved.command.parent != "CLIENT":
            self._end_caching_choice()
        if not self.connection.fast_path:
            self.connection.confirm_if_muted(resolved.command, value)
        self.connection.reply(value)
        self.connection.refresh_dispatch()
        if self.client.closing:  # QUIT, CLIENT KILL of itself, or an internal error
            self.connection.close()


def _close(coroutine: Coroutine[object, object, object], _task: object) -> None:
    """A task that is cancelled before its first step never awaits its command."""
    coroutine.close()


def _may_use_all_keys(resolved: ResolvedCommand) -> bool:
    command = (resolved.wrapped if isinstance(resolved.wrapped, ResolvedCommand) else resolved).command
    return reads_all_shards(command) or writes_all_shards(command) or command.name.encode() in SCRIPTS
