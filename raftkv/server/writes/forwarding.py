"""Routes this node's writes to the leader: to the local proposer if this node leads, otherwise over the network.

A write is held here while no leader can be reached. If that lasts until its deadline, it was definitely not applied.
From cluster version 4 on, forwarded writes are sent in numbered batches that the state machine deduplicates, so they
can be resent after a failover (:mod:`raftkv.server.writes.forward_session`). A write without that deduplication is
resent only if the leader reports that it had no effect. If the link to the leader breaks, the outcome of such a write
is unknown.

Commands of one connection take effect in the order in which they were sent, even when leadership moves to or from this
node. Each response carries the number of its request, so that no client gets another request's reply (as in RedisRaft
issue 26).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftkv.config import Settings
from raftkv.consensus.node import RaftNode
from raftkv.consensus.transport.messages import ENTRY_BYTES_MAX
from raftkv.errors import BusyError, NoLeaderError, ProtocolError, RaftKVError, UnknownOutcomeError
from raftkv.machine.batch import FORWARDABLE
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_commands
from raftkv.server.client_state import Accounting, PendingRequest
from raftkv.server.runtime import Component, GroupEvents
from raftkv.server.telemetry import Metrics
from raftkv.server.writes.cluster_version import Held
from raftkv.server.writes.forward_protocol import (
    GRACE_S,
    Message,
    Response,
    decode_message,
    deliver,
    encode_message,
    request_message,
)
from raftkv.server.writes.forward_receiver import REPLY_BYTES_MAX, ForwardReceiver
from raftkv.server.writes.forward_session import ForwardSession, no_leader_in_time
from raftkv.server.writes.proposer import ENTRY_COMMANDS_MAX, Proposer, joins_previous, too_large
from raftkv.server.writes.screening import screen_cold_values
from raftkv.server.writes.script_window import ScriptWindow
from raftkv.util.clock import Clock
from raftkv.versions import FORWARDING_SESSIONS

HELD_MAX: Final = 100_000
"""Maximum requests waiting for a leader at one node. Further requests fail as busy."""
NUMBER_DIGITS: Final = 15
"""The number of hex digits of the boot id from which the forwarding session's id and the first request's number are
derived. They fill 60 of 64 bits.
"""
BATCH_BYTES: Final = 64 * 1024
"""The maximum size of a forwarded batch. The leader cannot split a batch, so this is no larger than the lowest
``max_batch_bytes``. A larger request is sent alone.
"""


@dataclass(slots=True)
class _Sent:
    """A forwarded request that was sent outside a :class:`ForwardSession`, and so cannot be resent safely unless the
    leader rejects it.
    """

    request: PendingRequest
    peer: str
    started: float
    deadline: float
    until: float
    """The deadline for finding another leader if this one rejects the request."""


class Forwarder(Component):
    """Routes this node's writes, and dispatches the forwarding messages of other nodes."""

    def __init__(
        self,
        raft: RaftNode,
        machine: StateMachine,
        proposer: Proposer,
        clock: Clock,
        metrics: Metrics,
        call_soon: Callable[[Callable[[], None]], object],
        *,
        request_s: float,
        account: Accounting,
        forwardable: Callable[[str, Held], Held] = lambda _leader, held: held,
        request_bytes_max: int = REPLY_BYTES_MAX,
        window_bytes: float = math.inf,
        unsent_bytes: Callable[[str], int] = lambda _peer: 0,
    ) -> None:
        """``forwardable`` filters the queued requests before they are forwarded. It fails those that the leader must
        not receive because it runs an older release. ``request_bytes_max`` is the memory that this node can spare
        for the replies to one request of a peer. Writes are held while ``window_bytes`` are on their way to the leader.
        """
        self._raft = raft
        self._request_bytes_max = request_bytes_max
        self._window_bytes = window_bytes
        self._machine = machine
        self._proposer = proposer
        self._clock = clock
        self._metrics = metrics
        self._call_soon = call_soon
        self.request_s = request_s
        self._account = account
        origin = int(raft.me.boot_id[:NUMBER_DIGITS], 16)
        self._number = origin + 1
        """The number of the next request. It starts at random, so responses to an earlier incarnation match nothing."""
        self._outbox: list[PendingRequest] = []
        self._returned: list[PendingRequest] = []
        """Requests that the local proposer has returned in this event loop iteration."""
        self._held: Held = deque()
        self._held_bytes = 0
        """The size of the held requests. After a failure or a change of leader, the next :meth:`step` corrects it."""
        self._sent: dict[int, _Sent] = {}
        self._session = ForwardSession(
            origin, machine.origins, self._send, call_soon, account, self._batch_finished, machine.runner
        )
        self._receiver = ForwardReceiver(
            raft.replica.core, machine, proposer, self._send, call_soon, lambda peer: window_bytes - unsent_bytes(peer)
        )
        self._forwardable = forwardable
        self.scripts = ScriptWindow(self._screen, clock.monotonic, lambda: self.request_s)

    def attach(self, events: GroupEvents) -> None:
        events.link_changed.subscribe(self.on_link)
        events.leader_changed.subscribe(self._on_leader_change)
        events.messages.register_default(self.on_message)  # its messages are MessagePack arrays, without a prefix

    def apply_settings(self, settings: Settings) -> None:
        self.request_s = settings.request_timeout_ms / 1000
        allowed = max(self._request_bytes_max, settings.client_output_buffer_limit)
        self._receiver.reply_bytes_max = min(allowed, REPLY_BYTES_MAX)

    # ------------------------------------------------------------ queueing
    def submit(self, request: PendingRequest) -> None:
        """Send a write to the leader, whichever node that is."""
        if self.scripts.size:
            self.scripts.submit(request)
        else:
            self._screen(request)

    def _screen(self, request: PendingRequest) -> None:
        if self._machine.spills:
            for kept in screen_cold_values(request, self._machine, self._machine.cluster_version):
                self._route(kept)
        else:
            self._route(request)

    def pending_bytes(self) -> int:
        """Return the size of this node's writes that wait to be proposed, or for the leader's response."""
        return self._held_bytes + self._session.pending_bytes + self._proposer.own_waiting_bytes

    def waiting(self) -> list[PendingRequest]:
        """Return the writes that have been neither proposed nor forwarded."""
        held = [request for request, _ in self._held]
        return [*self.scripts.waiting(), *self._outbox, *self._returned, *held, *self._proposer.waiting()]

    def before_entry(self, submit: Callable[[], None]) -> None:
        """Call ``submit`` as late as is possible without delaying the writes that it submits."""
        if self._raft.is_leader:
            self._proposer.before_entry(submit)
        else:
            self._call_soon(submit)

    def _route(self, request: PendingRequest) -> None:
        if not (self._outbox or self._returned):
            if self._raft.is_leader and not (self._held or self._session.pending):
                self._proposer.add(request)
                return
            self._call_soon(self._flush)
        self._outbox += _sendable(request)

    def take_back(self, requests: Sequence[PendingRequest]) -> None:
        """Queue write requests for another attempt, after this node could not propose them because it is not the
        leader.

        A request that another node forwarded here fails instead, so that the sender retries it.
        """
        was_scheduled = bool(self._outbox or self._returned)
        # Also take the requests still queued in the proposer, so that they cannot overtake ``requests``.
        for request in (*requests, *self._proposer.take_back()):
            if request.is_remote and self._raft.is_leader and (refusal := self._raft.refusal()) is not None:
                request.fail(BusyError(f"the leader refuses writes: {refusal.message}"))  # resending would hide why
            elif request.is_remote:
                request.fail(NoLeaderError("this node is not the leader; nothing was done"))  # its origin node retries
            else:
                self._returned += _sendable(request)
        if self._returned and not was_scheduled:
            self._call_soon(self._flush)

    def _flush(self) -> None:
        until = self._clock.monotonic() + self.request_s
        if self._returned:
            self._requeue(self._returned, until)
            self._returned = []
        requests, self._outbox = self._outbox, []
        for request in requests:
            if request.raw is None:
                request.raw = encode_commands(request.commands)
            if len(request.raw) > ENTRY_BYTES_MAX:
                request.fail(too_large(len(request.raw)))
            elif len(self._held) >= HELD_MAX:
                request.fail(_too_many_held())
            else:
                self._held.append((request, until))
                self._held_bytes += len(request.raw)
        self.retry()

    def _requeue(self, requests: Sequence[PendingRequest], until: float) -> None:
        """Queue requests for another attempt after the leader rejected them, keeping each client connection's requests
        in order.

        A request fails instead if a later request from the same connection is already in flight or done, because a
        retry would reorder the two.
        """
        waiting = {*requests, *self._outbox, *self._returned, *(held for held, _ in self._held)}
        kept: list[tuple[PendingRequest, float]] = []
        failed: list[tuple[PendingRequest, RaftKVError]] = []
        for request in requests:
            if len(self._held) + len(kept) >= HELD_MAX:
                failed.append((request, _too_many_held()))
            elif waiting.issuperset(request.successors()):
                kept.append((request, until))
            else:
                error = NoLeaderError("the leader changed, and a retry would reorder this connection's commands")
                failed.append((request, error))
        # Rejections arrive in any order, so restore each connection's order: an earlier request has more requests
        # waiting behind it.
        self._held = deque(sorted((*kept, *self._held), key=lambda item: -sum(1 for _ in item[0].successors())))
        for request, failure in failed:
            request.fail(failure)

    # ------------------------------------------------------------ sending
    def retry(self) -> None:
        """Send the writes that are waiting for a leader, if a leader is now reachable. Called when a leader is found,
        and periodically.
        """
        if not self._raft.is_leader:
            self.take_back(())  # the change of leader may not be reported yet, and those requests must go first
        if self._returned or not (self._held or self._session.pending):
            return
        refusal = self._raft.refusal()
        if refusal is not None:  # this node expects no leader, so its clients should try another node
            held, self._held = self._held, deque()
            for request, _ in held:
                request.fail(refusal)
            return
        leader = self._reachable_leader()
        if not leader:
            return
        self._session.route(leader, self._raft.replica.core.term)
        if leader == self._raft.me.node_id:
            if not self._session.has_unapplied:
                held, self._held = self._held, deque()
                for request, _ in held:
                    self._proposer.add(request)
        elif self._raft.replica.pending:
            # Entries from this node's time as leader are still undecided. Their requests may come back for a retry and
            # must then go first, so forward only requests that follow no other on their connection.
            behind = [item for item in self._held if not item[0].is_first]
            self._held = deque(item for item in self._held if item[0].is_first)
            self._forward(leader)
            self._held.extend(behind)
        else:
            self._forward(leader)

    def _reachable_leader(self) -> str:
        raft = self._raft
        if raft.is_leader:
            return "" if raft.replica.transfer.target else raft.me.node_id
        leader = raft.leader_id
        return leader if leader and leader != raft.me.node_id and raft.links.both_ways(leader) else ""

    def _forward(self, leader: str) -> None:
        """Forward the queued writes to ``leader`` in batches. Writes that cannot be sent now stay queued."""
        self._held = self._forwardable(leader, self._held)
        now = self._clock.monotonic()
        deadline = now + self.request_s + GRACE_S
        # The version appears to fall while this node replays its log from an older snapshot.
        has_session = self._machine.cluster_version in FORWARDING_SESSIONS or bool(self._session.pending)
        if not has_session:  # only in a session can this node make up for a response that is too large to send
            self._held = deque((part, until) for request, until in self._held for part in request.split())
        while self._held and self._session.has_room and self._session.pending_bytes < self._window_bytes:
            in_session = has_session and _is_forwardable(self._held[0][0])
            batch, commands = self._take(has_session=has_session)
            requests = [request for request, _ in batch]
            if in_session:
                if requests := self._proposer.fence(requests):
                    self._session.add(self._number, requests, now, deadline)
            elif self._send(leader, request_message(self._number, requests, self._raft.replica.core.term)):
                for number, (request, until) in enumerate(batch, self._number):
                    self._sent[number] = _Sent(request, leader, now, deadline, until)
            else:
                self._held.extendleft(reversed(batch))
                return
            self._number += len(requests)
            self._metrics.commands_forwarded += commands

    def _take(self, *, has_session: bool) -> tuple[list[tuple[PendingRequest, float]], int]:
        """Take the next batch of requests to forward from the queue, and return it with its number of commands.

        If ``has_session``, a request that cannot travel in a :class:`ForwardSession` forms a batch of its own.
        """
        held = self._held
        batch: list[tuple[PendingRequest, float]] = []
        size = commands = 0
        while held:
            request = held[0][0]
            size += len(request.raw or b"")
            alone = has_session and request.group is not None and not _is_forwardable(request)
            is_full = size > BATCH_BYTES or commands >= ENTRY_COMMANDS_MAX
            if batch and (alone or (is_full and not joins_previous(request, size, self._machine))):
                break
            batch.append(held.popleft())
            commands += request.count
            self._held_bytes -= len(request.raw or b"")
            if alone:
                break
        return batch, commands

    def _send(self, peer: str, message: Message) -> bool:
        data = encode_message(message)
        if peer == self._raft.me.node_id:  # it was elected while batches of its session were pending
            self._call_soon(partial(self.on_message, peer, data))
            return True
        return self._raft.send_application(peer, data, answers=not message.numbers)

    # ------------------------------------------------------------ events
    def _on_leader_change(self, leader: str) -> None:
        if leader != self._raft.me.node_id:
            self.take_back(())
        self._call_soon(self.retry)

    def _batch_finished(self) -> None:
        if self._held and (not self._session.pending or self._window_bytes < self.pending_bytes()):
            self.retry()

    def on_link(self, peer: str, up: bool) -> None:
        """Handle a link coming up, or breaking in either direction, which may have lost requests and responses."""
        if up:
            self.retry()
            return
        self._session.link_broke(peer)
        for number in [number for number, sent in self._sent.items() if sent.peer == peer]:
            lost = self._sent.pop(number)
            lost.request.fail(UnknownOutcomeError("the link to the leader broke; the command may have been applied"))

    def step(self) -> None:
        """Fail the writes that have timed out, and look for a leader for the others."""
        self.scripts.step()
        self._held_bytes = sum([len(request.raw or b"") for request, _ in self._held])
        if not (self._sent or self._held or self._session.pending):
            return
        now, raft = self._clock.monotonic(), self._raft
        self._expire_sent(now)
        if self._session.pending:
            stranded = bool(raft.replica.core.halted) and not self._reachable_leader()
            self._session.expire(now, raft.refusal(), stranded=stranded, paused=raft.replica.core.apply_paused)
        late = [request for request, until in self._held if until <= now]
        if late:
            self._held = deque(item for item in self._held if item[1] > now)
            for request in late:
                request.fail(no_leader_in_time())
        self.retry()

    def _expire_sent(self, now: float) -> None:
        """Fail overdue forwarded requests with an "unknown outcome" error. This covers only requests that cannot be
        resent safely, because they were sent without the deduplication of a :class:`ForwardSession`.

        A request also fails before its deadline if it was sent to a leader that has since been replaced and is
        unreachable.
        """
        leader = self._raft.leader_id
        gone = {sent.peer for sent in self._sent.values() if leader not in {"", sent.peer}}
        silent = {peer for peer in gone if not self._raft.is_alive(peer)}
        for number in [number for number, sent in self._sent.items() if sent.deadline <= now or sent.peer in silent]:
            late = self._sent.pop(number)
            why = "was replaced and does not respond" if late.peer in silent else "did not answer in time"
            late.request.fail(UnknownOutcomeError(f"the leader {why}; the command may have been applied"))

    def on_message(self, peer: str, data: bytes) -> None:
        """Handle a forwarding message from ``peer``.

        Raises ProtocolError if it is malformed, in which case none of its requests is proposed.
        """
        message = decode_message(data)
        for rejection in message.rejections:
            self._session.on_rejection(rejection)
        if message.responses:
            self._on_responses(message.responses)
        if message.numbers:
            self._receiver.serve(peer, message, accepts_batches=self._machine.cluster_version in FORWARDING_SESSIONS)

    def _on_responses(self, responses: Sequence[Response]) -> None:
        refused: list[_Sent] = []
        mismatched: list[int] = []
        for response in responses:
            sent = self._sent.pop(response.number, None)
            if sent is None:
                if not self._session.on_response(response):
                    mismatched.append(response.number)
            elif response.error is not None and response.error[2] and response.error[0] == NoLeaderError.code:
                refused.append(sent)
            elif not deliver(sent.request, response):
                mismatched.append(response.number)
            elif sent.request.group is None:
                self._account.record_requests([sent.request], sent.started)
        if refused:
            self._requeue([sent.request for sent in refused], refused[0].until)
        if mismatched:
            msg = f"forwarding message has a response of the wrong form for the requests {mismatched}"
            raise ProtocolError(msg)


def _sendable(request: PendingRequest) -> Iterable[PendingRequest]:
    """Split a session batch, because a forwarded request is one group of commands."""
    return (request,) if request.group is None else request.split()


def _is_forwardable(request: PendingRequest) -> bool:
    return request.group is None or request.group.kind in FORWARDABLE


def _too_many_held() -> BusyError:
    return BusyError(f"{HELD_MAX} writes are already waiting for a leader at this node; nothing was done, try again")
