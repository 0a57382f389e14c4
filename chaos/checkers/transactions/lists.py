"""Infers the order of each list's elements from its reads, and from that the dependencies between transactions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Hashable, Iterator, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

from chaos.checkers.linearizability import UndecidedError, Violation
from chaos.checkers.signatures import excerpt, frozen
from chaos.checkers.transactions.graph import Edge, Graph
from chaos.history import Operation


class _Read(NamedTuple):
    """A read of one list by an acknowledged transaction."""

    reader: int
    elements: list[Any]
    own: int
    """The number of elements that the reader had appended to this list before."""


class AppendList:
    """The appends and reads of one list. Transactions are identified by their position in the history."""

    def __init__(self, group: str, key: Any, history: Sequence[Operation]) -> None:
        self._group, self._key, self._history = group, key, history
        self.reads: list[_Read] = []
        self.observed_writers: set[int] = set()
        """The transactions that did not fail, and of which some read contains an element."""
        self._appended: dict[int, list[Any]] = {}
        self._writers: dict[Any, int] = {}
        self._lost: set[Any] = set()
        self._order: list[Any] | None = None
        """The longest read, or None if the reads do not show one possible order."""
        self._versions: list[tuple[int, int, Any]] = []
        """For each regular read: the reader, how many elements of other transactions it saw, and the last of them."""

    def append(self, writer: int, element: Any) -> None:
        """Record an append. Raise UndecidedError if a read of the element could stem from two appends."""
        self._appended.setdefault(writer, []).append(element)
        other = self._writers.get(element)
        if other is None or self._failed(other):
            self._writers[element] = writer
        elif not self._failed(writer):
            raise UndecidedError(f"{excerpt(element)} is appended to {self._name} twice; elements must be unique")

    def read(self, reader: int, elements: list[Any]) -> None:
        """Record a read."""
        self.reads.append(_Read(reader, elements, len(self._appended.get(reader, ()))))

    # ------------------------------------------------------------ anomalies
    def lost_appends(self, last_write: float) -> Iterator[Violation]:
        """Yield each append that was acknowledged before the last read began, and that no read contains from then on.

        If an earlier read contains it, the last read may only be stale. It then counts only if it is a final read, which
        began after ``last_write``, the completion of the last acknowledged write to any list.
        """
        if not self.reads:
            return
        history = self._history
        last = max((read.reader for read in self.reads), key=lambda reader: history[reader].invoked)
        since = history[last].invoked
        reads = [read for read in self.reads if since <= last_write or history[read.reader].completed >= since]
        present = set().union(*(read.elements for read in reads))
        for element, writer in self._writers.items():
            if element not in present and history[writer].outcome == "ok" and history[writer].completed < since:
                self._lost.add(element)
                reason = (
                    f"the append of {excerpt(element)} to {self._name} was acknowledged, but the last read lacks it"
                )
                yield self._violation("lost-append", reason, [element], writer, last)

    def lost_updates(self) -> Iterator[Violation]:
        """Yield the first two transactions that both appended to the list after reading the same version of it."""
        updaters: dict[tuple[Any, ...], int] = {}
        for reader, elements, own in self.reads:
            if not own and reader in self._appended:
                other = updaters.setdefault((len(elements), *elements[-1:]), reader)
                if other != reader:
                    reason = f"two transactions read the same version of {self._name}, and both then appended to it"
                    updates = [*self._appended[other], *self._appended[reader]]
                    yield self._violation("lost-update", reason, updates, other, reader)
                    return

    def inspect_reads(self) -> Iterator[Violation]:
        """Infer the order of the elements, and yield the first example of each anomaly that a read shows by itself or
        together with one other transaction.
        """
        longest = max(self.reads, key=lambda read: len(read.elements), default=_Read(0, [], 0))
        self._order = longest.elements
        named = set()
        for violation in self._anomalies(longest):
            if violation.anomaly not in named:
                named.add(violation.anomaly)
                yield violation

    def _anomalies(self, longest: _Read) -> Iterator[Violation]:
        forks = [read for read in self.reads if read.elements != longest.elements[: len(read.elements)]]
        found = [self._fork(forks[0], longest)] if forks else []
        seen: set[Any] = set()
        for read in (longest, *forks):
            found += self._inspect_elements(read, seen)
        if not found:
            found += self._inspect_order_of_own_appends(longest)
        if found:
            self._order = None
        yield from found
        for read in self.reads:
            yield from self._inspect_version(read)

    def _fork(self, read: _Read, longest: _Read) -> Violation:
        pairs = enumerate(zip(read.elements, longest.elements, strict=False))
        index, one, other = next((index, one, other) for index, (one, other) in pairs if one != other)
        reason = f"one read of {self._name} has {excerpt(one)} at index {index}, and another has {excerpt(other)}"
        return self._violation("incompatible-order", reason, [one, other], read.reader, longest.reader)

    def _inspect_elements(self, read: _Read, seen: set[Any]) -> Iterator[Violation]:
        """Find the writer of each element that is not in ``seen``, and add it there."""
        if len(set(read.elements)) < len(read.elements):
            element, times = Counter(read.elements).most_common(1)[0]
            reason = f"a read of {self._name} contains {excerpt(element)} {times} times"
            writers = [self._writers[element]] if element in self._writers else []
            yield self._violation("duplicate-elements", reason, [element], *writers, read.reader)
        for element in [] if seen.issuperset(read.elements) else read.elements:
            if element in seen:
                continue
            seen.add(element)
            writer = self._writers.get(element)
            if writer is not None and not self._failed(writer):
                self.observed_writers.add(writer)
                continue
            contains = f"a read of {self._name} contains {excerpt(element)}"
            if writer is None:
                yield self._violation(
                    "garbage-read", f"{contains}, which no transaction appended", [element], read.reader
                )
            else:
                yield self._violation(
                    "G1a", f"{contains}, although its transaction failed", [element], writer, read.reader
                )

    def _inspect_order_of_own_appends(self, read: _Read) -> Iterator[Violation]:
        """Check that each writer's elements appear in the order in which it appended them, without gaps."""
        counts: dict[int, int] = {}
        for element in read.elements:
            writer = self._writers[element]
            count = counts.get(writer, 0)
            counts[writer] = count + 1
            if (expected := self._appended[writer][count]) != element:
                reason = (
                    f"a transaction appended {excerpt(expected)} and then {excerpt(element)} to {self._name}, "
                    "but a read has the second without the first before it"
                )
                yield self._violation("incompatible-order", reason, [expected, element], writer, read.reader)
                return

    def _inspect_version(self, read: _Read) -> Iterator[Violation]:
        """Check that a read is a finished version of other transactions, followed by the reader's own appends."""
        reader, elements, own = read
        appended, length = self._appended.get(reader, []), len(elements) - own
        if length < 0 or elements[length:] != appended[:own]:
            reason = (
                f"a read of {self._name} does not end with the transaction's own appends, {excerpt(appended[:own])}"
            )
            yield self._violation("internal", reason, appended[:own], reader)
            return
        if len(appended) > own and (early := set(appended[own:]).intersection(elements)):
            reason = f"a transaction read {excerpt(min(early, key=repr))} in {self._name} before it appended it"
            yield self._violation("future-read", reason, sorted(early, key=repr), reader)
            return
        last = elements[length - 1] if length else None
        writer = self._writers.get(last, reader)
        if writer != reader and self._appended[writer][-1] != last:
            reason = (
                f"a read of {self._name} saw {excerpt(last)} without {excerpt(self._appended[writer][-1])}, "
                "which the same transaction appended later"
            )
            yield self._violation("G1b", reason, [last, self._appended[writer][-1]], writer, reader)
            return
        self._versions.append((reader, length, last))

    # ------------------------------------------------------------ dependencies
    def add_dependencies(self, graph: Graph, committed: Collection[int]) -> None:
        """Add the edges that this list proves. :meth:`inspect_reads` must have run."""
        key, order, writers = self._key, self._order, self._writers
        for reader, _, last in self._versions:
            if writers.get(last) in committed:
                graph.add(Edge(writers[last], reader, "wr", key, last))
        if order is None:
            return
        for earlier, later in pairwise(order):
            graph.add(Edge(writers[earlier], writers[later], "ww", key, earlier, later))
        for reader, length, _ in self._versions:
            if length < len(order):
                graph.add(Edge(reader, writers[order[length]], "rw", key, None, order[length]))
        self._add_unread_appends(graph, order, committed)

    def _add_unread_appends(self, graph: Graph, order: list[Any], committed: Collection[int]) -> None:
        """Order the committed appends that no read contains: they follow the longest read, and all its readers."""
        key, read = self._key, set(order)
        unread = {
            writer: element
            for element, writer in reversed(self._writers.items())
            if element not in read and writer in committed
        }
        if not unread:
            return
        dummy = graph.new_dummy()
        readers = dict.fromkeys(reader for reader, length, _ in self._versions if length == len(order))
        # Through the dummy node, a reader that also appends would precede itself. A second one is a lost update.
        updater = next((reader for reader in readers if reader in unread), None)
        for reader in readers:
            if reader not in unread:
                graph.add(Edge(reader, dummy, "rw", key))
        for writer, element in unread.items():
            graph.add(Edge(dummy, writer, "", key, None, element))
            if order and element not in self._lost:  # a lost append has no place in the order, and would look like G0
                graph.add(Edge(self._writers[order[-1]], writer, "ww", key, order[-1], element, unread=True))
            if updater is not None:
                graph.add(Edge(updater, writer, "rw", key, None, element))

    @property
    def _name(self) -> str:
        return f"key {excerpt(self._key)}"

    def _failed(self, transaction: int) -> bool:
        return self._history[transaction].outcome == "fail"

    def _violation(self, anomaly: str, reason: str, elements: Sequence[Any], *transactions: int) -> Violation:
        witnesses = tuple(self._history[number] for number in dict.fromkeys(transactions))
        return Violation(self._group, reason, witnesses, anomaly, elements=tuple((self._key, one) for one in elements))


def lists_of(group: str, history: Sequence[Operation]) -> list[AppendList]:
    """Sort the micro-operations of a history by list. Raise UndecidedError if they cannot be attributed."""
    lists: dict[Hashable, AppendList] = {}
    for number, operation in enumerate(history):
        acknowledged = operation.outcome == "ok"
        if acknowledged and operation.argument and _requests(operation.argument) != _requests(operation.result):
            raise UndecidedError(f"a reply does not match its transaction: {operation}")
        for function, key, value in operation.result if acknowledged else operation.argument or ():
            name = frozen(key)
            if name not in lists:
                lists[name] = AppendList(group, key, history)
            if function == "append":
                lists[name].append(number, value)
            elif acknowledged:
                lists[name].read(number, value if type(value) is list else list(value or ()))
    return list(lists.values())


def _requests(transaction: Sequence[Sequence[Any]]) -> list[tuple[Any, ...]]:
    return [(function, key, value if function == "append" else None) for function, key, value in transaction]
