"""Previews: replies in JSON, in which each long string is replaced by its start, length and digest.

A preview stays small however large the elements are, but still identifies the reply. So a client can send it back as
the expected reply of a compare-and-set.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Annotated, Any, Final, TypeAlias

import msgspec
from msgspec import Meta

from raftkv.errors import RaftKVError
from raftkv.protocol import typed
from raftkv.server.http_api.replies import REPLY_BYTES_MAX, to_json
from raftkv.server.http_api.schemas import Text, to_bytes, to_text

CLIP_BYTES_MIN: Final = 64
"""Strings up to this length are never clipped, because the digest would be longer."""

Preview: TypeAlias = Annotated[
    Any,
    Meta(
        description="A reply as from POST /commands, except that statuses are strings and sets are arrays. A long "
        "string is an object with the members start, length and sha256."
    ),
]


def preview(replies: list[Any], clip_bytes: int) -> list[Preview]:
    """Return the previews of decoded replies. Strings are clipped further if they would be too large together."""
    lengths: list[int] = []
    _collect_lengths(replies, lengths)
    while clip_bytes > CLIP_BYTES_MIN and sum(min(length, clip_bytes) for length in lengths) > REPLY_BYTES_MAX:
        clip_bytes = max(clip_bytes // 2, CLIP_BYTES_MIN)
    return [_convert(reply, clip_bytes) for reply in replies]


def matches(expected: Preview, reply: Any) -> bool:
    """Return whether ``expected``, as decoded from JSON, is a preview of ``reply`` at any clip length."""
    match reply, expected:
        case bytes(), {"length": length, "sha256": digest}:
            return bool(length == len(reply) and digest == sha256(reply).hexdigest())
        case bytes(), _:
            try:
                return to_bytes(msgspec.convert(expected, Text)) == reply
            except (msgspec.ValidationError, UnicodeError):
                return False
        case list(), list():
            return len(expected) == len(reply) and all(map(matches, expected, reply))
        case dict(), {"map": pairs}:
            return matches(pairs, _pairs(reply))
        case list() | dict(), _:
            return False
    return bool(expected == _convert(reply, 0))


def _collect_lengths(replies: list[Any], lengths: list[int]) -> None:
    """Append the length of each string."""
    for reply in replies:
        if isinstance(reply, bytes):
            lengths.append(len(reply))
        elif isinstance(reply, list | dict):
            _collect_lengths(reply if isinstance(reply, list) else _pairs(reply), lengths)


def _convert(reply: Any, clip_bytes: int) -> Preview:
    match reply:
        case bytes() if len(reply) > clip_bytes:
            return {"start": _start(reply, clip_bytes), "length": len(reply), "sha256": sha256(reply).hexdigest()}
        case bytes():
            return to_text(reply)
        case list():
            return [_convert(element, clip_bytes) for element in reply]
        case dict():
            return {"map": _convert(_pairs(reply), clip_bytes)}
        case float():
            return to_json(typed.Number(repr(reply).removesuffix(".0")))
        case RaftKVError():
            return to_json(typed.ErrorText(reply))
    return to_json(reply)


def _start(data: bytes, size: int) -> Text:
    """Return at most ``size`` bytes, without cutting through a UTF-8 character."""
    end = next((end for end in range(size, size - 4, -1) if data[end] & 0xC0 != 0x80), size)
    return to_text(data[:end])


def _pairs(reply: dict[Any, Any]) -> list[Any]:
    return [[key, value] for key, value in reply.items()]
