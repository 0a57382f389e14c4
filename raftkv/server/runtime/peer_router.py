"""Dispatches the non-Raft messages that arrive from peers. The first byte of a message selects its handler."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from raftkv.errors import ProtocolError
from raftkv.server.telemetry import containment

Handler: TypeAlias = Callable[[str, bytes], None]
"""Receives the peer's id and the whole message, prefix included. Raises ProtocolError if the message is malformed."""


class PeerRouter:
    """Dispatches the non-Raft messages from peers to handlers, by the first byte of each message.

    ``on_failure`` is called after an unexpected exception in a handler has been caught and reported.
    """

    def __init__(self, on_failure: Callable[[], None]) -> None:
        self._on_failure = on_failure
        self._handlers: dict[bytes, Handler] = {}
        self._default: Handler = _reject

    def register(self, prefix: bytes, handler: Handler) -> None:
        """Route the messages that start with ``prefix``. Raises ValueError unless it is a single, unused byte."""
        if len(prefix) != 1:
            raise ValueError(f"a peer message prefix must be one byte, not {prefix!r}")
        if prefix in self._handlers:
            raise ValueError(f"the peer message prefix {prefix!r} is already registered")
        self._handlers[prefix] = handler

    def register_default(self, handler: Handler) -> None:
        """Route the messages without a registered prefix. Raises ValueError if they already have a handler."""
        if self._default is not _reject:
            raise ValueError("the default handler of peer messages is already registered")
        self._default = handler

    def dispatch(self, peer: str, data: bytes) -> None:
        """Pass a peer's message to its handler.

        A ProtocolError from the handler propagates, which closes the link to the peer. Any other exception is caught
        and reported.
        """
        try:
            self._handlers.get(data[:1], self._default)(peer, data)
        except ProtocolError:
            raise
        except Exception as error:  # noqa: BLE001 -- the link also carries Raft's messages, so it stays open
            containment.handle("peer", error)
            self._on_failure()


def _reject(_peer: str, data: bytes) -> None:
    raise ProtocolError(f"no component handles peer messages that start with {data[:1]!r}")
