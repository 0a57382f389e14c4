"""Finds and names the cycles of a dependency graph.

Every cycle lies in a strongly connected component. Each component is reported once, with a shortest cycle of the most
severe class that it contains. Its real-time edges are considered only if it has no prohibited cycle without them.

The components decide the verdict, in linear time. Finding the shortest cycle, or one with a single ``rw`` edge, takes a
breadth-first search from every transaction, so those searches stop after a number of steps that is proportional to the
component. A cycle in a large component may therefore be longer or milder than the best one. It is always named by its
own edges.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final, TypeAlias, TypeVar

from chaos.checkers.linearizability import OUT_OF_TIME, UndecidedError
from chaos.checkers.transactions.graph import Edge
from chaos.checkers.transactions.levels import Level
from chaos.history import NEVER

if TYPE_CHECKING:
    from rustworkx import PyDiGraph

Cycle: TypeAlias = list[Edge]
"""Edges between transactions, without dummy nodes. Each begins where the one before it ends."""
STEPS_PER_EDGE: Final = 10
STEPS_MIN: Final = 200_000
_Item = TypeVar("_Item")


def in_time(items: Iterable[_Item], until: float) -> Iterator[_Item]:
    """Yield ``items``, but raise UndecidedError once ``time.monotonic()`` has passed ``until``."""
    for item in items:
        if time.monotonic() > until:
            raise UndecidedError(OUT_OF_TIME)
        yield item


def find_cycles(edges: Sequence[Edge], level: Level, until: float = NEVER) -> Iterator[Cycle]:
    """Yield one cycle for each strongly connected component that has a cycle which ``level`` prohibits."""
    for component in in_time(_components(edges), until):
        parts = _components([edge for edge in component if edge.kind != "realtime"]) if level.realtime else [component]
        cycles = [cycle for part in in_time(parts, until) if (cycle := _most_severe(part, level))]
        if not cycles and level.realtime and (cycle := _most_severe(component, level)):
            cycles.append(cycle)
        yield from cycles


def name_of(cycle: Cycle) -> str:
    """Return Elle's name for a cycle."""
    kinds = [edge.kind for edge in cycle]
    if "rw" not in kinds:
        name = "G1c" if "wr" in kinds else "G0"
    elif kinds.count("rw") == 1:
        name = "G-single"
    else:
        name = "G2-item" if _has_adjacent_rw(cycle) else "G-nonadjacent"
    return f"{name}-realtime" if "realtime" in kinds else name


def _has_adjacent_rw(cycle: Cycle) -> bool:
    return any(edge.kind == cycle[place - 1].kind == "rw" for place, edge in enumerate(cycle))


def _most_severe(edges: Sequence[Edge], level: Level) -> Cycle | None:
    """Try the classes in order. Each search relies on the absence of the classes before it."""
    return next(filter(None, (_SEARCHES[name](edges) for name in level.cycles)), None)


# ---------------------------------------------------------------- one search for each class
def _g0(edges: Sequence[Edge]) -> Cycle | None:
    return _shortest([edge for edge in edges if edge.kind not in {"wr", "rw"}])


def _g1c(edges: Sequence[Edge]) -> Cycle | None:
    return _shortest([edge for edge in edges if edge.kind != "rw"])


def _g_single(edges: Sequence[Edge]) -> Cycle | None:
    """Follow one ``rw`` edge, and return by the other edges. Those are acyclic, so a search can skip every node that
    comes after its goal in their topological order.
    """
    import rustworkx

    others = [edge for edge in edges if edge.kind != "rw"]
    graph, nodes = _as_graph(others)
    ranks = {nodes[index]: rank for rank, some in enumerate(rustworkx.topological_generations(graph)) for index in some}
    return _search(_by_source(edge for edge in edges if edge.kind == "rw"), _by_source(others), len(edges), ranks)


def _g_nonadjacent(edges: Sequence[Edge]) -> Cycle | None:
    """Search a graph with two copies of each node. An ``rw`` edge leads to the odd copy, and none leaves it."""
    doubled = [
        edge._replace(source=2 * edge.source + odd, target=2 * edge.target + (edge.kind == "rw" if edge.kind else odd))
        for edge in edges
        for odd in ((0,) if edge.kind == "rw" else (0, 1))
    ]
    walk = _shortest(doubled)
    return walk and _without_loops([edge._replace(source=edge.source // 2, target=edge.target // 2) for edge in walk])


def _without_loops(walk: Cycle) -> Cycle:
    """Reduce a closed walk without adjacent ``rw`` edges to such a cycle. If a walk passes a transaction twice, at least
    one of its two loops has that property too.
    """
    path: Cycle = []
    places: dict[int, int] = {}
    for edge in walk:
        places[edge.source] = len(path)
        path.append(edge)
        if edge.target in places:
            loop = path[places[edge.target] :]
            if not _has_adjacent_rw(loop):
                return loop
            del path[places[edge.target] :]
            for dropped in loop:
                del places[dropped.source]
    raise AssertionError("the last loop has no adjacent rw edges")


def _shortest(edges: Sequence[Edge]) -> Cycle | None:
    """Return a cycle if there is any. Every node of a component is on one, so the first search succeeds."""
    inside = [edge for component in _components(edges) for edge in component]
    outgoing = _by_source(inside)
    return _search(outgoing, outgoing, len(inside))


_SEARCHES: Final = {
    "G0": _g0,
    "G1c": _g1c,
    "G-single": _g_single,
    "G-nonadjacent": _g_nonadjacent,
    "G2-item": _shortest,
}


# ---------------------------------------------------------------- graph algorithms
def _search(
    first: Mapping[int, list[Edge]],
    onward: Mapping[int, list[Edge]],
    size: int,
    ranks: Mapping[int, int] | None = None,
) -> Cycle | None:
    """Return the shortest cycle found that leaves a transaction by an edge of ``first``, and returns by edges of
    ``onward``. With ``ranks``, it passes only nodes that are ranked below that transaction.
    """
    best: Cycle | None = None
    steps = STEPS_MIN + STEPS_PER_EDGE * size
    for start in sorted(node for node in first if node >= 0):
        reached: dict[int, Edge] = {}
        pending, length = list(first[start]), 1
        while pending and start not in reached and (best is None or length < len(best)):
            following: list[Edge] = []
            for edge in pending:  # the edges of a dummy node join this round, because they add no transaction
                node = edge.target
                if node == start:
                    reached[node] = edge
                    break
                if node not in reached and (ranks is None or ranks.get(node, size) < ranks.get(start, 0)):
                    reached[node] = edge
                    (following if node >= 0 else pending).extend(onward.get(node, ()))
            steps -= len(pending) + len(following)
            pending, length = following, length + 1
        if start in reached:
            best = _trace(start, reached)
        if steps < 0 or (best and len(best) == 2):
            break
    return best


def _trace(start: int, reached: Mapping[int, Edge]) -> Cycle:
    """Follow the edges back from ``start`` to ``start``, and merge those that pass dummy nodes."""
    cycle: Cycle = []
    while not cycle or cycle[-1].source != start:
        edge = last = reached[cycle[-1].source if cycle else start]
        while edge.source < 0:
            edge = reached[edge.source]
        cycle.append(edge._replace(target=last.target, later=last.later))
    return cycle[::-1]


def _components(edges: Sequence[Edge]) -> list[list[Edge]]:
    """Return the edges within each strongly connected component that has any."""
    import rustworkx

    graph, nodes = _as_graph(edges)
    numbers = {
        nodes[index]: number
        for number, component in enumerate(rustworkx.strongly_connected_components(graph))
        if len(component) > 1
        for index in component
    }
    components = defaultdict(list)
    for edge in edges if numbers else ():
        if (number := numbers.get(edge.source)) is not None and number == numbers.get(edge.target):
            components[number].append(edge)
    return list(components.values())


def _as_graph(edges: Iterable[Edge]) -> tuple[PyDiGraph[None, None], list[int]]:
    """Return the library's graph of ``edges``, and the node for each of its indexes."""
    import rustworkx

    indexes: defaultdict[int, int] = defaultdict(lambda: len(indexes))
    graph: PyDiGraph[None, None] = rustworkx.PyDiGraph()
    graph.extend_from_edge_list([(indexes[edge.source], indexes[edge.target]) for edge in edges])
    return graph, list(indexes)


def _by_source(edges: Iterable[Edge]) -> dict[int, list[Edge]]:
    outgoing = defaultdict(list)
    for edge in edges:
        outgoing[edge.source].append(edge)
    return outgoing
