"""Client sessions: a retried write gets the reply of its first attempt (Raft thesis 6.3).

Sessions are part of the replicated state. Each keeps the replies that its client has not acknowledged yet, and a
request whose sequence number is among them is not run again. A session that is idle for its TTL, measured by entry
timestamps, expires on every replica at the same entry.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError
from raftkv.machine.batch import SESSION_ID_BYTES, SessionRequest
from raftkv.protocol.replies import OK, Reply
from raftkv.store.keyspace import Keyspace

SESSIONS_MAX: Final = 65_536
"""The maximum number of sessions. Opening another evicts the least recently used."""
REPLIES_MAX: Final = 1024
"""The maximum number of unacknowledged replies per session. Further requests are refused."""
SMALL_REPLY_BYTES: Final = 128 * 1024
"""Only longer replies count towards :meth:`Sessions.room`. The fast path, which counts nothing, stores none of those."""
IDLE_MS: Final = 60_000
"""A client acknowledges a reply only with its next request. After this time, a large one gives way to newer ones."""
DROPPED_REPLY: Final = b"-UNKNOWN the request has run, but its large reply was dropped for lack of memory\r\n"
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
NOT_STORED: Final = b" not stored\r\n"
"""The end of a refusal that the session has not stored, so that the same request may still run."""
_ORDINAL_BITS: Final = 22
"""The last four bytes of an ID hold the shard number and, in this many bits, the position in the entry."""

PackedSession: TypeAlias = tuple[bytes, int, int, int, list[tuple[int, bytes, bytes]]]
"""A session in a snapshot: its ID and the fields of :class:`Session`, with each reply as (sequence, RESP2, RESP3)."""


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


class Sessions:
    """All sessions, least recently used first."""

    def __init__(self) -> None:
        self.by_id: dict[bytes, Session] = {}
        self._large: dict[tuple[bytes, int], int] = {}
        """The sizes of the large replies, by session and sequence. Some may have been discarded since."""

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
            del self.by_id[next(iter(self.by_id))]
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
            msg = "the session is unknown or has expired: open a new one; a request in doubt may have been applied"
            raise SessionError(msg)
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

    def has_reply(self, run: SessionRequest) -> bool:
        """Return whether a reply to the request is stored, so that a retry would not run it again."""
        session = self.by_id.get(run.session)
        return session is not None and run.sequence in session.replies

    def store_reply(self, run: SessionRequest, reply: tuple[bytes, bytes], total_max: int = 0) -> None:
        """Store the reply to a request. Beyond a ``total_max`` of large replies, drop those of idle sessions."""
        session = self.by_id[run.session]
        session.replies[run.sequence] = reply
        if _size(reply) > SMALL_REPLY_BYTES:
            self._count_large([*self._large, (run.session, run.sequence)])
            if 0 < total_max < sum(self._large.values()):
                for identity, sequence in self._idle(session.used_ms):
                    self.by_id[identity].replies[sequence] = DROPPED_REPLY, DROPPED_REPLY

    def room(self, wanted: int, total_max: int, now_ms: int) -> int:
        """Return the size, up to ``wanted``, that the next reply may have if all large ones may take ``total_max``."""
        if (free := total_max - sum(self._large.values())) < wanted and self._large:
            self._count_large([*self._large])
            free = total_max - sum(self._large.values()) + sum(map(self._large.__getitem__, self._idle(now_ms)))
        return min(wanted, max(free, SMALL_REPLY_BYTES))

    def _idle(self, now_ms: int) -> list[tuple[bytes, int]]:
        return [request for request in self._large if self.by_id[request[0]].used_ms + IDLE_MS <= now_ms]

    def _count_large(self, requests: Iterable[tuple[bytes, int]]) -> None:
        self._large = {
            (identity, sequence): size
            for identity, sequence in requests
            if (session := self.by_id.get(identity)) is not None
            and (size := _size(session.replies.get(sequence, (b"", b"")))) > SMALL_REPLY_BYTES
        }

    def store_late_reply(self, run: SessionRequest, reply: tuple[bytes, bytes], now_ms: int) -> None:
        """Store the delayed reply to a blocking request, unless the session has expired meanwhile."""
        session = self.by_id.pop(run.session, None)
        if session is not None:
            self.by_id[run.session] = session
            session.used_ms = now_ms
            self.store_reply(run, reply)

    def discard_reply(self, run: SessionRequest) -> None:
        """Discard the stored reply to a request that was undone, so that a retry runs it again."""
        session = self.by_id.get(run.session)
        if session is not None:
            session.replies.pop(run.sequence, None)

    def renew(self, identity: bytes, now_ms: int) -> None:
        """Restart the TTL of a session, unless it has expired."""
        session = self.by_id.pop(identity, None)
        if session is not None and now_ms < session.used_ms + session.ttl_ms:
            self.by_id[identity] = session
            session.used_ms = now_ms

    def collect(self, now_ms: int) -> None:
        """Remove a bounded number of expired sessions."""
        expired: list[bytes] = []
        for identity, session in self.by_id.items():
            if session.used_ms + session.ttl_ms > now_ms or len(expired) == COLLECT_PER_ENTRY:
                break
            expired.append(identity)
        for identity in expired:
            del self.by_id[identity]

    def packed(self) -> list[PackedSession]:
        """Return the sessions for a snapshot, least recently used first."""
        return [
            (
                identity,
                session.ttl_ms,
                session.used_ms,
                session.acknowledged,
                [(sequence, *reply) for sequence, reply in session.replies.items()],
            )
            for identity, session in self.by_id.items()
        ]

    def restore(self, packed: Iterable[PackedSession]) -> None:
        """Load the output of :meth:`packed` into this empty object."""
        for identity, ttl_ms, used_ms, acknowledged, replies in packed:
            kept = {sequence: (resp2, resp3) for sequence, resp2, resp3 in replies}
            self.by_id[identity] = Session(ttl_ms, used_ms, acknowledged, kept)
        self._count_large((identity, sequence) for identity, one in self.by_id.items() for sequence in one.replies)


def _size(reply: tuple[bytes, bytes]) -> int:
    return len(reply[0] or reply[1])


class SessionControl:
    """Applies ``RENEW id ...`` and ``CLOSE id ...``, which the proxy logs for its sessions from cluster version 10.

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
                sessions.by_id.pop(identity, None)
        else:
            raise CommandError("a control record for sessions must be RENEW or CLOSE")
        return OK

    def packed(self) -> bytes:
        return b""

    def restore(self, _packed: bytes, _keyspace: Keyspace) -> None:
        """Do nothing, because the snapshot's header holds the sessions."""
