"""Measures replies before they are encoded.

A short pipeline can request the same value a thousand times. The replies share the value's bytes until they are
encoded, so the check against the client's output buffer limit must come before encoding.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftkv.errors import CommandError
from raftkv.fast import measure_payload
from raftkv.protocol.replies import ByProtocol, NilArray, Reply, Verbatim

SMALL: Final = frozenset({str, int, bool, float, type(None), NilArray})
"""Reply types whose size is negligible."""


class LongStatus(str):
    """A status from a script, whose size is not negligible."""

    __slots__ = ()


class LongError(CommandError):
    """An error from a script, whose size is not negligible."""


LONG_TEXT: Final = frozenset({LongStatus, LongError})


def exceeds(replies: Sequence[Reply], limit: int) -> bool:
    """Return whether the payload of the replies exceeds ``limit`` bytes. RESP framing is not counted."""
    return payload_bytes(replies) > limit


def payload_bytes(reply: Reply) -> int:
    """Return the total length of all strings in a reply, at any depth."""
    return measure_payload(_measure, reply)


def _measure(reply: Reply) -> int:
    if isinstance(reply, bytes):
        return len(reply)
    if type(reply) is int:
        return 0
    if isinstance(reply, list | tuple):
        return sum(map(_measure, reply))
    if isinstance(reply, dict):
        return sum(map(_measure, reply)) + sum(map(_measure, reply.values()))
    if isinstance(reply, ByProtocol):
        return payload_bytes(reply.resp2)
    if type(reply) in LONG_TEXT:
        return len(str(reply))
    return len(reply.text) if isinstance(reply, Verbatim) else 0
