"""Runs commands on the state, either as parsed arguments or directly from RESP bytes to encoded replies.

The handlers in :mod:`raftkv.commands` define what each command does (the *general path*). The most common commands also
have a *fast path* in :mod:`raftkv.fast`. Any command that the fast path does not handle falls back to this module.

:meth:`Runner.run_rows` runs a request. Each level tries the fast path first, and passes what that declines to the next:
a row to :meth:`Runner.run_encoded`, and a command to :meth:`Runner.run_one`. A command that is part of a script or a
transaction enters at :meth:`Runner.call` instead, because nothing may happen between it and the next.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, Protocol

from raftkv.commands import atomicity
from raftkv.commands.blocking import can_undo
from raftkv.commands.held_values import admit_values
from raftkv.commands.nested_groups import GROUP
from raftkv.commands.registry import TABLE, Argv, Context, Reactions, lookup, unknown_command_message
from raftkv.commands.request_memory import check_growth, new_budget
from raftkv.errors import (
    CommandError,
    DroppedBranchError,
    InvariantError,
    LimitError,
    OutOfMemoryError,
    UnknownOutcomeError,
)
from raftkv.fast import decode_scalars, parse, total_length
from raftkv.machine.alarms import any_takes_space, needs_free_memory, takes_space
from raftkv.machine.authors import NO_AUTHOR, Authors
from raftkv.machine.batch import commands_in
from raftkv.machine.growth import GrowthLimit, may_add_data
from raftkv.machine.results import (
    ERROR_LENGTH_MAX,
    NOT_RUN,
    REPLY_TOO_LARGE,
    SMALL_RESULT_BYTES,
    EncodedReplies,
    Requester,
    RowResults,
    encode_replies,
    is_too_long_to_keep,
    new_replies,
)
from raftkv.machine.shards.guard import SlotGuard, runs_again
from raftkv.machine.stepper import Stepper
from raftkv.machine.watches import ChangeListener
from raftkv.protocol.encoder import encode_short
from raftkv.protocol.replies import Reply
from raftkv.protocol.sizes import SMALL
from raftkv.protocol.string_pool import StringPool
from raftkv.rules import CURRENT
from raftkv.store.database.fast_path import FAST_REPLY_BYTES_MAX
from raftkv.versions import GROWTH_CEILING, LATEST, PUT_BACK_ON_FULL_DISK

if TYPE_CHECKING:
    from raftkv.fast.plain import Buffer


GENERAL_PATH_MAX: Final = 4
"""Up to this many already parsed commands run on the general path, as the fast path would gain nothing."""
_GROWTH: Final = 8
"""Each time the fast path runs nothing, this many times more commands take the general path before the next attempt."""
_FAST_ROWS_MAX: Final = 128
"""Under ``maxmemory``, the fast path runs this many rows of writes before their replies can be deferred."""
_SCRIPTS: Final = frozenset(b"EVAL EVALSHA FCALL RAFT.AS RAFT.GROUP eval evalsha fcall".split())
"""Commands that never gain from the fast path, however many there are."""
_TRIMS: Final = frozenset(b"LTRIM ZREMRANGEBYLEX ZREMRANGEBYRANK ZREMRANGEBYSCORE".split())
"""These have short replies, and an undo log would need memory for each element that they free."""
_SCALAR_NAMES: Final = b"""
    GET SET SETNX SETEX PSETEX GETDEL GETEX MSET APPEND STRLEN INCR DECR INCRBY DECRBY EXISTS DEL UNLINK TYPE EXPIRE
    PEXPIRE TTL PTTL PERSIST HSET HMSET HGET HLEN HEXISTS HINCRBY HDEL LPUSH RPUSH LPOP RPOP LLEN SADD SREM SISMEMBER
    SCARD ZADD ZREM ZCARD XADD
"""
SCALAR_COMMANDS: Final = frozenset((_SCALAR_NAMES + _SCALAR_NAMES.lower()).split())
"""The commands whose fast-path reply is always a string, an integer or nil, so that its RESP2 form gives its value."""
_NAME: Final = itemgetter(0)


class Observer(ChangeListener, Protocol):
    """A listener for key changes that is also told when each command begins and ends. A change that is reported outside
    any command is the removal of an expired key.
    """

    def prefixes(self) -> Mapping[int, Iterable[bytes]]:
        """Return the prefixes of the keys to observe, by database number (see :mod:`raftkv.store.key_filter`).

        Commands that change no such key may run on the fast path, without :meth:`begin` and :meth:`end`.
        """
        ...

    def begin(self) -> None:
        """Called before each command runs. Calls nest: the commands that a script runs begin and end inside
        its EVAL.
        """
        ...

    def end(self, context: Context, argv: Argv) -> None:
        """Handle the end of a command."""
        ...


def _check_known(argv: Argv, version: int) -> None:
    """Fail a command that is newer than its log entry, as does the older leader that logged it without knowing it."""
    command = TABLE.get(argv[0]) or TABLE.get(argv[0].upper())
    if command is not None and command.is_unknown_in(version):
        raise CommandError(unknown_command_message(argv))


def reply_too_large(limit: int) -> LimitError:
    """Return the error for a request that was rolled back, because every replica would have to keep its reply."""
    return LimitError(
        f"the reply would exceed {limit} bytes, the most that can now be kept for a retry, so nothing was changed. Request "
        "less data at once, or use no session or idempotency key and stay on one shard"
    )


def parse_short(raw: bytes, count: int) -> list[Argv] | None:
    """Parse a row that the fast path has declined, unless it is long enough to be worth another attempt."""
    return parse(raw, 0, count, len(raw), len(raw))[0] if count <= GENERAL_PATH_MAX else None


class Runner:
    """Executes commands on the fast or the general path, and refuses writes while disk or memory is full."""

    defers_reads = False
    """Whether :attr:`defer` gets the results of reads too, because nothing else makes them wait for room."""

    def __init__(self) -> None:
        self.refusal: CommandError | None = None
        """The error for commands that may use space while a NOSPACE alarm is active, otherwise None."""
        self.full = False
        """Whether memory is full. Commands that may use space are then refused, unless their context overrides it."""
        self._dropped: int | None = None
        self._reads = frozenset(
            name for name, command in TABLE.items() if "readonly" in command.flags and not command.subcommands
        )
        self.set_refusal(None)
        self.growth = GrowthLimit(self, self._run, lambda: self.set_full(full=True))
        self.observers: Sequence[Observer] = ()
        """The registered observers. While there are none, observation costs nothing."""
        self.removal_observers: Sequence[Observer] = ()
        """The observers that are told only of expired and evicted keys, and so cost commands nothing."""
        self.authors = Authors()
        self.disown_pop: Callable[[bytes, int], bool] = lambda _session, _sequence: True
        self.serve_blocked: Callable[[Context], None] | None = None
        """Serves the blocked clients that a command has made ready, before the next command. None if no client is
        blocked.
        """
        self.run_nested: Callable[[Context, Argv], Reply] = self._call
        """Runs RAFT.GROUP, which needs the rest of the state machine."""
        self.stepper: Stepper | None = None
        """Set while an entry is applied one command at a time."""
        self.after_command: Callable[[], None] | None = None
        """Called between the commands of an entry, where no command holds a value, so that values can be spilled."""
        self.guard: SlotGuard | None = None
        """Refuses commands for the slots of other shards. None if the cluster is not sharded."""
        self.on_reply_error: Callable[[Exception], None] | None = None
        self.defer: Callable[[Any, int, Any], Any] = lambda result, _size, _request: result
        """Is offered each large result of a write, with its size and its request if known, so that the results of an
        entry do not pile up in memory. Returns it, or a :class:`raftkv.machine.results.DeferredResult`.
        """
        self.failed: Argv | None = None
        """The outermost command that last raised anything but a CommandError."""

    def set_refusal(self, refusal: CommandError | None) -> None:
        """Refuse the commands that may grow the data (Redis' ``denyoom`` flag) with the error ``refusal``. None lifts
        the refusal.

        The dispatch table is rebuilt here, so the hot path needs no check of its own.
        """
        self.refusal = refusal
        self._accepts_writes = refusal is None and not self.full and self._dropped is None
        self._versioned = {
            name: (command.function, command.arity)
            for name, command in TABLE.items()
            if command.scope == "data"
            and self._dropped is None
            and not command.subcommands
            and (self._accepts_writes or not (takes_space(command) or (self.full and command.write)))
        }
        """Handler and arity of the commands without subcommands, by common spellings: one lookup on the hot path."""
        self._direct = {name: (CURRENT.get(rule, rule), arity) for name, (rule, arity) in self._versioned.items()}
        """The same for entries of the latest cluster version, without the call that selects a rule."""

    def set_full(self, *, full: bool) -> None:
        """Set whether memory is full."""
        if full != self.full:
            self.full = full
            self.set_refusal(self.refusal)

    def set_dropped(self, database: int | None) -> None:
        """Refuse the commands that use ``database``, whose branch the running group has dropped. None ends that."""
        if database != self._dropped:
            self._dropped = database
            self.set_refusal(self.refusal)

    def transaction_refusal(self, commands: Sequence[Argv]) -> CommandError | None:
        """Return the EXECABORT error for a transaction in which a command would be refused, otherwise None."""
        if (self.refusal is None and not self.full) or not any_takes_space(commands):
            return None
        return CommandError(f"Transaction discarded because of: {self.refusal or OutOfMemoryError()}", code="EXECABORT")

    def report_removed(self, database: int, keys: Sequence[bytes]) -> None:
        """Tell :attr:`removal_observers` of keys that have just expired or been evicted."""
        for observer in self.removal_observers:
            for key in keys:
                observer.changed(database, key)

    # ------------------------------------------------------------ general path
    def run(self, context: Context, commands: Sequence[Argv]) -> list[Reply]:
        """Run independent commands on the general path. A command's error is its reply."""
        if len(commands) == 1:
            return [self.run_one(context, commands[0])]
        share = StringPool().share
        return [share(self.run_one(context, argv)) for argv in commands]

    def run_one(self, context: Context, argv: Argv, reply_bytes_max: int = 0, /) -> Reply:
        """Run an independent command, and whatever is due before the next: evictions, blocked clients and spilling.

        If ``reply_bytes_max`` is given, a command with a longer reply is rolled back.
        """
        if self.stepper is not None and (skipped := self.stepper.admit((argv,))) is not None:
            return skipped
        if argv[0] == GROUP and not TABLE[GROUP].is_unknown_in(context.version):
            return self.run_nested(context, argv)
        growth = self.growth
        if reply_bytes_max:
            growth.admit(context, (argv,))
            savepoint = None if argv[0].upper() in _TRIMS else atomicity.begin(context)
            reply = self._call(context, argv)
            is_refused = type(reply) not in SMALL and is_too_long_to_keep(context, reply, reply_bytes_max)
            if atomicity.end(savepoint, is_refused=is_refused):
                reply = reply_too_large(reply_bytes_max)
            growth.settle(context, (argv,))
        elif (ceiling := growth.ceiling) is None or (argv[0] in growth.untracked and context.meter is None):
            reply = self._call(context, argv) if self.observers else self._run(context, argv)
        else:
            if growth.grown > ceiling:
                growth.admit(context, (argv,))
            if self.observers or (context.version < LATEST and context.version not in GROWTH_CEILING):
                reply = self._call(context, argv)
            elif argv[0] in growth.scripts:  # these two cases only save calls
                reply = growth.measure_script(context, growth.run, argv)
            elif argv[0] in growth.amplifying and context.meter is None and not growth.in_transaction:
                reply = growth.run_amplifying(context, argv)
            else:
                reply = self._call(context, argv)
            if growth.grown > ceiling:
                growth.settle(context, (argv,))
        if self.serve_blocked is not None:
            self.serve_blocked(context)
        if self.after_command is not None:
            self.after_command()
        return reply

    def _call(self, context: Context, argv: Argv) -> Reply:
        """Run one command of a script, a transaction or another atomic step. It is observed and counted."""
        growth = self.growth
        is_counted = (
            growth.ceiling is not None
            and context.version in GROWTH_CEILING
            and (context.meter is not None or argv[0] not in growth.untracked)
        )
        if not self.observers or context.keyspace.local:  # a local read changes nothing
            return growth.measure(context, argv) if is_counted else self._run(context, argv)
        for observer in self.observers:
            observer.begin()
        reply = growth.measure(context, argv) if is_counted else self._run(context, argv)
        for observer in self.observers:
            observer.end(context, argv)
        return reply

    call = _call  # a subclass can override it without affecting run_one

    def follow_up(self, context: Context, argv: Argv, script: Reactions) -> CommandError | None:
        """Implement :class:`raftkv.commands.registry.FollowUps`. The script is atomic with the running command."""
        for observer in self.observers:
            observer.end(context, argv)
        author, self.authors.current = self.authors.current, NO_AUTHOR
        # Or a hook would keep the deletions from running that end a disk alarm.
        if (alarm := self.refusal if context.keyspace.savepoint is not None else None) is not None:
            self.set_refusal(None)
        if self.growth.ceiling is None:
            refusal = script()
        else:
            refusal = self.growth.measure_script(context, lambda *_: script(), argv)
        if alarm is not None:
            self.set_refusal(alarm)
        self.authors.current = author
        for observer in self.observers:
            observer.begin()  # so that the command's own end reports nothing twice
        return refusal

    def discard_events(self) -> None:
        """Implement :class:`raftkv.commands.registry.FollowUps`."""
        for observer in self.observers:
            observer.begin()

    def run_postponed(self, context: Context, argv: Argv, script: Reactions) -> CommandError | None:
        """Like :meth:`follow_up`, but after ``argv``, the last command of a transaction, has ended."""
        for observer in self.observers:
            observer.begin()
        refusal = self.follow_up(context, argv, script)
        for observer in self.observers:
            observer.end(context, argv)
        return refusal

    def put_back(self, context: Context, database: int, undo: Sequence[Argv]) -> bool:
        """Run the commands that undo one pop, and return whether all had an effect."""
        guard = self.guard
        if guard is not None and context.keyspace.locked_slots and guard.defer_put_back(database, undo):
            return True
        before, context.db_index = context.db_index, database
        context.is_undo = True
        full, context.out_of_memory = context.out_of_memory, False  # an element must not be lost for lack of memory,
        refusal = self.refusal if context.version in PUT_BACK_ON_FULL_DISK else None  # or of disk
        if refusal is not None:
            self.set_refusal(None)
        is_undone, refused, context.refused_slots = can_undo(context, undo), context.refused_slots, set()
        for argv in undo if is_undone else ():
            if guard is not None:
                guard.thaw(context.db.slot_of(argv[1]))
            reply = self.call(context, argv)
            if not reply or isinstance(reply, CommandError):
                is_undone = False
                break  # the key now holds something else
        context.db_index, context.out_of_memory, context.is_undo, context.refused_slots = before, full, False, refused
        if refusal is not None:
            self.set_refusal(refusal)
        return is_undone

    def _run(self, context: Context, argv: Argv) -> Reply:
        keyspace = context.keyspace
        may_unshare = (keyspace.savepoint is not None or keyspace.sharing_databases) and not keyspace.local
        if not context.in_script:  # whether a script's commands pass through here differs between replicas
            keyspace.cause = argv[0]
        try:
            if context.version < LATEST:
                _check_known(argv, context.version)
                found = self._versioned.get(argv[0])
            else:
                found = self._direct.get(argv[0])
            if self.guard is not None:
                self.guard.check(context, argv)
            if may_unshare:
                keyspace.reads_only = argv[0] in self._reads or (
                    argv[0] not in self._direct and "readonly" in lookup(argv).flags
                )
            if (limits := keyspace.job_limits) is not None and limits.command_bytes_max and len(argv) > 3:
                admit_values(context, argv)
            if may_unshare and keyspace.sharing_databases and not keyspace.reads_only:
                keyspace.reads_only = not lookup(argv).edits_containers
                if keyspace.copy_meter is not None:
                    reply: Reply = keyspace.copy_meter.run(context, argv, self._run_any)
                    return reply
            if found is None:
                return self._run_any(context, argv)
            function, arity = found
            if (len(argv) != arity) if arity >= 0 else (len(argv) < -arity):
                lookup(argv)  # raises the arity error
            gate = keyspace.write_gate
            return function(context, argv) if gate is None else gate.run(context, argv)
        except CommandError as error:
            # Otherwise the caller's frame and its reply would keep each other alive, and with them a deleted value's pages.
            error.__context__ = error.__cause__ = None
            return error.with_traceback(None)
        except Exception:
            self.failed = argv
            raise
        finally:
            if may_unshare:
                keyspace.reads_only = False

    def _run_any(self, context: Context, argv: Argv) -> Reply:
        command = lookup(argv)
        # A running script goes on, because its commands pass through here only on some replicas.
        if context.db_index == self._dropped and command.uses_database and not context.in_script:
            return DroppedBranchError()
        if self.refusal is not None and takes_space(command):
            return self.refusal
        if context.out_of_memory and needs_free_memory(command, argv, context.version):
            return OutOfMemoryError()
        if context.out_of_memory and command.write and may_add_data(command, argv):
            check_growth(context.memory or new_budget(context))
        if command.scope == "data":
            gate = context.keyspace.write_gate
            return command.function(context, argv) if gate is None else gate.run(context, argv)
        return CommandError(f"'{command.full_name.lower()}' cannot be part of a replicated batch")

    def has_fast_path(self, *, writes: bool) -> bool:
        """Return whether commands may run on the fast path now."""
        return not writes or (self._accepts_writes and self.stepper is None)

    def run_scalars(self, context: Context, raw: Buffer, commands: Sequence[Argv]) -> list[Reply]:
        """Run the leading ``commands``, whose RESP form is ``raw``, on the fast path, and return the same values as the
        general path would. The caller runs the rest.

        Nothing runs unless all are SCALAR_COMMANDS. :attr:`growth` tracks none of those, so it has nothing to check
        before or after them.
        """
        if not (self._accepts_writes and self.stepper is None and SCALAR_COMMANDS.issuperset(map(_NAME, commands))):
            return []
        database = context.keyspace.databases[context.db_index]
        return decode_scalars(database.run(raw, 0, len(commands), 2, writes=True)[3])

    # ------------------------------------------------------------ RESP in, RESP out
    def run_rows(
        self, context: Context, request: Requester, done: RowResults | None = None, *, writes: bool = True
    ) -> tuple[RowResults, int]:
        """Run a request, and return the result of each row and the number of nil replies.

        The fast path and the handlers alternate as in :meth:`run_encoded`, but row by row. The replies to a group, such
        as a read-only transaction, stay a list of values. If a row raises, the empty list ``done`` has the earlier results.
        """
        context.db_index, parsed, is_shared = request.database, request.parsed, request.is_shared
        if request.group is not None:
            values = self._run_reads(context, parsed or commands_in(request.group))
            return [values], values.count(None)
        if parsed and len(parsed) > GENERAL_PATH_MAX and not _SCRIPTS.issuperset(map(_NAME, parsed)):
            parsed = None
        rows, sizes, proto, room = request.rows, request.sizes, request.proto, request.max_reply_bytes
        results: RowResults = [] if done is None else done
        misses, together = 0, 1
        next_attempt = len(rows) if is_shared and request.counts and _SCRIPTS.issuperset(request.counts) else 0
        while (row := len(results)) < len(rows):
            if is_shared and row >= next_attempt and (not writes or (self._accepts_writes and self.stepper is None)):
                is_limited = (writes or self.defers_reads) and context.keyspace.job_limits is not None
                end = row + _FAST_ROWS_MAX if is_limited else len(rows)
                offered = rows[row:end] if row or end < len(rows) else rows
                replies, missed = context.keyspace.databases[context.db_index].run_each(offered, proto, writes=writes)
                if replies:
                    if is_limited and not 0 <= total_length(replies) <= SMALL_RESULT_BYTES:
                        replies = self._defer_large(request, replies)
                    if len(replies) == len(rows) and type(replies[-1]) is bytes:
                        return replies, missed  # all rows at the first attempt
                    results += replies
                    misses += missed
                    together = 1
                    if type(replies[-1]) is tuple:
                        misses += self._finish_row(context, request, results)
                if len(results) < end:
                    next_attempt, together = len(results) + together, together * _GROWTH
                continue
            end = min(next_attempt, len(rows)) if next_attempt > row + 1 else row + 1
            if sum(sizes[row:end]) == end - row:  # rows of one command: this case only saves calls
                if is_shared:
                    raw = b"".join(rows[row:end])
                    parsed = parse(raw, 0, end - row, len(raw), len(raw))[0]
                if parsed:
                    misses += self._run_single_commands(context, request, parsed, results, writes=writes)
                    continue
            raw, count = rows[row], sizes[row]
            if is_shared:
                parsed = parse_short(raw, count)
            result = self.run_encoded(context, raw, count, proto, room, writes=writes, parsed=parsed)
            results.append(self.deferred_row(request, result) if writes or self.defers_reads else result.as_row(room))
            misses += result.misses
        return results, misses

    def _run_reads(self, context: Context, commands: Sequence[Argv]) -> list[Reply]:
        """Run a read-only transaction. If its replies exceed the budget, each of them is that error."""
        if len(commands) == 1 or (memory := new_budget(context)) is None:
            return self.run(context, commands)
        replies = []
        for argv in commands:
            replies.append(self.run_one(context, argv))
            if (refusal := memory.hold_replies(replies[-1:])) is not None:
                return [refusal] * len(commands)
        return replies

    def _run_single_commands(
        self, context: Context, request: Requester, commands: list[Argv], results: RowResults, *, writes: bool
    ) -> int:
        """Run rows of one command each, add their results, and return the number of nil replies."""
        proto, room, misses = request.proto, request.max_reply_bytes, 0
        short = min(room, SMALL_RESULT_BYTES) if writes else room
        for argv in commands:
            reply = self.run_one(context, argv)
            if (encoded := encode_short(reply, proto, short)) is not None:
                results.append(encoded)
                if reply is None:
                    misses += 1
            else:
                result = self._encode(argv, reply, proto, room, writes=writes)
                results.append(
                    self.deferred_row(request, result) if writes or self.defers_reads else result.as_row(room)
                )
                misses += result.misses
        return misses

    def deferred_row(self, request: Requester, result: EncodedReplies) -> Any:
        """Return the result of a row, which waits for room if it is large."""
        row, size = result.as_row(request.max_reply_bytes), len(result.replies)
        return row if size <= SMALL_RESULT_BYTES else self.defer(row, size, request)

    def _defer_large(self, request: Requester, replies: list[Any]) -> list[Any]:
        return [row if len(row) <= SMALL_RESULT_BYTES else self.defer(row, len(row), request) for row in replies]

    def _finish_row(self, context: Context, batch: Requester, results: RowResults) -> int:
        """Run the rest of the row in which the fast path stopped, and complete its entry, the last in ``results``.
        Return the number of further nil replies.
        """
        head, done, at = results.pop()
        row, room = len(results), batch.max_reply_bytes - len(head)
        tail = self.run_encoded(context, batch.rows[row][at:], batch.sizes[row] - done, batch.proto, room)
        replies = head + tail.replies if tail.replies else b""
        results.append(
            self.deferred_row(batch, EncodedReplies(replies, len(head) + tail.size, tail.misses, tail.errors))
        )
        return tail.misses

    def run_encoded(
        self,
        context: Context,
        raw: Buffer,
        count: int,
        proto: int,
        room: int,
        *,
        writes: bool = True,
        parsed: list[Argv] | None = None,
        cut: int = 0,
        in_order: bool = False,
    ) -> EncodedReplies:
        """Run the ``count`` RESP-encoded commands in ``raw``, and encode the replies in RESP version ``proto`` (0
        discards them).

        :meth:`Database.run` runs as many commands as it can on the fast path. The next command goes to its ordinary
        handler, and then the fast path is tried again. While the fast path keeps running nothing, the number of
        commands passed to the ordinary handlers at once grows with each attempt. Replies beyond ``room`` bytes are
        counted but not kept. Commands that are given as ``parsed`` too all go to their handlers.

        Once the replies exceed ``cut`` bytes, if that is given, the other commands get NOT_RUN. For that to happen at the
        same command on every replica, ``room`` must be at least twice as much. With ``in_order``, so do the commands
        behind one that is refused and will run again.

        Raises InvariantError unless ``raw`` holds exactly ``count`` commands in canonical RESP.
        """
        at = size = misses = 0
        together, is_stopped = 1, False
        parts: list[bytes] = []
        errors: list[tuple[Argv, Reply]] = []
        use_fast_path = not parsed and self.has_fast_path(writes=writes)
        while count:
            if cut and size + 4 * FAST_REPLY_BYTES_MAX > cut:  # the fast path would not stop there
                use_fast_path = False
            if use_fast_path and (self._accepts_writes or not writes):  # a command may have filled the memory
                wanted = proto if size <= room else 0
                database = context.keyspace.databases[context.db_index]
                at, done, missed, part = database.run(raw, at, count, wanted, writes=writes)
                if done:
                    together = 1
                    size += len(part)
                    misses += missed
                    parts.append(part)
                    count -= done
                    if not count:
                        break
            commands, at = (parsed, len(raw)) if parsed else parse(raw, at, min(together, count), len(raw), len(raw))
            if not commands:
                raise InvariantError(f"{count} commands are missing of those that a log entry declares")
            together *= _GROWTH
            count -= len(commands)
            for argv in commands:  # each reply is encoded at once, so that large ones do not pile up
                if is_stopped or (cut and size > cut):
                    parts.append(NOT_RUN)
                    size += len(NOT_RUN)
                    continue
                reply = self.run_one(context, argv)
                if in_order and runs_again(reply):
                    is_stopped, use_fast_path = True, False
                if not proto:
                    continue
                if (encoded := encode_short(reply, proto, room - size)) is not None:
                    size += len(encoded)
                    if reply is None:
                        misses += 1
                else:
                    encoded, length, missed, failed = self._encode(argv, reply, proto, room - size, writes=writes)
                    size += length
                    misses += missed
                    errors += failed
                    if cut and failed and length <= ERROR_LENGTH_MAX:  # its wording may differ between releases
                        cut, room = cut + length, room + length
                    if cut and size > room:  # the other replies may be for other clients
                        encoded = REPLY_TOO_LARGE
                parts.append(encoded)
        if at != len(raw):
            raise InvariantError(f"{len(raw) - at} bytes follow the commands that a log entry declares")
        if size > room and not cut:  # joining 250 MB could stall the leader into an election
            return EncodedReplies(b"", size, misses, errors)
        return new_replies((b"".join(parts), size, misses, errors))

    def _encode(self, argv: Argv, reply: Reply, proto: int, room: int, *, writes: bool) -> EncodedReplies:
        """Encode a reply in RESP.

        If encoding the reply to a write raises an exception, the client gets an UNKNOWN error. The log entry still
        counts as applied: the command has already run, and the other replicas do not encode the reply and so see no
        failure.
        """
        try:
            return encode_replies((argv,), (reply,), proto, room)
        except Exception as error:
            if not writes or self.on_reply_error is None:
                raise
            self.on_reply_error(error)
        lost = UnknownOutcomeError("internal error: the command was executed, but its reply could not be encoded")
        return encode_replies((argv,), (lost,), proto, room)
