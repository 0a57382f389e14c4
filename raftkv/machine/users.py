"""The ACL users of a cluster, a component of the replicated state (:mod:`raftkv.machine.parts`).

The only control command is ``USERS revision actor changes``. ``changes`` is a msgpack map from name to the complete
user, or to nil for a deleted user. The proposing node has already parsed the rules and hashed the passwords, so no
password enters the log. The command takes effect only if the users are still at ``revision`` (compare-and-set).
``actor`` is informational, for people who read the log.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

import msgspec
from xxhash import xxh3_64_intdigest

from raftkv.access.users import User
from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError, InvariantError
from raftkv.machine.batch import Group
from raftkv.machine.parts import order
from raftkv.protocol.replies import Reply
from raftkv.store.keyspace import Keyspace

USERS: Final = b"USERS"


class Roster(msgspec.Struct, frozen=True, array_like=True):
    """An immutable set of all users at one revision."""

    revision: int = 0
    """The number of changes so far."""
    users: dict[str, User] = {}


def pack(roster: Roster) -> bytes:
    """Serialize the users. Return ``b""`` for a cluster that never had users."""
    return msgspec.msgpack.encode(roster) if roster.revision else b""


def unpack(packed: bytes) -> Roster:
    """Decode the output of :func:`pack`. Raise InvariantError if it is damaged."""
    try:
        return msgspec.msgpack.decode(packed, type=Roster) if packed else Roster()
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvariantError(f"the users cannot be read: {error}") from error


def change_group(seen: Roster, actor: str, users: Mapping[str, User]) -> Group:
    """Build the group that changes the users from ``seen`` to ``users``.

    Its result is the index of its entry, or 0 if another change came first.
    """
    changes = {name: users.get(name) for name in {**seen.users, **users} if users.get(name) != seen.users.get(name)}
    return order(USERS, b"%d" % seen.revision, actor.encode(), msgspec.msgpack.encode(changes))


class Users:
    """Holds the replicated ACL users. Implements :class:`raftkv.machine.parts.Part`."""

    def __init__(self) -> None:
        self.roster = Roster()
        self.sum = 0
        self.on_change: Callable[[], None] = lambda: None

    def apply(self, context: Context, words: Argv) -> Reply:
        try:
            revision, _actor, packed = words
            changes = msgspec.msgpack.decode(packed, type=dict[str, User | None])
        except (msgspec.DecodeError, ValueError):
            raise CommandError("this change of users cannot be read") from None
        if revision != b"%d" % self.roster.revision:
            return 0
        users = {name: user for name, user in {**self.roster.users, **changes}.items() if user is not None}
        self._become(Roster(self.roster.revision + 1, users))
        return context.index

    def packed(self) -> bytes:
        return pack(self.roster)

    def restore(self, packed: bytes, _keyspace: Keyspace) -> None:
        self._become(unpack(packed))

    def _become(self, roster: Roster) -> None:
        self.roster = roster
        self.sum = xxh3_64_intdigest(pack(roster)) if roster.revision else 0
        self.on_change()
