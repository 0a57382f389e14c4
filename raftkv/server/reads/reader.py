"""Batches reads: requests at one consistency level that arrive in the same event loop iteration share one gate.

A read changes nothing, so one that raises unexpectedly gets a definite error, and the rest of its batch continues.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from weakref import WeakValueDictionary

from raftkv.commands.registry import Context
from raftkv.errors import InternalError, RaftKVError
from raftkv.fast.plain import Lane
from raftkv.machine.answers import Answered
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_commands
from raftkv.replicator import Applied, Replicator
from raftkv.server.clients import LINEARIZABLE, Accounting, Consistency, Singles, Ticket
from raftkv.server.reads.gates import Gates
from raftkv.server.telemetry import containment


class Readers:
    """A node's readers, one for each consistency level in use."""

    def __init__(
        self,
        replicator: Replicator,
        machine: StateMachine,
        rng: Random,
        call_soon: Callable[[Callable[[], None]], object],
        account: Accounting,
        tick: Callable[[Applied], object],
    ) -> None:
        gates = Gates(replicator, account.monotonic, tick)

        def make(consistency: Consistency) -> Reader:
            return Reader(consistency, gates, machine, rng, call_soon, account)

        self._make = make
        self.linearizable = make(LINEARIZABLE)
        self._others = WeakValueDictionary[Consistency, Reader]()

    def of(self, consistency: Consistency) -> Reader:
        """Return the reader for a consistency level. It is kept only as long as a connection uses it."""
        if consistency is LINEARIZABLE:
            return self.linearizable
        found = self._others.get(consistency)
        if found is None:
            found = self._others[consistency] = self._make(consistency)
        return found


class Reader:
    """Executes reads at one consistency level. Works on any node: a follower requests a read index from the leader."""

    def __init__(
        self,
        consistency: Consistency,
        gates: Gates,
        machine: StateMachine,
        rng: Random,
        call_soon: Callable[[Callable[[], None]], object],
        account: Accounting,
    ) -> None:
        self.consistency = consistency
        self._gate = gates.gate(consistency)
        self._pass_moment = gates.pass_moment if consistency is LINEARIZABLE else _at_once
        self._machine = machine
        self._rng = rng
        self._call_soon = call_soon
        self._account = account
        self._waiting: list[Ticket] = []
        self._singles: list[Singles] = []
        self._lanes: dict[tuple[int, int], Lane] = {}
        self._ahead: set[Ticket] = set()
        """Requests whose replies would have revealed a time that the log has not reached. They are rerun once
        it has.
        """

    def add(self, ticket: Ticket) -> None:
        """Queue a read-only request."""
        if not (self._waiting or self._singles):
            self._call_soon(self._flush)
        self._waiting.append(ticket)

    def add_singles(self, singles: Singles) -> None:
        """Queue a batch of unpipelined reads."""
        if not (self._waiting or self._singles):
            self._call_soon(self._flush)
        self._singles.append(singles)

    def lane(self, database: int, proto: int) -> Lane:
        """Return the batching key for unpipelined reads with this database and protocol version."""
        return self._lanes.setdefault((database, proto), (database, proto, False))

    def _flush(self) -> None:
        tickets, self._waiting = self._waiting, []
        singles, self._singles = self._singles, []
        started = self._account.monotonic()
        try:
            self._gate(lambda now_ms, error: self._ready(tickets, singles, started, now_ms, error))
        except Exception as error:  # noqa: BLE001 -- ends this round only
            _abandon(tickets, singles, error)

    def _ready(
        self, tickets: list[Ticket], singles: list[Singles], started: float, now_ms: int, error: RaftKVError | None
    ) -> None:
        if error is not None:
            _fail(tickets, singles, error)
        else:
            try:
                context = self._machine.reading(now_ms, self._rng)
            except Exception as failure:  # noqa: BLE001 -- must not reach the replica, which calls this
                _abandon(tickets, singles, failure)
                return
            ahead: list[Ticket] = []
            singles_ahead: list[Singles] = []
            for one in singles:
                self._run_singles(context, one, singles_ahead)
            if tickets:
                self._run(context, tickets, ahead)
            if ahead or singles_ahead:
                tickets = [one for one in tickets if one not in ahead]
                self._run_later(ahead, singles_ahead, started)
        self._account.tickets(tickets, started)
        for one in singles:
            if len(one):  # empty if every read was deferred
                self._account.singles(one, started)

    def _run_later(self, tickets: list[Ticket], singles: list[Singles], started: float) -> None:
        """Rerun reads that were ahead of the log, at the state machine's own time, once the log's time has advanced."""

        def passed(error: RaftKVError | None) -> None:
            self._ahead.difference_update(tickets)
            self._ready(tickets, singles, started, 0, error)

        self._ahead.update(tickets)
        try:
            self._pass_moment(passed)
        except Exception as error:  # noqa: BLE001 -- ends these reads only
            self._ahead.difference_update(tickets)
            _abandon(tickets, singles, error)

    def _run(self, context: Context, tickets: list[Ticket], ahead: list[Ticket]) -> None:
        """Complete the requests, except those ahead of the log and their successors, which are added to ``ahead``."""
        machine, keyspace = self._machine, context.keyspace
        behind = {later for one in self._ahead for later in one.later()} if self._ahead else set()
        asked = missed = 0
        for ticket in tickets:
            context.db_index = ticket.database
            try:
                if ticket.raw is None:
                    ticket.raw = encode_commands(ticket.commands)
                found = machine.runner.answer_one(context, ticket, writes=False)
            except Exception as error:  # noqa: BLE001 -- fails this request only
                keyspace.met_ms = 0
                _abandon([ticket], [], error)
                continue
            if keyspace.met_ms > machine.stamp_ms or (behind and ticket in behind):
                keyspace.met_ms = 0
                ahead.append(ticket)
                behind.update(ticket.later())
                continue
            asked += ticket.count
            if isinstance(found, Answered):
                missed += found.misses
                ticket.answered(found)
            else:
                missed += found.count(None)
                ticket.answer(found)
        self._account.misses += missed
        self._account.hits += asked - missed

    def _run_singles(self, context: Context, singles: Singles, ahead: list[Singles]) -> None:
        """Execute a batch on the fast path as far as possible, and the remaining commands one by one."""
        machine, keyspace = self._machine, context.keyspace
        try:
            replies, missed = singles.run(machine.runner, context)
        except Exception as error:  # noqa: BLE001 -- running them one by one finds the one that fails
            containment.handle("read", error)
            replies, missed = [], 0
        singles.answer(replies)
        late = []
        for place in range(len(replies), len(singles)):
            try:
                answered = singles.run_one(machine.runner, context, place)
            except Exception as error:  # noqa: BLE001 -- ends this command only
                containment.handle("read", error)
                keyspace.met_ms = 0
                singles.fail_one(place, InternalError())
                continue
            if keyspace.met_ms > machine.stamp_ms:
                keyspace.met_ms = 0
                late.append(place)
                continue
            missed += answered.misses
            singles.answer_one(place, answered)
        if late:
            ahead.append(singles.taken_out(late))
        self._account.misses += missed
        self._account.hits += len(singles) - missed


def _fail(tickets: list[Ticket], singles: list[Singles], error: RaftKVError) -> None:
    for ticket in tickets:
        ticket.fail(error)
    for one in singles:
        one.fail(error)


def _abandon(tickets: list[Ticket], singles: list[Singles], error: Exception) -> None:
    """Fail reads with an internal error. The lists are emptied, because a gate may still call back with them."""
    containment.handle("read", error)
    _fail(tickets, singles, InternalError())
    tickets.clear()
    singles.clear()


def _at_once(done: Callable[[RaftKVError | None], None]) -> None:
    done(None)
