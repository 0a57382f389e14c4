"""Finds the git commit of the running code, which ``INFO`` and ``--version`` show beside the version."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from raftkv import __version__

_ARCHIVED: Final = "$Format:%H$"
"""``git archive``, from which releases are built, writes the commit here (``export-subst`` in .gitattributes)."""
_HASH: Final = re.compile(r"\b[0-9a-f]{40}\b")


def find_commit(root: Path) -> str:
    """Return the abbreviated commit of the package in the directory ``root``, or "" if it is unknown."""
    try:
        return next((found[0][:8] for found in map(_HASH.search, _sources(root)) if found), "")
    except (OSError, ValueError):
        return ""


def _sources(root: Path) -> Iterator[str]:
    """Yield texts that may hold the commit. Every node runs this at startup, so it starts no git process."""
    yield _ARCHIVED
    for origin in root.glob(f"raftkv-{__version__}.dist-info/direct_url.json"):  # pip's record of a git URL (PEP 610)
        yield origin.read_text(encoding="utf-8").partition('"commit_id"')[2]
    head = (root / ".git" / "HEAD").read_text(encoding="utf-8").strip()
    branch = head.removeprefix("ref: ")
    if branch == head:
        yield head
    elif (root / ".git" / branch).exists():
        yield (root / ".git" / branch).read_text(encoding="utf-8")
    else:
        packed = (root / ".git" / "packed-refs").read_text(encoding="utf-8")
        yield from (line for line in packed.splitlines() if line.endswith(f" {branch}"))


COMMIT: Final = find_commit(Path(__file__).parents[1])
"""Read at import, because a checkout may move on while a node runs."""
