"""Batches reads: requests at one consistency level that arrive in the same event loop iteration wait together, for
example for one read barrier.

A read changes nothing, so one that raises unexpectedly gets a definite error, and the rest of its batch continues.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from weakref import WeakValueDictionary

from raftkv.commands.registry import Context
from raftkv.errors import InternalError, RaftKVError
from raftkv.fast.plain import Lane
from raftkv.machine.machine import StateMachine
from raftkv.machine.results import EncodedReplies
from raftkv.protocol.encoder import encode_commands
from raftkv.replicator import Applied, Replicator
from raftkv.server.client_state import LINEARIZABLE, Accounting, Consistency, PendingRequest, UnpipelinedBatch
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
        """Return the :class:`Reader` for a consistency level, creating it if needed. Except for the linearizable level,
        a reader is cached only while some connection uses it.
        """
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
        self._advance_log_time = gates.advance_log_time if consistency is LINEARIZABLE else _at_once
        self._machine = machine
        self._rng = rng
        self._call_soon = call_soon
        self._account = account
        self._waiting: list[PendingRequest] = []
        self._batches: list[UnpipelinedBatch] = []
        self._lanes: dict[tuple[int, int], Lane] = {}
        self._ahead: set[PendingRequest] = set()
        """Reads that saw a key as expired before any applied log entry had a timestamp that late. They are rerun once
        the log's time has advanced.
        """

    def add(self, request: PendingRequest) -> None:
        """Queue a read-only request."""
        if not (self._waiting or self._batches):
            self._call_soon(self._flush)
        self._waiting.append(request)

    def add_unpipelined(self, batch: UnpipelinedBatch) -> None:
        """Queue a batch of unpipelined reads."""
        if not (self._waiting or self._batches):
            self._call_soon(self._flush)
        self._batches.append(batch)

    def lane(self, database: int, proto: int) -> Lane:
        """Return the dict key that groups the unpipelined reads of different clients into one batch. There is one key
        per database and RESP version.
        """
        return self._lanes.setdefault((database, proto), (database, proto, False))

    def _flush(self) -> None:
        requests, self._waiting = self._waiting, []
        batches, self._batches = self._batches, []
        started = self._account.monotonic()
        try:
            self._gate(lambda now_ms, error: self._ready(requests, batches, started, now_ms, error))
        except Exception as error:  # noqa: BLE001 -- ends this round only
            _abandon(requests, batches, error)

    def _ready(
        self,
        requests: list[PendingRequest],
        batches: list[UnpipelinedBatch],
        started: float,
        now_ms: int,
        error: RaftKVError | None,
    ) -> None:
        if error is not None:
            _fail(requests, batches, error)
        else:
            try:
                context = self._machine.read_context(now_ms, self._rng)
            except Exception as failure:  # noqa: BLE001 -- must not reach the replica, which calls this
                _abandon(requests, batches, failure)
                return
            ahead: list[PendingRequest] = []
            batches_ahead: list[UnpipelinedBatch] = []
            for batch in batches:
                self._run_unpipelined(context, batch, batches_ahead)
            if requests:
                self._run(context, requests, ahead)
            if ahead or batches_ahead:
                requests = [request for request in requests if request not in ahead]
                self._run_later(ahead, batches_ahead, started)
        self._account.record_requests(requests, started)
        for batch in batches:
            if len(batch):  # empty if every read was deferred
                self._account.record_unpipelined(batch, started)

    def _run_later(self, requests: list[PendingRequest], batches: list[UnpipelinedBatch], started: float) -> None:
        """Run reads again after a new log entry has advanced the state machine's time.

        These reads found a key expired by the clock, but no applied entry had a timestamp past the key's deadline yet.
        A reply may reveal an expiry only once the log implies it. The second run uses the timestamp of the last applied
        entry as the current time.
        """

        def passed(error: RaftKVError | None) -> None:
            self._ahead.difference_update(requests)
            self._ready(requests, batches, started, 0, error)

        self._ahead.update(requests)
        try:
            self._advance_log_time(passed)
        except Exception as error:  # noqa: BLE001 -- ends these reads only
            self._ahead.difference_update(requests)
            _abandon(requests, batches, error)

    def _run(self, context: Context, requests: list[PendingRequest], ahead: list[PendingRequest]) -> None:
        """Execute read requests and send their replies. Requests that must run again later are added to ``ahead``
        instead.

        A read must run again if it found a key expired by the clock, but no applied log entry has a timestamp past the
        key's deadline yet. Later reads of the same client are postponed too, to keep them in order.
        """
        machine, keyspace = self._machine, context.keyspace
        behind = {later for request in self._ahead for later in request.successors()} if self._ahead else set()
        total = missed = 0
        for request in requests:
            context.db_index = request.database
            try:
                if request.raw is None:
                    request.raw = encode_commands(request.commands)
                found = machine.runner.run_request(context, request, writes=False)
            except Exception as error:  # noqa: BLE001 -- fails this request only
                keyspace.observed_expiry_ms = 0
                _abandon([request], [], error)
                continue
            if keyspace.observed_expiry_ms > machine.stamp_ms or (behind and request in behind):
                keyspace.observed_expiry_ms = 0
                ahead.append(request)
                behind.update(request.successors())
                continue
            total += request.count
            if isinstance(found, EncodedReplies):
                missed += found.misses
                request.complete_encoded(found)
            else:
                missed += found.count(None)
                request.complete(found)
        self._account.misses += missed
        self._account.hits += total - missed

    def _run_unpipelined(self, context: Context, batch: UnpipelinedBatch, ahead: list[UnpipelinedBatch]) -> None:
        """Execute a batch of single reads from different clients, and send the replies.

        The fast path runs as many of the reads as it can, and the rest run one by one. Reads that must run again later
        (see :meth:`_run_later`) are added to ``ahead``.
        """
        machine, keyspace = self._machine, context.keyspace
        try:
            replies, missed = batch.run(machine.runner, context)
        except Exception as error:  # noqa: BLE001 -- running them one by one finds the one that fails
            containment.handle("read", error)
            replies, missed = [], 0
        batch.send_replies(replies)
        late = []
        for index in range(len(replies), len(batch)):
            try:
                result = batch.run_one(machine.runner, context, index)
            except Exception as error:  # noqa: BLE001 -- ends this command only
                containment.handle("read", error)
                keyspace.observed_expiry_ms = 0
                batch.fail_one(index, InternalError())
                continue
            if keyspace.observed_expiry_ms > machine.stamp_ms:
                keyspace.observed_expiry_ms = 0
                late.append(index)
                continue
            missed += result.misses
            batch.send_reply(index, result)
        if late:
            ahead.append(batch.split_off(late))
        self._account.misses += missed
        self._account.hits += len(batch) - missed


def _fail(requests: list[PendingRequest], batches: list[UnpipelinedBatch], error: RaftKVError) -> None:
    for request in requests:
        request.fail(error)
    for batch in batches:
        batch.fail(error)


def _abandon(requests: list[PendingRequest], batches: list[UnpipelinedBatch], error: Exception) -> None:
    """Fail the reads in ``requests`` and ``batches`` with an internal error, and empty both lists.

    A pending read barrier may still hold these lists. Emptying them keeps its callback from running the failed reads.
    """
    containment.handle("read", error)
    _fail(requests, batches, InternalError())
    requests.clear()
    batches.clear()


def _at_once(done: Callable[[RaftKVError | None], None]) -> None:
    done(None)
