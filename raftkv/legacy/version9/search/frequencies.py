"""Presents postings by key, as the search of cluster version 9 reads them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cached_property

from raftkv.indexes import postings
from raftkv.indexes.fields.terms import TermIndex
from raftkv.indexes.numbering import Numbers
from raftkv.indexes.search_index import SearchIndex


class Frequencies(Mapping[bytes, int]):
    """How often each document contains a term."""

    def __init__(self, index: SearchIndex, field: TermIndex, term: bytes) -> None:
        self._numbering, self._field, self._term = index.numbering, field, term

    def __len__(self) -> int:
        return self._field.count(self._term)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._numbering.keys_of(self._arrays[0]) if self else ())

    def __getitem__(self, key: bytes) -> int:
        if self:
            (numbers, frequencies), number = self._arrays, self._numbering.numbers[key]
            at = numbers.searchsorted(number)
            if at < len(numbers) and numbers[at] == number:
                return int(frequencies[at])
        raise KeyError(key)

    @cached_property
    def _arrays(self) -> tuple[Numbers, Numbers]:
        return postings.read([self._field.postings[self._term]])
