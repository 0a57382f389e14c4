"""The crash matrix scenario for the log archive: adding entries and base backups, and pruning."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from chaos.disk import Disk
from chaos.matrix.cells import DataLossError, Verdict
from chaos.matrix.faults import CellDisk
from persistence.archive import ArchiveWriter, LogPosition, entries_after, runs
from persistence.backup import BackupHeader
from persistence.entries import ArchivedEntry
from persistence.errors import ArchiveError, CorruptionError, SnapshotError
from persistence.points import prune, verify
from persistence.snapshots import SnapshotMeta, SnapshotStore

PATH: Final = "data/archive"
NEW_PATH: Final = "data/new-archive"
CLUSTER: Final = "c1"
FIRST_BASE, SECOND_BASE, LAST = 3, 12, 30


def entry(index: int) -> ArchivedEntry:
    """Return the deterministic test entry for ``index``."""
    return ArchivedEntry(index, 1, 1_000_000 + index, b"entry %d " % index * 20)


class _StubObserver:
    """Stands in for the object that inspects a snapshot while the snapshot is archived as a base backup. Reports a
    fixed timestamp and key count without parsing anything.
    """

    def __init__(self, index: int) -> None:
        self._index = index

    def feed(self, piece: bytes) -> None:
        """Ignore the content."""

    def finish(self) -> tuple[int, int]:
        return entry(self._index).stamp_ms, 1


def base(index: int) -> tuple[BackupHeader, Callable[[int, int], bytes], _StubObserver]:
    """Build a small snapshot at log ``index``, and return what the archive needs to store it as a base backup: the
    backup header, a function that reads the snapshot's bytes, and a :class:`_StubObserver`.
    """
    other_disk = Disk()
    other_disk.make_dir("leader")
    store = SnapshotStore("leader/snapshots", other_disk)
    writer = store.begin(SnapshotMeta(index, 1))
    writer.write(b"state after %d" % index)
    info = writer.commit()
    raw = store.read_raw(info, 0, info.size_bytes)
    return (
        BackupHeader(CLUSTER, "n1", index, 1, len(raw), 5, "matrix"),
        lambda at, length: raw[at : at + length],
        _StubObserver(index),
    )


class ArchiveScenario:
    """Archives entries and a second base backup, reopens the archive several times, and prunes it."""

    def __init__(self) -> None:
        self.last = 0
        """The index of the newest durable entry."""
        self.first = LAST
        """The lowest index that must remain restorable."""
        self.base = 0
        """The index of the newest durable base backup."""

    def prepare(self, disk: CellDisk) -> None:
        with ArchiveWriter.open(PATH, cluster_id=CLUSTER, files=disk) as writer:
            writer.begin_run(*base(FIRST_BASE))
        self.first = FIRST_BASE
        disk.open(f"{PATH}/00000001/left-over.part", create=True).append(b"x")
        disk.kill()

    def run(self, disk: CellDisk) -> None:
        with ArchiveWriter.open(NEW_PATH, cluster_id=CLUSTER, files=disk) as writer:
            origin, _, facts = base(FIRST_BASE)
            with suppress(SnapshotError):
                writer.begin_run(origin, lambda _at, _length: b"", facts)  # the snapshot's source has disappeared
        self._archive(disk, 10)
        self._archive(disk, 20)
        self.first = SECOND_BASE
        prune(PATH, disk, from_index=SECOND_BASE)
        self._archive(disk, LAST)

    def _archive(self, disk: CellDisk, upper: int) -> None:
        """Reopen the archive, as a restarted node would, and archive the entries up to ``upper``."""
        with ArchiveWriter.open(PATH, cluster_id=CLUSTER, files=disk) as writer:
            if not writer.run or writer.unusable:
                self.first = SECOND_BASE
                writer.begin_run(*base(SECOND_BASE))
            writer.add([entry(index) for index in range(writer.archived.index + 1, upper + 1)])
            with suppress(ArchiveError):
                writer.flush()
            self.last = max(self.last, writer.archived.index)
            if writer.base_index < SECOND_BASE <= upper:
                writer.add_base(*base(SECOND_BASE))
            self.base = writer.base_index

    def open(self, disk: CellDisk) -> None:
        ArchiveWriter.open(PATH, cluster_id=CLUSTER, files=disk).close()

    def verify(self, disk: CellDisk, *, damaged: bool) -> Verdict:
        with ArchiveWriter.open(PATH, cluster_id=CLUSTER, files=disk) as writer:
            reported = writer.archived.index  # the log may now drop the entries up to here
        problems = list(verify(PATH, disk))
        if damaged and problems:
            return "refused"
        if problems:
            raise DataLossError("; ".join(reason for _, reason in problems))
        self._check(disk, self.last)
        disk.power_cut(0, "nothing")
        self._check(disk, max(reported, self.last))
        self._archive(disk, LAST + 5)
        disk.power_cut(0, "nothing")
        self._check(disk, LAST + 5)
        return "survived"

    def _check(self, disk: CellDisk, last: int) -> None:
        """Raise DataLossError unless the archive can restore the state at every log index from ``self.first`` to
        ``last``.
        """
        run = runs(PATH, disk)[-1]
        start = run.bases[0].index if run.bases else 0
        if self.base and (not run.bases or run.bases[-1].index < self.base):
            raise DataLossError(f"the base at {self.base} is missing")
        if start > self.first:
            raise DataLossError(
                f"the archive begins at {start}, but everything from {self.first} on should have been kept"
            )
        try:
            found = list(entries_after(disk, run, LogPosition(start, 1), CLUSTER))
        except (ArchiveError, CorruptionError) as error:
            raise DataLossError(str(error)) from error
        if [entry.index for entry in found] != list(range(start + 1, start + 1 + len(found))) or start + len(
            found
        ) < last:
            raise DataLossError(f"entries up to {last} were archived, but {len(found)} were found after {start}")
        if any(archived_entry != entry(archived_entry.index) for archived_entry in found):
            raise DataLossError("an entry differs from what was archived")
