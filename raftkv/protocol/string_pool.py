"""Makes the replies of one request share their equal strings, until they are measured and encoded.

Reading a packed collection creates an object for each element. A transaction that reads it a thousand times would
otherwise hold a thousand copies before anything compares its replies with the client's output buffer limit.
"""

from __future__ import annotations

from typing import Final

from raftkv.protocol.replies import Reply

UNSHARED_MAX: Final = 4096
"""Sharing begins with the reply after this many elements, so that ordinary requests do not pay for it."""


class StringPool:
    """The distinct strings in the replies that one caller holds."""

    __slots__ = ("_elements", "_strings")

    def __init__(self) -> None:
        self._elements = 0
        self._strings: dict[bytes, bytes] = {}

    def share(self, reply: Reply) -> Reply:
        """Return an equal reply, which may use the string objects of earlier ones."""
        if not isinstance(reply, (list, dict)) or not reply:
            return reply
        if self._elements > UNSHARED_MAX:
            return self._shared(reply)
        is_scan = type(reply) is list and type(reply[-1]) is list
        self._elements += len(reply) + (len(reply[-1]) if is_scan else 0)
        return reply

    def _shared(self, reply: Reply) -> Reply:
        if type(reply) is bytes:
            return self._strings.setdefault(reply, reply)
        if isinstance(reply, list) or type(reply) is tuple:
            return type(reply)([self._shared(item) for item in reply])
        if type(reply) is dict:
            return {self._shared(name): self._shared(value) for name, value in reply.items()}
        return reply
