"""A request with its retry state, and the client's side of the session that makes a write exactly-once."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, Final

import hiredis

from raftkv.client.block_timeouts import TIMEOUT_S_MIN, with_timeout
from raftkv.client.key_slots import SCRIPTS, finds_keys, keys_of, slots_of
from raftkv.client.nodes import STATUS
from raftkv.errors import RaftKVError, UnknownOutcomeError
from raftkv.protocol.decoder import ResponseError
from raftkv.protocol.slots import SlotOf, key_slot
from raftkv.routing.delivery import Delivery, Failure, Next

OUTSTANDING_MAX: Final = 1024
"""Maximum distance from a session's oldest unanswered sequence number to its newest. Beyond it, a new session opens."""
pack: Final[Callable[[Any], bytes]] = hiredis.pack_command  # its type stub accepts only tuples of one item
_MULTI: Final = pack((b"MULTI",))
_WHOLE_KEYSPACE: Final = pack((b"RAFT.KEYSPACE", b"ALL"))
_STRICT: Final = pack((b"RAFT.KEYSPACE", b"STRICT"))
_FIRST_ATTEMPT: Final = pack((b"RAFT.KEYSPACE", b"FIRST"))
_RETRY: Final = pack((b"RAFT.KEYSPACE", b"RETRY"))
_OWN_SHARD: Final = pack((b"RAFT.KEYSPACE", b"SHARD"))
PACKED_STATUS: Final = pack(tuple(STATUS))


class RequestKind(Enum):
    """The class of a request, which determines whether it may be retried. See :mod:`raftkv.client.policy`."""

    READ = "read"
    WRITE = "write"
    OTHER = "other"


@dataclass(slots=True, eq=False)
class Session:
    """The client's side of a session: assigns sequence numbers to writes and tracks the unanswered ones."""

    identity: bytes
    shard: int = 0
    acknowledged: int = 0
    """The highest sequence number up to which nothing will be retried, so that the server may drop those replies."""
    _next: int = 1
    _outstanding: dict[int, None] = field(default_factory=dict)  # ascending: sequences are handed out in order
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def take(self) -> int | None:
        """Return the next sequence number, or None if another could exceed the number of replies the server caches."""
        with self._lock:
            sequence = self._next
            if sequence - self.acknowledged > OUTSTANDING_MAX:
                return None
            self._next = sequence + 1
            self._outstanding[sequence] = None
            return sequence

    def release(self, sequence: int) -> None:
        """Record that ``sequence`` will not be retried."""
        with self._lock:
            self._outstanding.pop(sequence, None)
            self.acknowledged = next(iter(self._outstanding), self._next) - 1


@dataclass(slots=True, eq=False)
class Request(Delivery):
    """One command or one transaction, with its retry state and eventually its reply."""

    commands: Sequence[Sequence[bytes]]
    kind: RequestKind
    atomic: bool = False
    """Whether the commands are wrapped in MULTI and EXEC."""
    block_s: float = 0.0
    """How long the command may block on the server. That time does not count against any deadline."""
    reply: Any = None
    """The server's reply; an exception instance if it failed."""
    done: bool = False
    session: Session | None = None
    sequence: int = 0
    block_until: float | None = None
    """When the command's timeout ends, once it has been sent."""
    known_slots: set[int] | None = None
    """The value of :attr:`slots`, once a sharded cluster has made it matter."""
    slot_of: SlotOf = key_slot
    may_cross_slots: bool = True
    whole_keyspace: bool = False
    """Whether it is sent between RAFT.KEYSPACE ALL and SHARD, so that its node runs it on all shards that it needs."""
    is_strict: bool = False
    """Whether it is otherwise sent after RAFT.KEYSPACE STRICT, so that a script cannot take one shard's keys for all."""
    joined: tuple[Request, Sequence[Request]] | None = None
    """The unfinished RAFT.PIPELINE that begins with this request, and all that it stands for."""
    has_left_slots: bool = False
    """Whether a shard has found, while running it, that it needs other slots, as a script or a hook may."""
    names_attempt: bool = False
    """Whether FIRST or RETRY takes the place of ALL, as it may for a blocking command in a session."""
    spans_shards: bool = False
    """Whether the command needs all shards, as DBSIZE does."""
    is_refused_by_one_shard: bool = False

    @property
    def sole_command(self) -> Sequence[bytes]:
        """The command, or no words for a transaction."""
        return () if self.atomic else self.commands[0]

    @property
    def asks_status(self) -> bool:
        """Whether RAFT.STATUS follows, because no redirect or error would reveal that the cluster has become sharded."""
        return self.spans_shards and not self.is_refused_by_one_shard

    @property
    def slots(self) -> set[int]:
        """The slots of the keys."""
        if self.known_slots is None:
            self.known_slots = slots_of(self.commands, self.slot_of)
        return self.known_slots

    @property
    def keys(self) -> set[bytes]:
        """The keys that the commands name."""
        return {key for argv in self.commands for key in keys_of(argv)}

    def place(self, slot_of: SlotOf) -> None:
        """Adopt the client's placement rules. A request in doubt is repeated as it was sent."""
        if slot_of is not self.slot_of and not self.in_doubt:
            self.slot_of, self.known_slots = slot_of, None

    @property
    def crosses_slots(self) -> bool:
        """Whether a sharded cluster is to run the request as a transaction across slots."""
        return len(self.slots) > 1 and self.may_cross_slots

    @property
    def finds_keys(self) -> bool:
        """Whether it may turn out to need keys in other slots, and is then to run as a transaction across slots."""
        return self.may_cross_slots and any(map(finds_keys, self.commands))

    @property
    def is_script(self) -> bool:
        """Whether it is a single script."""
        return not self.atomic and self.commands[0][0].upper() in SCRIPTS

    @property
    def replies(self) -> int:
        """How many replies the server sends."""
        own = (len(self.commands) + 2 if self.atomic else 1) + 2 * (self.whole_keyspace or self.is_strict)
        return own + (self.spans_shards and self.asks_status)

    @property
    def exec_at(self) -> int:
        """The position of EXEC's reply among those of a transaction."""
        return self.whole_keyspace + len(self.commands) + 1

    def reply_among(self, replies: Sequence[Any]) -> Any:
        """Return the first error among the replies to one attempt, which is why EXEC failed, or else the result."""
        own = replies[:-1] if self.asks_status else replies
        mode, own = (own[0], own[1:-1]) if self.whole_keyspace else (None, own[1:-1] if self.is_strict else own)
        reply = next((reply for reply in own if isinstance(reply, ResponseError)), own[-1])
        if isinstance(mode, ResponseError) and self.kind is RequestKind.READ and not isinstance(reply, ResponseError):
            return ResponseError(f"CROSSSLOT the node has read only its own shard; upgrade it ({mode})")
        return reply

    def finish(self, reply: Any) -> None:
        """Complete the request with ``reply``."""
        self.release_sequence()
        self.reply = reply
        self.done = True

    def release_sequence(self) -> None:
        """Release the sequence number, if there is one, so that the server may drop the cached reply."""
        if self.session is not None:
            self.session.release(self.sequence)

    def reject(self, error: RaftKVError) -> None:
        """Fail a request that cannot be sent. If an earlier attempt is in doubt, the outcome stays unknown."""
        doubt = UnknownOutcomeError(f"the command may have taken effect, and its reply cannot be retrieved: {error}")
        self.finish(doubt if self.in_doubt else error)

    def start_anew_after(self, failure: Failure) -> bool:
        """Record a failure, and leave the session if that is safe. Return whether it is."""
        if is_safe := self.after(failure) is Next.START_ANEW:
            self.leave_session()
        return is_safe

    def leave_session(self) -> None:
        """Make the next attempt a new request. No earlier attempt may have run, or be able to."""
        self.release_sequence()
        self.session, self.in_doubt = None, False

    def update_timeout(self, now: float, limit_s: float) -> None:
        """Start a blocking command's timeout at its first attempt. Each one sends what is left, up to ``limit_s``."""
        if self.block_until is None:
            self.block_until = now + self.block_s
            if self.block_s <= limit_s:
                return
        self.block_s = max(TIMEOUT_S_MIN, self.block_until - now)
        self.commands = [with_timeout(self.commands[0], min(self.block_s, limit_s))]

    def may_block_at(self, now: float) -> bool:
        """Return whether a blocking command that has been sent has any of its timeout left."""
        return self.block_until is not None and now < self.block_until

    def encode(self) -> bytes:
        """Return the bytes to send for one attempt."""
        argv, session = (b"EXEC",) if self.atomic else self.commands[0], self.session
        if session is None:
            last = pack(tuple(argv))
        else:
            last = pack((b"RAFT.SESSION", b"RUN", session.identity, self.sequence, session.acknowledged, *argv))
        if self.atomic:
            last = b"".join([_MULTI, *map(pack, map(tuple, self.commands)), last])
        if self.whole_keyspace:
            mode = (_RETRY if self.in_doubt else _FIRST_ATTEMPT) if self.names_attempt else _WHOLE_KEYSPACE
            last = mode + last + _OWN_SHARD
        elif self.is_strict:
            last = _STRICT + last + _OWN_SHARD
        return last + PACKED_STATUS if self.spans_shards and self.asks_status else last


def is_stored_refusal(reply: ResponseError) -> bool:
    """Return whether a refusal of RAFT.SESSION RUN is the session's stored reply, so that every attempt gets it.

    Any other refusal is about this attempt only: an earlier one may have run, or may still be on its way.
    """
    return reply.code == "MOVED" or (reply.code == "TRYAGAIN" and "slots are moving" in reply.message)
