"""The runtime for scripts and functions: caches compiled scripts, and checks and executes the commands they call."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from hashlib import sha1
from typing import Any, Final

from raftkv.commands import atomicity
from raftkv.commands.args import parse_int
from raftkv.commands.costs import DEFAULT_COST, PUBLISH_STEPS, counted_steps, failed_steps, no_cost
from raftkv.commands.held_values import check_held_values
from raftkv.commands.index_costs import IndexCost, has_search_indexes
from raftkv.commands.registry import TABLE, Argv, Command, Context
from raftkv.commands.request_memory import PAIR_BYTES, new_budget
from raftkv.commands.scripts.locks import ACQUIRE_WITH_TOKEN, check_fencing_counter
from raftkv.commands.scripts.refusals import Refusals
from raftkv.commands.scripts.script_slot import ScriptSlot, unlike_refusal, without_redirect, without_retry
from raftkv.commands.traits import Cost, ExecutedCommand
from raftkv.commands.unlocked_reads import UNLOCKED_GROUPS, UnlockedReads
from raftkv.errors import CommandError, LimitError, OutOfMemoryError, RefusedError, ScriptEndError
from raftkv.fast import database_parts
from raftkv.protocol.replies import OK, Reply
from raftkv.protocol.sizes import SMALL
from raftkv.rules import versioned
from raftkv.scripting import SEED, Engine, EngineV6, Program, compiler_bytes, parse_script_shebang
from raftkv.scripting.engine import LIMITS, ScriptStoppedError
from raftkv.scripting.program import CACHED_CODE_BYTES_MAX, FastCosts, OpenedDatabase
from raftkv.store.database.fast_path import FAST_REPLY_BYTES_MAX
from raftkv.store.database.savepoint import Savepoint
from raftkv.store.keyspace import Database, Keyspace
from raftkv.store.library import Library
from raftkv.store.scratch import ScratchKeyspace
from raftkv.store.sizes import charged_length
from raftkv.util.bounded_cache import BoundedCache
from raftkv.work import WorkBudget

PROGRAMS_MAX: Final = 1000
UNCHECKED_CODE_BYTES_MAX: Final = 64 * 1024
SMALL_COUNTS: Final = {b"%d" % count: count for count in range(100)}
_DECLARED_ARGS_MAX: Final = 32
_COMMON_REPLIES: Final = SMALL | {bytes, list}
"""Testing for these costs less than an ``isinstance`` that fails."""
_LEVELS: Final = (logging.DEBUG, logging.DEBUG, logging.INFO, logging.WARNING)
"""The Python log levels for the four ``redis.log`` levels."""
_log = logging.getLogger(__name__)

WRITES_REFUSED: Final = "Write commands are not allowed from read-only scripts."


@dataclass(frozen=True, slots=True)
class Script:
    """A parsed script and the flags from its shebang line."""

    program: Program
    flags: frozenset[bytes] | None
    """The declared flags, or None if the script has no shebang line and is unrestricted."""


def digest_of(text: bytes) -> bytes:
    """Return the hexadecimal SHA-1 that identifies a script."""
    return sha1(text).hexdigest().encode()  # noqa: S324 -- an identifier, not a security measure


class ScriptRuntime:
    """Runs the scripts of one :class:`Library` with the interpreter of one cluster version."""

    legacy = False
    """Whether this is the first interpreter (:mod:`raftkv.legacy.version3.scripts`), in which no hook can run."""

    def __init__(self, version: int, steps_max: int | None = None) -> None:
        """``steps_max`` replaces the usual step limit."""
        self.engine = self._new_engine(version, steps_max)
        self.scripts = BoundedCache(self._compile, len, entries_max=PROGRAMS_MAX, bytes_max=CACHED_CODE_BYTES_MAX)
        """The compiled form of any text. A lookup raises CommandError if the text is not a valid script."""
        self._direct = {
            name: (command.function, command.as_of(version).arity, command.write, self._cost_of(command))
            for name, command in TABLE.items()
            if command.scope == "data"
            and not command.subcommands
            and "noscript" not in command.as_of(version).flags
            and _exists_in(command, version)
        }
        """Dispatch table by upper-case and lower-case name, so that most commands need a single lookup."""
        self._declarations: dict[tuple[bytes, int, int], Command] = {}
        """The results of :func:`_declaration_for` for short calls of those commands, by name, length and version."""
        self._ctx = Context(Keyspace())
        """The context of the running script."""
        self._read_only = False
        self._error_counts: Counter[str] = Counter()
        """The errors of the commands that the running script has called, by code."""
        self._refusals: Refusals | None = None
        """None until a command of the running script fails."""
        self._is_hook = steps_max is not None
        self._slot = ScriptSlot()
        self._sampled: list[Argv] = []
        self._calls_to_sample = 0
        """How many more calls of the running script the node's sampler wants."""
        self._time_us = 0
        """The time that TIME returns to the running script, or 0 until the script first calls TIME."""
        self._local_time_us = 0
        """The last time returned to a script that ran outside the log."""
        self.functions: Any = None
        """The cached index of loaded functions, maintained by :mod:`raftkv.commands.scripts.function_index`."""

    @versioned
    def _new_engine(self, version: int, steps_max: int | None) -> Engine:
        host = self._call, self._acl_check, _log_from_script
        engine = EngineV6(*host, version, self._open_database, _fast_costs(version), steps_max)
        engine.on_refusal = self._note_refusal
        return engine

    def _cost_of(self, command: Command) -> Cost | None:
        return None if command.script_cost is no_cost else command.script_cost or DEFAULT_COST

    def _compile(self, text: bytes) -> Script:
        head = parse_script_shebang(text)
        script = Script(Program(digest_of(text), head.body), head.flags)
        try:
            self.engine.check(script.program)
        except CommandError as error:
            kind = LimitError if isinstance(error, LimitError) else CommandError
            raise kind(f"Error compiling script (new function): {error.message}") from None
        return script

    def script(self, ctx: Context, text: bytes) -> Script:
        """Return the compiled form of a client's text. Raises CommandError."""
        # Whether the text is cached differs between replicas.
        if len(text) > UNCHECKED_CODE_BYTES_MAX and (memory := ctx.memory or new_budget(ctx)) is not None:
            memory.require(compiler_bytes(text))
        return self.scripts.get(text) or self.compiled(ctx, text)

    def compiled(self, ctx: Context, text: bytes) -> Script:
        """Return the compiled form of a text, within the time limit. Raises CommandError."""
        self.engine.watchdog = ctx.watchdog
        try:
            return self.scripts[text]
        finally:
            self.engine.watchdog = None

    def run(
        self, ctx: Context, program: Program, argv: Argv, count: int, flags: Collection[bytes] | None, reads: bool
    ) -> Reply:
        """Run a program and return its reply. ``argv`` is ``COMMAND name numkeys [key ...] [arg ...]`` with ``count``
        keys. ``flags`` are the program's declared flags, such as ``allow-oom``, and ``reads`` makes it read-only.
        """
        database, full = ctx.db_index, ctx.out_of_memory
        is_retried = (ctx.sender_retries or ctx.via_proxy) and not self._is_hook
        if program.digest == ACQUIRE_WITH_TOKEN:
            check_fencing_counter(ctx.keyspace, argv[3 : 3 + count])
        if full and flags is not None:
            if not reads and b"allow-oom" not in flags:
                raise OutOfMemoryError
            ctx.out_of_memory = False
        self._ctx, self._read_only = ctx, reads
        self._time_us = 0
        self._refusals = None
        ctx.in_script = ctx.has_run_lua = True
        reply: Reply = None
        if (outer := ctx.memory) is None and ctx.keyspace.job_limits is not None:
            ctx.memory = new_budget(ctx)
        watchdog = ctx.watchdog if ctx.keyspace.write_gate is None else ctx.time_together()  # with its hooks
        self.engine.budget, self.engine.watchdog = ctx.memory, ctx.watchdog
        sampler = ctx.script_sampler
        if sampler is not None and sampler.wants_script and ctx.keyspace.slot_states is None and not self._is_hook:
            self._calls_to_sample = sampler.calls_max
        else:
            sampler = None
        try:
            if is_sharded := ctx.keyspace.slot_states is not None:
                if flags is not None and b"no-cluster" in flags:
                    raise CommandError("Can not run script on cluster, 'no-cluster' flag is set.")
                self._slot.begin(ctx, argv[3 : 3 + count], is_hook=self._is_hook)
                ctx.via_proxy = False  # the hooks that it sets off behave alike on every port
            # A refusal rolls the whole transaction back, so its scripts need no savepoints of their own.
            is_covered = ctx.in_transaction and ctx.keyspace.savepoint is not None and not (is_sharded or self._is_hook)
            savepoint = None if reads or is_covered else atomicity.begin(ctx)
            write_hash = ctx.keyspace.write_hash
            try:
                reply = self.engine.run(program, argv[3:], count)
            except CommandError as error:
                reply = error.with_traceback(None)
            if self._refusals is None and (type(reply) in _COMMON_REPLIES or not isinstance(reply, CommandError)):
                if savepoint is not None:
                    savepoint.commit()
                if not is_sharded:
                    return reply
            else:
                reply = self._end_after_error(reply, savepoint, reads=reads, is_covered=is_covered)
                if isinstance(reply, RefusedError):  # it stored nothing, however far it got
                    ctx.keyspace.write_hash = write_hash
            if is_sharded and (slot := self._slot.refused) is not None:
                ctx.refused_slots.add(slot)
                return CommandError(str(slot), code="WRONGSHARD")
            if isinstance(reply, CommandError):
                reply = unlike_refusal(reply, ctx.version)
                if is_retried and not (reads and self._error_counts[reply.code]):  # a read may wait for an index
                    reply = without_retry(reply, ctx.version)
            if is_sharded and self._slot.left:
                reply = self._slot.final_reply(reply, ctx.version)
            if isinstance(reply, CommandError) and (is_sharded or ctx.keyspace.databases[database].eventual):
                return without_redirect(reply)  # an eventual database has no slots, but may be on a shard
            return reply
        finally:
            ctx.db_index, ctx.out_of_memory, ctx.in_script = database, full, False
            ctx.watchdog = watchdog
            ctx.memory, self.engine.budget, self.engine.watchdog = outer, None, None
            if sampler is not None:
                calls, self._sampled, self._calls_to_sample = self._sampled, [], 0
                sampler.record_script(database, argv[3 : 3 + count], calls)
            if self._error_counts:
                self._report_errors(reply)

    def _end_after_error(self, reply: Reply, savepoint: Savepoint | None, *, reads: bool, is_covered: bool) -> Reply:
        """End a script that has failed or has met a refusal. If a refusal counts, the reply is a RefusedError."""
        refusal = (self._refusals or Refusals()).verdict(reply, reads=reads)
        if not atomicity.end(savepoint, is_refused=refusal is not None) and not (reads or (is_covered and refusal)):
            return CommandError(reply.message, code=reply.code) if isinstance(reply, RefusedError) else reply
        if isinstance(refusal, ScriptStoppedError):
            return refusal.without_writes(self._ctx.version)
        if refusal is not None and not (reads or self._is_hook or "nothing was" in refusal.message):
            return type(refusal)(f"{refusal.message.removesuffix('.')}. The script was rolled back.", code=refusal.code)
        return refusal or reply

    def _report_errors(self, reply: Reply) -> None:
        """Report the errors of the commands that the script called, except one that is counted as its reply."""
        counts, self._error_counts = self._error_counts, Counter()
        if isinstance(reply, CommandError):
            counts[reply.code] -= 1
        if self._ctx.on_caught_error is not None:
            for code in counts.elements():
                self._ctx.on_caught_error(code)

    def _open_database(self) -> OpenedDatabase | bool | None:
        """Return the selected database for commands that run in C, or None if :meth:`_call` has to check, report or
        count them all. The writes that an observer must see fall back one by one, through the key filter.
        """
        ctx = self._ctx
        if self._calls_to_sample or type(ctx.keyspace) is ScratchKeyspace:  # C still converts arguments and replies
            return False
        keyspace, meter, permit = ctx.keyspace, ctx.meter, None
        db = keyspace.databases[ctx.db_index]
        if ctx.out_of_memory or type(db) is not Database or (ctx.runner is not None and ctx.runner.refusal is not None):
            return None
        if ctx.caller is not None and (permit := ctx.caller.permit) is None:
            return None
        if meter is not None and keyspace.loads.total_bytes:  # the tier must learn of each write
            return None
        if ctx.monitor is not None and ctx.monitor.clients:
            return None
        if db.collections is not None and has_search_indexes(db) and not self._read_only:
            return None
        if (limits := keyspace.job_limits) is not None and limits.command_bytes_max and not keyspace.local:
            return None
        # The first write to an empty database is left to Python, so that a read does not allocate its slots.
        states = None if keyspace.slot_states is None else self._slot.states
        writes = db.size > 0 and not self._read_only
        parts = database_parts(db, [], states, writes, FAST_REPLY_BYTES_MAX)
        if parts is None:
            parts = db._fast_path_args([], states, writes=writes)
        return db, parts, permit, meter, None if meter is None else ctx.memory, keyspace

    def _call(self, argv: Argv) -> Reply:
        """Execute a command for ``redis.call``. Raises CommandError, or returns it."""
        try:
            reply = self._dispatch(argv)
        except CommandError as error:
            self._note_error(error)
            raise
        finally:
            self._ctx.keyspace.reads_only = False
        if type(reply) not in _COMMON_REPLIES and isinstance(reply, CommandError):
            self._note_error(reply)
        return reply

    def _note_error(self, error: CommandError) -> None:
        if self._ctx.keyspace.slot_states is not None:
            error = self._slot.leave_with_hook(error, self._ctx.version)
        if isinstance(error, ScriptEndError):
            self.engine.charge(LIMITS.steps)
        self._error_counts[error.code] += 1
        self._note_refusal(error)

    def _note_refusal(self, error: CommandError) -> None:
        self._refusals = self._refusals or Refusals()
        self._refusals.note(error, in_transaction=self._ctx.in_transaction)

    def _dispatch(self, argv: Argv) -> Reply:
        ctx = self._ctx
        if ctx.keyspace.loads.total_bytes:
            ctx.keyspace.loads.between_commands()
        if ctx.caller is not None and argv[0] != SEED:
            if (called := self._declarations.get(shape := (argv[0], len(argv), ctx.version))) is None:
                called = _declaration_for(argv, ctx.version)
                if argv[0] in self._direct and len(argv) <= _DECLARED_ARGS_MAX:
                    self._declarations[shape] = called
            ctx.caller.check(ctx, called, argv)
        if ctx.monitor is not None and ctx.monitor.clients and argv[0] != SEED:
            ctx.monitor.script_called(ctx.db_index, argv)
        if self._calls_to_sample:
            self._calls_to_sample -= 1
            self._sampled.append(argv)
        if ctx.keyspace.slot_states is not None:
            self._slot.check(ctx.keyspace, argv, ctx.version, ctx.unlocked_reads)
        found = self._direct.get(argv[0])
        if found is None:
            name = argv[0].upper()
            if name == b"TIME":
                _check_arg_count(argv, 1, 1)
                if ctx.unlocked_reads is not None and not self._time_us:
                    self._time_us = ctx.unlocked_reads.read(name, self._next_time_us)
                return [b"%d" % part for part in divmod(self._time_us or self._next_time_us(), 1_000_000)]
            if (special := _SPECIAL.get(name)) is not None:
                if special is _publish:
                    if self._read_only:
                        raise CommandError(WRITES_REFUSED)
                    self.engine.charge(PUBLISH_STEPS)
                elif special is _select and not self._read_only:
                    ctx.keyspace.hash_write(argv)
                return special(ctx, argv)
            command = self._command(argv)
            found = command.function, command.arity, command.write, self._cost_of(command)
        function, arity, writes, cost = found
        count = len(argv)
        if (count != arity) if arity >= 0 else (count < -arity):
            raise CommandError("Wrong number of args calling Redis command from script")
        if self._read_only and writes:
            raise CommandError(WRITES_REFUSED)
        if ctx.out_of_memory and writes:
            if "denyoom" in _find(argv, ctx.version).flags:
                raise OutOfMemoryError
            ctx.out_of_memory = False  # as in Redis: a script that has begun to write is not stopped halfway
        if ctx.keyspace.savepoint is not None or ctx.keyspace.sharing_databases:
            ctx.keyspace.reads_only = not writes
        if ctx.unlocked_reads is not None and _reads_unlocked(ctx.unlocked_reads, self._command(argv)):
            call = partial(self._execute, function, argv, cost, writes=False)
            return ctx.unlocked_reads.read(argv[0].upper(), call, ctx.memory)
        if writes:
            ctx.keyspace.hash_write(argv)
            if ctx.keyspace.databases[ctx.db_index].collections is not None and has_search_indexes(ctx.db):
                return self._execute_indexed(function, argv, cost)
        return self._execute(function, argv, cost, writes=writes)

    def _command(self, argv: Argv) -> Command:
        return _find(argv, self._ctx.version)

    def _execute_indexed(self, function: Callable[[Context, Argv], Reply], argv: Argv, cost: Cost | None) -> Reply:
        """Execute a write, and charge for the updates of search indexes too."""
        indexing = IndexCost(self._ctx.db, self._command(argv).keys_of(argv))
        try:
            return self._execute(function, argv, cost, writes=True)
        finally:
            self.engine.charge(indexing.steps(self._ctx.db.raw))

    def _execute(
        self, function: Callable[[Context, Argv], Reply], argv: Argv, cost: Cost | None, *, writes: bool
    ) -> Reply:
        ctx = self._ctx
        if (limits := ctx.keyspace.job_limits) is not None and limits.command_bytes_max and not ctx.keyspace.local:
            if ctx.make_room is not None and not self._is_hook:  # the command that set off a hook may hold values
                ctx.make_room()
            # Outside the log, the loads themselves are refused.
            command = _find(argv, ctx.version)
            if command.keys != (1, 1, 1) and (examined := check_held_values(ctx, command.values_read(argv))):
                self.engine.charge(examined)
        if writes and ctx.keyspace.write_gate is not None:
            return self._call_and_charge(ctx.keyspace.write_gate.run, argv, cost)
        if cost is not None:
            return self._call_and_charge(function, argv, cost)
        return function(ctx, argv) if ctx.runner is None else ctx.runner.call(ctx, argv)

    def _call_and_charge(self, function: Callable[[Context, Argv], Reply], argv: Argv, cost: Cost | None) -> Reply:
        ctx = self._ctx
        db = ctx.keyspace.databases[ctx.db_index]
        size_before = charged_length(db.stored(argv[1])) if cost and len(argv) > 1 else 0
        budgets: list[WorkBudget] = []
        outer, ctx.work, ctx.examined = ctx.work, budgets, 0  # a hook runs inside another script's command
        try:
            reply = function(ctx, argv) if ctx.runner is None else ctx.runner.call(ctx, argv)
        except CommandError as error:
            reply = error.with_traceback(None)
        finally:
            ctx.work = outer
        db = ctx.keyspace.databases[ctx.db_index]  # another one after SWAPDB
        steps = 0
        if cost:
            run = ExecutedCommand(db, argv, reply, size_before, ctx.examined, ctx.version)
            steps = failed_steps(cost, run, reply) if isinstance(reply, CommandError) else cost(run)
        self.engine.charge(steps + counted_steps(ctx, cost, budgets) if budgets else steps)
        return reply

    def _next_time_us(self) -> int:
        """Return the time in microseconds for a script's TIME call, later than the time that any earlier script
        received.

        A script that runs only on this node, outside the Raft log, advances a local clock instead of the replicated
        one.
        """
        keyspace = self._ctx.keyspace
        self._time_us = max(keyspace.now_ms * 1000, keyspace.library.time_us + 1)
        if keyspace.local:
            self._time_us = self._local_time_us = max(self._time_us, self._local_time_us + 1)
        else:
            keyspace.library.time_us = self._time_us
        return self._time_us

    def _acl_check(self, argv: Argv) -> int | None:
        """Implement ``redis.acl_check_cmd``: return 1 or 0, or None for an unknown command."""
        ctx = self._ctx
        if not _known(argv[0], ctx.version):
            return None
        caller = ctx.caller
        try:
            return int(caller is None or caller.is_allowed(_declaration_for(argv, ctx.version), argv))
        except CommandError:
            return 0


def _reads_unlocked(reads: UnlockedReads, command: Command) -> bool:
    """Return whether a command reads more than the values of its keys. Raises LimitError if it writes more."""
    has_keys = bool(command.keys[0]) or command.key_finder is not None
    if not command.write:
        return not has_keys or command.group in UNLOCKED_GROUPS
    if not has_keys:
        raise LimitError(f"{command.full_name} cannot run in a script of a transaction across shards; send it alone")
    reads.reverts |= command.group == "history"
    return False


FAST_COMMANDS: Final = b"""
    GET SET SETNX SETEX PSETEX GETDEL GETEX MGET MSET STRLEN INCR DECR INCRBY DECRBY EXISTS DEL UNLINK TYPE EXPIRE
    PEXPIRE TTL PTTL PERSIST HSET HMSET HGET HMGET HGETALL HKEYS HVALS HLEN HEXISTS HINCRBY HDEL LPUSH RPUSH LPOP RPOP
    LLEN SADD SREM SISMEMBER SMEMBERS SCARD ZADD ZINCRBY ZREM ZSCORE ZCARD ZRANGE ZREVRANGE XADD
    """.split()
"""The commands of :mod:`raftkv.fast` whose reply is not nested, and whose ``script_cost`` has only the linear
terms of :data:`FastCosts`.
"""


def _fast_costs(version: int) -> FastCosts:
    db = Database(Keyspace())
    costs = {}
    for name in FAST_COMMANDS:
        cost = TABLE[name].script_cost or DEFAULT_COST
        base, *others = (
            cost(ExecutedCommand(db, [name] * args, [b""] * items, change, 0, version))
            for args, items, change in ((2, 0, 0), (3, 0, 0), (2, 1, 0), (2, 0, 1))
        )
        per_arg, per_item, per_change = (steps - base for steps in others)
        costs[name] = base - 2 * per_arg, per_arg, per_item, per_change, "denyoom" in TABLE[name].flags
    return costs


def get_runtime(library: Library, version: int) -> ScriptRuntime:
    """Return the script runtime for log entries of cluster version ``version``, creating it on first use."""
    runtime: ScriptRuntime | None = library.runtimes.get(version)
    if runtime is None:
        runtime = library.runtimes[version] = _new_runtime(library, version)
    return runtime


@versioned
def _new_runtime(_library: Library, version: int) -> ScriptRuntime:
    return ScriptRuntime(version)


def number_of_keys(argv: Argv) -> int:
    """Parse and validate the ``numkeys`` argument."""
    count = SMALL_COUNTS.get(argv[2])
    if count is None:
        count = parse_int(argv[2])
    if count > len(argv) - 3:
        raise CommandError("Number of keys can't be greater than number of args")
    if count < 0:
        raise CommandError("Number of keys can't be negative")
    return count


def keys_of_script(argv: Argv) -> list[bytes]:
    """Return the keys of ``EVAL script numkeys key ...``, or none if ``numkeys`` is invalid (EVAL then rejects it)."""
    try:
        return argv[3 : 3 + number_of_keys(argv)]
    except CommandError:
        return []


def _log_from_script(level: int, text: bytes) -> None:
    _log.log(_LEVELS[level], "script log message", extra={"fields": {"text": text.decode("utf-8", "replace")}})


# ------------------------------------------------------------------ commands available to scripts
_REFUSED: Final = frozenset(
    b"""
    ACL ASKING AUTH BGREWRITEAOF BGSAVE CLIENT CLUSTER COMMAND
    CONFIG DEBUG DISCARD EXEC FAILOVER HELLO INFO LASTSAVE LATENCY LOLWUT MIGRATE MODULE MONITOR MULTI PSUBSCRIBE PSYNC
    PUBSUB PUNSUBSCRIBE QUIT READONLY READWRITE REPLCONF REPLICAOF RESET RESTORE-ASKING ROLE SAVE SENTINEL SHUTDOWN SLAVEOF
    SLOWLOG SSUBSCRIBE SUBSCRIBE SUNSUBSCRIBE SYNC UNSUBSCRIBE UNWATCH WAIT WAITAOF WATCH
    """.split()
)
"""Node and connection commands, which scripts may not call. They are listed here rather than looked up because offline
log replay does not register them and must still produce the same errors.
"""
_ALLOWED_IN_REDIS: Final = frozenset(b"CLUSTER COMMAND INFO LASTSAVE LOLWUT PUBSUB SLOWLOG".split())
"""Those of them that a script may call in Redis. Their replies would differ between replicas."""
_NODE_SUBCOMMANDS: Final = {b"MEMORY": (b"DOCTOR", b"HELP", b"MALLOC-STATS", b"PURGE", b"STATS")}
"""Node-level subcommands that scripts may not call. They are listed here because offline log replay does not register
them and must still produce the same errors.
"""
_UNKNOWN: Final = frozenset({b"CLEAR", b"DELETE", b"RAFT.AS"})
"""Commands added in cluster version 3 that are hidden from scripts. Calling one must fail as an unknown command, as it
does on an older node.
"""


@versioned
def _exists_in(command: Command, version: int) -> bool:
    """Return whether a script may see ``command`` when its log entry has cluster version ``version``.

    A command from a later version must appear unknown, as it would on a node that has not been upgraded.
    """
    return command.version <= version


@versioned
def _is_refused(name: bytes, _version: int) -> bool:
    return name in _REFUSED


def _known(name: bytes, version: int) -> bool:
    name = name.upper()
    if name in _UNKNOWN:
        return False
    if _is_refused(name, version) or name in STUB_COMMANDS or name == SEED:
        return True
    command = TABLE.get(name)
    return command is not None and command.scope == "data" and _exists_in(command, version)


def _find(argv: Argv, version: int) -> Command:
    name = argv[0].upper()
    if not _known(name, version):
        raise CommandError("Unknown Redis command called from script")
    if name in _ALLOWED_IN_REDIS:
        raise RefusedError("This Redis command is not allowed from script")
    command = None if _is_refused(name, version) else TABLE.get(name)
    if command is not None and command.subcommands:
        if len(argv) < 2:
            raise CommandError("Wrong number of args calling Redis command from script")
        command = command.subcommands.get(argv[1].upper())
        if command is not None and not _exists_in(command, version):
            command = None
        if command is None and argv[1].upper() not in _NODE_SUBCOMMANDS.get(name, ()):
            raise CommandError("Unknown Redis command called from script")
        if command is None or command.scope != "data":  # which Redis allows
            raise RefusedError("This Redis command is not allowed from script")
    if command is None or command.scope != "data" or "noscript" in command.flags:
        raise CommandError("This Redis command is not allowed from script")
    return command.as_of(version)


def _declaration_for(argv: Argv, version: int) -> Command:
    """Return the declaration of a called command, for ACL checks. Raises CommandError if a script cannot make
    the call.
    """
    command = STUB_COMMANDS.get(argv[0].upper()) or _find(argv, version)
    _check_arg_count(argv, abs(command.arity), command.arity if command.arity > 0 else len(argv))
    return command


def _check_arg_count(argv: Argv, least: int, most: int) -> None:
    if not least <= len(argv) <= most:
        raise CommandError("Wrong number of args calling Redis command from script")


def _seed(ctx: Context, _argv: Argv) -> Reply:
    return ctx.rng.getrandbits(31)


def _select(ctx: Context, argv: Argv) -> Reply:
    _check_arg_count(argv, 2, 2)
    index = parse_int(argv[1])
    ctx.database(index)
    if ctx.db.eventual and index != ctx.db_index:
        raise RefusedError(f"database {ctx.db_index} is eventual: a script cannot leave it")
    ctx.db_index = index
    return OK


@versioned
def _ping(_ctx: Context, argv: Argv) -> Reply:
    if len(argv) > 2:
        raise CommandError("wrong number of arguments for 'ping' command")
    return argv[1] if len(argv) > 1 else "PONG"


def _echo(_ctx: Context, argv: Argv) -> Reply:
    _check_arg_count(argv, 2, 2)
    return argv[1]


def _publish(ctx: Context, argv: Argv) -> Reply:
    """Publish to this node's subscribers. The reply is always 0, because subscriber counts differ between replicas."""
    _check_arg_count(argv, 3, 3)
    ctx.hold_memory(PAIR_BYTES + len(argv[1]) + len(argv[2]))  # it waits for the commit
    if ctx.publish is not None:
        ctx.publish(argv[0].upper(), argv[1], argv[2])
    return 0


_SPECIAL: Final = {
    b"PUBLISH": _publish,
    b"SPUBLISH": _publish,
    b"SELECT": _select,
    b"PING": _ping,
    b"ECHO": _echo,
    SEED: _seed,
}
"""Handlers for the connection and node commands that scripts may call, except TIME, which needs the runtime."""
STUB_COMMANDS: Final = {
    name.encode(): Command(name, lambda: None, -1, frozenset(flags.split()), (0, 0, 0), group, "", "")
    for names, flags, group in (
        ("PUBLISH SPUBLISH", "pubsub fast", "pubsub"),
        ("SELECT PING ECHO", "fast", "connection"),
        ("TIME", "fast", "server"),
    )
    for name in names.split()
}
"""Stub declarations that give ACL categories to the server commands that scripts may call, such as PUBLISH and SELECT.
The real declarations are in the server package, which offline log replay does not load.
"""
