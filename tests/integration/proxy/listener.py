"""A RESP3 client that keeps replies and push messages in the order of their arrival."""

from __future__ import annotations

import socket
from collections import deque
from typing import Any, Self

from raftkv.admin.resp import encode
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.replies import Push


class Listener:
    def __init__(self, port: int, proto: int = 3) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=30)
        self._parser = ReplyParser()
        self._unread: deque[Any] = deque()
        self.pushes: deque[Push] = deque()
        """The messages that arrived before a reply."""
        self.do("HELLO", proto)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    def send(self, *commands: tuple[Any, ...]) -> None:
        self._socket.sendall(b"".join(map(encode, commands)))

    def read(self) -> Any:
        while not self._unread:
            data = self._socket.recv(1 << 16)
            assert data, "the server closed the connection"
            self._unread += self._parser.feed(data)
        return self._unread.popleft()

    def reply(self) -> Any:
        while isinstance(item := self.read(), Push):
            self.pushes.append(item)
        return item

    def do(self, *words: Any) -> Any:
        self.send(words)
        return self.reply()

    def push(self) -> Push:
        item = self.pushes.popleft() if self.pushes else self.read()
        assert isinstance(item, Push), item
        return item
