"""Starts Python child processes so that they import the same raftkv as their parent.

A bare ``python -m raftkv`` searches the working directory first. It would pick up a user's ``persistence.py``, or the
uncompiled sources of a checkout in place of the installed package. To avoid that, start a child with :data:`PYTHON` or
:data:`RAFTKV`, and add the result of :func:`search_path` to its environment.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

PYTHON: Final = (sys.executable, "-P")
"""This interpreter, without the working directory or the script's directory on its module search path."""
RAFTKV: Final = (*PYTHON, "-m", "raftkv")


def search_path(*first: Path | None) -> dict[str, str]:
    """Return the environment variable that gives a child this process's module search path.

    The directories ``first`` come before it, such as the source tree of another raftkv version for the child to run.
    """
    entries = [*(str(path) for path in first if path), *sys.path]
    resolved = []
    for entry in entries:
        with suppress(FileNotFoundError):  # a relative entry leads nowhere once the working directory is deleted
            resolved.append(str(Path(entry).resolve()))
    return {"PYTHONPATH": os.pathsep.join(resolved)}
