"""Simulates the TCP connections from a proxy to other shards.

Data arrives in order, and waits while the shards are cut off from each other. While faults are injected, a connection
may also break after any write. A request then still arrives, possibly long after the proxy has resent it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from random import Random
from typing import Final

from chaos.sim.shards.connection import LATE_MAX_S
from chaos.sim.shards.group import ShardNode

LATENCY_S: Final = 0.001
RETRANSMIT_S: Final = 0.1
BREAK_SHARE: Final = 0.08


class StreamEnd(asyncio.Transport):
    """One end of a connection. It also stands in for the reader and the writer that opening a tunnel returns."""

    other: StreamEnd
    _protocol: asyncio.Protocol

    def __init__(self, node: ShardNode, rng: Random, *, is_proxy: bool) -> None:
        super().__init__()
        self.transport = self
        self._node, self._loop, self._rng, self._is_proxy = node, node.loop, rng, is_proxy
        self._incoming: deque[bytes] = deque()
        """What is on its way to this end. Empty bytes close the connection."""
        self._is_closing = False
        node.later(RETRANSMIT_S, self._keep_alive)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        assert isinstance(protocol, asyncio.Protocol)
        self._protocol = protocol

    def is_closing(self) -> bool:
        return self._is_closing

    at_eof = is_closing

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._is_closing:
            return
        if not (self._node.group.storming and self._rng.random() < BREAK_SHARE):
            self.other._expect(bytes(data))
            return
        if self._is_proxy:
            self.other._expect(bytes(data), self._rng.choice((LATENCY_S, LATE_MAX_S)))
        self.close()

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._loop.call_soon(self._protocol.connection_lost, None)
            self.other._expect(b"")

    abort = close

    def _expect(self, data: bytes, delay_max_s: float = LATENCY_S) -> None:
        if not self._incoming:
            self._loop.call_later(delay_max_s * self._rng.random(), self._receive)
        self._incoming.append(data)

    def _receive(self) -> None:
        if not self._node.group.tunnels.reaches(self.other._node, self._node):
            self._loop.call_later(RETRANSMIT_S, self._receive)
            return
        while self._incoming and not self._is_closing:
            if data := self._incoming.popleft():
                self._protocol.data_received(data)
            else:
                self.close()

    def _keep_alive(self) -> None:
        """Notice the end of the other process, sometimes later than the proxy's heartbeats do."""
        other = self.other
        if not other._node.up or other._node.loop is not other._loop:
            self._expect(b"", self._rng.choice((LATENCY_S, LATE_MAX_S)))
        elif not self._is_closing:
            self._node.later(RETRANSMIT_S, self._keep_alive)
