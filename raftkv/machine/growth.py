"""Enforces ``maxmemory`` while a log entry is applied.

The leader compares the real size of the data with the limit once per entry (:mod:`raftkv.server.memory`). That is
enough for most commands, which add little more than their own bytes. But a short ``SETBIT`` or ``COPY`` can add half a
gigabyte.

Real sizes differ between replicas, so apply cannot use them. Instead every replica keeps a running total of the bytes
that such commands add (:attr:`GrowthLimit.grown`), using the deterministic sizes of :mod:`raftkv.store.sizes`. The
leader writes a *ceiling* for that total into the log: the current total plus the free memory. A new ceiling does not
reset the total, so entries that were still in flight when the leader computed the ceiling count against it too. Above
the ceiling, keys are evicted if the eviction policy allows. Otherwise memory is marked as full until the leader clears
that mark.

As in Redis, the check comes between commands. A script or a transaction has a larger budget of its own
(:mod:`raftkv.commands.request_memory`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, TypeAlias, TypeVar

from raftkv.commands.held_values import held_bytes_max
from raftkv.commands.index_costs import has_search_indexes
from raftkv.commands.key_specs import key_flags_for_call
from raftkv.commands.registry import TABLE, Argv, Command, CommandRunner, Context, lookup
from raftkv.commands.request_memory import RequestMemory, check_growth, may_copy, new_budget
from raftkv.commands.traits import Growth, never
from raftkv.errors import CommandError, LimitError
from raftkv.machine.alarms import takes_space
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.store.index_builds import document_bytes, estimated_bytes
from raftkv.store.jobs import JobLimits
from raftkv.store.keyspace import Database
from raftkv.store.sizes import direct_bytes, element_bytes, is_container, total_bytes
from raftkv.versions import GROWTH_CEILING, INDEX_METERING

ARGUMENT_OVERHEAD_BYTES: Final = 48
"""The memory overhead of a stored argument, in addition to its bytes."""
CHARGES_KEPT: Final = 16
"""How many keys' recorded growth is remembered after a memory check, to be subtracted if the key is deleted.

The limit keeps the next check cheap.
"""
_SHORT_ARGS_MAX: Final = 16

Run: TypeAlias = Callable[[Context, Argv], Reply]
Evict: TypeAlias = Callable[[Context, int], int]
"""Evicts at least the given bytes if possible, the same keys on every replica. Returns the bytes freed."""
_KeyRef: TypeAlias = tuple[Database, bytes]
_T = TypeVar("_T")
_AMPLIFYING, _SCRIPT = Growth.AMPLIFYING, Growth.SCRIPT  # an enum's attributes are slow to read


def tracked_commands() -> dict[bytes, Growth]:
    """Return the commands whose effect on memory cannot be estimated from the size of their arguments, such as
    ``SETBIT``, ``COPY`` and ``RENAME``. The result maps each upper-case name to its :class:`Growth` category.

    A command is included if any of its subcommands qualifies. None of these commands may run on the fast path
    (:mod:`raftkv.fast`), which does not count added bytes.
    """
    return {
        name: command.growth
        for name, top in TABLE.items()
        if name.isupper()
        for command in (top, *top.subcommands.values())
        if command.growth is not None and command.growth is not Growth.PROPORTIONAL
    }


def may_add_data(command: Command, argv: Argv) -> bool:
    """Return whether a write can add much."""
    return takes_space(command) or command.adds_data(argv)


class GrowthLimit:
    """Enforces ``maxmemory`` during apply: counts the bytes that commands add, up to a ceiling that the leader sets.

    Above the ceiling, keys are evicted or writes are refused. ``runner`` runs the commands of scripts,
    and ``run`` executes one command without counting it. ``on_full`` is called when not enough memory can be freed.
    """

    __slots__ = (
        "_depth",
        "_evict",
        "_index",
        "_last_budget",
        "_last_limits",
        "_needing_memory",
        "_on_full",
        "_one_key",
        "_reads",
        "_runner",
        "_short_writes",
        "_taking_space",
        "_tracked",
        "_version",
        "amplifying",
        "ceiling",
        "charges",
        "grown",
        "in_transaction",
        "indexed_bytes",
        "run",
        "scripts",
        "untracked",
    )

    def __init__(self, runner: CommandRunner, run: Run, on_full: Callable[[], None]) -> None:
        self._runner = runner
        self.run = run
        self._on_full = on_full
        self.ceiling: int | None = None
        """The limit for :attr:`grown`. None if memory is not limited, in which case nothing is counted."""
        self.grown = 0
        self._evict: Evict | None = None
        self._tracked = tracked_commands()
        self.untracked = frozenset(name for name in TABLE if name.upper() not in self._tracked)
        """The common spellings of the commands that count only inside a script."""
        self.scripts = frozenset(name for name in TABLE if self._tracked.get(name.upper()) is _SCRIPT)
        """The common spellings of the commands that need only :meth:`measure_script`."""
        self.amplifying = frozenset(name for name in TABLE if self._tracked.get(name.upper()) is _AMPLIFYING)
        """Those of the commands that need only :meth:`run_amplifying`, outside scripts and transactions."""
        self._one_key = frozenset(name for name, command in TABLE.items() if _writes_only_its_first_key(command))
        self._reads = frozenset(name for name, command in TABLE.items() if not (command.write or command.subcommands))
        self._taking_space = {name: takes_space(command) for name, command in TABLE.items() if not command.subcommands}
        self._needing_memory = frozenset(name for name, growth in self._tracked.items() if growth is not Growth.RENAME)
        self._short_writes: dict[tuple[bytes, int], Command] = {}
        """The results of :func:`_as_write` for the common spellings of commands without subcommands, by call length."""
        self._depth = 0
        """The current nesting depth of :meth:`run_atomically`."""
        self.in_transaction = False
        self.indexed_bytes = 0
        """What a script or transaction without a budget has added to indexes, which cluster version 10 limits."""
        self._last_budget: RequestMemory | None = None
        """That of the last script, for the next one to reuse. Creating one would add a tenth to a short script."""
        self._last_limits: JobLimits | None = None
        """The limits from which it was made."""
        self._index = self._version = 0
        self.charges: dict[_KeyRef, int] = {}
        """The bytes that entry ``_index`` has added to each key. They are refunded if the key was only temporary."""

    def set_ceiling(self, ceiling: int | None, evict: Evict | None = None) -> None:
        """Set the limit on the total bytes that commands may add (:attr:`grown`). None removes the limit.

        ``evict`` is called to free memory when the limit is exceeded. None means that no key may be evicted.
        """
        self.ceiling, self._evict = ceiling, evict
        self.charges.clear()
        if ceiling is None:
            self.grown = 0

    # ------------------------------------------------------------ between commands
    def admit(self, context: Context, commands: Sequence[Argv]) -> None:
        """Enforce the memory limit before a command or transaction that may add a lot of data, such as ``COPY``.

        If the limit is exceeded, evict keys or mark memory as full. Commands that add little more than their arguments,
        such as ``SET``, never trigger eviction here. The leader makes room for those by proposing evictions, because it
        can use LRU and LFU statistics to choose the keys.
        """
        if self._is_above(context, commands):
            self._enforce(context)

    def settle(self, context: Context, commands: Sequence[Argv]) -> None:
        """After a command or transaction, mark memory as full if the data has outgrown its limit and eviction is not
        allowed.
        """
        if self._evict is None and self._is_above(context, commands):
            self._enforce(context)

    def begin_transaction(self, context: Context) -> None:
        """Count what the following commands add together, until :meth:`end_transaction`."""
        self.in_transaction, self.indexed_bytes = True, 0
        if context.keyspace.job_limits is not None:
            context.memory = new_budget(context)

    def end_transaction(self, context: Context) -> None:
        self.in_transaction, context.memory = False, None

    def run_atomically(
        self, context: Context, commands: Sequence[Argv], run: Callable[[Context, Sequence[Argv]], _T]
    ) -> _T:
        """Call ``run`` for a transaction, with no memory check between its commands."""
        self._depth += 1
        try:
            replies = run(context, commands)
        finally:
            self._depth -= 1
        if self.ceiling is not None and self.grown > self.ceiling:
            self.settle(context, commands)
        return replies

    def _is_above(self, context: Context, commands: Sequence[Argv]) -> bool:
        """Return whether the memory limit is exceeded and must be enforced for these commands.

        Only the commands in :func:`tracked_commands` trigger enforcement. Other commands can run on the fast path,
        which never checks the limit. If they were checked here, a replica that took the fast path would diverge from
        one that did not.
        """
        if (
            self.ceiling is None
            or self.grown <= self.ceiling
            or self._depth
            or context.meter is not None
            or context.out_of_memory
            or context.version not in GROWTH_CEILING
        ):
            return False
        if context.keyspace.local and not context.db.eventual:
            return False  # a read such as JSON.INDEX LIST, which the other replicas do not run
        return any(argv[0].upper() in self._needing_memory for argv in commands)

    @property
    def _excess(self) -> int:
        return 0 if self.ceiling is None else self.grown - self.ceiling

    def _enforce(self, context: Context) -> None:
        self._refund(context)
        if self._excess > 0 and self._evict is not None:
            self.charges.clear()  # otherwise an evicted key's bytes would be subtracted twice
            self.grown -= self._evict(context, self._excess)
        if self._excess > 0:
            context.out_of_memory = True
            self._on_full()

    def _refund(self, context: Context) -> None:
        """Reduce :attr:`grown`, the total bytes that commands have added, by the bytes that the current log entry first
        added and then deleted or overwrote.
        """
        remaining = []
        for (database, key), charged in self._charges_of(context).items():
            value = database.stored(key)
            left = charged if is_container(value) else min(charged, direct_bytes(key, value))
            self.grown -= charged - left
            if left > 0:
                remaining.append(((database, key), left))
        self.charges = dict(remaining[-CHARGES_KEPT:])

    def _charges_of(self, context: Context) -> dict[_KeyRef, int]:
        if self._index != context.index:  # snapshots hold no charges, so they must not outlive their entry
            self._index = context.index
            self.charges.clear()
            if self._version != context.version:
                self._version, self._last_budget = context.version, None
        return self.charges

    # ------------------------------------------------------------ counting
    def measure(self, context: Context, argv: Argv) -> Reply:
        """Execute a command, and count the bytes that it adds."""
        growth = None if argv[0] in self.untracked else self._tracked.get(argv[0].upper())
        if growth is _SCRIPT:
            return self.measure_script(context, self.run, argv)
        # The other commands of a transaction may run on the fast path, which counts nothing.
        if context.meter is None and not (self.in_transaction and growth is not None):
            return self._count(context, argv, growth)
        try:
            return self._count_in_request(context, argv, growth)
        except LimitError as error:
            return error.with_traceback(None)

    @versioned
    def _count_in_request(self, context: Context, argv: Argv, growth: Growth | None) -> Reply:
        """Like :meth:`_count`, and charge the budget of the script or transaction too. Raises LimitError."""
        if (memory := context.memory) is None or argv[0] in self._reads:
            return self._count(context, argv, growth)
        if (command := self._short_writes.get((argv[0], len(argv)))) is None:
            if (command := _as_write(argv)) is None:
                return self._count(context, argv, growth)
            if argv[0] in self._taking_space and len(argv) <= _SHORT_ARGS_MAX:
                self._short_writes[argv[0], len(argv)] = command
        size, database = _argument_bytes(argv), context.keyspace.databases[context.db_index]
        indexes = database.collections is not None and (memory.tiers or has_search_indexes(database))
        if growth is None and size <= memory.room and not indexes:
            memory.room -= size
            reply = self.run(context, argv)
            if self._taking_space.get(argv[0], True) and not isinstance(reply, CommandError):
                self._charge_arguments(context, command, argv)
            return reply
        added_before = context.added_bytes
        if not memory.may_grow and may_add_data(command, argv):
            check_growth(memory)
        memory.require(size)
        keys = [] if growth is Growth.RENAME else _written_keys(context, argv)
        for key_ref in keys:
            memory.before_write(*key_ref)
        changes: dict[_KeyRef, int] = {}
        if growth is _AMPLIFYING:
            reply = self._run_measuring_keys(context, argv, changes)
        else:
            reply = self._count(context, argv, growth, indexes=indexes)
        if isinstance(reply, CommandError):
            return reply
        if growth is Growth.REPORTED:
            memory.hold(max(context.added_bytes - added_before, 0))
        if keys:
            _charge_keys(memory, command, argv, keys, changes)
        else:
            memory.hold(size)
        memory.require(0)
        return reply

    def _count(self, context: Context, argv: Argv, growth: Growth | None, *, indexes: bool = False) -> Reply:
        """Execute a command that is no script, and add to :attr:`grown`."""
        if growth is _AMPLIFYING:
            return self.run_amplifying(context, argv)
        added_before = context.added_bytes
        keys = [key for owner, key in _written_keys(context, argv) if owner is context.db] if indexes else None
        reply = self._run_indexing(context, argv, keys) if keys else self.run(context, argv)
        if isinstance(reply, CommandError):
            return reply
        if growth is None:
            if context.meter is not None and self._taking_space.get(argv[0], True):
                self._charge_arguments(context, lookup(argv), argv)
        elif growth is Growth.REPORTED:
            self.grown += context.added_bytes - added_before
        elif growth is Growth.RENAME:
            self._charges_of(context).pop((context.db, argv[1]), None)
        return reply

    def measure_script(self, context: Context, script: Callable[[Context, Argv], _T], argv: Argv) -> _T:
        """Call ``script``, and count the bytes that its commands add."""
        runner, meter, memory = context.runner, context.meter, context.memory
        context.runner, context.meter = self._runner if runner is None else runner, self
        if self._index != context.index:
            self._charges_of(context)  # the commands that run in C use them without this check
        if memory is None:
            budget = self._last_budget
            if budget is None or context.keyspace.job_limits is not self._last_limits or self.ceiling is None:
                context.memory = self._last_budget = new_budget(context)
                self._last_limits = context.keyspace.job_limits
                if meter is None and not self.in_transaction:
                    self.indexed_bytes = 0
            elif not context.is_undo:
                has_branches = may_copy(context.keyspace) if context.keyspace.sharing_databases else False
                budget.renew(self.ceiling - self.grown, has_branches)
                context.memory = budget
        try:
            return script(context, argv)
        finally:
            if context.memory is not None and context.memory.written:
                self._last_budget = None
            context.runner, context.meter, context.memory = runner, meter, memory

    def _charge_arguments(self, context: Context, command: Command, argv: Argv) -> None:
        """Count a script's command by its arguments. scripting/native/calls.c does the same."""
        if takes_space(command):
            size = _argument_bytes(argv)
            if command.keys == (1, 1, 1):
                self._charge(context, (context.keyspace.databases[context.db_index], argv[1]), size)
            else:
                self.grown += size
                for key_ref in (
                    _written_keys(context, argv)
                    if held_bytes_max(context) or context.keyspace.loads.total_bytes
                    else ()
                ):
                    self._let_spill(context, key_ref, size)

    def run_amplifying(self, context: Context, argv: Argv) -> Reply:
        """Execute a command, and count the change in the sizes of the keys that it may write."""
        keyspace = context.keyspace
        database = keyspace.databases[context.db_index]
        is_plain = database.collections is None and keyspace.write_gate is None
        if is_plain and argv[0] in self._one_key and len(argv) > 1 and type(value := database.stored(argv[1])) is bytes:
            size = len(value)
            del value  # or the command would have to copy it
            reply = self.run(context, argv)
            if type(value := database.stored(argv[1])) is not bytes or len(value) != size:
                self._charge_string(context, database, argv[1], size)
            return reply
        value = None  # the command may free or spill it
        return self._run_measuring_keys(context, argv, {})

    def _run_measuring_keys(self, context: Context, argv: Argv, changes: dict[_KeyRef, int]) -> Reply:
        """The general form of :meth:`run_amplifying`. It enters the change of each key in ``changes``."""
        database, keyspace = context.db, context.keyspace
        is_plain = database.collections is None and keyspace.write_gate is None
        before = {key_ref: _size_sample(*key_ref) for key_ref in _written_keys(context, argv)}
        outer = keyspace.clones
        keyspace.clones = clones = {} if outer is None else outer
        try:
            if is_plain and before:  # only a command without keys can define the first index
                reply = self.run(context, argv)
            else:
                reply = self._run_indexing(context, argv, [key for owner, key in before if owner is database])
        finally:
            keyspace.clones = outer
        for key_ref, (old_bytes, original) in before.items():
            new_bytes, new = _size_sample(*key_ref)
            old = (
                original if new is original else clones.get((*key_ref, id(original)), original)
            )  # only some replicas clone it
            growth = new_bytes - old_bytes + (0 if new is old else element_bytes(new) - element_bytes(old))
            if growth:
                self._charge(context, key_ref, growth)
                changes[key_ref] = growth
        return reply

    def _charge_string(self, context: Context, database: Database, key: bytes, size: int) -> None:
        """Count what a key has gained since it held a string of ``size`` bytes."""
        new_bytes, new = _size_sample(database, key)
        if growth := new_bytes + element_bytes(new) - direct_bytes(key, b"") - size:
            self._charge(context, (database, key), growth)

    def _run_indexing(self, context: Context, argv: Argv, keys: list[bytes]) -> Reply:
        """Run a command that writes ``keys``, and count the bytes that it adds to indexes."""
        database = context.db
        before = _index_bytes(context, database, keys)
        if (
            context.keyspace.write_gate is not None
            and context.version in INDEX_METERING
            and keys
            and database.collections
        ):
            # A hook may finish a build, or write a document that only some replicas have indexed so far.
            with database.collections.metering(keys) as meter:
                reply = self.run(context, argv)
            added = meter.added_bytes
        else:
            reply = self.run(context, argv)
            added = _index_bytes(context, database, keys) - before
        self.grown += added
        if keys:
            self.indexed_bytes += added
            if context.memory is not None:
                context.memory.held += added
        if database.collections is not None:
            database.collections.defer_excess(keys)
        return reply

    def _charge(self, context: Context, key_ref: _KeyRef, size: int) -> None:
        charges = self._charges_of(context)
        charges[key_ref] = charges.get(key_ref, 0) + size
        self.grown += size
        self._let_spill(context, key_ref, size)

    def _let_spill(self, context: Context, key_ref: _KeyRef, size: int) -> None:
        """Tell the tier of a script's write, because one script may copy every cold value."""
        if context.meter is not None and not context.keyspace.local:
            context.keyspace.loads.added(*key_ref, size)


def _writes_only_its_first_key(command: Command) -> bool:
    is_regular = command.key_finder is None and not command.subcommands
    return is_regular and command.keys == (1, 1, 1) and command.cross_database is never


def _argument_bytes(argv: Argv) -> int:
    return sum(map(len, argv)) + ARGUMENT_OVERHEAD_BYTES * len(argv)


def _as_write(argv: Argv) -> Command | None:
    """Return the declaration of a valid call that may write."""
    try:
        command = lookup(argv)
    except CommandError:
        return None
    return command if command.write else None


def _charge_keys(
    memory: RequestMemory, command: Command, argv: Argv, keys: list[_KeyRef], changes: dict[_KeyRef, int]
) -> None:
    """Charge for the keys of a write that has run. ``changes`` has the growth of those that were measured."""
    size, names = _argument_bytes(argv[2:]), command.keys_of(argv)
    uses = [*zip(names, key_flags_for_call(command, argv, len(names)), strict=True)]
    written = {name: "OW" in flags for name, flags in uses if "RO" not in flags}
    for database, key in dict.fromkeys(keys):
        if written.get(key) and command.growth is _AMPLIFYING:
            memory.after_write(database, key, total_bytes(key, database.raw(key)), is_replaced=True)
        elif key in written:
            memory.after_write(database, key, max(size, changes.get((database, key), 0)))


def _written_keys(context: Context, argv: Argv) -> list[_KeyRef]:
    """Return the keys that a command may write, each with its database."""
    try:
        command = lookup(argv)
        keys = command.keys_of(argv)
    except CommandError:
        return []
    databases = context.keyspace.databases if command.cross_database(argv) else (context.db,)
    return [(database, key) for database in databases for key in keys]


def _size_sample(database: Database, key: bytes) -> tuple[int, Any]:
    """Measure a key before or after a command runs, so that the caller can compute how much the key grew.

    Return the key's size without its container elements, and the value if it is a container (otherwise None). Measuring
    elements is slow, and the commands measured this way replace a container rather than edit it. So the caller compares
    the two returned containers, and measures their elements only if they are different objects.

    A string value is not returned, because holding a second reference to it would force ``SETBIT`` to copy the string.
    A cold container is loaded, because its stub does not know its size.
    """
    value = database.stored(key)
    if not is_container(value):
        return direct_bytes(key, value), None
    container = database.raw_before_write(key)
    return direct_bytes(key, container), container


@versioned
def _index_bytes(_context: Context, database: Database, keys: list[bytes]) -> int:
    """Measure the indexes before or after a command that writes ``keys``, regardless of this node's index builds.

    A command without keys may define an index, whose size can only be estimated until it is built.
    """
    return document_bytes(database, keys) if keys else estimated_bytes(database)
