"""Which databases are eventual: replicated, so that no two nodes differ about it.

The state machine holds nothing of them; whoever asks it for their keys all the same gets an error. The form in a log entry:
a group of kind MODES, whose command is ``EVENTUAL number ...``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftkv.errors import CommandError, InvariantError
from raftkv.machine.batch import MODES, Group
from raftkv.protocol.encoder import encode_command
from raftkv.store.keyspace import DATABASES, Database, Keyspace

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from raftkv.commands.registry import Argv
    from raftkv.fast.plain import Buffer

EVENTUAL: Final = b"EVENTUAL"


class Elsewhere(Database):
    """Stands in the place of an eventual database."""

    __slots__ = ()

    def get(self, _key: bytes) -> Any:
        msg = "this database is eventual: it cannot be used together with a linearizable one, in a transaction or otherwise"
        raise CommandError(msg)

    def peek(self, key: bytes) -> Any:
        return self.get(key)

    def run(self, _data: Buffer, at: int, _most: int, _proto: int, *, writes: bool) -> tuple[int, int, int, bytes]:  # noqa: ARG002 -- as its base
        return at, 0, 0, b""

    def run_each(self, _rows: list[bytes], _proto: int, *, writes: bool) -> tuple[list[bytes], int]:  # noqa: ARG002 -- as its base
        return [], 0

    def set(self, key: bytes, _value: Any) -> None:
        self.get(key)

    def delete(self, key: bytes) -> bool:
        return bool(self.get(key))


def modes_group(databases: Iterable[int]) -> Group:
    """The entry that makes these databases eventual."""
    return Group(MODES, 0, 1, encode_command([EVENTUAL, *(b"%d" % number for number in databases)]))


def check(commands: Sequence[Argv]) -> list[int]:
    """The databases of a MODES group. Raises InvariantError unless it is one."""
    words = commands[0] if len(commands) == 1 else []
    numbers = [int(word) for word in words[1:] if word.isdigit() and int(word) < DATABASES]
    if words[:1] != [EVENTUAL] or len(numbers) != len(words) - 1:
        msg = f"a group about the modes of databases has {len(commands)} commands and begins with {words[:3]!r}"
        raise InvariantError(msg)
    return numbers


def become_eventual(keyspace: Keyspace, known: Collection[int], wanted: Iterable[int]) -> tuple[int, ...]:
    """All that are eventual then. CommandError when one of them still holds keys."""
    new = sorted(set(wanted) - set(known))
    for number in new:
        if keyspace.databases[number].size:
            raise CommandError(f"database {number} holds keys: only an empty one can become eventual")
    for number in new:
        keyspace.databases[number] = Elsewhere(keyspace)
    return tuple(sorted({*known, *new}))
