"""Runs commands on the coordinator, on copies of their values, and turns what they do into commands for the shards.

A write whose keys are on one shard is its own effect: the shard has the same values and runs it at the same time, so it
does the same. Subscribers then see the usual command, and a large value is not sent back. The effect of any
other write, and of one that has drawn random numbers, is the new contents of the keys that it has changed.
Commands on values that have no copy are left to :mod:`.remote_values`. From cluster version 11, hooks run here too, so
they see the client's command and may use any key.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import chain
from random import Random
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from raftkv.commands import atomicity
from raftkv.commands.args import printable_arg
from raftkv.commands.effects import Cause
from raftkv.commands.events import default_event, emits
from raftkv.commands.registry import Argv, Context
from raftkv.commands.request_memory import new_budget
from raftkv.commands.scripts.script_slot import without_redirect
from raftkv.commands.slots import data_command, is_flush, uses_only_first_key
from raftkv.commands.traits import KeyRef, Write
from raftkv.errors import CommandError, RefusedError, ScriptEndError
from raftkv.hooks.failures import FailureLog
from raftkv.hooks.table import HookTable
from raftkv.machine.runner import SCALAR_COMMANDS
from raftkv.machine.shards.transactions import REPLY_BYTES_MAX
from raftkv.machine.transactions import discarded
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import Reply
from raftkv.protocol.sizes import exceeds
from raftkv.server.shards.transactions.calls import Call, Resolver, UnsupportedError
from raftkv.server.shards.transactions.exploration import Run
from raftkv.server.shards.transactions.gathering import check_computable, used_keys
from raftkv.server.shards.transactions.parts import PartsBuilder
from raftkv.server.shards.transactions.remote_values import RemoteValues, reply_to
from raftkv.server.shards.transactions.replacements import RESULT_BYTES_MAX, Replacements, too_large
from raftkv.server.shards.transactions.replies import Merged, Source, Step
from raftkv.server.shards.transactions.shortcuts import SHORTCUTS
from raftkv.server.shards.transactions.splitting import Split, merge_values
from raftkv.server.shards.transactions.streaming import Pieces, Stored
from raftkv.server.shards.transactions.values import Value, load_values
from raftkv.store.keyspace import Keyspace
from raftkv.store.scratch import ScratchKeyspace

if TYPE_CHECKING:
    from raftkv.machine.machine import StateMachine

_COMMAND_BYTES: Final = 100
"""What each effect counts besides its arguments, which bounds their number."""


class _CountingContext(Context):
    """Counts the uses of the random generator, whose draws a shard would not repeat."""

    draws: int = 0

    @property
    def rng(self) -> Random:
        self.draws += 1
        if self._rng is None:
            self._rng = Random(self.seed)  # noqa: S311 -- protects no secret
        return self._rng


def _scratch_like(real: Keyspace, now_ms: int, time_us: int) -> ScratchKeyspace:
    """Return an empty keyspace that knows the scripts and functions of ``real``, and cannot change them."""
    scratch = ScratchKeyspace(len(real.databases), now_ms)
    scratch.snapshot_version, scratch.cluster_version = real.snapshot_version, real.cluster_version
    library, scratch.placement = scratch.library, real.placement
    library.scripts = cast("dict[bytes, bytes]", ChainMap({}, real.library.scripts))
    library.functions, library.runtimes = real.library.functions, real.library.runtimes
    library.time_us = time_us
    return scratch


class Inputs(NamedTuple):
    """What commands depend on besides the values. Runs with the same inputs take the same branches."""

    now_ms: int
    time_us: int
    """The last time that any script has been given."""
    seed: int
    proto: int
    is_full: bool
    """Whether a shard's memory is full, so that a script follows the rules for that."""
    logs_replies: bool
    """Whether the replies enter the log, as they do for a retry."""


class Evaluation:
    """A scratch keyspace with the values of one transaction. It runs the commands of its scripts and hooks."""

    refusal = None

    def __init__(
        self, machine: StateMachine, resolver: Resolver, builder: PartsBuilder, inputs: Inputs, run: Run | None
    ) -> None:
        """Without ``run``, all values that the commands may use must be loaded."""
        self._resolver, self._builder, self._proto = resolver, builder, inputs.proto
        self._scratch = _scratch_like(machine.keyspace, inputs.now_ms, inputs.time_us)
        self._report_denial = machine.refused
        self._ctx = _CountingContext(self._scratch, index=machine.index, runner=self, seed=inputs.seed)
        self._ctx.on_denied = self._on_denied
        self._ctx.publish, self._ctx.watchdog = self._publish, self._watch
        self._time_limit, self._ctx.out_of_memory = machine.local_watchdog, inputs.is_full
        self._ctx.memory = new_budget(Context(machine.keyspace, growth=machine.runner.growth))
        eventual = machine.shards.directory.eventual
        self._remote: RemoteValues | None = None
        if run is not None:
            self._remote = RemoteValues(self._ctx, resolver, builder, run, eventual, self._charge_command)
        self._logs_replies = inputs.logs_replies or run is None
        self.replacements, self.failures = Replacements(self._ctx, run), FailureLog()
        hooks = None if run is None else HookTable.find(machine.keyspace)
        self._gate = None if hooks is None else hooks.gate.for_coordinator(self, self.failures)
        self._changed: dict[KeyRef, None] = {}
        self._declared: Collection[KeyRef] = ()
        """The keys of the running script."""
        self._effects: list[Source] = []
        """Those of the running command."""
        self._checked: dict[tuple[int, bytes, bytes], Call] = {}
        """By database, name and key, the calls that a loop can repeat with other arguments and without further checks."""
        self.result_bytes = self._logged_bytes = 0
        self._failure: UnsupportedError | None = None
        """Refuses the transaction once the running script has ended, even if the script has caught the error."""

    def load(self, values: Iterable[Value], fetched: Mapping[KeyRef, Pieces]) -> None:
        """Fill the keyspace with the shards' answers."""
        load_values(self._ctx, values, fetched)

    def close(self) -> None:
        """Free everything now. This object is part of reference cycles, as are the frames of an error that it keeps."""
        self._scratch.drop_values()
        vars(self).clear()

    def run(self, call: Call) -> Step:
        """Run a command of the transaction, add its effects to the parts, and return its reply.

        Raises UnsupportedError, or EXECABORT if the command is refused as it would be on one shard.
        """
        assert call.command is not None
        self._effects, self._ctx.db_index = [], call.database
        if call.is_script or self._remote is not None:
            reply = self._run_with_calls(call)
        else:
            reply, split = self._execute(call, None)
            if isinstance(reply, RefusedError):
                raise discarded(reply)
            if split is not None:
                step = self._builder.add_split(call.database, split, writes=True, all_or_nothing=True)
                for source in step.sources if split is not call.split else ():
                    self._builder.set_cause(source, Cause(call.argv[0]))
                if split is call.split or SHORTCUTS[call.command.name].shards_reply:
                    return step
                self._effects = step.sources
        if exceeds((reply,), limit := RESULT_BYTES_MAX if self._logs_replies else REPLY_BYTES_MAX):
            raise too_large(limit)
        self._charge(len(encoded := encode(reply, self._proto)), is_logged=self._logs_replies)
        return Merged(self._effects, writes=True, computed=encoded) if self._effects else encoded

    @contextmanager
    def postponing_hooks(self) -> Iterator[None]:
        """Run the AFTER hooks of several commands after the last of them."""
        if self._gate is None:
            yield
            return
        with self._gate.postponing(self._ctx) as react:
            yield
        savepoint = atomicity.begin(self._ctx)  # without one, the refusal of a hook would only be recorded
        refusal = react()
        atomicity.end(savepoint, is_refused=refusal is not None)
        self._conclude(refusal)

    def leaves_to_shard(self, call: Call) -> bool:
        """Return whether a write that precedes a script runs only on its shard."""
        return self._remote is None or self._remote.leaves_to_shard(call)

    # ------------------------------------------------------------ scripts
    def _run_with_calls(self, call: Call) -> Reply:
        """Run a script, or a command as if a script had called it."""
        self._declared = {(call.database, key) for key in call.keys}
        return self._conclude(reply_to(self._ctx, call.argv) if call.is_script else self.call(self._ctx, call.argv))

    def _conclude(self, reply: Reply) -> Reply:
        if self._failure is not None:
            raise self._failure
        if isinstance(reply, RefusedError):
            raise discarded(reply)
        if self._remote is not None:
            if isinstance(reply, CommandError):
                self._remote.run.note_failure()
            if self._remote.rolled_back:  # with copies, the next run can take them back
                self._remote.run.require_whole([*chain(*self._remote.rolled_back)])
                raise UnsupportedError(
                    "a script across shards cannot catch the refusal of a write whose hooks read more than the values of "
                    "keys; nothing was done"
                )
            self._effects += self._remote.writes
            self._remote.writes.clear()
        return without_redirect(reply) if isinstance(reply, CommandError) else reply

    def call(self, context: Context, argv: Argv) -> Reply:
        """Run a command of a script or a hook, with its own hooks."""
        reply = self._call(context, argv)
        if self._remote is not None and self._remote.run.guesses_alike and len(argv) > 1:
            return self._remote.run.alike((context.db_index, argv[1]), argv[0], reply)
        return reply

    def _call(self, context: Context, argv: Argv) -> Reply:
        ctx, database = self._ctx, context.db_index
        selected, ctx.db_index = ctx.db_index, database  # a BEFORE hook has a context of its own
        try:
            if self._failure is None:
                if len(argv) > 1 and (earlier := self._checked.get((database, argv[0], argv[1]))) is not None:
                    return self._repeat(earlier, argv)
                if self._gate is not None and (found := data_command(argv)) and found.write and found.keys_of(argv):
                    return self._gate.run(ctx, argv)  # as on one shard, a BEFORE hook also sees a malformed call
                call = self._resolver.resolve(database, argv)
                reply = self._run_for_script(call)
                if self._remote is not None and argv[0] in SCALAR_COMMANDS and uses_only_first_key(call.command):
                    self._checked[database, argv[0], argv[1]] = call  # these draw no random numbers
                return reply
        except UnsupportedError as error:
            self._failure = error.with_traceback(None)
        except CommandError as error:
            return error.with_traceback(None)
        finally:
            ctx.db_index = selected
        return ScriptEndError("the script cannot go on")

    def _repeat(self, earlier: Call, argv: Argv) -> Reply:
        """Do what :meth:`_run_for_script` would for a call that differs from an earlier one only after its key."""
        assert self._remote is not None
        assert earlier.command is not None
        run, key_ref = self._remote.run, (earlier.database, argv[1])
        run.next_call()
        if key_ref in run.wanted:
            run.use(key_ref)
        if run.is_remote(key_ref):
            return self._remote.ask(earlier, argv)
        self._changed.clear()
        reply = earlier.command.function(self._ctx, argv)
        if self._changed and earlier.command.write:
            self._add_effect(earlier.shards[0], earlier.database, argv)
        return reply

    def _watch(self) -> Callable[[float], bool]:
        """Start timing a script. A long run also ends once it has guessed, which may be why it is long."""
        is_late = None if self._time_limit is None else self._time_limit()

        def must_stop(steps: float) -> bool:
            is_lost = self._remote is not None and self._remote.run.is_lost(steps)
            return is_lost or self._failure is not None or (is_late is not None and is_late(steps))

        return must_stop

    def _run_for_script(self, call: Call) -> Reply:
        assert call.command is not None
        remote = self._remote
        if not call.keys and call.command.key_finder is None and call.command.name != "HELP":
            if remote is not None and (is_flush(call.command) or not call.command.write):
                return remote.ask_without_keys(call)
            raise UnsupportedError(
                f"a script that runs across shards cannot call {call.command.full_name}, which names no key; nothing "
                "was done. Send the command on its own"
            )
        if remote is None:
            self._check_declared(call)
        else:
            remote.note_keys(call)
            if call.split is not None and remote.needs_shard(call):
                if len(call.split.pieces) == 1:
                    return remote.ask(call, call.argv)
                pieces = (self._resolver.resolve(call.database, piece) for _, piece in call.split.pieces)
                reply = merge_values(call.split, [*map(self._run_for_script, pieces)])
                named = (
                    (call.database, key) for key in call.keys
                )  # hooks run in this order, not in that of the shards
                remote.changed = dict.fromkeys(filter(remote.changed.__contains__, named)) | remote.changed
                return reply
        reply, split = self._execute(call, None if remote is None else remote.bring(call))
        if split is None or not (self._changed or call.spans_shards):
            return reply
        is_pop = call.spans_shards and SHORTCUTS[call.command.name].shards_reply
        if remote is not None and is_pop and remote.has_any(call):  # stand-ins lack the elements
            remote.run.note_remote_write(used_keys(call, self._scratch))  # copying the large keys would let it run here
            remote.changed.clear()
            return merge_values(split, [remote.ask_shard(call.database, piece) for _, piece in split.pieces])
        for shard, piece in split.pieces:
            self._add_effect(shard, call.database, piece, None if split is call.split else Cause(call.argv[0]))
        return reply

    def _check_declared(self, call: Call) -> None:
        check_computable(call)
        for (database, key), _ in used_keys(call, self._scratch):
            if (database, key) not in self._declared:
                raise UnsupportedError(
                    f"below cluster version 11, a script that runs across shards can use only its declared keys, and not "
                    f"'{printable_arg(key)}' in database {database}; nothing was done. Pass every key in KEYS, or "
                    "upgrade all shards"
                )

    def _publish(self, name: bytes, channel: bytes, message: bytes) -> None:
        try:
            if self._remote is not None and name != b"PUBLISH":  # locking the channel brings its shard in
                self._remote.run.next_call()
                self._remote.run.use((self._ctx.db_index, channel))
            shard = self._builder.highest_shard if name == b"PUBLISH" else self._resolver.shard_of_channel(channel)
            if not self._builder.has_part(shard):
                raise UnsupportedError(
                    f"a script cannot SPUBLISH to '{printable_arg(channel)}', because none of its keys is on the "
                    "channel's shard; nothing was done. Use PUBLISH, or pass the channel in KEYS"
                )
            self._add_effect(shard, self._ctx.db_index, [name, channel, message])
        except UnsupportedError as error:
            self._failure = self._failure or error
            raise

    def _on_denied(self, *refusal: Any) -> None:
        if self._report_denial is not None and (self._remote is None or self._remote.run.is_first_time()):
            self._report_denial(*refusal)

    # ------------------------------------------------------------ hooks (raftkv.hooks.gate.Shards)
    def perform(self, ctx: Context, argv: Argv, changed: dict[KeyRef, None]) -> Reply:
        assert self._remote is not None
        self._remote.changed.clear()
        reply = self._run_for_script(self._resolver.resolve(ctx.db_index, argv))
        if isinstance(reply, CommandError):
            raise reply
        changed |= self._remote.changed
        return reply

    def is_remote(self, key_ref: KeyRef) -> bool:
        return self._remote is not None and self._remote.run.is_remote(key_ref)

    def copy_values(self, ctx: Context, argv: Argv) -> None:
        assert self._remote is not None
        self._remote.note_keys(call := self._resolver.resolve(ctx.db_index, argv))
        self._remote.run.require_whole([key_ref for key_ref, _ in used_keys(call, self._scratch)])

    # ------------------------------------------------------------ effects
    def _execute(self, call: Call, origin: Stored | None) -> tuple[Reply, Split | None]:
        """Run a command that is no script. Return its reply, and the commands that repeat it on the shards.

        If there are no such commands, the new contents of the changed keys have been added as effects.
        """
        assert call.command is not None
        self._changed.clear()
        for (database, _), _ in used_keys(call, self._scratch) if call.command.write else ():
            if (db := self._scratch[database]).on_change is None:
                db.on_change = partial(self._note_change, database)
        draws = self._ctx.draws
        reply = reply_to(self._ctx, call.argv)
        if not call.command.write:
            return reply, None
        if self._remote is not None:
            self._remote.changed |= self._changed
            self._remote.run.note_changes(self._changed)
        if call.split is not None and self._ctx.draws == draws and not call.command.reads_any_key(call.argv):
            return reply, call.split
        if (shortcut := SHORTCUTS.get(call.command.name)) is not None and not isinstance(reply, CommandError):
            return reply, shortcut.effects(call, reply)
        changed = [*self._changed]
        events = self._events_of(call, changed)
        for key_ref in changed:
            shard, cause = self._resolver.shard_of(key_ref[1]), Cause(call.argv[0], events.get(key_ref, []))
            self._add_effect(shard, key_ref[0], self.replacements.of(shard, key_ref, origin), cause)
        if origin is not None and changed and self._remote is not None:
            self._remote.run.note_remote_write(used_keys(call, self._scratch))
        return reply, None

    def _events_of(self, call: Call, changed: list[KeyRef]) -> dict[KeyRef, list[tuple[str, bytes]]]:
        """Return the keyspace events of the command that has just run, by key."""
        assert call.command is not None

        def exists(key: KeyRef) -> bool:
            return key[1] in self._scratch[key[0]]

        write = Write(call.argv, call.database, changed, exists, *default_event(call.command), self._ctx.now_ms)
        found: dict[KeyRef, list[tuple[str, bytes]]] = {}
        for kind, name, key in (call.command.events or emits())(write) if changed else ():
            found.setdefault(key, []).append((kind, name))
        return found

    def _add_effect(self, shard: int, database: int, argv: Argv, cause: Cause | None = None) -> None:
        self._charge_command(argv)
        self._effects.append(self._builder.add(shard, database, argv, all_or_nothing=True))
        if cause is not None:
            self._builder.set_cause(self._effects[-1], cause)
        self._scratch.on_rollback(self._remove_effect)

    def _remove_effect(self) -> None:
        if self._remote is None or not self._remote.rolled_back:
            self._builder.remove(self._effects.pop())

    def _charge_command(self, argv: Argv) -> None:
        self._charge(_COMMAND_BYTES + sum(map(len, argv)))

    def _charge(self, size: int, *, is_logged: bool = True) -> None:
        self.result_bytes += size
        self._logged_bytes += size * is_logged
        if self._logged_bytes > RESULT_BYTES_MAX or self.result_bytes > REPLY_BYTES_MAX:
            raise too_large(RESULT_BYTES_MAX if is_logged else REPLY_BYTES_MAX)

    def _note_change(self, database: int, key: bytes) -> None:
        self._changed[database, key] = None
