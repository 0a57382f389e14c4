"""This node's forwarding session: sends batches of writes to the leader, and resends them until they complete.

Resending is safe because the state machine applies each batch at most once and in order
(:mod:`raftkv.machine.origins`). All pending batches are resent when the leader or the term changes, when the connection
to the leader breaks, and after a rejection. Replies come from the leader, or from this node's own apply of the batch,
whichever is first. A client therefore gets its reply even if the leader fails after committing the batch.

The results of scripts wait for the leader while it can still answer. If the two differ, repair keeps the leader's
(:mod:`raftkv.consensus.repair.running_hash`), so those are what clients must get. So do the results of an entry with pub/sub
messages, which the leader may have yet to pass to other shards.

A batch fails with an unknown outcome only at its deadline, or when this node has halted and lost the leader.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from raftkv.errors import ForwardedError, NodeStoppedError, NoLeaderError, RaftKVError, UnknownOutcomeError
from raftkv.machine.batch import PLAIN, Group
from raftkv.machine.origins import ForwardingSessions
from raftkv.machine.results import DeferredResult
from raftkv.machine.runner import Runner
from raftkv.protocol.replies import Raw
from raftkv.server.client_state import SOCKET_BYTES, Accounting, PendingGroup, PendingRequest, by_group, complete_entry
from raftkv.server.writes.forward_protocol import BatchId, Rejection, Response, Send, deliver, request_message

PENDING_MAX: Final = 16_384
"""Maximum pending batches. Further writes wait in the forwarder's queue."""
LEADER_WAIT_S: Final = 1.0
"""How long this node's results of a script wait for the leader's, which may have been lost."""
_RETRIED: Final = frozenset({NoLeaderError.code, NodeStoppedError.code})
"""Codes of rejections that another attempt or another leader may overcome."""


@dataclass(slots=True, eq=False)
class _Batch:
    """Requests that are sent, applied and resent together."""

    sequence: int
    """The number of its first request."""
    requests: list[PendingRequest]
    started: float
    deadline: float
    open: int
    """The number of requests that have not completed."""
    size: int
    attempts: int = 0
    rejections: int = 0
    """The number of attempts that the leader rejected. If it equals ``attempts``, the batch has definitely not been
    applied.
    """
    results: list[object] | None = None
    """This node's results, while they wait for the leader's."""
    release_at: float | None = None
    needs_own_results: bool = False
    """Whether the leader could not send some of the replies."""

    @property
    def owners(self) -> list[list[PendingRequest]]:
        return by_group(self.requests)


def _stand_in(request: PendingRequest) -> PendingRequest:
    """Copy a request as it was sent. The copy tells this node's apply whose commands they are, and wants no replies."""
    group = request.group or Group(PLAIN, request.database, request.count, request.raw or b"")
    copy = PendingGroup(group, None, 0, client=request.client, is_pipeline=request.group is None)
    copy.needs_reply = False
    return copy


class ForwardSession:
    """Sends this node's writes to the leader in numbered batches, and resends each batch until it completes.

    Implements :class:`raftkv.machine.origins.LocalOrigin`, so that this node can also produce the replies when it
    applies its own batch.
    """

    def __init__(
        self,
        origin: int,
        origins: ForwardingSessions,
        send: Send,
        call_soon: Callable[[Callable[[], None]], object],
        account: Accounting,
        on_finished: Callable[[], None],
        runner: Runner,
    ) -> None:
        """``origin`` identifies this run of the node's process. ``on_finished`` is called after each
        completed batch.
        """
        self.origin = origin
        self._origins = origins
        self._send = send
        self._call_soon = call_soon
        self._account = account
        self._on_finished = on_finished
        self.pending: dict[int, _Batch] = {}
        """The pending batches by sequence number, ascending."""
        self.pending_bytes = 0
        self._open: dict[int, _Batch] = {}
        """The batch of each incomplete request, by request number."""
        self._unsent: deque[_Batch] = deque()
        self._runner = runner
        self._stand_ins: dict[int, list[list[PendingRequest]]] = {}
        """Copies of the batches whose authors matter, by sequence number. The leader usually answers a batch before
        this node applies it.
        """
        self._route = ("", 0)
        """The leader and term to which the pending batches were sent."""
        origins.local = self

    @property
    def has_room(self) -> bool:
        """Whether another batch could be sent now."""
        return not self._unsent and len(self.pending) < PENDING_MAX

    @property
    def has_unapplied(self) -> bool:
        """Whether any forwarded batch of writes is still pending and not yet applied on this node. If so, a write that
        bypasses this forwarding session could overtake that batch.
        """
        return bool(self.pending) and next(reversed(self.pending)) > self._origins.last.get(self.origin, 0)

    # ------------------------------------------------------------ sending
    def add(self, first: int, requests: list[PendingRequest], now: float, deadline: float) -> None:
        """Send the requests to the leader as one batch, numbered from ``first``.

        The caller must have set the leader with :meth:`route`, and :attr:`has_room` must be true.
        """
        batch = _Batch(first, requests, now, deadline, len(requests), sum([len(item.raw or b"") for item in requests]))
        self.pending_bytes += batch.size
        if not self._transmit(batch, next(reversed(self.pending), 0)):
            self._unsent.append(batch)
        self.pending[first] = batch
        if (author_of := self._runner.authors.of_request) is not None and any(map(author_of, requests)):
            self._keep_stand_ins(first, requests)
        self._open.update(dict.fromkeys(range(first, first + len(requests)), batch))

    def _keep_stand_ins(self, sequence: int, requests: list[PendingRequest]) -> None:
        kept, applied = self._stand_ins, self._origins.last.get(self.origin, 0)
        while kept and ((oldest := next(iter(kept))) <= applied or len(kept) >= PENDING_MAX):
            del kept[oldest]  # a snapshot covered it, or this node is far behind
        kept[sequence] = by_group(map(_stand_in, requests))

    def route(self, leader: str, term: int) -> None:
        """Record the currently reachable leader and its term, and send the batches that are waiting to be sent.

        If the leader or the term has changed, every pending batch is sent again.
        """
        if self._route != (leader, term):
            self._route = (leader, term)
            self._release_all()
            self._unsent = deque(self.pending.values())
        if self._unsent:
            previous = dict(zip(self.pending, (0, *self.pending), strict=False))
            while self._unsent:
                batch = self._unsent[0]
                if batch.sequence in previous and not self._transmit(batch, previous[batch.sequence]):
                    return
                self._unsent.popleft()

    def _transmit(self, batch: _Batch, previous: int) -> bool:
        leader, term = self._route
        identity = BatchId(self.origin, batch.sequence, previous, batch.attempts + 1)
        sent = self._send(leader, request_message(batch.sequence, batch.requests, term, identity))
        batch.attempts += sent
        return sent

    def link_broke(self, peer: str) -> None:
        """Handle a broken connection to ``peer``. If ``peer`` is the leader, schedule a resend of the forwarded writes,
        because some may have been lost.
        """
        if peer == self._route[0]:
            self._resend_all()

    def _resend_all(self) -> None:
        """Mark every pending batch to be sent again at the next call of :meth:`route`.

        The batches are not resent immediately, because a leader that rejects every batch would then cause a tight loop
        of rejections and resends.
        """
        self._route = ("", 0)
        self._release_all()

    # ------------------------------------------------------------ outcomes
    def on_response(self, response: Response) -> bool:
        """Deliver the leader's response to a forwarded request, unless the request has already completed. Return False
        if the response is malformed.
        """
        batch = self._open.get(response.number)
        if batch is None:
            return True
        request = batch.requests[response.number - batch.sequence]
        if response.error is not None and not response.error[2]:
            # The replies were too large to send, but the local apply has them too.
            batch.needs_own_results = True
            self._release(batch)
            return True
        del self._open[response.number]
        batch.open -= 1
        if not batch.open:
            self.pending_bytes -= self.pending.pop(batch.sequence).size
        fits = (response.size > SOCKET_BYTES and self._defer(request, response)) or deliver(request, response)
        if not batch.open:
            self._finished(batch)
        return fits

    def _defer(self, request: PendingRequest, response: Response) -> bool:
        """Treat a large response like a result of this node's own apply. Return False if it is to be delivered now."""
        number, has_parts = response.number, response.parts is not None
        replies = response.raw if response.parts is None else [*map(Raw, response.parts)]
        if type(result := self._runner.defer(replies, response.size, request)) is not DeferredResult:
            return False

        def complete(found: Any) -> None:
            deliver(request, Response(number, parts=found) if has_parts else Response(number, raw=found))

        result.deliver(request, complete)
        return True

    def on_rejection(self, rejection: Rejection) -> None:
        """Handle the leader's rejection of a batch by resending it.

        Fail the batch instead if a retry cannot help and every attempt to send it has been rejected.
        """
        batch = self.pending.get(rejection.sequence)
        if batch is None:
            return
        batch.rejections += 1
        if rejection.error[0] not in _RETRIED and batch.rejections == batch.attempts:
            self._fail(batch, ForwardedError(*rejection.error))
        elif rejection.attempt == batch.attempts:
            self._resend_all()  # the later batches in flight will be skipped as out of order

    def unanswered(self, sequence: int) -> _Batch | None:
        return self.pending.get(sequence)

    def stand_ins(self, sequence: int) -> list[list[PendingRequest]] | None:
        return self._stand_ins.pop(sequence, None)

    def applied(self, sequence: int, results: list[object], *, awaits_leader: bool) -> None:
        self._stand_ins.pop(sequence, None)
        batch = self.pending[sequence]
        batch.results = results
        # A leader answers only the copy that it has applied first.
        if not (awaits_leader and batch.attempts == 1 and self._route[0]) or batch.needs_own_results:
            self._release(batch)

    def _release(self, batch: _Batch) -> None:
        """Complete a batch with this node's results, if it has any."""
        if batch.results is not None:
            self._call_soon(partial(self._complete_from_log, batch, self._close(batch), batch.results))

    def _release_all(self) -> None:
        for batch in list(self.pending.values()):
            self._release(batch)

    def _complete_from_log(self, batch: _Batch, still_open: list[PendingRequest], results: list[object]) -> None:
        complete_entry(batch.owners, results, answered={*batch.requests}.difference(still_open))
        self._finished(batch)

    def _finished(self, batch: _Batch) -> None:
        self._account.record_requests([request for request in batch.requests if request.group is None], batch.started)
        self._on_finished()

    def expire(self, now: float, refusal: RaftKVError | None, *, stranded: bool, paused: str) -> None:
        """Fail the forwarded batches whose deadline has passed. Two arguments make batches fail earlier.

        ``refusal`` is an error that says why this node expects no leader. If it is given, batches that were definitely
        not applied fail with it at once.

        ``stranded`` means that this node has halted and lost the leader. Batches that may have been applied then fail
        at once with an unknown outcome.

        ``paused`` says why this node has paused apply, if it has.
        """
        for batch in list(self.pending.values()):
            is_late = batch.deadline <= now
            if batch.results is not None:
                batch.release_at = batch.release_at or now + LEADER_WAIT_S
                if batch.release_at <= now:
                    self._release(batch)
            elif batch.rejections == batch.attempts:
                if is_late or refusal is not None:
                    self._fail(batch, refusal or no_leader_in_time())
            elif is_late:
                msg = "no leader confirmed the write within request_timeout_ms; it may have been applied"
                self._fail(batch, UnknownOutcomeError(f"{msg}; {paused}" if paused else msg))
            elif stranded:
                msg = (
                    "this node halted and lost the leader before the outcome was known; the write may have been applied"
                )
                self._fail(batch, UnknownOutcomeError(msg))

    def _fail(self, batch: _Batch, error: RaftKVError) -> None:
        for request in self._close(batch):
            request.fail(error)

    def _close(self, batch: _Batch) -> list[PendingRequest]:
        """Stop tracking a forwarded batch of writes, and return the batch's requests that have no reply yet."""
        self.pending_bytes -= self.pending.pop(batch.sequence).size
        numbered = enumerate(batch.requests, batch.sequence)
        return [request for number, request in numbered if self._open.pop(number, None) is not None]


def no_leader_in_time() -> NoLeaderError:
    """The error for a write that no leader has accepted."""
    return NoLeaderError("no leader was found within request_timeout_ms; nothing was done, try again")
