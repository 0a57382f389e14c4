"""Linearizable reads without a log entry: ReadIndex (Raft thesis 6.4).

The leader records its commit index and probes the voters to confirm that it is still the leader. Once a majority
confirms, every read that arrived before the probe may be served at that index. One probe round serves all reads that
were waiting for it. A follower requests a read index from the leader and waits until it has applied that index. In a
group of three, its request makes the round unnecessary (:mod:`raftkv.consensus.reads.follower_reads`).

On a fast network only one round or request is in flight, because sharing the next one is faster than overlapping them.
On a slower one they overlap (:mod:`raftkv.consensus.pacing`). The answer to one then also counts for those before it,
whose reads are older still. So they end in the order in which they began, which keeps a client's reads in order.

With ``read_lease``, a confirmed round also lets the leader serve reads immediately for a while
(:mod:`raftkv.consensus.reads.lease`). A read that finds the lease half expired is served at once, and also starts the
next round.

Two conditions are easy to miss. A new leader must first commit an entry of its own term, because its commit index may
lag behind what the old leader acknowledged (RedisRaft #19). And the probe must be sent after the read arrived.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Final

from msgspec import Struct

from raftkv.consensus.core import Core
from raftkv.consensus.outcomes import Cause
from raftkv.consensus.pacing import pause_s
from raftkv.consensus.reads.follower_reads import confirms_leader, learn_commit
from raftkv.consensus.reads.lease import Lease
from raftkv.consensus.transport.messages import (
    FollowerReadReply,
    FollowerReadRequest,
    ReadIndexReply,
    ReadIndexRequest,
    ReadProbe,
    ReadProbeAck,
)
from raftkv.errors import RaftKVError

Done = Callable[[int, RaftKVError | None], None]
"""The callback of a read barrier. Called with (the leader's time in ms, None) on success, or with (0, error)."""

WAITING_MAX: Final = 100_000
"""The limit on waiting read barriers per node. Further reads are refused as busy."""
ROUND_BITS: Final = 48
WIDEN_S: Final = 0.005
"""A round first probes only enough peers for a majority. If their replies are this late, it probes all voters."""
JITTER: Final = 0.25
"""The share by which a round trip may exceed the shortest one without being late."""


class _Round(Struct):
    index: int
    reads: list[_PendingRead]
    deadline: float
    started: float = 0.0
    """A time no later than when the round's probes were sent."""
    widened: bool = False
    """Whether all voters were probed, not just enough for a majority."""
    acks: set[str] = set()
    leader: str = ""
    """For a follower's read index request, the leader that it was sent to."""


class _PendingRead(Struct):
    deadline: float
    done: Done
    timeout_cause: Cause = Cause.READ_LATE
    """The error to report if the deadline passes."""
    index: int = 0


class _Confirmed(Struct):
    index: int
    now_ms: int
    reads: list[_PendingRead]


class ReadIndex:
    """Implements read barriers for this node and, on the leader, for its followers."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._waiting: list[_PendingRead] = []
        self._rounds: dict[int, _Round] = {}
        # Start at a random number, so that a reply to a request from before a restart cannot match a new request.
        self._round = core.rng.getrandbits(ROUND_BITS)
        self._probe_order = list(core.peers)
        """The other voters, nearest and most responsive first. A round needs replies from only half of them."""
        self._requests: dict[int, _Round] = {}
        self._sent_at = 0.0
        """When the last round or request began, or was due if its timer fired early."""
        self._paused_until: float | None = None
        """When the pending call of :meth:`resume` is due."""
        self._refusal = ("", 0.0)
        """The last node that replied that it is not the leader, and the time until which it is not asked again."""
        self._confirmed: list[_Confirmed] = []
        self.lease = Lease(core)
        self.rounds_total = 0
        self.has_work = False
        """Whether :meth:`pump` may have something to do: a round has ended, or reads wait for a commit or an apply."""
        self.on_round: Callable[[], None] = lambda: None
        """Called when a round begins to wait for replies. :meth:`tick` should then be called often, until :attr:`idle`."""
        self.on_remote_read: Callable[[str, int], None] = lambda _peer, _commit: None
        """Called when a follower is about to be sent a read index, with the commit index that this tells it, or 0."""
        self.after_input: Callable[[Callable[[], None]], object] = lambda work: work()
        """Runs a function after the reads that have already arrived have asked for their barriers."""
        self.on_pause: Callable[[float], object] = lambda _delay_s: None
        """Arranges one call of :meth:`resume` after the given number of seconds."""
        self.is_alive: Callable[[str], bool] = lambda _peer: True
        """Returns whether a peer has sent something recently."""
        self.supports_follower_reads: Callable[[str], bool] = lambda _peer: False
        """Returns whether a peer is known to understand :class:`FollowerReadRequest`."""

    def barrier(self, done: Done) -> None:
        """Call ``done`` once the local state is safe to read, or with an error within the request timeout. If
        ``has_work`` is set afterwards, the caller must call :meth:`pump`.
        """
        core = self._core
        if core.halted:
            done(0, Cause.READ_STOPPED.error(core.halted))
        elif core.timing.read_lease and self.lease.is_valid:
            core.count("lease_reads")
            if self.lease.needs_renewal and not self._rounds:
                self._start_round()
            self._when_applied(core.committed, core.wall_ms(), done)
        elif len(self._waiting) >= WAITING_MAX:
            done(0, Cause.READS_FULL.error(WAITING_MAX))
        else:
            self._waiting.append(_PendingRead(core.monotonic() + core.timing.request_s, done))
            self._send_waiting()

    def await_applied(self, index: int, done: Callable[[RaftKVError | None], None]) -> None:
        """Call ``done`` once entry ``index`` is applied locally, or with an error within the request timeout."""
        core = self._core
        if core.halted:
            done(Cause.READ_STOPPED.error(core.halted))
        elif core.dispute:
            done(Cause.READ_DISPUTED.error(core.dispute))
        elif len(self._confirmed) >= WAITING_MAX:
            done(Cause.READS_FULL.error(WAITING_MAX))
        else:
            self._when_applied(index, 0, lambda _, error: done(error), Cause.TOKEN_LATE)

    def _when_applied(self, index: int, now_ms: int, done: Done, timeout_cause: Cause = Cause.READ_LATE) -> None:
        core = self._core
        if core.applied >= index and not core.state_invalid:
            done(now_ms, None)
        else:
            waiting = _PendingRead(core.monotonic() + core.timing.request_s, done, timeout_cause, index)
            self._await_apply(_Confirmed(index, now_ms, [waiting]))

    def _await_apply(self, confirmed: _Confirmed) -> None:
        self._confirmed.append(confirmed)
        self.has_work = True

    @property
    def idle(self) -> bool:
        """Whether no read is waiting and no round is in flight."""
        return not (self._waiting or self._rounds or self._requests or self._confirmed)

    # ------------------------------------------------------------ progress
    def pump(self) -> None:
        """Complete the reads whose read index is confirmed and applied, then start a round for the waiting reads."""
        core = self._core
        if core.halted:
            self.fail_all(Cause.READ_STOPPED.error(core.halted))
        if self._confirmed:
            self._finish()
        self.has_work = bool(self._confirmed)
        if self._waiting and not core.peers:
            self._send_waiting()
            self._finish()  # a sole voter confirms a round by itself
        elif self._waiting and self._pause_s() < math.inf:
            self.after_input(self._send_waiting)

    def tick(self) -> None:
        """Fail the reads that have timed out, and repeat the probes that are overdue."""
        if self.idle:
            self._prefer_nearest()
            return
        if not self._core.halted:
            # Expire before the next round starts, or an overdue read could move from round to round without failing.
            self._finish()
            self._expire()
        # A deposed leader must not probe: the probe would carry the new leader's term and look like a second leader.
        if self._rounds and self._core.is_leader:
            self._widen_rounds()
        # Afterwards, because rounds that went to a farther voter would be late too, and keep it at the front.
        self._prefer_nearest()
        self.pump()

    def _send_waiting(self) -> None:
        """Start a round or a request for the waiting reads, now or when the ones in flight allow it."""
        if not self._waiting:
            return
        pause = self._pause_s()
        if not pause:
            self._send()
        elif pause < math.inf and self._paused_until is None:
            self._paused_until = self._core.monotonic() + pause
            self.on_pause(pause)

    def resume(self) -> None:
        """End the pause that :attr:`on_pause` announced."""
        due, self._paused_until = self._paused_until, None
        if due is None or not self._waiting or self._core.halted:
            return
        # Timers are coarser than pauses and may fire early. Waiting for the rest would spin, so the next pause makes up.
        if self._pause_s() < math.inf:
            self._send()
            self._sent_at = max(self._sent_at, due)

    def _pause_s(self) -> float:
        """Return how long the next round or request must wait, as :func:`pause_s` does."""
        core = self._core
        in_flight = len(self._rounds if core.is_leader else self._requests)
        if not in_flight:
            return 0.0
        if core.is_leader:
            round_trip_s = core.quorum_round_trip_s
        else:
            round_trip_s = core.round_trips.get(core.engine.leader_id, 0.0)
            if not (core.is_voter and core.is_majority(1)):
                round_trip_s += core.quorum_round_trip_s  # an estimate of the leader's round
        return pause_s(in_flight, round_trip_s, core.monotonic() - self._sent_at)

    def _send(self) -> None:
        if self._core.is_leader:
            self._start_round()
        else:
            self._request_read_index()

    def _start_round(self) -> None:
        core = self._core
        if core.log.term_at(core.committed) != core.term:
            self.has_work = True  # try again after the next commit
            return
        self._round = number = self._round + 1
        self.rounds_total += 1
        self._sent_at = now = core.monotonic()
        started = self._rounds[number] = _Round(core.committed, self._waiting, now + core.timing.election_max_s, now)
        self._waiting = []
        self._probe(number, self._first_probed())
        self._confirm(number, started)
        if self._rounds:
            self.on_round()

    def _first_probed(self) -> list[str]:
        return self._probe_order[: (len(self._core.peers) + 1) // 2]

    def _prefer_nearest(self) -> None:
        if self._core.is_leader and self._core.round_trips:
            self._probe_order.sort(key=self._distance)

    def _distance(self, peer: str) -> float:
        """Return the round-trip time to ``peer`` in whole milliseconds, so that equally near voters keep their order."""
        seconds = self._core.round_trips.get(peer)
        return int(1000 * seconds) if seconds is not None and self.is_alive(peer) else math.inf

    def _probe(self, number: int, peers: Iterable[str]) -> None:
        probe = ReadProbe(self._core.term, number)
        for peer in peers:
            self._core.wire.send(peer, probe)

    def _widen_rounds(self) -> None:
        """Probe all voters if the replies to a round are :data:`WIDEN_S` late. One probe serves all rounds in flight.

        A probe initially goes to just enough voters to form a majority. Voters that have not replied move to the end of
        the order in which later probes choose their recipients.
        """
        core = self._core
        oldest = next((waiting for waiting in self._rounds.values() if not waiting.widened), None)
        round_trip_s = max([core.round_trips.get(peer, 0.0) for peer in self._first_probed()], default=0.0)
        if oldest is None or core.monotonic() - oldest.started < (1 + JITTER) * round_trip_s + WIDEN_S:
            return
        for waiting in self._rounds.values():
            waiting.widened = True
        slow = [peer for peer in self._probe_order if peer not in oldest.acks]
        self._probe_order = [*(peer for peer in self._probe_order if peer in oldest.acks), *slow[::-1]]
        self._probe(max(self._rounds), core.peers)

    def _request_read_index(self) -> None:
        core = self._core
        leader, now = core.engine.leader_id, core.monotonic()
        refused_by, until = self._refusal
        if not leader or (leader == refused_by and now < until):
            return
        self._round = number = self._round + 1
        self._sent_at = now
        reads, self._waiting = self._waiting, []
        self._requests[number] = _Round(0, reads, now + core.timing.election_max_s, leader=leader)
        is_supported = self.supports_follower_reads(leader)
        core.wire.send(leader, FollowerReadRequest(core.term, number) if is_supported else ReadIndexRequest(number))

    def _confirm(self, number: int, waiting: _Round) -> None:
        if self._core.is_majority(len(waiting.acks)):
            del self._rounds[number]
            if self._core.timing.read_lease:
                self.lease.extend(waiting.started)
            self._await_apply(_Confirmed(waiting.index, self._core.wall_ms(), waiting.reads))
            if self._core.timing.read_lease and self.lease.is_valid:
                self._confirm_by_lease()

    def _confirm_by_lease(self) -> None:
        """Confirm the reads that wait for later rounds, which new reads would otherwise overtake. The rounds go on."""
        reads, self._waiting = [*(read for later in self._rounds.values() for read in later.reads), *self._waiting], []
        for later in self._rounds.values():
            later.reads = []
        if reads:
            self._await_apply(_Confirmed(self._core.committed, self._core.wall_ms(), reads))

    def _finish(self) -> None:
        if self._core.state_invalid:
            return
        applied, pending, self._confirmed = self._core.applied, self._confirmed, []
        ready: list[_Confirmed] = []
        for confirmed in pending:
            (ready if confirmed.index <= applied else self._confirmed).append(confirmed)
        for confirmed in ready:
            for read in confirmed.reads:
                read.done(confirmed.now_ms, None)

    def _expire(self) -> None:
        """Handle timeouts. If a round or request has timed out, queue its reads and all later ones for another.
        Fail the reads that are past their own deadline.
        """
        now = self._core.monotonic()
        for pending in (self._rounds, self._requests):
            if pending and now > next(iter(pending.values())).deadline:
                self._requeue(pending)
        late: list[_PendingRead] = []
        if self._waiting and self._waiting[0].deadline <= now:
            late = [read for read in self._waiting if read.deadline <= now]
            self._waiting = [read for read in self._waiting if read.deadline > now]
        for confirmed in self._confirmed:
            # Confirmed, but this node is not catching up, perhaps because its link from the leader is down.
            if confirmed.reads and confirmed.reads[0].deadline <= now:
                late += [read for read in confirmed.reads if read.deadline <= now]
                confirmed.reads = [read for read in confirmed.reads if read.deadline > now]
        if late:
            self._confirmed = [confirmed for confirmed in self._confirmed if confirmed.reads]
        for read in late:
            paused = self._core.apply_paused
            read.done(0, Cause.READ_PAUSED.error(paused) if paused else read.timeout_cause.error(read.index))

    def _requeue(self, pending: dict[int, _Round]) -> None:
        """Give up the ``pending`` rounds or requests, and put their reads back in the waiting queue. The queue stays
        sorted by deadline, so the timeout check only has to look at the first read.
        """
        if pending:
            self.has_work = True
            self._waiting[:0] = [read for item in pending.values() for read in item.reads]
            self._waiting.sort(key=lambda read: read.deadline)
            pending.clear()

    def fail_all(self, error: RaftKVError) -> None:
        """Fail all waiting reads with ``error``."""
        groups = [self._waiting, *(item.reads for item in (*self._rounds.values(), *self._requests.values()))]
        groups += [confirmed.reads for confirmed in self._confirmed]
        self._waiting, self._confirmed = [], []
        self._rounds.clear()
        self._requests.clear()
        for reads in groups:
            for read in reads:
                read.done(0, error)

    def leadership_changed(self) -> None:
        """Handle a leadership change: end the read lease, and queue the reads of in-flight ReadIndex rounds for a new
        round. A round that began before the change no longer proves leadership.
        """
        self.lease.expire()
        self._requeue(self._rounds)
        self._requeue(self._requests)

    def voters_changed(self) -> None:
        """Handle a change of voters. The ReadIndex rounds in flight probed the old voters, so queue their reads for a
        new round.
        """
        peers = self._core.peers
        self._probe_order = [peer for peer in self._probe_order if peer in peers]
        self._probe_order += [peer for peer in peers if peer not in self._probe_order]
        self.leadership_changed()

    # ------------------------------------------------------------ messages
    def on_probe(self, peer: str, message: ReadProbe) -> bool:
        """Acknowledge a probe from a leader that the caller has validated. Return whether the reply was sent."""
        return self._core.wire.send(peer, ReadProbeAck(message.term, message.round))

    def on_probe_ack(self, peer: str, message: ReadProbeAck) -> None:
        core = self._core
        if message.term == core.term and core.is_leader and peer in core.peers:
            for number in _answered(self._rounds, message.round):
                waiting = self._rounds[number]
                waiting.acks.add(peer)
                self._confirm(number, waiting)

    def on_request(self, peer: str, message: ReadIndexRequest | FollowerReadRequest) -> None:
        """Handle a follower's ReadIndex request: confirm that this node is still the leader, then reply with the read
        index. The reply has index 0 if that fails.
        """
        core = self._core

        def reply(now_ms: int, error: RaftKVError | None) -> None:
            index = 0 if error is not None else core.applied
            self.on_remote_read(peer, index if type(message) is FollowerReadRequest else 0)
            self._reply(peer, message, index, now_ms)

        if type(message) is FollowerReadRequest and confirms_leader(core, peer, message.term):
            core.count("follower_reads")
            self._when_applied(core.committed, core.wall_ms(), reply)
        elif core.is_leader:
            self.barrier(reply)
        else:
            self._reply(peer, message, 0, 0)

    def _reply(self, peer: str, request: ReadIndexRequest | FollowerReadRequest, index: int, now_ms: int) -> None:
        core = self._core
        if type(request) is FollowerReadRequest:
            core.wire.send(peer, FollowerReadReply(request.request, index, core.log.term_at(index) or 0, now_ms))
        else:
            core.wire.send(peer, ReadIndexReply(request.request, index, now_ms))

    def on_reply(self, message: ReadIndexReply | FollowerReadReply) -> None:
        """Handle the leader's read index: the reads now wait until that index is applied locally."""
        core, numbers = self._core, _answered(self._requests, message.request)
        if not numbers:
            return
        if not message.index:
            # The peer is no longer the leader, and this node may not know its successor. Back off to avoid a request
            # storm.
            self._refusal = (self._requests[numbers[-1]].leader, core.monotonic() + core.timing.heartbeat_s)
            self._requeue(self._requests)
            return
        if type(message) is FollowerReadReply:
            learn_commit(core, message)
        for number in numbers:
            self._await_apply(_Confirmed(message.index, message.now_ms, self._requests.pop(number).reads))


def _answered(pending: dict[int, _Round], number: int) -> list[int]:
    """Return the numbers of the ``pending`` rounds or requests for which a reply to ``number`` counts, oldest first."""
    return [earlier for earlier in pending if earlier <= number] if number in pending else []
