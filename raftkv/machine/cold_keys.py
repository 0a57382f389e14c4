"""Finds the cold values that commands or log entries will read, so that they can be fetched beforehand.

The search follows the keys that commands declare, in the current state. It may miss a key, such as one that a script
does not declare, or find one that is not read after all. Neither affects a result, because a command that meets a cold
value loads it synchronously.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Final

from raftkv.access.scripts import AS, unwrap_script
from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, all_commands, lookup
from raftkv.commands.traits import always, never
from raftkv.errors import CommandError
from raftkv.fast import ColdValue, parse
from raftkv.machine.batch import FORWARDED, ORDER, PLAIN, TXN, WAITING, Group, commands_in, groups, groups_in
from raftkv.machine.components import ReadsKeys
from raftkv.machine.idempotency import RECEIPTS
from raftkv.store.cold_memory import loaded_bytes
from raftkv.store.keyspace import Database, Keyspace

if TYPE_CHECKING:
    from raftkv.fast.plain import Buffer
    from raftkv.fast.plain_find_cold import KeyRanges
    from raftkv.machine.machine import StateMachine

UNLIMITED: Final = sys.maxsize
ENTRY_BYTES_MAX: Final = 16 * 1024 * 1024
"""The most that is fetched ahead for one entry. Its further values are loaded and spilled again as its commands run."""
EXPANSION_MAX: Final = 16
"""How many times its packed size a value of small elements takes once it is loaded."""
_SELECT: Final = b"SELECT"
_ANY_ARGUMENT: Final = (1, -1, 1, False)
_EVERY_CALL: Final = (0, 0, 0, False)


@cache
def key_ranges() -> KeyRanges:
    """Describe the data commands that may read a value, for :func:`raftkv.fast.find_cold`."""
    ranges = {_SELECT: _EVERY_CALL, AS: _ANY_ARGUMENT}
    for command in all_commands():
        variants = (command, *command.subcommands.values())
        if not any(
            one.scope == "data" and one.ignores_values is not always and (one.keys[0] or one.key_finder)
            for one in variants
        ):
            continue
        if command.subcommands or command.key_finder is not None:
            ranges[command.name.encode()] = _ANY_ARGUMENT
        else:
            ranges[command.name.encode()] = (*command.keys, command.ignores_values is never)
    return ranges


_EMPTY: Final = Keyspace()[0]


class ColdKeys:
    """A set of keys with their stubs, as they were when they were added."""

    __slots__ = ("_by_database", "_machine", "size")

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._by_database: dict[int, dict[bytes, ColdValue]] = {}
        self.size = 0
        """The bytes of the values. A value counts each time that it was added."""

    def _database(self, number: int) -> Database:
        """Return a database, or an empty one if it does not exist, or is added by an entry that is not applied yet."""
        databases = self._machine.keyspace.databases
        return databases[number] if number < len(databases) else _EMPTY

    def stubs(self) -> list[ColdValue]:
        """Return the stubs, in the order in which they were found within each database."""
        return [stub for found in self._by_database.values() for stub in found.values()]

    def exceeded_limit(self) -> int:
        """Return the limit on what one command may load if these values exceed it, or else 0."""
        stubs = self.stubs()
        limit: int = stubs[0].store.request_bytes_max if stubs else 0
        return limit if sum(map(loaded_bytes, stubs)) > limit else 0

    def install(self, records: Mapping[ColdValue, bytes]) -> None:
        """Replace the stubs that are still in place, and whose records are given, by their values."""
        for number, found in self._by_database.items():
            install = self._database(number).install
            for key, stub in found.items():
                if (record := records.get(stub)) is not None:
                    install(key, stub, stub.store.decode(stub, record))

    def add_commands(self, database: int, data: Buffer, room: int = UNLIMITED) -> tuple[int, int]:
        """Add the keys of the RESP commands in ``data``, up to the command with which :attr:`size` reaches ``room``.
        Return the number of bytes and of commands examined.
        """
        ranges = key_ranges()
        at = count = 0
        while True:
            found = self._by_database.setdefault(database, {})
            at, examined, size = self._database(database).find_cold(data, at, ranges, found, room - self.size)
            count += examined
            self.size += size
            if at == len(data) or self.size >= room:
                return at, count
            commands, at = parse(data, at, 1, len(data), len(data))
            if not commands:
                return len(data), count  # whoever runs the commands reports this
            count += 1
            with suppress(CommandError):
                database = self._add_command(database, commands[0])

    def add_rows(self, database: int, rows: list[bytes], start: int, room: int) -> tuple[list[int], list[int]]:
        """Add the keys of the pipelines ``rows[start:]``, except those that would take :attr:`size` beyond ``room``.
        Return the indexes of the rows that added keys, and those of the others.
        """
        find, ranges = self._database(database).find_cold, key_ranges()
        kept = self._by_database.setdefault(database, {})
        added: list[int] = []
        others: list[int] = []
        found: dict[bytes, ColdValue] = {}
        for index in range(start, len(rows)):
            row = rows[index]
            at, _, size = find(row, 0, ranges, found, UNLIMITED)
            if at < len(row):
                whole = ColdKeys(self._machine)
                whole.add_commands(database, row)
                found, size = whole._by_database[database], whole.size
            if not size:
                others.append(index)
                continue
            if self.size + size <= room:
                added.append(index)
                self.size += size
                kept |= found
            else:
                others.append(index)
            found.clear()
        return added, others

    def add_entry(self, entry: bytes, memory_bytes: int = UNLIMITED) -> None:
        """Add the keys of a log entry, up to about ENTRY_BYTES_MAX, or fewer if their values might take more than
        ``memory_bytes`` once loaded. Raise InvariantError if the entry is damaged.
        """
        before, room = self.size, min(ENTRY_BYTES_MAX, memory_bytes // EXPANSION_MAX)
        self._add_groups(groups(memoryview(entry)), room)
        if self.size > max(before, room) and sum(map(loaded_bytes, self.stubs())) > memory_bytes:
            self._keep_first(room)  # only a script may name that much in one command

    def _keep_first(self, room: int) -> None:
        """Drop the keys that follow the first ``room`` bytes."""
        size = 0
        for found in self._by_database.values():
            for key, stub in [*found.items()]:
                if size > room:
                    del found[key]
                size += stub.size

    def _add_groups(self, found: Iterable[Group], room: int) -> None:
        for group in found:
            if self.size >= room:
                return
            if group.kind in {PLAIN, TXN, WAITING}:
                self.add_commands(group.database, group.data, room)
            elif group.kind == FORWARDED:
                self._add_groups(groups_in(group), room)
            elif group.kind == ORDER:
                for name, *args in commands_in(group):
                    self._add_order(group.database, name, args, room)

    def _add_order(self, database: int, name: bytes, args: Argv, room: int) -> None:
        component: object = self._machine.components.get(name)
        if name == RECEIPTS and args:
            self.add_commands(database, args[-1], room)
        elif isinstance(component, ReadsKeys):
            for number, key in component.needed_keys(args):
                self._add_key(number, key)

    def _add_command(self, database: int, argv: Argv) -> int:
        """Add the keys of one command, and return the database of the next. Raises CommandError if it is invalid."""
        if argv[0].upper() == _SELECT:
            return parse_int(argv[1], low=0, high=self._machine.database_count - 1) if len(argv) == 2 else database
        argv = unwrap_script(argv)
        for key in lookup(argv).values_read(argv):
            self._add_key(database, key)
        return database

    def _add_key(self, database: int, key: bytes) -> None:
        value = self._database(database).stored(key)
        if type(value) is ColdValue:
            self._by_database.setdefault(database, {})[key] = value
            self.size += value.size
