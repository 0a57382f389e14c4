"""Tracks the search indexes of a Redis, from its RDB file and from the commands that it propagates.

The indexes are defined in an empty keyspace of their own. That finds out whether raftkv accepts them, without indexing
the documents in the importer.
"""

from __future__ import annotations

import io
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from raftkv.commands.args import printable_arg
from raftkv.commands.registry import Argv, Context, lookup
from raftkv.errors import CommandError, RaftKVError
from raftkv.migration.left_out import key_name
from raftkv.store.keyspace import Keyspace
from raftkv.store.rdb.modules import search
from raftkv.store.rdb.modules.fields import Fields
from raftkv.store.rdb.modules.search import IndexDefinition
from raftkv.store.rdb.reader import RdbReader, Skipped, Source

_CREATE, _ALTER, _SYNONYMS, _DROP = b"FT.CREATE", b"FT.ALTER", b"FT.SYNUPDATE", b"FT.DROPINDEX"
_SET_ALIAS, _DELETE_ALIAS = b"FT.ALIASUPDATE", b"FT.ALIASDEL"
_OLD_DROP, _RESTORE = b"FT.DROP", b"FT._RESTOREIFNX"
_NAMES: Final = {
    prefix + name: meaning
    for meaning, names in {
        _CREATE: [b"FT._CREATEIFNX"],
        _ALTER: [b"FT._ALTERIFNX"],
        _SYNONYMS: [],
        _DROP: [b"FT._DROPINDEXIFX"],
        _OLD_DROP: [b"FT._DROPIFX"],
        _SET_ALIAS: [b"FT.ALIASADD", b"FT._ALIASADDIFNX"],
        _DELETE_ALIAS: [b"FT._ALIASDELIFX"],
        _RESTORE: [],
    }.items()
    for name in (meaning, *names)
    for prefix in (b"", b"_")
}
"""The names under which Redis propagates each command. Redis 8 puts an underscore first."""
_FLUSHES: Final = frozenset({b"FLUSHALL", b"FLUSHDB"})
"""Redis drops all indexes, whichever database is flushed."""


def is_index_command(argv: Argv) -> bool:
    """Return whether a command of Redis changes only the definitions of search indexes."""
    return argv[0].upper() in _NAMES and len(argv) > 1


def removal(name: bytes) -> list[Argv]:
    """Return the commands that free a name for an index. An alias goes first, or FT.DROPINDEX would follow it."""
    return [[_DELETE_ALIAS, name], [_DROP, name]]


def is_already_removed(argv: Argv, error: RaftKVError) -> bool:
    """Return whether a command of :func:`removal` failed only because there was nothing to remove."""
    absent = ("does not exist", "unknown index", "no such index")
    return argv[0] in {_DELETE_ALIAS, _DROP} and any(words in error.message.lower() for words in absent)


def _without_skipping(command: bytes, args: Argv) -> Argv:
    """Drop SKIPINITIALSCAN. raftkv always indexes all documents, as Redis does after a restart."""
    words = [*map(bytes.upper, args), b"SCHEMA"]
    start, end = (1, 2) if command == _SYNONYMS else (0, words.index(b"SCHEMA"))
    return [word for at, word in enumerate(args) if not (start <= at < end and words[at] == b"SKIPINITIALSCAN")]


class IndexChange(NamedTuple):
    """The effect of a command of Redis."""

    names: set[bytes]
    commands: list[Argv]
    """These have the same effect on a cluster that holds the indexes as they were."""
    skipped: list[Skipped]


class SearchIndexes:
    """The indexes of one Redis. It contains those that raftkv can define."""

    def __init__(self) -> None:
        self._context = Context(Keyspace())
        self._commands: dict[bytes, dict[tuple[bytes, ...], None]] = {}
        """The distinct commands that built each index, in order."""
        self._aliases: dict[bytes, bytes] = {}
        self._refusals: dict[bytes, list[Skipped]] = {}
        self._change = IndexChange(set(), [], [])

    def __contains__(self, name: bytes) -> bool:
        return name in self._commands

    def __iter__(self) -> Iterator[bytes]:
        return iter(sorted(self._commands))

    @property
    def skipped(self) -> list[Skipped]:
        """What raftkv lacks of the indexes that Redis has now."""
        return [item for items in self._refusals.values() for item in items]

    def definition(self, name: bytes) -> IndexDefinition:
        """Return an index with its synonyms and aliases."""
        aliases = ([_SET_ALIAS, alias, name] for alias, owner in sorted(self._aliases.items()) if owner == name)
        return IndexDefinition(name, [*map(list, self._commands[name]), *aliases])

    def load(self, definition: IndexDefinition) -> IndexChange:
        """Add an index of an RDB file, unless it is known: every master of a Redis Cluster has its own copy."""
        self._change = IndexChange(set(), [], [])
        self._load(definition)
        return self._change

    def run(self, argv: Argv) -> IndexChange | None:
        """Apply a command of Redis. Return None if it does not concern indexes. Raises ImportedFileError."""
        if not (argv[0].upper() in _FLUSHES or is_index_command(argv)):
            return None
        self._change = IndexChange(set(), [], [])
        self._run(argv)
        return self._change

    def _exists(self, name: bytes) -> bool:
        return name in self._commands or name in self._refusals

    def _load(self, definition: IndexDefinition) -> None:
        for argv in () if self._exists(definition.name) else definition.commands:
            self._run(argv)

    def _run(self, argv: Argv) -> None:
        if argv[0].upper() in _FLUSHES:
            self._drop({*self._commands, *self._refusals})
            return
        command, name, rest = _NAMES[argv[0].upper()], argv[1], argv[2:]
        if command in {_CREATE, _ALTER, _SYNONYMS}:
            rest = _without_skipping(command, rest)
        if command == _CREATE:
            if not self._exists(name):
                self._create([command, name, *rest])
        elif command == _RESTORE:
            self._restore(rest)
        elif command in {_SET_ALIAS, _DELETE_ALIAS}:
            self._point(name, self._resolve(rest[0]) if command == _SET_ALIAS and rest else None)
        elif command in {_DROP, _OLD_DROP}:
            self._drop([self._resolve(name)])
            # Current versions propagate the deletions as DEL, and then a drop that keeps the documents.
            options = {*map(bytes.upper, rest)}
            if b"DD" in options if command == _DROP else options.isdisjoint({b"KEEPDOCS", b"_FORCEKEEPDOCS"}):
                self._refuse("deletion of the documents of a search index", name, "Delete them with DEL")
        elif (name := self._resolve(name)) in self._commands and self._try([command, name, *rest], name):
            self._commands[name][command, name, *rest] = None

    def _resolve(self, name: bytes) -> bytes:
        return name if self._exists(name) else self._aliases.get(name, name)

    def _create(self, argv: Argv) -> None:
        before = len(self._change.commands)
        if self._try(argv, argv[1]):
            self._commands[argv[1]] = {tuple(argv): None}
            self._change.commands[before:before] = removal(argv[1])

    def _restore(self, args: Argv) -> None:
        """Add an index that arrives with a migrating slot, as an encoding version and a module value."""
        if len(args) == 2 and args[0].isdigit() and len(args[0]) < 4 and int(args[0]) in search.VERSIONS:
            reader = RdbReader(Source(io.BytesIO(args[1]), _RESTORE.decode()))
            self._load(search.read_index(Fields(reader, "the definition of a search index"), int(args[0])))
        else:
            self._refuse("search index in an unknown encoding", b"".join(args[:1]), "Create it with FT.CREATE")

    def _point(self, alias: bytes, name: bytes | None) -> None:
        if (before := self._aliases.pop(alias, None)) in self._commands and before is not None:
            self._change.names.add(before)
            if name not in self._commands:
                self._try([_DELETE_ALIAS, alias], before)
        if name is not None and (name not in self._commands or self._try([_SET_ALIAS, alias, name], name)):
            self._aliases[alias] = name

    def _drop(self, names: Iterable[bytes]) -> None:
        for name in sorted(names):
            self._refusals.pop(name, None)
            self._aliases = {alias: owner for alias, owner in self._aliases.items() if owner != name}
            if self._commands.pop(name, None):
                self._try([_DROP, name], name)

    def _try(self, argv: Argv, name: bytes) -> bool:
        """Run a command for the index ``name`` and add it to the current change, or report why raftkv refuses it."""
        try:
            lookup(argv).function(self._context, argv)
        except CommandError as error:
            kind = "search index" if argv[0] == _CREATE else f"{argv[0].decode()} of a search index"
            self._refuse(kind, name, f"For '{printable_arg(name)}', raftkv replies: {error.message}")
            return False
        self._change.names.add(name)
        self._change.commands.append(argv)
        return True

    def _refuse(self, kind: str, name: bytes, advice: str) -> None:
        skipped = Skipped(kind, key_name(name), advice)
        self._refusals.setdefault(name, []).append(skipped)
        self._change.skipped.append(skipped)
