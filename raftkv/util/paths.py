"""File tests that report errors.

Since Python 3.14, the methods of ``pathlib.Path`` with the same names return False for any error, so an unreadable file
looks like a missing one.
"""

from __future__ import annotations

import stat
from pathlib import Path


def _mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except (FileNotFoundError, NotADirectoryError):
        return None


def exists(path: Path) -> bool:
    """Return whether ``path`` exists. Raises OSError if that cannot be determined."""
    return _mode(path) is not None


def is_dir(path: Path) -> bool:
    """Return whether ``path`` is a directory. Raises OSError if that cannot be determined."""
    return stat.S_ISDIR(_mode(path) or 0)


def is_file(path: Path) -> bool:
    """Return whether ``path`` is a regular file. Raises OSError if that cannot be determined."""
    return stat.S_ISREG(_mode(path) or 0)
