"""Records finished commands: command statistics, slow log, MONITOR output, keyspace hits and misses, key samples."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from random import Random
from typing import Final, cast

from raftkv.access.scripts import unwrap_script
from raftkv.commands.nested_groups import GROUP
from raftkv.commands.registry import TABLE, Argv, Command, lookup
from raftkv.errors import CommandError, RaftKVError
from raftkv.fast.plain import ClientSocket, ScannedGroup
from raftkv.machine.batch import TXN, Group
from raftkv.machine.nested_groups import as_sent
from raftkv.protocol.parser import parse_commands, parse_in_chunks
from raftkv.protocol.replies import Reply
from raftkv.server.analytics import Sampler
from raftkv.server.client_state.client import CONSOLE_CLIENT_NAME, Client
from raftkv.server.client_state.monitors import Monitors
from raftkv.server.client_state.requests import PendingGroup, PendingRequest, errors_in_array
from raftkv.server.client_state.resolved import SESSION_RUN_WORDS, ResolvedCommand
from raftkv.server.client_state.shared_batch import SharedBatch
from raftkv.server.telemetry import CommandStat, Metrics, Slowlog, contain, containment
from raftkv.store.keyspace import DATABASES_MAX
from raftkv.util.clock import Clock

MAX_SLOWLOG_RECORDS: Final = 8
"""The maximum number of slow log records for one log entry or one batch of reads. The requests in it all have the same
latency, so more records would add nothing.
"""
_REJECTIONS: Final = frozenset({"ASK", "CLUSTERDOWN", "CROSSSLOT", "MOVED", "NOSPACE", "OOM", "TRYAGAIN"})
"""The codes of errors that refuse a command before it runs."""
_DATABASES: Final = frozenset(b"%d" % number for number in range(DATABASES_MAX))


class Accounting:
    """Records statistics about the commands that a node has served.

    Callers report a whole request at a time, so recording a pipeline of a hundred commands costs as much as recording
    one command.
    """

    def __init__(self, clock: Clock, metrics: Metrics, slowlog: Slowlog) -> None:
        self._clock = clock
        self._metrics = metrics
        self._slowlog = slowlog
        self.monotonic = clock.monotonic
        self.monitors = Monitors(clock)
        self.sampler = Sampler(clock.monotonic(), Random())  # noqa: S311 -- picks samples, protects no secret
        self.hits = 0
        self.misses = 0
        self._stats: dict[bytes, CommandStat] = {GROUP: CommandStat(TABLE[GROUP])}
        """That of RAFT.GROUP is reported nowhere, because the client's node counts the commands that it stands for."""

    def _stat(self, name: bytes, argv: Argv) -> CommandStat:
        found = self._stats.get(name)
        if found is None:
            try:
                command = lookup(argv)
            except CommandError:
                command = TABLE[name.upper()]
            found = self._cache_stat(name, command)
        return found

    def _cache_stat(self, name: bytes, command: Command) -> CommandStat:
        found = self._metrics.stat(command)
        if not command.parent:
            self._stats[name] = found
        return found

    def _stat_in(self, name: bytes, request: PendingRequest) -> CommandStat:
        """Return the statistics record for the command ``name``. The command is looked up from its first occurrence in
        ``request``.
        """
        if request.first is not None and request.first.argv[0] == name:
            return self._cache_stat(name, request.first.command)
        return self._stat(name, next((argv for argv in _peek(request, request.count) if argv[0] == name), [name]))

    def record_requests(self, requests: Sequence[PendingRequest], started: float) -> None:
        """Record the statistics of finished requests that started together.

        A request that another node forwarded is skipped, because that node counts it.
        """
        try:
            seconds = self.monotonic() - started
            sampler = self.sampler
            for request in requests:
                counts = request.counts
                if counts is None:
                    if request.client is None:
                        continue
                    commands = request.commands
                    if request.client.rights is not None:
                        commands = [*map(unwrap_script, commands)]
                    counts = {commands[0][0]: 1} if request.count == 1 else Counter([argv[0] for argv in commands])
                for name in counts:
                    (self._stats.get(name) or self._stat_in(name, request)).observe_many(counts[name], seconds)
                if sampler.skip >= request.count:
                    sampler.skip -= request.count
                else:
                    self._sample(request)
            if self.monitors.clients or seconds * 1e6 >= self._slowlog.threshold_us >= 0:
                self._show(requests, int(seconds * 1e6))
        except Exception as error:  # noqa: BLE001 -- the replies have been sent
            containment.handle("listener", error)

    def record_coordinated(self, client: Client, database: int, argv: Argv, started: float) -> None:
        """Record a command that this node has run as a transaction across slots."""
        self.record_requests((PendingGroup(Group(TXN, database, 1, b""), [argv], 2, client=client),), started)

    def _show(self, requests: Sequence[PendingRequest], micros: int) -> None:
        """Pass finished requests to MONITOR clients and to the slow log."""
        if self.monitors.clients:
            for client, request in _by_client(requests):
                self.monitors.finished(client, request.commands, request.database)
        if micros >= self._slowlog.threshold_us >= 0:
            for client, request in islice(_by_client(requests), MAX_SLOWLOG_RECORDS):
                for argv in _peek(request, 1)[:1]:  # a transaction may have no data command
                    self._log_slow(client, as_sent(unwrap_script(argv))[0], micros)

    def _log_slow(self, client: Client, argv: Argv, micros: int) -> None:
        console = client.name == CONSOLE_CLIENT_NAME
        self._slowlog.record(argv, micros, client.address, client.name, self._wall_s, console=console)

    def _sample(self, request: PendingRequest) -> None:
        """Offer commands to the key sampler, parsing only the pipelines that contain a sampled command."""
        sampler = self.sampler
        if not request.is_shared:
            if request.client is not None and request.client.name == CONSOLE_CLIENT_NAME:
                return
            if request.parsed is None:
                sampler.charge_parsing(len(request.raw or b""))
            sampler.offer(request.database, _peek(request, request.count))
            return
        batch = cast("SharedBatch", request)
        if len(batch.rows) == batch.count:  # one command per row, so only the sampled rows are visited
            for at in sampler.picks(batch.count):
                if not _is_console(batch.socket_states[at]):
                    sampler.charge_parsing(len(batch.rows[at]))
                    sampler.record(batch.database, parse_commands(batch.rows[at])[0])
            return
        for at, size in enumerate(batch.sizes):
            if sampler.skip >= size:
                sampler.skip -= size
            elif not _is_console(batch.socket_states[at]):
                sampler.charge_parsing(len(batch.rows[at]))
                sampler.offer(batch.database, parse_commands(batch.rows[at]))

    def record_unseen(self, names: tuple[bytes, ...], sampled: int, started: float) -> bool:
        """Count the commands ``names``, which succeeded, unless MONITOR, the slow log or the key sampler needs their
        arguments. Return False in that case, and the caller must use :meth:`record_command`.

        ``sampled`` is the number of data commands that ran. Only the last of ``names`` took any time.
        """
        seconds, sampler = self.monotonic() - started, self.sampler
        if self.monitors.clients or sampler.skip < sampled or seconds * 1e6 >= self._slowlog.threshold_us >= 0:
            return False
        sampler.skip -= sampled
        last = names[-1]
        for name in names:
            stat = self._stats.get(name) or self._stat(name, [name])
            if name is last:
                stat.observe_many(1, seconds)
            else:
                stat.latency.counts[0] += 1
        return True

    def record_unseen_batch(
        self, batch: PendingRequest, senders: list[ClientSocket], scanned: list[ScannedGroup], started: float
    ) -> bool:
        """Record a batch of the session requests ``scanned``, which succeeded, unless MONITOR needs them.
        Return False in that case, and the caller must use :meth:`record_command`.
        """
        seconds, sampler, counts = self.monotonic() - started, self.sampler, batch.counts or {}
        if self.monitors.clients:
            return False
        try:
            if (micros := int(seconds * 1e6)) >= self._slowlog.threshold_us >= 0:
                for sender, request in zip(senders[:MAX_SLOWLOG_RECORDS], scanned, strict=False):
                    self._log_slow(sender.owner.client, parse_commands(request[0])[0], micros)
            for name in counts:
                (self._stats.get(name) or self._stat(name, [name])).observe_many(counts[name], seconds)
            if sampler.skip >= batch.count:
                sampler.skip -= batch.count
            else:
                for at in sampler.picks(batch.count):
                    sampler.record(batch.database, parse_commands(scanned[at][1])[0])
        except Exception as error:  # noqa: BLE001 -- the clients still get their replies
            containment.handle("listener", error)
        return True

    @contain("listener")
    def record_transaction(self, client: Client, database: int, commands: list[Argv]) -> None:
        """Sample the keys of an executed transaction that began in ``database``."""
        if client.name == CONSOLE_CLIENT_NAME:
            return
        if self.sampler.skip < len(commands) > 1:
            self.sampler.spans.record_transaction(database, commands)
        start = 0
        for at, argv in enumerate(commands):
            if argv[0].upper() == b"SELECT" and argv[1] in _DATABASES:
                self.sampler.offer(database, commands[start:at])
                database, start = int(argv[1]), at + 1
        self.sampler.offer(database, commands[start:])

    def record_errors(self, failed: Iterable[tuple[Argv, Reply]]) -> None:
        """Count the error replies among the given (command, reply) pairs."""
        for argv, reply in failed:
            if isinstance(reply, RaftKVError):
                inner = unwrap_script(argv)
                self._stat(inner[0], inner).count_error(was_rejected=_is_rejection(inner, reply))
                self._metrics.error(reply.code)

    @contain("listener")
    def count_errors_in_transaction(self, reply: Reply) -> None:
        """Count the errors of a transaction's commands, given the reply to EXEC."""
        for error in errors_in_array(reply):
            self._metrics.error(error.code)

    def count_caught_error(self, code: str) -> None:
        """Count the error of a command that a script called, and that is not the script's own reply."""
        self._metrics.error(code)

    @contain("listener")
    def record_command(self, resolved: ResolvedCommand, started: float, value: Reply, client: Client) -> None:
        """Record a finished command that was executed individually (on the slow path)."""
        seconds = self.monotonic() - started
        command, argv, wrapped = resolved.command, resolved.argv, resolved.wrapped
        if wrapped is None:
            stat = self._metrics.stat(command)
        elif isinstance(wrapped, ResolvedCommand):  # a session request counts as the command that it wraps
            stat = self._metrics.stat(wrapped.command)
        else:
            stat = self._metrics.stat(TABLE.get(argv[SESSION_RUN_WORDS].upper(), command))
        stat.observe_many(1, seconds)
        console = client.name == CONSOLE_CLIENT_NAME
        if isinstance(value, RaftKVError):
            stat.count_error(was_rejected=value.code in _REJECTIONS and command.group != "scripting")
        elif command.scope == "data" and not console:
            self.sampler.offer(client.db, (argv,))
        elif wrapped is not None:
            self.sampler.offer(client.db, (argv[SESSION_RUN_WORDS:],))
        if self.monitors.clients:
            self.monitors.broadcast(client, (argv,))
        if console and command.scope != "data":  # its data commands are logged, because users type those too
            return
        micros = int(seconds * 1e6)
        if micros >= self._slowlog.threshold_us >= 0 and "skip_slowlog" not in command.flags:
            self._log_slow(client, argv, micros)

    def count_rejected(self, argv: Argv, command: Command | None) -> None:
        """Count a command that was rejected before it ran. ``command`` is None if the lookup of ``argv`` failed."""
        found = command or TABLE.get(argv[0].upper())
        if found is not None and found.subcommands and len(argv) > 1:
            found = found.subcommands.get(argv[1].upper())
        if found is not None:
            self._metrics.stat(found).rejected += 1

    @property
    def _wall_s(self) -> int:
        return self._clock.wall_ms() // 1000


def _is_rejection(argv: Argv, error: RaftKVError) -> bool:
    """Return whether ``error`` kept the command from running. A script may return any code after it has run."""
    try:
        command = lookup(argv)
    except CommandError:  # the wrong number of arguments
        return True
    return error.code in _REJECTIONS and command.group != "scripting"


def _is_console(socket_state: ClientSocket) -> bool:
    return socket_state.owner is not None and socket_state.owner.client.name == CONSOLE_CLIENT_NAME


def _peek(request: PendingRequest, count: int) -> list[Argv]:
    """Return at least the first ``count`` commands. The pipelines of a whole log entry must not stay parsed at once."""
    is_plain = request.parsed is None and request.group is None
    return parse_in_chunks(request.raw, count)[0] if is_plain and request.raw else request.commands


def _by_client(requests: Sequence[PendingRequest]) -> Iterator[tuple[Client, PendingRequest]]:
    """Yield the requests of this node's clients, with shared batches split."""
    for request in requests:
        for part in request.split():
            if part.client is not None:
                yield part.client, part
