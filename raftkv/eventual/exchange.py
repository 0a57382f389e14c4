"""What the members tell each other, without a network: operations in order, and whole shards where too many are missing.

When a link comes up, each side says of what its shards have heard (``hello``). From then on the other sends what is
missing: the operations that it still remembers, in the order in which it came to know them, so that nothing comes before
what it takes the place of. Where it remembers too little, or too much is waiting, it sends the state of the shard instead.
Operations of others are passed on, too: two nodes that are cut off from each other hear of everything through a third.

When nothing waits, digests of shards are compared, one after the other, and a shard that differs is sent whole by both.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

import msgspec

from raftkv.errors import ProtocolError
from raftkv.eventual.chunks import CHUNK_MARK, CHUNKED, Chunk, Export
from raftkv.eventual.feed import Feed
from raftkv.eventual.merging import Merge, stage
from raftkv.eventual.messages import Check, Message, decode_message
from raftkv.eventual.operations import Operation, Told, decode_operation, encode
from raftkv.eventual.peers import RESTORE_FIRST_S, RESTORE_LAST_S, Counters, Limits, Peer
from raftkv.eventual.retention import Retention
from raftkv.eventual.shards import SHARDS
from raftkv.eventual.stamps import Vector, contains, covers, hear, join, ms_of, replica_of
from raftkv.eventual.states import SHARD_MARK, State, adopt, state_of
from raftkv.eventual.store import Store

__all__ = ["Exchange", "Limits"]

MESSAGE_BYTES: Final = 1024 * 1024
"""A message with operations ends when it is so long."""
KEPT_SHARE: Final = 4
"""So many times what is told one by one is remembered, although all members have been told: links break."""
AWAITS_HELLO: Final = -1
"""In place of the number of the last message: no other is the next."""
WINDOW: Final = 16
"""Messages on their way to one member, whose arrival it has not confirmed."""
RETRY_S: Final = 0.02
"""After a message that did not leave, because the link takes no more."""
SILENCE_S: Final = 5.0
"""After so long without a sign that what was sent arrives, all begins anew with a hello."""
DOUBT_S: Final = 1.0
"""So long a member has for hearing from others of what came here with a whole shard."""
STUCK_S: Final = 1.0
"""When nothing arrives there for so long, a message that does not leave is an error; else there is only much to do."""
BEAT_S: Final = 0.2
"""Between two messages while there is nothing new: others forget what is over when all have passed that moment."""
APPLIED_A_STEP: Final = 50
"""Keys or elements that received operations may touch before clients are served again. Plain strings do not count."""
CREDIT_MAX: Final = 800
"""The most that local writes add to a step for the work that other members cause, or busy clients would starve it."""


class Exchange:
    """``send`` gives bytes to a member, and says whether they left; ``journal`` keeps what came."""

    def __init__(
        self, store: Store, send: Callable[[str, bytes], bool], journal: Callable[[list[bytes]], None], limits: Limits
    ) -> None:
        self.store = store
        self.limits = limits
        self.feed = Feed()
        self.feed.keep(KEPT_SHARE * limits.drain_threshold, store.seen)
        self.peers: dict[str, Peer] = {}
        self.counters = Counters()
        self.on_received: Callable[[], None] = lambda: None
        """Called after other members' changes were applied: from a message, or later from the backlog."""
        self._send = send
        self._journal = journal
        self.retention = Retention(store, limits.retained_bytes, limits.grace_s, limits.away_s)
        self._merge: Merge | None = None
        self._inbox: deque[tuple[str, Peer, Message]] = deque()
        """Messages that wait for the end of a merge. None is confirmed, so the senders' windows bound them."""
        store.staged.clear()  # transfers that a crash interrupted
        self._applied = 0
        """The cost of the operations received since the last step, less the credit for local writes."""
        self._credit = 0
        self._written: int | None = None
        """Local operations since the last step of expiry, if that left keys that are due."""

    # ------------------------------------------------------------ here
    def publish(self, told: list[Told]) -> None:
        """Commands of this node did these."""
        if self._merge is not None:
            self._merge.note(told)
        self._credit += 2 * len(self.peers) * len(told)  # each may write as much, and most operations arrive twice
        if self._written is not None:
            self._written += len(told)
        self.feed.add(told)
        self._journal([raw for _, _, raw in told])

    def set_members(self, members: Iterable[str], now: float) -> None:
        """The others. One that has left is forgotten."""
        names = set(members)
        self.feed.keep(KEPT_SHARE * self.limits.drain_threshold if names else 0, self.store.seen)
        for name in self.peers.keys() - names:
            self.store.staged.pop(self.peers[name].replica, None)
        self.peers = {name: self.peers.get(name) or Peer() for name in sorted(names)}
        self.retention.set_members(self.peers, now)

    # ------------------------------------------------------------ links
    def link(self, name: str, up: bool, now: float) -> None:
        """A link came up, or broke."""
        peer = self.peers.get(name)
        if peer is not None:
            self.store.staged.pop(peer.replica, None)
            if up or peer.up:
                self.retention.note_contact(name)
            self.peers[name] = fresh = Peer(up=up, passed=peer.passed, clock_ms=peer.clock_ms)
            if up:
                self._hello(name, fresh, now, greet=True)

    def _hello(self, name: str, peer: Peer, now: float, *, greet: bool) -> None:
        vectors = {shard: list(vector.values()) for shard, vector in enumerate(self.store.seen) if vector}
        peer.sent = peer.confirmed = 0
        peer.marks.clear()
        self._tell(name, peer, Message(0, 0, vectors, greet), now)

    def _tell(self, name: str, peer: Peer, message: Message, now: float) -> bool:
        message.number, message.heard = peer.sent + 1, peer.heard
        if not self._send(name, encode(message)):
            peer.errors += now - peer.moved_s > STUCK_S
            peer.not_before = now + max(self.limits.drain_delay_s, RETRY_S)
            if peer.errors >= self.limits.drain_errors:
                peer.errors, peer.known, peer.not_before = 0, None, now + SILENCE_S
            return False
        if peer.sent == peer.confirmed:
            peer.moved_s = now
        peer.sent += 1
        peer.errors = 0
        peer.spoke_s = now
        peer.answered = peer.heard
        return True

    # ------------------------------------------------------------ what comes
    def receive(self, name: str, data: bytes, now: float) -> None:
        """A message of a member. Raises ProtocolError for what no node of this version sends."""
        message = decode_message(data)
        peer = self.peers.get(name)
        if peer is None or not peer.up:
            return
        if self._applying:
            self._inbox.append((name, peer, message))
        else:
            self._handle(name, peer, message, now)
            self.on_received()

    def _handle(self, name: str, peer: Peer, message: Message, now: float) -> None:
        if message.hello is not None:
            self._greeted(name, peer, message, now)
        elif message.number != peer.heard + 1:
            return  # of before a hello that is on its way
        peer.heard = message.number
        if message.merging:
            peer.moved_s = now
        if message.head:  # no shard waits there any more, so an unfinished transfer was cancelled
            self.store.staged.pop(peer.replica, None)
        if message.heard > peer.confirmed:
            peer.confirmed, peer.moved_s = message.heard, now
            while peer.marks and peer.marks[0][0] <= message.heard:
                peer.reached = peer.marks.popleft()[1]
        if not self._take(peer, message, now) or peer.known is None:
            return
        if message.operations:  # the rest follows in the next step
            peer.heard -= 1
            self._inbox.appendleft((name, peer, message))
            return
        for shard, stamps in message.shards.items():
            join(peer.known[shard], stamps)
        peer.inform.update(message.ask)
        peer.head = max(peer.head, message.head)
        if message.clock_ms:
            peer.clock_ms, peer.passed = max(peer.clock_ms, message.clock_ms), max(peer.passed, message.passed)
            if self.retention.note_caught_up(name, message.clock_ms, message.absent, now) == "abandoned":
                self._force_full_sync(now)
        peer.whole |= {shard: None for shard in message.wants if shard not in self.store.withheld}
        if message.probe is not None:
            self._compare(name, peer, message.probe, now)
        if message.hurry or peer.heard - peer.answered >= WINDOW // 4:
            self._tell(name, peer, Message(0, 0), now)

    def _greeted(self, name: str, peer: Peer, message: Message, now: float) -> None:
        hello = message.hello or {}
        peer.known = [{replica_of(stamp): stamp for stamp in hello.get(shard, ())} for shard in range(SHARDS)]
        peer.whole, peer.export = self._below(peer.known), None
        self.store.staged.pop(peer.replica, None)
        lacks = self._lacks(peer.known)
        peer.at, peer.backlog = next(lacks, self.feed.head), self.feed.head
        if next(islice(lacks, self.limits.drain_threshold - 1, None), None) is not None:
            self._skip(peer)
        peer.confirmed, peer.moved_s = peer.sent, now
        self.counters.drains += 1
        if message.greet:
            self._hello(name, peer, now, greet=False)

    def _take(self, peer: Peer, message: Message, now: float) -> bool:
        """Operations and states; False when they have to come again."""
        raws: list[bytes] = []
        try:
            self._join(peer, message, now, raws)
        except Exception:
            self._begin_anew(peer, now)  # later messages build on the rest of this one
            raise
        finally:
            if raws:
                self._journal(raws)
        return peer.up and peer.known is not None

    def _join(self, peer: Peer, message: Message, now: float, raws: list[bytes]) -> None:
        """Apply a message, and leave in it the operations that must wait. ``raws`` collects what has taken effect."""
        store = self.store
        latest = store.clock.wall_ms() + self.limits.skew_ms
        operations, at = message.operations, 0
        while at < len(operations):
            at, told = store.receive_strings(operations, at, peer.known, latest)
            if told:
                raws += [raw for _, _, raw in told]
                self.feed.add(told)
            if at == len(operations) or self._applied >= APPLIED_A_STEP:
                break
            raw = operations[at]
            at += 1
            operation = _operation(raw)
            if ms_of(operation.stamp) > latest:
                self.counters.ahead += 1
                self._begin_anew(peer, now)
                break
            if operation.needs(store.seen[operation.place]) is not None:
                self._begin_anew(peer, now)
                break
            self._applied += store.cost(operation)
            if store.receive(operation):
                raws.append(raw)
                self.feed.add([(operation.place, operation.stamp, raw)])
            if peer.known is not None:
                hear(peer.known[operation.place], operation.stamp)
        message.operations = operations[at:]  # states and chunks come in messages without operations
        for state in message.states:
            self.adopt(state)
            self._announce_floor(state.shard, now, peer)
            raws.append(SHARD_MARK + encode(state))
            if peer.known is not None:
                join(peer.known[state.shard], state.vector)
        if message.chunk is not None:
            self._take_chunk(peer, message.chunk, now, raws)

    def _take_chunk(self, peer: Peer, chunk: Chunk, now: float, raws: list[bytes]) -> None:
        store, before = self.store, dict(self.store.seen[chunk.shard])
        store.format, peer.replica = max(store.format, CHUNKED), chunk.sender
        try:
            self._merge = stage(store, chunk, self.limits.chunk_cells)
        except ValueError:  # a hello has discarded the transfer here
            self._begin_anew(peer, now)
            return
        raws.append(CHUNK_MARK + encode(chunk))
        if chunk.vector is not None:
            if store.seen[chunk.shard] != before:
                join(self.feed.floor[chunk.shard], chunk.vector)
            self._announce_floor(chunk.shard, now, peer)
            if peer.known is not None:
                join(peer.known[chunk.shard], chunk.vector)
            self._continue_merge()

    def _continue_merge(self) -> None:
        merge, self._merge = self._merge, None
        if merge is not None and merge.step():
            self._merge = merge

    def _work_off(self, now: float) -> None:
        """Do one step of the merge, or handle the messages that waited for it."""
        for peer in self.peers.values():
            peer.moved_s = now  # its confirmations may be in the inbox
        self._continue_merge()
        while self._merge is None and self._inbox:
            name, peer, message = self._inbox.popleft()
            if self.peers.get(name) is peer:
                self._handle(name, peer, message, now)
                if message.chunk is not None or self._applied >= APPLIED_A_STEP:
                    return

    def _announce_floor(self, shard: int, now: float, source: Peer | None = None) -> None:
        """Hold back a shard's operations from members that lack changes which are not in the feed."""
        for other in self.peers.values():
            if other.export is not None and other.export.shard == shard:
                other.export = None  # its operations would not account for the change
            if other is source:
                continue
            if other.known is not None and not contains(other.known[shard], self.feed.floor[shard]):
                other.doubts.setdefault(shard, now + DOUBT_S)
            other.inform.add(shard)

    def _force_full_sync(self, now: float) -> None:
        """Make every member merge this node's state, by taking in each shard a stamp that no operation has.

        Other members may have applied increments to sums that were dropped here. A merge drops them there too.
        """
        for shard, seen in enumerate(self.store.seen):
            if seen:
                stamp = self.store.clock.next()
                hear(seen, stamp)
                hear(self.feed.floor[shard], stamp)
                self._announce_floor(shard, now)

    def adopt(self, state: State) -> None:
        """Join a shard of another member. Operations that are not remembered here one by one came with it."""
        vector = {replica_of(stamp): stamp for stamp in state.vector}
        if not contains(self.store.seen[state.shard], vector):
            join(self.feed.floor[state.shard], state.vector)
        adopt(self.store, state)

    def _begin_anew(self, peer: Peer, now: float) -> None:
        """Something does not fit: after a pause both say again what they have heard of.

        What is on its way until then follows on what was not taken: if it fitted, that would pass for heard of.
        """
        peer.known, peer.not_before, peer.heard = None, now + BEAT_S, AWAITS_HELLO

    @property
    def _applying(self) -> bool:
        """Whether a merge or received messages wait for further steps."""
        return self._merge is not None or bool(self._inbox)

    def pending(self, peer: Peer) -> int:
        """Operations that wait for a member."""
        return self.feed.head - max(peer.at, self.feed.first)

    def holding(self, position: int) -> int:
        """How many members surely have all that :attr:`Feed.head` counted up to ``position``."""
        return sum(peer.up and peer.reached >= position for peer in self.peers.values())

    def has_heard(self, name: str, time_ms: int) -> bool:
        """Whether all is here that a member knew at this time of its clock."""
        peer = self.peers.get(name)
        return peer is not None and peer.clock_ms > time_ms

    def ask(self, now: float) -> None:
        """Have all of them say how far they are."""
        for peer in self.peers.values():
            peer.asked = True
        self.step(now)

    # ------------------------------------------------------------ what goes
    def step(self, now: float) -> None:
        """Tell every member what it lacks; after each write, and now and then."""
        self._applied, self._credit = -min(self._credit, CREDIT_MAX), 0
        if self._applying:
            self._work_off(now)
            self.on_received()
        if self._merge is not None:
            self._keep_alive(now)
            return
        for name, peer in self.peers.items():
            if not peer.up or now < peer.not_before:
                continue
            if peer.known is None:
                if now - peer.spoke_s >= SILENCE_S or peer.not_before:
                    peer.not_before = 0.0
                    self._hello(name, peer, now, greet=True)
                continue
            if peer.sent - peer.confirmed >= WINDOW:
                if now - peer.moved_s > SILENCE_S:
                    self._begin_anew(peer, now)
                continue
            self._next(name, peer, now)
            self._ask_to_restore(name, peer, now)
        self.feed.needed = min(
            (one.needed for one in self.peers.values() if one.known is not None), default=self.feed.head
        )

    def _keep_alive(self, now: float) -> None:
        """A member that timed out during a long merge would answer the writes since then with another full sync."""
        for name, peer in self.peers.items():
            if peer.up and peer.known is not None and now >= max(peer.spoke_s + BEAT_S, peer.not_before):
                self._tell(name, peer, Message(0, 0, merging=True), now)

    def _ask_to_restore(self, name: str, peer: Peer, now: float) -> None:
        """Request the shards that have quarantined keys. Back off, because merging them may fail every time."""
        shards = self.store.withheld
        if not shards:
            peer.restore_at_s, peer.restore_gap_s = now + RESTORE_FIRST_S, RESTORE_FIRST_S
        elif now >= peer.restore_at_s and self._tell(name, peer, Message(0, 0, wants=sorted(shards)), now):
            peer.restore_gap_s = min(2 * peer.restore_gap_s, RESTORE_LAST_S)
            peer.restore_at_s = now + peer.restore_gap_s

    def more_in_s(self, now: float) -> float | None:
        """When there is more to be told, in seconds; None when nothing waits but for others."""
        if self._applying:
            return 0.0
        waits = [
            max(peer.not_before - now, 0.0)
            for peer in self.peers.values()
            if peer.up and peer.known is not None and peer.sent - peer.confirmed < WINDOW
            if peer.whole.keys() - self.store.withheld.keys() or peer.at < self.feed.head
        ]
        return min(waits, default=None)

    def _next(self, name: str, peer: Peer, now: float) -> None:
        """One message: a shard, or operations; a beat when there is nothing."""
        assert peer.known is not None
        if peer.at < self.feed.first:
            self._skip(peer)
        if (peer.doubts or peer.inform) and now >= peer.asked_s + RETRY_S:
            self._talk_of_shards(name, peer, peer.known, now)
        if peer.whole and self._send_shard(name, peer, peer.known, now):
            # Operations wait, unless the feed might drop them: then the shards that are done would be sent again.
            piling_up = self.pending(peer) > self.limits.drain_threshold or self.feed.half_full
            if now < peer.not_before or not piling_up:
                return
        behind = peer.at < peer.backlog
        found, at = self._missing(peer, self.limits.drain_batch if behind else 1 << 30)
        # Whatever is still in peer.whole has not arrived, so the peer must not conclude that it has everything.
        caught_up = at == self.feed.head and not peer.whole
        if found or (caught_up and (peer.asked or now - peer.spoke_s >= BEAT_S)):
            head = 0 if peer.whole else at
            message = Message(0, 0, operations=[raw for _, _, raw in found], head=head, hurry=peer.asked)
            if caught_up:
                message.clock_ms, message.passed = self.store.clock.now_ms, peer.head
                members = self.retention.members
                message.absent = {other: members[other].contact_ms for other, one in self.peers.items() if not one.up}
                message.probe = self._question(peer, now)
            if not self._tell(name, peer, message, now):
                return
            peer.marks.append((peer.sent, head or peer.reached))
            peer.asked = peer.asked and not caught_up
            for shard, stamp, _ in found:
                hear(peer.known[shard], stamp)
            if behind:
                self.counters.drained += len(found)
                peer.not_before = now + self.limits.drain_delay_s
        elif at < self.feed.head:
            peer.not_before = now + RETRY_S  # there are doubts
        peer.at = at

    def _send_shard(self, name: str, peer: Peer, known: list[Vector], now: float) -> bool:
        """Send the next shard that the peer needs whole. False if there is none, or all of them are withheld."""
        if peer.export is not None:
            lacks = peer.whole[peer.export.shard]
            if lacks is None or not contains(known[peer.export.shard], lacks):
                self._send_chunk(name, peer, peer.export, known, now)
                return True
            peer.export = None  # another member was faster
        for shard, lacks in list(peer.whole.items()):
            if lacks is not None and contains(known[shard], lacks):
                del peer.whole[shard]
            elif shard not in self.store.withheld and self.store.format >= CHUNKED:
                self._send_chunk(name, peer, Export(self.store, self.feed, shard, self.limits.chunk_cells), known, now)
                return True
            elif shard not in self.store.withheld and (state := state_of(self.store, shard)) is not None:
                if self._tell(name, peer, Message(0, 0, states=[state]), now):
                    del peer.whole[shard]
                    join(known[shard], self.store.seen[shard].values())
                return True
        return False

    def _send_chunk(self, name: str, peer: Peer, export: Export, known: list[Vector], now: float) -> None:
        """Continue a transfer. If that fails, the shard stays in ``peer.whole`` and a new transfer begins."""
        peer.export = None
        if export.position < self.feed.first:
            return
        chunk = export.next()
        if export.shard in self.store.withheld:
            return
        if not self._tell(name, peer, Message(0, 0, chunk=chunk), now):
            export.put_back(chunk)
        if chunk.vector is None:
            peer.export = export
        else:
            peer.whole.pop(export.shard, None)
            join(known[export.shard], chunk.vector)

    def _talk_of_shards(self, name: str, peer: Peer, known: list[Vector], now: float) -> None:
        """Say and ask of what shards have heard. One of which the member does not hear enough from others goes there."""
        for shard, until in list(peer.doubts.items()):
            floor = self.feed.floor[shard]
            if until <= now or contains(known[shard], floor):
                del peer.doubts[shard]
                if not contains(known[shard], floor):
                    peer.require(shard, floor.values())
        peer.asked_s = now
        heard = {shard: list(self.store.seen[shard].values()) for shard in peer.inform}
        if (heard or peer.doubts) and self._tell(name, peer, Message(0, 0, shards=heard, ask=list(peer.doubts)), now):
            peer.inform.clear()

    def _below(self, known: list[Vector]) -> dict[int, Vector | None]:
        """What is not remembered one by one, of the shards where some of that has not been heard of."""
        floor = self.feed.floor
        return {shard: dict(floor[shard]) for shard in range(SHARDS) if not contains(known[shard], floor[shard])}

    def _lacks(self, known: list[Vector]) -> Iterator[int]:
        """The numbers of operations that whoever has heard of ``known`` has not heard of."""
        for number, (shard, stamp, _) in enumerate(self.feed.told, self.feed.first):
            if not covers(known[shard], stamp):
                yield number

    def _skip(self, peer: Peer) -> None:
        """Too much is waiting: the shards in question go whole."""
        assert peer.known is not None
        self.counters.skipped += 1
        waiting = {
            shard
            for number, (shard, stamp, _) in enumerate(self.feed.told, self.feed.first)
            if number >= peer.at and not covers(peer.known[shard], stamp)
        }
        begin = self.store.clock.replica[-1]  # two members that do the same begin at different shards
        order = sorted({*waiting, *peer.whole, *self._below(peer.known)}, key=lambda shard: (shard - begin) % SHARDS)
        peer.whole = {shard: dict(self.store.seen[shard]) for shard in order}
        peer.at = peer.backlog = self.feed.head

    def _missing(self, peer: Peer, most: int) -> tuple[list[Told], int]:
        """What the peer has not heard of, from where it is on, and how far that goes."""
        assert peer.known is not None
        found: list[Told] = []
        at, size = peer.at, 0
        for one in self.feed.since(at):
            if len(found) >= most or size >= MESSAGE_BYTES:
                break
            shard, stamp, raw = one
            if shard in peer.doubts:
                if not contains(peer.known[shard], self.feed.floor[shard]):
                    break
                del peer.doubts[shard]
            at += 1
            if covers(peer.known[shard], stamp):
                continue
            if shard in peer.whole:
                peer.require(shard, [stamp])  # it will arrive as part of the shard's state
            else:
                found.append(one)
                size += len(raw)
        return found, at

    # ------------------------------------------------------------ comparing
    def _question(self, peer: Peer, now: float) -> Check | None:
        if now - peer.checked_s < self.limits.check_s:
            return None
        peer.checked_s = now
        for _ in range(SHARDS):
            peer.shard = (peer.shard + 1) % SHARDS
            peer.turn += not peer.shard
            if self.store.seen[peer.shard]:
                vector = sorted(self.store.seen[peer.shard].values())
                digest = self.store.digest(peer.shard, peer.turn)
                return None if digest is None else Check(peer.shard, vector, digest, peer.turn)
        return None

    def _compare(self, name: str, peer: Peer, check: Check, now: float) -> None:
        """Only where both have heard of the same can anything be said."""
        shard = check.shard
        if sorted(self.store.seen[shard].values()) != check.vector:
            return
        if self.store.digest(shard, check.turn) not in (None, check.digest):
            self.counters.repaired += 1
            peer.whole[shard] = None
            self._tell(name, peer, Message(0, 0, wants=[shard]), now)

    # ------------------------------------------------------------ forgetting
    def forget(self, now: float) -> bool:
        """What is over is forgotten when all members have heard of it. True: call again soon, more is to be done."""
        if self._merge is not None:
            return False
        # While behind, also remove one key for each local write since the last step, or writes could outrun expiry.
        # Each other member may write as much, and its keys are looked at twice before they are gone.
        written = self._written or 0
        extra = written + min(2 * len(self.peers) * written, CREDIT_MAX)
        removed, more = self.retention.expire(self.peers, now, extra)
        if removed:
            self.publish(removed)
        unfinished = self.retention.collect(self.peers, self.feed.head, self.publish)
        self._written = 0 if more else None
        self.feed.spare_bytes = self.retention.budget_bytes
        return more or unfinished


def _operation(raw: bytes) -> Operation:
    try:
        return decode_operation(raw)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        msg = f"an operation cannot be read ({error})"
        raise ProtocolError(msg) from error
