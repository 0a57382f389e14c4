"""Checks list-append transactions for strict serializability and weaker levels.

The method is that of Elle (Kingsbury and Alvaro, VLDB 2020). Every appended element is unique, so a read of a list shows
which transactions wrote it, and in which order. That gives Adya's dependencies between transactions:

- ``ww``: the second appended to a list after the first.
- ``wr``: the second read what the first had appended.
- ``rw``: the second appended something that the first's read lacks.
- ``realtime``: the first completed before the second began.

:mod:`.lists` infers the first three, and finds the anomalies that need no graph. :mod:`.cycles` finds the cycles that the
level prohibits. The history is strictly serializable if, and only if, neither finds anything: any topological order of
the graph then explains every read. tests/unit/chaos/test_transactions_oracle.py compares this with a brute-force search.

A failed transaction must have no effect. An indeterminate one counts as committed if any read contains one of its
elements, and otherwise as aborted, which contradicts no read. Its own reads are unknown, and it never completes.

Caveat: the order among appends that no read contains is unknown. That does not matter for serializability, but it can
hide a violation of snapshot isolation.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from chaos.checkers.linearizability import Dependency, UndecidedError, Violation
from chaos.checkers.signatures import excerpt
from chaos.checkers.transactions.cycles import find_cycles, in_time, name_of
from chaos.checkers.transactions.graph import Edge, Graph
from chaos.checkers.transactions.levels import DEFAULT_LEVEL, LEVELS
from chaos.checkers.transactions.lists import lists_of
from chaos.history import NEVER, Operation

__all__ = ["DEFAULT_LEVEL", "LEVELS", "check_transactions"]

_BECAUSE: Final = {
    "ww": "{second} appended {later} to key {key} after {first} had appended {earlier}",
    "wr": "{second} read {first}'s append of {earlier} to key {key}",
    "rw": "{first} read key {key} without {second}'s append of {later}",
    "realtime": "{first} completed before {second} began",
}
_BECAUSE_UNREAD: Final = "a read of key {key} has {first}'s append of {earlier}, but lacks {second}'s append of {later}"


def check_transactions(
    key: str, history: Sequence[Operation], level: str = DEFAULT_LEVEL, until: float = NEVER
) -> Iterator[Violation]:
    """Yield the anomalies that ``level`` prohibits among the transactions on the group of lists named ``key``.

    Raises UndecidedError if an element is appended twice, if nothing was read, or when ``time.monotonic()`` passes
    ``until``.
    """
    rules, lists = LEVELS[level], lists_of(key, history)
    last_write = max((one.completed for one in history if one.outcome == "ok" and one.action == "txn"), default=0.0)
    for one in in_time(lists, until):
        if rules.realtime:
            yield from one.lost_appends(last_write)
        if "G-single" in rules.cycles:
            yield from one.lost_updates()
        yield from one.inspect_reads()
    committed = {number for number, operation in enumerate(history) if operation.outcome == "ok"}
    if committed and not any(one.reads for one in lists):
        raise UndecidedError("no read was acknowledged, so there is nothing to check")
    committed.update(*(one.observed_writers for one in lists))
    graph = Graph()
    for one in in_time(lists, until):
        one.add_dependencies(graph, committed)
    if rules.realtime:
        graph.add_realtime_order(history, committed)
    for cycle in find_cycles(graph.edges, rules, until):
        yield _violation(key, history, cycle)


def _violation(key: str, history: Sequence[Operation], cycle: list[Edge]) -> Violation:
    start = min(range(len(cycle)), key=lambda place: cycle[place].source)
    cycle = cycle[start:] + cycle[:start]
    dependencies = []
    for place, edge in enumerate(cycle):
        first, second = f"T{place + 1}", f"T{(place + 1) % len(cycle) + 1}"
        name = "" if edge.kind == "realtime" else excerpt(edge.key)
        because = (_BECAUSE_UNREAD if edge.unread else _BECAUSE[edge.kind]).format(
            first=first, second=second, key=name, earlier=excerpt(edge.earlier), later=excerpt(edge.later)
        )
        explanation = f"{first} precedes {second}, because {because}."
        dependencies.append(Dependency(edge.kind, name, explanation, edge.earlier, edge.later))
    return Violation(
        key,
        f"{len(cycle)} transactions form a cycle, in which each must precede the next",
        tuple(history[edge.source] for edge in cycle),
        name_of(cycle),
        tuple(dependencies),
    )
