"""The similarity search of VSIM. Importing this module loads NumPy.

An exact search compares the query with every element and breaks ties by name, so all replicas agree on its result. An
approximate search takes its candidates from the set's graph, and then scores them in the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final, TypeAlias

import numpy as np

from raftkv.vectors import indexing, records
from raftkv.vectors.filters import Filter
from raftkv.vectors.vector_set import VectorSet

Match: TypeAlias = tuple[float, bytes]
"""The cosine distance and the name of an element."""

_WIDENING: Final = 8
"""The factor by which a search increases its candidates if too few of them match."""
_PENDING_SHARE_MAX: Final = 0.5
_GRAPH_SHARE_MAX: Final = 0.02
"""Beyond this share of a set, finding candidates in the graph is not much faster than an exact search."""


@dataclass(slots=True)
class Query:
    """The arguments of a search."""

    record: bytes
    count: int = 10
    distance_max: float = 2.0
    effort: int = 50
    """The number of candidates to take from the graph. Redis's default of 100 takes half as long again, for about the
    same recall in the benchmark.
    """
    condition: Filter | None = None
    tested_max: int | None = None
    """The number of nearest elements to test with the filter, or None for as many as it takes."""
    before_scan: Callable[[], None] = lambda: None
    """Called before all elements are compared."""
    ranked: int = 0
    """An output: the number of elements that the search has sorted."""


def exact(vectors: VectorSet, query: Query) -> list[Match]:
    """Return the nearest matching elements, nearest first."""
    query.before_scan()
    distances = records.distances(vectors.layout, query.record, list(vectors.records.values()))
    return _select(vectors, query, list(vectors.records), distances, query.distance_max)[0]


def approximate(vectors: VectorSet, query: Query) -> list[Match]:
    """Like :func:`exact`, but use this node's graph where that is faster. The result may miss some elements."""
    graph = indexing.usable_graph(vectors, _PENDING_SHARE_MAX)
    if graph is None:
        return exact(vectors, query)
    row, effort = vectors.graph_rows([query.record])[0], max(query.effort, query.count)
    while effort <= _GRAPH_SHARE_MAX * max(len(vectors), indexing.ELEMENTS_MIN):
        # The graph's distances differ slightly from ours, so its order is not final.
        wanted = 2 * query.count if query.condition is None else effort
        if found := graph.nearest(row, effort, wanted, vectors.records):
            candidates = found | graph.pending
            distances = records.distances(vectors.layout, query.record, list(candidates.values()))
            # A pending element beyond the graph's last candidate may be further away than others in the graph.
            horizon = float(distances[: len(found)].max())
            matches, is_cut = _select(vectors, query, list(candidates), distances, min(horizon, query.distance_max))
            if is_cut or horizon > query.distance_max:
                return matches
        effort *= _WIDENING
    return exact(vectors, query)


def _select(
    vectors: VectorSet, query: Query, names: list[bytes], distances: records.Floats, distance_max: float
) -> tuple[list[Match], bool]:
    """Return the nearest candidates that match, and whether the query's limits ended the search for more."""
    ranking = _nearest_first(query, names, distances, distance_max)
    if query.condition is None:
        matches = list(islice(ranking, query.count))
        return matches, len(matches) == query.count
    matches = []
    for tested, match in enumerate(ranking, 1):
        if query.condition.accepts(vectors.attributes.get(match[1], b"")):
            matches.append(match)
        if len(matches) == query.count or tested == query.tested_max:
            return matches, True
    return matches, False


def _nearest_first(query: Query, names: list[bytes], distances: records.Floats, distance_max: float) -> Iterator[Match]:
    """Yield the candidates in order. They are sorted in growing batches, because most searches need only a few."""
    count, low = query.count, -1.0
    wide = distances.astype(np.float64)  # compared with float32, the bounds would be rounded
    while low < distance_max:
        high = min(float(np.partition(wide, count)[count]), distance_max) if count < len(names) else distance_max
        (rows,) = ((wide > low) & (wide <= high)).nonzero()
        query.ranked += len(rows)
        yield from sorted(zip(wide[rows].tolist(), [names[row] for row in rows.tolist()], strict=True))
        count, low = count * _WIDENING, high
