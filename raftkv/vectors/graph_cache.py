"""Saves a search graph to a file, from which its build can start after a restart.

The file is that of usearch, followed by the name and a digest of each entry's vector. A restored entry counts only if its
element still has that vector; the other entries are stale, and the other elements stay pending. Vectors do not know their
key, so they recognize their file by a sample of its entries, which also survives a RENAME.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from msgspec import Raw, msgpack
from xxhash import xxh3_64_intdigest

from raftkv.util import cache_file
from raftkv.vectors.indexing import LINKS_MAX, Vectors
from raftkv.vectors.layout import Space
from raftkv.vectors.table import Name

if TYPE_CHECKING:
    from raftkv.vectors.graph import Graph

_Entries: TypeAlias = list[tuple[Name, int] | None]
"""The names and digests of entries, with None for a stale one."""
_SAMPLE_ENTRIES: Final = 64


def _library() -> str:
    import usearch

    return str(usearch.__version__)


def _digests(vectors: Vectors, records: Sequence[Any]) -> list[int | None]:
    """Return the digest of each current record, and None for each None."""
    present = [record for record in records if record is not None]
    rows = iter(vectors.graph_rows(present) if present else ())
    return [None if record is None else xxh3_64_intdigest(next(rows).tobytes()) for record in records]


def _entries(vectors: Vectors, graph: Graph, span: slice) -> _Entries:
    names, records = graph.entries(span, vectors.records)
    pairs = zip(names, _digests(vectors, records), strict=True)
    return [None if digest is None else (name, digest) for name, digest in pairs]


def _matches(vectors: Vectors, entries: _Entries) -> list[tuple[int, Name]]:
    """Return the positions and names of the entries whose elements are unchanged."""
    digests = _digests(vectors, [entry and vectors.records.get(entry[0]) for entry in entries])
    return [(at, entry[0]) for at, entry in enumerate(entries) if entry and entry[1] == digests[at]]


def save(path: Path, vectors: Vectors, graph: Graph) -> None:
    """Write a graph that is between batches. Nothing may change meanwhile, so a node calls this in a forked child."""
    sample = _entries(vectors, graph, slice(0, None, max(1, len(graph) // _SAMPLE_ENTRIES)))
    step = graph.batch_elements
    frames = (_entries(vectors, graph, slice(at, at + step)) for at in range(0, len(graph), step))
    cache_file.write(path, chain([(_library(), vectors.space, sample)], frames), graph.save)


class SavedGraph:
    """A loaded file that waits for its vectors."""

    def __init__(self, path: Path) -> None:
        """Usearch holds the GIL while it loads, so a node calls this before it serves. Raises ValueError and OSError."""
        from raftkv.vectors.graph import Graph

        self.path = path
        with path.open("rb") as file:
            reader = cache_file.Reader(file)
            for _ in reader.verify():
                pass
            library, self._space, self._sample = reader.read(tuple[str, Space, _Entries])
            if library != _library():
                raise ValueError(f"it was written by usearch {library}")
            self.graph = Graph(self._space._replace(links=min(self._space.links, LINKS_MAX)), {})
            self.graph.load(path)
            self._frames = [reader.read(Raw) for _ in range(0, len(self.graph), self.graph.batch_elements)]

    def likeness(self, vectors: Vectors) -> float:
        """Estimate the share of the entries that are still valid for ``vectors``."""
        return len(_matches(vectors, self._sample)) / len(self._sample) if self._space == vectors.space else 0.0

    def attach(self, vectors: Vectors) -> Iterator[None]:
        """Give the graph to vectors that have none. Searches and writes may run between the steps."""
        graph = self.graph
        graph.pending = vectors.records.copy()
        vectors.graphs.append(graph)
        for number, frame in enumerate(self._frames):
            start = number * graph.batch_elements
            for at, name in _matches(vectors, msgpack.decode(frame, type=_Entries)):
                graph.revive(start + at, name)
            yield
        graph.end_batch()
