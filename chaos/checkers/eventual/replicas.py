"""Shared helpers of the eventual checkers: comparing replicas, and finding writes that cannot have been overwritten."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from chaos.checkers.linearizability import Violation
from chaos.history import NEVER, Operation


def divergence(key: str, reads: Sequence[Operation]) -> Iterator[Violation]:
    """Yield a violation if the final reads differ."""
    for operation in reads:
        if operation.result != reads[0].result:
            yield Violation(key, "replicas differ after healing", (reads[0], operation))
            return


def unwritten(
    key: str, shown: Iterable[tuple[Operation, Hashable]], written: Iterable[tuple[Operation, Hashable]]
) -> Iterator[Violation]:
    """Yield a violation for the first reply that returned a value before any client had begun to write that value.

    Even a stale replica cannot return such a value. ``shown`` holds (operation, value returned) pairs, and ``written``
    holds (operation, value written) pairs.
    """
    since: dict[Hashable, float] = {}
    for operation, value in written:
        since[value] = min(operation.invoked, since.get(value, NEVER))
    for operation, value in shown:
        if since.get(value, NEVER) > operation.completed:
            yield Violation(key, f"a reply contains {value!r}, which no client had written", (operation,))
            return


class Write(NamedTuple):
    """An acknowledged or indeterminate write to a multi-value register, such as a hash field or an expiry time."""

    operation: Operation
    value: Any
    """The value written, or None for a deletion."""
    previous: Hashable
    """The value visible on the node just before the write. None if there was none or the outcome is unknown."""


class Register:
    """The recorded writes to one multi-value register, such as a hash field.

    A value that a client read can be traced to a particular write only if no other write had the same value.
    """

    def __init__(self, writes: Sequence[Write]) -> None:
        self.writes = writes
        counts = Counter(write.value for write in writes)
        self._unique = {write.value: write for write in writes if write.value is not None and counts[write.value] == 1}
        self.replaced = {write.previous: write.operation for write in writes if write.previous in self._unique}
        """The values that were definitely overwritten, each with the operation that overwrote it."""

    def survivors(self, hides: Callable[[Any, Any], bool]) -> Iterator[Write]:
        """Yield the acknowledged writes that no other write can have overwritten.

        A replica may hold several concurrent values but returns only one. A write that reported overwriting ``shown``
        may therefore have overwritten other values too. ``hides(shown, value)`` tells whether a replica that returned
        ``shown`` might also have held ``value``.
        """
        for write in self.writes:
            if write.operation.outcome != "ok" or write.value is None or write.value in self.replaced:
                continue
            older = self._ancestors(write)
            if not any(
                other is not write
                and other.operation.completed >= write.operation.invoked
                and (
                    other.operation.outcome == "info"
                    or (
                        other.previous is not None
                        and other.previous not in older
                        and hides(other.previous, write.value)
                    )
                )
                for other in self.writes
            ):
                yield write

    def _ancestors(self, write: Write) -> set[Hashable]:
        """Return the values that ``write`` overwrote, directly or through earlier writes. A node that still returns one
        of these values has not received ``write``.
        """
        found: set[Hashable] = set()
        while write.previous in self._unique and write.previous not in found:
            found.add(write.previous)
            write = self._unique[write.previous]
        return found
