"""The pool of spare files for new segments: preallocated with zeros, or recycled from obsolete segments.

A file being preallocated is named ``.prep`` and is deleted after a restart. A ready file is named ``.spare``. A spare
becomes a segment in four steps: write the header, sync, rename, sync the directory. A file with a segment name
therefore always has a durable header.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import closing, nullcontext

from persistence.files import File, Files, file_size, freed_later, join
from persistence.reserve import Reserve
from persistence.segment import Segment, SegmentHeader, encode_segment_header, segment_name

READY_SUFFIX = ".spare"
PREPARATION_SUFFIX = ".prep"
SPARES_MAX = 2
"""The maximum number of ready files. Further obsolete segments are deleted instead of recycled."""


class SparePool:
    """The spare files of one log directory. The writer and preallocator threads may use it concurrently."""

    def __init__(
        self, directory: str, files: Files, segment_bytes: int, preallocate: bool, reserve: Reserve | None = None
    ) -> None:
        self.reserve = reserve or Reserve(directory, 0, files)
        self._directory = directory
        self._files = files
        self._segment_bytes = segment_bytes
        self._preallocate = preallocate
        self._lock = threading.Lock()
        self._ready: list[str] = []
        self._counter = 0

    def adopt(self, names: list[str], *, keep: bool) -> None:
        """Reuse or delete the spare segment files that an earlier process left among ``names``.

        A file is reused only if ``keep`` is set, its preallocation had finished and its size is right.
        """
        for name in names:
            path = join(self._directory, name)
            if name.endswith(PREPARATION_SUFFIX):
                self._files.unlink(path)
            elif name.endswith(READY_SUFFIX):
                self._counter = max(self._counter, _spare_number(name))
                self._adopt_ready(path, keep=keep)

    def _adopt_ready(self, path: str, *, keep: bool) -> None:
        size = file_size(path, self._files)
        if keep and size == self._segment_bytes and len(self._ready) < SPARES_MAX:
            self._ready.append(path)
        else:
            self._files.unlink(path)

    @property
    def needs_spare(self) -> bool:
        """Whether a new spare should be preallocated now."""
        return self._preallocate and not self._ready and not self.reserve.spent

    @property
    def ready(self) -> bool:
        """Whether a spare file is available."""
        return bool(self._ready)

    def prepare(self, cancelled: Callable[[], bool] = lambda: False) -> None:
        """Preallocate a zero-filled spare. This is slow, and raises OSError on a full disk.

        If ``cancelled`` returns True, stop and delete the partial file.
        """
        path = self._new_path(PREPARATION_SUFFIX)
        file = self._files.open(path, create=True)
        try:
            complete = file.preallocate(self._segment_bytes, cancelled)
        except OSError:
            self._files.unlink(path)  # on a full disk, other writes need this space
            raise
        finally:
            file.close()
        if not complete:
            self._files.unlink(path)
            return
        ready = path.removesuffix(PREPARATION_SUFFIX) + READY_SUFFIX
        self._files.rename(path, ready)
        with self._lock:
            self._ready.append(ready)

    def create_segment(self, header: SegmentHeader) -> Segment:
        """Durably create a live segment from a spare file, or from an empty file if there is no spare.

        On a full disk, release the disk space held in reserve and retry. That is safe because the failed attempt wrote
        no records.
        """
        try:
            return self._create_segment(header)
        except OSError as error:
            if not self.reserve.release_if_full(error, "a new segment of the log"):
                raise
            return self._create_segment(header)

    def _create_segment(self, header: SegmentHeader) -> Segment:
        with self._lock:
            path = self._ready.pop() if self._ready else None
        file: File
        if path is None:
            path = self._new_path(PREPARATION_SUFFIX)
            file = self._files.open(path, create=True)
        else:
            file = self._files.open(path)
        live = join(self._directory, segment_name(header.number))
        with closing(file):
            file.pwrite([encode_segment_header(header)], 0)
            file.fdatasync()
        self._files.rename(path, live)
        self._files.fsync_dir(self._directory)
        return Segment(header.number, self._files.open(live), header.marker)

    def retire(self, file: File) -> None:
        """Recycle or delete the file of a segment whose removal from the log is durable."""
        path = file.path
        size = file.size()
        file.close()
        with self._lock:
            full = len(self._ready) >= SPARES_MAX
        if full or self.reserve.spent or size != self._segment_bytes:
            # Commits wait for this call, but on a full disk the next one needs the space.
            with nullcontext() if self.reserve.spent else freed_later(self._files, path):
                self._files.unlink(path)
            return
        spare = self._new_path(READY_SUFFIX)
        self._files.rename(path, spare)
        with self._lock:
            self._ready.append(spare)

    def _new_path(self, suffix: str) -> str:
        with self._lock:
            self._counter += 1
            return join(self._directory, f"{self._counter:010d}{suffix}")


def _spare_number(name: str) -> int:
    stem = name.removesuffix(READY_SUFFIX)
    return int(stem) if stem.isascii() and stem.isdigit() else 0
