"""The settings of the whole keyspace, a component of the replicated state (:mod:`raftkv.machine.components`).

Applications set these with CONFIG SET, and expect them to hold wherever a key is. They are therefore part of the catalog
(:mod:`raftkv.machine.catalog`): an unsharded cluster or shard 0 logs the changes, and the other shards get copies.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, TypeAlias

import msgspec
from xxhash import xxh3_64_intdigest

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError, InvariantError
from raftkv.machine.batch import Group
from raftkv.machine.components import control_group
from raftkv.machine.memory import MemoryState
from raftkv.protocol.replies import Reply
from raftkv.serialization import encode_msgpack
from raftkv.store.keyspace import DATABASES_MAX, Keyspace

SETTINGS: Final = b"settings"
"""The name under which this component's state is stored."""
NOTIFICATIONS: Final = "notify_keyspace_events"
EVICTION_POLICY: Final = "maxmemory_policy"
RESERVED: Final = "reserved:"
"""With a name, the number of a database created on first use. A change gives the lowest number that it may get."""
NAMED: Final = "database:"
"""Likewise, once every shard has that database."""

Changes: TypeAlias = dict[str, str | None]
"""New values by name. None returns each node to its own value."""


class Setting(msgspec.Struct, frozen=True, array_like=True):
    """The latest change of one setting."""

    value: str | None
    revision: int
    """It tells a repetition from the original, because a shard may have chosen its own policy in between."""


def configure_group(changes: Mapping[str, str | None]) -> Group:
    """Build the log record that changes settings. Applying it returns the index of its log entry."""
    return control_group(SETTINGS, encode_msgpack(changes))


class KeyspaceSettings:
    """Implements :class:`raftkv.machine.components.Component`. It is empty below cluster version 11."""

    def __init__(self, memory: MemoryState, is_copy: Callable[[], bool]) -> None:
        """``is_copy`` returns whether the settings are a copy of shard 0's, which only :meth:`replace` may change."""
        self._memory, self._is_copy = memory, is_copy
        self.table: dict[str, Setting] = {}
        """It is replaced and never edited, so the catalog's content may keep it."""
        self.databases: dict[str, int] = {}
        """The numbers of the databases that were created on first use, by name."""
        self.has_changed = False
        self.on_change: Callable[[], None] = lambda: None

    @property
    def revision(self) -> int:
        """The number of changes so far."""
        return max([item.revision for item in self.table.values()], default=0)

    def get(self, name: str, own: str) -> str:
        """Return the value of a setting on a node whose own value is ``own``."""
        found = self.table.get(name)
        return own if found is None or found.value is None else found.value

    def apply(self, context: Context, args: Argv) -> Reply:
        try:
            changes = msgspec.msgpack.decode(args[0] if len(args) == 1 else b"", type=Changes)
        except (msgspec.DecodeError, UnicodeDecodeError):
            raise CommandError("this change of settings cannot be read") from None
        if self._is_copy():
            raise CommandError(
                "this cluster has just become a shard, so shard 0 changes this setting; nothing was done",
                code="TRYAGAIN",
            )
        for name, value in changes.items():
            if name.startswith(RESERVED):
                changes[name] = self.get(name, "") or _add_database(context.keyspace, value or "")
        changed = {name: Setting(value, self.revision + 1) for name, value in changes.items()}
        self.replace(context.keyspace, self.table | changed)
        return context.index

    def replace(self, keyspace: Keyspace, table: Mapping[str, Setting]) -> None:
        """Replace all settings, during the apply of an entry."""
        if (policy := table.get(EVICTION_POLICY)) != self.table.get(EVICTION_POLICY):
            self._memory.follow_keyspace_policy(keyspace, policy.value if policy else None)
        self.table, self.has_changed = dict(sorted(table.items())), True
        self._follow_names(keyspace)

    def _follow_names(self, keyspace: Keyspace) -> None:
        self.databases = self._numbers(NAMED)
        keyspace.use.named = {*self._numbers(RESERVED).values()}
        keyspace.grow(max(keyspace.use.named, default=0) + 1)

    def _numbers(self, prefix: str) -> dict[str, int]:
        return {name.removeprefix(prefix): int(self.get(name, "0")) for name in self.table if name.startswith(prefix)}

    def announce(self) -> None:
        """Call ``on_change``. It may add observers, so this must wait until the entry has been applied."""
        self.has_changed = False
        self.on_change()

    @property
    def checksum(self) -> int:
        return xxh3_64_intdigest(self.packed()) if self.table else 0

    def packed(self) -> bytes:
        return encode_msgpack(self.table) if self.table else b""

    def restore(self, packed: bytes, keyspace: Keyspace) -> None:
        try:
            self.table = msgspec.msgpack.decode(packed, type=dict[str, Setting]) if packed else {}
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise InvariantError(f"the settings in the snapshot are damaged: {error}") from error
        self._follow_names(keyspace)
        self.announce()


def _add_database(keyspace: Keyspace, lowest: str) -> str:
    """Return the number for a new name. Only a database that does not exist yet is surely unused on every shard."""
    number = max(parse_int(lowest.encode()), len(keyspace.databases))
    if number >= DATABASES_MAX:
        raise CommandError(
            f"the cluster has all {DATABASES_MAX} databases; select an existing one, and use key prefixes"
        )
    keyspace.grow(number + 1)
    return str(number)
