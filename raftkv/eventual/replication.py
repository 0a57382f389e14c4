"""The sans-I/O replication protocol of eventual databases: operation streaming, full sync and anti-entropy.

When a link comes up, each side sends the version vectors of its stripes (``hello``). The peer then sends the missing
operations from its backlog, in the order in which it applied them, which preserves causality. If the backlog does not
reach back far enough, or too many operations are missing, it sends the full state of the stripe instead. Operations from
other nodes are relayed too, so two nodes that are partitioned from each other converge through a third.

When a link is idle, the two sides compare stripe digests, one stripe at a time. If a stripe differs, both send its full
state.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

import msgspec

from raftkv.errors import BusyError, ProtocolError
from raftkv.eventual.backlog import ReplicationBacklog
from raftkv.eventual.backpressure import WAIT_S
from raftkv.eventual.chunks import CHUNK_MARK, CHUNKED, Chunk, StripeTransfer
from raftkv.eventual.disk_format import CHUNKED_SNAPSHOTS
from raftkv.eventual.key_logs import History, extract
from raftkv.eventual.merging import StripeMerge, stage
from raftkv.eventual.messages import DigestProbe, Message, decode_message
from raftkv.eventual.operations import EncodedOperation, Operation, decode_operation, encode
from raftkv.eventual.peers import RESTORE_FIRST_S, RESTORE_LAST_S, Counters, Limits, Peer
from raftkv.eventual.retention import Retention
from raftkv.eventual.states import STRIPE_MARK, StripeState, merge_stripe_state, state_of
from raftkv.eventual.store import Store
from raftkv.eventual.stripes import STRIPES
from raftkv.eventual.timestamps import VersionVector, advance_vector, covers, dominates, join_vector, ms_of, replica_of

__all__ = ["EventualReplicator", "Limits"]

MESSAGE_BYTES: Final = 1024 * 1024
"""The size at which no more operations are added to a message."""
BACKLOG_FACTOR: Final = 4
"""The backlog keeps this multiple of ``drain_threshold`` operations even after sending them, because links break."""
AWAITS_HELLO: Final = -1
"""A value for the last received message number that makes every message except a hello out of sequence."""
WINDOW: Final = 16
"""The maximum number of unacknowledged messages to one member."""
RETRY_S: Final = 0.02
"""The delay before retrying a message that the link refused because its buffer was full."""
ACK_TIMEOUT_S: Final = 5.0
"""After this long without an acknowledgement, the session restarts with a hello."""
RIVAL_BYTES: Final = 4 * 1024 * 1024
"""Once this much of a stripe is staged, other members wait with their full sync of that stripe."""
HOLD_BACK_S: Final = 1.0
"""How long a member may take to get the changes of a merged stripe from other peers before this node sends the stripe."""
STRIPE_RETRY_S: Final = 10.0
"""How long a stripe waits after its full sync has failed."""
STUCK_S: Final = 1.0
"""A refused send counts as an error only after this long without progress. Until then the link is merely busy."""
HEARTBEAT_S: Final = 0.2
"""The heartbeat interval of an idle link. Heartbeats carry the clocks that expiry and tombstone collection wait for."""
APPLY_BUDGET: Final = 50
"""The number of keys or elements that received operations may touch before clients are served again. Operations that
the C fast path handles (duplicates, and plain strings without a TTL) do not count.
"""
DUPLICATE_COST: Final = 1 / 6
"""What an operation that was applied before counts against :data:`APPLY_BUDGET`. It is only decoded."""
CREDIT_MAX: Final = 800
"""The most extra work on remote changes that one step may do because of local writes.

Each local write raises the step's work limit. Otherwise busy clients would starve the work on remote changes.
"""


class EventualReplicator:
    """Replicates one node's eventual databases to and from its peers.

    ``send`` passes bytes to a member and returns whether the link accepted them. ``journal`` appends records to the
    local log.
    """

    def __init__(
        self, store: Store, send: Callable[[str, bytes], bool], journal: Callable[[list[bytes]], None], limits: Limits
    ) -> None:
        self.store = store
        self.limits = limits
        self.backlog = ReplicationBacklog()
        self.backlog.set_capacity(BACKLOG_FACTOR * limits.drain_threshold, store.seen)
        self.peers: dict[str, Peer] = {}
        self.counters = Counters()
        self.on_received: Callable[[], None] = lambda: None
        """Called after remote changes were applied, either when their message arrived or later, if it had to
        be queued.
        """
        self.history: Callable[[], History] | None = None
        """Returns what is logged now. Reading that raises BusyError once a snapshot has replaced it."""
        self._retry_at_s = [0.0] * STRIPES
        self._send = send
        self._journal = journal
        self.retention = Retention(store, limits.retained_bytes, limits.grace_s, limits.away_s)
        self._replicas: dict[bytes, str] = {}
        """The member behind each replica ID that has greeted this node."""
        self._merge: StripeMerge | None = None
        self._inbox: deque[tuple[str, Peer, Message]] = deque()
        """Messages that wait for a merge to finish. They are unacknowledged, so the senders' windows bound
        the queue.
        """
        self.is_within_message = False
        """Whether only the first operations of a received message have been applied."""
        for sender in sorted(store.staged):  # transfers that a crash interrupted
            self._abandon_transfer(sender)
        self._applied = 0.0
        """The keys and elements that received operations have touched since the last step, less an allowance per local
        write.
        """
        self._credit = 0
        self._written: int | None = None
        """The number of local operations since the last expiry step, or None if that step left no keys due."""
        self._waiting_since: float | None = None
        self._asked_at = 0
        """The backlog's head when :meth:`must_wait` last asked for acknowledgements."""

    # ------------------------------------------------------------ local changes
    def publish(self, records: list[EncodedOperation]) -> None:
        """Log operations that were produced on this node, and queue them for replication."""
        if self._merge is not None:
            self._merge.record_local(records)
        # Each peer may write as much as this node, and most operations arrive twice.
        self._credit += 2 * len(self.peers) * len(records)
        if self._written is not None:
            self._written += len(records)
        self.backlog.add(records)
        self._journal([raw for _, _, raw in records])
        for peer in self.peers.values():
            peer.credit.operations -= len(records)

    def adopt(self, raws: list[bytes]) -> None:
        """Apply and log operations that each member gets from the Raft log, and relay them to those that do not."""
        while self._merge is not None:
            self._continue_merge()
        operations = zip(map(_operation, raws), raws, strict=True)
        if records := [(item.target_stripe, item.stamp, raw) for item, raw in operations if self.store.receive(item)]:
            self.backlog.add(records)
            self._journal([raw for _, _, raw in records])

    def must_wait(self, now: float) -> bool:
        """Return whether clients' writes must wait for a slower peer. If so, ask again after the next :meth:`step`."""
        head, limit = self.backlog.head, min(self.limits.drain_threshold, self.backlog.room // BACKLOG_FACTOR)
        is_spent = False
        for peer in self.peers.values():
            if peer.known is None or peer.full_sync or not peer.acked_position:
                peer.credit.operations = 0.0  # it acknowledges no position yet
                continue
            peer.ack_requested |= 2 * (head - peer.acked_position) > limit and head > self._asked_at
            is_spent |= peer.credit.is_spent(peer.acked_position, head, limit, len(self.peers), now)
        self._asked_at, since = head, now if self._waiting_since is None else self._waiting_since
        if is_spent and now - since < WAIT_S:
            self._waiting_since = since
            return True
        self._waiting_since = None
        self.counters.throttled_s += now - since
        return False

    def set_members(self, members: Iterable[str], now: float) -> None:
        """Set the names of the peers, and drop the state of any peer that has left."""
        names = set(members)
        self.backlog.set_capacity(BACKLOG_FACTOR * self.limits.drain_threshold if names else 0, self.store.seen)
        for name in self.peers.keys() - names:
            self._abandon_transfer(self.peers[name].replica)
        self.peers = {name: self.peers.get(name) or Peer() for name in sorted(names)}
        self.retention.set_members(self.peers, now)

    # ------------------------------------------------------------ links
    def link(self, name: str, up: bool, now: float) -> None:
        """Handle the link to a peer coming up or going down."""
        peer = self.peers.get(name)
        if peer is not None:
            self._abandon_transfer(peer.replica)
            if up or peer.up:
                self.retention.note_contact(name)
            self.peers[name] = fresh = Peer(up=up, passed=peer.passed, clock_ms=peer.clock_ms)
            if up:
                self._send_hello(name, fresh, now, greet=True)

    def _send_hello(self, name: str, peer: Peer, now: float, *, greet: bool) -> None:
        vectors = {stripe: list(vector.values()) for stripe, vector in enumerate(self.store.seen) if vector}
        peer.sent = peer.acked = 0
        peer.in_flight.clear()
        self._send_message(name, peer, Message(0, 0, vectors, greet, replica=self.store.clock.replica), now)

    def _send_message(self, name: str, peer: Peer, message: Message, now: float) -> bool:
        message.number, message.ack = peer.sent + 1, peer.received
        message.merging = message.merging or any(waiting is peer for _, waiting, _ in self._inbox)
        if not self._send(name, encode(message)):
            peer.errors += now - peer.last_progress_s > STUCK_S
            peer.not_before = now + max(self.limits.drain_delay_s, RETRY_S)
            if peer.errors >= self.limits.drain_errors:
                peer.errors, peer.known, peer.not_before = 0, None, now + ACK_TIMEOUT_S
            return False
        if peer.sent == peer.acked:
            peer.last_progress_s = now
        peer.sent += 1
        peer.errors = 0
        peer.last_send_s = now
        peer.ack_sent = peer.received
        return True

    # ------------------------------------------------------------ receiving
    def receive(self, name: str, data: bytes, now: float) -> None:
        """Handle a message from a peer. Raise ProtocolError if it cannot be decoded."""
        message = decode_message(data)
        peer = self.peers.get(name)
        if peer is None or not peer.up:
            return
        peer.credit.heard_s = now
        if message.merging:
            peer.credit.progress_s = now
        if self._applying:
            self._inbox.append((name, peer, message))
        else:
            self._handle(name, peer, message, now)
            self.on_received()

    def _handle(self, name: str, peer: Peer, message: Message, now: float) -> None:
        if message.hello is not None:
            self._on_hello(name, peer, message, now)
        elif message.number != peer.received + 1:
            return  # sent before a hello that is still in flight
        peer.received = message.number
        if message.merging:
            peer.last_progress_s = now
        if message.head:  # the sender has no stripe left to send, so an unfinished transfer was cancelled
            self._abandon_transfer(peer.replica)
        if message.ack > peer.acked:
            peer.acked, peer.last_progress_s = message.ack, now
            while peer.in_flight and peer.in_flight[0][0] <= message.ack:
                peer.acked_position = peer.in_flight.popleft()[1]
        if not self._apply_and_log(peer, message, now) or peer.known is None:
            return
        if message.operations:  # the rest follows in the next step
            peer.received -= 1
            self._inbox.appendleft((name, peer, message))
            self.is_within_message = True
            return
        for stripe, stamps in message.stripes.items():
            join_vector(peer.known[stripe], stamps)
        peer.vectors_to_send.update(message.wanted_vectors)
        peer.head = max(peer.head, message.head)
        if message.clock_ms:
            peer.clock_ms, peer.passed = max(peer.clock_ms, message.clock_ms), max(peer.passed, message.passed)
            if self.retention.note_caught_up(name, message.clock_ms, message.absent, now) == "abandoned":
                self._force_full_sync(now)
            self._resolve_lifetimes()  # before clients read what has arrived
        peer.full_sync |= {stripe: None for stripe in message.wanted_stripes if stripe not in self.store.withheld}
        if message.probe is not None:
            self._compare(name, peer, message.probe, now)
        if message.ack_now or peer.received - peer.ack_sent >= WINDOW // 4:
            self._send_message(name, peer, Message(0, 0), now)

    def _on_hello(self, name: str, peer: Peer, message: Message, now: float) -> None:
        hello = message.hello or {}
        self._replicas[message.replica] = name
        peer.known = [{replica_of(stamp): stamp for stamp in hello.get(stripe, ())} for stripe in range(STRIPES)]
        peer.full_sync, peer.transfer = self._stripes_below_floor(peer.known), None
        self._abandon_transfer(peer.replica)
        lacks = self._missing_positions(peer.known)
        peer.next_position, peer.catch_up_until = next(lacks, self.backlog.head), self.backlog.head
        if next(islice(lacks, self.limits.drain_threshold - 1, None), None) is not None:
            self._switch_to_full_sync(peer)
        peer.acked, peer.last_progress_s = peer.sent, now
        self.counters.drains += 1
        if message.wants_hello:
            self._send_hello(name, peer, now, greet=False)

    def _apply_and_log(self, peer: Peer, message: Message, now: float) -> bool:
        """Apply the operations and full-sync data in a peer's message, and write them to the local log. Return False if
        replication with the peer must restart.
        """
        raws: list[bytes] = []
        try:
            self._apply_message(peer, message, now, raws)
        except Exception:
            self._restart_session(peer, now)  # later messages depend on the unapplied rest of this one
            raise
        finally:
            if raws:
                self._journal(raws)
        return peer.up and peer.known is not None

    def _apply_message(self, peer: Peer, message: Message, now: float, raws: list[bytes]) -> None:
        """Apply a message's operations and full-sync data, and append the records that must be logged to ``raws``.

        Operations beyond this step's work limit stay in ``message.operations`` for a later step.
        """
        store = self.store
        latest = store.clock.wall_ms() + self.limits.skew_ms
        operations, at = message.operations, 0
        while at < len(operations):
            at, records = store.receive_strings(operations, at, peer.known, latest)
            if records:
                raws += [raw for _, _, raw in records]
                self.backlog.add(records)
            if at == len(operations) or self._applied >= APPLY_BUDGET:
                break
            raw = operations[at]
            at += 1
            operation = _operation(raw)
            if ms_of(operation.stamp) > latest:
                self.counters.ahead += 1
                self._restart_session(peer, now)
                break
            if operation.missing_dependency(store.seen[operation.target_stripe]) is not None:
                self._restart_session(peer, now)
                break
            cost = store.cost(operation)
            is_new = store.receive(operation)
            self._applied += cost if is_new else DUPLICATE_COST
            if is_new:
                raws.append(raw)
                self.backlog.add([(operation.target_stripe, operation.stamp, raw)])
            if peer.known is not None:
                advance_vector(peer.known[operation.target_stripe], operation.stamp)
        message.operations = operations[at:]  # states and chunks come in messages without operations
        for state in message.states:
            self.merge_state(state)
            self._announce_floor(state.stripe, now, peer)
            raws.append(STRIPE_MARK + encode(state))
            if peer.known is not None:
                join_vector(peer.known[state.stripe], state.vector)
        if message.chunk is not None:
            self._receive_chunk(peer, message.chunk, now, raws)

    def _receive_chunk(self, peer: Peer, chunk: Chunk, now: float, raws: list[bytes]) -> None:
        store, before = self.store, dict(self.store.seen[chunk.stripe])
        store.format = max(store.format, CHUNKED_SNAPSHOTS if chunk.logs else CHUNKED)
        peer.replica, peer.last_chunk_s = chunk.sender, now
        if any(self._is_rival(other, chunk, now) for other in self.peers.values()):
            self._abandon_transfer(chunk.sender)
            self._restart_session(peer, now)
            return
        try:
            self._merge = stage(store, chunk, self.limits.chunk_cells)
        except ValueError:  # a hello has discarded the transfer here
            self._restart_session(peer, now)
            return
        raws.append(CHUNK_MARK + encode(chunk))
        if chunk.vector is not None:
            if store.seen[chunk.stripe] != before:
                join_vector(self.backlog.floor[chunk.stripe], chunk.vector)
            self._announce_floor(chunk.stripe, now, peer)
            if peer.known is not None:
                join_vector(peer.known[chunk.stripe], chunk.vector)
            self._continue_merge()

    def _abandon_transfer(self, sender: bytes) -> None:
        """Drop the chunks of an unfinished transfer. The log gets the start of an empty one, so that a replay drops them too."""
        if chunks := self.store.staged.pop(sender, None):
            self._journal([CHUNK_MARK + encode(Chunk(sender, 0, chunks[0].stripe, [], [], []))])

    def _is_rival(self, other: Peer, chunk: Chunk, now: float) -> bool:
        """Return whether ``chunk`` must give way to a large transfer of the same stripe from ``other``.

        Staging both would take twice the stripe's memory. The lower replica ID wins on every member, because giving way
        restarts a session in both directions, and members could otherwise interrupt each other forever.
        """
        staged = self.store.staged.get(other.replica)
        if not staged or other.replica >= chunk.sender or now - other.last_chunk_s > ACK_TIMEOUT_S:
            return False
        return staged[0].stripe == chunk.stripe and sum(len(row) for item in staged for row in item.rows) > RIVAL_BYTES

    def _continue_merge(self) -> None:
        merge, self._merge = self._merge, None
        if merge is not None and merge.step():
            self._merge = merge

    def _process_inbox(self, now: float) -> None:
        """Run one step of merging a full sync. If no merge is left running, handle the messages queued meanwhile."""
        for peer in self.peers.values():
            # Do not time the peer out: its acknowledgements may be waiting in the inbox.
            peer.last_progress_s = now
        self._continue_merge()
        while self._merge is None and self._inbox:
            name, peer, message = self._inbox.popleft()
            resumed, self.is_within_message = self.is_within_message, False
            if self.peers.get(name) is peer:
                self._handle(name, peer, message, now)
                # A step ends with a resumed message, or `on_received` might never run between two messages.
                if resumed or message.chunk is not None or self._applied >= APPLY_BUDGET:
                    return

    def _announce_floor(self, stripe: int, now: float, source: Peer | None = None) -> None:
        """Notify peers that a stripe has changes that are not in the replication backlog and so cannot be streamed. This
        happens after merging a full sync, for example.

        Streaming of the stripe is paused for each peer that lacks those changes. ``source`` is the peer that sent the
        changes.
        """
        self.backlog.mark(stripe)
        for other in self.peers.values():
            if other.transfer is not None and other.transfer.stripe == stripe:
                # Restart the transfer. It sends later changes as operations, and this change has none.
                other.transfer = None
            if other is source:
                continue
            if other.known is not None and not dominates(other.known[stripe], self.backlog.floor[stripe]):
                other.held_back.setdefault(stripe, now + HOLD_BACK_S)
            other.vectors_to_send.add(stripe)

    def _force_full_sync(self, now: float) -> None:
        """Make every peer run a full sync from this node. To trigger that, advance each stripe's version vector without
        creating an operation that could be streamed.

        This is needed when a long-absent member returns after this node has dropped the tombstones of deleted counters.
        Other peers may have applied the returning member's increments to those counters. The full sync removes those
        increments from the peers too.
        """
        for stripe, seen in enumerate(self.store.seen):
            if seen:
                stamp = self.store.clock.next()
                advance_vector(seen, stamp)
                advance_vector(self.backlog.floor[stripe], stamp)
                self._announce_floor(stripe, now)

    def merge_state(self, state: StripeState) -> None:
        """Merge a peer's full state of a stripe.

        The merged changes are not in the backlog, so record in ``backlog.floor`` that they cannot be streamed to other
        peers.
        """
        vector = {replica_of(stamp): stamp for stamp in state.vector}
        if not dominates(self.store.seen[state.stripe], vector):
            join_vector(self.backlog.floor[state.stripe], state.vector)
        merge_stripe_state(self.store, state)

    def _restart_session(self, peer: Peer, now: float) -> None:
        """Restart replication with ``peer``: after a pause, both sides exchange version vectors again.

        Until then, the peer's messages are ignored. They follow operations that this node did not apply. Applying them
        would advance the version vector past those missing operations.
        """
        peer.known, peer.not_before, peer.received = None, now + HEARTBEAT_S, AWAITS_HELLO

    @property
    def _applying(self) -> bool:
        """Whether a full sync is still being merged, or received messages are still queued."""
        return self._merge is not None or bool(self._inbox)

    def pending(self, peer: Peer) -> int:
        """Return how many operations in the replication backlog have yet to be considered for sending to ``peer``."""
        return self.backlog.head - max(peer.next_position, self.backlog.first)

    def count_acknowledged(self, position: int) -> int:
        """Return how many connected peers have acknowledged all operations up to ``position`` in the replication
        backlog.
        """
        return sum(peer.up and peer.acked_position >= position for peer in self.peers.values())

    def is_caught_up_with(self, name: str, time_ms: int) -> bool:
        """Return whether this node has received all the operations that peer ``name`` had when that peer's clock read
        ``time_ms``.
        """
        peer = self.peers.get(name)
        return peer is not None and peer.clock_ms > time_ms

    def request_acks(self, now: float) -> None:
        """Ask every peer to acknowledge immediately."""
        for peer in self.peers.values():
            peer.ack_requested = True
        self.step(now)

    # ------------------------------------------------------------ sending
    def step(self, now: float) -> None:
        """Send every peer what it is missing. Call this after each write and periodically."""
        self._applied, self._credit = -min(self._credit, CREDIT_MAX), 0
        if self._applying:
            self._process_inbox(now)
            self.on_received()
        if self._merge is not None:
            self._keep_alive(now)
            return
        for name, peer in self.peers.items():
            if not peer.up or now < peer.not_before:
                continue
            if peer.known is None:
                if now - peer.last_send_s >= ACK_TIMEOUT_S or peer.not_before:
                    peer.not_before = 0.0
                    self._send_hello(name, peer, now, greet=True)
                continue
            if peer.sent - peer.acked >= WINDOW:
                if now - peer.last_progress_s > ACK_TIMEOUT_S:
                    self._restart_session(peer, now)
                continue
            self._send_next(name, peer, now)
            self._request_quarantined_stripes(name, peer, now)
        if self._inbox:  # it may hold the acknowledgements that would open the window for a heartbeat
            self._keep_alive(now)
        self.backlog.needed = min(
            (peer.needed for peer in self.peers.values() if peer.known is not None), default=self.backlog.head
        )

    def _keep_alive(self, now: float) -> None:
        """Send heartbeats to the peers while this node works through what it has received. Otherwise a peer would
        time out and start another full sync.
        """
        for name, peer in self.peers.items():
            if peer.up and peer.known is not None and now >= max(peer.last_send_s + HEARTBEAT_S, peer.not_before):
                self._send_message(name, peer, Message(0, 0, merging=self._merge is not None), now)

    def _request_quarantined_stripes(self, name: str, peer: Peer, now: float) -> None:
        """Ask a peer for a full sync of each stripe that has keys quarantined after an internal error. Merging the
        peer's copy restores those keys.

        Requests back off exponentially, because the merge may fail every time.
        """
        stripes = self.store.withheld
        if not stripes:
            peer.restore_at_s, peer.restore_gap_s = now + RESTORE_FIRST_S, RESTORE_FIRST_S
        elif now >= peer.restore_at_s and self._send_message(
            name, peer, Message(0, 0, wanted_stripes=sorted(stripes)), now
        ):
            peer.restore_gap_s = min(2 * peer.restore_gap_s, RESTORE_LAST_S)
            peer.restore_at_s = now + peer.restore_gap_s

    def next_step_in_s(self, now: float) -> float | None:
        """Return the seconds until :meth:`step` has more to do, or None if progress depends only on peers."""
        if self._applying:
            return 0.0
        waits = [
            max(peer.not_before - now, 0.0)
            for peer in self.peers.values()
            if peer.up and peer.known is not None and peer.sent - peer.acked < WINDOW
            if any(self._can_send(stripe, now) for stripe in peer.full_sync) or peer.next_position < self.backlog.head
        ]
        return min(waits, default=None)

    def _send_next(self, name: str, peer: Peer, now: float) -> None:
        """Send the peer's next message: stripe state, operations, or a heartbeat if there is nothing to send."""
        assert peer.known is not None
        if peer.next_position < self.backlog.first:
            self._switch_to_full_sync(peer)
        if (peer.held_back or peer.vectors_to_send) and now >= peer.vectors_sent_s + RETRY_S:
            self._exchange_vectors(name, peer, peer.known, now)
        if peer.full_sync and self._send_stripe(name, peer, peer.known, now):
            # Operations wait for the full sync, unless the backlog might drop them. If it did, the stripes that were
            # already sent would have to be sent again.
            piling_up = self.pending(peer) > self.limits.drain_threshold or self.backlog.half_full
            if now < peer.not_before or not piling_up:
                return
        behind = peer.next_position < peer.catch_up_until
        found, at = self._missing(peer, self.limits.drain_batch if behind else 1 << 30)
        # Stripes still queued for a full sync have not arrived, so the peer must not conclude that it is caught up.
        caught_up = at == self.backlog.head and not peer.full_sync
        if found or (caught_up and (peer.ack_requested or now - peer.last_send_s >= HEARTBEAT_S)):
            head = 0 if peer.full_sync else at
            message = Message(0, 0, operations=[raw for _, _, raw in found], head=head, ack_now=peer.ack_requested)
            if caught_up:
                message.clock_ms, message.passed = self.store.clock.now_ms, peer.head
                members = self.retention.members
                message.absent = {other: members[other].contact_ms for other, peer in self.peers.items() if not peer.up}
                message.probe = self._next_digest_probe(peer, now)
            if not self._send_message(name, peer, message, now):
                return
            peer.in_flight.append((peer.sent, head or peer.acked_position))
            peer.ack_requested = peer.ack_requested and not caught_up
            for stripe, stamp, _ in found:
                advance_vector(peer.known[stripe], stamp)
            if behind:
                self.counters.drained += len(found)
                peer.not_before = now + self.limits.drain_delay_s
        elif at < self.backlog.head:
            peer.not_before = now + RETRY_S  # a stripe's operations are being held back
        peer.next_position = at

    def _send_stripe(self, name: str, peer: Peer, known: list[VersionVector], now: float) -> bool:
        """Send the peer the next part of a queued full sync: a chunk of a stripe, or a whole stripe.

        Return False if no stripe can be sent.
        """
        if peer.transfer is not None:
            lacks = peer.full_sync[peer.transfer.stripe]
            if lacks is None or not dominates(known[peer.transfer.stripe], lacks):
                self._send_chunk(name, peer, peer.transfer, known, now)
                return True
            peer.transfer = None  # the peer got the changes from another member
        for stripe, lacks in list(peer.full_sync.items()):
            if lacks is not None and dominates(known[stripe], lacks):
                del peer.full_sync[stripe]
            elif not self._can_send(stripe, now):
                continue
            elif self.store.format >= CHUNKED:
                keys = self.store.quarantined_keys(stripe)
                logs = extract(keys, self.history(), dict(known[stripe])) if keys and self.history else iter(())
                export = StripeTransfer(self.store, self.backlog, stripe, self.limits.chunk_cells, logs)
                self._send_chunk(name, peer, export, known, now)
                return True
            elif (state := state_of(self.store, stripe)) is not None:
                if self._send_message(name, peer, Message(0, 0, states=[state]), now):
                    del peer.full_sync[stripe]
                    join_vector(known[stripe], self.store.seen[stripe].values())
                return True
        return False

    def _can_send(self, stripe: int, now: float) -> bool:
        """A stripe with a quarantined key needs that key's log records, which earlier formats cannot carry."""
        has_logs = self.history is not None and self.store.format >= CHUNKED_SNAPSHOTS
        return now >= self._retry_at_s[stripe] and (has_logs or stripe not in self.store.withheld)

    def _send_chunk(
        self, name: str, peer: Peer, export: StripeTransfer, known: list[VersionVector], now: float
    ) -> None:
        """Send the peer the next chunk of a stripe's full sync. If the transfer cannot continue, the stripe stays queued,
        so its full sync starts again later.
        """
        peer.transfer = None
        if export.position < self.backlog.first:
            return
        try:
            chunk = export.next()
        except Exception as error:  # noqa: BLE001 -- a bug or an unreadable log must not hold up the other stripes
            self._retry_at_s[export.stripe] = now + STRIPE_RETRY_S
            if not isinstance(error, BusyError):
                self.store.report(error, -1, None)
            return
        if export.quarantined != self.store.quarantined_keys(export.stripe):
            return
        if not self._send_message(name, peer, Message(0, 0, chunk=chunk), now):
            export.put_back(chunk)
        if chunk.vector is None:
            peer.transfer = export
        else:
            peer.full_sync.pop(export.stripe, None)
            join_vector(known[export.stripe], chunk.vector)

    def _exchange_vectors(self, name: str, peer: Peer, known: list[VersionVector], now: float) -> None:
        """Exchange version vectors with a peer, to decide for which stripes operation streaming can resume.

        Changes that this node received by full sync cannot be streamed. So streaming of a stripe to the peer is paused
        (``peer.held_back``) until the peer is known to have those changes too. If the peer still lacks the changes
        after a timeout, a full sync of the stripe is queued.
        """
        for stripe, until in list(peer.held_back.items()):
            floor = self.backlog.floor[stripe]
            if until <= now or dominates(known[stripe], floor):
                del peer.held_back[stripe]
                if not dominates(known[stripe], floor):
                    peer.require(stripe, floor.values())
        peer.vectors_sent_s = now
        vectors = {stripe: list(self.store.seen[stripe].values()) for stripe in peer.vectors_to_send}
        if (vectors or peer.held_back) and self._send_message(
            name, peer, Message(0, 0, stripes=vectors, wanted_vectors=list(peer.held_back)), now
        ):
            peer.vectors_to_send.clear()

    def _stripes_below_floor(self, known: list[VersionVector]) -> dict[int, VersionVector | None]:
        """Return the stripes that streaming cannot bring up to date on a peer, because the peer lacks changes that are
        not in the replication backlog. ``known`` holds the peer's version vectors.

        Each stripe maps to the version vector that the peer must reach before streaming is enough.
        """
        floor = self.backlog.floor
        return {stripe: dict(floor[stripe]) for stripe in range(STRIPES) if not dominates(known[stripe], floor[stripe])}

    def _missing_positions(self, known: list[VersionVector]) -> Iterator[int]:
        """Yield the backlog positions of the operations that the version vectors ``known`` do not cover."""
        for number, (stripe, stamp, _) in enumerate(self.backlog.records, self.backlog.first):
            if not covers(known[stripe], stamp):
                yield number

    def _switch_to_full_sync(self, peer: Peer) -> None:
        """Stop streaming to a peer that is too far behind, and queue a full sync of the affected stripes."""
        assert peer.known is not None
        self.counters.skipped += 1
        waiting = {
            stripe
            for number, (stripe, stamp, _) in enumerate(self.backlog.records, self.backlog.first)
            if number >= peer.next_position and not covers(peer.known[stripe], stamp)
        }
        # Start at a stripe that depends on the replica ID, so that two members syncing the same peer start at different
        # stripes.
        begin = self.store.clock.replica[-1]
        order = sorted(
            {*waiting, *peer.full_sync, *self._stripes_below_floor(peer.known)},
            key=lambda stripe: (stripe - begin) % STRIPES,
        )
        peer.full_sync = {stripe: dict(self.store.seen[stripe]) for stripe in order}
        peer.next_position = peer.catch_up_until = self.backlog.head

    def _missing(self, peer: Peer, limit: int) -> tuple[list[EncodedOperation], int]:
        """Return up to ``limit`` operations that the peer lacks, and the backlog position at which the search
        stopped.
        """
        assert peer.known is not None
        found: list[EncodedOperation] = []
        at, size = peer.next_position, 0
        for item in self.backlog.since(at):
            if len(found) >= limit or size >= MESSAGE_BYTES:
                break
            stripe, stamp, raw = item
            if stripe in peer.held_back:
                if not dominates(peer.known[stripe], self.backlog.floor[stripe]):
                    break
                del peer.held_back[stripe]
            at += 1
            if covers(peer.known[stripe], stamp):
                continue
            if stripe in peer.full_sync:
                peer.require(stripe, [stamp])  # it will arrive as part of the stripe's state
            else:
                found.append(item)
                size += len(raw)
        return found, at

    # ------------------------------------------------------------ anti-entropy
    def _next_digest_probe(self, peer: Peer, now: float) -> DigestProbe | None:
        if now - peer.checked_s < self.limits.check_s:
            return None
        peer.checked_s = now
        for _ in range(STRIPES):
            peer.stripe = (peer.stripe + 1) % STRIPES
            peer.sample_round += not peer.stripe
            if self.store.seen[peer.stripe]:
                vector = sorted(self.store.seen[peer.stripe].values())
                digest = self.store.digest(peer.stripe, peer.sample_round)
                return None if digest is None else DigestProbe(peer.stripe, vector, digest, peer.sample_round)
        return None

    def _compare(self, name: str, peer: Peer, check: DigestProbe, now: float) -> None:
        """Compare a peer's digest of a stripe with the local digest, and schedule a full sync in both directions if they
        differ.

        The comparison is skipped unless the two version vectors are equal, because otherwise the digests are expected
        to differ.
        """
        stripe = check.stripe
        if sorted(self.store.seen[stripe].values()) != check.vector:
            return
        if self.store.digest(stripe, check.sample_round) not in (None, check.digest):
            self.counters.repaired += 1
            peer.full_sync[stripe] = None
            self._send_message(name, peer, Message(0, 0, wanted_stripes=[stripe]), now)

    # ------------------------------------------------------------ garbage collection
    def collect_garbage(self, now: float) -> bool:
        """Remove expired keys and tombstones that no other member still needs, and pack idle containers. Return True
        if more work remains.
        """
        if self._merge is not None:
            return False
        resolved = self._resolve_lifetimes()
        # While expiry is behind, remove one extra key for each local write since the last step, or writes could outrun
        # it. Each peer may write as much, and each of a peer's keys is examined twice before it is removed.
        written = self._written or 0
        extra = written + min(2 * len(self.peers) * written, CREDIT_MAX)
        removed, more = self.retention.expire(self.peers, now, extra)
        if removed:
            self.publish(removed)
        unfinished = self.retention.collect(self.peers, self.backlog.head, self.publish)
        self._written = 0 if more else None
        self.backlog.spare_bytes = self.retention.budget_bytes
        return self.store.pack_idle() or more or unfinished or resolved

    def _resolve_lifetimes(self) -> bool:
        """Run one step of :meth:`Store.resolve_lifetimes`. Return whether it changed any key."""
        if not self.store.unresolved or self._merge is not None:
            return False
        clock, peers = self.store.clock, self.peers
        clocks = {replica: peers[name].clock_ms for replica, name in self._replicas.items() if name in peers}
        clocks[clock.replica] = clock.now_ms
        slowest_ms = min([clock.now_ms, *(peer.clock_ms for peer in peers.values())])
        if found := self.store.resolve_lifetimes(clocks, slowest_ms, APPLY_BUDGET):
            self.publish(found)
        return bool(found)


def _operation(raw: bytes) -> Operation:
    try:
        return decode_operation(raw)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        msg = f"an operation cannot be read ({error})"
        raise ProtocolError(msg) from error
