"""Reads any Redis data file as one stream of events: keys, commands, search indexes and skipped items.

The supported inputs are an RDB file, an append-only file with or without an RDB preamble, and a Redis 7 AOF directory
or its manifest. The first two can also come from standard input.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, TypeAlias, TypeVar

from raftkv.migration import aof
from raftkv.migration.aof import AofCommands, Truncated
from raftkv.migration.pending_entries import with_lost_entries
from raftkv.migration.search_indexes import SearchIndexes, is_index_command
from raftkv.migration.time_series import rules_across_slots, with_linked_rules
from raftkv.store.keyspace import DATABASES_MAX
from raftkv.store.rdb.modules.search import IndexDefinition
from raftkv.store.rdb.reader import (
    MAGIC,
    VALKEY_MAGIC,
    ImportedFileError,
    Library,
    RdbReader,
    Readable,
    Skipped,
    Source,
)
from raftkv.store.rdb.rebuild import Piece
from raftkv.store.slots import key_slot

Event: TypeAlias = Piece | AofCommands | Skipped | Truncated | Library | IndexDefinition
_Event = TypeVar("_Event", bound=Event)
_AOF_STARTS: Final = (b"*", b"#")
_AOF_AUX_FIELDS: Final = ("aof-preamble", "aof-base")
"""The auxiliary fields that mark an RDB as the start of an AOF (in Redis 4 to 6, and since Redis 7)."""


def parse_databases(chosen: Iterable[str]) -> dict[int, int] | None:
    """Parse --database values such as ``3`` or ``17:3`` into a source-to-target map. Raises ValueError."""
    databases: dict[int, int] = {}
    for text in chosen:
        source, _, target = text.partition(":")
        target = target or source
        if not (source.isdecimal() and target.isdecimal() and int(target) < DATABASES_MAX):
            raise ValueError(
                f"--database {text}: expected SOURCE or SOURCE:TARGET with a target of 0 to {DATABASES_MAX - 1}, such as 17:3"
            )
        databases[int(source)] = int(target)
    return databases or None


def check_database(number: int, count: int) -> None:
    """Raise ImportedFileError unless a cluster with ``count`` databases can take keys for database ``number``."""
    if number >= count:
        more = f"start its nodes with --databases {number + 1}, or " if number < DATABASES_MAX else ""
        raise ImportedFileError(
            f"there are keys for database {number}, but the cluster has databases 0 to {count - 1}: {more}map the ones "
            f"you want, for example --database {number}:0"
        )


@dataclass(frozen=True, slots=True)
class ShardFile:
    """An RDB file that was fetched from a running server."""

    path: Path
    owns: Callable[[int], bool] | None = None
    """For a Redis Cluster master, tests whether it owns a slot. Keys in other slots are leftovers of a migration."""


@dataclass(slots=True)
class ImportSource:
    """An iterable of import events. Files can be iterated repeatedly, a stream only once. Raises ImportedFileError."""

    paths: tuple[Path, ...] = ()
    stream: Readable | None = None
    skip_unsupported: bool = False
    databases: Mapping[int, int] | None = None
    """A map from the source databases to import to their targets. None imports all under the same numbers."""
    read_bytes: int = 0
    total_bytes: int = 0
    """The total input size, or 0 if it is unknown."""
    aux_fields: dict[str, str] = field(default_factory=dict)
    """The RDB's auxiliary fields, such as the Redis version."""
    has_commands: bool = False
    """Whether the input has commands, which must be replayed before anything is imported (see ``AofLoader``).

    This is known from the start for a file that was already read once, and from the first event for a stream.
    """
    owned_slots: Mapping[Path, Callable[[int], bool] | None] = field(default_factory=dict)
    """See :attr:`ShardFile.owns`."""
    name: str = ""
    """The name used in messages instead of a temporary file's path."""
    sharded: bool = False
    """Whether the data is for a sharded cluster."""

    @classmethod
    def of(
        cls, path: Path, *, skip_unsupported: bool = False, databases: Mapping[int, int] | None = None
    ) -> ImportSource:
        """Create an import of a file or AOF directory. Raises ImportedFileError if the file or manifest is missing."""
        try:
            manifest = aof.manifest_of(path)
            paths = tuple(aof.parts(manifest)) if manifest is not None else (path,)
            if path.is_fifo():
                raise ImportedFileError(
                    f"{path} is a pipe, but a named file is read twice; pass it on standard input with -"
                )
            total = sum(path.stat().st_size for path in paths)
        except OSError as error:
            raise ImportedFileError(f"cannot read {error.filename or path}: {error.strerror or error}") from error
        return cls(paths, skip_unsupported=skip_unsupported, databases=databases, total_bytes=total)

    @classmethod
    def of_shards(
        cls, files: Sequence[ShardFile], *, skip_unsupported: bool, databases: Mapping[int, int] | None
    ) -> ImportSource:
        """Create an import that reads, in order, the RDB files fetched from a running Redis."""
        return cls(
            tuple(file.path for file in files),
            skip_unsupported=skip_unsupported,
            databases=databases,
            total_bytes=sum(file.path.stat().st_size for file in files),
            owned_slots={file.path: file.owns for file in files},
            name="the copy of Redis",
        )

    def __iter__(self) -> Iterator[Event]:
        """Yield the events in the order of the input, except that search indexes come last, in their final state."""
        indexes = SearchIndexes()
        for event in self._files():
            if isinstance(event, IndexDefinition):
                indexes.load(event)
            elif isinstance(event, AofCommands):
                for argv in event.commands:
                    indexes.run(argv)
                yield replace(event, commands=[argv for argv in event.commands if not is_index_command(argv)])
            else:
                yield event
        if (target := 0 if self.databases is None else self.databases.get(0)) is not None:
            yield from self.refusing(indexes.skipped)
            yield from (indexes.definition(name)._replace(database=target) for name in indexes)

    def refusing(self, events: Iterable[_Event]) -> Iterator[_Event]:
        """Yield ``events``. Raises UnsupportedError for a :class:`Skipped` with advice, unless skipping was requested."""
        for event in events:
            if isinstance(event, Skipped) and event.advice and not self.skip_unsupported:
                raise event.as_error(self.name or ", ".join(map(str, self.paths)) or "standard input")
            yield event

    def check_rules(self, events: Iterable[Event]) -> Iterator[Skipped]:
        """Report the compaction rules in ``events`` that a sharded cluster cannot keep. Raises UnsupportedError."""
        return self.refusing(rules_across_slots(events))

    def _files(self) -> Iterator[Event]:
        self.read_bytes = 0
        if self.stream is not None:
            yield from self._file(Source(self.stream, "standard input"), last=True)
            return
        for number, path in enumerate(self.paths, 1):
            with ExitStack() as opened:
                try:
                    file = opened.enter_context(path.open("rb", buffering=0))
                except OSError as error:
                    raise ImportedFileError(f"cannot read {path}: {error.strerror or error}") from error
                owns = self.owned_slots.get(path)
                for event in self._file(Source(file, self.name or str(path)), last=number == len(self.paths)):
                    if owns is None or not isinstance(event, Piece) or owns(key_slot(event.key)):
                        yield event

    def _file(self, source: Source, *, last: bool) -> Iterator[Event]:
        before = self.read_bytes
        for event in with_lost_entries(self._events(source, last=last)):
            self.read_bytes = before + source.at
            yield event
        self.read_bytes = before + source.at

    def map_database(self, event: _Event) -> _Event | None:
        """Map ``event`` to its target database, or return None if its database was not selected.

        Raises ImportedFileError if the database number is beyond raftkv's range and has no mapping.
        """
        if not isinstance(event, Piece):
            return event
        if self.databases is not None:
            number = self.databases.get(event.database)
            return None if number is None else event._replace(database=number)
        check_database(event.database, DATABASES_MAX)
        return event

    @staticmethod
    def _check_replayable(event: _Event) -> _Event:
        """Return ``event``, or raise ImportedFileError if it is a key in a database number that raftkv does not have.

        Keys of unselected databases are checked too: AOF commands that follow may move keys between databases, so no
        key can be filtered out before the replay.
        """
        if isinstance(event, Piece) and event.database >= DATABASES_MAX:
            raise ImportedFileError(
                f"commands follow keys of database {event.database}, and can only be run for 0 to {DATABASES_MAX - 1}: have Redis "
                "write an RDB file (SAVE), and import that with --database"
            )
        return event

    def _rdb_events(self, reader: RdbReader) -> Iterator[Event]:
        for event in reader:
            self.has_commands |= any(self.aux_fields.get(name) == "1" for name in _AOF_AUX_FIELDS)
            if self.has_commands:
                yield self._check_replayable(event)
            elif (found := self.map_database(event)) is not None:
                yield found
                if self.sharded:
                    yield from self.check_rules([found])

    def _events(self, source: Source, *, last: bool) -> Iterator[Event]:
        has_rdb = source.peek(len(VALKEY_MAGIC)).startswith((MAGIC, VALKEY_MAGIC))
        if has_rdb:
            reader = RdbReader(source, skip_unsupported=self.skip_unsupported)
            self.aux_fields = reader.aux_fields
            yield from self.refusing(with_linked_rules(self._rdb_events(reader), sharded=self.sharded))
        start = source.peek(1)
        if not start:
            if not has_rdb and not self.paths[1:]:
                raise ImportedFileError(f"{source.name} is empty")
            return
        if start not in _AOF_STARTS:
            if has_rdb:  # Redis ignores trailing bytes, and redis-cli --rdb - appends an EOF marker
                return
            raise source.error_here("it is neither an RDB nor an append-only file")
        if has_rdb and self.stream is not None and not self.has_commands:
            raise source.error_here(
                "commands follow an RDB that is not marked as an AOF preamble; save the input to a file and import that"
            )
        self.has_commands = True
        yield from aof.read(source, skip_unsupported=self.skip_unsupported, last=last)
