"""Rows of equal size in one contiguous buffer, which NumPy can scan at the speed of memory."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TypeAlias

from msgspec import Struct

Name: TypeAlias = bytes | tuple[bytes, int]
"""Identifies a row: by its key if it is the key's first, and otherwise also by its number."""


class Row(Struct, eq=False, gc=False):
    """The place of a row. New contents get a new object."""

    key: bytes
    at: int


class Table:
    """Holds any number of rows per key. Their order differs between replicas, so no reply may reveal it."""

    def __init__(self, row_bytes: int) -> None:
        self.row_bytes = row_bytes
        self.buffer = bytearray()
        """It cannot be resized while an array refers to it, so such an array must not outlive the call that makes it."""
        self.rows: list[Row] = []
        """The rows in the order of the buffer."""
        self.records: dict[Name, Row] = {}
        self.key_count = 0

    def __len__(self) -> int:
        return len(self.rows)

    def names_of(self, key: bytes) -> list[Name]:
        """Return the names of the rows of ``key``."""
        names: list[Name] = []
        name: Name = key
        while name in self.records:
            names.append(name)
            name = key, len(names)
        return names

    def rows_of(self, keys: Iterable[bytes]) -> list[Row]:
        """Return the rows of those keys that have any."""
        if self.key_count == len(self.rows):
            return [*filter(None, map(self.records.get, keys))]
        return [self.records[name] for key in keys for name in self.names_of(key)]

    def read(self, rows: Iterable[Row]) -> list[bytearray]:
        """Return a copy of the contents of each row."""
        buffer, size = self.buffer, self.row_bytes
        return [buffer[row.at * size : (row.at + 1) * size] for row in rows]

    def replace(self, key: bytes, contents: Sequence[bytes]) -> None:
        """Replace the rows of ``key``."""
        names = self.names_of(key)
        if len(names) == len(contents) and self.read([self.records[name] for name in names]) == [*contents]:
            return
        for name in names:
            self._remove(name)
        for number, content in enumerate(contents):
            self._append((key, number) if number else key, Row(key, len(self.rows)), content)
        self.key_count += bool(contents) - bool(names)

    def _append(self, name: Name, row: Row, content: bytes) -> None:
        self.buffer += content
        self.rows.append(row)
        self.records[name] = row

    def _remove(self, name: Name) -> None:
        """Remove a row, and move the last one into its place."""
        at, last, size = self.records.pop(name).at, self.rows.pop(), self.row_bytes
        if at != last.at:
            self.buffer[at * size : (at + 1) * size] = self.buffer[-size:]
            self.rows[at], last.at = last, at
        del self.buffer[-size:]
