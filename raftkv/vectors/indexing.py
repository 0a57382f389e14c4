"""Decides which vectors get a search graph (:mod:`raftkv.vectors.graph`), and when it is replaced.

A node builds a graph for a large vector set, or for a large field of a search index, once a client has searched it
there. The graph belongs to the vectors, so it follows a renamed key and is freed with a deleted one.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Final, Protocol
from weakref import WeakSet

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from raftkv.vectors.graph import Graph
    from raftkv.vectors.layout import Space

ELEMENTS_MIN: Final = 10_000
LINKS_MAX: Final = 64
"""The graph's limit on the option M. More links would make a single insertion delay searches noticeably."""
_ENTRIES_PER_ELEMENT_MAX: Final = 1.5
"""A graph is replaced once removals and overwrites have left it this many entries per element."""
_ENTRY_BYTES: Final = 96
"""The size of a graph entry without its components and links."""


class Vectors(Protocol):
    """What can have a graph. It notes each change of ``records`` in the pending elements of its graphs."""

    graphs: list[Graph]
    records: dict[Any, Any]
    """An object for each element's vector, by name. It is replaced whenever the vector changes."""

    @property
    def space(self) -> Space:
        """How the graph compares the vectors."""

    def __len__(self) -> int: ...

    def graph_rows(self, records: Sequence[Any]) -> NDArray[Any]:
        """Return a new matrix with the vectors of current records, as :attr:`space` describes them."""


searched: Final[WeakSet[Vectors]] = WeakSet()
"""The large sets and fields that clients of this process have searched."""


@cache
def is_available() -> bool:
    """Return whether usearch is installed, without importing it."""
    return find_spec("usearch") is not None


def reserved_bytes(vectors: Vectors) -> int:
    """Estimate the size of a graph. It counts before it is built, because any search can start the build."""
    if len(vectors) < ELEMENTS_MIN or not is_available():
        return 0
    space = vectors.space
    return len(vectors) * (_ENTRY_BYTES + space.row_bytes + 8 * min(space.links, LINKS_MAX))


def usable_graph(vectors: Vectors, pending_share_max: float) -> Graph | None:
    """Return the graph, unless too many elements are pending. Large vectors that have none will get one."""
    if vectors.graphs and len(vectors.graphs[0].pending) <= pending_share_max * len(vectors):
        return vectors.graphs[0]
    if len(vectors) >= ELEMENTS_MIN:
        searched.add(vectors)
    return None


def next_graph(vectors: Vectors) -> Graph | None:
    """Create, replace or drop the graphs of searched vectors as needed. Return one that has pending elements, if any."""
    from raftkv.vectors.graph import BATCH_ELEMENTS, Graph

    graphs = vectors.graphs
    if len(vectors) < ELEMENTS_MIN // 2:
        graphs.clear()
        searched.discard(vectors)
        return None
    if len(graphs) == 2 and len(graphs[1].pending) <= max(len(graphs[0].pending), BATCH_ELEMENTS):
        del graphs[0]
    if not graphs or (len(graphs) == 1 and len(graphs[0]) > _ENTRIES_PER_ELEMENT_MAX * len(vectors)):
        graphs.append(Graph(vectors.space._replace(links=min(vectors.space.links, LINKS_MAX)), vectors.records))
    return graphs[-1] if graphs[-1].pending else None
