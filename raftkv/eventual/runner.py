"""Runs the ordinary command handlers on eventual databases, and captures their changes as CRDT operations."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from raftkv.commands import atomicity
from raftkv.commands.registry import TABLE, Argv, Command, Context, lookup
from raftkv.commands.request_memory import PAIR_BYTES, UNCHECKED_ELEMENTS_MAX
from raftkv.commands.slots import check_flush
from raftkv.commands.traits import Removes, always, never
from raftkv.errors import CommandError, InternalError, LimitError, RaftKVError, RefusedError, UnknownOutcomeError
from raftkv.eventual.batch_memory import BatchMemory
from raftkv.eventual.operations import EncodedOperation
from raftkv.eventual.store import Store
from raftkv.machine.runner import Runner
from raftkv.machine.transactions import discarded, is_refusal
from raftkv.protocol.replies import Reply
from raftkv.protocol.sizes import SMALL
from raftkv.protocol.string_pool import StringPool
from raftkv.store.database.savepoint import Savepoint
from raftkv.store.value_types.registry import NOT_EVENTUAL_GROUPS

_FLUSHES: Final = (Removes.DATABASE, Removes.ALL_DATABASES)
INTERRUPTED: Final = (
    "internal error: the command may have been applied in part. This is a bug in raftkv; see the server log"
)
QUARANTINED: Final = (
    "internal error: a key of this command is quarantined on this node, and the command was not executed. "
    "Try another node, or delete the key; CRDT.CONFLICTS lists it"
)


def _is_simple(command: Command) -> bool:
    """Return whether a command needs no special handling in an eventual database, whatever its arguments.

    Such a command simply runs, and its changes are converted to CRDT operations afterwards.
    """
    return (
        command.increments is command.if_absent is command.cross_database is never
        and command.removes not in _FLUSHES
        and command.group not in NOT_EVENTUAL_GROUPS
        and command.blocking is None
    )


def _refusal(command: Command, argv: Argv, database: int, *, strict: bool) -> RefusedError | None:
    name, blocking = command.full_name, command.blocking
    if blocking is not None and blocking.timeout_ms(argv) is not None:
        return RefusedError(
            f"{name} cannot block: database {database} is eventual, so partitioned nodes could deliver the same "
            "element to two clients. Use a linearizable database"
        )
    if command.cross_database(argv):
        return RefusedError(f"database {database} is eventual: {name} cannot move data between it and another database")
    if strict and command.if_absent(argv):
        return RefusedError(
            f"{name} cannot check its condition on all nodes: database {database} is eventual, so it could succeed for "
            "two clients at once. Use a linearizable database, or set eventual_strict = no"
        )
    return None


class EventualRunner(Runner):
    """Runs commands on eventually consistent databases and passes the resulting CRDT operations to ``done``, in order.

    A script or transaction is rolled back if it is refused (:mod:`raftkv.commands.atomicity`) or raises an unexpected
    exception. With ``maxmemory``, so is a command that may replicate much more than its arguments. Other commands have no
    savepoint, so after an exception their partial changes are logged and replicated.
    """

    defers_reads = True

    def __init__(self, store: Store, done: Callable[[list[EncodedOperation]], None], *, strict: bool) -> None:
        super().__init__()
        self._store = store
        self._done = done
        self._strict = strict
        self._operations: list[EncodedOperation] = []
        self._running = False
        self._simple_commands = {name for name in self._direct if _is_simple(TABLE[name])}
        self._simple_reads = self._simple_commands & self._reads
        self._increments = {name for name in self._direct if TABLE[name].increments is always}
        self._proportional = self.growth.untracked - {b"APPEND", b"append"}
        """The commands whose operations are about as large as their arguments. An edited string is replicated whole."""
        self.batch = BatchMemory()

    def finish(self, database: int) -> None:
        """Convert the changes that commands made since the last call into CRDT operations, and pass those to the
        ``done`` callback. Call this after running commands.
        """
        self._operations += self._store.capture_changes(database)
        if self.batch.total:
            self.batch.clear()
        if self._operations:
            found, self._operations = self._operations, []
            self._done(found)

    def evict(self, database: int, keys: list[bytes]) -> int:
        """Delete keys on every node, as DEL would. Return how many of them existed."""
        self._operations += self._store.capture_changes(database)
        gone = self._store.views[database].delete_all(keys)
        self._operations += self._store.capture_changes(database)
        if not self._running:  # running commands may still need their captured operations
            self.finish(database)
        return gone

    _run_handler = Runner.run_one  # before Python 3.12, super() costs as much as another call

    def run_one(self, context: Context, argv: Argv, _reply_bytes_max: int = 0, /) -> Reply:
        captured, self._running = len(self._operations), True
        try:
            # A read that gives way would leave its savepoint open.
            if argv[0] in self._proportional or context.keyspace.job_limits is None or context.give_way is not None:
                return self.call(context, argv)
            self.growth.admit(context, (argv,))  # evictions must not be rolled back
            return self.growth.run_atomically(context, (argv,), self._run_if_replicable)
        except Exception as error:  # noqa: BLE001 -- a bug must cost one command, not the node
            return self._recover(context.db_index, error, captured)
        finally:
            self._running = False

    def _run_if_replicable(self, context: Context, commands: Sequence[Argv]) -> Reply:
        savepoint = atomicity.begin(context)
        reply = self.call(context, commands[0])
        return self._commit(context, savepoint) or reply

    def _commit(self, context: Context, savepoint: Savepoint | None) -> LimitError | None:
        """Commit a request if its operations will fit into the budget, beside those of the current batch. Otherwise
        roll it back and return the error.
        """
        view = self._store.views[context.db_index]
        if savepoint is not None and context.keyspace.job_limits is not None and (keys := savepoint.changed_keys(view)):
            found, total = self.batch.measure(view, keys)
            try:
                context.require_memory(total)
            except LimitError as error:
                savepoint.roll_back()
                return error.with_traceback(None)
            self.batch.accept(found, total)
        atomicity.end(savepoint, is_refused=False)
        return None

    def run_transaction(self, context: Context, commands: Sequence[Argv]) -> list[Reply] | RaftKVError:
        """Run the commands of MULTI/EXEC and return their replies, or EXECABORT if one of them is refused."""
        if self.guard is not None:
            try:
                self.guard.check_transaction(context, commands, ())
            except CommandError as error:
                return error.with_traceback(None)
        captured, self._running = len(self._operations), True
        self.growth.begin_transaction(context)
        try:
            return self.growth.run_atomically(context, commands, self._run_in_savepoint)
        except Exception as error:  # noqa: BLE001 -- a bug must cost one transaction, not the node
            return self._recover(context.db_index, error, captured)
        finally:
            self.growth.end_transaction(context)
            self._running = False

    def _run_in_savepoint(self, context: Context, commands: Sequence[Argv]) -> list[Reply] | CommandError:
        savepoint, pool = atomicity.begin(context), None
        replies = []
        for argv in commands:
            if type(reply := self.call(context, argv)) in SMALL:
                replies.append(reply)
                continue
            replies.append((pool := pool or StringPool()).share(reply))
            if context.memory is not None:
                reply = context.memory.hold_replies((reply,)) or reply
            if isinstance(reply, CommandError) and is_refusal(reply) and atomicity.end(savepoint, is_refused=True):
                return discarded(reply)
        refusal = self._commit(context, savepoint)
        return replies if refusal is None else discarded(refusal)

    def call(self, context: Context, argv: Argv) -> Reply:
        """Run a command. An exception propagates, so that it aborts a calling script as a whole."""
        if len(argv) > UNCHECKED_ELEMENTS_MAX and argv[0] not in self._reads:
            try:
                context.require_elements(len(argv), 2 * PAIR_BYTES)  # for the operations and their timestamps
            except LimitError as error:
                return error.with_traceback(None)
        if self._store.views[context.db_index].quarantined:
            return self._run_with_quarantine(context, argv)
        if argv[0] in self._simple_reads:
            context.keyspace.reads_only = True  # so that packed keys stay packed
            try:
                return self._run_handler(context, argv)
            finally:
                context.keyspace.reads_only = False
        if argv[0] in self._simple_commands or (len(argv) == 3 and argv[0] in {b"SET", b"set"}):
            return self._run_handler(context, argv)
        return (
            self._run_increment(context, argv)
            if argv[0] in self._increments and len(argv) > 1
            else self._run_checked(context, argv)
        )

    def _recover(self, database: int, error: Exception, captured: int) -> RaftKVError:
        """Handle an unexpected exception from a command, and return the error reply.

        Without a savepoint, the command's partial changes become CRDT operations like any other write, and the keys that
        it changed are rebuilt. ``captured`` is the number of pending operations that came from earlier commands.
        """
        keyspace = self._store.keyspace
        can_roll_back = keyspace.savepoint is not None
        while keyspace.savepoint is not None:
            keyspace.savepoint.roll_back()
        self._store.report(error, database, None)
        if can_roll_back:
            return InternalError()
        view = self._store.views[database]
        changed = dict.fromkeys([*view.changed_keys, *(content.key for content in view.home.touched)])
        self._capture()
        for key in changed:
            self._store.rebuild(database, key)
        return UnknownOutcomeError(INTERRUPTED) if changed or len(self._operations) > captured else InternalError()

    def _run_with_quarantine(self, context: Context, argv: Argv) -> Reply:
        """Run a command in a database where some keys are quarantined after an internal error.

        A command that names a quarantined key is rejected, unless all it does is delete keys. So is every read that
        takes no keys, like SCAN, or reads others than it names.
        """
        database, views = context.db_index, self._store.views
        try:
            command = lookup(argv)
            keys = command.keys_of(argv)
            if command.reads_any_key(argv) or ("readonly" in command.flags and not (keys or command.key_finder)):
                views[database].require_all_keys(database)
        except CommandError as error:
            return error
        named = [key for key in dict.fromkeys(keys) if key in views[database].quarantined]
        if named and command.removes is not Removes.KEYS:
            return RefusedError(QUARANTINED)
        reply = self._run_checked(context, argv)
        if isinstance(reply, RaftKVError):
            return reply
        purged = [(database, key) for key in named]
        if command.removes in _FLUSHES:
            flushed = list(views) if command.removes is Removes.ALL_DATABASES else [database]
            purged = [(number, key) for number in flushed for key in views[number].quarantined]
        self._add([self._store.purge(number, key) for number, key in purged])
        return reply + len(named) if type(reply) is int else reply

    def _run_checked(self, context: Context, argv: Argv) -> Reply:
        try:
            command = lookup(argv)
            refusal = _refusal(command, argv, context.db_index, strict=self._strict)
            if command.removes is Removes.ALL_DATABASES:  # the selected database may have no guard
                check_flush(context.keyspace, command, "TRYAGAIN")
        except CommandError as error:
            return error
        if command.group in NOT_EVENTUAL_GROUPS:
            return NOT_EVENTUAL_GROUPS[command.group].eventual_error(context.db_index)
        if refusal is not None:
            return refusal
        if command.increments(argv):
            return self._run_increment(context, argv)
        if command.removes in _FLUSHES:
            self._capture()  # keep the writes before the flush apart from those after it
        reply = self._run_handler(context, argv)
        if command.removes in _FLUSHES:
            self._capture()
        return reply

    def _add(self, operations: list[EncodedOperation]) -> None:
        """Keep the operations of a command for :meth:`finish`, unless it is rolled back."""
        if (savepoint := self._store.keyspace.savepoint) is None:
            self._operations += operations
        else:
            savepoint.effects.append((self._operations.extend, operations))
            self.batch.add(operations)

    def _capture(self) -> None:
        for number in self._store.views:
            self._add(self._store.capture_changes(number))

    def _run_increment(self, context: Context, argv: Argv) -> Reply:
        """Run an increment command, such as INCR, and replicate it as a CRDT counter increment rather than as an
        overwrite.

        The amount of the increment is the difference between the values before and after the command.
        """
        database, key = context.db_index, argv[1]
        view = self._store.views[database]
        # Undoing a capture is costly, so in a savepoint the other keys wait.
        if context.keyspace.savepoint is None or view.is_changed(key):
            self._add(self._store.capture_changes(database))
        if key in view.quarantined:  # the capture above may have quarantined it
            return RefusedError(QUARANTINED)
        value, others = view.get(key), len(view.home.touched)
        try:
            return self._run_handler(context, argv)
        finally:
            self._add(self._store.capture_increment(database, key, value if type(value) is bytes else None, others))
