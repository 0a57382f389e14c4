"""Parses the bytes of a client connection into commands.

A client sends RESP arrays of bulk strings or inline commands, freely mixed and split anywhere by the network.
:class:`ReferenceParser` is incremental, runs in linear time however its input is split, and defines every limit and
error message. :class:`RequestParser`, which the server uses, adds a fast path: :func:`raftkv.fast.parse` extracts
complete commands in canonical form, and the reference parser handles the rest.

As in Redis 7.0, arrays of zero or negative length and blank lines are skipped, and the two bytes after a bulk string
need not be CRLF. Input with other bytes there is not in canonical form, so it is never copied into the Raft log as it
is (:attr:`RequestParser.aligned`).
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Final

from raftkv.errors import ProtocolError
from raftkv.fast import parse
from raftkv.protocol.inline import split_inline
from raftkv.util.chunking import CHUNK_SIZE

ARGUMENTS_MAX: Final = 2**31 - 1
BULK_BYTES_MAX: Final = 512 * 1024 * 1024
LINE_BYTES_MAX: Final = 64 * 1024
QUERY_BUFFER_BYTES_MAX: Final = 1024 * 1024 * 1024
UNAUTHENTICATED_ARGUMENTS_MAX: Final = 10
UNAUTHENTICATED_BULK_BYTES_MAX: Final = 16 * 1024
OBJECT_BYTES: Final = 56
"""Roughly what a parsed argument or command takes in memory, besides its contents."""
ARGUMENT_BYTES: Final = 16
"""What an argument counts towards :attr:`Limits.request` besides its bytes. Its object has fewer copies than they do."""

_CRLF_BYTES: Final = 2
_HEADER_BYTES_USUAL: Final = 16
_ZERO: Final = ord("0")
_STAR: Final = ord("*")
_DOLLAR: Final = ord("$")
_HTTP: Final = frozenset((b"post", b"host:"))
"""Words that identify an HTTP request, which is rejected because a web page can make a browser send one whose body
holds commands. One of these words always comes before the body.
"""
_NUMBER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")
"""A canonical 64-bit number, as Redis' string2ll wants it: no plus, no leading zero, no space."""


@dataclass(frozen=True, slots=True)
class Limits:
    """Limits on the sizes that a client may declare and on its incomplete input. Sizes are in bytes."""

    arguments: int = ARGUMENTS_MAX
    """The maximum number of arguments of one command, including its name."""
    bulk: int = BULK_BYTES_MAX
    """The maximum size of one argument."""
    line: int = LINE_BYTES_MAX
    """The maximum size of an inline command, or of the header of an array or bulk string."""
    query_buffer: int = QUERY_BUFFER_BYTES_MAX
    """The maximum size of an incomplete command that is buffered between two reads."""
    unauthenticated: bool = False
    """Whether to also apply the limits that Redis enforces before AUTH: 10 arguments of 16 KiB."""
    request: int = 0
    """If set, a command that would buffer more than this is read to its end, and returned as :class:`Oversized`."""

    @property
    def arguments_allowed(self) -> int:
        """The effective maximum number of arguments of one command."""
        return min(self.arguments, UNAUTHENTICATED_ARGUMENTS_MAX) if self.unauthenticated else self.arguments

    @property
    def bulk_allowed(self) -> int:
        """The effective maximum size of one argument."""
        return min(self.bulk, UNAUTHENTICATED_BULK_BYTES_MAX) if self.unauthenticated else self.bulk


class Oversized(list[bytes]):
    """Stands for a command that was discarded as it arrived. Its only word is no command's name."""

    def __init__(self, name: bytes, limit: int) -> None:
        super().__init__([b""])
        self.name, self.limit = name, limit


class _UnauthenticatedLimitError(ProtocolError):
    """A declared size exceeds a limit that applies only before AUTH. The stream is still intact."""


class ReferenceParser:
    """The incremental sans-I/O parser that defines the request syntax. See the module docstring."""

    __slots__ = ("_arguments", "_bulk", "_line", "_missing", "_oversized", "_value", "buffered", "error", "limits")

    def __init__(self, limits: Limits = Limits()) -> None:
        self.limits = limits
        self.error: ProtocolError | None = None
        """The protocol error that stopped parsing, or None."""
        self.buffered = 0
        """The size of the incomplete command, including its headers."""
        self._missing = 0  # arguments still to come; 0 between two commands
        self._arguments: list[bytes] = []
        self._bulk = -1  # length of the argument being read; -1 before its header
        self._value = bytearray()  # the part of that argument received so far
        self._oversized: Oversized | None = None
        self._line = b""  # the part of a header or inline command received so far

    @property
    def held_bytes(self) -> int:
        """The memory that the incomplete command takes."""
        return 0 if self._oversized else self.buffered + OBJECT_BYTES * len(self._arguments)

    def feed(self, data: bytes) -> list[list[bytes]]:
        """Return all commands that ``data`` completes, in order. Check ``error`` afterwards."""
        commands: list[list[bytes]] = []
        self.consume(data, commands)
        return commands

    def consume(self, data: bytes, commands: list[list[bytes]], *, one: bool = False) -> bytes:
        """Append the commands that ``data`` completes to ``commands``. With ``one``, stop after the first command.

        Return the unconsumed bytes, which are empty unless ``one`` stopped the parser.
        """
        if self.error is not None:
            self._hold_back(data)
            return b""
        start = len(self._line)  # counted in ``buffered`` already
        if start:
            data = self._line + data
            self._line = b""
        pos = before = 0
        size = len(data)
        try:
            while pos < size:
                before = pos
                pos, command = self._step(data, pos)
                if pos == before:
                    self._line = data[pos:]
                    break
                if not self._missing:
                    self.buffered, start = 0, pos
                    if command:
                        commands.append(command)
                        if one:
                            return data[pos:]
            self.buffered += size - start
            if self.buffered > self.limits.query_buffer:
                raise ProtocolError("query buffer limit exceeded")
            if self._missing and self.limits.request:
                self._drop_if_oversized()
        except _UnauthenticatedLimitError as error:
            self.error = error
            self._line = data[before:]
            self.buffered += size - start
        except ProtocolError as error:
            self._fail(error)
        return b""

    def _drop_if_oversized(self) -> None:
        """Closing the connection instead would reset it while the client is sending, and so lose the error."""
        arguments, limit = self._arguments, self.limits.request
        announced = max(self._bulk - len(self._value), 0)
        if not self._oversized and self.buffered + announced + ARGUMENT_BYTES * len(arguments) > limit:
            self._oversized = Oversized(arguments[0] if arguments else b"", limit)
        if self._oversized:
            arguments.clear()
            dropped = max(min(len(self._value), self._bulk), 0)
            self._bulk, self._value = self._bulk - dropped, self._value[dropped:]

    def authenticated(self) -> None:
        """Lift the limits that apply before AUTH. If one of them stopped the parser, ``feed(b"")`` resumes it."""
        limits = self.limits
        self.limits = Limits(limits.arguments, limits.bulk, limits.line, limits.query_buffer, request=limits.request)
        if isinstance(self.error, _UnauthenticatedLimitError):
            self.error = None

    def unauthenticated(self) -> None:
        """Apply the pre-AUTH limits again, starting with the next header."""
        self.limits = replace(self.limits, unauthenticated=True)

    def _hold_back(self, data: bytes) -> None:
        """Handle input that arrives after a protocol error.

        If the error was a size limit for unauthenticated clients, buffer the input, because a successful AUTH lifts
        that limit and parsing resumes. After any other error, drop the input.
        """
        if isinstance(self.error, _UnauthenticatedLimitError):
            self._line += data
            self.buffered += len(data)
            if self.buffered > self.limits.query_buffer:
                self._fail(ProtocolError("query buffer limit exceeded"))

    def _fail(self, error: ProtocolError) -> None:
        self.error = error
        self.discard()

    def discard(self) -> None:
        """Free the incomplete command."""
        self.buffered = self._missing = 0
        self._oversized = None
        self._arguments, self._value, self._line, self._bulk = [], bytearray(), b"", -1

    def _step(self, data: bytes, pos: int) -> tuple[int, list[bytes]]:
        """Read one header, one argument (or its available part) or one inline command at ``pos``.

        Return the end position (``pos`` itself if a line is incomplete) and the command that was completed, if any.
        """
        if self._bulk >= 0:
            return self._argument(data, pos)
        if self._missing:
            end = self._read_complete_arguments(data, pos)
            if end > pos:
                return end, self._take_command()
            if data[pos] != _DOLLAR:
                found = data[pos : pos + 1].decode("utf-8", "surrogateescape")
                raise ProtocolError(f"expected '$', got '{found}'")
            return self._bulk_header(data, pos), []
        if data[pos] == _STAR:
            return self._array_header(data, pos), []
        return self._inline(data, pos)

    def _read_complete_arguments(self, data: bytes, pos: int) -> int:
        """Consume the complete arguments at ``pos`` and return the end position.

        This is a fast path for commands with many arguments. It leaves anything irregular to the general code.
        """
        size, longest = len(data), self.limits.bulk_allowed
        append, missing = self._arguments.append, self._missing
        while missing and pos < size and data[pos] == _DOLLAR:
            end = data.find(b"\r\n", pos, pos + _HEADER_BYTES_USUAL)
            digits = data[pos + 1 : end] if end > 0 else b""
            if not digits.isdigit() or (digits[0] == _ZERO and len(digits) > 1):
                break
            start = end + _CRLF_BYTES
            stop = start + int(digits)
            if stop + _CRLF_BYTES > size or stop - start > longest:
                break
            append(data[start:stop])
            pos = stop + _CRLF_BYTES
            missing -= 1
        self._missing = missing
        return pos

    def _take_command(self) -> list[bytes]:
        """Return the current command if all its arguments have arrived, otherwise an empty list."""
        if self._missing:
            return []
        command, self._arguments, self._oversized = self._oversized or self._arguments, [], None
        return command

    def _array_header(self, data: bytes, pos: int) -> int:
        number, end = self._header(data, pos, "mbulk", "multibulk")
        if end > pos and number > 0:
            if number > self.limits.arguments:
                raise ProtocolError("invalid multibulk length")
            if number > self.limits.arguments_allowed:
                raise _UnauthenticatedLimitError("unauthenticated multibulk length")
            self._missing = number
        return end

    def _bulk_header(self, data: bytes, pos: int) -> int:
        number, end = self._header(data, pos, "bulk", "bulk")
        if end > pos:
            if not 0 <= number <= self.limits.bulk:
                raise ProtocolError("invalid bulk length")
            if number > self.limits.bulk_allowed:
                raise _UnauthenticatedLimitError("unauthenticated bulk length")
            self._bulk = number
        return end

    def _header(self, data: bytes, pos: int, short_kind: str, kind: str) -> tuple[int, int]:
        """Return the number in the header line at ``pos``, and the end of the line (``pos`` if it is incomplete)."""
        end = data.find(b"\r\n", pos, pos + self.limits.line + _CRLF_BYTES)
        if end < 0:
            if len(data) - pos - data.endswith(b"\r") > self.limits.line:
                raise ProtocolError(f"too big {short_kind} count string")
            return 0, pos
        if _NUMBER.fullmatch(data, pos + 1, end) is None:
            raise ProtocolError(f"invalid {kind} length")
        return int(data[pos + 1 : end]), end + _CRLF_BYTES

    def _argument(self, data: bytes, pos: int) -> tuple[int, list[bytes]]:
        value = self._value
        stop = pos + self._bulk + _CRLF_BYTES - len(value)
        if stop > len(data):
            value += memoryview(data)[pos:]
            return len(data), []
        if value:
            value += memoryview(data)[pos:stop]
            self._arguments.append(bytes(memoryview(value)[: self._bulk]))
            self._value = bytearray()
        else:
            self._arguments.append(data[pos : pos + self._bulk])
        self._bulk = -1
        self._missing -= 1
        return stop, self._take_command()

    def _inline(self, data: bytes, pos: int) -> tuple[int, list[bytes]]:
        end = data.find(b"\n", pos, pos + self.limits.line + 1)
        if end < 0:
            if len(data) - pos > self.limits.line:
                raise ProtocolError("too big inline request")
            return pos, []
        stop = end - 1 if end > pos and data[end - 1] == ord("\r") else end
        command = split_inline(data[pos:stop])
        if command and command[0].lower() in _HTTP:
            raise ProtocolError("this port speaks the Redis protocol, not HTTP")
        return end + 1, command


class RequestParser(ReferenceParser):
    """The server's parser for one client connection: the reference parser with a fast path."""

    __slots__ = ("aligned",)

    def __init__(self, limits: Limits = Limits()) -> None:
        super().__init__(limits)
        self.aligned = False
        """Whether the data of the last :meth:`feed` was exactly the returned commands in canonical form, with nothing
        buffered before or after. Such data can go into the log unchanged.
        """

    def feed(self, data: bytes) -> list[list[bytes]]:
        commands: list[list[bytes]] = []
        began = not self.buffered and self.error is None
        if not began:
            data = self.consume(data, commands, one=True)
        found, end = parse(data, 0, len(data), self.limits.arguments_allowed, self.limits.bulk_allowed)
        self.aligned = began and end == len(data)
        if end < len(data):
            self.consume(data[end:], found)
        return commands + found if commands else found


def parse_in_chunks(data: bytes | memoryview, most: int) -> tuple[list[list[bytes]], int]:
    """Parse up to ``most`` canonical commands from the start of ``data``. Return them and the end offset.

    A single call into C would hold the GIL for half a second per million commands (:mod:`raftkv.util.chunking`).
    """
    size = len(data)
    chunk, end = parse(data, 0, min(most, CHUNK_SIZE), size, size)
    commands = chunk
    while end < size and chunk and len(commands) < most:
        chunk, end = parse(data, end, min(most - len(commands), CHUNK_SIZE), size, size)
        commands += chunk
    return commands, end


def parse_commands(data: bytes) -> list[list[bytes]]:
    """Parse a sequence of complete commands in canonical form, as ``encode_command`` produces.

    Raises ProtocolError if ``data`` is anything else.
    """
    commands, end = parse_in_chunks(data, len(data))
    if end < len(data):
        raise ProtocolError("not a whole number of commands")
    return commands
