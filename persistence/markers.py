"""Files whose names let a verification tell a loss from interrupted work. No restore needs them.

::

    FILE.stored.json        a receipt: FILE was stored completely
    pruning-<index>.json    what precedes that entry is being deleted
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final

from persistence.directory import write_file
from persistence.errors import StorageError
from persistence.files import Files, join

CONTENT: Final = b"{}\n"
RECEIPT_SUFFIX: Final = ".stored.json"
_PRUNING: Final = re.compile(r"pruning-(\d{1,20})\.json", re.ASCII)
_INDEXED: Final = re.compile(
    r"(?:pruning-(\d{1,20})|(\d{20})-[\d-]+\.backup\.stored|start-(\d{1,20})-\d+-\d+)\.json(?:\.part)?", re.ASCII
)


def _write(path: str, files: Files) -> None:
    directory, _, name = path.rpartition("/")
    with suppress(StorageError, OSError):  # a full disk must not prevent the pruning that frees it
        write_file(directory, name, CONTENT, files)


def write_receipt(path: str, files: Files) -> None:
    _write(path + RECEIPT_SUFFIX, files)


def lost_files(directory: str, names: Iterable[str], files: Files) -> Iterator[str]:
    """Yield the name of each file that has a receipt among ``names``, and is gone."""
    listed = set(names)
    for name in sorted({name.removesuffix(RECEIPT_SUFFIX) for name in listed} - listed):
        if not files.exists(path := join(directory, name)) and files.exists(path + RECEIPT_SUFFIX):
            yield name


def begin_pruning(directory: str, index: int, files: Files) -> None:
    _write(join(directory, f"pruning-{index}.json"), files)


def pruning_index(names: Iterable[str]) -> int:
    """Return the entry up to which an unfinished pruning may have deleted files, or 0."""
    return max((int(match[1]) for match in map(_PRUNING.fullmatch, names) if match), default=0)


def obsolete_markers(names: Iterable[str], index: int) -> list[str]:
    """Return the markers to delete once an archive is pruned up to entry ``index``, with the receipts first."""
    matches = filter(None, map(_INDEXED.fullmatch, names))
    return sorted(
        match[0] for match in matches if (int(match[1]) <= index if match[1] else int(match[2] or match[3]) < index)
    )
