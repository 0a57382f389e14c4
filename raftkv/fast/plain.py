"""The Python implementation of :mod:`raftkv.fast`. It documents the C functions and runs where they are not built.

A *canonical* command is a RESP array of bulk strings in its shortest encoding, such as ``*2 $3 GET $1 k`` with CRLFs
between the items. Every client library sends this form, and it is the only form that enters the log.
"""

from __future__ import annotations

import os
import re
import struct
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final, Self, TypeAlias

Buffer: TypeAlias = "bytes | memoryview"

_LINE_BYTES_MAX: Final = 24
"""The longest header line: a type marker, the digits of a 64-bit number, and CRLF."""
_WORD_BYTES_MIN: Final = len(b"$0\r\n\r\n")
_SHORT: Final = 1024
_COUNTS: Final = {b"*%d" % count: count for count in range(1, 64)}
_LENGTHS: Final = [b"$%d" % length for length in range(_SHORT)]
_AT_ONCE_BYTES: Final = 64 * 1024
_INTEGER: Final = re.compile(rb"0|-?[1-9][0-9]{0,17}")


def parse(data: Buffer, at: int, most: int, words_max: int, word_bytes_max: int) -> tuple[list[list[bytes]], int]:
    """Parse up to ``most`` complete canonical commands from offset ``at``. Return them and the end offset.

    Parsing stops at anything else: an incomplete or inline command, a command of more than ``words_max`` arguments, or
    an argument of more than ``word_bytes_max`` bytes.
    """
    data = bytes(data)
    commands, at = _short_commands(data, at, most, words_max, word_bytes_max)
    size = len(data)
    while at < size and len(commands) < most:
        count, pos = _number(data, at, b"*", words_max)
        if not 0 < count <= (size - pos) // _WORD_BYTES_MIN:
            break
        command: list[bytes] = []
        while len(command) < count:
            length, start = _number(data, pos, b"$", word_bytes_max)
            end = start + length
            pos = end + 2
            if length < 0 or pos > size or data[end:pos] != b"\r\n":
                return commands, at
            command.append(data[start:end])
        commands.append(command)
        at = pos
    return commands, at


def _number(data: bytes, at: int, mark: bytes, most: int) -> tuple[int, int]:
    """Parse a RESP length line such as ``*3`` or ``$5`` at offset ``at``. ``mark`` is the expected first byte.

    Return the number and the offset after the line, or (-1, ``at``) if the line is invalid or the number exceeds
    ``most``.
    """
    end = data.find(b"\r\n", at, at + _LINE_BYTES_MAX)
    digits = data[at + 1 : end]
    if end < 0 or data[at : at + 1] != mark or not digits.isdigit() or (digits[:1] == b"0" and len(digits) > 1):
        return -1, at
    number = int(digits)
    return (number, end + 2) if number <= most else (-1, at)


def _short_commands(
    data: bytes, at: int, most: int, words_max: int, word_bytes_max: int
) -> tuple[list[list[bytes]], int]:
    """Parse commands like :func:`parse`, but about three times as fast. Stop at the first command with an argument that
    is long or contains CRLF.

    The data is split at every CRLF, without reading the declared lengths first. A command is then accepted only if each
    of its ``$`` headers declares exactly the length of the line that follows.
    """
    commands: list[list[bytes]] = []
    if word_bytes_max < _SHORT:
        return commands, at
    lines = data[at : at + _AT_ONCE_BYTES].split(b"\r\n")
    last = len(lines) - 1
    line = 0
    while len(commands) < most:
        count = _COUNTS.get(lines[line], words_max + 1)
        end = line + 1 + 2 * count
        if count > words_max or end > last:
            break
        command = lines[line + 2 : end : 2]
        if lines[line + 1 : end : 2] != [_LENGTHS[len(word)] if len(word) < _SHORT else b"" for word in command]:
            break
        commands.append(command)
        line = end
    return commands, at + sum(map(len, lines[:line])) + 2 * line


LOCAL: Final = 0
READ: Final = 1
WRITE: Final = 2
SESSION: Final = 3

Permit: TypeAlias = dict[bytes, tuple[int, tuple[bytes, ...]]]
"""The commands that a restricted client may run without a full ACL check, by upper-case name.

Each name maps to the step between the command's key arguments (0 if only the first argument is a key) and the allowed
key prefixes. A negative step stands for another layout (:mod:`raftkv.access.permissions`).
"""


CommandTable: TypeAlias = dict[bytes, tuple[bytes, bool, int]]
"""The data commands that need no check but their arity, by spelling: (upper-case name, whether it writes, arity)."""
STREAM_READS: Final = frozenset({b"XREAD", b"XREADGROUP"})
"""The blocking commands that a table may list. A scan accepts them unless some argument is the word BLOCK."""


def scan(
    data: Buffer, word_bytes_max: int, permit: Permit | None = None, table: CommandTable | None = None
) -> tuple[int, int, dict[bytes, int], bytes] | None:
    """Summarize a pipeline that may start as it is, or return None.

    Every command must be complete and canonical. It must also be one that :func:`run` supports and ``permit`` allows
    or, if there is no ``permit``, one in ``table`` with a valid arity. The Python version knows only the latter.

    The summary is (number of commands, kind, count of each upper-case command name, name of the last command). The kind
    is WRITE if any command writes, LOCAL if all are PING (which needs no state and may be inline), and otherwise READ.
    """
    if table is None or permit is not None:
        return None
    commands, end = parse(data, 0, len(data), len(data), word_bytes_max)
    if not commands or end < len(data):
        return None
    kind, name = READ, b""
    counts: dict[bytes, int] = {}
    for argv in commands:
        if argv[0] not in table:
            return None
        name, writes, arity = table[argv[0]]
        if (len(argv) != arity) if arity >= 0 else (len(argv) < -arity):
            return None
        if name in STREAM_READS and b"BLOCK" in map(bytes.upper, argv):
            return None
        counts[name] = counts.get(name, 0) + 1
        if writes:
            kind = WRITE
    return len(commands), kind, counts, name


ScannedGroup: TypeAlias = tuple[bytes, bytes, int, bytes | None, tuple[bytes, int, int] | None]
"""A transaction or session request: (the input, its data commands, their number, the upper-case name of the command or
None for a transaction, the session's (id, sequence, acknowledged) or None).
"""


def scan_groups(
    _data: Buffer, _word_bytes_max: int, _permit: Permit | None = None, _table: CommandTable | None = None
) -> list[ScannedGroup] | None:
    """Split input that consists of whole transactions and session requests, or return None.

    A transaction is MULTI, data commands, and either EXEC, if one of them writes, or a ``RAFT.SESSION RUN`` of EXEC.
    The data commands must be acceptable to :func:`scan`. The caller must check that a restricted user may run MULTI and
    EXEC, and owns the session. The Python version returns None: the server's general path defines the behaviour.
    """
    return None


def split_replies(data: Buffer, counts: list[int]) -> list[bytes] | None:
    """Cut RESP2 or RESP3 replies into parts of ``counts[i]`` replies each. Return None if the counts do not add up."""
    data, parts, at = bytes(data), [], 0
    for count in counts:
        start, missing = at, count
        while missing > 0:
            end = data.find(b"\n", at)
            if end < at + 2 or data[end - 1 : end] != b"\r" or not data[at]:
                return None
            mark, text, at, missing = data[at], data[at + 1 : end - 1], end + 1, missing - 1
            if mark in b"$=!*~>%":
                if not _INTEGER.fullmatch(text):
                    return None
                if mark not in b"$=!":
                    missing += max(0, int(text)) * (2 if mark == ord("%") else 1)
                elif int(text) >= 0:
                    at += int(text) + 2
        parts.append(data[start:at])
    return parts if at == len(data) else None


def total_length(items: list[Any], /) -> int:
    """Return the sum of the lengths of ``items``, or -1 unless all are bytes."""
    return sum(map(len, items)) if {bytes}.issuperset(map(type, items)) else -1


def decode_scalars(data: Buffer) -> list[str | int | bytes | None]:
    """Return the values of RESP2 replies, each a simple string, an integer, a bulk string or nil. Raises ValueError."""
    data, at = bytes(data), 0
    values: list[str | int | bytes | None] = []
    while at < len(data):
        end = data.index(b"\r\n", at)
        mark, text, at = data[at : at + 1], data[at + 1 : end], end + 2
        if mark == b"+":
            values.append(text.decode())
        elif mark == b":":
            values.append(int(text))
        elif mark == b"$" and text == b"-1":
            values.append(None)
        elif mark == b"$" and text.isdigit() and data.startswith(b"\r\n", at + int(text)):
            values.append(data[at : at + int(text)])
            at += int(text) + 2
        else:
            raise ValueError("a reply is not a string, an integer or nil")
    return values


def encode_reply(_shapes: tuple[type, ...], _value: Any, _proto: int, _room: int, /) -> bytes | None:
    """Encode a reply if it fits into ``_room`` bytes and consists of built-in types and of the classes ``_shapes``, or
    else return None. The Python version returns None: :mod:`raftkv.protocol.encoder` defines the encoding.
    """
    return None


def run(_data: Buffer, at: int, _most: int, _proto: int, *_database: Any) -> tuple[int, int, int, int, bytes]:
    """Execute up to ``_most`` commands from offset ``at``, with the same effect as the general path.

    ``_proto`` is the RESP version of the replies, or 0 to discard them. The remaining arguments are the parts of a
    :class:`~raftkv.store.keyspace.Database`, the time, and the reply size at which one call stops.

    Return the end offset, the number of commands executed, the change in the number of keys, the number of nil replies,
    and the replies. Execution stops before a command that needs the general path, which the caller runs before calling
    again. The Python version executes nothing: the handlers in :mod:`raftkv.commands` define the behaviour.
    """
    return at, 0, 0, 0, b""


def run_each(_rows: list[bytes], _proto: int, *_database: Any) -> tuple[list[Any], int, int]:
    """Like :func:`run`, for a list of byte strings (``_rows``) that each hold the commands of one client.

    Return the replies of each row that was executed, the change in the number of keys, and the number of nil replies.
    If execution stops inside a row and writes are allowed, the last item is (the row's replies so far, the number of
    its commands that were executed, the offset of the next). An unfinished row of reads is left out.
    """
    return [], 0, 0


SessionTable: TypeAlias = tuple[dict[bytes, Any], int, int, frozenset[bytes]]
"""What :func:`run_sessions` needs besides a database: (the sessions by id, the time, the maximum of unacknowledged
replies per session, the commands whose reply is always a string, an integer or nil).
"""


def run_sessions(
    _groups: list[Any], _at: int, _sessions: SessionTable, _proto: int, *_database: Any
) -> tuple[list[tuple[bytes, bytes]], int]:
    """Like :func:`run`, for the groups of a log entry from index ``_at`` on, as long as each is a new session request
    for one command in the same database. It may be a pipeline of that one command. ``_proto`` must be 2.

    Store each reply in its session. Return the groups' results and the change in the number of keys. The Python version
    executes nothing: :mod:`raftkv.machine.machine` and :mod:`raftkv.machine.sessions` define the behaviour.
    """
    return [], 0


def read_groups(
    _entry: Buffer, at: int, _group_type: type[tuple[Any, ...]], _new_run: Callable[..., Any], /
) -> tuple[list[Any], int]:
    """Decode a log entry's groups from offset ``at`` on, as long as they are valid and of a common kind: independent
    commands, in a session or not, a transaction without watches, WATCH, WAITING or ORDER. Return them and the offset of
    the next.

    ``_group_type`` is the named tuple of a group, and ``_new_run`` takes (session, sequence, acknowledged). The
    Python version decodes nothing: :mod:`raftkv.machine.batch` defines the format.
    """
    return [], at


def database_parts(
    _database: object, _changed_keys: list[bytes], _slot_states: bytearray | None, _writes: bool, _room: int, /
) -> tuple[Any, ...] | None:
    """Return what ``Database._fast_path_args`` would, or None if the caller has to ask that."""
    return None


def delete_keys(_keys: list[bytes], _proto: int, *_database: Any) -> tuple[int, int]:
    """Delete keys in order, stopping at the first key that a client is blocked on or that has field TTLs. The key
    filter does not apply.

    Return the number of keys processed and the change in the database's key count. Only the C version does this work.
    This Python version does nothing, so the caller falls back to :meth:`raftkv.store.keyspace.Database.delete`.
    """
    return 0, 0


def has_prefix(key: bytes, prefixes: tuple[bytes, ...], /) -> bool:
    """Return whether ``key`` starts with one of ``prefixes``, which must be sorted and must not start with each other."""
    after = bisect_right(prefixes, key)
    return after > 0 and key.startswith(prefixes[after - 1])


def capture_strings(
    changed: dict[bytes, bool], _number: int, time: int, _replica: bytes, *_store: Any
) -> tuple[list[tuple[int, bytes, bytes]], dict[bytes, bool], int]:
    """Create CRDT operations for the plain strings that were just written in the eventually consistent database
    ``_number``.

    ``changed`` maps each changed key to whether a value was stored. ``time`` is the current value of the hybrid logical
    clock, ``_replica`` is this replica's ID, and ``_store`` holds fields of a :class:`~raftkv.eventual.store.Store`.

    Return the (shard, timestamp, encoded operation) of each string, the keys that the caller must handle in Python, and
    the new clock value. The Python version does nothing: :mod:`raftkv.eventual.capture` defines the behaviour.
    """
    return [], changed, time


def apply_strings(
    _records: list[bytes],
    at: int,
    _known: list[dict[bytes, bytes]] | None,
    _latest: int,
    _number: int,
    time: int,
    *_store: Any,
) -> tuple[int, list[tuple[int, bytes, bytes]], int, int]:
    """Apply the encoded CRDT string writes in ``_records``, from index ``at`` on. Another member produced them with
    :func:`capture_strings`.

    Duplicates are skipped. The function stops at the first operation that the caller must handle in Python, which
    includes any with a timestamp after ``_latest``. ``_known`` holds the sender's version vectors, which are updated.

    Return the index reached, the (shard, timestamp, encoded operation) of each new operation, the change in the number
    of keys, and the new value of the hybrid logical clock ``time``. The Python version does nothing:
    :meth:`raftkv.eventual.store.Store.receive` defines the behaviour.
    """
    return at, [], 0, time


def stream_node(_block: tuple[Any, ...]) -> bytes | None:
    """Encode a stream block as a listpack. The Python version returns None; see :mod:`raftkv.store.value_types.streams.rdb_writer`."""
    return None


_RECEIVE_BYTES: Final = 64 * 1024

BATCH_BYTES: Final = 64 * 1024
BATCH_COMMANDS: Final = 1024
"""The limits of a batch with more than one row, so that any log entry or forwarding message can hold it."""

Lane: TypeAlias = tuple[int, int]
"""The key by which the input of different clients is batched: database and RESP version."""
CommandBatch: TypeAlias = "tuple[Lane, list[ClientSocket], list[Any], list[int], int, dict[bytes, int]]"
"""The input of several clients that can run together: (the batching key that the clients share, the clients, the input
of each (its *row*), the number of commands in each row, the kind of every row, the command counts by name).

A row of kind READ or WRITE is bytes. One of kind SESSION is the :data:`ScannedGroup` of one session request.
"""


class ClientSocket:
    """The per-client state that :func:`read_sockets` and :func:`write_replies` use."""

    __slots__ = (
        "commands",
        "drained",
        "in_flight",
        "input_pending",
        "lane",
        "last_command",
        "last_interaction",
        "owner",
        "permit",
        "socket",
        "tls",
    )

    owner: Any
    """The connection that this state belongs to. It stays set after a disconnect, because a batch may still reply."""
    lane: Lane | None
    """The batching key for the client's next input, or None if that may not be batched. Keys are compared by
    identity.
    """
    permit: Permit | None
    """The commands that the client may run without a full ACL check, or None if its user is unrestricted."""
    commands: int
    """The number of commands that the client has sent."""
    last_command: bytes | str | None
    """The name of the last command: bytes from the fast path, otherwise a full name such as ``CONFIG GET``."""
    last_interaction: float
    """The time of the last command."""
    socket: int
    """The file descriptor, or -1 if the client's transport does the I/O."""
    tls: Any
    """The :class:`raftkv.tls.transport.TlsTransport` that decrypts input and encrypts replies, or None."""
    in_flight: bool
    """Whether the client has a row in a batch that has not replied yet."""
    input_pending: bool
    """Whether more input has arrived while that row was in flight."""
    drained: bool
    """Whether the transport's write buffer is empty."""

    def __new__(cls, *_: Any, **__: Any) -> Self:
        client = super().__new__(cls)
        client.owner = client.lane = client.permit = client.last_command = client.tls = None
        client.commands, client.last_interaction, client.socket = 0, 0.0, -1
        client.in_flight = client.input_pending = False
        client.drained = True
        return client


def read_sockets(
    events: list[tuple[int, int]],
    clients: dict[int, ClientSocket],
    word_bytes_max: int,
    now: float,
    table: CommandTable | None,
) -> tuple[list[CommandBatch], list[tuple[int, bytes | None]]]:
    """Read the ready sockets in ``events``, and return (batches of commands, other input).

    A batch combines the input of clients that have the same :attr:`ClientSocket.lane` and nothing in flight, if
    :func:`scan` accepts that input as data commands. Single session requests of unrestricted users are batched too, if
    :func:`scan_groups` accepts them. Nothing is batched if ``table`` is None.

    Other input is a list of (socket, data) in arrival order. The data is ``b""`` if nothing has arrived yet, and None
    if the connection is closed.
    """
    batches: list[CommandBatch] = []
    others: list[tuple[int, bytes | None]] = []
    for socket, _ in events:
        client = clients.get(socket)
        try:
            data = os.read(socket, _RECEIVE_BYTES) or None
            if data and client and client.tls:
                data = client.tls.decrypt(data)
        except (BlockingIOError, InterruptedError):
            data = b""
        except OSError:
            data = None
        if data and client and join_batch(batches, client, data, word_bytes_max, table):
            client.last_interaction = now
        else:
            others.append((socket, data))
    return batches, others


def join_batch(
    batches: list[CommandBatch], client: ClientSocket, row: bytes, word_bytes_max: int, table: CommandTable | None
) -> bool:
    """Add a client's input to one of ``batches`` or to a new one, if it may be batched. Return whether it may."""
    lane = client.lane
    if lane is None or client.in_flight or (found := scan(row, word_bytes_max, client.permit, table)) is None:
        return False
    size, kind, names, client.last_command = found
    batch = next((batch for batch in reversed(batches) if batch[0] is lane and batch[4] == kind), None)
    if batch is None or sum(map(len, batch[2])) + len(row) > BATCH_BYTES or sum(batch[3]) + size > BATCH_COMMANDS:
        batch = (lane, [], [], [], kind, {})
        batches.append(batch)
    _, members, rows, sizes, _, counts = batch
    members.append(client)
    rows.append(row)
    sizes.append(size)
    for name, count in names.items():
        counts[name] = counts.get(name, 0) + count
    client.in_flight = True
    client.commands += size
    return True


def write_replies(clients: list[ClientSocket], replies: list[bytes]) -> list[tuple[int, int]]:
    """Write ``replies[i]`` to the socket of ``clients[i]``, for each ``i``.

    Return (``i``, bytes written) for each client that the caller must follow up: either the socket has not taken all
    of its output, or it has more input waiting (:attr:`~ClientSocket.input_pending`).
    """
    left = []
    for index, (client, reply) in enumerate(zip(clients, replies, strict=False)):
        client.in_flight = False
        sent = 0
        if client.socket >= 0 and client.drained:
            data = client.tls.encrypt(reply) if client.tls else reply
            with suppress(OSError):
                sent = os.write(client.socket, data)
            if client.tls:
                if sent < len(data):  # a partial TLS record cannot be handed back as plain text
                    client.drained = False
                    client.tls.write_records(data[sent:])
                sent = len(reply)
        if sent < len(reply) or not client.drained or client.input_pending:
            left.append((index, sent))
    return left


# ------------------------------------------------------------------ values
def read_frames(_data: bytes, _layouts: Mapping[int, tuple[Callable[..., Any], bytes]], /) -> tuple[list[Any], int]:
    """Decode leading frames of a peer connection. Return their messages and the offset of the first other frame.

    ``_layouts`` maps a kind of frame to its message class and fields: ``Q`` is a number and ``?`` a flag. The last field
    may be ``s``, the rest of the frame, or ``*``, log entries that follow the index in the fourth field. Decoding stops
    at a frame that is incomplete, malformed or of another kind. This version leaves all frames to the caller.
    """
    return [], 0


def use_slabs(_wanted: bool, /) -> None:
    """Choose whether new keys and containers are allocated apart from Python's objects, so that their memory returns
    to the system (``containers/slabs.h``). The Python version does nothing.
    """


def set_lazy_queue(_add: Callable[[Iterator[None]], object] | None, /) -> None:
    """From now on, pass each large container that loses its last reference to ``_add``, as an iterator that frees it in
    steps. ``_add`` runs in the middle of a command, so it must only store the iterator. The Python version does nothing.
    """


_FACTOR: Final = 0xC6A4A7935BD1E995
_64_BITS: Final = (1 << 64) - 1


def murmur(data: bytes, seed: int) -> int:
    """Compute MurmurHash64A, by Austin Appleby (public domain)."""
    hashed = seed ^ len(data) * _FACTOR & _64_BITS
    whole = len(data) & ~7
    for (read,) in struct.iter_unpack("<Q", data[:whole]):
        word = read * _FACTOR & _64_BITS
        hashed = (hashed ^ (word ^ word >> 47) * _FACTOR & _64_BITS) * _FACTOR & _64_BITS
    if whole < len(data):
        hashed = (hashed ^ int.from_bytes(data[whole:], "little")) * _FACTOR & _64_BITS
    hashed = (hashed ^ hashed >> 47) * _FACTOR & _64_BITS
    return hashed ^ hashed >> 47
