"""The functions of :mod:`raftkv.fast` in Python: what they mean, and what runs where nothing could be compiled.

A *canonical* command is an array of bulk strings in its shortest spelling, ``*2 $3 GET $1 k`` with line ends between:
the form that every client library sends, and the only one that gets into the log.
"""

from __future__ import annotations

import os
import struct
from contextlib import suppress
from typing import Any, Final, Self, TypeAlias

Buffer: TypeAlias = "bytes | memoryview"

_LINE_BYTES_MAX: Final = 24
"""A mark, the digits of any number that fits 64 bits, a line end."""
_WORD_BYTES_MIN: Final = len(b"$0\r\n\r\n")
_SHORT: Final = 1024
_COUNTS: Final = {b"*%d" % count: count for count in range(1, 64)}
_LENGTHS: Final = [b"$%d" % length for length in range(_SHORT)]
_AT_ONCE_BYTES: Final = 64 * 1024


def parse(data: Buffer, at: int, most: int, words_max: int, word_bytes_max: int) -> tuple[list[list[bytes]], int]:
    """Up to ``most`` whole canonical commands from ``at`` on, and where they end.

    It stops at anything else: an incomplete command, an inline one, one of more than ``words_max`` words or with a word
    of more than ``word_bytes_max`` bytes.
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
    """The number in a line that begins with ``mark``, and where the line ends; -1 for anything unusual."""
    end = data.find(b"\r\n", at, at + _LINE_BYTES_MAX)
    digits = data[at + 1 : end]
    if end < 0 or data[at : at + 1] != mark or not digits.isdigit() or (digits[:1] == b"0" and len(digits) > 1):
        return -1, at
    number = int(digits)
    return (number, end + 2) if number <= most else (-1, at)


def _short_commands(
    data: bytes, at: int, most: int, words_max: int, word_bytes_max: int
) -> tuple[list[list[bytes]], int]:
    """The beginning of :func:`parse` at a third of its cost, up to the first word that is long or holds a line end.

    The lines are the answer if every length line is that of the line behind it.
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


HERE: Final = 0
READ: Final = 1
WRITE: Final = 2

Permit: TypeAlias = dict[bytes, tuple[int, tuple[bytes, ...]]]
"""The commands that a client may send, by name in capitals: how far apart their keys stand (0: only the first argument is
one), and with what these must begin."""


def scan(
    _data: Buffer, _word_bytes_max: int, _permit: Permit | None = None
) -> tuple[int, int, dict[bytes, int], bytes] | None:
    """What a pipeline is if it is nothing but commands that :func:`run` knows, whole, canonical and permitted.

    Number of commands, their kind, number by name (in capitals), name of the last. The kind is WRITE if any of them
    writes, else READ; HERE means that all are PING, which needs no state and may also be a line. None for everything
    else; this form knows no command, so that all of them take the general way.
    """
    return None


def run(_data: Buffer, at: int, _most: int, _proto: int, *_database: Any) -> tuple[int, int, int, int, bytes]:
    """Do up to ``most`` commands from ``at`` on, as one by one they would be done.

    ``proto`` is the RESP version of the replies; 0: nobody wants them. Then come the parts of a
    :class:`~raftkv.store.keyspace.Database`, the time, and how many bytes of replies are enough for one call.

    Returns where it stopped, how many commands it did, by how much the number of keys grew, how many replies were nil,
    and the replies. It stops before whatever is unusual, which the caller does in the general way before it goes on.
    This form does nothing: the functions in :mod:`raftkv.commands` are the definition.
    """
    return at, 0, 0, 0, b""


def run_each(_rows: list[bytes], _proto: int, *_database: Any) -> tuple[list[bytes], int, int]:
    """:func:`run` for rows that hold one command each.

    Returns the replies to the first rows, by how much the number of keys grew, and how many replies were nil. It stops
    before a row that holds anything else, or an unusual command.
    """
    return [], 0, 0


def delete_keys(_keys: list[bytes], _proto: int, *_database: Any) -> tuple[int, int]:
    """Remove keys, up to one that somebody waits for: how far it came, and by how much the number of keys grew.

    This form does nothing: :meth:`raftkv.store.keyspace.Database.delete` is the definition.
    """
    return 0, 0


def note_strings(
    told: dict[bytes, bool], _number: int, time: int, _replica: bytes, *_store: Any
) -> tuple[list[tuple[int, bytes, bytes]], dict[bytes, bool], int]:
    """Stamp the plain strings among the changed keys of an eventual database, number ``_number``.

    ``told`` says of each key whether a value was stored. Then come the time of the newest stamp, the replica, and parts of
    a :class:`~raftkv.eventual.store.Store`.

    Returns shard, stamp and record of each string, the keys that hold or held anything else, and the time of the newest
    stamp. This form does nothing: :mod:`raftkv.eventual.capture` is the definition.
    """
    return [], told, time


def hear_strings(
    _records: list[bytes], at: int, _known: list[dict[bytes, bytes]] | None, _latest: int, _number: int, time: int,
    *_store: Any,
) -> tuple[int, list[tuple[int, bytes, bytes]], int, int]:  # fmt: skip
    """Do what records of :func:`note_strings` say, from ``at`` on, until one is unusual; pass over what was heard of before.

    ``_known``: of what the shards of the sender have heard, to be brought up to date. ``_latest``: later stamps than that
    are unusual.

    Returns where it stopped, shard, stamp and record of what was new, by how much the number of keys grew, and the time of
    the newest stamp. This form does nothing: :meth:`raftkv.eventual.store.Store.receive` is the definition.
    """
    return at, [], 0, time


def stream_node(_block: tuple[Any, ...]) -> bytes | None:
    """A block of a stream as a listpack. None of this form: :mod:`raftkv.store.rdb_streams` is the definition."""
    return None


_RECEIVE_BYTES: Final = 64 * 1024

Lane: TypeAlias = tuple[int, int, bool]
"""Database, RESP version, and whether writes may go there: what single commands have in common that are done together."""
Crowd: TypeAlias = "tuple[Lane, list[Seat], list[bytes], bool, dict[bytes, int]]"
"""Their lane, the seats of who sent them, the commands, whether they write, and how many have which name."""


class Seat:
    """What :func:`take` and :func:`answer` have to know of a client."""

    __slots__ = (
        "clear", "commands", "lane", "last_command", "last_interaction", "owner", "permit", "socket", "tls",
        "under_way", "waits",
    )  # fmt: skip

    owner: Any
    """Its connection."""
    lane: Lane | None
    """Where a single command may go at once, while nothing else is under way. Lanes are compared by identity."""
    permit: Permit | None
    """None: it may do everything."""
    commands: int
    """How many it has sent,"""
    last_command: bytes | str | None
    """which was the last, as the client spelt it (the quick way) or ``CONFIG GET``,"""
    last_interaction: float
    """and when."""
    socket: int
    """File descriptor, or -1: its transport reads and writes."""
    tls: Any
    """None, or its :class:`raftkv.tls.transport.TlsTransport`, which decrypts what is read and encrypts the answers."""
    under_way: bool
    """A single command was taken, and is not answered."""
    waits: bool
    """Something else has come since then."""
    clear: bool
    """The transport has nothing left to write."""

    def __new__(cls, *_: Any, **__: Any) -> Self:
        seat = super().__new__(cls)
        seat.owner = seat.lane = seat.permit = seat.last_command = seat.tls = None
        seat.commands, seat.last_interaction, seat.socket = 0, 0.0, -1
        seat.under_way = seat.waits = False
        seat.clear = True
        return seat


def take(
    events: list[tuple[int, int]], seats: dict[int, Seat], _word_bytes_max: int, _now: float, _direct: bool
) -> tuple[list[Crowd], list[tuple[int, bytes | None]]]:
    """Read the sockets of ``events``: first the single commands that :func:`run_each` knows and whose clients have a lane;
    then all else, as it came: by socket, ``b""`` for nothing now and None for nothing ever again.

    Not ``direct``: nobody has a lane now. This form knows no command.
    """
    found: list[tuple[int, bytes | None]] = []
    for socket, _ in events:
        try:
            data, seat = os.read(socket, _RECEIVE_BYTES) or None, seats.get(socket)
            found.append((socket, seat.tls.decrypt(data) if data and seat and seat.tls else data))
        except (BlockingIOError, InterruptedError):
            found.append((socket, b""))
        except OSError:
            found.append((socket, None))
    return [], found


def answer(seats: list[Seat], replies: list[bytes]) -> list[tuple[int, int]]:
    """Answer the single commands of the first seats.

    Returns who has to be looked at, because it did not get all or because it :attr:`~Seat.waits`: its place, and how many
    bytes were written.
    """
    left = []
    for place, (seat, reply) in enumerate(zip(seats, replies, strict=False)):
        seat.under_way = False
        sent = 0
        if seat.socket >= 0 and seat.clear:
            data = seat.tls.encrypt(reply) if seat.tls else reply
            with suppress(OSError):
                sent = os.write(seat.socket, data)
            if seat.tls:
                if sent < len(data):  # half a record cannot be handed back as plain text
                    seat.clear = False
                    seat.tls.write_records(data[sent:])
                sent = len(reply)
        if sent < len(reply) or seat.waits:
            left.append((place, sent))
    return left


# ------------------------------------------------------------------ values
def patch(strings: dict[bytes, Any], key: bytes, size: int, parts: list[tuple[int, bytes]]) -> int:
    """Put ``parts`` at their offsets into the string at ``key``, with zero bytes where there was nothing: it has at least
    ``size`` bytes then, into which all must fit. Its length.

    This form copies the string, the other one only if it has to grow or somebody else holds it.
    """
    if any(at < 0 or at + len(part) > size for at, part in parts):
        raise ValueError("a part does not fit")
    made = bytearray(strings[key])
    made += bytes(max(size - len(made), 0))
    for at, part in parts:
        made[at : at + len(part)] = part
    strings[key] = bytes(made)
    return len(made)


_FACTOR: Final = 0xC6A4A7935BD1E995
_64_BITS: Final = (1 << 64) - 1


def murmur(data: bytes, seed: int) -> int:
    """MurmurHash64A, by Austin Appleby, who gave it to the public domain."""
    hashed = seed ^ len(data) * _FACTOR & _64_BITS
    whole = len(data) & ~7
    for (read,) in struct.iter_unpack("<Q", data[:whole]):
        word = read * _FACTOR & _64_BITS
        hashed = (hashed ^ (word ^ word >> 47) * _FACTOR & _64_BITS) * _FACTOR & _64_BITS
    if whole < len(data):
        hashed = (hashed ^ int.from_bytes(data[whole:], "little")) * _FACTOR & _64_BITS
    hashed = (hashed ^ hashed >> 47) * _FACTOR & _64_BITS
    return hashed ^ hashed >> 47


def locate(runs: bytes | bytearray, start: int, register: int) -> tuple[int, int, int]:
    """Which run of a sparse HyperLogLog (:mod:`raftkv.store.hyperloglog`) holds a register: where the run before it
    begins, or ``start``; where it begins itself, -1 if there is none; its first register.
    """
    before = at = start
    first, end = 0, len(runs)
    while at < end:
        code = runs[at]
        size = 2 if code >> 6 == 1 else 1
        if at + size > end:
            break
        width = (
            (code & 3) + 1 if code & 0x80 else (code & 63) + 1 if size == 1 else ((code & 63) << 8 | runs[at + 1]) + 1
        )
        if register < first + width:
            return before, at, first
        before, at, first = at, at + size, first + width
    return before, -1, first
