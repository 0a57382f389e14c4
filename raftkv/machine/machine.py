"""Applies log entries to the keyspace. The same entries give the same state and replies on every replica.

Apply reads no clock and no random source: time is the entry's timestamp (which never goes back), and randomness comes
from a generator seeded by the entry's index. A :class:`~raftkv.errors.CommandError` is an ordinary reply. Any other
exception leaves :meth:`StateMachine.apply` as an :class:`~raftkv.errors.ApplyFailedError`, after which the state must
be discarded and rebuilt (:mod:`raftkv.consensus.apply_recovery`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from random import Random
from typing import Final, TypeAlias

import raftkv.access.scripts
import raftkv.commands  # noqa: F401 -- both imports register commands
from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, Context, Monitor, Publish, Refused
from raftkv.errors import HOUSEKEEPING, ApplyFailedError, CommandError, InvariantError, Position
from raftkv.fast import scan
from raftkv.machine.alarms import Alarm, Alarms, check
from raftkv.machine.answers import Asker
from raftkv.machine.audit import Audit
from raftkv.machine.batch import (
    ALARM,
    DIGEST,
    FORWARDED,
    MODES,
    OPEN,
    ORDER,
    PLAIN,
    TICK,
    TXN,
    WAITING,
    WATCH,
    Group,
    Run,
    commands_in,
    groups,
    stamp_of,
)
from raftkv.machine.expiry import Expiry
from raftkv.machine.image import VERSION, Staging, State, encode_state
from raftkv.machine.memory import MEMORY, Memory
from raftkv.machine.modes import become_eventual
from raftkv.machine.modes import check as modes_of
from raftkv.machine.origins import ORIGINS, Origins
from raftkv.machine.parts import Part, addressed
from raftkv.machine.quarantine import QUARANTINE, Quarantine
from raftkv.machine.receipts import RECEIPTS, Receipts
from raftkv.machine.runner import Observer, Runner
from raftkv.machine.script_clock import SCRIPT_CLOCK, ScriptClock
from raftkv.machine.sessions import Session, Sessions
from raftkv.machine.stepper import HOUSEKEEPING_COMMAND, Stepper
from raftkv.machine.users import USERS, Users
from raftkv.machine.waiting import Waiting
from raftkv.machine.waiting import check as check_waiting
from raftkv.machine.watches import Listener, Watch, Watches
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import NIL_ARRAY, OK, Reply
from raftkv.protocol.sizes import exceeds
from raftkv.store import rdb
from raftkv.store.digest import StateDigest
from raftkv.store.dump import dump
from raftkv.store.keyspace import DATABASES, Database, Keyspace
from raftkv.versions import V1, V4

SESSION_REPLY_BYTES_MAX: Final = 64 * 1024 * 1024
"""The largest reply that a session stores, as every replica encodes and keeps it. A larger one becomes an error."""

GroupResult: TypeAlias = object
"""The result of applying one group, by kind.

PLAIN: a list of replies. TXN: one reply. RUN: (RESP2, RESP3) bytes or an error. OPEN: the session ID. WATCH, TICK: the
log index. WAITING: the log index, or the number of clients affected. ALARM: the number of alarms raised or cleared.
MODES: the number of eventual databases, or an error. ORDER: the component's reply. FORWARDED: the results of the nested
groups, or the reason why they were skipped.
"""


def _nothing() -> None:
    return None


class StateMachine:
    """The replicated state machine: sixteen databases, client sessions, watches, blocked clients and alarms."""

    def __init__(self, *, digest_interval: int = 4096, answers_all: bool = True) -> None:
        """Pass ``collect_replies=False`` if only the replies of entries prepared on this node are needed."""
        self.keyspace = Keyspace()
        self.sessions = Sessions()
        self.watches = Watches(self.keyspace)
        self.index = 0
        """The index of the last entry applied. The Raft engine's internal entries do not count."""
        self.stamp_ms = 0
        """The newest entry timestamp applied, which is the state machine's current time."""
        self.cluster_version = V1
        """The highest version of any entry applied (:mod:`raftkv.versions`)."""
        self.native_locks = False
        """Whether the cluster once ran release 7ed8c9e (:mod:`raftkv.server.writes.lineage`)."""
        self._digest = StateDigest(self.keyspace)
        self.audit = Audit(self._digest, digest_interval)
        self._expiry = Expiry()
        self.expired_keys = 0
        self.alarms = Alarms()
        self.runner = Runner()
        self.waiting = Waiting(self.keyspace, self.runner, self.sessions)
        self.on_alarms: Callable[[], None] = _nothing
        """Called when the set of alarms may have changed."""
        self._note_alarms()
        self.eventual: tuple[int, ...] = ()
        """The numbers of the eventual databases, which are stored elsewhere (:mod:`raftkv.machine.modes`)."""
        self.on_modes: Callable[[], None] = _nothing
        """Called when the set of eventual databases may have changed."""
        self.publish: Publish | None = None
        """Delivers a script's PUBLISH to this node's subscribers only, since every node runs the script."""
        self.refused: Refused | None = None
        self.monitor: Monitor | None = None
        self.users = Users()
        self.memory = Memory(self.runner)
        self.parts: dict[bytes, Part] = {USERS: self.users, MEMORY: self.memory}
        self.parts[SCRIPT_CLOCK] = ScriptClock(self.keyspace)
        self.parts[QUARANTINE] = self.quarantine = Quarantine()
        self._answers_all = answers_all
        self.parts[RECEIPTS] = self.receipts = Receipts(self._run_transaction)
        self.parts[ORIGINS] = self.origins = Origins(self._run_group)
        self._group: Group | None = None
        self._ordinal = -1
        """The group being applied, and its position in the entry. Groups nested in a FORWARDED group count too."""
        self._prepared: dict[int, tuple[bytes, Sequence[Sequence[Asker]]]] = {}

    def _note_alarms(self) -> None:
        self.runner.refuse(self.alarms.refusal())
        self.on_alarms()

    @property
    def refusal(self) -> CommandError | None:
        """The error for commands that may use space while a NOSPACE alarm is active, otherwise None."""
        return self.runner.refusal

    # ------------------------------------------------------------ apply
    def prepare(self, entry: bytes, askers: Sequence[Sequence[Asker]]) -> None:
        """Register the requests that await the replies of ``entry``, one sequence per group.

        They are kept until :meth:`forget`, because the entry may be applied from another copy read from the log, or
        never.
        """
        self._prepared[id(entry)] = (entry, askers)

    def forget(self, entry: bytes) -> None:
        """Drop the requests of a prepared entry whose outcome is known."""
        self._prepared.pop(id(entry), None)

    def apply(
        self,
        index: int,
        entry: bytes,
        aborted: Sequence[Position] = (),
        on_step: Callable[[Position], None] | None = None,
    ) -> list[GroupResult]:
        """Apply one entry and return one result for each of its groups.

        The commands at the ``aborted`` positions get an error reply. With ``on_step``, commands run one at a time and
        each position is reported before its command runs.

        Raises InvariantError, with the state unchanged, if the entry cannot be decoded or was already applied. Raises
        ApplyFailedError for any other failure.
        """
        before = self.index
        if index <= before:
            msg = f"entry {index} would be applied after entry {before}"
            raise InvariantError(msg)
        stamp_ms = max(self.stamp_ms, stamp_of(entry))
        found = list(groups(memoryview(entry)))
        self.index = self.watches.index = self.waiting.index = index
        self.cluster_version = max(self.cluster_version, entry[1])
        self.keyspace.now_ms = self.stamp_ms = stamp_ms
        self.keyspace.local = False
        stepper = self.runner.failed = None
        if aborted or on_step is not None or self.quarantine.strikes:
            stepper = self._stepper(entry, aborted, on_step)
        self.runner.stepper, self._group, self._ordinal = stepper, None, -1
        try:
            return self._apply_entry(entry, found)
        except Exception as error:
            self.index = before
            raise ApplyFailedError(index, self._locate() if stepper is None else stepper.position, error) from error
        finally:
            self.runner.stepper = self._group = None

    def _stepper(
        self, entry: bytes, aborted: Sequence[Position], on_step: Callable[[Position], None] | None
    ) -> Stepper | None:
        """Return a stepper for the entry, or None if it can take the fast path after all."""
        quarantine = self.quarantine
        quarantine.collect(self.stamp_ms)
        if aborted:
            quarantine.expect_records(self.index, len(aborted))
        elif on_step is None and not (quarantine.may_concern(entry) or quarantine.refuses(HOUSEKEEPING_COMMAND)):
            return None
        return Stepper(quarantine, self.stamp_ms, aborted, on_step, self._is_retry)

    def _is_retry(self, kind: int, commands: Sequence[Argv]) -> bool:
        words = commands[0]
        if kind == WAITING:
            return self.waiting.is_retry(words)
        return words[0] == RECEIPTS and words[1] in self.receipts.by_name

    def _locate(self) -> Position | None:
        """Return the position of the command that raised, if the runner saw it and it is unique in its group."""
        failed, group = self.runner.failed, self._group
        if failed is None or group is None or group.kind not in {PLAIN, TXN}:
            return None
        try:
            commands = commands_in(group)
        except (InvariantError, MemoryError):
            return None
        return Position(self._ordinal, commands.index(failed)) if commands.count(failed) == 1 else None

    def _apply_entry(self, entry: bytes, found: Sequence[Group]) -> list[GroupResult]:
        runner, stepper = self.runner, self.runner.stepper
        keeps_house = stepper is None or stepper.admit_housekeeping()
        if keeps_house:
            self.expired_keys += self._expiry.before(self.keyspace, entry[1])
            self._pass_time()
        prepared = self._prepared.get(id(entry))
        known = prepared[1] if prepared is not None and prepared[0] is entry else None
        # Another copy of an entry that was prepared here may need replies too.
        answers = self._answers_all or bool(self._prepared)
        gate = None if self.refusal is None and not runner.observers else runner
        context = Context(self.keyspace, 0, self.index, None, gate, entry[1], self.publish, self.refused)
        context.full, context.monitor = runner.full, self.monitor
        context.native_locks = self.native_locks and self.cluster_version == V1
        if runner.serve is not None and keeps_house:
            runner.serve(context)  # clients blocked on a key that has expired
        results = [
            self._run_group(context, group, None if known is None else known[place], answers)
            for place, group in enumerate(found)
        ]
        if stepper is not None:
            stepper.move_to(HOUSEKEEPING)
        if keeps_house:
            if self._expiry.has_backlog:
                self.expired_keys += self._expiry.after(self.keyspace)
                if runner.serve is not None:
                    runner.serve(context)
            if entry[1] < V4:
                self.audit.after(self.index, self.waiting.sum + sum([one.sum for one in self.parts.values()]))
        self.origins.finish()
        return results

    def _run_group(self, context: Context, group: Group, askers: Sequence[Asker] | None, answers: bool) -> GroupResult:
        runner = self.runner
        self._group = group
        self._ordinal += 1
        skipped = None if runner.stepper is None else runner.stepper.admit_group(self._ordinal, group)
        if group.kind == FORWARDED:  # never skipped as a whole: a later copy of the batch would be applied
            return self.origins.run(context, group, askers, answers)
        if skipped is not None:
            return skipped
        if group.kind != PLAIN or group.run is not None or (askers is None and answers):
            return self._apply_group(context, group, commands_in(group), self._ordinal)
        if askers is not None:
            return runner.answer_apart(context, askers)
        context.db_index = group.database
        runner.answer(context, group.data, group.commands, 0, 0)
        return None

    def confirm_abort(self, index: int) -> bool:
        """Apply an abort record for entry ``index``. Return False if this state was built without honouring it."""
        return self.quarantine.confirm(index)

    def _pass_time(self) -> None:
        now_ms = self.stamp_ms
        if self.sessions.by_id:
            self.sessions.collect(now_ms)
        if self.receipts.by_name:
            self.receipts.collect(now_ms)
        if self.watches.by_key:
            self.watches.collect(now_ms)
        if self.waiting.next_expiry_ms is not None:
            self.waiting.pass_time(now_ms)

    def examine(self, group: Group) -> list[Argv] | None:
        """Validate a group from another node before it enters the log, and return its commands.

        Return None if all of them are fast-path commands, which need no further checks. Raise InvariantError for a
        group that would halt every replica when applied.
        """
        databases = (group.database, *(watched.database for watched in group.watches))
        if max(databases) >= DATABASES or group.kind == FORWARDED:  # only the leader wraps groups
            msg = f"a group of kind {group.kind} for database {max(databases)}"
            raise InvariantError(msg)
        if group.kind == PLAIN and group.run is None:
            found = scan(group.data, len(group.data))
            if found is not None and found[0] == group.commands:
                return None
        commands = commands_in(group)
        if not commands and (group.run is not None or group.kind == WATCH):
            msg = f"a group of kind {group.kind} holds no command"
            raise InvariantError(msg)
        if group.kind == ALARM:
            _alarm_of(commands)
        if group.kind == MODES:
            modes_of(commands)
        if group.kind == WAITING:
            check_waiting(commands)
        if group.kind == ORDER:
            addressed(self.parts, commands)
        return commands

    def _apply_group(self, context: Context, group: Group, commands: list[Argv], ordinal: int) -> GroupResult:
        kind = group.kind
        context.db_index = group.database
        if group.run is not None:
            return self._apply_run(context, group, group.run, commands)
        if kind == PLAIN:
            return self.runner.run(context, commands)
        if kind == TXN:
            return self._run_transaction(context, group, commands)
        if kind == OPEN:
            return self.sessions.open(self.index, ordinal, group.numbers[0], self.stamp_ms)
        if kind == WATCH:
            for key in commands[0]:
                self.watches.register(group.database, key, self.index, self.stamp_ms)
            return self.index
        if kind == WAITING:
            return self.waiting.apply(context, commands, ordinal)
        if kind == DIGEST:
            self.audit.compare(*group.numbers)
            return None
        if kind == TICK:
            return self.index
        if kind == ALARM:
            changed = self.alarms.apply(_alarm_of(commands), self.stamp_ms)
            self._note_alarms()
            return changed
        if kind == MODES:
            return self._change_modes(modes_of(commands))
        if kind == ORDER:
            try:
                return addressed(self.parts, commands).apply(context, commands[0][1:])
            except CommandError as error:
                return error
        msg = f"group of kind {kind} in entry {self.index}"
        raise InvariantError(msg)

    def _change_modes(self, wanted: Iterable[int]) -> GroupResult:
        try:
            self.eventual = become_eventual(self.keyspace, self.eventual, wanted)
        except CommandError as error:
            return error
        self.on_modes()
        return len(self.eventual)

    def _run_transaction(self, context: Context, group: Group, commands: Sequence[Argv]) -> Reply:
        stepper = self.runner.stepper
        if stepper is not None and (skipped := stepper.admit(commands)) is not None:
            return skipped
        self.runner.growth.admit(context, commands)
        aborted = self.runner.abort(commands)
        if aborted is not None:
            return aborted
        if not all(map(self.watches.unchanged, group.watches)):
            return NIL_ARRAY
        replies: list[Reply] = []
        for argv in commands:
            if stepper is not None:
                stepper.enter(len(replies))
            if argv[0].upper() == b"SELECT" and len(argv) == 2:
                replies.append(_select(context, argv[1]))
            elif context.version >= V4 and argv[0].upper() in {b"PUBLISH", b"SPUBLISH"} and len(argv) == 3:
                if context.publish is not None:
                    context.publish(argv[0].upper(), argv[1], argv[2])
                replies.append(context.index)  # the client's node replaces it by the number of subscribers
            else:
                replies += self.runner.run_together(context, (argv,))
        self.runner.growth.settle(context, commands)
        if self.runner.serve is not None:
            self.runner.serve(context)
        return replies

    def _apply_run(self, context: Context, group: Group, run: Run, commands: list[Argv]) -> GroupResult:
        try:
            known = self.sessions.find(run, self.stamp_ms)
        except CommandError as error:
            return error
        if known is not None:
            return known
        reply = (
            self._run_transaction(context, group, commands)
            if group.kind == TXN
            else self.runner.run(context, commands)[0]
        )
        if exceeds((reply,), SESSION_REPLY_BYTES_MAX):
            # Encoding the reply could exhaust memory on every replica at the same entry.
            reply = CommandError(
                f"the command was applied, but a session does not keep replies above {SESSION_REPLY_BYTES_MAX} bytes; "
                "read large values without a session"
            )
        encoded = encode(reply, 2), encode(reply, 3)
        self.sessions.keep(run, encoded)
        return encoded

    def begin_anew(self) -> None:
        """Drop the state that is tied to the old cluster, so that a new cluster can start from this data.

        Sessions and watches refer to the old log, the blocked clients are gone, and the old nodes will never clear
        their alarms.
        """
        self.alarms = Alarms()
        self._note_alarms()
        self.quarantine.restore(b"", self.keyspace)
        self.sessions = Sessions()
        self.watches = Watches(self.keyspace)
        self.watches.hook()
        for database in self.keyspace.databases:
            database.awaited = None
        self.waiting = Waiting(self.keyspace, self.runner, self.sessions, self.waiting.listener)

    # ------------------------------------------------------------ reads
    def reading(self, now_ms: int, rng: Random) -> Context:
        """Return a context for read-only commands. ``now_ms`` decides which keys have expired.

        Replies are valid only while :attr:`Keyspace.met_ms` is not above :attr:`stamp_ms`. Otherwise they depend on a
        time that the log has not reached, and a write in flight may still be ordered before that time.
        """
        self.keyspace.now_ms = max(self.stamp_ms, now_ms)
        self.keyspace.met_ms = 0
        self.keyspace.local = True
        gate = None if self.refusal is None else self.runner
        return Context(self.keyspace, 0, self.index, rng, gate, refused=self.refused, monitor=self.monitor)

    def run(self, context: Context, database: int, commands: Sequence[Argv]) -> list[Reply]:
        """Run read-only commands on the current state."""
        context.db_index = database
        return self.runner.run(context, commands)

    def read(self, database: int, commands: Sequence[Argv], now_ms: int, rng: Random) -> list[Reply]:
        """Run read-only commands in a new :meth:`read_context`."""
        return self.run(self.reading(now_ms, rng), database, commands)

    @property
    def next_expiry_ms(self) -> int | None:
        """A lower bound on the time of the next key expiry or blocking timeout, or None if there is none."""
        due = [self.quarantine.next_expiry_ms]
        if not self.quarantine.refuses(HOUSEKEEPING_COMMAND):
            due += [self.waiting.next_expiry_ms, *(one.next_expiry_ms for one in self.keyspace.expiring())]
        return min((one for one in due if one is not None), default=None)

    def digest(self) -> tuple[str, int]:
        """Return the hex digest of the whole state and its log index. The cost depends on what changed since the last
        call.
        """
        return self._digest.full(), self.index

    # ------------------------------------------------------------ change listeners
    def listen(self, listener: Listener, *, wanted: bool) -> None:
        """Add or remove a listener for key changes. Writes take a slower path while any listener is registered."""
        others = [one for one in self.watches.listeners if one is not listener]
        self.watches.listeners = [*others, listener] if wanted else others
        self.watches.hook()

    def observe(self, observer: Observer, *, wanted: bool) -> None:
        """Add or remove an observer: a listener that is also notified of the commands that cause the changes."""
        self.listen(observer, wanted=wanted)
        others = [one for one in self.runner.observers if one is not observer]
        self.runner.observers = [*others, observer] if wanted else others

    # ------------------------------------------------------------ RDB export
    def rdb(
        self, facts: dict[str, str], *, empty: bool = False, functions: bool = False,
        others: Mapping[int, Database] | None = None, modules: bool = True,
    ) -> Iterator[bytes]:  # fmt: skip
        """Yield all databases as an RDB file, in chunks. With ``empty``, the file has no keys.

        ``others`` replaces databases by number. With ``functions``, the file includes function libraries and needs
        Redis 7 or later.
        """
        self.keyspace.now_ms = self.stamp_ms
        found = others or {}
        databases = [found.get(number, one) for number, one in enumerate(self.keyspace.databases)]
        libraries = self.keyspace.library.functions.values() if functions else ()
        yield from rdb.dump([] if empty else databases, facts, libraries, modules=modules)

    # ------------------------------------------------------------ snapshots
    def dump(self) -> Iterator[bytes]:
        """Yield a snapshot of the whole state, in chunks."""
        yield encode_state(self._state())
        self.keyspace.now_ms = self.stamp_ms  # and not the time of the last read, which no other replica knows
        yield from dump(self.keyspace)

    def _state(self) -> State:
        sessions = [
            (identity, one.ttl_ms, one.used_ms, one.acknowledged, [(n, *reply) for n, reply in one.replies.items()])
            for identity, one in self.sessions.by_id.items()
        ]
        watches = [
            (database, key, one.changed_index, one.registered_ms, one.expired)
            for (database, key), one in self.watches.by_key.items()
        ]
        alarms = [(one.node, one.kind, one.reason, one.since_ms) for one in self.alarms.standing]
        return State(
            VERSION, self.index, self.stamp_ms, sessions, watches, self.audit.round_of(self.index), alarms, list(self.eventual),
            *self.keyspace.library.state(), self.waiting.packed(),
            {name: packed for name, one in self.parts.items() if (packed := one.packed())}, self.cluster_version,
        )  # fmt: skip

    def load(self, chunks: Iterable[bytes]) -> None:
        """Replace the state with a snapshot from :meth:`dump`. Raise InvariantError if it is damaged or unsupported."""
        staging = self.stage()
        for chunk in chunks:
            staging.feed(chunk)
        staging.finish()
        self.adopt(staging)

    @staticmethod
    def stage() -> Staging:
        """Return an empty staged snapshot, to be fed the output of :meth:`dump` and then finished."""
        return Staging()

    def adopt(self, staging: Staging) -> None:
        """Swap in a finished staged snapshot. ``staging`` receives the old keyspace, which the caller must release."""
        state, keyspace = staging.state, staging.keyspace
        assert state is not None
        staging.keyspace, self.keyspace = self.keyspace, keyspace
        self.sessions = Sessions()
        for identity, ttl_ms, used_ms, acknowledged, replies in state.sessions:
            kept = {sequence: (resp2, resp3) for sequence, resp2, resp3 in replies}
            self.sessions.by_id[identity] = Session(ttl_ms, used_ms, acknowledged, kept)
        self.watches = Watches(keyspace, self.watches.listeners)
        for database, key, changed_index, registered_ms, expired in state.watches:
            self.watches.by_key[database, key] = Watch(changed_index, registered_ms, expired)
        self.watches.hook()
        keyspace.library.restore(state.scripts, state.functions)
        self.waiting = Waiting(keyspace, self.runner, self.sessions, self.waiting.listener)
        self.waiting.restore(state.waiting)
        if self.waiting.listener is not None:
            self.waiting.listener.replaced()
        self.eventual = become_eventual(keyspace, (), state.eventual)
        self.on_modes()
        self.index, self.stamp_ms, self.cluster_version = state.index, state.stamp_ms, state.cluster_version
        self._digest = StateDigest(keyspace)
        self.audit.restart(self._digest, state.index)
        for name, part in self.parts.items():
            part.restore(state.parts.get(name, b""), keyspace)
        for one in self.watches.listeners:
            one.replaced()
        self.alarms = Alarms(tuple(Alarm(*one) for one in state.alarms))
        self._note_alarms()

    # ------------------------------------------------------------ after a failed apply
    def discard(self) -> Staging:
        """Detach the half-changed keyspace and return it for the caller to release. Users and settings stay
        in force.
        """
        staging = Staging()
        staging.keyspace, self.keyspace = self.keyspace, staging.keyspace
        self._digest = StateDigest(self.keyspace)
        if self.waiting.listener is not None:
            self.waiting.listener.replaced()
        for one in self.watches.listeners:
            one.replaced()
        return staging

    @classmethod
    def for_replay(cls) -> StateMachine:
        """Return an empty machine that computes no digests and encodes no replies."""
        return cls(digest_interval=0, answers_all=False)

    def scratch(self) -> StateMachine:
        """Return an empty machine without listeners that interprets old entries as this machine does."""
        made = StateMachine.for_replay()
        made.native_locks = self.native_locks
        return made

    def take_over(self, scratch: StateMachine) -> None:
        """Replace this machine's state with that of ``scratch``, which must not be used afterwards."""
        staging = Staging()
        staging.state, staging.keyspace = scratch._state(), scratch.keyspace
        self.adopt(staging)


def _select(context: Context, number: bytes) -> Reply:
    try:
        index = parse_int(number)
        context.keyspace[index]
    except CommandError as error:
        return error
    context.db_index = index
    return OK


def _alarm_of(commands: list[Argv]) -> Argv:
    if len(commands) != 1:
        msg = f"an alarm of {len(commands)} commands"
        raise InvariantError(msg)
    check(commands[0])
    return commands[0]
