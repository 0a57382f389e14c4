"""Client sessions: a retried write gets the reply of its first attempt (Raft thesis 6.3).

Sessions are part of the replicated state. Each keeps the replies that its client has not acknowledged yet, and a
request whose sequence number is among them is not run again. A session that is idle for its TTL, measured by entry
timestamps, expires on every replica at the same entry.

Under ``maxmemory``, each size of reply has a table's share of the spare RAM, so that longer replies never displace
shorter ones. Above that share:

======  ==========================================================================================
large   Those that were sent, or whose session is idle, are dropped. Once the others take half of
        the spare RAM, a request is refused.
medium  Those of the least recently used sessions are dropped.
short   The least recently used sessions are evicted.
======  ==========================================================================================
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import takewhile
from operator import itemgetter
from typing import Final, TypeAlias

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError
from raftkv.machine.batch import SESSION_ID_BYTES, SessionRequest
from raftkv.protocol.replies import OK, Reply
from raftkv.store.jobs import table_share
from raftkv.store.keyspace import Keyspace

SESSIONS_MAX: Final = 65_536
"""The maximum number of sessions. Opening another evicts the least recently used."""
REPLIES_MAX: Final = 1024
"""The maximum number of unacknowledged replies per session. Further requests are refused."""
ANONYMOUS: Final = b"\0" * 16
"""The placeholder ID of every session in eventual databases. They do not deduplicate, so a retry may be applied twice."""
SHORT_REPLY_BYTES: Final = 512
MEDIUM_REPLY_BYTES: Final = 128 * 1024
"""The upper ends of the two sizes."""
REPLY_OVERHEAD_BYTES: Final = 160
FAST_REPLY_BYTES: Final = 4096
"""Under ``maxmemory``, the fast path stores only replies up to about this size. Within an entry, only one of twice the
size may therefore cause others to be dropped, or replicas with and without the fast path would differ.
"""
IDLE_MS: Final = 60_000
"""A client acknowledges a reply only with its next request. After this time, a large one gives way to newer ones."""
DROPPED_REPLY: Final = b"-UNKNOWN the request has run, but its reply was dropped for lack of memory\r\n"
UNKNOWN_SESSION: Final = (
    "the session is unknown or has expired: open a new one; a request in doubt may have been applied"
)
COLLECT_PER_ENTRY: Final = 16
"""The maximum number of expired sessions that one entry removes."""
RESULT: Final = b"RAFT.RESULT"
"""``RAFT.RESULT reply`` ends a transaction that a node has computed for a session request, such as a plugin call. The
reply is stored after those of the commands. A conflict is not stored, because the node then computes the transaction
again. Clients cannot send this command.
"""
SESSIONS: Final = b"sessions"
"""The name of :class:`SessionControl` in control records."""
RENEW: Final = b"RENEW"
CLOSE: Final = b"CLOSE"
SENT: Final = b"SENT"
NOT_STORED: Final = b" not stored\r\n"
"""The end of a refusal that the session has not stored, so that the same request may still run."""
_RESP2: Final = itemgetter(0)
_ORDINAL_BITS: Final = 22
"""The last four bytes of an ID hold the shard number and, in this many bits, the position in the entry."""

PackedSession: TypeAlias = tuple[bytes, int, int, int, list[tuple[int, bytes, bytes]]]
"""A session in a snapshot: its ID and the fields of :class:`Session`, with each reply as (sequence, RESP2, RESP3).
An empty reply with a negated sequence number says that the large reply with that number has been sent.
"""


class SessionError(CommandError):
    """The session is unknown or expired, or the request's reply was already acknowledged and discarded."""

    code = "SESSIONEXPIRED"


@dataclass(slots=True)
class Session:
    """The state of one client session. ``replies`` holds each unacknowledged reply as (RESP2, RESP3) bytes."""

    ttl_ms: int
    used_ms: int
    acknowledged: int = 0
    replies: dict[int, tuple[bytes, bytes]] = field(default_factory=dict)
    counted: tuple[int, int] = field(default=(0, 0), compare=False, repr=False)
    """The bytes of the short and the medium replies when this replica last counted them."""


class Sessions:
    """All sessions, least recently used first."""

    def __init__(self) -> None:
        self.by_id: dict[bytes, Session] = {}
        self._large: dict[tuple[bytes, int], int] = {}
        """The sizes of the large replies, by session and sequence. Some may have been discarded since."""
        self._sent: set[tuple[bytes, int]] = set()
        """Those of them that a node has sent to their client in full."""
        self.spare_bytes = 0
        """The spare RAM that the leader has logged, or 0 if memory is not limited."""
        self._short_bytes = self._medium_bytes = 0
        """The sums of :attr:`Session.counted`."""
        self._counted_ms = 0
        """The counts are exact for the sessions that were last used before this time."""
        self._room = 0
        """How much can certainly be stored before a share is exceeded. Replicas may differ in when they count."""

    def open(self, index: int, ordinal: int, ttl_ms: int, now_ms: int, shard: int = 0) -> bytes:
        """Open a session and return its ID as 32 hex digits. The ID is unique because it contains the log position.

        The ID also contains the timestamp. After recovery from a loss of quorum, the positions of lost entries are
        reused, and a client whose session was lost must not be given another client's session. The shard number
        is there for the same reason: a request that is sent to the wrong shard must find no session.
        """
        stamp = now_ms % 2**32
        place = shard << _ORDINAL_BITS | ordinal
        identity = index.to_bytes(8, "big") + stamp.to_bytes(4, "big") + place.to_bytes(SESSION_ID_BYTES - 12, "big")
        while len(self.by_id) >= SESSIONS_MAX:
            self.close(next(iter(self.by_id)))
        self.by_id[identity] = Session(ttl_ms, now_ms)
        return identity.hex().encode()

    def find(self, run: SessionRequest, now_ms: int) -> tuple[bytes, bytes] | None:
        """Return the stored reply if this request was already executed in its client session, or None if it must run
        now.

        Raises SessionError if the session is unknown or expired, or the reply was already acknowledged and discarded.
        Raises CommandError if the session has too many unacknowledged replies.
        """
        session = self.by_id.pop(run.session, None)
        if session is None or session.used_ms + session.ttl_ms <= now_ms:
            self._uncount(session)
            raise SessionError(UNKNOWN_SESSION)
        self.by_id[run.session] = session
        session.used_ms = now_ms
        if run.acknowledged > session.acknowledged:
            session.acknowledged = run.acknowledged
            for sequence in [*session.replies]:
                if sequence <= run.acknowledged:
                    del session.replies[sequence]
        known = session.replies.get(run.sequence)
        if known is not None:
            return known
        if run.sequence <= session.acknowledged:
            msg = f"request {run.sequence} was acknowledged before; its reply is forgotten"
            raise SessionError(msg)
        if len(session.replies) >= REPLIES_MAX:
            msg = f"{REPLIES_MAX} replies of this session are not acknowledged; raise the acknowledged sequence"
            raise CommandError(msg)
        return None

    def may_have_run(self, run: SessionRequest) -> bool:
        """Return whether a reply to the request is stored or may be forgotten. Such a request does not run again."""
        session = self.by_id.get(run.session)
        return session is None or run.sequence <= session.acknowledged or run.sequence in session.replies

    def has_reply(self, run: SessionRequest) -> bool:
        """Return whether a reply to the request is stored, so that a retry would not run it again."""
        session = self.by_id.get(run.session)
        return session is not None and run.sequence in session.replies

    def store_reply(self, run: SessionRequest, reply: tuple[bytes, bytes]) -> None:
        """Store the reply to a request, in the session that was used last. This may drop older replies."""
        if (session := self.by_id.get(run.session)) is None:  # it gave way to the blocked clients that it has served
            return
        session.replies[run.sequence] = reply
        self._room -= (size := _size(reply)) + REPLY_OVERHEAD_BYTES
        if size > MEDIUM_REPLY_BYTES:
            self._sent.discard((run.session, run.sequence))
            self._count_large([*self._large, (run.session, run.sequence)])
            if self.spare_bytes:
                self._trim_large(session.used_ms)
        elif size > 2 * FAST_REPLY_BYTES and self.spare_bytes:
            self.trim()

    def store_late_reply(self, run: SessionRequest, reply: tuple[bytes, bytes], now_ms: int) -> None:
        """Store the delayed reply to a blocking request, unless the session has expired meanwhile."""
        session = self.by_id.pop(run.session, None)
        if session is not None:
            self.by_id[run.session] = session
            session.used_ms = now_ms
            self._counted_ms = min(self._counted_ms, now_ms)  # a transaction across shards runs at an earlier time
            self.store_reply(run, reply)

    def discard_reply(self, run: SessionRequest) -> None:
        """Discard the stored reply to a request that was undone, so that a retry runs it again."""
        session = self.by_id.get(run.session)
        if session is not None:
            session.replies.pop(run.sequence, None)
            self._count(session)

    def renew(self, identity: bytes, now_ms: int) -> None:
        """Restart the TTL of a session, unless it has expired."""
        session = self.by_id.pop(identity, None)
        if session is not None and now_ms < session.used_ms + session.ttl_ms:
            self.by_id[identity] = session
            session.used_ms = now_ms
        else:
            self._uncount(session)

    def close(self, identity: bytes) -> None:
        """Remove a session, if it exists."""
        self._uncount(self.by_id.pop(identity, None))

    def collect(self, now_ms: int) -> None:
        """Remove a bounded number of expired sessions."""
        expired: list[bytes] = []
        for identity, session in self.by_id.items():
            if session.used_ms + session.ttl_ms > now_ms or len(expired) == COLLECT_PER_ENTRY:
                break
            expired.append(identity)
        for identity in expired:
            self.close(identity)

    # ------------------------------------------------------------ large replies
    def room(self, wanted: int, now_ms: int) -> int:
        """Return the size, up to ``wanted``, that the next reply may have."""
        if not self.spare_bytes:
            return wanted
        if (free := self.spare_bytes // 2 - sum(self._large.values())) < wanted and self._large:
            self._count_large([*self._large])
            free = self.spare_bytes // 2 - sum(self._large.values())
            free += sum(map(self._large.__getitem__, self._droppable(now_ms)))
        return min(wanted, max(free, MEDIUM_REPLY_BYTES))

    def is_crowded(self, room: int) -> bool:
        """Return whether other replies take so much that a request which :meth:`room` refuses is worth repeating."""
        return room < self.spare_bytes * 3 // 8

    def mark_sent(self, identity: bytes, sequence: int) -> None:
        """Let a large reply give way to newer ones, because its client is unlikely to ask for it again."""
        if self.spare_bytes and (identity, sequence) in self._large:
            self._sent.add((identity, sequence))

    def _droppable(self, now_ms: int) -> list[tuple[bytes, int]]:
        sent, by_id = self._sent, self.by_id
        return [request for request in self._large if request in sent or by_id[request[0]].used_ms + IDLE_MS <= now_ms]

    def _trim_large(self, now_ms: int) -> None:
        excess = sum(self._large.values()) - table_share(self.spare_bytes)
        droppable = self._droppable(now_ms) if excess > 0 else []
        for identity, sequence in sorted(droppable, key=lambda request: (self.by_id[request[0]].used_ms, request)):
            if excess > 0:
                excess -= self._large[identity, sequence]
                self._drop(self.by_id[identity], [sequence])

    def _count_large(self, requests: Iterable[tuple[bytes, int]]) -> None:
        self._large = {
            (identity, sequence): size
            for identity, sequence in requests
            if (session := self.by_id.get(identity)) is not None
            and (size := _size(session.replies.get(sequence, (b"", b"")))) > MEDIUM_REPLY_BYTES
        }
        self._sent.intersection_update(self._large)

    # ------------------------------------------------------------ short and medium replies
    def set_spare(self, spare_bytes: int) -> None:
        self.spare_bytes, self._room = spare_bytes, -1

    def note_fast_replies(self, replies: list[tuple[bytes, bytes]]) -> None:
        """Take note of the replies that the fast path has stored."""
        self._room -= sum(map(len, map(_RESP2, replies))) + REPLY_OVERHEAD_BYTES * len(replies)

    def trim(self) -> None:
        """If the short or the medium replies exceed their share, reduce them to 7/8 of it."""
        if self._room >= 0:
            return
        since = self._counted_ms
        for session in takewhile(lambda item: item.used_ms >= since, reversed(self.by_id.values())):
            self._count(session)
            self._counted_ms = max(self._counted_ms, session.used_ms)
        share = max(table_share(self.spare_bytes), 2 * MEDIUM_REPLY_BYTES)
        if self._medium_bytes > share:
            self._drop_medium(self._medium_bytes - share * 7 // 8)
        if self._short_bytes > share:
            for identity in takewhile(lambda _: self._short_bytes > share * 7 // 8, [*self.by_id]):
                self.close(identity)
        self._room = share - max(self._short_bytes, self._medium_bytes)

    def _drop_medium(self, excess: int) -> None:
        for session in self.by_id.values():
            if excess > 0 and session.counted[1]:
                sequences = []
                for sequence, reply in session.replies.items():
                    if excess > 0 and SHORT_REPLY_BYTES < (size := _size(reply)) <= MEDIUM_REPLY_BYTES:
                        sequences.append(sequence)
                        excess -= size
                self._drop(session, sequences)

    def _drop(self, session: Session, sequences: list[int]) -> None:
        session.replies.update(dict.fromkeys(sequences, (DROPPED_REPLY, DROPPED_REPLY)))
        self._count(session)
        self._room = -1  # the errors are short replies

    def _count(self, session: Session) -> None:
        self._uncount(session)
        sizes = [*map(_size, session.replies.values())]
        short = REPLY_OVERHEAD_BYTES * len(sizes) + sum([size for size in sizes if size <= SHORT_REPLY_BYTES])
        medium = sum([size for size in sizes if SHORT_REPLY_BYTES < size <= MEDIUM_REPLY_BYTES])
        session.counted = short, medium
        self._short_bytes += short
        self._medium_bytes += medium

    def _uncount(self, session: Session | None) -> None:
        if session is not None:
            self._short_bytes -= session.counted[0]
            self._medium_bytes -= session.counted[1]

    # ------------------------------------------------------------ snapshots
    def packed(self) -> list[PackedSession]:
        """Return the sessions for a snapshot, least recently used first."""
        self._count_large([*self._large])
        return [
            (
                identity,
                session.ttl_ms,
                session.used_ms,
                session.acknowledged,
                [(sequence, *reply) for sequence, reply in session.replies.items()]
                + [(-sequence, b"", b"") for sequence in session.replies if (identity, sequence) in self._sent],
            )
            for identity, session in self.by_id.items()
        ]

    def restore(self, packed: Iterable[PackedSession]) -> None:
        """Load the output of :meth:`packed` into this empty object."""
        for identity, ttl_ms, used_ms, acknowledged, replies in packed:
            kept = {sequence: reply_pair(resp2, resp3) for sequence, resp2, resp3 in replies if sequence >= 0}
            self._sent.update((identity, -sequence) for sequence, _, _ in replies if sequence < 0)
            self.by_id[identity] = Session(ttl_ms, used_ms, acknowledged, kept)
        self._count_large((identity, sequence) for identity, one in self.by_id.items() for sequence in one.replies)


def reply_pair(resp2: bytes, resp3: bytes) -> tuple[bytes, bytes]:
    """Return the two encodings of a reply, which share their memory if they are equal."""
    return resp2, resp2 if resp3 == resp2 else resp3


def _size(reply: tuple[bytes, bytes]) -> int:
    return len(reply[0] or reply[1])


class SessionControl:
    """Applies ``RENEW id ...`` and ``CLOSE id ...``, which the proxy logs for its sessions from cluster version 10,
    and ``SENT id sequence ...``, which the node of a client logs for large replies under ``maxmemory``.

    Implements :class:`raftkv.machine.components.Component`, without state of its own.
    """

    checksum = 0

    def __init__(self, sessions: Callable[[], Sessions]) -> None:
        self._sessions = sessions

    def apply(self, context: Context, args: Argv) -> Reply:
        sessions = self._sessions()
        if args[:1] == [RENEW]:
            for identity in args[1:]:
                sessions.renew(identity, context.now_ms)
        elif args[:1] == [CLOSE]:
            for identity in args[1:]:
                sessions.close(identity)
        elif args[:1] == [SENT] and sessions.spare_bytes:
            for identity, sequence in zip(args[1::2], args[2::2], strict=False):
                sessions.mark_sent(identity, parse_int(sequence))
        else:
            raise CommandError("a control record for sessions must be RENEW or CLOSE")
        return OK

    def packed(self) -> bytes:
        return b""

    def restore(self, _packed: bytes, _keyspace: Keyspace) -> None:
        """Do nothing, because the snapshot's header holds the sessions."""
