"""The messages between an owner and its supervisor: JSON objects, one on each line. The two take turns to send."""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Mapping
from typing import Any, Final

from raftkv.platform.sockets import NO_SIGPIPE

RECEIVE_BYTES: Final = 1 << 16


def send(connection: socket.socket, message: Mapping[str, Any]) -> None:
    connection.sendall(json.dumps(message, default=os.fspath).encode() + b"\n", NO_SIGPIPE)


def receive(connection: socket.socket) -> dict[str, Any]:
    """Wait for the next message. Raises EOFError if there will be none."""
    line = b""
    while not line.endswith(b"\n"):
        if not (part := connection.recv(RECEIVE_BYTES)):
            raise EOFError
        line += part
    return dict(json.loads(line))
