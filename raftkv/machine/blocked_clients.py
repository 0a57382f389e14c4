"""Clients that are blocked on keys (BLPOP and similar commands), as replicated state.

A blocking command is an ordinary log entry. If it finds no data, it is queued at each of its keys, in log order. A command
or transaction that changes such a key serves the queue before the next one runs. So every replica gives the element to the
same client: the one that has been blocked longest, whichever node it is connected to.

A blocked command is identified by ``origin`` (the incarnation of the node that the client is connected to), the client's
ID on that node, and a ``sequence`` number that counts the client's blocking commands. Repeating a request is idempotent
and yields the stored reply. So an origin node that does not know the outcome of a command retries it, under any leader.

XREADGROUP with CLAIM is also served when a pending entry has been idle long enough. That happens in the first log entry
whose timestamp is late enough, and the leader logs a tick if there is no other.

A client may disconnect before its reply arrives. An element that is known not to have been delivered is put back. The
server determines that (:mod:`raftkv.server.blocking.reply_dispatcher`).

A client with a session may retry a command through another node, and the two *attempts* can reach the log in either order.
The log does not show which one the client is waiting for. So all attempts share one queue position and get the same reply,
and the element is put back only if none of them was delivered. Before cluster version 5, the attempt that was logged last
replaced the other, which could deliver an element twice.

When a slot is frozen for a move to another shard, its blocked commands get the reply WRONGSHARD and are sent again. An
element can be put back only on the shard that popped it, so the move cannot commit until each origin has confirmed its
deliveries, with LEAVE or a later ASK. Putting an element back aborts the move.

From cluster version 10, commands that need not wait run in batches (:mod:`raftkv.machine.pop_batches`). A batch has a client
ID and a sequence number like one command, and is delivered or undone as a whole, apart from the rows that RECALL lists.

From cluster version 11, a command with a ``lock`` does not wait. It is what remains of a pop with keys in several slots
(:mod:`raftkv.server.proxy.first_key`). It ends the transaction of that name, and gets nil if that has already ended. If
the pop has hooks, that transaction has run it already, and the lock holds its decision and its reply.

Also from cluster version 11, a pop whose key a transaction has locked runs as soon as that lock ends, before the next can be
taken. If it times out first, it is refused like any other command.

Every replica keeps a reply until its origin confirms the delivery. Under ``maxmemory``, an origin with too many bytes of
those has its commands *delayed*: instead of running or being served, they leave the queues. Unless they time out, they
run, oldest first, as the origin confirms. The limit is per origin, so that an unreachable node delays only its own clients.

In a log entry this is a group of kind WAITING. Its first command is one of these. ASK is followed by the blocking command,
and TRY by the commands of its distinct rows:

=====================================================  =================================================================
``ASK origin client seq ms [session sequence acked]``  block for up to ``ms`` (0: indefinitely); a ``lock`` may follow
``TRY origin client seq proto size count [...]``       run a batch that has ``count`` times a row of ``size`` commands
``RECALL origin client seq [row ...]``                 undo these rows of a batch, and reply again; returns 0 if it is gone
``LEAVE origin client seq``                            the client has disconnected, and got the replies up to ``seq``
``UNBLOCK origin client seq TIMEOUT|ERROR``            reply now if the client is still blocked; returns 1 if it was
``GONE origin [client seq ...]``                       the origin node is unreachable: drop its blocked clients, and undo
                                                       the listed replies, which were not sent to it
``OVER origin index [client seq ...]``                 that incarnation has exited: of the replies produced after entry
                                                       ``index``, it delivered exactly the listed ones
=====================================================  =================================================================
"""

from __future__ import annotations

import heapq
import sys
from collections import OrderedDict
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from operator import attrgetter
from typing import Final, Protocol, TypeAlias

import msgspec
from xxhash import xxh3_64, xxh3_64_intdigest

from raftkv.commands.registry import Argv, Blocking, Context, lookup
from raftkv.errors import CommandError, InvariantError, LimitError
from raftkv.machine.batch import SESSION_ID_BYTES, WAITING, Group, SessionRequest
from raftkv.machine.pop_batches import ROWS_MAX, EqualRows, decode_outcome, decode_rows, run_batch, undo_steps
from raftkv.machine.runner import Runner
from raftkv.machine.sessions import Sessions, reply_pair
from raftkv.machine.shards.guard import SlotError
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode, encode_command, encode_commands
from raftkv.protocol.replies import NIL_ARRAY, Reply
from raftkv.rules import versioned
from raftkv.serialization import encode_msgpack
from raftkv.store.keyspace import DATABASES_MAX, Keyspace, type_name
from raftkv.store.placement import Placement

ASK: Final = b"ASK"
TRY: Final = b"TRY"
RECALL: Final = b"RECALL"
LEAVE: Final = b"LEAVE"
UNBLOCK: Final = b"UNBLOCK"
GONE: Final = b"GONE"
OVER: Final = b"OVER"
ORIGIN_BYTES_MAX: Final = 64
DIGITS_MAX: Final = 20
HEAP_SLACK: Final = 64
"""Stale items tolerated in the heap of timeouts, beyond twice the live ones, before it is rebuilt."""
ORIGIN_SHARE: Final = 12
"""The unconfirmed replies of one origin may take this fraction of the spare RAM, plus one reply."""
UNCOUNTED_BYTES: Final = 1024
"""Replies up to this size do not count. ``maxclients`` bounds their sum."""
QUEUE_BYTES, ARGUMENT_BYTES = 650, 250
SHORT_COMMAND_BYTES: Final = 16 * 1024
"""A longer command waits only if all such commands, and the queues of all awaited keys, fit into its memory budget."""
DELAYED: Final = -1
AT_LOCK, AT_LOCK_ONCE = -2, -3
"""The states of a pop that waits for a lock. The second gets nil if it then finds nothing."""
FROM_REPLY: Final = b"FROM-REPLY"
NO_LOCK: Final = b"-"
"""The lock of a pop that needs none, because its key is its client's first."""
DECIDES: Final = b"+"
"""The start of a lock that holds a decision."""
_BIN32_BYTES_MIN: Final = 1 << 16


class UnblockedError(CommandError):
    """The error reply of a client that was unblocked by CLIENT UNBLOCK ... ERROR, or lost its database."""

    code = "UNBLOCKED"


PackedCommand: TypeAlias = tuple[
    bytes,
    int,
    int,
    tuple[int, int],
    int,
    list[bytes],
    int,
    tuple[bytes, int, int] | None,
    tuple[bytes, bytes] | None,
    int,
    list[list[bytes]],
    bool,
]


@dataclass(slots=True, eq=False)
class BlockedCommand:
    """One blocking command, which is either still blocked or has its reply, or a batch that has run."""

    origin: bytes
    client: int
    sequence: int
    since: tuple[int, int]
    """The log index and the position in that entry at which the command blocked. It orders the queues."""
    database: int
    argv: Argv
    """The blocking command. Empty once it has a reply, unless an entry below version 5 took that from the session.
    For a batch, the word TRY and its packed rows.
    """
    deadline_ms: int = 0
    """The time at which the command times out, or 0 for never."""
    run: SessionRequest | None = None
    """The session request that the command belongs to, if any."""
    reply: tuple[bytes, bytes] | None = None
    """The reply in RESP2 and RESP3, or None while the command is blocked. For a batch, its packed outcome and nothing."""
    reply_index: int = 0
    """The index of the entry that gave this attempt its reply. Until then 0, or why it is in no queue."""
    undo: list[Argv] = field(default_factory=list)
    """The commands that put back the elements that this command took. The first argument of each is its only key.
    To save a copy of large elements, it can instead be one item: FROM_REPLY and the command that ran.
    """
    retried: bool = False
    """Whether the client's node has retried the request, and so gets the reply by applying the log itself."""

    @property
    def is_batch(self) -> bool:
        """Whether this is the record of a pop batch."""
        return self.argv[:1] == [TRY]

    @property
    def counted_bytes(self) -> int:
        """What the reply counts towards the limit of its origin."""
        if self.reply is None or len(self.reply[0]) <= UNCOUNTED_BYTES:
            return 0
        resp2, resp3 = self.reply
        return len(resp2) + (0 if resp3 == resp2 else len(resp3))

    def undo_commands(self) -> list[Argv]:
        """Return the commands that undo a single command."""
        if self.reply is None or not self.undo or self.undo[0][0] != FROM_REPLY:
            return self.undo
        argv = self.undo[0][1:]
        return _blocking(argv).undo(argv, ReplyParser().feed(self.reply[0])[0])

    def batch_undo(self, rows: Container[int] = range(ROWS_MAX)) -> list[list[Argv]]:
        """Return the commands that undo each pop in ``rows`` of a batch, newest pop first."""
        assert self.reply is not None
        return [*undo_steps(decode_rows(self.argv[1]), decode_outcome(self.reply[0]), rows)][::-1]

    def may_return_to(self, slots: range, placement: Placement) -> bool:
        """Return whether undoing the command would change a key in one of ``slots``."""
        pops = self.batch_undo() if self.is_batch else [self.undo_commands()]
        return any(placement[self.database](argv[1]) in slots for undo in pops for argv in undo)

    def checksum(self) -> int:
        """Return the hash of :meth:`packed` in MessagePack, without copying a large reply."""
        row = self.packed()
        if self.reply is None or len(self.reply[0]) < _BIN32_BYTES_MIN:
            return xxh3_64_intdigest(encode_msgpack(row))
        hasher = xxh3_64(b"\x9c%b\x92" % encode_msgpack(row[:8])[1:])  # the headers of arrays of 12 and 2
        for part in self.reply:
            if len(part) < _BIN32_BYTES_MIN:
                hasher.update(encode_msgpack(part))
            else:
                hasher.update(b"\xc6" + len(part).to_bytes(4, "big"))
                hasher.update(part)
        hasher.update(encode_msgpack(row[9:])[1:])
        return hasher.intdigest()

    def packed(self) -> PackedCommand:
        """Serialize the command for a snapshot."""
        run = None if self.run is None else (self.run.session, self.run.sequence, self.run.acknowledged)
        return (
            self.origin,
            self.client,
            self.sequence,
            self.since,
            self.database,
            self.argv,
            self.deadline_ms,
            run,
            self.reply,
            self.reply_index,
            self.undo,
            self.retried,
        )


def unpacked(row: PackedCommand) -> BlockedCommand:
    """Decode the output of :meth:`BlockedCommand.packed`."""
    origin, client, sequence, since, database, argv, deadline_ms, run, answer, reply_index, undo, retried = row
    return BlockedCommand(
        origin,
        client,
        sequence,
        since,
        database,
        argv,
        deadline_ms,
        None if run is None else SessionRequest(*run),
        answer and reply_pair(*answer),
        reply_index,
        undo,
        retried,
    )


class BlockedClientListener(Protocol):
    """Receives events about blocked clients while an entry is applied. It must not change any replicated state."""

    def on_reply(self, blocked: BlockedCommand) -> None:
        """Called when a blocking command gets its reply, and again if the client's node retries the command."""
        ...

    def on_origin_dropped(self, origin: bytes) -> None:
        """Handle the removal of all blocked clients that were connected to the node ``origin``."""
        ...

    def replaced(self) -> None:
        """Called when the whole state is replaced, for example by a snapshot. The listener may have missed some
        replies.
        """
        ...


class BlockedClients:
    """The replicated state of blocking commands such as BLPOP: each client's latest command, and the queue at
    each key.
    """

    def __init__(
        self, keyspace: Keyspace, runner: Runner, sessions: Sessions, listener: BlockedClientListener | None = None
    ) -> None:
        self._keyspace = keyspace
        self._runner = runner
        self._sessions = sessions
        self.listener = listener
        self.index = 0
        """The index of the entry being applied."""
        self.by_origin: dict[bytes, dict[int, BlockedCommand]] = {}
        """Each client's newest blocking command, by origin node and client ID."""
        self.checksum = 0
        """A checksum of all commands for comparing replicas, or 0 if there are none."""
        self._attempts: dict[tuple[bytes, int], list[BlockedCommand]] = {}
        """The attempts of each session request, by session ID and sequence number. Any one stands for all in a queue."""
        self._queues: dict[tuple[int, bytes], OrderedDict[tuple[int, int], BlockedCommand]] = {}
        self._ready: dict[tuple[int, bytes], None] = {}
        """Keys that may be able to serve their queues, in the order in which they became ready."""
        self._fail_on_delete: set[tuple[int, bytes]] = set()
        """Keys whose queues may hold a command that fails when the key is deleted. Other queues ignore deletion."""
        self._timed: dict[tuple[int, int], BlockedCommand] = {}
        """The blocked commands that have a timeout, by ``since``."""
        self._deadlines: list[tuple[int, tuple[int, int]]] = []
        """A heap of timeouts. It may hold stale items for commands that already have a reply."""
        self._wake_ms: dict[tuple[int, bytes], int] = {}
        """For each key, a lower bound on when time alone makes it ready. Replicas may hold different bounds."""
        self._waiting_bytes = 0
        self.origin_bytes_max = 0
        """The limit on each item of :attr:`unconfirmed_bytes`, or 0 for none."""
        self.unconfirmed_bytes: dict[bytes, int] = {}
        self._delayed: dict[bytes, list[tuple[tuple[int, int], int]]] = {}
        """For each origin, a heap of its delayed commands as (since, client). It may hold stale items."""
        self.at_locks: dict[tuple[int, int], BlockedCommand] = {}
        """The pops that wait for a lock, by ``since``."""
        runner.serve_blocked, runner.disown_pop = None, self._disown

    def __len__(self) -> int:
        """Return the number of clients that are blocked now."""
        return sum(command.reply is None for clients in self.by_origin.values() for command in clients.values())

    # ------------------------------------------------------------ entries
    def apply(self, context: Context, commands: Sequence[Argv], ordinal: int) -> int:
        """Apply a request from the Raft log to block a client, to unblock one, or to drop disconnected clients.

        For a request to block or a batch, return the index of the log entry. Otherwise return the number of clients affected.
        """
        result = self._apply(context, commands, ordinal)
        if self.at_locks and commands[0][0] == ASK and lock_of(commands[0][2:]) not in {None, NO_LOCK}:
            self.run_unlocked(context)
        if self._delayed:
            self._run_delayed(context)
        return result

    def _apply(self, context: Context, commands: Sequence[Argv], ordinal: int) -> int:
        name, origin, *args = commands[0]
        if name == ASK:
            self._apply_ask(context, origin, args, commands[1], ordinal)
            return context.index
        if name == TRY:
            self._apply_try(context, origin, args, commands[1:], ordinal)
            return context.index
        if name == RECALL:
            return self._apply_recall(context, origin, int(args[0]), int(args[1]), {*map(int, args[2:])})
        if name == LEAVE:
            return self._apply_leave(context, origin, int(args[0]), int(args[1]))
        if name == UNBLOCK:
            return self._apply_unblock(origin, int(args[0]), int(args[1]), error=args[2] == b"ERROR")
        if name == GONE:
            return self._apply_gone(context, origin, _sequences(args))
        return self._apply_over(context, origin, int(args[0]), _sequences(args[1:]))

    def is_retry(self, args: Argv) -> bool:
        """Return whether ``args``, a request from the Raft log, repeats an earlier blocking command. The earlier
        command may still be blocked, or may already have its reply.
        """
        if args[0] != ASK:
            return False
        known = self.by_origin.get(args[1], {}).get(int(args[2]))
        if known is not None and int(args[3]) <= known.sequence:
            return True
        run = _run_of(args[2:])
        return run is not None and ((run.session, run.sequence) in self._attempts or self._sessions.has_reply(run))

    def _apply_ask(self, context: Context, origin: bytes, args: Argv, argv: Argv, ordinal: int) -> None:
        client, sequence, timeout_ms = map(int, args[:3])
        known = self.by_origin.get(origin, {}).get(client)
        if known is not None and sequence <= known.sequence:
            if sequence == known.sequence and known.reply is not None:
                self._resend_reply(known)
            return  # otherwise it is still blocked, or this is a late copy of a finished command
        if known is not None:
            self._confirm(context, known)  # its client has moved on
        run, lock = _run_of(args), lock_of(args)
        guard = self._runner.guard
        may_pop = lock is not None and lock != NO_LOCK and guard is not None and guard.hand_over(context, lock)
        resolve = _blocking(argv).resolve
        if resolve is not None:
            argv = resolve(context, argv)
        until = context.now_ms + timeout_ms if timeout_ms else 0
        blocked = BlockedCommand(origin, client, sequence, (context.index, ordinal), context.db_index, argv, until, run)
        if run is None or not self._resume(context, blocked, run):
            self._register(blocked)
            if lock is not None and lock != NO_LOCK:
                self._run_once(context, blocked, lock, may_pop=may_pop)
            else:
                self._start(context, blocked, may_wait=lock is None)
        self.serve(context)

    def _has_room(self, blocked: BlockedCommand) -> bool:
        return not self.unconfirmed_bytes or self.room(blocked.origin) > 0

    def _start(self, context: Context, blocked: BlockedCommand, *, may_wait: bool) -> None:
        if context.keyspace.locked_slots and self._waits_for_lock(context, blocked):
            self._set_state(blocked, AT_LOCK if may_wait else AT_LOCK_ONCE)
        elif not may_wait:
            self._run_once(context, blocked, NO_LOCK, may_pop=True)
        elif not self._has_room(blocked) and self._has_any_key(blocked):
            self._set_state(blocked, DELAYED)
        else:
            self._run_or_enqueue(context, blocked)

    @versioned
    def _waits_for_lock(self, context: Context, blocked: BlockedCommand) -> bool:
        guard, is_pop = self._runner.guard, _blocking(blocked.argv).value_type != "stream"
        return is_pop and guard is not None and guard.is_locked(context, blocked.database, blocked.argv)

    def _run_once(self, context: Context, blocked: BlockedCommand, lock: bytes, *, may_pop: bool) -> None:
        argv, guard, has_room = blocked.argv, self._runner.guard, self._has_room(blocked)
        reply = self._run_for(context, blocked, argv) if may_pop and has_room else NIL_ARRAY
        if guard is not None and has_room and lock.startswith(DECIDES):
            reply = guard.decide_pop(context, lock)
        self._complete(blocked, reply, None if reply is NIL_ARRAY else argv)

    def _run_or_enqueue(self, context: Context, blocked: BlockedCommand) -> None:
        argv = blocked.argv
        reply = self._run_for(context, blocked, argv)
        if (reply is None or reply is NIL_ARRAY) and _waiting_size(argv):
            try:
                context.require_memory(self._waiting_bytes + (len(self._queues) + len(argv)) * QUEUE_BYTES)
            except LimitError as error:
                reply = error.with_traceback(None)
        if reply is None or reply is NIL_ARRAY:
            self._enqueue(blocked)
            if _blocking(argv).wakes_by_time(argv):
                for key in _keys_of(blocked):  # serving a key schedules its wake-up
                    self._ready[blocked.database, key] = None
        else:
            self._complete(blocked, reply, argv)

    def _confirm(self, context: Context, blocked: BlockedCommand) -> None:
        """Forget a command whose reply was delivered. Delayed commands get the room before its client's next one."""
        self._remove(blocked, delivered=True)
        if blocked.run is not None:
            self._sessions.mark_sent(blocked.run.session, blocked.run.sequence)
        if self._delayed:
            self._run_delayed(context)

    def _apply_try(self, context: Context, origin: bytes, args: Argv, commands: Sequence[Argv], ordinal: int) -> None:
        client, sequence, proto, *numbers = map(int, args)
        known = self.by_origin.get(origin, {}).get(client)
        if known is not None:
            if sequence <= known.sequence:
                return
            self._confirm(context, known)  # a node reuses the ID only after it has delivered that reply
        rows: list[EqualRows] = []
        end = 0
        for size, count in zip(numbers[::2], numbers[1::2], strict=True):
            rows.append(([*commands[end : end + size]], count))
            end += size
        reply = encode_msgpack(run_batch(self._runner, context, rows, proto, self.room(origin))), b""
        since, argv = (context.index, ordinal), [TRY, encode_msgpack(rows)]
        batch = BlockedCommand(origin, client, sequence, since, context.db_index, argv, 0, None, reply, self.index)
        self._register(batch)
        if self.listener is not None:
            self.listener.on_reply(batch)

    def _apply_recall(self, context: Context, origin: bytes, client: int, sequence: int, rows: set[int]) -> int:
        batch = self.by_origin.get(origin, {}).get(client)
        if batch is None or batch.sequence != sequence or batch.reply is None or not batch.is_batch:
            return 0
        pops, outcome = batch.batch_undo(rows), decode_outcome(batch.reply[0])
        outcome.dropped = sorted(rows.union(outcome.dropped))
        self._count(batch, -1)
        batch.reply = encode_msgpack(outcome), b""
        self._count(batch, 1)
        for undo in pops:
            self._runner.put_back(context, batch.database, undo)
        self.serve(context)
        self._resend_reply(batch)
        return 1

    def _resend_reply(self, blocked: BlockedCommand) -> None:
        self._count(blocked, -1)
        blocked.retried = True
        self._count(blocked, 1)
        if self.listener is not None:
            self.listener.on_reply(blocked)

    def _resume(self, context: Context, blocked: BlockedCommand, run: SessionRequest) -> bool:
        """Handle a blocking command that a client retried within its session, possibly through another node.

        The retry inherits either the queue position of the first attempt or its stored reply. ``run`` holds the
        session ID and sequence number that identify the command. Return False if there was no earlier attempt.
        """
        try:
            answer = self._sessions.find(run, context.now_ms)
        except CommandError as error:
            answer = encode(error, 2), encode(error, 3)
        attempts = self._attempts.get((run.session, run.sequence))
        if attempts:
            blocked = replace(attempts[0], origin=blocked.origin, client=blocked.client, sequence=blocked.sequence)
            self._join_attempts(context, blocked, attempts)
        elif answer is None:
            return False
        else:
            blocked.reply, blocked.reply_index = answer, self.index
            self._detach_from_session(context, blocked)
        self._register(blocked)
        if blocked.reply is not None:
            self._resend_reply(blocked)
        return True

    @versioned
    def _join_attempts(self, _context: Context, blocked: BlockedCommand, _attempts: Sequence[BlockedCommand]) -> None:
        if blocked.reply is not None:
            # Members keep a delivery announcement until they have applied its index. With the first attempt's older
            # index, a lagging member would drop this attempt's announcement and later put the element back.
            blocked.reply_index = self.index

    @versioned
    def _detach_from_session(self, _context: Context, blocked: BlockedCommand) -> None:
        """Leave a stored reply in its session, even if this attempt does not deliver it."""
        blocked.run, blocked.argv = None, []

    def _apply_leave(self, context: Context, origin: bytes, client: int, sequence: int) -> int:
        blocked = self.by_origin.get(origin, {}).get(client)
        if blocked is None:
            return 0
        if blocked.sequence <= sequence:
            self._confirm(context, blocked)
        elif self._remove(blocked, delivered=False):
            self._undo(context, blocked)
            self.serve(context)
        return 1

    def _apply_unblock(self, origin: bytes, client: int, sequence: int, *, error: bool) -> int:
        blocked = self.by_origin.get(origin, {}).get(client)
        if blocked is None or blocked.sequence != sequence or blocked.reply is not None:
            return 0
        reply = UnblockedError("client unblocked via CLIENT UNBLOCK") if error else NIL_ARRAY
        if len(self._attempts_of(blocked)) == 1:
            self._complete(blocked, reply if error else self._timeout_reply(blocked))
        else:  # a node unblocks an attempt that its client has abandoned, which must not end the others
            self._remove(blocked, delivered=False)
            blocked.run = None
            self._register(blocked)
            self._set_reply(blocked, (encode(reply, 2), encode(reply, 3)), [])
        return 1

    def _apply_gone(self, context: Context, origin: bytes, unsent: dict[int, int]) -> int:
        clients = self.by_origin.get(origin, {}).values()
        waiting = [command for command in clients if command.reply is None]
        lost = [
            command
            for command in clients
            if command.reply is not None and unsent.get(command.client) == command.sequence and not command.retried
        ]
        return self._drop_origin(context, origin, [*waiting, *lost], lost)

    def _apply_over(self, context: Context, origin: bytes, index: int, delivered: dict[int, int]) -> int:
        clients = list(self.by_origin.get(origin, {}).values())
        lost = [
            command
            for command in clients
            if command.reply_index > index and delivered.get(command.client) != command.sequence
        ]
        return self._drop_origin(context, origin, clients, lost)

    def _drop_origin(
        self, context: Context, origin: bytes, clients: Sequence[BlockedCommand], lost: Sequence[BlockedCommand]
    ) -> int:
        undelivered = set(lost)
        for blocked in clients:
            if blocked not in undelivered:
                self._remove(blocked, delivered=True)
        # Undo in reverse order, so that the element served first ends up at the front.
        newest_first = sorted(lost, key=attrgetter("reply_index", "since"), reverse=True)
        to_undo = [blocked for blocked in newest_first if self._remove(blocked, delivered=False)]
        for blocked in to_undo:
            self._undo(context, blocked)
        self.serve(context)
        if self.listener is not None:
            self.listener.on_origin_dropped(origin)
        return len(clients)

    def _undo(self, context: Context, blocked: BlockedCommand) -> None:
        """Put back the elements that a blocking command such as BLPOP popped, as far as is still possible."""
        if blocked.is_batch:
            for undo in blocked.batch_undo():
                self._runner.put_back(context, blocked.database, undo)
            return
        is_undone = self._runner.put_back(context, blocked.database, blocked.undo_commands()) and (
            bool(blocked.undo) or (_is_nil_or_error(blocked.reply) and not _is_redirect(blocked.reply))
        )
        if blocked.run is not None:
            self._allow_retry(context, blocked.run, is_undone=is_undone)

    @versioned
    def _allow_retry(self, _context: Context, run: SessionRequest, *, is_undone: bool) -> None:
        """If the command's effect remains, its session keeps the reply, so that a retry does not run it a second time."""
        if is_undone:
            self._sessions.discard_reply(run)

    # ------------------------------------------------------------ serving
    def serve(self, context: Context) -> None:
        """Serve the clients that are blocked on keys that have become ready."""
        before = context.db_index
        while self._ready:
            ready, self._ready = self._ready, {}
            for number, key in ready:
                context.db_index = number
                queue = self._queues.get((number, key))
                while queue and self._try_serve(context, key, next(iter(queue.values()))):
                    pass
                # The first command may want another type or newer data, or a required key may be gone: try the whole
                # queue.
                if queue and (context.db.get_or_stub(key) is not None or (number, key) in self._fail_on_delete):
                    for blocked in list(queue.values()):
                        self._try_serve(context, key, blocked)
        context.db_index = before

    def _try_serve(self, context: Context, key: bytes, blocked: BlockedCommand) -> bool:
        value, blocking = context.db.get(key), _blocking(blocked.argv)
        if (
            blocking.unblock_error is not None
            and (error := blocking.unblock_error(context, blocked.argv, key)) is not None
        ):
            self._complete(blocked, error)
            return True
        if value is None or type_name(value) != blocking.value_type:
            return False
        if (argv := self._command_for(context, key, blocked, blocking, value)) is None:
            return False
        if self.unconfirmed_bytes and all(self.room(attempt.origin) <= 0 for attempt in self._attempts_of(blocked)):
            self._dequeue(blocked)
            self._set_state(blocked, DELAYED)
            return True
        reply = self._run_for(context, blocked, argv)
        if reply is None or reply is NIL_ARRAY:
            return False
        self._complete(blocked, reply, argv)
        return True

    @versioned
    def _command_for(
        self, _context: Context, key: bytes, blocked: BlockedCommand, blocking: Blocking, value: object
    ) -> Argv | None:
        """Return the command that serves a client from ``key``, or None if its ``value`` cannot serve it yet."""
        if not self._is_ready((blocked.database, key), blocked, value):
            return None
        return blocked.argv if blocking.rereads_all_keys else blocking.for_key(blocked.argv, key)

    def _run_for(self, context: Context, blocked: BlockedCommand, argv: Argv) -> Reply:
        """Run a blocking command. Its changes are those of its own client, whoever made it ready."""
        authors = self._runner.authors
        outer = authors.current
        if authors.of_request is not None:
            authors.current = authors.of_blocked(blocked.origin, blocked.client)
        reply = self._runner.call(context, argv)
        authors.current = outer
        return reply

    def _is_ready(self, db_key: tuple[int, bytes], blocked: BlockedCommand, value: object) -> bool:
        """Return whether ``value`` may serve the command now. If it will later, schedule a wake-up."""
        ready_at_ms = _blocking(blocked.argv).ready_at_ms
        at_ms = 0 if ready_at_ms is None else ready_at_ms(blocked.argv, value)
        if at_ms is None or at_ms <= self._keyspace.now_ms:
            return at_ms is not None
        self._wake_ms[db_key] = min(at_ms, self._wake_ms.get(db_key, at_ms))
        return False

    def wake(self, now_ms: int) -> None:
        """Mark the keys that the passing of time has made ready. Checking a key too early changes no replicated state."""
        for db_key in sorted([db_key for db_key, at_ms in self._wake_ms.items() if at_ms <= now_ms]):
            del self._wake_ms[db_key]
            value = self._keyspace.databases[db_key[0]].peek(db_key[1])
            for blocked in self._queues[db_key].values() if value is not None else ():
                blocking = _blocking(blocked.argv)
                is_waiting = blocking.wakes_by_time(blocked.argv) and type_name(value) == blocking.value_type
                if is_waiting and self._is_ready(db_key, blocked, value):
                    self._ready[db_key] = None
                    break

    def _complete(self, blocked: BlockedCommand, reply: Reply, argv: Argv | None = None) -> None:
        """Give a blocked command its reply, and remove the command from the queues of its keys.

        If the reply comes from running a command, ``argv`` is that command. ``argv`` is used to record how to put the
        popped elements back, in case the reply is never delivered.
        """
        self._dequeue(blocked)
        undo = []
        blocking = None if argv is None else lookup(argv).blocking
        if argv is not None and blocking is not None and not isinstance(reply, CommandError):
            undo = blocking.undo(argv, reply)
        encoded = reply_pair(encode(reply, 2), encode(reply, 3))
        if self.origin_bytes_max and argv is not None and undo and len(encoded[0]) > UNCOUNTED_BYTES:
            undo = [[FROM_REPLY, *argv]]
        if blocked.run is not None:
            self._sessions.store_late_reply(blocked.run, encoded, self._keyspace.now_ms)
        for attempt in self._attempts_of(blocked):
            self._set_reply(attempt, encoded, undo)

    def _set_reply(self, blocked: BlockedCommand, reply: tuple[bytes, bytes], undo: list[Argv]) -> None:
        self._count(blocked, -1)
        blocked.reply, blocked.reply_index, blocked.argv, blocked.undo = reply, self.index, [], undo
        self._count(blocked, 1)
        if self.listener is not None:
            self.listener.on_reply(blocked)

    def dismiss(self, database: int, reason: str) -> None:
        """End the waits in a database with an error, oldest first."""
        for blocked in self._waiting():
            if blocked.database == database:
                self._complete(blocked, UnblockedError(reason))
        self._ready = {db_key: None for db_key in self._ready if db_key[0] != database}
        self._forget_pops(self._keyspace, database)

    @versioned
    def _forget_pops(self, _keyspace: Keyspace, database: int) -> None:
        """Keep undelivered elements from being put back into a database that no longer holds their keys."""
        for blocked in (command for clients in self.by_origin.values() for command in clients.values()):
            if blocked.database == database and blocked.reply is not None:
                self._count(blocked, -1)
                blocked.undo = []
                if blocked.is_batch:
                    outcome = decode_outcome(blocked.reply[0])
                    outcome.dropped = [*range(len(outcome.replies))]
                    blocked.reply = encode_msgpack(outcome), b""
                self._count(blocked, 1)

    def expire_timeouts(self, now_ms: int) -> None:
        """Send the timeout reply to the commands whose deadline has passed."""
        while self._deadlines and self._deadlines[0][0] <= now_ms:
            blocked = self._timed.get(heapq.heappop(self._deadlines)[1])
            if blocked is not None:
                self._complete(blocked, self._timeout_reply(blocked))

    def _timeout_reply(self, blocked: BlockedCommand) -> Reply:
        """Nil would claim that the keys of a command in no queue are empty. TRYAGAIN would make clients repeat their session
        request, only to get the stored error again.
        """
        if blocked.reply_index <= AT_LOCK:
            return SlotError(self._keyspace.placement[blocked.database](max(_keys_of(blocked))))
        if blocked.reply_index != DELAYED or not self._has_any_key(blocked):
            return NIL_ARRAY
        return LimitError(
            "the command timed out while large replies to other blocked clients filled its node's memory, so nothing "
            "was changed. Send it again, or give the nodes more RAM",
            code="OOM",
        )

    def _has_any_key(self, blocked: BlockedCommand) -> bool:
        database = self._keyspace.databases[blocked.database]
        return any(database.stored(key) is not None for key in _keys_of(blocked))

    @property
    def next_expiry_ms(self) -> int | None:
        """A lower bound on the time of the next timeout or wake-up, or None if no blocked command has one."""
        timeout_ms = self._deadlines[0][0] if self._timed else None
        if not self._wake_ms:
            return timeout_ms
        wake_ms = min(self._wake_ms.values())
        return wake_ms if timeout_ms is None else min(wake_ms, timeout_ms)

    # ------------------------------------------------------------ unconfirmed replies
    def room(self, origin: bytes) -> int:
        """Return how many more bytes of replies an origin may get before it has to confirm some."""
        return (self.origin_bytes_max or sys.maxsize) - self.unconfirmed_bytes.get(origin, 0)

    def needs_confirmations(self, origin: bytes) -> bool:
        """Return whether an origin should confirm its counted replies at once."""
        return origin in self._delayed or 0 < self.origin_bytes_max < 2 * self.unconfirmed_bytes.get(origin, 0)

    def _set_state(self, blocked: BlockedCommand, state: int) -> None:
        """Take a command out of the queues for a reason such as DELAYED, or with 0 make it ready to run."""
        self.at_locks.pop(blocked.since, None)
        for attempt in self._attempts_of(blocked):
            self._count(attempt, -1)
            attempt.reply_index = state
            self._count(attempt, 1)
        if state:
            self._enqueue(blocked)

    def _run_delayed(self, context: Context) -> None:
        """Run the delayed commands of the origins that have room."""
        self._restart(context, self._take_delayed())

    def _take_delayed(self) -> Iterator[BlockedCommand]:
        for origin, heap in sorted(self._delayed.items()):
            while heap and self.room(origin) > 0:
                since, client = heapq.heappop(heap)
                blocked = self.by_origin.get(origin, {}).get(client)
                if blocked is not None and blocked.since == since and blocked.reply_index == DELAYED:
                    yield blocked
            if not heap:
                del self._delayed[origin]

    def run_unlocked(self, context: Context) -> None:
        """Run the pops whose locks have ended, oldest first. Call this after whatever may end a lock."""
        waiting = (self.at_locks[since] for since in sorted(self.at_locks))
        self._restart(context, (blocked for blocked in waiting if not self._waits_for_lock(context, blocked)))

    def _restart(self, context: Context, commands: Iterable[BlockedCommand]) -> None:
        before, has_run = context.db_index, False
        rejoined: set[tuple[int, bytes]] = set()
        for blocked in commands:
            may_wait = blocked.reply_index != AT_LOCK_ONCE
            self._set_state(blocked, 0)
            context.db_index, has_run = blocked.database, True
            self._start(context, blocked, may_wait=may_wait)
            if blocked.reply is None:
                rejoined.update((blocked.database, key) for key in _queued_keys(blocked))
        for db_key in rejoined:  # they keep their places
            self._queues[db_key] = OrderedDict(sorted(self._queues[db_key].items()))
        context.db_index = before
        if has_run:
            self.serve(context)

    # ------------------------------------------------------------ moves between shards
    def redirect(self, slots: range) -> None:
        """End the waits for keys in ``slots`` with WRONGSHARD, oldest first."""
        for blocked in self._waiting():
            slot_of = self._keyspace.placement[blocked.database]
            if keys := [key for key in _keys_of(blocked) if slot_of(key) in slots]:
                self._complete(blocked, SlotError(slot_of(max(keys))))

    def unconfirmed(self, slots: range) -> list[bytes]:
        """Return the origins that may still put an element back into one of ``slots``."""
        return [
            origin
            for origin, clients in self.by_origin.items()
            if any(command.may_return_to(slots, self._keyspace.placement) for command in clients.values())
        ]

    # ------------------------------------------------------------ bookkeeping
    def _waiting(self) -> list[BlockedCommand]:
        """Return one attempt of each queued or delayed command, oldest first."""
        commands = (command for clients in self.by_origin.values() for command in clients.values())
        found = {command.since: command for command in commands if command.reply is None}
        return [found[since] for since in sorted(found)]

    def _count(self, blocked: BlockedCommand, sign: int) -> None:
        """Remove ``blocked`` from the checksum and the other derived state (-1), or add it (1).

        Call this twice around each change to ``blocked``.
        """
        self.checksum ^= blocked.checksum()
        if blocked.reply is None:
            self._waiting_bytes += sign * _waiting_size(blocked.argv)
            if blocked.reply_index == DELAYED and sign > 0:
                heapq.heappush(self._delayed.setdefault(blocked.origin, []), (blocked.since, blocked.client))
        elif (size := blocked.counted_bytes) and (total := self.unconfirmed_bytes.pop(blocked.origin, 0) + sign * size):
            self.unconfirmed_bytes[blocked.origin] = total

    def _register(self, blocked: BlockedCommand) -> None:
        self.by_origin.setdefault(blocked.origin, {})[blocked.client] = blocked
        if blocked.run is not None:
            self._attempts.setdefault((blocked.run.session, blocked.run.sequence), []).append(blocked)
        self._count(blocked, 1)

    def _unregister(self, blocked: BlockedCommand) -> None:
        clients = self.by_origin[blocked.origin]
        del clients[blocked.client]
        if not clients:
            del self.by_origin[blocked.origin]
        if blocked.run is not None:
            attempts = self._attempts_of(blocked)
            attempts.remove(blocked)
            if not attempts:
                del self._attempts[blocked.run.session, blocked.run.sequence]
        self._count(blocked, -1)

    def _attempts_of(self, blocked: BlockedCommand) -> list[BlockedCommand]:
        run = blocked.run
        return [blocked] if run is None else self._attempts[run.session, run.sequence]

    def _remove(self, blocked: BlockedCommand, *, delivered: bool) -> bool:
        """Forget a command, and return whether it has a reply that must now be undone.

        ``delivered`` says whether its reply, if it has one, may have reached the client.
        """
        others = [attempt for attempt in self._attempts_of(blocked) if attempt is not blocked]
        self._unregister(blocked)
        if blocked.reply is None:
            if others:
                self._replace_in_queues(others[0])
            else:
                self._dequeue(blocked)
        elif delivered and others and blocked.run is not None:
            self._disown(blocked.run.session, blocked.run.sequence)
        return blocked.reply is not None and not delivered and not others

    def _disown(self, session: bytes, sequence: int) -> bool:
        """Keep the attempts of a session request from putting its elements back. Return False if one already has."""
        attempts = self._attempts.get((session, sequence))
        if not attempts or attempts[0].reply is None:
            return session not in self._sessions.by_id or self._sessions.has_reply(SessionRequest(session, sequence, 0))
        for attempt in self._attempts.pop((session, sequence)):
            self._count(attempt, -1)
            attempt.run, attempt.undo = None, []
            self._count(attempt, 1)
        return True

    def _replace_in_queues(self, blocked: BlockedCommand) -> None:
        """Let ``blocked`` stand for its session request at the queue positions that another attempt has held."""
        for key in _queued_keys(blocked):
            self._queues[blocked.database, key][blocked.since] = blocked
        if blocked.reply_index <= AT_LOCK:
            self.at_locks[blocked.since] = blocked
        if blocked.deadline_ms:
            self._timed[blocked.since] = blocked

    def _enqueue(self, blocked: BlockedCommand) -> None:
        for key in _queued_keys(blocked):
            queue = self._queues.get((blocked.database, key))
            if queue is None:
                queue = self._queues[blocked.database, key] = OrderedDict()
                self._watch_key(blocked.database, key)
            queue[blocked.since] = blocked
            if _blocking(blocked.argv).unblock_error is not None:
                self._fail_on_delete.add((blocked.database, key))
        if blocked.reply_index <= AT_LOCK:
            self.at_locks[blocked.since] = blocked
        if blocked.deadline_ms:
            self._timed[blocked.since] = blocked
            heapq.heappush(self._deadlines, (blocked.deadline_ms, blocked.since))

    def _dequeue(self, blocked: BlockedCommand) -> None:
        self.at_locks.pop(blocked.since, None)
        for key in _keys_of(blocked):
            queue = self._queues.get((blocked.database, key))
            if queue is not None and queue.pop(blocked.since, None) is not None and not queue:
                del self._queues[blocked.database, key]
                self._fail_on_delete.discard((blocked.database, key))
                self._wake_ms.pop((blocked.database, key), None)
                self._unwatch_key(blocked.database, key)
        if (
            self._timed.pop(blocked.since, None) is not None
            and len(self._deadlines) > 2 * len(self._timed) + HEAP_SLACK
        ):
            self._deadlines = [(command.deadline_ms, since) for since, command in self._timed.items()]
            heapq.heapify(self._deadlines)

    def _watch_key(self, number: int, key: bytes) -> None:
        """Make database ``number`` report changes to ``key``, so that the clients blocked on that key can be served."""
        database = self._keyspace.databases[number]
        if database.awaited is None:
            database.awaited = {}
        database.awaited[key] = partial(self._changed, number)
        self._runner.serve_blocked = self.serve

    def _unwatch_key(self, number: int, key: bytes) -> None:
        database = self._keyspace.databases[number]
        if database.awaited is not None:
            database.awaited.pop(key, None)
            database.awaited = database.awaited or None
        if not self._queues:
            self._runner.serve_blocked = None

    def _changed(self, number: int, key: bytes) -> None:
        db_key = (number, key)
        value = self._keyspace.databases[number].stored(key)
        if db_key in self._ready or (value is None and db_key not in self._fail_on_delete):
            return
        kind = None if value is None else type_name(value)
        ways = (_blocking(command.argv) for command in self._queues[db_key].values())
        if any(blocking.value_type == kind or blocking.unblock_error is not None for blocking in ways):
            self._ready[db_key] = None
            self._keyspace.on_rollback(self._ready.pop, db_key)

    # ------------------------------------------------------------ snapshots
    def packed(self) -> list[PackedCommand]:
        """Serialize all commands for a snapshot, oldest first."""
        found = [command for clients in self.by_origin.values() for command in clients.values()]
        return [command.packed() for command in sorted(found, key=attrgetter("since", "origin", "client"))]

    def restore(self, rows: Iterable[PackedCommand]) -> None:
        """Load the output of :meth:`packed`."""
        for row in rows:
            blocked = unpacked(row)
            self._register(blocked)
            if blocked.reply is None:
                self._enqueue(blocked)
                if _blocking(blocked.argv).wakes_by_time(blocked.argv):
                    self._wake_ms.update(dict.fromkeys(((blocked.database, key) for key in _queued_keys(blocked)), 0))


def _blocking(argv: Argv) -> Blocking:
    found = lookup(argv).blocking
    assert found is not None  # only blocking commands are queued
    return found


def _is_nil_or_error(reply: tuple[bytes, bytes] | None) -> bool:
    return reply is None or reply[1].startswith((b"_", b"-"))


def _is_redirect(reply: tuple[bytes, bytes] | None) -> bool:
    """Return whether the reply lets a client send its command anew. No copy of the old request may run after that."""
    return reply is not None and reply[1].startswith(b"-%b " % SlotError.code.encode())


def node_of(origin: bytes) -> str:
    """Return the node id in ``origin``, a name of the form ``<node id>/<suffix>`` that identifies one run of a node's
    process.
    """
    return origin.decode(errors="replace").rpartition("/")[0]


def _run_of(args: Argv) -> SessionRequest | None:
    """Extract the client session fields from the arguments of a request to block, or return None if there are none.

    ``args`` is ``client seq ms [session sequence acked]``. The optional fields let a retry be recognised.
    """
    return SessionRequest(args[3], int(args[4]), int(args[5])) if len(args) > 4 else None


def lock_of(args: Argv) -> bytes | None:
    """Return the lock among the same arguments, if there is one."""
    return args[-1] if len(args) % 3 else None


def _sequences(args: Sequence[bytes]) -> dict[int, int]:
    """Parse alternating client IDs and sequence numbers into a dict."""
    return dict(zip(map(int, args[::2]), map(int, args[1::2]), strict=True))


def _waiting_size(argv: Argv) -> int:
    """Return the memory that a long command takes while it waits, or 0 for a short one."""
    size = sum(map(len, argv)) + ARGUMENT_BYTES * len(argv)
    return size if size > SHORT_COMMAND_BYTES else 0


def _keys_of(blocked: BlockedCommand) -> Iterable[bytes]:
    return dict.fromkeys(_blocking(blocked.argv).keys(blocked.argv))


def _queued_keys(blocked: BlockedCommand) -> Iterable[bytes]:
    """A command that is delayed or waits for a lock is in no queue, and only keeps its timeout."""
    return () if blocked.reply_index < 0 else _keys_of(blocked)


# ---------------------------------------------------------------- groups
def block_group(
    origin: bytes,
    client: int,
    sequence: int,
    timeout_ms: int,
    database: int,
    argv: Argv,
    run: SessionRequest | None = None,
    lock: bytes = b"",
) -> Group:
    """Build the log record that runs a blocking command for a client that is connected to the node ``origin``.

    Proposing the same record again is safe. If the node has missed the command's reply, it does so to get the reply.
    """
    numbers = [b"%d" % number for number in (client, sequence, timeout_ms)]
    session = [] if run is None else [run.session, b"%d" % run.sequence, b"%d" % run.acknowledged]
    head = [ASK, origin, *numbers, *session, *([lock] if lock else [])]
    return Group(WAITING, database, 2, encode_commands([head, argv]))


def try_group(
    origin: bytes, client: int, sequence: int, database: int, proto: int, rows: Iterable[tuple[bytes, int, int]]
) -> Group:
    """Build the log record that runs a pop batch, and encodes its replies in RESP version ``proto``.

    ``rows`` has, for each run of equal rows: one row in RESP, its number of commands, and the number of rows.
    """
    head = [TRY, origin, b"%d" % client, b"%d" % sequence, b"%d" % proto]
    parts, commands = [], 1
    for raw, size, count in rows:
        head += b"%d" % size, b"%d" % count
        parts.append(raw)
        commands += size
    return Group(WAITING, database, commands, b"".join([encode_command(head), *parts]))


def recall_group(origin: bytes, client: int, sequence: int, rows: Iterable[int]) -> Group:
    """Build the log record that undoes the pops in ``rows`` of a batch, and makes its node take the reply from the log.

    Proposing it again is safe.
    """
    return _control_group(RECALL, origin, client, sequence, *rows)


def leave_group(origin: bytes, client: int, sequence: int) -> Group:
    """Build the log record that says that a client has disconnected.

    ``sequence`` is the number of the last blocking command whose reply the client received.
    """
    return _control_group(LEAVE, origin, client, sequence)


def unblock_group(origin: bytes, client: int, sequence: int, *, error: bool) -> Group:
    """Build the log record that ends a blocking command now, with a timeout reply or an error."""
    return _control_group(UNBLOCK, origin, client, sequence, b"ERROR" if error else b"TIMEOUT")


def origin_unreachable_group(origin: bytes, unsent: Iterable[tuple[int, int]]) -> Group:
    """Build the log record that drops the blocked clients of the unreachable node ``origin``.

    ``unsent`` lists, as (client, sequence), the replies that were not sent to that node. The elements that were popped
    for those replies are put back into their keys.
    """
    return _control_group(GONE, origin, *(number for item in unsent for number in item))


def origin_exited_group(origin: bytes, index: int, delivered: Iterable[tuple[int, int]]) -> Group:
    """Build the log record that drops the blocked clients of the node ``origin``, whose process has exited.

    ``delivered`` lists, as (client, sequence), the replies that the node passed on to its clients. It covers only
    replies produced after log entry ``index``.
    """
    return _control_group(OVER, origin, index, *(number for item in delivered for number in item))


def _control_group(name: bytes, origin: bytes, *args: int | bytes) -> Group:
    argv = [name, origin, *(word if isinstance(word, bytes) else b"%d" % word for word in args)]
    return Group(WAITING, 0, 1, encode_commands([argv]))


_ARGUMENT_COUNTS: Final = {ASK: (5, 6, 8, 9), LEAVE: (4,), UNBLOCK: (5,)}
"""The valid argument counts of each command. GONE takes any even count and OVER any odd count."""
_ARGUMENTS_MIN: Final = {TRY: 7, RECALL: 4}


def check(commands: Sequence[Argv]) -> None:
    """Raise InvariantError unless the commands are a well-formed log record about blocked clients (a WAITING group)."""
    args = commands[0] if commands else []
    name = args[0] if args else b""
    valid = len(args) in _ARGUMENT_COUNTS.get(name, ()) or (
        name in {GONE, OVER} and len(args) >= 2 + (name == OVER) and len(args) % 2 == (name == OVER)
    )
    valid = valid or (name in _ARGUMENTS_MIN and len(args) >= _ARGUMENTS_MIN[name])
    numbers = args[2:]
    if valid and name == TRY:
        valid = args[4] in {b"2", b"3"} and len(args) % 2 == 1
    elif valid and name == ASK:
        valid = len(commands) == 2 and _blocks(commands[1]) and (len(args) < 8 or len(args[5]) == SESSION_ID_BYTES)
        numbers = args[2:5] + args[6:8]
    elif valid:
        valid = len(commands) == 1 and (name != UNBLOCK or numbers.pop() in {b"TIMEOUT", b"ERROR"})
    if not (
        valid
        and len(args[1]) <= ORIGIN_BYTES_MAX
        and all(number.isdigit() and len(number) < DIGITS_MAX for number in numbers)
        and (name != TRY or _has_rows([*map(int, args[5:])], len(commands) - 1))
    ):
        msg = f"malformed WAITING group: it has {len(commands)} commands and begins with {args[:3]!r}"
        raise InvariantError(msg)


def check_packed(rows: Iterable[PackedCommand]) -> None:
    """Raise InvariantError unless the blocked commands of a snapshot are valid."""
    for row in rows:
        command = unpacked(row)
        if (
            command.database >= DATABASES_MAX
            or (command.reply is None and not command.argv)
            or (command.argv and not (_has_outcome(command) if command.is_batch else _blocks(command.argv)))
            or any(len(argv) < 2 or (argv[0] == FROM_REPLY and not _blocks(argv[1:])) for argv in command.undo)
        ):
            msg = f"snapshot is damaged: a client waits in database {command.database} for {command.argv[:2]!r}"
            raise InvariantError(msg)


def _has_rows(numbers: Sequence[int], commands: int) -> bool:
    return min(numbers) > 0 and sum(numbers[::2]) == commands and sum(numbers[1::2]) <= ROWS_MAX


def _has_outcome(batch: BlockedCommand) -> bool:
    if batch.reply is None or len(batch.argv) != 2:
        return False
    try:
        rows, outcome = decode_rows(batch.argv[1]), decode_outcome(batch.reply[0])
    except msgspec.DecodeError:
        return False
    return sum(count for _, count in rows) == len(outcome.replies)


def _blocks(argv: Argv) -> bool:
    """Return whether ``argv`` is a command that blocks when it finds no data."""
    try:
        blocking = lookup(argv).blocking
        return blocking is not None and blocking.timeout_ms(argv) is not None
    except CommandError:
        return False
