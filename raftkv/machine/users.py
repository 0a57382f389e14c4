"""The ACL users of a cluster, a component of the replicated state (:mod:`raftkv.machine.components`).

The only control command is ``USERS revision actor changes``. ``changes`` is a msgpack map from name to the complete
user, or to nil for a deleted user. The proposing node has already parsed the rules and hashed the passwords, so no
password enters the log. The command takes effect only if the users are still at ``revision`` (compare-and-set).
``actor`` is informational, for people who read the log.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import starmap
from typing import Final

import msgspec
from xxhash import xxh3_64_intdigest

from raftkv.access.users import DEFAULT, DEFAULT_NAME, User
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
"""An existing user may grow by this much until all take twice their share, because revoking a right adds a rule."""
_HASH_BYTES: Final = 128
_PASSWORDS_MIN: Final = 2
"""Each user counts with this many hashes of that size, so that a rotation adds nothing."""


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


def _size(name: str, user: User | None) -> int:
    """Estimate the memory of a user, with its compiled rules and the copies that a change makes."""
    if user is None:
        return 0
    size = len(encode_msgpack((name, user.selectors))) + _HASH_BYTES * max(_PASSWORDS_MIN - len(user.passwords), 0)
    size += sum([max(len(item), _HASH_BYTES) for item in user.passwords])
    return 8 * size + 2000 * sum([len(item.keys) + len(item.channels) for item in user.selectors])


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
        old = {DEFAULT_NAME: DEFAULT, **self.table.users}
        if (added := sum([_size(name, user) - _size(name, old.get(name)) for name, user in changes.items()])) > 0:
            shares = 2 if added <= _EDIT_BYTES and changes.keys() <= old.keys() else 1
            check_definitions(context, "users", lambda: sum(starmap(_size, users.items())) // shares)
        self._install(context.keyspace, UserTable(self.table.revision + 1, users))
        return context.index

    def replace(self, keyspace: Keyspace, users: dict[str, User]) -> None:
        """Replace all users by those of shard 0. The revision keeps counting this shard's own changes."""
        self._install(keyspace, UserTable(self.table.revision + 1, users))

    def packed(self) -> bytes:
        return pack(self.table)

    def restore(self, packed: bytes, keyspace: Keyspace) -> None:
        self._install(keyspace, unpack(packed))

    def _install(self, keyspace: Keyspace, table: UserTable) -> None:
        self.table, keyspace.users = table, table.users
        self.checksum = xxh3_64_intdigest(pack(table)) if table.revision else 0
        self.on_change()
