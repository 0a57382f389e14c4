"""Checks counters, sets and strings of eventual databases: the final reads must agree and be consistent with the
writes.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Any, Final

from chaos.checkers.counters import Increments
from chaos.checkers.linearizability import UndecidedError, Violation, has_duplicates
from chaos.checkers.signatures import frozen
from chaos.history import NEVER, Operation

_SUM_BITS_MAX: Final = 10_000_000


def final_reads(history: Sequence[Operation]) -> list[Operation]:
    """Return each client process's last read, considering only the reads that began after all writes.

    Raise UndecidedError if there is no such read. Also raise UndecidedError if one of the final reads failed, because
    the state of the queried node is then unknown.
    """
    writes = [operation for operation in history if operation.action != "read" and operation.outcome != "fail"]
    quiet = max(
        (operation.invoked if operation.completed == NEVER else operation.completed for operation in writes),
        default=-NEVER,
    )
    last = {
        operation.process: operation
        for operation in history
        if operation.action == "read" and operation.invoked >= quiet
    }
    if not last:
        raise UndecidedError("there is no final read after the last write")
    for operation in last.values():
        if operation.outcome != "ok":
            raise UndecidedError(f"the final read of process {operation.process} got no reply")
    return list(last.values())


def _divergence(key: str, reads: Sequence[Operation], content: Callable[[Any], object]) -> Iterator[Violation]:
    first = content(reads[0].result)
    for operation in reads:
        if content(operation.result) != first:
            yield Violation(key, "two nodes have different values after healing", (reads[0], operation))
            return


def _reads(history: Sequence[Operation]) -> Iterator[Operation]:
    return (operation for operation in history if operation.action == "read" and operation.outcome == "ok")


def _by_value(history: Sequence[Operation], action: str) -> dict[Hashable, list[Operation]]:
    """Return the acknowledged and indeterminate operations that have this ``action``, grouped by their argument."""
    found: defaultdict[Hashable, list[Operation]] = defaultdict(list)
    for operation in history:
        if operation.action == action and operation.outcome != "fail":
            found[frozen(operation.argument)].append(operation)
    return dict(found)


def _unwritten(
    key: str, read: Operation, values: Iterable[Any], writes: dict[Hashable, list[Operation]], verb: str
) -> Iterator[Violation]:
    for value in values:
        if not any(operation.invoked <= read.completed for operation in writes.get(frozen(value), ())):
            yield Violation(key, f"{value!r} is present, but no client {verb} it", (read,))


def check_counter(key: str, history: Sequence[Operation]) -> Iterator[Violation]:
    """Check a counter: its final value is the sum of all acknowledged increments and a subset of the indeterminate
    ones.
    """
    adds = [operation for operation in history if operation.action == "add"]
    last = final_reads(history)
    increments = Increments(history)
    for read in _reads(history):
        # An earlier read may be stale, but it cannot show what was never added.
        lower, upper = increments.bounds(-NEVER, read.completed)
        if not lower <= (read.result or 0) <= upper:
            yield Violation(
                key, f"the counter is {read.result}, which the increments invoked so far cannot explain", (read,)
            )
            break
    yield from _divergence(key, last, lambda result: result or 0)
    acknowledged = sum(operation.argument for operation in adds if operation.outcome == "ok")
    unknown = [operation.argument for operation in adds if operation.outcome == "info"]
    total = last[0].result or 0
    if not _is_subset_sum(total - acknowledged, unknown):
        reason = (
            f"the counter is {total}; acknowledged increments sum to {acknowledged}, and indeterminate ones to "
            f"{sum(unknown)}"
        )
        yield Violation(key, f"{reason} in {len(unknown)} increments", (last[0],))


def _is_subset_sum(target: int, amounts: Sequence[int]) -> bool:
    target -= sum(amount for amount in amounts if amount < 0)  # leaving out a negative amount adds its absolute value
    span = sum(map(abs, amounts))
    if not 0 <= target <= span:
        return False
    if span > _SUM_BITS_MAX:
        sums = {0}
        for item in amounts:
            sums |= {other + abs(item) for other in sums}
            if len(sums) * len(amounts) > _SUM_BITS_MAX:
                raise UndecidedError("too many large increments are indeterminate")
        return target in sums
    reachable = 1
    for amount, times in Counter(map(abs, amounts)).items():
        left, step = times, 1
        while left:  # steps of 1, 2, 4, ... reach every multiple
            step = min(step, left)
            reachable |= reachable << (amount * step)
            left, step = left - step, 2 * step
    return bool(reachable >> target & 1)


def check_or_set(key: str, history: Sequence[Operation]) -> Iterator[Violation]:
    """Check the history of an observed-remove set. A remove cancels the adds that the executing node had seen, and
    replies 0 if that node had seen none.
    """
    added, removed = _by_value(history, "add"), _by_value(history, "remove")
    for read in _reads(history):
        yield from _unwritten(key, read, read.result, added, "added")
        if has_duplicates(read.result):
            yield Violation(key, "a set contains a duplicate element", (read,))
    last = final_reads(history)
    yield from _divergence(key, last, lambda result: set(map(frozen, result)))
    present = set(map(frozen, last[0].result))
    for value, removes in removed.items():
        for operation in removes:
            if operation.outcome != "ok" or not operation.result:
                continue
            adds = added.get(value, [])
            if not any(add.invoked <= operation.completed for add in adds):
                yield Violation(key, f"{operation.argument!r} was removed, but was never added", (operation,))
            elif value in present and len(adds) == 1:  # of several adds, one may have been concurrent
                yield Violation(key, f"{operation.argument!r} was removed, but is still present", (operation, last[0]))
    for value, adds in added.items():
        effective = [
            operation for operation in removed.get(value, ()) if operation.outcome == "info" or operation.result != 0
        ]
        for operation in adds:
            if (
                operation.outcome == "ok"
                and value not in present
                and all(other.completed < operation.invoked for other in effective)
            ):
                reason = f"{operation.argument!r} was acknowledged and never removed, but it is missing"
                yield Violation(key, reason, (operation, last[0]))


def check_lww_register(key: str, history: Sequence[Operation]) -> Iterator[Violation]:
    """Check a last-writer-wins register: its final value must have been written. The winner depends on the nodes'
    clocks.
    """
    written = _by_value(history, "write")
    for read in _reads(history):
        if read.result is not None:
            yield from _unwritten(key, read, [read.result], written, "wrote")
    last = final_reads(history)
    yield from _divergence(key, last, frozen)
    if last[0].result is None and any(
        operation.action == "write" and operation.outcome == "ok" for operation in history
    ):
        yield Violation(
            key, "the final value is None, which no client wrote: an acknowledged write is lost", (last[0],)
        )
