"""What the checkers share: comparing the replicas, and finding the writes that no other write can have replaced."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from chaos.checker import Violation
from chaos.history import NEVER, Operation


def divergence(key: str, reads: Sequence[Operation]) -> Iterator[Violation]:
    """Yield a violation if the final reads differ."""
    for one in reads:
        if one.result != reads[0].result:
            yield Violation(key, "replicas differ after healing", (reads[0], one))
            return


def unwritten(
    key: str, shown: Iterable[tuple[Operation, Hashable]], written: Iterable[tuple[Operation, Hashable]]
) -> Iterator[Violation]:
    """Yield the first reply that shows a value before any write of it began. A stale replica cannot do that either."""
    since: dict[Hashable, float] = {}
    for one, value in written:
        since[value] = min(one.invoked, since.get(value, NEVER))
    for one, value in shown:
        if since.get(value, NEVER) > one.completed:
            yield Violation(key, f"a reply shows {value!r}, which was never written before", (one,))
            return


class Write(NamedTuple):
    """A write to a multi-value register (a field, a deadline) that was acknowledged or may have happened."""

    operation: Operation
    value: Any
    """None for a deletion."""
    previous: Hashable
    """The value that its node showed just before; None if there was none, or if the outcome is unknown."""


class Register:
    """The writes to one register. Only values that were written once identify their write."""

    def __init__(self, writes: Sequence[Write]) -> None:
        self.writes = writes
        counts = Counter(one.value for one in writes)
        self._unique = {one.value: one for one in writes if one.value is not None and counts[one.value] == 1}
        self.replaced = {one.previous: one.operation for one in writes if one.previous in self._unique}
        """Values that are certainly gone, and the operations that replaced them."""

    def survivors(self, hides: Callable[[Any, Any], bool]) -> Iterator[Write]:
        """Yield the acknowledged writes that nothing can have replaced.

        ``hides(shown, value)`` says whether a node that shows one value may also hold the other, concurrent one.
        """
        for one in self.writes:
            if one.operation.outcome != "ok" or one.value is None or one.value in self.replaced:
                continue
            older = self._ancestors(one)
            if not any(
                other is not one
                and other.operation.completed >= one.operation.invoked
                and (
                    other.operation.outcome == "info"
                    or (other.previous is not None and other.previous not in older and hides(other.previous, one.value))
                )
                for other in self.writes
            ):
                yield one

    def _ancestors(self, write: Write) -> set[Hashable]:
        """Return the values that ``write`` replaced, transitively. A node that shows one has not received it."""
        found: set[Hashable] = set()
        while write.previous in self._unique and write.previous not in found:
            found.add(write.previous)
            write = self._unique[write.previous]
        return found
