"""Finds the database, the keys and the shards of each command of a transaction."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from raftkv.access.permissions import SCRIPTS
from raftkv.access.scripts import unwrap_script
from raftkv.commands.args import parse_int
from raftkv.commands.cluster_wide import needs_transaction
from raftkv.commands.registry import Argv, Command, lookup
from raftkv.commands.routing import ANY_SHARD, BUSY_SHARD
from raftkv.commands.slots import HASH_TAG_ADVICE, data_command, reads_all_shards, writes_all_shards, writes_prefix
from raftkv.commands.sorting import SORTS, reads_other_slots
from raftkv.commands.traits import KeyRef
from raftkv.errors import CommandError
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import OK
from raftkv.server.shards.transactions.replies import Merge
from raftkv.server.shards.transactions.request import Transaction
from raftkv.server.shards.transactions.splitting import Split, split
from raftkv.store.keyspace import Keyspace
from raftkv.store.placement import Placement
from raftkv.store.slots import key_slot

_ONE_SLOT: Final = frozenset({"TS.CREATERULE", "TS.DELETERULE"})
_MESSAGES: Final = frozenset({b"PUBLISH", b"SPUBLISH"})


class UnsupportedError(CommandError):
    """A command cannot run across shards. The whole transaction is refused, and nothing is done."""


@dataclass(slots=True)
class Call:
    """One command of a transaction."""

    database: int
    argv: Argv
    """As it enters the log, so a script may be wrapped in RAFT.AS."""
    command: Command | None
    """The declaration, of the script if one is wrapped. None for PUBLISH and SPUBLISH."""
    keys: list[bytes]
    shards: list[int]
    """The shard of each key, or those that a command without keys needs. Empty if any will do."""
    split: Split | None = None
    """The commands that do its work where the keys are, if it has shards and needs no values brought together."""
    used: list[tuple[KeyRef, str]] | None = None
    """The result of :func:`.gathering.used_keys`, once that has been called."""

    @property
    def unwrapped(self) -> Argv:
        """The command as the client sent it."""
        return unwrap_script(self.argv)

    @property
    def is_script(self) -> bool:
        """Whether it runs a script or a function."""
        return self.unwrapped[0].upper() in SCRIPTS

    @property
    def reads_all_shards(self) -> bool:
        """Whether it may read any key, as KEYS and FT.SEARCH do."""
        return self.command is not None and reads_all_shards(self.command)

    @property
    def finds_keys(self) -> bool:
        """Whether it may use keys that it does not name."""
        return self.is_script or self.reads_all_shards or (self.command is not None and self.command.name in SORTS)

    @property
    def spans_shards(self) -> bool:
        """Whether what it does on one shard depends on another."""
        return self.split is None and bool(self.shards)


class Resolver:
    """Resolves commands under one map of the slots."""

    __slots__ = ("_database", "_owner", "_placement", "_shards")

    def __init__(self, owner: Callable[[int], int], shards: Sequence[int], placement: Placement, database: int) -> None:
        self._owner, self._shards, self._placement, self._database = owner, shards, placement, database

    def shard_of(self, key: bytes) -> int:
        """Return the shard that owns a key."""
        return self._owner(self._placement[self._database](key))

    def shard_of_channel(self, channel: bytes) -> int:
        """Return the shard that owns a shard channel."""
        return self._owner(key_slot(channel))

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
                elif len(transaction.commands) == 1 and writes_prefix(command := data_command(argv), argv):
                    shards = sorted(self._shards)
                    pieces = Split([(shard, argv) for shard in shards], Merge.COUNTS)
                    calls.append(Call(database, argv, command, [], shards, pieces))
                elif len(transaction.commands) == 1 and command is not None and needs_transaction(command, argv):
                    shards = sorted(self._shards)
                    pieces = Split(
                        [(shard, argv) for shard in shards],
                        Merge.COUNTS if command.name == "BRANCH.MERGE" else Merge.FIRST,
                    )
                    calls.append(Call(database, argv, command, [], shards, pieces))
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
            shards = [self.shard_of_channel(argv[1])] if name == b"SPUBLISH" else []
            return Call(database, argv, None, [], shards, Split([(shards[0], argv)]) if shards else None)
        unwrapped = unwrap_script(argv)
        command = lookup(unwrapped)
        keys = command.keys_of(unwrapped)
        if reads_all_shards(command):
            return Call(database, argv, command, keys, sorted(self._shards))
        if not keys:
            shards = self._shards_without_keys(command)
            pieces = Split([(shard, argv) for shard in shards]) if shards else None
            return Call(database, argv, command, keys, shards, pieces)
        try:
            self._placement.check_together(self._database, database)
        except CommandError as error:
            raise UnsupportedError(f"{error.message}; nothing was done") from None
        owner, slot_of = self._owner, self._placement[database]
        if command.name in _ONE_SLOT and slot_of(keys[0]) != slot_of(keys[1]):
            raise UnsupportedError(
                f"the series of a compaction rule must be in one slot, so nothing was done; {HASH_TAG_ADVICE}",
                code="CROSSSLOT",
            )
        shards = [owner(slot_of(key)) for key in keys]
        if reads_other_slots(command, unwrapped, self._placement.prefixes_in(database)):
            return Call(database, argv, command, keys, shards)
        if shards.count(shards[0]) == len(shards):
            return Call(database, argv, command, keys, shards, Split([(shards[0], argv)]))
        return Call(database, argv, command, keys, shards, split(command, argv, shards))

    def _shards_without_keys(self, command: Command) -> list[int]:
        if writes_all_shards(command):
            return sorted(self._shards)
        if command.routing in {ANY_SHARD, BUSY_SHARD} or (
            command.key_finder is not None and command.group != "history"
        ):
            return []  # the latter is a script, or is malformed
        raise UnsupportedError(
            f"{command.full_name} cannot be part of a transaction or script in a sharded cluster, because it names no "
            "key; nothing was done. Send it on its own"
        )
