"""Converts replies of any type to JSON, without losing their type or any of their bytes or digits."""

from __future__ import annotations

from itertools import accumulate
from typing import Annotated, Any, Final, TypeAlias

from msgspec import Meta

from raftkv.commands.registry import Argv
from raftkv.errors import ProtocolError
from raftkv.protocol import typed
from raftkv.serialization import encode_json
from raftkv.server.http_api.connection import NodeConnection, ReplyBytes, too_large
from raftkv.server.http_api.schemas import Value, Values, to_text

REPLY_BYTES_MAX: Final = 8 * 1024 * 1024
REPLY_ELEMENTS_MAX: Final = 100_000
"""The limits for the replies to one request. Converting them blocks all other work on the node."""
_EXACT_MAX: Final = 2**53 - 1
"""The largest integer that every JSON parser reads exactly."""
_ESCAPE_BYTES: Final = len(r"\u0000")
_PART_CHARACTERS: Final = 256 * 1024

JsonReply: TypeAlias = Annotated[
    Any,
    Meta(
        description="null, a boolean, an integer, a string, an array of replies, or an object with one member: base64 "
        "(a string that is not UTF-8), status, error, verbatim, integer (the digits, beyond 2^53), double (the digits, "
        "inf, -inf or nan), set (an array), or map (an array of pairs)."
    ),
]


async def typed_replies(connection: NodeConnection, commands: list[Argv], *, writes: bool) -> list[typed.Value]:
    """Run commands, and return their replies with their wire types. Raises ProblemError."""
    raw = ReplyBytes(REPLY_BYTES_MAX)
    await connection.pipeline(*commands, writes=writes, raw=raw)
    parser = typed.Parser(REPLY_ELEMENTS_MAX)
    parser.feed(bytes(raw.data))
    try:
        return [reply for (reply,) in iter(parser.next_reply, None)]
    except ProtocolError as error:
        raise too_large(error.message.removeprefix("Protocol error: "), writes=writes) from None


def check_escaped_size(body: Value | Values, limit: int) -> None:
    """Raise ProblemError if the strings of a read's response would exceed ``limit`` in JSON, as zero bytes soon do."""
    texts = [item for item in (body.values if isinstance(body, Values) else [body.value]) if isinstance(item, str)]
    if _ESCAPE_BYTES * sum(map(len, texts)) <= limit:
        return
    parts = (text[at : at + _PART_CHARACTERS] for text in texts for at in range(0, len(text), _PART_CHARACTERS))
    if any(size > limit for size in accumulate(len(encode_json(part)) for part in parts)):
        raise too_large(f"the values take more than {limit} bytes as JSON", writes=False)


def to_json(reply: typed.Value) -> JsonReply:
    """Return the JSON form of a reply."""
    match reply:
        case typed.Text():
            return {"verbatim": to_text(bytes(reply))}
        case bytes():
            return to_text(reply)
        case typed.Status():
            return {"status": str(reply)}
        case typed.ErrorText():
            return {"error": str(reply)}
        case typed.Number():
            return {"integer" if isinstance(reply, typed.BigInteger) else "double": str(reply)}
        case typed.Map():
            return {"map": [[to_json(key), to_json(value)] for key, value in reply.pairs]}
        case typed.SetReply():
            return {"set": [*map(to_json, reply)]}
        case list():
            return [*map(to_json, reply)]
        case int() if abs(reply) > _EXACT_MAX:
            return {"integer": str(reply)}
    return reply
