"""The rules by which a schema is read. A schema keeps those of the cluster version under which it was set."""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

V10_HEADER: Final = b"10:"
"""Precedes the stored text of a schema of version 10. Those of version 9 are plain JSON, which cannot begin so."""


class Dialect(Enum):
    """Decides which schemas are valid, and what their patterns match."""

    V9_ENTRY = auto()
    """For the verdict on a SCHEMA.SET of version 9."""
    V9 = auto()
    """For a schema that version 9 has accepted, on whichever Python."""
    V10 = auto()


def split_stored(stored: bytes) -> tuple[bytes, Dialect]:
    """Return the text and the dialect of a schema in the table of hooks."""
    return stored.removeprefix(V10_HEADER), Dialect.V10 if stored.startswith(V10_HEADER) else Dialect.V9
