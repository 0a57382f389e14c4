"""Reads archived entries through whichever files are intact. The files of a shared archive may overlap."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from persistence.archive import EntriesFile, LogPosition, Run, entries_after, header_of
from persistence.entries import ArchivedEntry
from persistence.errors import ArchiveError, PersistenceError, StorageError
from persistence.exhaustion import exhausted
from persistence.files import Files

UNREADABLE: Final = (PersistenceError, StorageError, OSError)
"""The errors that may concern one file only, such as damage, cold storage or another encryption key."""


def shortest_path(candidates: Iterable[EntriesFile], index: int) -> list[EntriesFile]:
    """Return the fewest files that hold the entries after ``index``, up to the first gap."""
    path: list[EntriesFile] = []
    before = reached = index
    for file in sorted(candidates, key=lambda file: (file.first, file.path)):
        if file.first <= reached + 1 <= file.last:
            if path and file.first <= before + 1:
                path.pop()
            else:
                before = reached
            path.append(file)
            reached = file.last
    return path


class RunReader:
    """Reads the entries of a run, and opens no file before its entries are asked for."""

    def __init__(self, run: Run, files: Files) -> None:
        self.run = run
        self.unreadable: dict[EntriesFile, Exception] = {}
        self.at_end_of_file = False
        """Whether the entry that was yielded last is the last of its file."""
        self._files = files
        self._all = (*run.entries, *run.redundant)

    def entries_after(self, start: LogPosition, cluster_id: str) -> Iterator[ArchivedEntry]:
        """Yield the entries up to the end of the run. Raises the error of a file that no other one replaces."""
        index, term = start.index, start.term
        while index < self.run.last:
            path = shortest_path((file for file in self._all if file not in self.unreadable), index)
            if not path:
                errors = (error for file, error in self.unreadable.items() if file.first <= index + 1 <= file.last)
                raise next(errors, ArchiveError(f"entry {index + 1} is missing from {self.run.path}"))
            run, ends = replace(self.run, entries=tuple(path)), {file.last for file in path}
            try:
                for entry in entries_after(self._files, run, LogPosition(index, term), cluster_id):
                    index, term, self.at_end_of_file = entry.index, entry.term, entry.index in ends
                    yield entry
                if index < path[-1].last:
                    self.unreadable[path[-1]] = ArchiveError(f"{path[-1].path} lacks entries that its name promises")
            except UNREADABLE as error:
                if exhausted(error):
                    raise
                self.unreadable[next((file for file in path if file.last > index), path[-1])] = error

    def stamp_after(self, index: int) -> int:
        """Return the timestamp of entry ``index + 1`` if a name or an intact header shows it, and otherwise 0."""
        for file in (file for file in self._all if file.first == index + 1):
            if file.first == file.last and file.last_stamp_ms:
                return file.last_stamp_ms
            try:
                return header_of(self._files, file.path).first_stamp_ms
            except UNREADABLE:
                continue
        return 0
