"""The dependency graph of transactions, in space that is linear in the history.

A transaction's node is its position in the history. Where each of many transactions precedes each of many others, the
edges go through a *dummy node*, which has a negative number. The edge into it has the kind of the dependency, and the
edges out of it have the kind ``""``.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from chaos.history import Operation


class Edge(NamedTuple):
    """States that ``source`` precedes ``target``."""

    source: int
    target: int
    kind: str
    key: Any = None
    """The list that shows the dependency."""
    earlier: Any = None
    """The element that the source appended."""
    later: Any = None
    """The element that the target appended."""
    unread: bool = False
    """For ``ww``, whether no read contains ``later``, so that only its absence shows the order."""


class Graph:
    """Collects edges."""

    def __init__(self) -> None:
        self.edges: list[Edge] = []
        self._dummy = 0

    def add(self, edge: Edge) -> None:
        """Add an edge, unless it leads from a transaction to itself."""
        if edge.source != edge.target:
            self.edges.append(edge)

    def new_dummy(self) -> int:
        """Return the number of a new dummy node."""
        self._dummy -= 1
        return self._dummy

    def add_realtime_order(self, history: Sequence[Operation], committed: Collection[int]) -> None:
        """Add a path from each committed transaction to all that began after it completed, along a chain of dummy
        nodes that stand for points in time.
        """
        running = sorted(committed, key=lambda number: history[number].completed, reverse=True)
        now: int | None = None
        for number in sorted(committed, key=lambda number: history[number].invoked):
            invoked = history[number].invoked
            if running and history[running[-1]].completed < invoked:
                before, now = now, self.new_dummy()
                if before is not None:
                    self.add(Edge(before, now, ""))
                while running and history[running[-1]].completed < invoked:
                    self.add(Edge(running.pop(), now, "realtime"))
            if now is not None:
                self.add(Edge(now, number, ""))
