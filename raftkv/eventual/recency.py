"""Finds the latest writes of a large container without scanning it."""

from __future__ import annotations

from collections import deque
from typing import Final

from raftkv.eventual.timestamps import Timestamp, VersionVector, advance_vector, dominates

CHUNK: Final = 256
"""The number of writes that a :class:`WriteJournal` records between two copies of its version vector."""
ELEMENTS_PER_RECORD: Final = 8
"""A :class:`WriteJournal` remembers about one write per this many elements of its container."""


class WriteJournal:
    """A bounded list of the most recently written elements of a large container, used to find new writes without
    scanning the container.

    The list is divided into chunks. Each chunk is stored with a version vector that covers every write made before that
    chunk began.
    """

    __slots__ = ("bound", "chunks", "top")

    def __init__(self) -> None:
        self.bound: VersionVector = {}
        """A version vector that covers every write so far."""
        self.top: tuple[Timestamp, bytes] = (b"", b"")
        """The highest timestamp so far, and its element."""
        self.chunks: deque[tuple[VersionVector, list[bytes]]] = deque([({}, [])])

    def note(self, element: bytes, stamp: Timestamp, size: int) -> None:
        """Record a write to a container of ``size`` elements."""
        chunks = self.chunks
        if len(chunks[-1][1]) >= CHUNK:
            chunks.append((dict(self.bound), []))
            while len(chunks) > 2 + size // (CHUNK * ELEMENTS_PER_RECORD):
                chunks.popleft()
        chunks[-1][1].append(element)
        advance_vector(self.bound, stamp)
        if stamp >= self.top[0]:
            self.top = (stamp, element)

    def since(self, context: VersionVector) -> list[bytes] | None:
        """Return the elements that may have a write that the version vector ``context`` does not cover.

        Return None if the recorded writes do not reach back far enough to tell.
        """
        found: list[bytes] = []
        if dominates(context, self.bound):
            return found
        for checkpoint, elements in reversed(self.chunks):
            found += elements
            if dominates(context, checkpoint):
                return found
        return None
