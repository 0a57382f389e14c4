"""A TCP proxy that can drop or reset the traffic to a node, while the node's outgoing connections keep working."""

from __future__ import annotations

import contextlib
import socket
import struct
import threading
from typing import Final, Self

LOOPBACK: Final = "127.0.0.1"
RESET: Final = struct.pack("ii", 1, 0)
"""The SO_LINGER value that makes close() reset the connection."""


class OneWayProxy:
    """Forwards connections to a local port."""

    def __init__(self, port: int) -> None:
        self._target = (LOOPBACK, port)
        self._listener = socket.create_server((LOOPBACK, 0))
        self.address = f"{LOOPBACK}:{self._listener.getsockname()[1]}"
        self._pairs: list[tuple[socket.socket, socket.socket]] = []
        self.drops = False
        """Whether data from the connecting side is silently dropped."""
        self.dropped_bytes = 0

    def __enter__(self) -> Self:
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._listener.close()
        self.reset()

    def reset(self) -> None:
        """Reset all connections."""
        pairs, self._pairs = self._pairs, []
        for end in (end for pair in pairs for end in pair):
            with contextlib.suppress(OSError):
                end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
                end.shutdown(socket.SHUT_RDWR)
            end.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):  # closed
            while True:
                client, _ = self._listener.accept()
                try:
                    target = socket.create_connection(self._target)
                except OSError:  # the node is down
                    client.close()
                    continue
                self._pairs.append((client, target))
                threading.Thread(target=self._pump, args=(client, target, True), daemon=True).start()
                threading.Thread(target=self._pump, args=(target, client, False), daemon=True).start()

    def _pump(self, source: socket.socket, sink: socket.socket, inbound: bool) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                if inbound and self.drops:
                    self.dropped_bytes += len(data)
                else:
                    sink.sendall(data)
        for end in (source, sink):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
