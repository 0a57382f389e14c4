"""``raftkv wal``: lists, verifies and dumps a log as JSON-ready values. Read-only, and safe while the node runs."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from persistence.errors import CorruptLogError, PersistenceError
from persistence.files import OsFiles
from persistence.inspect import Gap, LogView, SegmentView, look, records
from persistence.records import ENTRY, FLAG_LZ4, FLAG_VOTED, HARD_STATE, KIND_NAMES, Record
from persistence.segment import SUFFIX
from raftkv.errors import RaftKVError
from raftkv.offline.entries import explain
from raftkv.platform.files import lock_holder
from raftkv.util.paths import is_dir

_LOG: Final = "log"
_LOCK: Final = "lock"


def log_directory(path: Path) -> Path:
    """Return a data directory's log directory, or ``path`` if it is one. Raises RaftKVError if it is neither."""
    try:
        for item in (path / _LOG, path):
            if is_dir(item) and any(item.glob("*" + SUFFIX)):
                return item
        what = "no segments of a log" if is_dir(path) else "no such directory"
    except OSError as error:
        raise RaftKVError(f"cannot read {path}: {error.strerror or error}") from error
    raise RaftKVError(f"{path}: {what}; specify a node's data directory or its log subdirectory")


def describe_log(path: Path) -> dict[str, Any]:
    """Describe the log's files, its state and any corruption. Raises RaftKVError."""
    directory = log_directory(path)
    try:
        view = look(str(directory), OsFiles())
    except (OSError, PersistenceError) as error:
        raise RaftKVError(f"cannot read {directory}: {error}") from error
    state = view.state
    return {
        "directory": str(directory),
        "in_use_by": lock_holder(directory.parent / _LOCK),
        "moving": view.moving,
        "first_index": state.first_index if state else None,
        "last_index": state.last_index if state else None,
        "last_term": state.last_term if state else None,
        "term": state.hard_state.term if state else None,
        "voted_for": state.hard_state.voted_for if state else None,
        "oldest_needed": state.first_segment if state else None,
        "tail_bytes": view.tail_bytes,
        "records": view.records,
        "damage": _damage(view),
        "segments": [_segment(view) for view in view.segments],
        "others": [{"name": file.name, "kind": file.kind, "bytes": file.size_bytes} for file in view.others],
    }


def _segment(one: SegmentView) -> dict[str, Any]:
    header = one.header
    return {
        "name": one.name,
        "bytes": one.size_bytes,
        "used": one.end,
        "records": one.records,
        "entries": one.entries,
        "first_index": one.first_index,
        "last_index": one.last_index,
        "term": header.hard_state.term if header else None,
        "needed": one.needed,
        "gaps": [{"start": gap.start, "end": gap.end, "reason": gap.reason} for gap in one.gaps],
        "records_behind": one.records_behind,
    }


def _damage(view: LogView) -> list[dict[str, Any]]:
    """List each corrupt location once: first the error that startup would report, then any further gaps."""
    found: dict[tuple[str, int], str] = {}
    verdict: CorruptLogError | None = view.damage
    if verdict is not None:
        found[verdict.path, verdict.offset] = verdict.reason
    for segment in view.segments:
        for gap in segment.gaps:
            found.setdefault((f"{view.directory}/{segment.name}", gap.start), f"{gap.reason}, up to {gap.end}")
    return [{"file": path, "offset": offset, "reason": reason} for (path, offset), reason in found.items()]


def dump_records(path: Path, low: int, high: int | None, *, whole: bool) -> Iterator[dict[str, Any]]:
    """Yield each decoded record and each corrupt range, oldest first. Raises RaftKVError."""
    directory = log_directory(path)
    try:
        for name, found, body in records(str(directory), OsFiles(), low, high):
            if isinstance(found, Gap):
                yield {
                    "segment": name,
                    "offset": found.start,
                    "kind": "DAMAGED",
                    "end": found.end,
                    "reason": found.reason,
                }
            else:
                yield _record(name, found, body, whole=whole)
    except (OSError, PersistenceError) as error:
        raise RaftKVError(f"cannot read {directory}: {error}") from error


def _record(name: str, found: Record, body: bytes, *, whole: bool) -> dict[str, Any]:
    shown: dict[str, Any] = {
        "segment": name,
        "offset": found.offset,
        "kind": KIND_NAMES[found.kind],
        "term": found.term,
        "index": found.entry_index,
        "bytes": found.raw_bytes,
        "stored": found.stored_bytes,
        "lz4": bool(found.flags & FLAG_LZ4),
        "round": found.round_start,
    }
    if found.kind == ENTRY:
        shown |= explain(body, found.entry_index, whole=whole)
    elif found.kind == HARD_STATE:
        shown["voted_for"] = body.decode(errors="replace") if found.flags & FLAG_VOTED else None
    return shown
