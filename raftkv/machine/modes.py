"""Records in the Raft log which databases are eventually consistent, so that all nodes agree on each database's mode.

The Raft state machine holds no data for such a database, and raises an error if a command tries to access one. In a log
entry, a mode change is a group of kind MODES whose command is ``EVENTUAL number ...``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftkv.errors import CommandError, InvariantError, LimitError
from raftkv.machine.batch import MODES, Group
from raftkv.protocol.encoder import encode_command
from raftkv.store.extensions import check_may_become_eventual
from raftkv.store.keyspace import Database, Keyspace

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from raftkv.commands.registry import Argv
    from raftkv.fast.plain import Buffer, SessionTable

EVENTUAL: Final = b"EVENTUAL"


class EventualPlaceholder(Database):
    """Stands in for an eventual database in the state machine, and refuses all access to keys."""

    __slots__ = ()

    def get(self, _key: bytes) -> Any:
        msg = "this database is eventual: it cannot be used together with a linearizable one, in a transaction or otherwise"
        raise LimitError(msg)

    def peek(self, key: bytes) -> Any:
        return self.get(key)

    def get_or_stub(self, key: bytes) -> Any:
        return self.get(key)

    def __contains__(self, key: bytes) -> bool:
        return self.get(key) is not None

    def type_at(self, key: bytes) -> Any:
        return self.get(key)

    def run(
        self,
        _data: Buffer,
        at: int,
        _most: int,
        _proto: int,
        _states: bytearray | None = None,
        *,
        writes: bool,  # noqa: ARG002 -- signature of the base class
    ) -> tuple[int, int, int, bytes]:
        return at, 0, 0, b""

    def run_each(self, _rows: list[bytes], _proto: int, *, writes: bool) -> tuple[list[bytes], int]:  # noqa: ARG002 -- signature of the base class
        return [], 0

    def run_sessions(
        self, _groups: list[Any], _at: int, _sessions: SessionTable, _room: int = 0, /
    ) -> list[tuple[bytes, bytes]]:
        return []

    def set(self, key: bytes, _value: Any) -> None:
        self.get(key)

    def delete(self, key: bytes) -> bool:
        return bool(self.get(key))


class RemoteDatabase(EventualPlaceholder):
    """Stands in for an eventual database on a shard other than shard 0. Only a spread database has keys there."""

    __slots__ = ()

    @staticmethod
    def refusal() -> CommandError:
        """Return the error for any access."""
        return LimitError(
            "this database is eventual, and eventual databases are not sharded; connect to a node of shard 0 or to a "
            "proxy port"
        )

    def get(self, _key: bytes) -> Any:
        raise self.refusal()


class ReservedDatabase(EventualPlaceholder):
    """Stands in for an empty database while the shards agree to make it eventual."""

    __slots__ = ()

    def get(self, _key: bytes) -> Any:
        raise LimitError("this database is becoming eventual; nothing was done, try again", code="TRYAGAIN")


def modes_group(databases: Iterable[int]) -> Group:
    """Build the log record that makes the given databases eventually consistent."""
    return Group(MODES, 0, 1, encode_command([EVENTUAL, *(b"%d" % number for number in databases)]))


def check(commands: Sequence[Argv], database_count: int) -> list[int]:
    """Return the database numbers in a logged ``EVENTUAL number ...`` command. Raise InvariantError if it is
    malformed.
    """
    args = commands[0] if len(commands) == 1 else []
    numbers = [int(word) for word in args[1:] if word.isdigit() and int(word) < database_count]
    if args[:1] != [EVENTUAL] or len(numbers) != len(args) - 1:
        msg = f"malformed MODES group: it has {len(commands)} commands and begins with {args[:3]!r}"
        raise InvariantError(msg)
    return numbers


def check_unused(keyspace: Keyspace, number: int) -> None:
    """Raise CommandError if anything on this shard keeps a database from becoming eventual."""
    if number < len(keyspace.databases):
        _check_empty(keyspace, number)
        if keyspace.databases[number].collections is not None:
            raise CommandError(f"database {number} has JSON or search indexes; drop them first")


def _check_empty(keyspace: Keyspace, number: int) -> None:
    if keyspace.databases[number].size:
        raise CommandError(f"database {number} holds keys: only an empty one can become eventual")
    check_may_become_eventual(keyspace, number)


def make_eventual(keyspace: Keyspace, known: Collection[int], wanted: Iterable[int]) -> tuple[int, ...]:
    """Make the ``wanted`` databases eventually consistent, and return the numbers of all databases that now are.

    Raise CommandError if a database that would change mode has keys, may have some on another shard, or is needed by
    an extension.
    """
    new = sorted(set(wanted) - set(known))
    if new and keyspace.slot_states is not None:
        raise CommandError(
            f"database {new[0]} cannot become eventual in a sharded cluster: any shard may hold its keys"
        )
    for number in new:
        _check_empty(keyspace, number)
    for number in new:
        keyspace.databases[number] = EventualPlaceholder(keyspace)
    return tuple(sorted({*known, *new}))
