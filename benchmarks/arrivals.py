"""An open-loop load generator for raftkv and etcd: operations start at random times, however long earlier ones take.

One thread speaks both protocols on plain sockets, so that neither system pays for a client library. Each operation has a
connection to itself while it runs.
"""

from __future__ import annotations

import random
import select
import socket
import struct
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import hiredis

from benchmarks.tools import VALUE_BYTES, BenchError
from raftkv.admin.topology import LOOPBACK
from raftkv.client.requests import pack

VALUE: Final = b"x" * VALUE_BYTES
STALL_S: Final = 15.0
CONNECTIONS: Final = 100
"""The connections to one node. An operation that finds all of them busy waits, which counts as latency."""


class Client:
    """A connection. An operation is a method that takes a key, and yields whenever it waits for the socket to be
    readable. It raises BenchError on a wrong reply.
    """

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection((LOOPBACK, port), STALL_S)
        self.socket.settimeout(None)  # a timeout costs a system call for each read and write
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def fileno(self) -> int:
        return self.socket.fileno()

    def close(self) -> None:
        self.socket.close()

    def _receive(self) -> bytes:
        if data := self.socket.recv(4096):
            return data
        raise BenchError("the server closed the connection")


class RespClient(Client):
    """A client of raftkv."""

    LIST: Final = b"jobs"

    def __init__(self, port: int) -> None:
        super().__init__(port)
        self._reader = hiredis.Reader()

    def _call(self, *exchanges: tuple[tuple[bytes, ...], object]) -> Iterator[None]:
        """Send commands in one pipeline, and check that each gets the reply that it is paired with."""
        self.socket.sendall(b"".join(pack(command) for command, _ in exchanges))
        for command, expected in exchanges:
            while (reply := self._reader.gets()) is False:
                yield
                self._reader.feed(self._receive())
            if reply != expected:
                raise BenchError(f"{command[0].decode()} returned {reply!r}")

    def write(self, key: bytes) -> Iterator[None]:
        return self._call(((b"SET", key, VALUE), b"OK"))

    def read(self, key: bytes) -> Iterator[None]:
        return self._call(((b"GET", key), VALUE))

    def pop(self, _key: bytes) -> Iterator[None]:
        return self._call(((b"BRPOP", self.LIST, b"1"), [self.LIST, VALUE]))

    def check_and_set(self, key: bytes) -> Iterator[None]:
        yield from self._call(((b"WATCH", key), b"OK"))
        yield from self.read(key)
        yield from self._call(((b"MULTI",), b"OK"), ((b"SET", key, VALUE), b"QUEUED"), ((b"EXEC",), [b"OK"]))


# HTTP/2 (RFC 9113), as far as unary gRPC calls need it.
_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_FRAME_HEADER: Final = struct.Struct(">BHBBI")  # the length in two parts, type, flags, stream
_DATA, _HEADERS, _RST_STREAM, _SETTINGS, _GOAWAY, _WINDOW_UPDATE = 0, 1, 3, 4, 7, 8
_END_STREAM, _ACK, _END_HEADERS = 1, 1, 4


def _frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return _FRAME_HEADER.pack(0, len(payload), kind, flags, stream) + payload


def _short(text: bytes) -> bytes:
    """Prefix fewer than 127 bytes with their length, which HPACK and Protocol Buffers encode alike."""
    return bytes([len(text)]) + text


def _headers(method: bytes) -> bytes:
    fields = {
        b":method": b"POST",
        b":scheme": b"http",
        b":path": b"/etcdserverpb.KV/" + method,
        b":authority": b"etcd",
        b"content-type": b"application/grpc",
    }
    return b"".join(b"\0" + _short(name) + _short(value) for name, value in fields.items())


class EtcdClient(Client):
    """A gRPC client of etcd. It ignores the pings that estimate bandwidth, which makes etcd send no more of them."""

    _PUT: Final = _headers(b"Put")
    _RANGE: Final = _headers(b"Range")

    def __init__(self, port: int) -> None:
        super().__init__(port)
        self._stream = -1
        self._input = b""
        window = _frame(_WINDOW_UPDATE, 0, 0, struct.pack(">I", 1 << 30))
        self.socket.sendall(_PREFACE + _frame(_SETTINGS, 0, 0) + window)

    def _call(self, headers: bytes, request: bytes, expected: bytes) -> Iterator[None]:
        """Make a call whose response must end in ``expected``. A failed call has no response."""
        self._stream += 2
        message = struct.pack(">BI", 0, len(request)) + request
        self.socket.sendall(
            _frame(_HEADERS, _END_HEADERS, self._stream, headers) + _frame(_DATA, _END_STREAM, self._stream, message)
        )
        response = b""
        while True:
            while (frame := self._next_frame()) is None:
                yield
                self._input += self._receive()
            kind, flags, payload = frame
            if kind == _DATA:
                response += payload
            elif kind == _SETTINGS and not flags & _ACK:
                self.socket.sendall(_frame(_SETTINGS, _ACK, 0))
            elif kind in (_RST_STREAM, _GOAWAY) or (kind == _HEADERS and flags & _END_STREAM):
                break
        if not response or not response.endswith(expected):
            raise BenchError(f"etcd returned {response or payload!r}")

    def _next_frame(self) -> tuple[int, int, bytes] | None:
        data = self._input
        end = _FRAME_HEADER.size + int.from_bytes(data[:3])
        if len(data) < end:
            return None
        self._input = data[end:]
        return data[3], data[4], data[_FRAME_HEADER.size : end]

    def write(self, key: bytes) -> Iterator[None]:
        return self._call(self._PUT, b"\x0a" + _short(key) + b"\x12" + _short(VALUE), b"")

    def read(self, key: bytes) -> Iterator[None]:
        return self._call(self._RANGE, b"\x0a" + _short(key), VALUE + b"\x20\x01")  # the value, and a count of 1


@dataclass(frozen=True, slots=True)
class Arrival:
    """One operation to start."""

    at_s: float
    idle: list[Client]
    """The free connections to the node. The last one is used, so that a light load keeps few of them busy."""
    operation: str
    """The name of the client's method."""
    key: bytes


def poisson(per_second: float, seconds: float, seed: int) -> list[float]:
    """Return the times of independent arrivals. Their number is fixed, so that every seed offers the same load."""
    draw = random.Random(seed)  # noqa: S311 -- seeded on purpose
    return sorted(draw.uniform(0, seconds) for _ in range(max(1, round(per_second * seconds))))


def run(arrivals: Sequence[Arrival]) -> list[float]:
    """Start each operation at its time, and return their latencies in seconds, in the order of ``arrivals``."""
    latencies = [0.0] * len(arrivals)
    waiting = sorted(range(len(arrivals)), key=lambda number: arrivals[number].at_s, reverse=True)
    running: dict[Client, tuple[int, float, Iterator[None]]] = {}
    began = time.perf_counter()
    is_backlogged = False
    while waiting or running:
        timeout_s = STALL_S
        if waiting:
            arrival, now = arrivals[waiting[-1]], time.perf_counter()
            due = began + arrival.at_s
            if due > now:
                timeout_s, is_backlogged = due - now, False
            elif arrival.idle:
                client = arrival.idle.pop()
                steps = getattr(client, arrival.operation)(arrival.key)
                running[client] = waiting.pop(), due if is_backlogged else now, steps
                next(steps)
                timeout_s = 0.0
            else:
                is_backlogged = True
        readable, _, _ = select.select(running, (), (), timeout_s)  # unlike epoll, it has a timeout in microseconds
        now = time.perf_counter()
        if not readable and timeout_s == STALL_S:
            raise BenchError(f"no reply within {STALL_S:g} s")
        for client in readable:
            number, started, steps = running[client]
            try:
                next(steps)
            except StopIteration:
                latencies[number] = now - started
                del running[client]
                arrivals[number].idle.append(client)
    return latencies
