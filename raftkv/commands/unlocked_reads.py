"""Records what the commands, scripts and hooks of a transaction across shards read besides its locked keys.

Such a transaction runs twice: as a trial before its decision, and again to commit. The second run gets the replies of the
first to calls such as ``TIME`` and ``DBSIZE``, so it takes the same branches (:mod:`raftkv.machine.shards.trials`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec

from raftkv.commands.request_memory import ELEMENT_BYTES, RequestMemory
from raftkv.errors import CommandError, LimitError, RefusedError
from raftkv.protocol import replies
from raftkv.protocol.replies import NIL_ARRAY, ByProtocol, Reply, Verbatim
from raftkv.serialization import encode_msgpack

UNLOCKED_GROUPS: Final = frozenset({"history", "search"})
"""The groups of the commands that read more than the values of the keys that they name."""
_SEQUENCES: Final = {"set": replies.SetReply, "pairs": replies.Pairs, "named": replies.NamedPairs}
_ERRORS: Final = {"limit": LimitError, "refusal": RefusedError, "error": CommandError}


class UnlockedReads:
    """The reads of one run. Those that are ``recorded`` are repeated, and any others are added."""

    def __init__(self, recorded: dict[bytes, list[bytes]], slots: Iterable[int] = ()) -> None:
        self.recorded = recorded
        """The packed results by the name of the command, in order."""
        self.slots = {*slots}
        """The slots that the transaction must lock although it declares no key in them."""
        self.reverts = False
        """Whether the transaction restores a key from its history."""
        self._left = {name: results[::-1] for name, results in recorded.items()}

    def read(self, name: bytes, call: Callable[[], Reply], memory: RequestMemory | None = None) -> Reply:
        """Return the result that ``call`` had in the trial, or raise its CommandError."""
        if left := self._left.get(name):
            packed = left.pop()
        else:
            try:
                packed = pack_reply(call())
            except CommandError as error:
                packed = pack_reply(error)
            self.recorded.setdefault(name, []).append(packed)
        if memory is not None:
            memory.hold(ELEMENT_BYTES + len(packed))
        if isinstance(result := unpack_reply(packed), CommandError):
            raise result
        return result


def pack_reply(reply: Reply) -> bytes:
    """Encode a reply with the types that a script can tell apart. Neither version of RESP has them all."""
    return encode_msgpack(_pack(reply))


def unpack_reply(packed: bytes) -> Reply:
    """Decode the result of :func:`pack_reply`."""
    return _unpack(msgspec.msgpack.decode(packed))


def _pack(reply: Reply) -> Any:
    if type(reply) is int or type(reply) is bytes:
        return reply
    match reply:
        case list() | tuple():
            return [next((tag for tag, kind in _SEQUENCES.items() if type(reply) is kind), "list"), *map(_pack, reply)]
        case dict():
            return ["map", *map(_pack, reply.items())]
        case CommandError():
            return [next(tag for tag, kind in _ERRORS.items() if isinstance(reply, kind)), reply.message, reply.code]
        case ByProtocol():
            return ["by protocol", _pack(reply.resp2), _pack(reply.resp3)]
        case Verbatim():
            return ["verbatim", reply.text, reply.kind]
        case replies.Coordinate():
            return ["coordinate", float(reply)]
    return ["nil"] if reply is NIL_ARRAY else reply


def _unpack(packed: Any) -> Reply:
    if type(packed) is not list:
        return packed
    tag, *items = map(_unpack, packed)
    match tag:
        case "map":
            return dict(items)
        case "by protocol":
            return ByProtocol(*items)
        case "verbatim":
            return Verbatim(*items)
        case "coordinate":
            return replies.Coordinate(*items)
        case "nil":
            return NIL_ARRAY
    return _ERRORS[tag](items[0], code=items[1]) if tag in _ERRORS else _SEQUENCES.get(tag, list)(items)
