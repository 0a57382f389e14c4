"""Batches reads: requests at one consistency level that arrive in the same event loop iteration wait together, for
example for one read barrier.

A read changes nothing, so one that raises unexpectedly gets a definite error, and the rest of its batch continues.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from raftkv.commands.registry import TABLE, Context, ReadingNode
from raftkv.errors import BusyError, InternalError, RaftKVError
from raftkv.fast.plain import Lane
from raftkv.machine.machine import StateMachine
from raftkv.machine.results import EncodedReplies, RowResults, encode_replies
from raftkv.machine.runner import parse_short
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.parser import parse_commands
from raftkv.replicator import Applied, Replicator
from raftkv.server.client_state import LINEARIZABLE, Accounting, Consistency, PendingRequest, SharedBatch
from raftkv.server.reads.cold_reads import ColdReads, Rerun, RunSlice, RunWhole
from raftkv.server.reads.gates import Gates
from raftkv.server.reads.index_builder import IndexBuilder
from raftkv.server.reads.long_reads import FIRST_RUN, NEVER_FORK, Finished, LongReads, Outcome, Suspended
from raftkv.server.reads.pacing import ReplyPacer
from raftkv.server.telemetry import containment
from raftkv.store.pages import PageMiss, Pager

if TYPE_CHECKING:
    from raftkv.fast import ColdValue
    from raftkv.server.tier import Prefetcher

UNSENT_BYTES_MAX: Final = 1024 * 1024
"""Beyond this size of replies, the rows of a shared batch are answered one by one."""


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
        prefetcher: Prefetcher | None = None,
        next_turn: Callable[[Callable[[], None]], object] | None = None,
        may_build: Callable[[bool], bool] = lambda _is_new: True,
        node: ReadingNode | None = None,
        pacer: ReplyPacer | None = None,
        long_reads: LongReads | None = None,
        dropped: Container[int] = (),
    ) -> None:
        """Without a ``prefetcher``, reads load cold values synchronously. ``next_turn`` schedules the steps of index
        builds; without it, a read finishes the build that it needs synchronously. ``may_build`` pauses them.
        ``dropped`` has the databases in which a branch has been dropped.
        """
        gates = Gates(replicator, account.monotonic, tick)
        cold = None if prefetcher is None else ColdReads(prefetcher, machine, gates)
        builder = None if next_turn is None else IndexBuilder(machine, gates, next_turn, account.monotonic, may_build)
        self._builder = builder

        def make(consistency: Consistency) -> Reader:
            return Reader(
                consistency, gates, machine, rng, call_soon, account, cold, builder, node, pacer, long_reads, dropped
            )

        self._make = make
        self.linearizable = make(LINEARIZABLE)
        self._others = WeakValueDictionary[Consistency, Reader]()

    def step(self) -> None:
        """Start to build new indexes, even if no read needs them yet."""
        if self._builder is not None:
            self._builder.start()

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
        cold: ColdReads | None = None,
        builder: IndexBuilder | None = None,
        node: ReadingNode | None = None,
        pacer: ReplyPacer | None = None,
        long_reads: LongReads | None = None,
        dropped: Container[int] = (),
    ) -> None:
        self._node, self._long_reads, self._dropped = node, long_reads, dropped
        self._pacer, self._gates = pacer, gates
        self._cold = cold
        self._builder = builder
        self.consistency = consistency
        self._gate = gates.gate(consistency)
        self._advance_log_time = gates.advance_log_time if consistency is LINEARIZABLE else _at_once
        self._machine = machine
        self._rng = rng
        self._call_soon = call_soon
        self._account = account
        self._waiting: list[PendingRequest] = []
        self._lanes: dict[tuple[int, int], Lane] = {}
        self._ahead: set[PendingRequest] = set()
        """Reads that saw a key as expired before any applied log entry had a timestamp that late. They are rerun once
        the log's time has advanced.
        """
        self._held: dict[PendingRequest, list[PendingRequest]] = {}
        """Each read that waits for an index, a child or its client, with the later reads of that client."""
        self._outcomes: dict[PendingRequest, Outcome] = {}
        """How each long read goes on when it next has its turn."""
        self._suspended: Suspended | None = None
        """Set if :meth:`_run_shared` has stopped at a long read."""

    def add(self, request: PendingRequest) -> None:
        """Queue a read-only request."""
        if not self._waiting:
            self._call_soon(self._flush)
        self._waiting.append(request)

    def lane(self, database: int, proto: int) -> Lane:
        """Return the key under which clients of this consistency level share batches. There is one key per database and
        RESP version.
        """
        return self._lanes.setdefault((database, proto), (database, proto))

    def _flush(self) -> None:
        requests, self._waiting = self._waiting, []
        try:
            self._gate(partial(self._ready, requests, self._account.monotonic()))
        except Exception as error:  # noqa: BLE001 -- ends this round only
            _abandon(requests, error)

    def _ready(self, requests: list[PendingRequest], started: float, now_ms: int, error: RaftKVError | None) -> None:
        if error is not None:
            for request in requests:
                self._outcomes.pop(request, None)
                request.fail(error)
            self._account.record_requests(requests, started)
            return
        try:
            if self._builder is not None and self._builder.has_paused:
                self._builder.start()  # a query must not be refused if memory has just been freed
            context = self._machine.read_context(now_ms, self._rng)
        except Exception as failure:  # noqa: BLE001 -- must not reach the replica, which calls this
            _abandon(requests, failure)
            return
        context.can_await_index, context.node = self._builder is not None, self._node
        cold = self._cold if self._cold is not None and self._cold.is_needed else None
        finished: list[PendingRequest] = []
        separate: list[PendingRequest] = []
        for request in requests:
            if not (request.is_shared and isinstance(request, SharedBatch)):
                separate.append(request)
                continue
            if request.database in self._dropped and any(client.deselected for client in request.clients):
                separate += request.split()
                continue
            batch, done = self._run_shared(context, request, cold, started, now_ms)
            if done == len(batch.rows):
                finished += [batch] if done else []
            elif cold is not None and (hot := cold.hold_rows(batch, done, self._rerun(started, now_ms))) is not None:
                if done:
                    finished.append(batch.select(range(done)))
                if hot:
                    requests.append(batch.select(hot))  # this loop runs it next
            else:
                rows = [*batch.split()]
                finished += rows[:done]
                suspended, self._suspended = self._suspended, None
                if suspended is not None:
                    self._follow(rows.pop(done), suspended, self._rerun(started, now_ms), {})
                separate += rows[done:]
        if separate:
            ahead: list[PendingRequest] = []
            finished += self._run(context, separate, ahead, started, now_ms, cold)
            if ahead:
                self._run_later(ahead, started)
        if cold is not None:
            cold.count_finished(sum([request.count for request in finished]))
        self._account.record_requests(finished, started)

    def _rerun(self, started: float, now_ms: int) -> Rerun:
        return lambda requests, error: self._ready(requests, started, now_ms, error)

    def _run_later(self, requests: list[PendingRequest], started: float) -> None:
        """Run reads again after a new log entry has advanced the state machine's time.

        These reads found a key expired by the clock, but no applied entry had a timestamp past the key's deadline yet.
        A reply may reveal an expiry only once the log implies it. The second run uses the timestamp of the last applied
        entry as the current time.
        """

        def passed(error: RaftKVError | None) -> None:
            self._ahead.difference_update(requests)
            self._ready(requests, started, 0, error)

        self._ahead.update(requests)
        try:
            self._advance_log_time(passed)
        except Exception as error:  # noqa: BLE001 -- ends these reads only
            self._ahead.difference_update(requests)
            _abandon(requests, error)

    def _run(
        self,
        context: Context,
        requests: list[PendingRequest],
        ahead: list[PendingRequest],
        started: float,
        now_ms: int,
        cold: ColdReads | None,
    ) -> list[PendingRequest]:
        """Execute read requests, send their replies and return the requests that are finished. Requests that must run
        again later are added to ``ahead`` instead. Those that need cold values or an unfinished index wait.

        A read must run again if it found a key expired by the clock, but no applied log entry has a timestamp past the
        key's deadline yet. Later reads of the same client are postponed too, to keep them in order.
        """
        machine, keyspace = self._machine, context.keyspace
        behind = {later for request in self._ahead for later in request.successors()} if self._ahead else set()
        held = self._held_successors(self._held) if self._held else {}
        rerun = self._rerun(started, now_ms)
        pacer = self._pacer if self._pacer is not None and self._pacer.is_needed else None
        finished: list[PendingRequest] = []
        total = missed = 0
        requests.reverse()
        while requests:
            request = requests.pop()
            if held and request in held and request not in behind:
                held[request].append(request)
                continue
            if behind and request in behind:
                ahead.append(request)
                continue
            if cold is not None and cold.follows(request, rerun):
                continue
            client = request.client
            if pacer is not None and client is not None and pacer.must_wait(client):
                pacer.wait(client, partial(self._gates.await_valid_state, self._hold(request, rerun, held)))
                continue
            outcome = self._outcomes.pop(request, FIRST_RUN)
            if not isinstance(outcome, Finished) and (refusal := _refusal(request, outcome)) is not None:
                request.fail(refusal)
                continue
            context.db_index, context.user = request.database, "" if client is None else client.user
            context.sender_retries = client is not None and client.assumes_unsharded
            context.opened_cursors, count, run_slice = (), request.count, None
            if pacer is not None and (own := pacer.divisible(request)) is not None:
                request, run_slice = own, partial(pacer.run_slice, context, own)
            try:
                if (found := self._execute(context, request, cold, rerun, run_slice, outcome)) is None:
                    continue
            except Suspended as suspended:
                _discard_effects(context)
                self._follow(request, suspended, rerun, held)
                continue
            except Exception as error:  # noqa: BLE001 -- fails this request only
                keyspace.observed_expiry_ms, context.awaited_index = 0, None
                _abandon([request], error)
                finished.append(request)
                continue
            if request.count < count:  # it was cut
                requests.append(next(iter(request.successors())))
            if keyspace.observed_expiry_ms > machine.stamp_ms:
                _discard_effects(context)
                ahead.append(request)
                behind.update(request.successors())
                continue
            if (index := context.awaited_index) is not None:
                _discard_effects(context)
                assert self._builder is not None
                self._builder.wait(index, self._hold(request, rerun, held))
                continue
            finished.append(request)
            total += request.count
            results, misses = found
            missed += misses
            if pacer is not None and client is not None and request.group is None:
                pacer.note_replies(client, results[0])
            request.complete(results)
            del found, results  # before the next replies are built
        self._account.misses += missed
        self._account.hits += total - missed
        return finished

    def _execute(
        self,
        context: Context,
        request: PendingRequest,
        cold: ColdReads | None,
        rerun: Rerun,
        run_slice: RunSlice | None,
        outcome: Outcome,
    ) -> tuple[RowResults, int] | None:
        if request.raw is None:
            request.raw = encode_commands(request.commands)
        if isinstance(outcome, Finished):
            context.opened_cursors = outcome.cursors
            if outcome.summary.commands < request.count and run_slice is not None:
                request.cut(outcome.summary.commands)
            if outcome.summary.commands >= request.count:
                context.keyspace.observed_expiry_ms = self._machine.stamp_ms + 1 if outcome.summary.is_early else 0
                return outcome.results(request)
            _discard_effects(context)  # the child ran a slice, and the request can no longer be cut
            outcome = FIRST_RUN
        request.before_read()
        run: RunWhole = partial(self._machine.runner.run_rows, context, request, writes=False)
        if self._long_reads is not None and request.may_give_way:
            giving_way = partial(self._long_reads.run, context, request, request.raw, outcome)
            run, run_slice = partial(giving_way, run), run_slice and partial(giving_way, run_slice)
        if cold is None or outcome == NEVER_FORK:  # after a fetch, it would fork and fail again
            return run_slice(request.count) if run_slice else run()
        return cold.run(context, request, rerun, run, run_slice)

    def _follow(
        self,
        request: PendingRequest,
        suspended: Suspended,
        rerun: Rerun,
        held: dict[PendingRequest, list[PendingRequest]],
    ) -> None:
        """Hold a long read until its child has finished, or until it can have one."""
        resume = self._hold(request, rerun, held)

        def done(outcome: Outcome) -> None:
            self._outcomes[request] = outcome
            self._gates.await_valid_state(resume)

        assert self._long_reads is not None
        self._long_reads.follow(request, suspended.child, done)

    def _hold(
        self, request: PendingRequest, rerun: Rerun, held: dict[PendingRequest, list[PendingRequest]]
    ) -> Callable[[RaftKVError | None], None]:
        """Hold a read, add its successors to ``held``, and return the function that runs them all. They have passed
        their gate, so any later state will do.
        """
        self._held[request] = []
        held |= self._held_successors([request])
        return lambda error: rerun([request, *self._held.pop(request)], error)

    def _held_successors(self, requests: Iterable[PendingRequest]) -> dict[PendingRequest, list[PendingRequest]]:
        """Return the later reads of the clients of held ``requests``, each with the queue that it must join."""
        return {later: self._held[request] for request in requests for later in request.successors()}

    def _run_shared(
        self, context: Context, batch: SharedBatch, cold: ColdReads | None, started: float, now_ms: int
    ) -> tuple[SharedBatch, int]:
        """Execute the leading rows of a shared batch that need not wait or run again, and send their replies. Return the
        batch without the rows that now wait for a page, and the number of finished rows.
        """
        try:
            replies, missed = context.keyspace.databases[batch.database].run_each(batch.rows, batch.proto, writes=False)
        except Exception as error:  # noqa: BLE001 -- running them one by one finds the one that fails
            containment.handle("read", error)
            return batch, 0
        if len(replies) < len(batch.rows) and (cold is None or cold.has_values(batch, len(replies))):
            pages: dict[int, ColdValue] = {}
            pager = None if cold is None else cold.deferring_pager()
            missed += self._add_general_rows(context, batch, replies, pager, pages)
            if cold is not None and pages:
                cold.hold_for_pages(batch.select([*pages]), [*pages.values()], self._rerun(started, now_ms))
                batch = batch.select([row for row in range(len(batch.rows)) if row not in pages])
        if done := len(replies):
            batch.complete(replies)
        self._account.misses += missed
        self._account.hits += (batch.count if done == len(batch.rows) else sum(batch.sizes[:done])) - missed
        return batch, done

    def _add_general_rows(
        self,
        context: Context,
        batch: SharedBatch,
        replies: RowResults,
        pager: Pager | None,
        pages: dict[int, ColdValue],
    ) -> int:
        """Continue :meth:`_run_shared` where the fast path has stopped. Return the number of further nil replies.

        Given a ``pager``, a row that needs a page is entered in ``pages`` instead of getting a reply.
        """
        machine, keyspace, context.db_index = self._machine, context.keyspace, batch.database
        size, missed, room = 0, 0, batch.max_reply_bytes
        is_paced = self._pacer is not None and self._pacer.is_needed
        long_reads = self._long_reads

        def run() -> EncodedReplies:
            parsed = parse_short(raw, count)
            if pager is not None and count == 1 and parsed and _has_one_key(parsed[0][0]):
                pager.defers = True
            return machine.runner.run_encoded(context, raw, count, batch.proto, room, writes=False, parsed=parsed)

        while (row := len(replies) + len(pages)) < len(batch.rows) and size < UNSENT_BYTES_MAX:
            client = batch.socket_states[row].owner.client
            context.user, context.sender_retries, context.opened_cursors = client.user, client.assumes_unsharded, ()
            raw, count = batch.rows[row], batch.sizes[row]
            if is_paced and (count > 1 or client.is_relayed):
                break
            try:
                result = run() if long_reads is None else long_reads.run(context, batch, raw, FIRST_RUN, run)
            except Suspended as suspended:
                _discard_effects(context)
                self._suspended = suspended.with_traceback(None)
                break
            except PageMiss as miss:
                _discard_effects(context)
                pages[row] = miss.stub
                continue
            except Exception as error:  # noqa: BLE001 -- fails this row only
                keyspace.observed_expiry_ms, context.awaited_index = 0, None
                containment.handle("read", error)
                result = encode_replies(parse_commands(raw), [InternalError()] * count, batch.proto, room)
            finally:
                if pager is not None:
                    pager.defers = False
            if keyspace.observed_expiry_ms > machine.stamp_ms or context.awaited_index is not None:
                _discard_effects(context)
                break
            replies.append(result.as_row(room))
            size += result.size
            missed += result.misses
        return missed


def _has_one_key(name: bytes) -> bool:
    """Return whether a command can be stopped anywhere, unlike a script or a search, and is cheap to start again."""
    return (command := TABLE.get(name.upper())) is not None and command.keys == (1, 1, 1)


def _refusal(request: PendingRequest, outcome: Outcome) -> RaftKVError | None:
    """Return why a read must not run any more, although it was admitted."""
    if (sender := request.sender) is None:
        return None
    if outcome != FIRST_RUN and sender.closing:
        return BusyError("the connection is closing")
    return request.deselection_error() if sender.deselected else None


def _discard_effects(context: Context) -> None:
    """Forget what a read has noted, and delete its cursors, because it will run again or elsewhere."""
    context.keyspace.observed_expiry_ms, context.awaited_index = 0, None
    if context.node is not None:
        for number in context.opened_cursors:
            context.node.discard_cursor(number)


def _abandon(requests: list[PendingRequest], error: Exception) -> None:
    """Fail the reads in ``requests`` with an internal error, and empty the list.

    A pending read barrier may still hold this list. Emptying it keeps its callback from running the failed reads.
    """
    containment.handle("read", error)
    for request in requests:
        request.fail(InternalError())
    requests.clear()


def _at_once(done: Callable[[RaftKVError | None], None]) -> None:
    done(None)
