"""Checks that a FIFO queue is linearizable, without a search where possible.

If all jobs are distinct, a history is linearizable unless a job is popped without being pushed, is popped twice, or
overtakes a job that was pushed before it, or a pop finds the queue empty although it held a job at every moment of the
pop. Indeterminate pops are assigned to the missing jobs, earliest to earliest, since no other assignment removes any
job sooner.

Histories with duplicate jobs, or with reads before the end, go to the general linearizability search.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, Final

from chaos.checker import UndecidedError, Violation, check_sequence, has_duplicates
from chaos.history import NEVER, Operation
from chaos.signatures import frozen

_WITNESSES_MAX: Final = 4


@dataclass(slots=True)
class _Job:
    """A job that was certainly in the queue."""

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
    history = [one for one in history if one.outcome == "ok" or (one.outcome == "info" and one.action != "read")]
    reads = sorted((one for one in history if one.action == "read"), key=lambda one: one.completed)
    quiet = max((one.completed for one in history if one.outcome == "ok" and one.action != "read"), default=-NEVER)
    if any(one.invoked <= quiet for one in reads) or has_duplicates(_pushed_values(history)):
        yield from _search(key, history, until)
        return
    distinct = list({frozen(one.result): one for one in reversed(reads)}.values())
    final: Sequence[Operation | None] = distinct
    for read in final or [None]:
        if found := list(_check(key, history, read)):
            yield from found
            return
    if len(distinct) > 1:
        yield from _check_between_reads(key, history, reads, until)


def _pushed_values(history: Sequence[Operation]) -> list[Any]:
    return [one.argument for one in history if one.action == "push"]


def _taken(one: Operation) -> list[Any]:
    """Return the jobs that an operation delivered."""
    if one.outcome != "ok" or one.action not in {"pop", "drain"} or one.result is None:
        return []
    return [one.result] if one.action == "pop" else list(one.result)


def _finds_empty(one: Operation) -> bool:
    return one.outcome == "ok" and (one.action == "drain" or (one.action == "pop" and one.result is None))


def _search(key: str, history: Sequence[Operation], until: float) -> Iterator[Violation]:
    found = check_sequence(key, history, (), until)
    for drain in (one for one in history if one.action == "drain"):
        others = (one for one in history if one is not drain)
        overlaps = any(one.invoked <= drain.completed and drain.invoked <= one.completed for one in others)
        if drain.outcome == "info" or (found and overlaps):  # the search treats a drain as atomic, which it need not be
            raise UndecidedError("a drain overlaps other operations, and jobs are repeated or read early")
    yield from found
    pushes = [one for one in history if one.action == "push" and one.outcome == "ok"]
    last = max((one.completed for one in pushes), default=-NEVER)
    accounted = any(one.invoked >= last for one in history if one.action == "read" or _finds_empty(one))
    if not accounted and sum(len(_taken(one)) for one in history) < len(_pushed_values(history)):
        raise UndecidedError("there is no final read or drain")


def _check(key: str, history: Sequence[Operation], read: Operation | None) -> Iterator[Violation]:
    """Check the history with one final read, or none."""
    jobs = {frozen(one.argument): _Job(one, one.completed) for one in history if one.action == "push"}
    if found := list(_deliver(key, history, read, jobs)):
        yield from found
        return
    certain = [one for one in jobs.values() if one.removal is not None or one.push.outcome == "ok"]
    missing = sorted((one for one in certain if one.removal is None), key=lambda one: one.pushed_by)
    unknown = sorted(one.invoked for one in history if one.action == "pop" and one.outcome == "info")
    crashed = min((one.invoked for one in history if one.action == "drain" and one.outcome == "info"), default=NEVER)
    for place, job in enumerate(missing):
        job.stays_until = min(unknown[place] if place < len(unknown) else NEVER, crashed)
    ends = [one for one in history if one is read or _finds_empty(one)]
    last = read or max(ends, key=lambda one: one.invoked, default=None)
    due = [one for one in missing if last is not None and (read is not None or one.pushed_by < last.invoked)]
    if last is not None and any(one.stays_until > last.completed for one in due):
        excuses = sum(one <= last.completed for one in unknown)
        reason = f"{len(due)} acknowledged jobs are gone, and only {excuses} pops have an unknown outcome"
        yield Violation(key, reason, (*(one.push for one in due[:_WITNESSES_MAX]), last))
        return
    yield from _overtaken(key, certain)
    yield from _falsely_empty(key, certain, [one for one in ends if one is not read])
    if len(due) < len(missing):
        raise UndecidedError(f"there is no final read or drain to account for {len(missing) - len(due)} jobs")
    if missing and crashed != NEVER:
        raise UndecidedError(f"{len(missing)} jobs are missing, and a drain of unknown outcome may have taken them")


def _deliver(
    key: str, history: Sequence[Operation], read: Operation | None, jobs: dict[Hashable, _Job]
) -> Iterator[Violation]:
    """Record in ``jobs`` how each job was removed. Yield jobs that are unexpected, duplicated or reordered within one
    reply.
    """
    replies = [(one, _taken(one)) for one in history if one.action != "push"]
    for one, values in replies if read is None else [*replies, (read, read.result)]:
        newest: _Job | None = None
        for value in values:
            job = jobs.get(frozen(value))
            if job is None or job.push.invoked > one.completed:
                reason = f"{value!r} was {'read' if one is read else 'popped'}, but nobody had pushed it"
                yield Violation(key, reason, (one,) if job is None else (job.push, one))
                continue
            if job.removal is not None:
                again = "is in the queue twice" if job.removal is read else "was popped, and is there again"
                reason = f"{value!r} {again if one is read else 'was given to two clients'}"
                yield Violation(key, reason, (job.removal, one))
                continue
            job.removal, job.pushed_by = one, min(job.pushed_by, one.completed)
            if one is not read:
                job.stays_until, job.gone_by = one.invoked, one.completed
            if newest is not None and job.pushed_by < newest.push.invoked:
                reason = f"{newest.push.argument!r} comes before {value!r}, which was first"
                yield Violation(key, reason, (job.push, newest.push, one))
            if newest is None or job.push.invoked > newest.push.invoked:
                newest = job


def _overtaken(key: str, jobs: Sequence[_Job]) -> Iterator[Violation]:
    """Yield the jobs that left the queue while an earlier job was still in it."""
    by_entry = sorted(jobs, key=lambda one: one.pushed_by)
    entries = [one.pushed_by for one in by_entry]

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
            reason = f"{job.push.argument!r} was popped before {first.push.argument!r}, which was first"
            yield Violation(key, reason, tuple(filter(None, (first.push, first.removal, job.push, job.removal))))


def _staying(job: _Job) -> tuple[float, bool]:
    """Return the earliest time at which the job can have left the queue, and whether the final read contains it."""
    return job.stays_until, job.removal is not None and job.removal.action == "read"


def _falsely_empty(key: str, jobs: Sequence[_Job], empties: Sequence[Operation]) -> Iterator[Violation]:
    """Yield the pops and drains that found the queue empty although some job was in it all the time."""
    spans: list[tuple[float, float, _Job]] = []
    for job in sorted(jobs, key=lambda one: one.pushed_by):
        if spans and job.pushed_by < spans[-1][1]:
            spans[-1] = (spans[-1][0], max(spans[-1][1], job.stays_until), spans[-1][2])
        elif job.pushed_by < job.stays_until:
            spans.append((job.pushed_by, job.stays_until, job))
    starts = [one[0] for one in spans]
    for one in empties:
        before = bisect_left(starts, one.invoked)
        if before and spans[before - 1][1] > one.completed:
            first = spans[before - 1][2].push
            reason = f"the queue was found empty, but it has held a job ever since {first.argument!r} was pushed"
            yield Violation(key, reason, (first, one))


def _check_between_reads(
    key: str, history: Sequence[Operation], reads: Sequence[Operation], until: float
) -> Iterator[Violation]:
    """Check that final reads differ only by indeterminate operations that had not taken effect before the
    first read.
    """
    first, *later = reads
    if any(one.invoked <= first.completed for one in later) or any(one.action == "drain" for one in history):
        yield from _search(key, history, until)
        return
    seen = {frozen(value) for one in history for value in _taken(one)} | set(map(frozen, first.result))
    unseen = [one for one in history if one.action == "push" and frozen(one.argument) not in seen]
    pops = sorted(
        (one for one in history if one.action == "pop" and one.outcome == "info"), key=lambda one: one.invoked
    )
    shown_later = {frozen(value) for one in later for value in one.result}
    pushes = [one for one in unseen if one.outcome == "info" and frozen(one.argument) in shown_later]
    spare_pops = pops[sum(one.outcome == "ok" for one in unseen) :]
    yield from check_sequence(key, [*pushes, *spare_pops, *later], first.result, until)
