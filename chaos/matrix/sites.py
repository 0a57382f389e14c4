"""Finds the call sites in the production code that modify files, and names the failpoints at which they run.

The list is built by parsing the source for calls to the mutating methods of :mod:`persistence.files`, so new calls are
included automatically. Implementations of that interface are excluded, because the simulated disk replaces them.
"""

from __future__ import annotations

import ast
import os
import sys
from functools import cache
from pathlib import Path
from types import FrameType
from typing import Final, NamedTuple

from chaos.disk import Call

ROOT: Final = Path(__file__).resolve().parents[2]
PRODUCT: Final = ("persistence", "raftkv")
FILES_IMPLEMENTATIONS: Final = frozenset(
    {
        "raftkv/platform/files.py",
        "persistence/files.py",
        "persistence/overlay.py",
        "persistence/storage.py",
        "raftkv/server/telemetry/timing.py",
    }
)
"""The implementations of the Files interface."""
EXEMPT: Final = frozenset({"raftkv/server/access/audit_log.py", "raftkv/server/client_state/spool.py"})
"""Files exempt from fault injection. Startup never reads the audit log, and a crash may truncate it (docs/operations/security.md).
The files of waiting replies have no name, and do not outlive their process.
"""
METHODS: Final = {
    "pwrite": "write",
    "truncate": "truncate",
    "fdatasync": "sync",
    "preallocate": "preallocate",
    "rename": "rename",
    "unlink": "unlink",
    "fsync_dir": "syncdir",
    "make_dir": "mkdir",
    "lock": "lock",
}
"""The operation of each mutating method. ``open`` with ``create`` is handled separately."""

PHASES: Final = {
    "SparePool.prepare": "prepare",
    "SparePool.retire": "retire",
    "SparePool.adopt": "open log",
    "SparePool._adopt_ready": "open log",
    "Reserve.allocate": "make reserve",
    "Reserve.release_if_full": "give reserve back",
    "LogWriter.seal": "close",
    "LogWriter._roll": "roll",
    "LogWriter.write": "append",
    "LogWriter.sync": "append",
    "Log.open": "open log",
    "recover": "open log",
    "LossMarker.create": "mark log",
    "LossMarker.remove": "unmark log",
    "Tail.repair": "settle tail",
    "Tail._wipe": "wipe torn tail",
    "SnapshotStore.__init__": "open store",
    "SnapshotStore._prune": "prune",
    "SnapshotStore.publish": "publish",
    "SnapshotStore.remove_part": "remove part",
    "SnapshotWriter.__init__": "snapshot",
    "SnapshotWriter.write": "snapshot",
    "SnapshotWriter.commit": "snapshot",
    "SnapshotWriter.abort": "abort snapshot",
    "IncomingSnapshot.__init__": "receive",
    "IncomingSnapshot.write": "receive",
    "IncomingSnapshot.rewrite_resumed": "write received part again",
    "IncomingSnapshot._truncate": "cut received part",
    "IncomingSnapshot.sync": "finish receiving",
    "SnapshotStore.discard": "discard snapshot",
    "save_backup": "backup",
    "ArchiveWriter.open": "open archive",
    "ArchiveWriter.begin_run": "begin run of archive",
    "ArchiveWriter.flush": "archive",
    "delete_before": "prune archive",
    "DataDirectory.set_aside": "set aside",
    "DataDirectory.finish_setting_aside": "set aside",
    "DataDirectory.begin_log": "begin log",
    "DataDirectory.begin_move": "begin move",
    "DataDirectory.finish_move": "finish move",
    "DataDirectory.open": "open directory",
    "DataDirectory.create": "create directory",
    "DataDirectory.open_stopped": "open stopped directory",
}
"""The phase shown in failpoint names for each function. Unlisted functions appear under their own name."""

KINDS: Final = (
    (".wal", "segment"),
    (".spare", "spare"),
    (".prep", "prep"),
    (".snap.part", "part"),
    (".part", "part"),
    (".snap", "snapshot"),
    (".entries", "entries"),
    (".backup", "base"),
)


class Site(NamedTuple):
    """A place in the production source code that modifies a file. ``lines`` holds the call's first and last line
    numbers.
    """

    path: str
    lines: tuple[int, int]
    operation: str

    def __str__(self) -> str:
        return f"{self.path}:{self.lines[0]} ({self.operation})"


class CallLocation(NamedTuple):
    """The file and line of a disk call in the production code, and the activity that the call was part of (``phase``),
    such as ``roll`` for starting a new log segment.
    """

    path: str
    line: int
    phase: str


def sites() -> list[Site]:
    """Return all call sites in the production code that modify files."""
    found = []
    for folder in PRODUCT:
        for path in sorted((ROOT / folder).rglob("*.py")):
            name = path.relative_to(ROOT).as_posix()
            if name not in FILES_IMPLEMENTATIONS | EXEMPT:
                found += [Site(name, *call) for call in _calls(path)]
    return found


def _calls(path: Path) -> list[tuple[tuple[int, int], str]]:
    found = []
    for node in ast.walk(ast.parse(path.read_text("utf-8"))):
        if not isinstance(node, ast.Call) or not isinstance(node.func, ast.Attribute):
            continue
        name = node.func.attr
        operation = METHODS.get(name, "")
        if name == "open" and any(keyword.arg == "create" for keyword in node.keywords):
            operation = "create"
        elif _bypasses_files(node.func, operation):
            operation = ""
        if operation:
            found.append(((node.lineno, node.end_lineno or node.lineno), operation))
    return found


def _bypasses_files(function: ast.Attribute, operation: str) -> bool:
    """Return whether a call such as ``os.rename`` acts on files directly instead of through the ``Files`` interface.

    CLI tools make such calls on files outside a node's data directory.
    """
    value = ast.unparse(function.value).rpartition(".")[2]
    return operation in ("rename", "unlink", "truncate", "lock") and value not in ("files", "_files", "file", "_file")


def reached(site: Site, call_sites: set[tuple[str, int, str]]) -> bool:
    """Return whether ``site`` is among the executed ``call_sites`` (file, line, operation)."""
    return any((site.path, line, site.operation) in call_sites for line in range(site.lines[0], site.lines[1] + 1))


def location_of(frame: FrameType | None) -> CallLocation:
    """Return the file, line and phase at which the production code made a disk call, given the call's stack ``frame``.

    The file and line are those of the innermost production function. The phase labels the activity in progress, such as
    ``roll`` for starting a new log segment. :data:`PHASES` maps functions to labels, and the innermost listed function
    on the stack decides. If there is none, the phase is the name of the innermost production function.
    """
    where: tuple[str, int] | None = None
    phase = own = ""
    while frame is not None:
        name = _in_product(frame.f_code.co_filename)
        if name and name not in FILES_IMPLEMENTATIONS:
            function = frame.f_code.co_qualname
            where = where or (name, frame.f_lineno)
            own = own or function
            phase = PHASES.get(function, "")
            if phase:
                break
        frame = frame.f_back
    return CallLocation(*(where or ("", 0)), phase or own)


@cache
def _in_product(filename: str) -> str:
    """Return the repository-relative path of a production source file, or empty for any other file."""
    if not filename.startswith(f"{ROOT}{os.sep}"):
        return ""
    name = os.path.relpath(filename, ROOT).replace(os.sep, "/")
    return name if name.startswith(tuple(f"{item}/" for item in PRODUCT)) else ""


def called_from() -> CallLocation:
    """Return the location in the production code that made the current disk call. For use in disk hooks."""
    return location_of(sys._getframe(1))


def kind_of(path: str) -> str:
    """Return the kind of a file, such as ``segment``, or its name if it has no known suffix."""
    name = os.path.basename(path)  # noqa: PTH119 -- paths of the disk are strings
    return next((kind for suffix, kind in KINDS if name.endswith(suffix)), name)


def name_of(location: CallLocation, call: Call) -> str:
    """Return the failpoint's name, such as ``roll: rename spare -> segment``."""
    target = f" -> {kind_of(call.target)}" if call.target else ""
    return f"{location.phase}: {call.operation} {kind_of(call.path)}{target}"
