"""Replicated state beside the keys that only nodes change, and no command of a client does directly.

A part has a name. It is changed by groups of kind ORDER, whose one command begins with that name, and is kept in snapshots
under it. A part that holds nothing is in no snapshot and no digest: older nodes read those of clusters that do not use it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, Protocol

from raftkv.commands.registry import Argv, Context
from raftkv.errors import InvariantError
from raftkv.machine.batch import ORDER, Group
from raftkv.protocol.encoder import encode_command
from raftkv.protocol.replies import Reply
from raftkv.store.keyspace import Keyspace

V3_PARTS: Final = {b"USERS": "an ACL change", b"memory": "a memory setting", b"receipts": "an idempotency key"}
"""The parts of cluster version 3, and how an error message names their orders. Any other part needs version 4."""


class Part(Protocol):
    """One of them."""

    @property
    def sum(self) -> int:
        """Stands for all of it where replicas are compared; 0 while it holds nothing. Asked for after each entry."""
        ...

    def apply(self, context: Context, words: Argv) -> Reply:
        """Do an order, given without the part's name. Raises CommandError, also for words that make no sense."""
        ...

    def packed(self) -> bytes:
        """For a snapshot; empty while it holds nothing."""
        ...

    def restore(self, packed: bytes, keyspace: Keyspace, /) -> None:
        """Become what :meth:`packed` answered, beside these keys. Raises InvariantError when it is damaged."""
        ...


def order(part: bytes, *words: bytes, database: int = 0) -> Group:
    """The group that tells a part what to do."""
    return Group(ORDER, database, 1, encode_command([part, *words]))


def addressed(parts: Mapping[bytes, Part], commands: Sequence[Argv]) -> Part:
    """The part that the commands of an ORDER group are for. Raises InvariantError when there is none."""
    if len(commands) != 1 or commands[0][0] not in parts:
        msg = f"an order of {len(commands)} commands for {[argv[0][:32] for argv in commands[:1]]}, unknown here: upgrade this node"
        raise InvariantError(msg)
    return parts[commands[0][0]]
