"""The part of an archive that holds eventual databases.

Every member has its own log of them, with all members' writes in the order of their arrival. So each process that
writes the archive adds a *copy* of its log::

    ARCHIVE/eventual/<time begun>-<replica ID>/     bases and entries, named as in a shared archive
        progress.json                               written first, and after each batch of files (CopyProgress)
    ARCHIVE/eventual.stored.json                    a receipt, which reveals the loss of all copies

The timestamp in a base's name is that of its newest write. That of an entry is a watermark: the entries before it hold
every member's writes up to that time.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

from msgspec.structs import replace

from persistence.archive import shared_runs
from persistence.backup import format_timestamp
from persistence.directory import write_file
from persistence.files import join, read_file
from persistence.markers import RECEIPT_SUFFIX
from persistence.points import Coverage, coverage, delete_before, verify_base
from persistence.storage import Storage
from raftkv.offline.checked_json import encode_checked
from raftkv.offline.repository import CopyProgress, DamagedError, decode

FOLDER: Final = "eventual"
PROGRESS: Final = "progress.json"
LAG_MS: Final = 2000
"""How far a member may be behind at the end of an archive before the newest point counts as incomplete."""
_COPY: Final = re.compile(r"(\d{1,20})-[0-9a-f]+", re.ASCII)
Span: TypeAlias = tuple[int, int]
"""The first and the last time of a period."""


@dataclass(frozen=True, slots=True)
class LogCopy:
    """One process's copy of its log."""

    started_ms: int
    progress: CopyProgress
    files: Coverage

    def __str__(self) -> str:
        first, last = format_timestamp(self.first_ms) if self.first_ms else "the start", self.progress.reached_ms
        text = f"{self.files.path}  eventual databases from {first} to {format_timestamp(last)}"
        late = [
            name for name, ms in self.progress.members.items() if max(ms, self.progress.complete_ms) < last - LAG_MS
        ]
        return f"{text}, without the latest writes of {', '.join(late)}" if late else text

    @property
    def first_ms(self) -> int:
        """The first restorable time, or 0 if the copy has the log from its first entry."""
        runs = self.files.runs
        if not self.progress.index or (runs and runs[0].entries and runs[0].entries[0].first == 1):
            return 0
        return next((base.stamp_ms or 0 for run in runs for base in run.bases), self.progress.reached_ms)

    def spans(self) -> Iterator[Span]:
        """Yield the periods for which the listed files have every member's writes."""
        progress = self.progress
        if not progress.index:
            yield 0, progress.complete_ms
        for run in (run for run in self.files.runs if run.first):
            first_ms = 0 if run.entries and run.entries[0].first == 1 else run.bases[0].stamp_ms or 0
            if run.last >= progress.index:
                yield first_ms, progress.complete_ms
            elif run.entries:
                yield first_ms, run.entries[-1].last_stamp_ms


def intersect(spans: Iterable[Span], others: Sequence[Span]) -> list[Span]:
    """Return the periods that lie in both."""
    common = ((max(one[0], other[0]), min(one[1], other[1])) for one in spans for other in others)
    return [(first, last) for first, last in common if first <= last]


def write_progress(path: str, progress: CopyProgress, storage: Storage) -> None:
    write_file(path, PROGRESS, encode_checked(progress), storage.unencrypted())


class EventualArchive:
    """A listing of the copies in an archive. It needs no key. Methods raise the errors of the storage."""

    def __init__(self, archive: str, storage: Storage) -> None:
        self.path, self.storage = join(archive, FOLDER), storage
        self.copies: list[LogCopy] = []
        """In the order in which they end."""
        self.damaged: dict[str, int] = {}
        """When each copy began whose progress is unknown, by the path of that file. A lost folder has the time 0."""
        self._unused: list[LogCopy] = []
        had_copies = storage.exists(self.path + RECEIPT_SUFFIX)  # before the listing, because it is written later
        for match in filter(None, map(_COPY.fullmatch, storage.names(self.path) if storage.exists(self.path) else ())):
            file = join(path := join(self.path, match[0]), PROGRESS)
            try:  # before the listing, or a file that is written in between would look lost
                progress = decode(read_file(file, storage), CopyProgress, file)
            except (DamagedError, FileNotFoundError):
                if shared_runs(path, storage.names(path)):
                    self.damaged[file] = int(match[1])
                continue
            files = coverage(path, shared_runs(path, storage.names(path)), storage, mark=(progress.index, 0))
            (self.copies if progress.reached_ms else self._unused).append(LogCopy(int(match[1]), progress, files))
        if had_copies and not (self.copies or self.damaged or self._unused):
            self.damaged[self.path] = 0
        self.copies.sort(key=lambda copy: copy.progress.reached_ms)

    @property
    def last_ms(self) -> int:
        return self.copies[-1].progress.reached_ms if self.copies else 0

    def restrict(self, spans: Iterable[Span]) -> list[Span]:
        """Return the parts of these periods in which the eventual databases, if there are any, lack no write."""
        if not (self.copies or self.damaged or self._unused):
            return [*spans]
        return intersect(spans, [span for copy in self.copies for span in copy.spans() if span[1]])

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (path, description) for each copy that cannot be used, and for each gap between the others."""
        yield from ((path, "it is damaged or missing") for path in self.damaged)
        for at, copy in enumerate(self.copies[:-1]):
            end_ms, next_ms = copy.progress.reached_ms, min(later.first_ms for later in self.copies[at + 1 :])
            if next_ms > end_ms + 1:
                yield self.path, f"there is a gap from {format_timestamp(end_ms)} to {format_timestamp(next_ms)}"

    def prune(self, from_ms: float, *, verify: bool = False) -> list[str]:
        """Delete what no restore to ``from_ms`` or later needs, and return the paths. The newest copy stays."""
        kept = [copy for copy in self.copies if copy.progress.reached_ms >= min(from_ms, self.last_ms)]
        cuts, deleted = [], []
        for copy in kept:
            runs = shared_runs(copy.files.path, self.storage.names(copy.files.path))
            if starts := [(run, base) for run in runs for base in run.bases if (base.stamp_ms or 0) <= from_ms]:
                if verify:
                    verify_base(starts[-1][1], self.storage)
                cuts.append((runs, *starts[-1]))
        for copy in (*self._unused, *self.copies):  # oldest first, so that a crash leaves no gap
            if copy not in kept and copy.started_ms < min(from_ms, self.last_ms):
                deleted += self._delete(copy)
        return deleted + [path for cut in cuts for path in delete_before(*cut, self.storage)]

    def _delete(self, copy: LogCopy) -> list[str]:
        path = copy.files.path
        write_progress(path, replace(copy.progress, reached_ms=0), self.storage)  # or a crash would look like a loss
        files = [join(path, name) for name in self.storage.names(path) if name != PROGRESS]
        for file in (*files, join(path, PROGRESS), path):
            self.storage.remove(file)
        return files
