"""Builds and compares the entries of secondary indexes, which no digest covers."""

from __future__ import annotations

from chaos.fuzz.checks import check_equal
from raftkv.indexes import postings
from raftkv.indexes.collection import Build, Collection
from raftkv.indexes.definitions import JsonCollection
from raftkv.indexes.fields.base import FieldIndex
from raftkv.indexes.fields.geo import GeoIndex
from raftkv.indexes.fields.numeric import NumericIndex
from raftkv.indexes.fields.shapes import ShapeIndex
from raftkv.indexes.fields.terms import TermIndex, TextIndex
from raftkv.indexes.fields.vectors import VectorIndex
from raftkv.indexes.numbering import Numbering
from raftkv.indexes.search_index import SearchIndex
from raftkv.machine.machine import StateMachine
from raftkv.store.index_builds import advance_build, unfinished


def advance_builds(machine: StateMachine, keys: int) -> None:
    """Continue each unfinished index by ``keys`` keys, as a node does between entries."""
    for database in machine.keyspace.databases:
        for collection in unfinished(database):
            advance_build(database, collection, keys)


def restart_builds(machine: StateMachine) -> None:
    """Empty every index and begin its build again, which no reply or replicated state may reveal."""
    for database in machine.keyspace.databases:
        if database.collections is not None:
            database.collections.clear_entries()
            for collection in database.collections.all:
                collection.build = Build()


def check_indexes(what: str, complete: StateMachine, other: StateMachine) -> None:
    """Check that each index that ``other`` has finished equals that of ``complete``. Raises CheckError."""
    for one, two in zip(complete.keyspace.databases, other.keyspace.databases, strict=True):
        if one.collections is None or two.collections is None:
            check_equal(what, one.collections, two.collections)
            continue
        for expected, found in (
            (one.collections.by_name, two.collections.by_name),
            (one.collections.search_indexes, two.collections.search_indexes),
        ):
            for name, collection in found.items():
                if collection.build is None:
                    check_equal(what, contents(expected[name]), contents(collection))


def contents(collection: Collection) -> object:
    """Return everything that a query can learn from a collection, in a form that can be compared."""
    keys = [*collection.keys]
    if isinstance(collection, JsonCollection):
        return keys, collection.memory, [[*index.entries] for index in collection.indexes]
    assert isinstance(collection, SearchIndex)
    numbers = [*map(collection.numbering.numbers.__getitem__, keys)]
    columns = [collection.languages, collection.scores, *collection.missing.values()]
    columns += [index.ranks for index in collection.fields.values()]
    rows = [[repr(column[number]) for number in numbers] for column in columns if column is not None]  # NaN is unequal
    fields = [_field(index, collection.numbering, keys) for index in collection.fields.values()]
    return keys, collection.memory, collection.failures, collection.payloads, rows, fields


def _field(index: FieldIndex, numbering: Numbering, keys: list[bytes]) -> object:
    if isinstance(index, NumericIndex):
        return [*index.between(float("-inf"), float("inf"))], [*map(index.values_of, keys)]
    if isinstance(index, VectorIndex | GeoIndex):
        return [*map(index.values_of, keys)]
    if isinstance(index, ShapeIndex):
        return index.figures
    assert isinstance(index, TermIndex)
    found = []
    for term in index.terms:
        numbers, frequencies = postings.read([index.postings[term][:]])  # a copy, because reading tidies
        found.append(
            (term, index.count(term), sorted(zip(numbering.keys_of(numbers), frequencies.tolist(), strict=True)))
        )
    order = [index.sort_value(key, bytes) for key in keys] if "SORTABLE" in index.field.flags else None
    text = None
    if isinstance(index, TextIndex):
        forms = {language: stems.forms for language, stems in index.stems.items() if stems.forms}
        text = index.total_length, [*map(index.length_of, keys)], forms
    return found, index.posting_count, order, text, [(index.has(key), index.terms_of(key)) for key in keys]
