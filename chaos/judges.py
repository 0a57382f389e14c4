"""Checks a history of any workload by running the checker of each model that it contains.

Registers, counters, lists and expiring keys must be linearizable (:mod:`chaos.checkers.linearizability`), and so must
queues (:mod:`chaos.checkers.queues`). Eventual databases must converge (:mod:`chaos.checkers.convergence`). The other
properties are checked in this module, without a search. If a key has malformed operations, lacks a final read or cannot
be checked in time, the result for the history is *unknown*, never valid.
"""

from __future__ import annotations

import math
import time
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import accumulate, pairwise
from typing import Final, Literal, TypeAlias

from chaos.checker import OUT_OF_TIME, UndecidedError, Violation, check_key, observes, require_understood
from chaos.convergence import check_cart, check_latest, check_tally
from chaos.eventual_checks import check_hash, check_list, check_ttl
from chaos.history import NEVER, Model, Operation
from chaos.queues import check_queue
from chaos.signatures import frozen
from chaos.workloads import ACCOUNTS, FUNDS

Judge: TypeAlias = Callable[[str, Sequence[Operation]], Iterable[Violation]]
"""Takes a key and its operations in invocation order, and yields the violations of the model's property.

A checker raises UndecidedError if it could not check everything. The violations that it yielded before still count.
"""
Answer: TypeAlias = Literal["ok", "refuted", "unknown"]

WITNESSES_MAX: Final = 4
_UNDECIDED_SHOWN: Final = 5


@dataclass(slots=True)
class Finding:
    """The result of checking all keys of one model."""

    model: Model
    promise: str
    judged: int = 0
    """The number of operations that were checked."""
    seconds: float = 0.0
    violations: list[Violation] = field(default_factory=list)
    undecided: list[str] = field(default_factory=list)
    """Keys that could not be checked."""
    reasons: dict[str, str] = field(default_factory=dict)
    """The reason for each key in ``undecided``."""

    @property
    def answer(self) -> Answer:
        return "refuted" if self.violations else "unknown" if self.undecided else "ok"

    @property
    def note(self) -> str:
        """The first undecided keys with their reasons; empty if there are none."""
        shown = [f"{key} ({self.reasons.get(key, 'not checked')})" for key in self.undecided[:_UNDECIDED_SHOWN]]
        more = len(self.undecided) - len(shown)
        return f"undecided: {', '.join(shown)}{f' and {more} more' if more else ''}" if shown else ""


def judge(operations: Iterable[Operation], within_s: float = 600.0) -> list[Finding]:
    """Check a history and return one result per model. Keys that remain after ``within_s`` seconds are reported as
    unknown.
    """
    by_model: defaultdict[Model, defaultdict[str, list[Operation]]] = defaultdict(lambda: defaultdict(list))
    for one in operations:
        by_model[one.model][one.key].append(one)
    shared = {key for key, models in Counter(key for keys in by_model.values() for key in keys).items() if models > 1}
    until = time.monotonic() + within_s
    return [_judge_model(model, by_key, shared, until) for model, by_key in sorted(by_model.items())]


def _judge_model(model: Model, by_key: dict[str, list[Operation]], shared: set[str], until: float) -> Finding:
    promise, judge_key = JUDGES.get(model, ("no checker knows this model", check_key))
    if judge_key in _SEARCHES:
        judge_key = partial(judge_key, until=until)
    found, began = Finding(model, promise), time.monotonic()
    observed = any(observes(one) for history in by_key.values() for one in history)
    for key, history in sorted(by_key.items()):
        try:
            if time.monotonic() > until:
                raise UndecidedError(OUT_OF_TIME)
            if key in shared:
                raise UndecidedError("the key is also used under another model")
            require_understood(history)
            before = len(found.violations)
            for violation in judge_key(key, history):
                found.violations.append(violation)
            if len(found.violations) == before:
                if not observed:
                    raise UndecidedError("no read was acknowledged, so there is nothing to check")
                _require_process_order(key, history, judge_key)
        except UndecidedError as error:
            found.undecided.append(key)
            found.reasons[key] = str(error) or "not checked"
        else:
            found.judged += len(history)
    found.seconds = time.monotonic() - began
    return found


def _require_process_order(key: str, history: Sequence[Operation], judge_key: Judge) -> None:
    """Raise UndecidedError if a key may be valid only because a coarse clock hides the order within a process.

    Operations with equal timestamps count as concurrent, but two operations of one process never are. So they are moved
    apart by the smallest possible steps and checked again. Moving them also orders them relative to other processes, so
    a failure of this second check does not prove a violation.
    """
    ends: dict[int, tuple[float, int]] = {}
    moved, touching = [], False
    for one in history:
        end, steps = ends.get(one.process, (NEVER, 0))
        steps = steps + 1 if end == one.invoked else 0
        touching |= steps > 0
        last = steps + 1 if one.completed == one.invoked else 1
        ends[one.process] = (one.completed, last)
        moved.append((one, steps, last))
    if touching:
        apart = [
            replace(one, invoked=_later(one.invoked, a), completed=_later(one.completed, b)) for one, a, b in moved
        ]
        if any(judge_key(key, apart)):
            raise UndecidedError("the verdict depends on the order of events with equal timestamps; use a finer clock")


def _later(moment: float, steps: int) -> float:
    return moment if moment == NEVER else moment + 2 * steps * math.ulp(moment)


def answer_of(findings: Iterable[Finding]) -> Answer:
    """Combine the results of all models into the worst one. If there are none, nothing was checked and the result is
    unknown.
    """
    answers = {one.answer for one in findings}
    return "refuted" if "refuted" in answers else "ok" if answers == {"ok"} else "unknown"


# ---------------------------------------------------------------- elements
def _acknowledged(history: Sequence[Operation], action: str) -> list[Operation]:
    return [one for one in history if one.action == action and one.outcome == "ok"]


def _reads(history: Sequence[Operation]) -> list[Operation]:
    return _acknowledged(history, "read")


def _require_final_read(history: Sequence[Operation], writes: Iterable[Operation]) -> None:
    """Raise UndecidedError unless a read began after all these acknowledged writes."""
    last = max((one.invoked for one in _reads(history)), default=-NEVER)
    if unread := sum(one.completed > last for one in writes):
        raise UndecidedError(f"there is no final read after {unread} acknowledged writes")


def _judge_set(key: str, history: Sequence[Operation]) -> Iterator[Violation]:
    """Check that a read contains every element that was acknowledged, or seen by another read, before it was
    invoked.
    """
    adds: defaultdict[Hashable, list[Operation]] = defaultdict(list)
    for one in history:
        if one.action == "add":
            adds[frozen(one.argument)].append(one)
    reads = sorted(_reads(history), key=lambda one: one.completed)
    shown: dict[Hashable, Operation] = {}
    """For each element, the earliest completed read that contains it."""
    for read in reads:
        there = {frozen(value): value for value in read.result}
        if len(there) < len(read.result):
            yield Violation(key, "a set has an element twice", (read,))
        for element, value in there.items():
            if shown.setdefault(element, read) is read:
                yield from _unexplained_element(key, value, read, adds.get(element, []))
    proofs = [(one.completed, frozen(one.argument), one) for one in _acknowledged(history, "add")]
    proofs += [(read.completed, element, read) for element, read in shown.items()]
    proofs.sort(key=lambda one: one[0], reverse=True)
    due: dict[Hashable, Operation] = {}
    for read in sorted(reads, key=lambda one: one.invoked):
        while proofs and proofs[-1][0] < read.invoked:
            _, element, proof = proofs.pop()
            due.setdefault(element, proof)
        for element in sorted(due.keys() - map(frozen, read.result), key=repr):
            proof = due.pop(element)  # report each loss once, not for every later read
            how = "acknowledged" if proof.action == "add" else "read"
            value = adds[element][0].argument if element in adds else element
            yield Violation(key, f"{value!r} was {how}, and is missing in a later read", (proof, read))
    _require_final_read(history, [one for one in _acknowledged(history, "add") if frozen(one.argument) not in shown])


def _unexplained_element(key: str, value: object, read: Operation, adds: Sequence[Operation]) -> Iterator[Violation]:
    possible = [one for one in adds if one.outcome != "fail"]
    if not adds:
        yield Violation(key, f"{value!r} was read, but nobody added it", (read,))
    elif not possible:
        yield Violation(key, f"{value!r} was refused for certain, but it is there", (adds[0], read))
    elif all(one.invoked > read.completed for one in possible):
        yield Violation(key, f"{value!r} was read before somebody added it", (read, possible[0]))


# ---------------------------------------------------------------- numbers
def _judge_ids(key: str, history: Sequence[Operation]) -> Iterator[Violation]:
    """Check that ids are unique and increase in real-time order. A read must return the highest id so far."""
    seen: dict[int, Operation] = {}
    for one in _acknowledged(history, "take"):
        if one.result in seen:
            yield Violation(key, f"{one.result} was given out twice", (seen[one.result], one))
        seen[one.result] = one

    def rank(one: Operation) -> tuple[float, bool]:
        return one.result or 0, one.action == "read"

    def higher(one: Operation, other: Operation) -> Operation:
        return max(one, other, key=rank)

    by_end = sorted((one for one in history if one.outcome == "ok"), key=lambda one: one.completed)
    ends = [one.completed for one in by_end]
    highest = list(accumulate(by_end, higher))
    for one in by_end:
        before = bisect_left(ends, one.invoked)
        if before and rank(highest[before - 1]) > rank(one):
            known, how = highest[before - 1], "read" if one.action == "read" else "given out"
            yield Violation(key, f"{one.result} was {how} after {known.result}", (known, one))


def _judge_bank(key: str, history: Sequence[Operation]) -> Iterator[Violation]:
    total = ACCOUNTS * FUNDS
    for one in _reads(history):
        if sum(one.result) != total:
            yield Violation(key, f"the accounts hold {sum(one.result)} together, not {total}", (one,))
        elif len(one.result) != ACCOUNTS:
            yield Violation(key, f"there are {len(one.result)} accounts, not {ACCOUNTS}", (one,))
    _require_final_read(history, _acknowledged(history, "transfer"))


def _judge_fenced(key: str, history: Sequence[Operation], until: float = NEVER) -> Iterator[Violation]:
    """Check that the fencing tokens of accepted writes form a linearizable, strictly increasing list."""
    admitted = {one.argument: one for one in _acknowledged(history, "enter") if one.result}
    for read in _reads(history):
        for before, after in pairwise(read.result):
            if after <= before:
                witnesses = tuple(admitted[one] for one in (before, after) if one in admitted)
                yield Violation(key, f"holder {after} wrote behind holder {before}", (*witnesses, read))
        there = set(read.result)
        for token, one in admitted.items():
            if one.completed < read.invoked and token not in there:
                yield Violation(key, f"holder {token} was let in, and what it wrote is missing", (one, read))
    as_list = [replace(one, model="list") for one in _reads(history)]
    for one in history:
        if one.action == "enter":
            outcome = "fail" if one.outcome == "ok" and not one.result else one.outcome
            as_list.append(replace(one, model="list", action="append", outcome=outcome, result=None))
    if as_list:
        yield from check_key(key, as_list, until)
    _require_final_read(history, [one for one in _acknowledged(history, "enter") if one.result])


def _judge_block(key: str, history: Sequence[Operation], until: float = NEVER) -> Iterator[Violation]:
    """Check that no read sees a partial transaction, and that the keys together behave as one linearizable register."""
    for one in _reads(history):
        if isinstance(one.result, list):
            yield Violation(key, f"a transaction was seen in part: {one.result[:WITNESSES_MAX]}", (one,))
            return
    yield from check_key(key, [replace(one, model="register") for one in history], until)


_SEARCHES: Final = (check_key, check_queue, _judge_fenced, _judge_block)
"""The checkers that may take long on one key, and so are given the deadline."""
LINEARIZABLE: Final = "one order of all operations explains every reply"
JUDGES: Final[dict[Model, tuple[str, Judge]]] = {
    "register": (LINEARIZABLE, check_key),
    "counter": (LINEARIZABLE, check_key),
    "list": (LINEARIZABLE, check_key),
    "expiring": (f"{LINEARIZABLE}, and no key goes early, late, or comes back", check_key),
    "set": ("every acknowledged element is in every later read", _judge_set),
    "queue": ("every job goes to one client, in order", check_queue),
    "ids": ("no number is given out twice, or after a larger one", _judge_ids),
    "bank": ("the total never changes", _judge_bank),
    "fenced": ("nobody writes behind a later holder of the lock", _judge_fenced),
    "block": ("no part of a transaction is seen, and one order explains every reply", _judge_block),
    "tally": ("all nodes come to the sum of all acknowledged increments", check_tally),
    "cart": ("all nodes come to the same: what was added, without what was removed", check_cart),
    "latest": ("all nodes come to the same value", check_latest),
    "eventual-ttl": ("no TTL is lost, shortened or restored, on any replica", check_ttl),
    "eventual-list": ("no element is lost, comes back or changes its order, on any replica", check_list),
    "eventual-hash": ("no field or increment is lost and no replaced value comes back, on any replica", check_hash),
}
"""The guaranteed property and the checker of each model."""
