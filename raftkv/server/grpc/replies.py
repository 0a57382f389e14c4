"""Converts Redis replies of any type to ``Reply`` messages."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftkv.errors import is_definite
from raftkv.grpc import kv_pb2
from raftkv.protocol import typed
from raftkv.protocol.decoder import ResponseError

DEPTH_MAX: Final = 30
"""Protobuf parsers accept 100 nested messages, and each level of a map takes three."""


class TooDeepError(Exception):
    """A reply is nested more deeply than clients can parse."""


def fill(message: kv_pb2.Reply, reply: typed.Value, depth: int = 0, argv: Sequence[bytes] = ()) -> None:
    """Store the reply to ``argv`` in an empty message, which avoids a copy at each level. Raises TooDeepError."""
    if depth > DEPTH_MAX:
        raise TooDeepError
    match reply:
        case None:
            message.nil = True
        case bool():
            message.boolean = reply
        case int() if -(2**63) <= reply < 2**63:
            message.integer = reply
        case int() | typed.BigInteger():
            message.big_number = str(reply)
        case typed.Number():
            message.double = float(reply)
        case bytes():
            message.blob = bytes(reply)
        case typed.Status():
            message.status = str(reply)
        case typed.ErrorText():
            error = ResponseError(reply)
            message.error.code, message.error.message = error.code, error.message
            message.error.definite = is_definite(error, argv)
        case typed.Map():
            message.map.SetInParent()
            for key, value in reply.pairs:
                pair = message.map.pairs.add()
                fill(pair.key, key, depth + 1)
                fill(pair.value, value, depth + 1)
        case list():
            message.array.SetInParent()
            for item in reply:
                fill(message.array.items.add(), item, depth + 1)
