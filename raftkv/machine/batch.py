"""The format of a log entry: a batch of command groups that hold the clients' own RESP bytes.

    entry  = u8 0 | u8 version | u64 stamp_ms | group*
    group  = u8 kind | u8 database | u32 commands | u32 bytes | head | RESP bytes

``stamp_ms`` is the leader's clock; the state machine never lets time go back, whatever the timestamps say. ``bytes``
counts head and RESP bytes together. Heads by kind:

=========  =================================================================================
PLAIN      none: independent commands
TXN        u16 watches, then each: u8 database | u64 index | u32 length | key. One atomic group
OPEN       u64 ttl_ms: a new client session
RUN        16 bytes session | u64 sequence | u64 acknowledged | u8 inner kind | inner head
WATCH      none: the RESP bytes are one command whose arguments are the keys
TICK       none: advances time, so that keys expire even when there are no writes
DIGEST     u64 index | u64 digest: the leader's state digest after applying ``index``
ALARM      none: the RESP bytes are one command, see :mod:`raftkv.machine.alarms`
MODES      none: the RESP bytes are one command, see :mod:`raftkv.machine.modes`
WAITING    none: the RESP bytes are one command or two, see :mod:`raftkv.machine.blocked_clients`
ORDER      none: the RESP bytes are one command, see :mod:`raftkv.machine.components`
FORWARDED  u64 origin | u64 sequence | u64 previous. Nested groups replace the RESP bytes, see
           :mod:`raftkv.machine.origins`
FENCE      u64 index: the entry that created the branch in ``database``. Clients' later groups for
           it, in this entry or forwarded batch, are refused once that branch is gone, except
           for retries, which get their stored replies
=========  =================================================================================

From cluster version 10, a RUN may hold a whole pipeline, and keeps all its replies. Its inner kind is then 128 plus the
RESP version of the replies. From cluster version 11, 4 is added if the pipeline stops at a command that is refused.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

import msgspec

from raftkv.errors import InvariantError
from raftkv.fast import parse, read_groups
from raftkv.protocol.parser import parse_in_chunks
from raftkv.versions import LATEST

VERSION: Final = LATEST
"""The newest entry format. An entry's version is the cluster version it was proposed under (:mod:`raftkv.versions`)."""
PLAIN: Final = 0
TXN: Final = 1
OPEN: Final = 2
RUN: Final = 3
WATCH: Final = 4
TICK: Final = 5
DIGEST: Final = 6
ALARM: Final = 7
MODES: Final = 8
WAITING: Final = 9
ORDER: Final = 10
FORWARDED: Final = 11
FENCE: Final = 12
FORWARDABLE: Final = frozenset({PLAIN, TXN, OPEN, WATCH, TICK, MODES, WAITING, ORDER, FENCE})
"""The kinds of command group that a follower's forwarded batch (FORWARDED) may hold.

ALARM is excluded: it has to be the last group of its log entry, which a nested group cannot ensure.
"""

IN_ORDER: Final = 4
_PIPELINE: Final = 128
_PIPELINES: Final = {_PIPELINE + sum(numbers): numbers for numbers in ((2,), (3,), (2, IN_ORDER), (3, IN_ORDER))}
"""``Group.numbers`` of a pipeline in a session, by its inner kind."""
_ENTRY: Final = struct.Struct("!BBQ")
_GROUP: Final = struct.Struct("!BBII")
_COUNT: Final = struct.Struct("!H")
_WATCH: Final = struct.Struct("!BQI")
_RUN: Final = struct.Struct("!16sQQB")
_NUMBERS: Final = {
    OPEN: struct.Struct("!Q"),
    DIGEST: struct.Struct("!QQ"),
    FORWARDED: struct.Struct("!QQQ"),
    FENCE: struct.Struct("!Q"),
}
"""The layout of ``Group.numbers``, by the kind of group."""
_FEW_COMMANDS: Final = 64
_NO_WATCHES: Final = _COUNT.pack(0)
_ENTRY_BYTES: Final = _ENTRY.size
_GROUP_BYTES: Final = _GROUP.size

RUN_HEAD_BYTES: Final = _RUN.size
SESSION_ID_BYTES: Final = 16
COMMAND_BYTES_MIN: Final = 10
"""The size of the shortest command (``*1 $0`` and three CRLFs). It bounds how many commands a group can declare."""


@dataclass(frozen=True, slots=True)
class WatchedKey:
    """A key under WATCH. The transaction aborts if the key changed after log entry ``index``, which began the watch."""

    database: int
    key: bytes
    index: int


class SessionRequest(msgspec.Struct, frozen=True):
    """Identifies a group of commands as one request of a client session, so that a retry is not executed twice."""

    session: bytes
    """The session ID, of SESSION_ID_BYTES bytes."""
    sequence: int
    acknowledged: int
    """The client has received the replies up to this sequence number, so they may be discarded."""


class Group(NamedTuple):
    """One item of a log entry, such as a transaction or a run of independent commands. An entry holds a list of these.

    ``commands`` is the number of RESP commands in ``data``.
    """

    kind: int
    database: int
    commands: int
    data: bytes | memoryview
    """The RESP bytes. A memoryview if the entry was one, so that large values are copied only once, into the state."""
    watches: tuple[WatchedKey, ...] = ()
    run: SessionRequest | None = None
    numbers: tuple[int, ...] = ()
    """(ttl_ms,) for OPEN; (index, digest) for DIGEST; (origin, sequence, previous) for FORWARDED; (index,) for FENCE;
    (RESP version,) for a PLAIN group that is a pipeline in a session, followed by IN_ORDER if no command may overtake a
    refused one.
    """

    @property
    def is_session_pipeline(self) -> bool:
        """Whether this is a session request whose reply consists of the replies to all its commands."""
        return self.kind == PLAIN and bool(self.numbers)


new_group: Final = partial(tuple.__new__, Group)
"""Makes a :class:`Group` from a tuple of all its fields, several times as fast as the constructor."""
plain_head: Final = partial(_GROUP.pack, PLAIN)
"""Encodes (database, commands, bytes), which precede the RESP bytes of independent commands."""
session_head: Final = partial(struct.Struct(_GROUP.format + _RUN.format[1:]).pack, RUN)
"""Encodes (database, commands, bytes, session, sequence, acknowledged, inner kind), which begin a session request."""


def header(stamp_ms: int, version: int = 1) -> bytes:
    """Encode the header of an entry."""
    return _ENTRY.pack(0, version, stamp_ms)


def tick_group() -> Group:
    """Return the content of a log entry without commands. The entry's only effect is to advance the state machine's
    time to the entry's timestamp.
    """
    return Group(TICK, 0, 0, b"")


def plain(database: int, commands: int, chunks: Sequence[bytes]) -> list[bytes]:
    """Encode independent commands, given as RESP bytes in ``chunks``, for a log entry. Return buffers to be joined."""
    return [plain_head(database, commands, sum(map(len, chunks))), *chunks]


def encode_group(group: Group) -> bytes:
    """Encode one item of a log entry, such as a transaction.

    If ``group.run`` is set, the commands belong to a client session. The item is then encoded with kind RUN, which adds
    the session ID and sequence number so that a retry is not executed twice.
    """
    kind, database, commands, data, watches, run, numbers = group
    head = b"" if kind == PLAIN else _NO_WATCHES if kind == TXN and not watches else _encode_head(group)
    if run is not None:
        inner = _PIPELINE + sum(numbers) if numbers else kind
        head = _RUN.pack(run.session, run.sequence, run.acknowledged, inner) + head
        kind = RUN
    return _GROUP.pack(kind, database, commands, len(head) + len(data)) + head + data


def _encode_head(group: Group) -> bytes:
    if group.kind == TXN:
        parts = [_COUNT.pack(len(group.watches))]
        for key in group.watches:
            parts += (_WATCH.pack(key.database, key.index, len(key.key)), key.key)
        return b"".join(parts)
    return _NUMBERS[group.kind].pack(*group.numbers) if group.kind in _NUMBERS else b""


def timestamp_of(entry: bytes) -> int:
    """Return the leader's timestamp of an entry. Raise InvariantError if it is damaged or of an unknown version."""
    if len(entry) < _ENTRY_BYTES:
        msg = f"log entry of {len(entry)} bytes ends inside its header"
        raise InvariantError(msg)
    stamp_ms: int
    _, version, stamp_ms = _ENTRY.unpack_from(entry)
    if not 1 <= version <= VERSION:
        msg = f"log entry of version {version}, this node reads 1 to {VERSION}: upgrade it"
        raise InvariantError(msg)
    return stamp_ms


def groups_in(forwarded: Group) -> list[Group]:
    """Return the command groups in a batch that a follower forwarded. Raises InvariantError if the batch is damaged."""
    found = groups(forwarded.data, 0)
    for group in found:
        if group.kind not in FORWARDABLE:
            msg = f"log entry holds a forwarded group of kind {group.kind}, which cannot be forwarded"
            raise InvariantError(msg)
    return found


def groups(entry: bytes | memoryview, at: int = _ENTRY_BYTES) -> list[Group]:
    """Return the command groups in a log entry, whose ``data`` are slices of the entry.

    Raises InvariantError if the entry is damaged.
    """
    found, at = read_groups(entry, at, Group, SessionRequest)
    end = len(entry)
    while at < end:
        if at + _GROUP_BYTES > end:
            msg = f"log entry of {end} bytes ends inside the head of a group"
            raise InvariantError(msg)
        kind, database, commands, size = _GROUP.unpack_from(entry, at)
        at += _GROUP_BYTES
        if at + size > end:
            msg = f"log entry ends inside a group: {at + size} bytes declared, {end} found"
            raise InvariantError(msg)
        if commands * COMMAND_BYTES_MIN > size:
            msg = f"log entry holds a group of {size} bytes that declares {commands} commands"
            raise InvariantError(msg)
        if kind == PLAIN:
            found.append(new_group((PLAIN, database, commands, entry[at : at + size], (), None, ())))
        else:
            found.append(_decode(kind, database, commands, entry[at : at + size]))
        at += size
    return found


def _decode(kind: int, database: int, commands: int, body: bytes | memoryview) -> Group:
    run: SessionRequest | None = None
    watches: tuple[WatchedKey, ...] = ()
    numbers: tuple[int, ...] = ()
    at, outer = 0, kind
    try:
        if kind == RUN:
            session, sequence, acknowledged, kind = _RUN.unpack_from(body)
            run = SessionRequest(session, sequence, acknowledged)
            at = _RUN.size
            if kind in _PIPELINES:
                return new_group((PLAIN, database, commands, body[at:], (), run, _PIPELINES[kind]))
        if kind == TXN:
            watches, at = _decode_watches(body, at)
        elif (layout := _NUMBERS.get(kind)) is not None:
            numbers = layout.unpack_from(body, at)
            at += layout.size
    except struct.error as error:
        msg = f"log entry holds a group of kind {outer} that ends inside its head ({error})"
        raise InvariantError(msg) from error
    if kind > FENCE:
        msg = f"log entry holds a group of unknown kind {kind}: upgrade this node"
        raise InvariantError(msg)
    if run is not None and kind not in {PLAIN, TXN, ORDER}:
        msg = f"log entry holds a session's request of kind {kind}, which is not valid in a session"
        raise InvariantError(msg)
    return new_group((kind, database, commands, body[at:], watches, run, numbers))


def _decode_watches(body: bytes | memoryview, at: int) -> tuple[tuple[WatchedKey, ...], int]:
    """Decode the watches of a transaction, and return them with the offset of its commands."""
    (count,) = _COUNT.unpack_from(body, at)
    at += _COUNT.size
    if not count:
        return (), at
    watches: list[WatchedKey] = []
    for _ in range(count):
        database, index, length = _WATCH.unpack_from(body, at)
        at += _WATCH.size
        if at + length > len(body):
            msg = f"log entry holds a watched key that ends {at + length - len(body)} bytes after its group"
            raise InvariantError(msg)
        watches.append(WatchedKey(database, bytes(body[at : at + length]), index))
        at += length
    return tuple(watches), at


def commands_in(group: Group) -> list[list[bytes]]:
    """Parse the RESP commands in one item of a log entry, such as a transaction. Raise InvariantError if the item does
    not hold exactly the number of commands that its header declares.
    """
    data, count = group.data, group.commands
    size = len(data)
    commands, end = parse(data, 0, count, size, size) if count <= _FEW_COMMANDS else parse_in_chunks(data, count)
    if len(commands) != count or end != size:
        msg = f"log entry holds a group of {size} bytes that are not the {group.commands} commands declared"
        raise InvariantError(msg)
    return commands
