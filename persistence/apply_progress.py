"""The ``apply-progress`` file, in which a replica records how far it has got in applying log entries.

After a restart, the file answers three questions:

* Was the process killed while applying an entry, and if so, at which command?
* Has this replica ever applied a given entry? If so, a client may already have received the result.
* Has this replica reported that it cannot apply an entry? Such a report is a *promise* not to try that entry again.

The file is memory-mapped, because it is written twice per entry. The kernel keeps those writes when the process is
killed. A promise is synced at once, but the per-entry writes are not, so after a power cut the other fields may be some
seconds old. The file ``apply-boot`` tells the two cases apart. It names the operating system's boot, and the index after
which every entry applied during that boot is recorded. It means nothing in another boot, so it needs no sync either.

Layout, little-endian: ``"RKVAPPLY" | u64 format``, then ten 64-bit fields in the order of the offsets below.
``apply-boot`` is one line: ``1 <boot id> <inode of apply-progress> <index>``, where 1 is the format.
"""

from __future__ import annotations

import mmap
import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple, Self
from weakref import WeakSet

from persistence.directory import write_file
from persistence.files import OsFiles
from raftkv.platform.files import sync_mapping

FILE_NAME: Final = "apply-progress"
BOOT_FILE_NAME: Final = "apply-boot"
VERSION: Final = 1

_HEADER: Final = Struct("<8sQ").pack(b"RKVAPPLY", VERSION)
_INDEX: Final = Struct("<Q")
_STEP: Final = Struct("<Qqq")
_PROMISE: Final = Struct("<QQQqq")
_STARTED_AT: Final = len(_HEADER)
_FINISHED_AT: Final = _STARTED_AT + _INDEX.size
_STEP_AT: Final = _FINISHED_AT + _INDEX.size
_PROMISE_AT: Final = _STEP_AT + _STEP.size
EMPTY: Final = _HEADER.ljust(_PROMISE_AT + _PROMISE.size, b"\0")


class Promise(NamedTuple):
    """A replica's report that it cannot apply log entry ``entry`` of ``term``, and its promise not to try again.

    An entry holds groups of commands; ``group`` and ``command`` are the indexes of the command that failed. The cluster
    can tell replicas to skip a failing command by logging an abort record. ``aborts`` is the number of such records
    that the failed attempt obeyed.

    A ``term`` of 0 marks an entry with a slow script. The replica may try it again, but promises to sync this file before
    it reveals the result.
    """

    entry: int
    term: int
    aborts: int
    group: int
    command: int


class ApplyProgress:
    """Records how far a replica has got in applying log entries, so that after a crash the replica can tell which entry
    failed.

    The record is stored in ``buffer``, and calling ``sync`` makes the buffer durable. ``store_complete_after`` keeps
    :attr:`complete_after` until the next power cut. Without arguments, the record is kept only in memory.
    """

    def __init__(
        self,
        buffer: bytearray | mmap.mmap | None = None,
        sync: Callable[[], object] = lambda: None,
        store_complete_after: Callable[[int], object] | None = None,
    ) -> None:
        self._store_complete_after = store_complete_after
        self.complete_after: int | None = None
        """The last entry that an earlier process may have applied without a trace here, or None if that is unknown."""
        self._buffer = bytearray(EMPTY) if buffer is None else buffer
        self.sync = sync
        self._is_exiting = False
        self.finished: int = _INDEX.unpack_from(self._buffer, _FINISHED_AT)[0]
        """The highest entry that this replica has ever applied."""

    @classmethod
    def open(cls, directory: str, boot_id: bytes = b"") -> Self:
        """Map the file in ``directory``, recreating it empty if it is missing or invalid. Raises OSError."""
        path, boot_path = Path(directory) / FILE_NAME, Path(directory) / BOOT_FILE_NAME
        boot_line = b""
        if boot_path.exists():
            # The line must be gone if this process keeps no record, or if the volume returns to the machine that it names.
            boot_line = boot_path.read_bytes()
            boot_path.unlink()
            with suppress(OSError):  # a full disk must not cost the record
                write_file(directory, BOOT_FILE_NAME, b"", OsFiles())
        found = path.read_bytes() if path.exists() else b""
        if len(found) != len(EMPTY) or not found.startswith(_HEADER):
            write_file(directory, FILE_NAME, EMPTY, OsFiles())
            boot_line = b""
        with path.open("r+b") as file:
            mapped = mmap.mmap(file.fileno(), len(EMPTY))
        prefix = b"1 %b %d " % (boot_id, path.stat().st_ino)  # a copy of the file may be out of date
        progress = cls(
            mapped, partial(sync_mapping, mapped, path), lambda index: boot_path.write_bytes(prefix + b"%d\n" % index)
        )
        if match := re.fullmatch(re.escape(prefix) + rb"(\d+)\n", boot_line):
            progress.mark_complete_after(int(match[1]))
        _OPEN.add(progress)
        return progress

    def mark_complete_after(self, index: int) -> None:
        """Set :attr:`complete_after`, unless the record is only in memory, where it could not keep a promise."""
        if self._store_complete_after is not None:
            self.complete_after = index
            with suppress(OSError):  # the next process then assumes a power cut
                self._store_complete_after(index)

    def may_omit(self, index: int) -> bool:
        """Return whether entry ``index`` may have been applied even if it is above :attr:`finished`."""
        if index == self.promise.entry:  # its end would have been synced
            return False
        return self.complete_after is None or index <= self.complete_after

    def start(self, index: int) -> None:
        """Record that entry ``index`` is about to be applied. Zero means that no entry is being applied."""
        _INDEX.pack_into(self._buffer, _STARTED_AT, 0 if self._is_exiting else index)

    def prepare_exit(self) -> None:
        """Record that no entry is to blame for the coming exit, even if another thread goes on applying entries."""
        self._is_exiting = True
        self.start(0)

    def finish(self, index: int) -> None:
        """Record that entry ``index`` was applied."""
        if index > self.finished:
            self.finished = index
            _INDEX.pack_into(self._buffer, _FINISHED_AT, index)

    def step(self, index: int, group: int, command: int) -> None:
        """Record the command that runs next while log entry ``index`` is applied one command at a time.

        An entry holds groups of commands. ``group`` indexes the group, and ``command`` the command within that group.
        """
        _STEP.pack_into(self._buffer, _STEP_AT, index, group, command)

    def interrupted(self) -> tuple[int, tuple[int, int] | None]:
        """Return (log index, command position) at which the previous process was killed while applying an entry.

        The index is 0 if no entry was being applied, or if the entry had been applied successfully before. The position
        is the (group, command) that :meth:`step` recorded for this entry, or None.
        """
        (started,) = _INDEX.unpack_from(self._buffer, _STARTED_AT)
        if started <= self.finished:
            return 0, None
        stepped, group, command = _STEP.unpack_from(self._buffer, _STEP_AT)
        return started, (group, command) if stepped == started else None

    @property
    def promise(self) -> Promise:
        """The log entry that this replica last reported as failed and promised not to retry. The ``entry`` field is 0
        if the replica has never reported a failure.
        """
        return Promise(*_PROMISE.unpack_from(self._buffer, _PROMISE_AT))

    def make_promise(self, promise: Promise) -> None:
        """Durably record that this replica reports an entry as failed and will not try to apply it again. Raises
        OSError.
        """
        _PROMISE.pack_into(self._buffer, _PROMISE_AT, *promise)
        self.sync()


_OPEN: Final[WeakSet[ApplyProgress]] = WeakSet()


def prepare_exit() -> None:
    """Call :meth:`ApplyProgress.prepare_exit` for every file that this process has open."""
    for progress in list(_OPEN):
        progress.prepare_exit()
