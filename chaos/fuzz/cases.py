"""Generates the fuzzer's test cases. A case is a list of steps, each of which is one log entry with its index
and time.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import chain, count
from random import Random
from typing import Final, NamedTuple

from msgspec.structs import replace

from chaos.fuzz import arguments, fixtures, lua, sizes
from chaos.fuzz.calls import Generator
from raftkv.access.scripts import as_unrestricted
from raftkv.commands.registry import Argv, lookup
from raftkv.errors import CommandError
from raftkv.machine import batch, blocked_clients, database_use, memory, quarantine
from raftkv.machine.batch import Group, SessionRequest, WatchedKey, commands_in
from raftkv.machine.idempotency import idempotent_group
from raftkv.machine.lineage import Epoch, LineageState
from raftkv.machine.runner import SCALAR_COMMANDS
from raftkv.machine.sessions import Sessions
from raftkv.protocol.encoder import encode_commands
from raftkv.store.jobs import JobLimits
from raftkv.versions import LATEST, V3, V4, V8, V9, V10, V11

_PAUSES_MS: Final = (0, 0, 1, 1, 10, 60, 400, 1100, -50)
"""Possible time differences between two entries. One is negative, because a new leader's clock may be behind."""
_SESSION_TTL_MS: Final = 3_600_000
_ORIGIN: Final = b"n1"
_BLOCKING_SEQUENCE: Final = 1 << 32
"""Blocking commands take their session sequence numbers from here on, apart from those of other commands."""
_DATABASES_WITH_BRANCHES: Final = (*[0] * 10, 1, *[15] * 6, 14, 14)
_BEGINS_EPOCH_AT: Final = (5, 9)
"""Both records expect the empty lineage, so the second is refused if the first was applied."""
_ADDS_DATABASES_AT: Final = 12
_DATABASES: Final = 17
"""With this many, database 16 is out of range before the entry above, and valid from then on."""
KIND_NAMES: Final = {
    getattr(batch, name): name.lower() for name in ("PLAIN", "TXN", "OPEN", "WATCH", "ALARM", "WAITING", "ORDER")
}


class Step(NamedTuple):
    """One log entry. Index and time are absolute, so removing other steps does not change them."""

    position: int
    """The log index."""
    timestamp_ms: int
    version: int
    groups: Sequence[Group]
    reads: Sequence[Argv] = ()
    """Commands that the leader serves after the entry, outside the log."""
    fault: bool = False
    """Whether a fault precedes the entry: a snapshot round trip or, in an eventual database, a link or member
    failure.
    """
    forwarded: int = 0
    """If not 0, the groups form one forwarded batch with this sequence number."""
    abort: bool = False
    """Whether an abort record exists for the first command."""

    def entry(self) -> bytes:
        """Encode the step as a log entry."""
        body = b"".join(map(batch.encode_group, self.groups))
        if self.forwarded:
            commands = sum(group.commands for group in self.groups)
            body = batch.encode_group(Group(batch.FORWARDED, 0, commands, body, numbers=(1, self.forwarded, 0)))
        return batch.header(self.timestamp_ms, self.version) + body


def group_of(kind: int, database: int, commands: Sequence[Argv]) -> Group:
    return Group(kind, database, len(commands), encode_commands([*map(as_unrestricted, commands)]))


class CaseGenerator:
    """Generates the steps of one case."""

    def __init__(self, rng: Random, *, without: Sequence[str] = (), extended: bool = False) -> None:
        self._rng = rng
        self._generator = Generator(rng, without=without, extended=extended)
        self._extended = extended
        self._index = 1
        self._sequence = 0
        self._written = self._branch_at = 0
        self._end_of_limit: list[Group] = []
        self._resizes: list[Group] = []
        self._blocking = [command for command in self._generator.commands(300) if command.blocking is not None]
        self._session = bytes.fromhex(Sessions().open(1, 0, _SESSION_TTL_MS, arguments.START_MS).decode())

    def log(self, commands: int, version: int | None = None) -> list[Step]:
        """Generate random log entries with about ``commands`` commands in total, mixing all kinds of request
        (:class:`raftkv.machine.batch.Group`).

        ``version`` is the cluster version of the entries. If it is None, some logs begin at version 3 and upgrade
        partway. Before the upgrade, those logs avoid boundary values as arguments. Version 3 replicas disagree on a few
        such values, and that cannot be fixed because old logs must keep their meaning.
        """
        rng, boundary_share = self._rng, self._generator.boundary_share
        upgrade_at = commands // 4 if rng.random() < 0.1 else 0
        opening = Group(batch.OPEN, 0, 0, b"", numbers=(_SESSION_TTL_MS,))
        self._generator.version = version or LATEST
        steps = [Step(1, arguments.START_MS, version or V3, [opening, self._fixtures()])]
        while self._written < commands:
            self._index += 1
            now = version or (V3 if self._written < upgrade_at else LATEST)
            self._generator.legacy, self._generator.version = now < V4, now
            self._generator.index, self._generator.now_ms = self._index, steps[-1].timestamp_ms
            self._generator.boundary_share = boundary_share if version or now >= V4 else 0.0
            groups = [*self._branches(), *self._resize()]
            groups += [group for _ in range(rng.randint(1, 12)) for group in self._requests()]
            self._add_limits(groups, now)
            if now >= V10 and self._index == _ADDS_DATABASES_AT:
                groups.insert(0, database_use.count_group(_DATABASES))
            if now >= V11 and self._index in _BEGINS_EPOCH_AT:
                empty, epoch = LineageState(), Epoch("fuzzed", 1, self._index, 0, arguments.START_MS)
                groups.insert(0, empty.change_to(empty.current.begin("incarnation", epoch)))
            reads = [self._generator.call(command) for command in self._generator.commands(3) if not command.write]
            self._written += len(reads)
            timestamp_ms = steps[-1].timestamp_ms + rng.choice(_PAUSES_MS)
            step = Step(self._index, timestamp_ms, now, groups, reads, rng.random() < 0.012)
            steps.append(self._with_failures(step, steps[-1]) if now >= V4 else step)
        return steps

    def _with_failures(self, step: Step, previous: Step) -> Step:
        """Return ``step``, one log entry, with random marks that exercise failure handling.

        The entry may be marked as a batch that a follower forwarded, or as a duplicate of the batch forwarded in the
        ``previous`` step. It may also be marked so that its first command is aborted.
        """
        rng = self._rng
        groups = [quarantine.clear_group(), *step.groups] if previous.abort and rng.random() < 0.7 else step.groups
        forwarded = 0
        if groups[-1].kind != batch.ALARM and rng.random() < 0.2:
            forwarded = previous.forwarded if previous.forwarded and rng.random() < 0.2 else step.position
        return step._replace(groups=groups, forwarded=forwarded, abort=rng.random() < 0.01)

    def pipelines(self, commands: int, fault_share: float) -> list[Step]:
        """Generate log entries that each hold one pipeline, with about ``commands`` commands in total. ``fault_share``
        is the probability that a fault is injected before an entry.
        """
        steps = [Step(1, arguments.START_MS, LATEST, [self._fixtures()])]
        while self._written < commands:
            self._generator.index, self._generator.now_ms = len(steps) + 1, steps[-1].timestamp_ms
            groups = [*self._branches(), group_of(batch.PLAIN, self._database(), self._calls())]
            timestamp_ms = steps[-1].timestamp_ms + abs(self._rng.choice(_PAUSES_MS))
            steps.append(Step(len(steps) + 1, timestamp_ms, LATEST, groups, (), self._rng.random() < fault_share))
        return steps

    def _fixtures(self) -> Group:
        return group_of(batch.PLAIN, 0, self._known(chain(*fixtures.SMALL, fixtures.DEFINITIONS)))

    def _known(self, calls: Iterable[Argv]) -> list[Argv]:
        """Return the calls of commands that exist in the current version."""
        return [argv for argv in calls if lookup(argv).version <= self._generator.version]

    def _database(self) -> int:
        if self._extended:
            return self._rng.choice(_DATABASES_WITH_BRANCHES)
        return int(self._rng.random() < 0.05)

    def _branches(self) -> list[Group]:
        """Return the requests that create new branches, which a case with extensions does early and now and then."""
        if not self._extended or self._generator.version < V9 or self._written < self._branch_at:
            return []
        self._branch_at = self._written + self._rng.choice((100, 300, 1000))
        return [group_of(batch.PLAIN, database, commands) for database, commands in fixtures.BRANCHES]

    def _resize(self) -> list[Group]:
        """Return the next request of a series that grows and shrinks one value."""
        if not self._resizes and self._generator.version >= V4:
            rng = Random(f"{self._index}/{self._written}")  # noqa: S311 -- seeded on purpose
            database = rng.choice((0, 15)) if self._extended else 0
            self._resizes = [group_of(batch.PLAIN, database, calls) for calls in sizes.resizes(rng)]
        return [self._resizes.pop(0)] if self._resizes else []

    def _calls(self) -> list[Argv]:
        rng, generator = self._rng, self._generator
        calls = [generator.call(command) for command in generator.commands(rng.randint(1, 16))]
        self._written += len(calls)
        draw = rng.random()
        if generator.costly:  # a large value would slow down the rest of the case
            generator.costly = False
            calls.append([b"DEL", *arguments.KEYS])
        elif draw < 0.3:
            calls += self._known(rng.choice(fixtures.SMALL))
        elif draw < 0.306:
            calls += self._known(rng.choice((*fixtures.LARGE, fixtures.DEFINITIONS)))
        elif draw > 0.96 and generator.version >= V8:
            calls += fixtures.TIME_SERIES
        elif draw > 0.9 and generator.version >= V10:
            calls += fixtures.PROBABILISTIC
        if self._extended and rng.random() < 0.15:  # scripts are a write path of their own
            calls = [[b"EVAL", lua.SCRIPTS[1], b"0", *argv] for argv in calls]
        if self._extended and rng.random() < 0.3:
            calls += self._known(rng.choice(fixtures.EXTENSIONS))
        return calls

    def _scalar_calls(self) -> list[Argv]:
        """Generate calls that a transaction can run on the fast path, which it does only if all of them can."""
        generator = self._generator
        commands = [command for command in generator.commands(100) if command.name.encode() in SCALAR_COMMANDS]
        self._written += len(commands)
        return [*map(generator.call, commands)] or self._calls()

    def _requests(self) -> list[Group]:
        rng, database = self._rng, self._database()
        draw = rng.random()
        if draw < 0.6:
            return [group_of(batch.PLAIN, database, self._calls())]
        if draw < 0.68:
            return self._transaction(database)
        if draw < 0.76:
            return self._in_session(database)
        if draw < 0.8:
            name, calls = b"%d" % rng.randrange(8), self._calls()
            return [
                idempotent_group(b"user", name, b"", calls, database=database, proto=3, window_ms=99, capacity=20_000)
            ]
        if draw < 0.84:
            return [group_of(batch.WATCH, database, [rng.sample(arguments.KEYS, 6)])]
        if draw < 0.86:
            return [memory.evict_group(database, rng.sample(arguments.KEYS, 2), 0, expiring=rng.random() < 0.5)]
        return self._blocking_requests(database)

    def _transaction(self, database: int) -> list[Group]:
        rng = self._rng
        calls = self._scalar_calls() if rng.random() < 0.2 else self._calls()
        if rng.random() < 0.1:
            calls.insert(rng.randrange(len(calls)), [b"SELECT", rng.choice((b"0", b"1", b"16"))])
        watches = (
            (WatchedKey(database, rng.choice(arguments.KEYS), max(self._index - 2, 0)),) if rng.random() < 0.3 else ()
        )
        return [group_of(batch.TXN, database, calls)._replace(watches=watches)]

    def _in_session(self, database: int) -> list[Group]:
        """Generate requests that carry a client session's sequence numbers, by which the cluster detects retries. The
        last request is sometimes sent twice, as a retry. From cluster version 10, some are pipelines, as a proxy's are.
        """
        calls, has_pipelines = self._calls(), self._generator.version >= V10
        if len(calls) % 2:
            groups = [group_of(batch.PLAIN, database, [call]) for call in calls]
        else:
            kind = batch.PLAIN if has_pipelines and self._index % 2 else batch.TXN
            groups = [group_of(kind, database, calls[1:]), group_of(batch.PLAIN, database, calls[:1])]
        for at, group in enumerate(groups):
            self._sequence += 1
            is_pipeline = has_pipelines and group.kind == batch.PLAIN and (group.commands > 1 or self._sequence % 3)
            run = SessionRequest(self._session, self._sequence, max(self._sequence - 3, 0))
            groups[at] = group._replace(run=run, numbers=(2 + self._sequence % 2,) if is_pipeline else ())
        return groups + groups[-1:] * (self._rng.random() < 0.2)

    def _blocking_requests(self, database: int) -> list[Group]:
        rng, client = self._rng, self._rng.randrange(4)
        turn = self._index - rng.randrange(2)
        if rng.random() < 0.3 or not self._blocking:
            ends = (
                blocked_clients.leave_group(_ORIGIN, client, turn - 1),
                blocked_clients.unblock_group(_ORIGIN, client, turn, error=rng.random() < 0.5),
                blocked_clients.origin_unreachable_group(_ORIGIN, [(client, turn)]),
            )
            return [rng.choice(ends)]
        argv = self._generator.call(rng.choice(self._blocking))
        self._written += 1
        try:
            blocking = lookup(argv).blocking
            timeout_ms = None if blocking is None else blocking.timeout_ms(argv)
        except CommandError:
            timeout_ms = None
        if timeout_ms is None:  # a server logs such a call like any other
            return [group_of(batch.PLAIN, database, [argv])]
        if self._generator.version >= V10 and self._index % 3 == 0:
            raw = encode_commands([argv])
            rows = [(raw, 1, 1 + client), (raw * 2, 2, 1)]
            batch_group = blocked_clients.try_group(_ORIGIN, client, self._index, database, 2 + client % 2, rows)
            return [batch_group, blocked_clients.recall_group(_ORIGIN, client, turn, [0])]
        # Requests with a nearby index share a sequence number, and so look like retries on another connection.
        run = SessionRequest(self._session, _BLOCKING_SEQUENCE + self._index // 20, 0) if client % 2 else None
        return [blocked_clients.block_group(_ORIGIN, client, self._index, timeout_ms, database, argv, run)]

    def _add_limits(self, groups: list[Group], version: int) -> None:
        """Occasionally add a record that restricts writes to ``groups``, the requests of one log entry. The record sets
        a memory or job limit, or declares memory or a disk full. The next call to this method adds a record that
        lifts the restriction.
        """
        at, draw = self._rng.randint(0, len(groups)), self._rng.random()
        if self._end_of_limit:
            at = len(groups) if self._end_of_limit[0].kind == batch.ALARM else at
            groups[at:at], self._end_of_limit = self._end_of_limit, []
        elif (
            draw > 0.97 and version >= V4
        ):  # commands are rejected, or evict keys, once they have added this many bytes
            evictable = self._rng.choice((memory.NONE, memory.ANY, memory.EXPIRING))
            groups.insert(at, memory.ceiling_group(0, self._rng.choice((0, 2000, 20_000)), evictable))
            self._end_of_limit = [memory.ceiling_group(0, None)]
        elif draw < 0.02:
            groups.insert(at, memory.full_group(full=True))
            self._end_of_limit = [memory.full_group(full=False)]
        elif draw < 0.04:  # a leader ends an entry after an alarm
            groups.append(group_of(batch.ALARM, 0, [[b"RAISE", b"n2", b"NOSPACE", b"full"]]))
            self._end_of_limit = [group_of(batch.ALARM, 0, [[b"CLEAR", b"n2", b"NOSPACE"]])]
        elif draw < 0.10 and version >= V10:  # as under tiering
            rng = Random(draw)  # noqa: S311 -- seeded on purpose
            limits = JobLimits(rng.random() < 0.5, (), rng.choice((0, 2000, 1 << 20)), rng.choice((0, 200, 1 << 20)))
            if version >= V11 and rng.random() < 0.5:
                limits = replace(limits, request_bytes_max=rng.choice((1, 500)), branch_index=rng.choice((0, 1 << 30)))
                limits = replace(limits, unbranchable=(0,) * (rng.random() < 0.2), are_branches_full=rng.random() < 0.2)
            groups[at:at] = memory.ceiling_group(0, 1 << 30), memory.jobs_group(limits)
            self._end_of_limit = [memory.ceiling_group(0, None), memory.jobs_group(None)]


# ------------------------------------------------------------------ parts of a case
def _is_divisible(group: Group) -> bool:
    return group.kind in {batch.PLAIN, batch.TXN}


def size_of(steps: Sequence[Step]) -> int:
    """Return the number of items in a fuzz case that the shrinker can remove one by one (see :func:`select`).

    An item is a single command, a request that cannot be split into commands, a read or an injected fault.
    """
    groups = sum(group.commands if _is_divisible(group) else 1 for step in steps for group in step.groups)
    return groups + sum(len(step.reads) + step.fault for step in steps)


def select(steps: Sequence[Step], kept: Container[int]) -> list[Step]:
    """Return a smaller fuzz case that has only the items listed in ``kept``. The case's items (commands, indivisible
    requests, reads and faults) are numbered in order from 1.
    """
    numbers = count(1)
    found = []
    for step in steps:
        fault = step.fault and next(numbers) in kept
        groups = []
        for group in step.groups:
            if not _is_divisible(group):
                groups += [group] * (next(numbers) in kept)
            elif commands := [argv for argv in commands_in(group) if next(numbers) in kept]:
                groups.append(group._replace(commands=len(commands), data=encode_commands(commands)))
        reads = [argv for argv in step.reads if next(numbers) in kept]
        if fault or groups or reads:
            found.append(step._replace(groups=groups, reads=reads, fault=fault))
    return found


def format_command(argv: Argv) -> str:
    """Format a command for a report, truncating long arguments."""
    return " ".join(repr(word)[1:] if len(word) < 400 else f"<{word[:20]!r}... {len(word)} bytes>" for word in argv)


def describe(steps: Sequence[Step]) -> Iterator[str]:
    """Yield the lines that describe a case in a report."""
    for step in steps:
        notes = ", after a fault" * step.fault + ", first command aborted" * step.abort
        notes += f", forwarded batch {step.forwarded}" if step.forwarded else ""
        yield f"entry {step.position}, version {step.version}, at {step.timestamp_ms - arguments.START_MS} ms{notes}"
        for group in step.groups:
            session = "" if group.run is None else f", session request {group.run.sequence}"
            session += f", a pipeline in RESP{group.numbers[0]}" if group.is_session_pipeline else ""
            yield f"  {KIND_NAMES[group.kind]}, database {group.database}{session}"
            yield from (f"    {format_command(argv)}" for argv in commands_in(group))
        yield from (f"  read: {format_command(argv)}" for argv in step.reads)
