"""Measures how near to each other the clauses of a query match in a document, for phrases, slop and scores.

As in Redis, the positions of words run on from one text field to the next, and stop words have none.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import accumulate, chain, compress, pairwise
from typing import Final

from raftkv.commands.search.match_tree import Kind, Node
from raftkv.commands.search.number_sets import locate
from raftkv.indexes.fields.terms import GAP, TextIndex
from raftkv.indexes.numbering import Numbers
from raftkv.indexes.search_index import SearchIndex
from raftkv.work import WorkBudget

_GAP_POSITIONS: Final = 99
"""The unused positions between the texts of a JSON array."""
_WORDS_PER_STEP: Final = 24


def _positions(
    keys: Sequence[bytes], fields: Sequence[TextIndex], nodes: Sequence[Node], work: WorkBudget
) -> Iterator[list[list[int]]]:
    """Return for each document the positions of each node."""
    owners: dict[bytes, list[int]] = {}
    for at, node in enumerate(nodes):
        work.spend(len(node.words) // 4)
        for word in node.words:
            owners.setdefault(word, []).append(at)
    is_wanted, is_json = owners.__contains__, fields[0].field.path is not None
    for key in keys:
        words = fields[0].terms_of(key) if len(fields) == 1 else [*chain(*[field.terms_of(key) for field in fields])]
        places = [*compress(range(len(words)), map(is_wanted, words))]
        work.spend(len(fields) + len(nodes) + len(words) // _WORDS_PER_STEP + len(places) * len(nodes) // 4)
        positions: Sequence[int] = range(len(words))
        if is_json and GAP in words:
            positions = [*accumulate([_GAP_POSITIONS if word == GAP else 1 for word in words])]
        found: list[list[int]] = [[] for _ in nodes]
        for place in places:
            for at in owners[words[place]]:
                found[at].append(positions[place])
        yield found


def _is_in_order(lists: list[list[int]], slop: float, step: int) -> bool:
    """Return whether one position of each list can be chosen so that each is at least ``step`` after the last."""
    first, *rest = lists
    for start in first:
        position, between = start, 0
        for positions in rest:
            at = bisect_left(positions, position + step)
            if at == len(positions):
                return False
            position, between = positions[at], between + positions[at] - position - 1
            if between > slop:
                break
        else:
            return True
    return False


def _is_near(lists: list[list[int]], slop: float) -> bool:
    """Return whether a stretch of the text has a position of each list, and at most ``slop`` other words."""
    window, span = [positions[0] for positions in lists], slop + len(lists) - 1
    while True:
        low, high = min(window), max(window)
        if 0 < high - low <= span:
            return True
        # All lists that are too far behind move at once, because a query can repeat a word thousands of times.
        start = low + 1 if low == high else high - span
        for at in [0] if low == high else [at for at, position in enumerate(window) if position < start]:
            if lists[at][-1] < start:
                return False
            window[at] = lists[at][bisect_left(lists[at], start)]


def within_slop(
    index: SearchIndex, fields: Sequence[TextIndex], node: Node, slop: int | None, work: WorkBudget, *, in_order: bool
) -> Numbers:
    """Return the matches of an intersection that have at most ``slop`` words between its children in ``fields``."""
    children = [child for child in node.children if child.words]
    if len(children) < 2:
        return node.numbers
    limit = math.inf if slop is None else slop
    step = int(index.schema.format == 1)  # Redis lets one word stand for its own repetition
    kept = []
    for at, found in enumerate(_positions(index.numbering.keys_of(node.numbers), fields, children, work)):
        lists = [*filter(None, found)]
        if len(lists) < 2 or (_is_in_order(lists, limit, step) if in_order else _is_near(lists, limit)):
            kept.append(at)
    return node.numbers[kept]


def _least_distance(ones: list[int], others: list[int]) -> int:
    least, one, other = abs(ones[0] - others[0]), 0, 0
    while least > 1 and one < len(ones) and other < len(others):
        least = min(least, abs(ones[one] - others[other]))
        one, other = (one + 1, other) if ones[one] < others[other] else (one, other + 1)
    return least


def spreads(index: SearchIndex, root: Node, numbers: Numbers, work: WorkBudget) -> list[int] | int:
    """Return for each document, or for all, how far apart the clauses are. TFIDF and BM25 divide by it."""
    while root.kind is Kind.ANY and len(root.children) == 1:
        root = root.children[0]
    if len(root.children) < 2:
        return 1
    work.spend(len(numbers) * len(root.children) // 4)
    matched = [
        range(len(numbers)) if root.kind is Kind.ALL else set(locate(numbers, child.numbers, work).tolist())
        for child in root.children
    ]
    positioned = [at for at, child in enumerate(root.children) if child.words]
    if len(positioned) < 2:
        return [max(1, sum([row in rows for rows in matched]) - 1) for row in range(len(numbers))]
    results, nodes = [], [root.children[at] for at in positioned]
    for row, found in enumerate(_positions(index.numbering.keys_of(numbers), index.texts, nodes, work)):
        lists = [positions for at, positions in zip(positioned, found, strict=True) if positions and row in matched[at]]
        squares = sum([_least_distance(*pair) ** 2 for pair in pairwise(lists)])
        results.append(math.isqrt(squares) or max(1, sum([row in rows for rows in matched]) - 1))
    return results
