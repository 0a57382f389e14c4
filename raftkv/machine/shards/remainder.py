"""Lets a pipeline in a session continue after locks have refused some of its commands.

The session keeps those refusals marked as NOT_STORED, and a repetition of the request runs exactly their commands, and
those that an ordered pipeline has held back behind one. So the shard's own node can repeat them in their turn, which the
sender would miss, and each command still runs once.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from raftkv.fast import split_replies
from raftkv.machine.batch import IN_ORDER, Group, commands_in
from raftkv.machine.sessions import NOT_STORED
from raftkv.machine.shards.guard import SlotError
from raftkv.protocol.encoder import encode_commands

_REFUSAL: Final = f"-{SlotError.code} ".encode()


class Remainder:
    """The ``count`` commands of a pipeline that have yet to run, encoded as ``data``."""

    __slots__ = ("_positions", "_replies", "count", "data")

    def __init__(self, group: Group, stored: bytes) -> None:
        """``stored`` holds the replies that the session has, if any."""
        self.data, self.count = group.data, 0 if stored else group.commands
        self._replies: list[bytes] = []
        self._positions: list[int] = []
        if NOT_STORED in stored:
            self._replies = split_replies(stored, [1] * group.commands) or []
            self._positions = [at for at, reply in enumerate(self._replies) if _is_marked(reply)]
            if self._positions and IN_ORDER in group.numbers:
                self._positions = [*range(self._positions[0], group.commands)]
            commands = commands_in(group)
            self.data, self.count = encode_commands([commands[at] for at in self._positions]), len(self._positions)

    def merged(self, replies: bytes, locked: Collection[int]) -> bytes:
        """Return the replies of the whole pipeline, given those of the remainder and the slots that are locked."""
        if not (self._positions or (locked and _REFUSAL in replies)):
            return replies
        new = [_marked(reply, locked) for reply in split_replies(replies, [1] * self.count) or ()]
        for at, reply in zip(self._positions, new, strict=False):
            self._replies[at] = reply
        return b"".join(self._replies or new)


def _is_marked(reply: bytes) -> bool:
    return reply.startswith(_REFUSAL) and reply.endswith(NOT_STORED)


def _marked(reply: bytes, locked: Collection[int]) -> bytes:
    slot = reply[len(_REFUSAL) : -2] if reply.startswith(_REFUSAL) else b""
    return reply[:-2] + NOT_STORED if slot.isdigit() and int(slot) in locked else reply
