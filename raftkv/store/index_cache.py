"""Saves an index to a file, from which its build can start after a restart.

The file is tied to no snapshot or log position. Beside the entries it has a digest of every document that they came from.
A restore loads the entries into a spare collection, compares the digests with the database, and indexes again whatever
differs. Only then does the real collection take the entries, so an old file or one of another cluster costs only time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from hashlib import sha256
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftkv.documents.document import Document
from raftkv.fast import HashValue
from raftkv.indexes import serialization
from raftkv.indexes.collection import Collection
from raftkv.indexes.definitions import JsonCollection
from raftkv.indexes.fields.base import source_of
from raftkv.indexes.search_index import SearchIndex
from raftkv.serialization import encode_msgpack_into
from raftkv.store.index_builds import documents
from raftkv.util import cache_file

if TYPE_CHECKING:
    from raftkv.store.keyspace import Database

_STEP_KEYS: Final = 64


def _definition(collection: Collection) -> list[bytes]:
    """Return all that the fingerprint stands for, since two fingerprints can be made to collide."""
    if isinstance(collection, SearchIndex):
        return [b"FT", *collection.definition.layout.parts]
    assert isinstance(collection, JsonCollection)
    return [b"JSON", collection.prefix, *(index.path.given.encode() for index in collection.indexes)]


def _digests(database: Database, collection: Collection, keys: Iterable[bytes]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the keys that hold documents, with their digests. A collision would make replicas differ."""
    names = sorted(collection.hash_fields) if isinstance(collection, SearchIndex) else []
    others, plain_class = [], None if collection.on_json else HashValue
    for key in keys:
        if key.startswith(collection.prefixes):
            if type(value := database.stored(key)) is plain_class:  # documents() would take as long as the digest
                yield key, _hash_digest(value, names)
            else:
                others.append(key)
    for key, value in documents(database, collection, others):
        if type(value) is Document:
            yield key, sha256(value.pack()).digest()
        elif value is not None:
            yield key, _hash_digest(source_of(value, on_json=False), names)


def _hash_digest(fields: HashValue, names: list[bytes]) -> bytes:
    encode_msgpack_into([*map(fields.get, names)], encoded := bytearray())
    return sha256(encoded).digest()


def save(path: Path, database: Database, collection: Collection) -> None:
    """Write a complete collection. Nothing may change meanwhile, so a node calls this in a forked child."""
    assert collection.build is None
    keys = chain.from_iterable(map(database.bucket, database.used_slots()))
    digests = serialization.in_columns(_digests(database, collection, keys))
    head = _definition(collection), collection.memory
    cache_file.write(path, chain([head], serialization.dump(collection), digests, [None]))


def saved_bytes(path: Path) -> int:
    """Return the memory that the index of a file took, as an unverified hint. Raises if the file is unusable."""
    with path.open("rb") as file:
        return int(cache_file.Reader(file).read(tuple[list[bytes], int])[1])


class FileRestore:
    """The :class:`raftkv.indexes.collection.Restore` from a file of :func:`save`."""

    def __init__(
        self, path: Path, fits: Callable[[int], bool], done: Callable[[Collection, Exception | None], None]
    ) -> None:
        """``fits`` says whether there is memory for so many more bytes. ``done`` gets any reason for giving up."""
        self.changed: set[bytes] | None = None
        self._path, self._fits, self._done = path, fits, done
        self._steps: Iterator[None] | None = None
        self._spare: Collection | None = None

    def advance(self, database: Database, collection: Collection) -> None:
        assert collection.build is not None
        try:
            if self._spare is None or self._steps is None:
                self._spare, self.changed = collection.emptied(), set()
                self._steps = _restore(self._path, self._fits, database, self._spare, self.changed)
            for _ in self._steps:
                return
            _check_definition(_definition(self._spare), collection)  # JSON.INDEX changes a collection in place
        except Exception as error:  # noqa: BLE001 -- whatever is wrong with a cache, the build can do without it
            collection.build.restore = None
            self._done(collection, error)
        else:
            serialization.move_entries(self._spare, collection)
            collection.build = None
            self._done(collection, None)


def _check_definition(definition: list[bytes], collection: Collection) -> None:
    if definition != _definition(collection):
        raise ValueError("it is of another definition")


def _restore(
    path: Path, fits: Callable[[int], bool], database: Database, spare: Collection, changed: set[bytes]
) -> Iterator[None]:
    """Fill ``spare`` in short steps. The keys that are written between them must be added to ``changed``."""
    digests: dict[bytes, bytes] = {}
    with path.open("rb") as file:
        reader = cache_file.Reader(file)
        yield from reader.verify()
        definition, memory = reader.read()
        _check_definition(definition, spare)
        if not fits(memory):
            raise ValueError("it may not fit in memory")
        yield from serialization.load(spare, reader.read)
        while (frame := reader.read()) is not None:
            digests.update(zip(*frame, strict=True))
            yield
    changed.clear()
    keys = chain.from_iterable([*database.bucket(slot)] for slot in [*database.used_slots()])
    while batch := [*islice(keys, _STEP_KEYS)]:
        changed.update([key for key, digest in _digests(database, spare, batch) if digests.pop(key, None) != digest])
        yield
    changed.update(digests)  # these documents are gone
    # Each step leaves fewer keys than the last, so that writes cannot keep the restore from ending.
    for left in reversed(range(len(changed))):
        for key, value in documents(database, spare, [changed.pop() for _ in range(len(changed) - left)]):
            spare.update_key(key, value)
            spare.changes += 1
        if not fits(0):
            raise ValueError("it may not fit in memory")
        if left:
            yield
