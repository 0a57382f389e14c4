"""Serves eventual databases: commands run locally at once and replicate asynchronously.

A connection that has selected an eventual database sends its requests here instead of through the Raft log. A write is
acknowledged once it is in this node's own log (see ``eventual_fsync``). A read is answered at once.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import groupby
from random import Random
from typing import Any, Final, NamedTuple, TypeVar

from persistence.errors import LogFailedError
from raftkv.clock import Clock
from raftkv.commands.registry import Context, Publish
from raftkv.config import Settings
from raftkv.consensus.node import RaftNode
from raftkv.errors import (
    BusyError,
    CommandError,
    InternalError,
    ProtocolError,
    RaftKVError,
    UnknownOutcomeError,
)
from raftkv.eventual.chunks import CHUNKED
from raftkv.eventual.exchange import Exchange, Limits
from raftkv.eventual.operations import KEY_TTLS
from raftkv.eventual.retention import Stage
from raftkv.eventual.runner import INTERRUPTED, EventualRunner
from raftkv.eventual.saved import entry_of
from raftkv.fast.plain import Lane
from raftkv.machine.answers import Answered, Apart
from raftkv.machine.batch import OPEN, PLAIN, TXN, Group, commands_in
from raftkv.machine.machine import StateMachine
from raftkv.machine.modes import modes_group
from raftkv.offline.eventual import TERM
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.protocol.replies import Reply
from raftkv.server.clients import LOCAL, Accounting, GroupTicket, Singles, Ticket, answer_apart
from raftkv.server.eventual.disk import Saved
from raftkv.server.eventual.eviction import Evictor
from raftkv.server.eventual.fence import WriteFence
from raftkv.server.memory import Budget
from raftkv.server.telemetry import Logger, internal_errors
from raftkv.server.writes import EVENTUAL_MARK
from raftkv.versions import V4

ASK_AGAIN_S: Final = 2.0
UNWRITTEN: Final = "the log of eventual databases cannot be written; other members may have the command's changes"
HEIRS_POLL_S: Final = 0.005
ANONYMOUS: Final = b"\0" * 16
"""The placeholder ID of every session. Eventual databases do not deduplicate, so a retry may be applied twice."""
STAGES: Final[dict[Stage, str]] = {
    "present": "a member has caught up with eventual databases",
    "awaited": "a member is absent; expired keys and tombstones are kept for it",
    "excused": "a member is still absent; only expired keys and tombstones that it may have seen are kept for it",
    "abandoned": "nothing more is kept for an absent member; its writes to deleted counters and expired keys may be lost",
}

_Result = TypeVar("_Result")


class _Early(NamedTuple):
    """A request that waits for its database to become eventual."""

    until: float
    database: int
    again: Callable[[], None]
    fail: Callable[[RaftKVError], None]


def _together(one: tuple[Ticket, bool]) -> tuple[int, bool, Ticket | None]:
    """Return the key by which adjacent requests are batched. A transaction always gets a batch of its own."""
    ticket, writes = one
    return ticket.database, writes, None if ticket.group is None else ticket


class EventualDatabases:
    """Serves one node's eventual databases, and connects them to the local log, replication and eviction."""

    consistency = LOCAL

    def __init__(
        self, settings: Settings, saved: Saved, raft: RaftNode, machine: StateMachine, clock: Clock, account: Accounting,
        submit: Callable[[Ticket], None], log: Logger, budget: Budget, replayed: Callable[[], bool],
    ) -> None:  # fmt: skip
        """``submit`` sends a write to the Raft leader. ``replayed`` returns whether startup log replay has finished."""
        self._settings = settings
        self._saved = saved
        self._raft = raft
        self._machine = machine
        self._clock = clock
        self._account = account
        self._submit = submit
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._rng = Random()  # noqa: S311 -- for SPOP and the like: each node draws its own and replicates the result
        self._records: list[bytes] = []
        self._arrived: list[tuple[Ticket, bool]] = []
        """Queued requests, each with whether it may write."""
        self._singles: list[Singles] = []
        self._lanes: dict[tuple[int, int], Lane] = {}
        self._waiting: deque[tuple[int, Callable[[RaftKVError | None], None]]] = deque()
        """Reply callbacks, each with the log index that must be durable before it runs."""
        self._scheduled = False
        self._telling: asyncio.Handle | None = None
        self._asked_s = 0.0
        self._was_ready = False
        self._fence = WriteFence(saved.directory, raft, clock.monotonic, log)
        self._forgetting: asyncio.Handle | None = None
        self._wanted = set(settings.eventual)
        """Databases that are configured as eventual but not yet committed as such through Raft.

        Commands on them wait, because they must not leave keys in the linearizable database of the same number.
        """
        self._early: list[_Early] = []
        self.publish: Publish | None = None
        """Delivers a script's PUBLISH to subscribers on all nodes, because only this node runs the script."""
        self.store = saved.store
        self.exchange = Exchange(self.store, self._send, self._records_came, _limits(settings))
        self.exchange.retention.on_stage = self._log_stage
        self.runner = EventualRunner(self.store, self.exchange.publish, strict=settings.eventual_strict)
        self._budget = budget
        self._replayed = replayed
        self._evictor = Evictor(
            raft.me.node_id,
            budget,
            self.runner,
            self.exchange,
            clock.monotonic,
            lambda: replayed() and raft.replica.core.applied >= raft.replica.core.committed,
        )
        self.open()

    # ------------------------------------------------------------ database modes
    def __contains__(self, number: int) -> bool:
        """Return whether a database is eventual, or is about to become eventual."""
        return number in self.store.views or number in self._wanted

    def open(self) -> None:
        """Open the databases that the cluster has committed as eventual, and retry the requests that waited."""
        for number in self._machine.eventual:
            if number not in self.store.views:
                self.store.open(number)
                self._log.info("database is eventual", number=number)
        self._wanted -= set(self._machine.eventual)
        if self.store.views:
            self._meet(self._clock.monotonic())
        early, self._early = self._early, []
        for one in early:
            one.again()  # it waits again if its database is still pending

    def _meet(self, now: float) -> None:
        """Update the replicator's peers from the current membership."""
        self.exchange.set_members(self._raft.status().peers, now)
        for name, peer in self.exchange.peers.items():
            if self._raft.links.both_ways(name) and not peer.up:
                self.exchange.link(name, True, now)

    def _waits(self, database: int, again: Callable[[], None], fail: Callable[[RaftKVError], None]) -> bool:
        """Defer a request if its database is not eventual yet, and return whether it was deferred.

        ``again`` is called once the cluster has committed the mode, or ``fail`` if it does not.
        """
        if database in self.store.views:
            return False
        until = self._clock.monotonic() + self._raft.replica.core.timing.request_s
        self._early.append(_Early(until, database, again, fail))
        return True

    def _give_up(self, now: float) -> None:
        """Fail the deferred requests that have timed out or whose database will not become eventual."""
        late = [one for one in self._early if one.until <= now or one.database not in self]
        self._early = [one for one in self._early if one not in late]
        for one in late:
            why = (
                "waits for a leader to become eventual" if one.database in self else "is not eventual: SELECT it again"
            )
            one.fail(BusyError(f"database {one.database} {why}; nothing was done"))

    def _ask(self, now: float) -> None:
        """Propose that the configured databases become eventual, once there is a leader."""
        if self._wanted and now - self._asked_s > ASK_AGAIN_S and self._raft.leader_id:
            self._asked_s = now
            for number in sorted(self._wanted):
                self._submit(GroupTicket(modes_group([number]), [], 2, partial(self._answered, number)))

    def _answered(self, number: int, result: object, error: RaftKVError | None) -> None:
        refused = result if isinstance(result, RaftKVError) else error
        if refused is not None and refused.code == CommandError.code:  # any other error is transient
            self._wanted.discard(number)
            self._log.error("a database cannot become eventual", number=number, reason=refused.message)

    # ------------------------------------------------------------ lifecycle
    def start(self) -> None:
        """Start the log's committer thread and the write fence."""

        def failed(error: Exception) -> None:
            self._loop.call_soon_threadsafe(self._on_failed, error)

        def durable(_sequence: int) -> None:
            self._loop.call_soon_threadsafe(self._on_durable)

        self._saved.log.start_committer(durable, failed)
        self._fence.start()

    def close(self) -> None:
        """Run the queued requests, then flush and close the log."""
        for handle in (self._telling, self._forgetting):
            if handle is not None:
                handle.cancel()
        self._take_turn()
        self._saved.log.close()
        self._on_durable()

    def step(self, now: float) -> None:
        """Do the periodic work: eviction, garbage collection, replication and snapshots."""
        self._ask(now)
        self._fence.step(now)
        if self._singles or self._arrived:
            self._soon()
        if self._early:
            self._give_up(now)
        if self.store.views:  # until then, peers may run a release without eventual databases
            self._meet(now)
            self._allow_eviction()
            self._evictor.step()
            retention, limit = self.exchange.retention, self._budget.limit
            retention.maxmemory, retention.room = limit, limit - self._budget.used if limit else None
            if self._forgetting is None:
                self._forget()
            self._tell()
        with suppress(LogFailedError):  # the log's thread reports it
            if self._saved.care(self._settings.snapshot_log_bytes):
                self._saved.log.request_sync()

    def _log_stage(self, member: str, stage: Stage) -> None:
        write = self._log.warning if stage in ("excused", "abandoned") else self._log.info
        write(STAGES[stage], member=member, stage=stage, held_bytes=self.exchange.retention.held_bytes)

    def _allow_eviction(self) -> None:
        """Enable eviction only if the cluster is upgraded and this node accepts writes.

        Earlier releases never evict from eventual databases. Eviction is also off while the node replays the Raft log,
        because its memory settings may be outdated.
        """
        upgraded = self._machine.cluster_version >= V4 or self.store.format >= KEY_TTLS
        allowed = self._budget.evicts and upgraded and (self._replayed() or not self._raft.leader_id)
        self._budget.eventual_evicts = allowed and self._fence.refusal() is None

    def _forget(self) -> None:
        """Remove expired keys and tombstones, in steps between which clients are served."""
        self._forgetting = None
        if self.exchange.forget(self._clock.monotonic()):
            self._forgetting = self._loop.call_soon(self._forget)

    # ------------------------------------------------------------ leaving
    def part(self, done: Callable[[], None]) -> None:
        """Prepare for this node's removal: refuse further writes, and call ``done`` once a peer has all its data."""
        now = self._clock.monotonic()
        self._fence.announce_removal()
        self._take_turn()
        self.exchange.ask(now)
        self._await_heirs(self.exchange.feed.head, done)

    def why_not_ready(self) -> str:
        """Return why this node cannot serve eventual databases, or an empty string if it can. No leader is needed."""
        if (refusal := self._fence.refusal()) is not None:
            return refusal.message
        if not self.store.views:
            return "no database is eventual yet: that needs a leader once"
        if not self._was_ready:  # only after a start: when a partition heals, all nodes would drop out together
            connected = [name for name, peer in self.exchange.peers.items() if peer.up]
            if self._fence.undecided or (connected and not any(self.exchange.has_heard(one, 0) for one in connected)):
                return "this node is fetching the writes that it missed from the other members"
            self._was_ready = True
        return ""

    def _await_heirs(self, position: int, done: Callable[[], None]) -> None:
        if self.exchange.holding(position) or not self._fence.removal_pending:
            done()
        else:
            self._loop.call_later(HEIRS_POLL_S, self._await_heirs, position, done)

    # ------------------------------------------------------------ clients
    def submit(self, ticket: Ticket) -> None:
        """Queue a request that contains writes."""
        opens = ticket.group is not None and ticket.group.kind == OPEN  # opening a session involves no database
        if opens or not self._waits(ticket.database, lambda: self.submit(ticket), ticket.fail):
            self._arrived.append((ticket, True))
            self._soon()

    def add(self, ticket: Ticket) -> None:
        """Queue a read-only request."""
        if not self._waits(ticket.database, lambda: self.add(ticket), ticket.fail):
            self._arrived.append((ticket, False))
            self._soon()

    def add_singles(self, singles: Singles) -> None:
        """Run a batch of unpipelined commands immediately."""
        self._singles.append(singles)
        self._take_turn()

    def lane(self, database: int, proto: int) -> Lane | None:
        """Return the key under which unpipelined commands are batched, or None until the database is eventual."""
        if database not in self.store.views:
            return None
        return self._lanes.setdefault((database, proto), (database, proto, True))

    def _soon(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._take_turn)

    def _take_turn(self) -> None:
        """Run the requests of one event loop iteration. Their writes form one log entry and are replicated together."""
        self._scheduled = True  # the writes of this call need no further callback
        held = self._fence.undecided  # step() tries again
        try:
            self._allow_eviction()
            if not (held or self._evictor.behind):
                self._run_all()
            self._evictor.after_commands()
            if self._records:
                self._write()
                self._tell()
        finally:
            self._scheduled = False
            waiting = not held and (self._singles or self._arrived)  # from clients that just got their replies
            if self._records or waiting or self._evictor.pending:
                self._soon()

    def _run_all(self) -> None:
        started = self._clock.monotonic()
        self._evictor.before_commands()
        crowds, self._singles = self._singles, []
        refusal = self._fence.refusal()
        for singles in crowds:
            if refusal is not None and singles.writes:
                singles.fail(refusal)
            else:
                self._run_singles(singles, started)
        arrived, self._arrived = self._arrived, []
        for (_, writes, alone), found in groupby(arrived, key=_together):
            if refusal is not None and writes:
                for ticket, _ in found:
                    ticket.fail(refusal)
            elif alone is None:
                self._run([ticket for ticket, _ in found], started, writes=writes)
            else:
                self._run_group(alone, started)

    def _raise_format(self) -> None:
        if self._machine.cluster_version >= V4:
            self.store.format = CHUNKED

    def _context(self, database: int) -> Context:
        self._raise_format()
        keyspace = self.store.keyspace
        keyspace.now_ms = self.store.clock.now_ms
        return Context(
            keyspace, database, 0, self._rng, self.runner, publish=self.publish, refused=self._machine.refused,
            full=self.runner.full, monitor=self._machine.monitor,
        )  # fmt: skip

    def _execute(self, database: int, run: Callable[[Context], _Result], *, writes: bool) -> _Result:
        """Run commands and capture their changes. Raises RaftKVError when their replies must not be sent."""
        failed = self.store.failed_captures
        try:
            try:
                result = run(self._context(database))
            finally:
                if writes:
                    self.runner.finish(database)
        except RaftKVError:
            raise
        except Exception as error:  # outside any one command: while replies were encoded, for example
            self.store.report(error, database, None)
            raise (UnknownOutcomeError(INTERRUPTED) if writes else InternalError()) from error
        if self.store.failed_captures != failed:  # changes are captured per batch, so any of its writes may be lost
            raise UnknownOutcomeError(INTERRUPTED)
        return result

    def _run_singles(self, singles: Singles, started: float) -> None:
        def run(context: Context) -> tuple[list[bytes], int, list[tuple[int, Answered]]]:
            replies, missed = singles.run(self.runner, context)
            rest = range(len(replies), len(singles))
            return replies, missed, [(place, singles.run_one(self.runner, context, place)) for place in rest]

        try:
            replies, missed, unusual = self._execute(singles.database, run, writes=singles.writes)
        except RaftKVError as error:
            singles.fail(error)
            return
        answer = partial(self._answer_singles, singles, replies, unusual, started)
        if singles.writes:
            self._answer_when_written(answer)
        else:
            missed += sum(answered.misses for _, answered in unusual)
            self._account.misses += missed
            self._account.hits += len(singles) - missed
            answer(None)

    def _answer_singles(
        self, singles: Singles, replies: list[bytes], unusual: list[tuple[int, Answered]], started: float,
        error: RaftKVError | None,
    ) -> None:  # fmt: skip
        if error is None:
            singles.answer(replies)
            for place, answered in unusual:
                singles.answer_one(place, answered)
        else:
            singles.fail(error)
        self._account.singles(singles, started)

    def _run(self, tickets: list[Ticket], started: float, *, writes: bool) -> None:
        for ticket in tickets:
            if ticket.raw is None:
                ticket.raw = encode_commands(ticket.commands)
        try:
            run = partial(self.runner.answer_apart, askers=tickets, writes=writes)
            results = self._execute(tickets[0].database, run, writes=writes)
        except RaftKVError as error:
            for ticket in tickets:
                ticket.fail(error)
            return
        answer = partial(self._answer, tickets, results, started)
        if writes:
            self._answer_when_written(answer)
        else:
            answer(None)

    def _answer(self, tickets: list[Ticket], results: Any, started: float, error: RaftKVError | None) -> None:
        if error is not None:
            for ticket in tickets:
                ticket.fail(error)
        elif isinstance(results, Apart):
            answer_apart(tickets, results)
            self._account.tickets(tickets, started)
        else:
            tickets[0].answer(results)

    def _run_group(self, ticket: Ticket, started: float) -> None:
        """Run a transaction or a session request. A transaction is atomic here, but peers may see it partly applied."""
        assert ticket.group is not None
        try:
            reply = self._reply_to(ticket.group)
        except RaftKVError as error:
            ticket.fail(error)
            return
        self._answer_when_written(partial(self._answer, [ticket], [reply], started))

    def _reply_to(self, group: Group) -> object:
        if group.kind == OPEN:
            return ANONYMOUS.hex()
        if group.kind not in (PLAIN, TXN) or group.watches:
            raise CommandError("WATCH needs the agreement of all nodes, and this database is eventual")
        commands = commands_in(group)
        if group.kind == TXN and (aborted := self.runner.abort(commands)) is not None:
            raise aborted
        run = partial(self.runner.growth.run_atomically, commands=commands)
        replies = self._execute(group.database, run, writes=True)
        reply: Reply = replies if group.kind == TXN else replies[0]
        return reply if group.run is None else (encode(reply, 2), encode(reply, 3))

    # ------------------------------------------------------------ the log
    def _records_came(self, records: list[bytes]) -> None:
        self._records += records
        self._soon()

    def _answer_when_written(self, answer: Callable[[RaftKVError | None], None]) -> None:
        """Call ``send_reply`` once all changes so far are durable, or immediately if none is pending."""
        if self._records or self._waiting:
            self._waiting.append((self._saved.log.last_index + bool(self._records), answer))
        else:
            answer(None)

    def _write(self) -> None:
        log = self._saved.log
        records, self._records = self._records, []
        with suppress(LogFailedError):  # checking first would race with the log's thread, which reports the failure
            log.append(log.last_index + 1, TERM, entry_of(records, self.store.format))
            if not log.write_now():
                log.request_sync()
                return
        self._on_durable()

    def _on_failed(self, error: Exception) -> None:
        self._on_durable()
        self._raft.halt(f"the log of eventual databases failed: {error}", error)

    def _on_durable(self) -> None:
        """Send the replies whose log entries have become durable. Runs on the event loop."""
        log, waiting = self._saved.log, self._waiting
        while waiting and (waiting[0][0] <= log.durable_index or log.failed is not None):
            waiting.popleft()[1](None if log.failed is None else UnknownOutcomeError(UNWRITTEN))

    # ------------------------------------------------------------ other members
    def _tell(self) -> None:
        """Send peers what they are missing, and schedule the next step if more remains."""
        now = self._clock.monotonic()
        self._raise_format()
        self.exchange.step(now)
        wait_s = self.exchange.more_in_s(now)
        if wait_s is not None and self._telling is None:
            self._telling = self._loop.call_later(wait_s, self._tell_more)

    def _tell_more(self) -> None:
        self._telling = None
        self._tell()

    def _send(self, peer: str, data: bytes) -> bool:
        return self._raft.send_application(peer, EVENTUAL_MARK + data)

    def on_link(self, peer: str, up: bool) -> None:
        """Handle the link to a peer coming up or going down."""
        now = self._clock.monotonic()
        if not up or self._raft.links.both_ways(peer):
            self.exchange.link(peer, up, now)

    def on_message(self, peer: str, data: bytes) -> None:
        """Handle a replication message from a peer."""
        try:
            self.exchange.receive(peer, data[len(EVENTUAL_MARK) :], self._clock.monotonic())
        except ProtocolError as error:
            self._log.error("cannot decode a replication message for eventual databases", peer=peer, reason=error.message)
        except Exception as error:  # noqa: BLE001 -- the replicator has logged what it applied, and requests the rest again
            internal_errors.report("eventual", error, peer=peer)
        if self._telling is None:
            self._telling = self._loop.call_soon(self._tell_more)


def _limits(settings: Settings) -> Limits:
    return Limits(
        drain_threshold=settings.pending_drain_threshold,
        drain_batch=settings.pending_drain_batch_size,
        drain_delay_s=settings.pending_drain_batch_delay_ms / 1000,
        drain_errors=settings.pending_drain_max_errors,
        skew_ms=settings.clock_skew_max_ms,
    )
