"""Finds the database, the keys and the shards of each command of a transaction."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from raftkv.access.scripts import mark_proxied, unwrap_script
from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, Command, lookup
from raftkv.errors import CommandError
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import OK
from raftkv.server.shards.transactions.request import Transaction
from raftkv.server.shards.transactions.splitting import Split, split
from raftkv.store.keyspace import Keyspace
from raftkv.store.slots import key_slot

_WHOLE_DATABASES: Final = frozenset({"FLUSHDB", "FLUSHALL", "SWAPDB"})
_SAME_ON_ALL_SHARDS: Final = frozenset({"BRANCH.LIST", "FT._LIST", "HELP", "PFSELFTEST", "SCHEMA.GET", "SCHEMA.LIST"})
_MESSAGES: Final = frozenset({b"PUBLISH", b"SPUBLISH"})


@dataclass(slots=True)
class Call:
    """One command of a transaction."""

    database: int
    argv: Argv
    """As it enters the log, so a script is wrapped in RAFT.AS."""
    command: Command | None
    """The declaration, of the script if one is wrapped. None for PUBLISH and SPUBLISH."""
    keys: list[bytes]
    shards: list[int]
    """The shard of each key, or those that a command without keys needs. Empty if any will do."""
    split: Split | None = None
    """The commands that do its work where the keys are, if it has shards and needs no values brought together."""

    @property
    def spans_shards(self) -> bool:
        """Whether what it does on one shard depends on another."""
        return self.split is None and bool(self.shards)


class Resolver:
    """Resolves commands under one map of the slots."""

    __slots__ = ("_owner", "_shards")

    def __init__(self, owner: Callable[[int], int], shards: Sequence[int]) -> None:
        self._owner, self._shards = owner, shards

    def shard_of(self, key: bytes) -> int:
        """Return the shard that owns a key."""
        return self._owner(key_slot(key))

    def resolve_all(self, transaction: Transaction, keyspace: Keyspace) -> list[Call | bytes]:
        """Return each command's call, or its encoded reply if it needs no shard. Raises CommandError."""
        database = transaction.database
        calls: list[Call | bytes] = []
        for argv in transaction.commands:
            try:
                if len(argv) == 2 and argv[0].upper() == b"SELECT":
                    keyspace[number := parse_int(argv[1])]
                    database = number
                    calls.append(encode(OK, 2))
                else:
                    calls.append(self.resolve(database, argv))
            except UnsupportedError:
                raise
            except CommandError as error:
                calls.append(encode(error, 2))
        return calls

    def resolve(self, database: int, argv: Argv) -> Call:
        """Raises CommandError if the command is malformed, or UnsupportedError."""
        if len(argv) == 3 and (name := argv[0].upper()) in _MESSAGES:
            shards = [self.shard_of(argv[1])] if name == b"SPUBLISH" else []
            return Call(database, argv, None, [], shards, Split([(shards[0], argv)]) if shards else None)
        unwrapped = unwrap_script(argv)
        command = lookup(unwrapped)
        if command.group == "scripting":
            argv = mark_proxied(argv)
        keys = command.keys_of(unwrapped)
        if not keys:
            shards = self._shards_without_keys(command)
            pieces = Split([(shard, argv) for shard in shards]) if shards else None
            return Call(database, argv, command, keys, shards, pieces)
        owner = self._owner
        shards = [owner(key_slot(key)) for key in keys]
        is_local = shards.count(shards[0]) == len(shards)
        pieces = Split([(shards[0], argv)]) if is_local else split(command, argv, shards)
        return Call(database, argv, command, keys, shards, pieces)

    def _shards_without_keys(self, command: Command) -> list[int]:
        if (command.alias_of or command.name) in _WHOLE_DATABASES:
            return sorted(self._shards)
        if command.key_finder is not None or command.name in _SAME_ON_ALL_SHARDS:
            return []
        raise UnsupportedError(
            f"{command.full_name} needs every shard, so it cannot be part of a transaction; send it on its own"
        )


class UnsupportedError(CommandError):
    """A command cannot run across shards. The whole transaction is refused, and nothing is done."""
