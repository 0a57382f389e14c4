"""Peer messages and their wire format.

A frame is ``u32 length | u8 kind | body`` (network order). No message depends on another one arriving: any message may
be lost, duplicated or reordered, on one connection or across reconnects.

A large frame may be split into fragments, so that other frames can be interleaved. Each fragment is itself a frame with
the body ``u32 head | u32 total | u32 offset | bytes``, carrying bytes ``[offset, offset + n)`` of the ``total`` bytes
of kind and body. A frame's fragments are sent in order and never mixed with another frame's fragments. The first
``head`` bytes are everything before the final payload. No fragment spans that boundary, so the payload can be
reassembled in its own buffer.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Sequence
from io import BytesIO
from typing import Final, TypeAlias

from msgspec import Struct
from msgspec.structs import astuple

from raftkv.errors import ProtocolError
from raftkv.fast import read_frames

Entry: TypeAlias = tuple[bytes, int, int]
"""(payload, index, term), the engine's own order."""

MAX_FRAME_BYTES: Final = 640 * 1024 * 1024
"""The largest accepted frame: one maximum-size command plus its envelope. A larger frame closes the link."""
ENTRY_BYTES_MAX: Final = MAX_FRAME_BYTES - 1024 * 1024
"""The largest log entry or forwarded request, chosen so that it fits in one frame with its headers. A larger entry
could be appended to the leader's log but never replicated.
"""
FRAGMENT_BYTES: Final = 128 * 1024
"""The payload size of one fragment. A 10 Mbit/s link sends it in a tenth of a second."""

Buffer: TypeAlias = bytes | memoryview


class AppendEntries(Struct, frozen=True):
    """Leader to follower: entries after ``prev_index``, or none as a heartbeat (Raft, figure 2)."""

    term: int
    sequence: int
    """Numbers the leader's appends on this link. The reply echoes it, so that stale replies can be recognised."""
    commit: int
    prev_index: int
    prev_term: int
    entries: Sequence[Entry]
    """Contiguous, the first at ``prev_index + 1``."""


class Heartbeat(Struct, frozen=True):
    """Leader to a follower that is receiving entries or a snapshot: a heartbeat that, unlike an empty AppendEntries,
    has no previous log index.

    It can therefore safely overtake the data in flight. An empty AppendEntries that did so would be rejected, because
    the follower would not have its previous index yet.
    """

    term: int
    sequence: int
    commit: int
    """An index that is committed and that this follower has acknowledged in this term."""


class AppendReply(Struct, frozen=True):
    """Follower to leader: the reply to an append, sent only after the entries it covers are durable."""

    term: int
    """The term of the append being replied to."""
    sequence: int
    next_index: int
    """On success, the first index that the follower lacks. Otherwise, the index from which to resend."""
    reset: bool
    success: bool


class RequestVote(Struct, frozen=True):
    """Candidate to all voters: requests a vote. Sent only after the candidate's own vote is durable."""

    term: int
    last_index: int
    last_term: int
    transfer: bool
    """Whether the election is part of a leadership transfer, which overrides leader stickiness."""


class Vote(Struct, frozen=True):
    """A granted vote, sent only after it is durable."""

    term: int


class PreVote(Struct, frozen=True):
    """Asks whether the receiver would vote for the sender in ``term``. The request does not change the receiver's term
    or vote (Raft thesis 9.6).
    """

    term: int
    last_index: int
    last_term: int


class PreVoteGranted(Struct, frozen=True):
    """Grants the pre-vote for ``term``."""

    term: int


class RestartedVote(Struct, frozen=True):
    """To a candidate that supports cluster version 11: a :class:`Vote` or :class:`PreVoteGranted` of a member that has not
    caught up with a leader since its start (:mod:`raftkv.consensus.restart`).
    """

    term: int
    lost_term: int
    """The last term in which the sender may have acknowledged entries that it no longer has, or 0."""
    is_pre_vote: bool


class TermNotice(Struct, frozen=True):
    """Tells a peer that its term is stale. The peer adopts the sender's higher ``term``.

    Without this, a node whose term is ahead of the leader's could not rejoin the cluster.
    """

    term: int


class TimeoutNow(Struct, frozen=True):
    """Leader to follower: start an election at once (leadership transfer, Raft thesis 3.10)."""

    term: int


class ReadProbe(Struct, frozen=True):
    """Leader to follower: requests confirmation of leadership in ``term`` (ReadIndex, Raft thesis 6.4)."""

    term: int
    round: int


class ReadProbeAck(Struct, frozen=True):
    """Follower to leader: confirms leadership in ``term`` for the probe round ``round``."""

    term: int
    round: int


class ReadIndexRequest(Struct, frozen=True):
    """Follower to leader: requests a read index for linearizable reads."""

    request: int


class ReadIndexReply(Struct, frozen=True):
    """Leader to follower: the read ``index`` for a linearizable read, and the leader's time. Index 0 means that the
    sender is not the leader or has lost its quorum.
    """

    request: int
    index: int
    now_ms: int


class FollowerReadRequest(Struct, frozen=True):
    """Follower to a leader that supports cluster version 10: a :class:`ReadIndexRequest` that also confirms the
    leadership (:mod:`raftkv.consensus.reads.follower_reads`).
    """

    term: int
    """The follower's current term."""
    request: int


class FollowerReadReply(Struct, frozen=True):
    """The reply to a :class:`FollowerReadRequest`: a :class:`ReadIndexReply` with the term of the entry at ``index``."""

    request: int
    index: int
    index_term: int
    now_ms: int


SEAL_BYTES: Final = 20
"""The size of a seal: the checksums that distinguish different files of the same snapshot
(:mod:`persistence.snapshot_file`).
"""
REPAIR_TERM: Final = 0
"""The term in the chunks and acks of a snapshot that replaces a replica's untrusted state. The sender need not be the
leader, and no leader has term 0.
"""


class SnapshotChunk(Struct, frozen=True):
    """One chunk of a snapshot file: the bytes ``[offset, offset + len(data))``. The snapshot's last log entry has
    ``index`` and ``last_term``.
    """

    term: int
    index: int
    last_term: int
    total_bytes: int
    """The file size. Together with ``seal``, the checksums at the end of the file, it identifies the file."""
    seal: bytes
    offset: int
    data: bytes
    """Never empty, and never beyond ``total_bytes``."""


class SnapshotAck(Struct, frozen=True):
    """Acknowledges the first ``offset`` bytes of a snapshot file and requests the next chunk. ``seal``, the checksums
    at the end of the file, identifies the file.
    """

    term: int
    index: int
    seal: bytes
    offset: int
    installed: bool
    """Whether the follower has installed the snapshot and needs no more chunks."""
    damaged: bool
    """Whether the received data failed verification and was discarded."""


class RepairRequest(Struct, frozen=True):
    """Asks any member for a snapshot that covers ``index`` (:mod:`raftkv.consensus.repair.state_repair`). Sent repeatedly."""

    index: int


class RepairReply(Struct, frozen=True):
    """Whether the member is writing or sending the snapshot that a :class:`RepairRequest` asked for."""

    accepted: bool


class ApplyStatus(Struct, frozen=True):
    """A member's report of how far it has applied the log, and of any entry that it failed to apply.

    A member that has paused apply broadcasts this message. The other members reply with their own ApplyStatus
    (:mod:`raftkv.consensus.repair.apply_recovery`).
    """

    applied: int
    paused: bool
    valid: bool
    """Whether the sender's state is correct as of ``applied``, so that it can repair other members."""
    failed_entry: int
    """The entry that the sender has given up on, or 0. The remaining fields describe that failure."""
    aborts: int
    """How many abort records (orders to skip a command of the failed entry) the sender obeyed in its last attempt to
    apply the entry.
    """
    group: int
    command: int
    applied_before: bool
    """The sender applied the entry successfully in the past, so it may have been acknowledged."""


class DigestRequest(Struct, frozen=True):
    """Leader to all: requests a state digest as of entry ``index`` (:mod:`raftkv.consensus.repair.verification`)."""

    term: int
    round: int
    index: int


class DigestReport(Struct, frozen=True):
    """Any member to all: the reply to the :class:`DigestRequest` with the same term, round and index."""

    term: int
    round: int
    index: int
    digest: int
    copied: bool
    """Whether the digest is not independent evidence: the sender's state was loaded from a leader's snapshot and not
    verified since, or it contradicts results that a leader may have acknowledged.
    """


class HashRequest(Struct, frozen=True):
    """Any member to a peer that supports cluster version 11: asks for the hash of the computed writes in the entries after
    ``after``, up to ``last`` (:mod:`raftkv.consensus.repair.running_hash`).
    """

    after: int
    last: int
    wants_round: bool
    """Whether the sender asks the leader for a comparison of full digests."""


class HashReport(Struct, frozen=True):
    """The reply to a :class:`HashRequest`, for the part of the range that the sender knows. That may be empty."""

    after: int
    last: int
    value: int
    is_acknowledged: bool
    """Whether the sender's results are known to be those that the leader sent to clients."""


class Ping(Struct, frozen=True):
    """Any node to a peer that supports cluster version 10: asks for a :class:`Pong`, to measure the round-trip time."""

    sent_us: int
    """The sender's monotonic time."""
    wall_ms: int
    """The sender's wall clock. A link opens with a ping, so a new leader knows the clocks of those who voted for it."""


class Pong(Struct, frozen=True):
    """The reply to the :class:`Ping` with the same ``sent_us``."""

    sent_us: int


class PlacementReport(Struct, frozen=True):
    """Any member to the others that support cluster version 10: where it is, and whether it can lead
    (:mod:`raftkv.consensus.placement`). Sent repeatedly.
    """

    zone: bytes
    """Padded with zero bytes on the wire."""
    priority: int
    health: int
    hears_receiver: bool
    """Whether the sender has recently had a report from the receiver."""
    applied: int
    pinned_term: int
    """The latest term whose leader an operator chose, or 0."""


class Application(Struct, frozen=True):
    """Opaque bytes from the server layer (forwarded commands and their replies)."""

    data: bytes
    is_reply: bool = False
    """Whether this is a reply, which is never retransmitted. Used only by the sending link, and not encoded."""


Message: TypeAlias = (
    AppendEntries
    | Heartbeat
    | AppendReply
    | RequestVote
    | Vote
    | PreVote
    | PreVoteGranted
    | RestartedVote
    | TermNotice
    | TimeoutNow
    | ReadProbe
    | ReadProbeAck
    | ReadIndexRequest
    | ReadIndexReply
    | FollowerReadRequest
    | FollowerReadReply
    | SnapshotChunk
    | SnapshotAck
    | Application
    | RepairRequest
    | RepairReply
    | DigestRequest
    | DigestReport
    | HashRequest
    | HashReport
    | ApplyStatus
    | PlacementReport
    | Ping
    | Pong
)

_LENGTH: Final = struct.Struct("!I")
_HEAD: Final = struct.Struct("!IB")
_FRAGMENT: Final = struct.Struct("!III")
_APPEND: Final = struct.Struct("!QQQQQI")
_APPEND_HEAD: Final = struct.Struct(_HEAD.format + _APPEND.format[1:])
_ENTRY: Final = struct.Struct("!QI")
_CHUNK: Final = struct.Struct(f"!QQQQ{SEAL_BYTES}sQ")

_KIND_APPEND: Final = 1
_KIND_CHUNK: Final = 2
_KIND_APPLICATION: Final = 3
_KIND_FRAGMENT: Final = 4

_FIXED_KINDS: Final[dict[int, tuple[Callable[..., Message], str]]] = {
    10: (Heartbeat, "QQQ"),
    11: (AppendReply, "QQQ??"),
    12: (RequestVote, "QQQ?"),
    13: (Vote, "Q"),
    14: (PreVote, "QQQ"),
    15: (PreVoteGranted, "Q"),
    16: (TermNotice, "Q"),
    17: (TimeoutNow, "Q"),
    18: (ReadProbe, "QQ"),
    19: (ReadProbeAck, "QQ"),
    20: (ReadIndexRequest, "Q"),
    21: (ReadIndexReply, "QQQ"),
    22: (SnapshotAck, f"QQ{SEAL_BYTES}sQ??"),
    23: (RepairRequest, "Q"),
    24: (RepairReply, "?"),
    25: (DigestRequest, "QQQ"),
    26: (DigestReport, "QQQQ?"),
    27: (ApplyStatus, "Q??QQqq?"),
    28: (Ping, "QQ"),
    29: (Pong, "Q"),
    30: (FollowerReadRequest, "QQ"),
    31: (FollowerReadReply, "QQQQ"),
    32: (PlacementReport, "64sHB?QQ"),
    33: (RestartedVote, "QQ?"),
    40: (HashRequest, "QQ?"),
    41: (HashReport, "QQQ?"),
}
"""The messages of a fixed size by kind, with the layout of their fields in the order of their declaration."""
_FIXED: Final = {kind: (made, struct.Struct("!" + layout)) for kind, (made, layout) in _FIXED_KINDS.items()}
_LAYOUTS: Final = {
    kind: (made, layout.encode()) for kind, (made, layout) in _FIXED_KINDS.items() if set(layout) <= {"Q", "?"}
} | {_KIND_APPEND: (AppendEntries, b"QQQQQ*"), _KIND_APPLICATION: (Application, b"s")}
"""The messages that :func:`raftkv.fast.read_frames` decodes."""
_ENCODING_OF: Final[dict[object, tuple[bytes, struct.Struct]]] = {
    made: (_HEAD.pack(1 + form.size, kind), form) for kind, (made, form) in _FIXED.items()
}


def encode(message: Message) -> list[bytes]:
    """Encode ``message`` as a frame, returned as consecutive buffers so that large payloads are not copied. A message
    without a payload is one buffer.
    """
    if type(message) is AppendEntries:
        term, sequence, commit, prev_index, prev_term, entries = astuple(message)
        parts = [b""]
        size = 1 + _APPEND.size
        for payload, _, entry_term in entries:
            parts += (_ENTRY.pack(entry_term, len(payload)), payload)
            size += _ENTRY.size + len(payload)
        parts[0] = _APPEND_HEAD.pack(size, _KIND_APPEND, term, sequence, commit, prev_index, prev_term, len(entries))
        return parts
    fixed = _ENCODING_OF.get(type(message))
    if fixed is not None:
        return [fixed[0] + fixed[1].pack(*astuple(message))]
    if isinstance(message, Application):
        return [_HEAD.pack(1 + len(message.data), _KIND_APPLICATION), message.data]
    assert isinstance(message, SnapshotChunk)
    chunk = _CHUNK.pack(*astuple(message)[:-1])
    return [_HEAD.pack(1 + len(chunk) + len(message.data), _KIND_CHUNK), chunk, message.data]


def frame_bytes(parts: Sequence[bytes]) -> int:
    """Return the length of an encoded frame, excluding the four-byte length prefix."""
    length: int = _LENGTH.unpack_from(parts[0])[0]
    return length


def fragments(parts: Sequence[bytes]) -> Iterator[list[Buffer]]:
    """Split an encoded frame into fragments without copying. Each fragment is a list of consecutive buffers."""
    total = frame_bytes(parts)
    head = total - len(parts[-1])
    yield from _region((parts[0][_LENGTH.size :], *parts[1:-1]), head, total, 0)
    yield from _region(parts[-1:], head, total, head)


def _region(parts: Sequence[bytes], head: int, total: int, offset: int) -> Iterator[list[Buffer]]:
    piece: list[Buffer] = []
    size = 0
    for part in parts:
        rest = memoryview(part)
        while rest:
            taken = rest[: FRAGMENT_BYTES - size]
            rest = rest[len(taken) :]
            piece.append(taken)
            size += len(taken)
            if size == FRAGMENT_BYTES:
                yield _fragment(head, total, offset, size, piece)
                offset += size
                piece, size = [], 0
    if piece:
        yield _fragment(head, total, offset, size, piece)


def _fragment(head: int, total: int, offset: int, size: int, piece: list[Buffer]) -> list[Buffer]:
    return [_HEAD.pack(1 + _FRAGMENT.size + size, _KIND_FRAGMENT) + _FRAGMENT.pack(head, total, offset), *piece]


def decode(frame: memoryview | bytes, tail: bytes = b"") -> Message:
    """Decode a frame without its length prefix. Raises ProtocolError if it is malformed.

    A fragmented frame may come in two buffers: ``frame`` is its beginning and ``tail`` is the rest. If ``tail`` is
    exactly the message's payload, it is used without copying.
    """
    if not frame:
        msg = "empty peer frame"
        raise ProtocolError(msg)
    kind = frame[0]
    body = memoryview(frame)[1:]
    try:
        if kind == _KIND_APPEND:
            return _decode_append(body, tail)
        if kind == _KIND_APPLICATION:
            return Application(_last(body, 0, tail))
        if kind == _KIND_CHUNK:
            return _decode_chunk(body, tail)
        message_type, form = _FIXED[kind]
        return message_type(*form.unpack(bytes(body) + tail if tail else body))
    except (struct.error, KeyError) as error:
        msg = f"peer frame of kind {kind} with {len(body) + len(tail)} bytes is malformed ({error})"
        raise ProtocolError(msg) from error


def _last(body: memoryview, at: int, tail: bytes) -> bytes:
    """Return ``body[at:] + tail``, without copying ``tail`` when nothing precedes it."""
    return tail if at == len(body) else bytes(body[at:]) + tail


def _decode_chunk(body: memoryview, tail: bytes) -> SnapshotChunk:
    term, index, last_term, total_bytes, seal, offset = _CHUNK.unpack_from(body)
    data = _last(body, _CHUNK.size, tail)
    if not data or offset + len(data) > total_bytes:
        msg = f"snapshot chunk of {len(data)} bytes at offset {offset} lies outside a file of {total_bytes} bytes"
        raise ProtocolError(msg)
    return SnapshotChunk(term, index, last_term, total_bytes, seal, offset, data)


def _decode_append(body: memoryview, tail: bytes) -> AppendEntries:
    term, sequence, commit, prev_index, prev_term, count = _APPEND.unpack_from(body)
    at, size = _APPEND.size, len(body) + len(tail)
    entries: list[Entry] = []
    index = prev_index
    for _ in range(count):
        entry_term, length = _ENTRY.unpack_from(body, at)
        at += _ENTRY.size
        end = at + length
        if end > len(body) and end != size:
            msg = "append frame ends inside an entry"
            raise ProtocolError(msg)
        index += 1
        entries.append((_last(body, at, tail) if end == size else bytes(body[at:end]), index, entry_term))
        at = end
    if at != size:
        msg = f"append frame has {size - at} bytes after its last entry"
        raise ProtocolError(msg)
    return AppendEntries(term, sequence, commit, prev_index, prev_term, entries)


class FrameReader:
    """Splits a byte stream into messages and reassembles fragmented frames. Buffers at most MAX_FRAME_BYTES."""

    __slots__ = ("_buffer", "_head", "_need", "_parts", "_shape", "_tail")

    def __init__(self) -> None:
        self._buffer = b""
        self._parts: list[bytes] = []
        self._need = 0
        self._shape: tuple[int, int] | None = None
        """The (head, total) sizes of the frame being reassembled."""
        self._head = BytesIO()
        self._tail = BytesIO()
        """The payload being reassembled. BytesIO grows in place and shares its buffer, so a large payload is not
        copied.
        """

    @property
    def is_within_frame(self) -> bool:
        """Whether the data so far ends in the middle of a message."""
        return bool(self._need or self._buffer or self._shape)

    def feed(self, data: bytes) -> list[Message]:
        """Return the messages that ``data`` completes.

        Raises ProtocolError on an oversized or malformed frame, or on a fragment that does not continue the previous
        one.
        """
        if self._need:
            self._need -= len(data)
            self._parts.append(data)
            if self._need > 0:
                return []
            data = b"".join(self._parts)
            self._parts = []
            self._need = 0
        elif self._buffer:
            data = self._buffer + data
        messages: list[Message]
        messages, at = read_frames(data, _LAYOUTS)
        size = len(data)
        if at == size:
            self._buffer = b""
            return messages
        view = memoryview(data)
        while size - at >= 4:
            (length,) = _LENGTH.unpack_from(view, at)
            if not 0 < length <= MAX_FRAME_BYTES:
                msg = f"peer frame of {length} bytes; the allowed size is 1 to {MAX_FRAME_BYTES}"
                raise ProtocolError(msg)
            end = at + 4 + length
            if end > size:
                rest = data[at:]
                self._parts, self._need, self._buffer = [rest], end - size, b""
                return messages
            if data[at + 4] != _KIND_FRAGMENT:
                messages.append(decode(view[at + 4 : end]))
            elif self._add_fragment(view[at + 5 : end]):
                messages.append(decode(self._head.getvalue(), self._tail.getvalue()))
                self._shape, self._head, self._tail = None, BytesIO(), BytesIO()
            at = end
        self._buffer = data[at:]
        return messages

    def _add_fragment(self, body: memoryview) -> bool:
        """Add one fragment. Return True if its frame is now complete."""
        piece = body[_FRAGMENT.size :]
        if not piece:
            msg = f"fragment frame of {len(body)} bytes has no payload"
            raise ProtocolError(msg)
        head, total, offset = _FRAGMENT.unpack_from(body)
        received, end = self._head.tell() + self._tail.tell(), offset + len(piece)
        whole = end <= head or offset >= head
        if (self._shape or (head, total)) != (head, total) or offset != received or not whole or end > total:
            msg = (
                f"fragment at offset {offset} ({len(piece)} bytes; frame head {head}, tail {total - head}) does not "
                f"continue the {received} bytes received of frame {self._shape}"
            )
            raise ProtocolError(msg)
        if not 0 < head <= total <= MAX_FRAME_BYTES:
            msg = f"fragmented frame of {total} bytes (limit {MAX_FRAME_BYTES}) with a head of {head} bytes is invalid"
            raise ProtocolError(msg)
        self._shape = (head, total)
        (self._head if end <= head else self._tail).write(piece)
        return bool(end == total)
