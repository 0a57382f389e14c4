"""The ACL users of a cluster, a component of the replicated state (:mod:`raftkv.machine.components`).

The only control command is ``USERS revision actor changes``. ``changes`` is a msgpack map from name to the complete
user, or to nil for a deleted user. The proposing node has already parsed the rules and hashed the passwords, so no
password enters the log. The command takes effect only if the users are still at ``revision`` (compare-and-set).
``actor`` is informational, for people who read the log.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

import msgspec
from xxhash import xxh3_64_intdigest

from raftkv.access.users import User
from raftkv.commands.registry import Argv, Context
from raftkv.commands.request_memory import check_definitions
from raftkv.errors import CommandError, InvariantError
from raftkv.machine.batch import Group
from raftkv.machine.components import control_group
from raftkv.protocol.replies import Reply
from raftkv.serialization import encode_msgpack
from raftkv.store.keyspace import Keyspace

USERS: Final = b"USERS"
_EDIT_BYTES: Final = 8192
"""A user may always grow by this much, so that a lack of RAM never keeps rights from being revoked."""


class UserTable(msgspec.Struct, frozen=True, array_like=True):
    """An immutable set of all users at one revision."""

    revision: int = 0
    """The number of changes so far."""
    users: dict[str, User] = {}


def pack(table: UserTable) -> bytes:
    """Serialize the users. Return ``b""`` for a cluster that never had users."""
    return encode_msgpack(table) if table.revision else b""


def unpack(packed: bytes) -> UserTable:
    """Decode the output of :func:`pack`. Raise InvariantError if it is damaged."""
    try:
        return msgspec.msgpack.decode(packed, type=UserTable) if packed else UserTable()
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvariantError(f"the users cannot be read: {error}") from error


def change_group(seen: UserTable, actor: str, users: Mapping[str, User]) -> Group:
    """Build the log record that changes the ACL users from the table ``seen`` to ``users``.

    The change is a compare-and-set. Applying the record returns the index of its log entry, or 0 if the users have
    changed since ``seen`` was read.
    """
    changes = {name: users.get(name) for name in {**seen.users, **users} if users.get(name) != seen.users.get(name)}
    return control_group(USERS, b"%d" % seen.revision, actor.encode(), encode_msgpack(changes))


def _size(users: dict[str, User]) -> int:
    """Estimate the memory of the users, with their compiled rules and the copies that a change makes."""
    patterns = sum(len(item.keys) + len(item.channels) for user in users.values() for item in user.selectors)
    return 8 * len(encode_msgpack(users)) + 2000 * patterns


class Users:
    """Holds the replicated ACL users. Implements :class:`raftkv.machine.components.Component`."""

    def __init__(self) -> None:
        self.table = UserTable()
        self.checksum = 0
        self.on_change: Callable[[], None] = lambda: None
        self.is_copy: Callable[[], bool] = lambda: False
        """Whether the users are a copy of shard 0's, which only :meth:`replace` may change."""

    def apply(self, context: Context, args: Argv) -> Reply:
        try:
            revision, _actor, packed = args
            changes = msgspec.msgpack.decode(packed, type=dict[str, User | None])
        except (msgspec.DecodeError, ValueError):
            raise CommandError("this change of users cannot be read") from None
        if revision != b"%d" % self.table.revision or self.is_copy():
            return 0
        users = {name: user for name, user in {**self.table.users, **changes}.items() if user is not None}
        if not changes.keys() <= self.table.users.keys() or _size(users) > _size(self.table.users) + _EDIT_BYTES:
            check_definitions(context, "users", partial(_size, users))
        self._install(UserTable(self.table.revision + 1, users))
        return context.index

    def replace(self, users: dict[str, User]) -> None:
        """Replace all users by those of shard 0. The revision keeps counting this shard's own changes."""
        self._install(UserTable(self.table.revision + 1, users))

    def packed(self) -> bytes:
        return pack(self.table)

    def restore(self, packed: bytes, _keyspace: Keyspace) -> None:
        self._install(unpack(packed))

    def _install(self, table: UserTable) -> None:
        self.table = table
        self.checksum = xxh3_64_intdigest(pack(table)) if table.revision else 0
        self.on_change()
