"""Checks that a FIFO queue is linearizable, without a search where possible.

If all jobs (queue elements) are distinct, a history is linearizable unless one of these happens:

* a job is popped without being pushed, or is popped twice;
* a job overtakes a job that was pushed before it;
* a pop finds the queue empty, although the queue held a job at every moment of the pop.

A job that was pushed but never seen again may have been taken by an indeterminate pop. The checker assumes that the
earliest such pop took the earliest such job, and so on. No other pairing removes any job sooner, so this assumption
causes no false violations.

Histories with duplicate jobs, or with reads of the whole queue before the end of the test, go to the general
linearizability search.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, Final

from chaos.checkers.linearizability import UndecidedError, Violation, check_sequence, has_duplicates
from chaos.checkers.signatures import frozen
from chaos.history import NEVER, Operation

_WITNESSES_MAX: Final = 4


@dataclass(slots=True)
class _Job:
    """A queue element that is known to have been pushed, with bounds on when it entered and left the queue."""

    push: Operation
    pushed_by: float
    """The latest time at which it can have entered the queue."""
    removal: Operation | None = None
    """The pop or drain that took it, or the final read that shows it."""
    stays_until: float = NEVER
    """The earliest time at which it can have left the queue."""
    gone_by: float = NEVER


def check_queue(key: str, history: Sequence[Operation], until: float = NEVER) -> Iterator[Violation]:
    """Yield the violations of FIFO semantics. Raise UndecidedError if the history does not account for some job."""
    history = [
        operation
        for operation in history
        if operation.outcome == "ok" or (operation.outcome == "info" and operation.action != "read")
    ]
    reads = sorted(
        (operation for operation in history if operation.action == "read"), key=lambda operation: operation.completed
    )
    quiet = max(
        (operation.completed for operation in history if operation.outcome == "ok" and operation.action != "read"),
        default=-NEVER,
    )
    if any(operation.invoked <= quiet for operation in reads) or has_duplicates(_pushed_values(history)):
        yield from _search(key, history, until)
        return
    distinct = list({frozen(operation.result): operation for operation in reversed(reads)}.values())
    final: Sequence[Operation | None] = distinct
    for read in final or [None]:
        if found := list(_check(key, history, read)):
            yield from found
            return
    if len(distinct) > 1:
        yield from _check_between_reads(key, history, reads, until)


def _pushed_values(history: Sequence[Operation]) -> list[Any]:
    return [operation.argument for operation in history if operation.action == "push"]


def _taken(one: Operation) -> list[Any]:
    """Return the jobs that an operation delivered."""
    if one.outcome != "ok" or one.action not in {"pop", "drain"} or one.result is None:
        return []
    return [one.result] if one.action == "pop" else list(one.result)


def _finds_empty(one: Operation) -> bool:
    return one.outcome == "ok" and (one.action == "drain" or (one.action == "pop" and one.result is None))


def _search(key: str, history: Sequence[Operation], until: float) -> Iterator[Violation]:
    found = check_sequence(key, history, (), until)
    for drain in (operation for operation in history if operation.action == "drain"):
        others = (operation for operation in history if operation is not drain)
        overlaps = any(
            operation.invoked <= drain.completed and drain.invoked <= operation.completed for operation in others
        )
        if drain.outcome == "info" or (found and overlaps):  # the search treats a drain as atomic, which it need not be
            raise UndecidedError("a drain overlaps other operations, and jobs are repeated or read early")
    yield from found
    pushes = [operation for operation in history if operation.action == "push" and operation.outcome == "ok"]
    last = max((operation.completed for operation in pushes), default=-NEVER)
    accounted = any(
        operation.invoked >= last for operation in history if operation.action == "read" or _finds_empty(operation)
    )
    if not accounted and sum(len(_taken(operation)) for operation in history) < len(_pushed_values(history)):
        raise UndecidedError("there is no final read or drain")


def _check(key: str, history: Sequence[Operation], read: Operation | None) -> Iterator[Violation]:
    """Yield the FIFO violations in the history of one queue. ``read`` is the final read of the queue's contents, or
    None if there is none.
    """
    jobs = {
        frozen(operation.argument): _Job(operation, operation.completed)
        for operation in history
        if operation.action == "push"
    }
    if found := list(_deliver(key, history, read, jobs)):
        yield from found
        return
    certain = [job for job in jobs.values() if job.removal is not None or job.push.outcome == "ok"]
    missing = sorted((job for job in certain if job.removal is None), key=lambda job: job.pushed_by)
    unknown = sorted(
        operation.invoked for operation in history if operation.action == "pop" and operation.outcome == "info"
    )
    crashed = min(
        (operation.invoked for operation in history if operation.action == "drain" and operation.outcome == "info"),
        default=NEVER,
    )
    for position, job in enumerate(missing):
        job.stays_until = min(unknown[position] if position < len(unknown) else NEVER, crashed)
    ends = [operation for operation in history if operation is read or _finds_empty(operation)]
    last = read or max(ends, key=lambda operation: operation.invoked, default=None)
    due = [job for job in missing if last is not None and (read is not None or job.pushed_by < last.invoked)]
    if last is not None and any(job.stays_until > last.completed for job in due):
        indeterminate_pops = sum(item <= last.completed for item in unknown)
        reason = f"{len(due)} acknowledged jobs are missing, and only {indeterminate_pops} pops have an unknown outcome"
        yield Violation(key, reason, (*(job.push for job in due[:_WITNESSES_MAX]), last))
        return
    yield from _overtaken(key, certain)
    yield from _falsely_empty(key, certain, [operation for operation in ends if operation is not read])
    if len(due) < len(missing):
        raise UndecidedError(f"there is no final read or drain to account for {len(missing) - len(due)} jobs")
    if missing and crashed != NEVER:
        raise UndecidedError(f"{len(missing)} jobs are missing, and a drain of unknown outcome may have taken them")


def _deliver(
    key: str, history: Sequence[Operation], read: Operation | None, jobs: dict[Hashable, _Job]
) -> Iterator[Violation]:
    """Record in ``jobs`` which operation returned each job: a pop, or the final ``read`` of the queue.

    Yield a violation for a job that was never pushed, was returned twice, or is out of order within one reply.
    """
    replies = [(operation, _taken(operation)) for operation in history if operation.action != "push"]
    for operation, values in replies if read is None else [*replies, (read, read.result)]:
        newest: _Job | None = None
        for value in values:
            job = jobs.get(frozen(value))
            if job is None or job.push.invoked > operation.completed:
                reason = f"{value!r} was {'read' if operation is read else 'popped'}, but no client had pushed it"
                yield Violation(key, reason, (operation,) if job is None else (job.push, operation))
                continue
            if job.removal is not None:
                again = "is in the queue twice" if job.removal is read else "was popped, but is in the queue again"
                reason = f"{value!r} {again if operation is read else 'was delivered to two clients'}"
                yield Violation(key, reason, (job.removal, operation))
                continue
            job.removal, job.pushed_by = operation, min(job.pushed_by, operation.completed)
            if operation is not read:
                job.stays_until, job.gone_by = operation.invoked, operation.completed
            if newest is not None and job.pushed_by < newest.push.invoked:
                reason = f"{newest.push.argument!r} is ahead of {value!r}, which was pushed first"
                yield Violation(key, reason, (job.push, newest.push, operation))
            if newest is None or job.push.invoked > newest.push.invoked:
                newest = job


def _overtaken(key: str, jobs: Sequence[_Job]) -> Iterator[Violation]:
    """Yield the jobs that left the queue while an earlier job was still in it."""
    by_entry = sorted(jobs, key=lambda job: job.pushed_by)
    entries = [job.pushed_by for job in by_entry]

    def longer(one: _Job, other: _Job) -> _Job:
        return max(one, other, key=_staying)

    longest = list(accumulate(by_entry, longer))
    for job in jobs:
        before = bisect_left(entries, job.push.invoked)
        if not before:
            continue
        first = longest[before - 1]
        # A missing job is gone before the final read, in which the jobs that it shows are still there.
        if first.stays_until > job.gone_by or (job.removal is None and _staying(first)[1]):
            reason = f"{job.push.argument!r} was popped before {first.push.argument!r}, which was pushed first"
            yield Violation(key, reason, tuple(filter(None, (first.push, first.removal, job.push, job.removal))))


def _staying(job: _Job) -> tuple[float, bool]:
    """Return the time until which the job was certainly still in the queue, and whether the test's final read found the
    job there.
    """
    return job.stays_until, job.removal is not None and job.removal.action == "read"


def _falsely_empty(key: str, jobs: Sequence[_Job], empties: Sequence[Operation]) -> Iterator[Violation]:
    """Yield the pops and drains that found the queue empty although some job was in it all the time."""
    spans: list[tuple[float, float, _Job]] = []
    for job in sorted(jobs, key=lambda job: job.pushed_by):
        if spans and job.pushed_by < spans[-1][1]:
            spans[-1] = (spans[-1][0], max(spans[-1][1], job.stays_until), spans[-1][2])
        elif job.pushed_by < job.stays_until:
            spans.append((job.pushed_by, job.stays_until, job))
    starts = [span[0] for span in spans]
    for operation in empties:
        before = bisect_left(starts, operation.invoked)
        if before and spans[before - 1][1] > operation.completed:
            first = spans[before - 1][2].push
            reason = f"the queue was found empty, but it has held a job ever since {first.argument!r} was pushed"
            yield Violation(key, reason, (first, operation))


def _check_between_reads(
    key: str, history: Sequence[Operation], reads: Sequence[Operation], until: float
) -> Iterator[Violation]:
    """Check that several final reads of a queue agree. A later read may differ from the first only through
    indeterminate pushes and pops that took effect after the first read.
    """
    first, *later = reads
    if any(operation.invoked <= first.completed for operation in later) or any(
        operation.action == "drain" for operation in history
    ):
        yield from _search(key, history, until)
        return
    seen = {frozen(value) for operation in history for value in _taken(operation)} | set(map(frozen, first.result))
    unseen = [
        operation for operation in history if operation.action == "push" and frozen(operation.argument) not in seen
    ]
    pops = sorted(
        (operation for operation in history if operation.action == "pop" and operation.outcome == "info"),
        key=lambda operation: operation.invoked,
    )
    shown_later = {frozen(value) for operation in later for value in operation.result}
    pushes = [
        operation for operation in unseen if operation.outcome == "info" and frozen(operation.argument) in shown_later
    ]
    spare_pops = pops[sum(operation.outcome == "ok" for operation in unseen) :]
    yield from check_sequence(key, [*pushes, *spare_pops, *later], first.result, until)
