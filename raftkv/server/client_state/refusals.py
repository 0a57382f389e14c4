"""Recognizes the reply with which a shard refuses a command for its slot (:mod:`raftkv.machine.shards.guard`).

No client sees that reply: :mod:`raftkv.server.connections.redirector` decides what takes its place.
"""

from __future__ import annotations

from typing import Final

from raftkv.errors import RaftKVError
from raftkv.machine.results import EncodedReplies
from raftkv.machine.sessions import NOT_STORED
from raftkv.machine.shards.guard import SlotError
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import Raw
from raftkv.store.slots import SLOTS

REFUSAL: Final = f"-{SlotError.code} ".encode()
"""The start of an encoded refusal. The slot follows."""


def slot_of_reply(reply: bytes) -> int | None:
    """Return the slot for which an encoded reply refuses its command, or None if it is any other reply."""
    if not reply.startswith(REFUSAL):
        return None
    digits = reply[len(REFUSAL) : -len(NOT_STORED) if reply.endswith(NOT_STORED) else -2]
    return int(digits) if len(digits) <= len(str(SLOTS)) and digits.isdigit() and int(digits) < SLOTS else None


def slot_of_result(result: object) -> int | None:
    """Like :func:`slot_of_reply`, for the result of a request: an error, an encoded reply, or a session's pair of
    encoded replies.
    """
    if isinstance(result, RaftKVError):
        return slot_of_reply(f"-{result}\r\n".encode(errors="replace")) if result.code == SlotError.code else None
    if type(result) is tuple:
        return slot_of_reply(result[0])
    return slot_of_reply(result) if isinstance(result, Raw) else None


def is_stored(refusal: object) -> bool:
    """Return whether the session has stored the refusal of its request, given as for :func:`slot_of_result`."""
    if isinstance(refusal, RaftKVError):
        refusal = encode(refusal, 2)
    encoded = refusal[0] if type(refusal) is tuple else refusal
    return not (isinstance(encoded, bytes) and encoded.endswith(NOT_STORED))


def has_refusal(result: EncodedReplies) -> bool:
    """Return whether any of the commands was refused for its slot."""
    return any(slot_of_result(error) is not None for _, error in result.errors)
