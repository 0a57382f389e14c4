"""Generates ``blocking.py`` from ``asyncio_client.py``.

Run ``python -m raftkv.client.make_blocking`` after changing the asyncio client. What really differs between the two
belongs in :mod:`raftkv.client.streams` and :mod:`raftkv.client.sockets`, which offer the same names.

The unasync library does not fit: it replaces single tokens, so it leaves the docstrings, ``Awaitable[...]`` and the
members that only the asyncio client has.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from typing import Final

SOURCE: Final = Path(__file__).with_name("asyncio_client.py")
TARGET: Final = Path(__file__).with_name("blocking.py")
_HEAD: Final = "# Generated from asyncio_client.py by `python -m raftkv.client.make_blocking`. Do not edit.\n"
_SUBSTITUTIONS: Final = (
    # Members that only the asyncio client has
    (r"    aclose = close\n", ""),
    (r"    def __await__\(.*\n(        .*\n)+", ""),
    # Syntax, also in the examples of docstrings
    (r"\b(async|await) ", ""),
    (r"\b__a(enter|exit)__\b", r"__\1__"),
    (r"\bAwaitable\[(\w+)\]", r"\1"),
    # Names
    (r"(from raftkv\.client\.stubs import )AsyncCommands, ", r"from raftkv.client.commands import Commands\n\1"),
    (r"\bAsync(?=[A-Z])", ""),
    (r"\braftkv\.client\.streams\b", "raftkv.client.sockets"),
    (r"\bimport asyncio\b", "import threading"),
    (r"\basyncio\.Event\b", "threading.Event"),
    (r"\basyncio\.sleep\b", "time.sleep"),
    # Prose
    (r"\bAn asyncio client\b", "A blocking client"),
    (r"\basyncio client\b", "blocking client"),
    (r"\btasks on one event loop\b", "threads"),
    (r"\banother task\b", "another thread"),
)
"""Regular expressions and their replacements, in order. Each must match."""


def render(source: str) -> str:
    """Return the blocking form of the asyncio client's ``source``. Raise ValueError if the substitutions do not fit."""
    for pattern, replacement in _SUBSTITUTIONS:
        source, count = re.subn(pattern, replacement, source)
        if not count:
            raise ValueError(f"nothing in {SOURCE.name} matches {pattern!r}; update the substitutions")
    if left := re.search(r".*\b(asyncio\b|Awaitable\[|__a(iter|next|wait)__).*", source):
        raise ValueError(f"no substitution converts this line of {SOURCE.name}: {left[0].strip()}")
    tidied = _ruff(_HEAD + source, "check", "--fix-only", "--unsafe-fixes", "--select", "I001,F401,UP028")
    return _ruff(tidied, "format")


def _ruff(source: str, *arguments: str) -> str:
    command = [sys.executable, "-m", "ruff", *arguments, "--quiet", "--stdin-filename", str(TARGET)]
    return subprocess.check_output(command, input=source, encoding="utf-8")  # noqa: S603 -- a fixed command


if __name__ == "__main__":
    TARGET.write_text(render(SOURCE.read_text(encoding="utf-8")), encoding="utf-8")
