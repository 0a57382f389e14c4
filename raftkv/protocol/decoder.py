"""Decodes RESP replies into Python values, for clients.

=================  ==========================================
RESP2 and RESP3    Python
=================  ==========================================
simple, bulk       ``bytes``
integer            ``int``
null, null array   ``None``
array              ``list``
map                ``dict``
set                ``list``, in the server's order
double             ``float``
boolean            ``bool``
verbatim           ``bytes`` without its kind
error              :class:`ResponseError`, an instance, never raised here
push               :class:`Push`
=================  ==========================================
"""

from __future__ import annotations

import re
from typing import Any, Final

import hiredis

from raftkv.errors import ProtocolError, RaftKVError
from raftkv.protocol.replies import Push

_MISSING: Final = object()
_WITHOUT_CODE: Final = re.compile(
    r"\S+: no such index|[A-Z_]+ requires (?:an?|two) |LIMIT needs two|(?:LIMIT|OFFSET) exceeds maximum of|ALTER must"
    r"|(?:RETURN|LOAD) path AS|LOAD cannot be applied|FORMAT .* is not supported|MISSING ASC or DESC|FT\."
)
"""The errors of Redis's search module that can begin with a word in upper case, which is no code."""


class ResponseError(RaftKVError):
    """An error reply from the server. ``code`` is its first word if that is in upper case, otherwise ``ERR``.

    ``str(error)`` is the line as received, without the leading ``-``.
    """

    def __init__(self, line: str) -> None:
        word, _, rest = line.partition(" ")
        if word and word == word.upper() and not _WITHOUT_CODE.match(line):
            super().__init__(rest, code=word)
        else:
            super().__init__(line)


class ReplyParser:
    """Incremental parser of replies over hiredis. Bytes in, values out, no I/O."""

    __slots__ = ("_reader",)

    def __init__(self) -> None:
        self._reader = hiredis.Reader(replyError=ResponseError, notEnoughData=_MISSING)

    def feed(self, data: bytes) -> list[Any]:
        """Return all replies that ``data`` completes, in order.

        Raises ProtocolError if the bytes are not valid RESP. The connection must then be closed.
        """
        reader = self._reader
        reader.feed(data)
        replies: list[Any] = []
        try:
            while (reply := reader.gets()) is not _MISSING:
                replies.append(Push(reply) if isinstance(reply, hiredis.PushNotification) else reply)
        except (hiredis.HiredisError, TypeError) as error:  # TypeError: a map with an array as key
            raise ProtocolError(str(error)) from None
        return replies
