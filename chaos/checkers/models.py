"""Checks a history of any workload by running the checker of each model that it contains.

Registers, counters, lists and expiring keys must be linearizable (:mod:`chaos.checkers.linearizability`), and so must
queues (:mod:`chaos.checkers.queues`). Transactions must be strictly serializable (:mod:`chaos.checkers.transactions`).
Eventual databases must converge (:mod:`chaos.checkers.convergence`). Banks (:mod:`chaos.checkers.bank`), Jepsen's
counters (:mod:`chaos.checkers.counters`) and the properties that this module checks need no search. If a key has malformed
operations, lacks a final read or cannot be checked in time, the result for the history is *unknown*, never valid.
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

from chaos.checkers.bank import DEFAULT_RULES, BankRules, check_bank
from chaos.checkers.convergence import check_counter, check_lww_register, check_or_set
from chaos.checkers.counters import check_bounds
from chaos.checkers.eventual import check_hash, check_list, check_ttl
from chaos.checkers.linearizability import (
    OUT_OF_TIME,
    UndecidedError,
    Violation,
    check_key,
    observes,
    require_well_formed,
)
from chaos.checkers.queues import check_queue
from chaos.checkers.records import check_record
from chaos.checkers.signatures import frozen
from chaos.checkers.transactions import DEFAULT_LEVEL, LEVELS, check_transactions
from chaos.history import NEVER, Model, Operation
from chaos.workloads import ACCOUNTS, FUNDS

Checker: TypeAlias = Callable[[str, Sequence[Operation]], Iterable[Violation]]
"""Takes a key and its operations in invocation order, and yields the violations of the model's property.

A checker raises UndecidedError if it could not check everything. The violations that it yielded before still count.
"""
Validity: TypeAlias = Literal["ok", "refuted", "unknown"]
"""A verdict, as ``results.json`` stores it."""
VERDICT_LABELS: Final[dict[Validity, str]] = {"ok": "VALID", "refuted": "INVALID", "unknown": "UNKNOWN"}
"""How each verdict is shown to people, in the terminal, the tables and the HTML report."""

WITNESSES_MAX: Final = 4
_UNDECIDED_SHOWN: Final = 5


@dataclass(slots=True)
class CheckResult:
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
    def answer(self) -> Validity:
        return "refuted" if self.violations else "unknown" if self.undecided else "ok"

    @property
    def note(self) -> str:
        """A note for the report that names the first few keys that could not be checked, and why. Empty if every key
        was checked.
        """
        shown = [f"{key} ({self.reasons.get(key, 'not checked')})" for key in self.undecided[:_UNDECIDED_SHOWN]]
        more = len(self.undecided) - len(shown)
        return f"undecided: {', '.join(shown)}{f' and {more} more' if more else ''}" if shown else ""


def check_history(
    operations: Iterable[Operation],
    within_s: float = 600.0,
    level: str = DEFAULT_LEVEL,
    bank: BankRules = DEFAULT_RULES,
) -> list[CheckResult]:
    """Check a history and return one result per model. Keys that remain after ``within_s`` seconds are reported as
    unknown. ``level`` is the consistency level of transactions, and ``bank`` applies to Jepsen's banks.
    """
    by_model: defaultdict[Model, defaultdict[str, list[Operation]]] = defaultdict(lambda: defaultdict(list))
    for operation in operations:
        by_model[operation.model][operation.key].append(operation)
    shared = {key for key, models in Counter(key for keys in by_model.values() for key in keys).items() if models > 1}
    until = time.monotonic() + within_s
    return [
        _check_model(model, by_key, shared, until, *_checker_of(model, until, level, bank))
        for model, by_key in sorted(by_model.items())
    ]


def _checker_of(model: Model, until: float, level: str, bank: BankRules) -> tuple[str, Checker]:
    """Return the entry of CHECKERS for ``model``, with the options that apply to it."""
    promise, checker = CHECKERS.get(model, ("no checker knows this model", check_key))
    if checker is check_transactions:
        return LEVELS[level].promise, partial(checker, level=level, until=until)
    if checker is check_bank:
        return bank.promise, partial(checker, rules=bank)
    return promise, partial(checker, until=until) if checker in _SEARCHES else checker


def _check_model(
    model: Model, by_key: dict[str, list[Operation]], shared: set[str], until: float, promise: str, checker: Checker
) -> CheckResult:
    found, began = CheckResult(model, promise), time.monotonic()
    observed = any(observes(operation) for history in by_key.values() for operation in history)
    for key, history in sorted(by_key.items()):
        try:
            if time.monotonic() > until:
                raise UndecidedError(OUT_OF_TIME)
            if key in shared:
                raise UndecidedError("the key is also used under another model")
            require_well_formed(history)
            before = len(found.violations)
            for violation in checker(key, history):
                found.violations.append(violation)
            if len(found.violations) == before:
                if not observed:
                    raise UndecidedError("no read was acknowledged, so there is nothing to check")
                _require_process_order(key, history, checker)
        except UndecidedError as error:
            found.undecided.append(key)
            found.reasons[key] = str(error) or "not checked"
        else:
            found.judged += len(history)
    found.seconds = time.monotonic() - began
    return found


def _require_process_order(key: str, history: Sequence[Operation], checker: Checker) -> None:
    """Raise UndecidedError if a key's history may pass ``checker`` only because equal timestamps hide the order of a
    client's operations.

    Operations with equal timestamps count as concurrent, although one client's operations are always sequential. So
    this function moves such timestamps apart by the smallest possible steps, and checks the history again. The move
    also imposes an order between different clients. A failure of the second check is therefore not proof of a
    violation.
    """
    ends: dict[int, tuple[float, int]] = {}
    moved, touching = [], False
    for operation in history:
        end, steps = ends.get(operation.process, (NEVER, 0))
        steps = steps + 1 if end == operation.invoked else 0
        touching |= steps > 0
        last = steps + 1 if operation.completed == operation.invoked else 1
        ends[operation.process] = (operation.completed, last)
        moved.append((operation, steps, last))
    if touching:
        apart = [
            replace(operation, invoked=_later(operation.invoked, a), completed=_later(operation.completed, b))
            for operation, a, b in moved
        ]
        if any(checker(key, apart)):
            raise UndecidedError("the verdict depends on the order of events with equal timestamps; use a finer clock")


def _later(timestamp: float, steps: int) -> float:
    return timestamp if timestamp == NEVER else timestamp + 2 * steps * math.ulp(timestamp)


def overall_validity(findings: Iterable[CheckResult]) -> Validity:
    """Combine the results of all models into the worst one. If there are none, nothing was checked and the result is
    unknown.
    """
    answers = {result.answer for result in findings}
    return "refuted" if "refuted" in answers else "ok" if answers == {"ok"} else "unknown"


# ---------------------------------------------------------------- elements
def _acknowledged(history: Sequence[Operation], action: str) -> list[Operation]:
    return [operation for operation in history if operation.action == action and operation.outcome == "ok"]


def _reads(history: Sequence[Operation]) -> list[Operation]:
    return _acknowledged(history, "read")


def _require_final_read(history: Sequence[Operation], writes: Iterable[Operation]) -> None:
    """Raise UndecidedError unless some read in ``history`` began after all the acknowledged ``writes`` had completed.
    Without such a read, a lost write could go unnoticed.
    """
    last = max((operation.invoked for operation in _reads(history)), default=-NEVER)
    if unread := sum(operation.completed > last for operation in writes):
        raise UndecidedError(f"there is no final read after {unread} acknowledged writes")


def _check_set(key: str, history: Sequence[Operation]) -> Iterator[Violation]:
    """Check the history of one set. Each read must contain every element known to be present when the read began: one
    whose add was acknowledged, or that an earlier read returned.
    """
    adds: defaultdict[Hashable, list[Operation]] = defaultdict(list)
    for operation in history:
        if operation.action == "add":
            adds[frozen(operation.argument)].append(operation)
    reads = sorted(_reads(history), key=lambda operation: operation.completed)
    shown: dict[Hashable, Operation] = {}
    """For each element, the earliest completed read that contains it."""
    for read in reads:
        present = {frozen(value): value for value in read.result}
        if len(present) < len(read.result):
            yield Violation(key, "a set contains a duplicate element", (read,))
        for element, value in present.items():
            if shown.setdefault(element, read) is read:
                yield from _unexplained_element(key, value, read, adds.get(element, []))
    proofs = [
        (operation.completed, frozen(operation.argument), operation) for operation in _acknowledged(history, "add")
    ]
    proofs += [(read.completed, element, read) for element, read in shown.items()]
    proofs.sort(key=lambda item: item[0], reverse=True)
    due: dict[Hashable, Operation] = {}
    for read in sorted(reads, key=lambda operation: operation.invoked):
        while proofs and proofs[-1][0] < read.invoked:
            _, element, proof = proofs.pop()
            due.setdefault(element, proof)
        for element in sorted(due.keys() - map(frozen, read.result), key=repr):
            proof = due.pop(element)  # report each loss once, not for every later read
            how = "acknowledged" if proof.action == "add" else "read"
            value = adds[element][0].argument if element in adds else element
            yield Violation(key, f"{value!r} was {how}, and is missing in a later read", (proof, read))
    _require_final_read(
        history, [operation for operation in _acknowledged(history, "add") if frozen(operation.argument) not in shown]
    )


def _unexplained_element(key: str, value: object, read: Operation, adds: Sequence[Operation]) -> Iterator[Violation]:
    possible = [operation for operation in adds if operation.outcome != "fail"]
    if not adds:
        yield Violation(key, f"{value!r} was read, but no client added it", (read,))
    elif not possible:
        yield Violation(key, f"{value!r} is present, although its write definitely failed", (adds[0], read))
    elif all(operation.invoked > read.completed for operation in possible):
        yield Violation(key, f"{value!r} was read before it was added", (read, possible[0]))


# ---------------------------------------------------------------- numbers
def _check_ids(key: str, history: Sequence[Operation]) -> Iterator[Violation]:
    """Check that ids are unique and increase in real-time order. A read must return the highest id so far."""
    seen: dict[int, Operation] = {}
    for operation in _acknowledged(history, "take"):
        if operation.result in seen:
            yield Violation(key, f"{operation.result} was issued twice", (seen[operation.result], operation))
        seen[operation.result] = operation

    def rank(one: Operation) -> tuple[float, bool]:
        return one.result or 0, one.action == "read"

    def higher(one: Operation, other: Operation) -> Operation:
        return max(one, other, key=rank)

    by_end = sorted(
        (operation for operation in history if operation.outcome == "ok"), key=lambda operation: operation.completed
    )
    ends = [operation.completed for operation in by_end]
    highest = list(accumulate(by_end, higher))
    for operation in by_end:
        before = bisect_left(ends, operation.invoked)
        if before and rank(highest[before - 1]) > rank(operation):
            known, how = highest[before - 1], "read" if operation.action == "read" else "issued"
            yield Violation(key, f"{operation.result} was {how} after {known.result}", (known, operation))


def _check_own_bank(key: str, history: Sequence[Operation]) -> Iterator[Violation]:
    """Check the workload ``bank``, whose reads list every account and whose transfers may overdraw."""
    yield from check_bank(key, history, BankRules(ACCOUNTS * FUNDS, negative_balances=True))
    for operation in _reads(history):
        if len(operation.result) != ACCOUNTS:
            yield Violation(key, f"there are {len(operation.result)} accounts, not {ACCOUNTS}", (operation,))
    _require_final_read(history, _acknowledged(history, "transfer"))


def _check_fenced(key: str, history: Sequence[Operation], until: float = NEVER) -> Iterator[Violation]:
    """Check that the fencing tokens of accepted writes form a linearizable, strictly increasing list."""
    admitted = {operation.argument: operation for operation in _acknowledged(history, "enter") if operation.result}
    for read in _reads(history):
        for before, after in pairwise(read.result):
            if after <= before:
                witnesses = tuple(admitted[item] for item in (before, after) if item in admitted)
                yield Violation(
                    key,
                    f"the write with fencing token {after} was accepted after the one with token {before}",
                    (*witnesses, read),
                )
        present = set(read.result)
        for token, operation in admitted.items():
            if operation.completed < read.invoked and token not in present:
                yield Violation(
                    key, f"the write with fencing token {token} was accepted, but is missing", (operation, read)
                )
    as_list = [replace(operation, model="list") for operation in _reads(history)]
    for operation in history:
        if operation.action == "enter":
            outcome = "fail" if operation.outcome == "ok" and not operation.result else operation.outcome
            as_list.append(replace(operation, model="list", action="append", outcome=outcome, result=None))
    if as_list:
        yield from check_key(key, as_list, until)
    _require_final_read(history, [operation for operation in _acknowledged(history, "enter") if operation.result])


def _check_block(key: str, history: Sequence[Operation], until: float = NEVER) -> Iterator[Violation]:
    """Check a group of keys that every transaction writes together, all with the same value.

    No read may see a partial transaction, and the group must behave as one linearizable register.
    """
    for operation in _reads(history):
        if isinstance(operation.result, list):
            yield Violation(key, f"a read saw a partial transaction: {operation.result[:WITNESSES_MAX]}", (operation,))
            return
    yield from check_key(key, [replace(operation, model="register") for operation in history], until)


_SEARCHES: Final = (check_key, check_queue, _check_fenced, _check_block, check_record)
"""The checkers that may take long on one key, and so are given the deadline."""
LINEARIZABLE: Final = "a single order of all operations explains every reply"
CHECKERS: Final[dict[Model, tuple[str, Checker]]] = {
    "register": (LINEARIZABLE, check_key),
    "counter": (LINEARIZABLE, check_key),
    "list": (LINEARIZABLE, check_key),
    "expiring": (f"{LINEARIZABLE}, and no key expires early or late, or reappears", check_key),
    "set": ("every acknowledged element is in every later read", _check_set),
    "queue": ("every job is delivered to one client, in order", check_queue),
    "ids": ("ids are unique and monotonically increasing", _check_ids),
    "bank": ("the total never changes", _check_own_bank),
    "fenced": ("no write from a stale lock holder is accepted", _check_fenced),
    "block": ("transactions are atomic, and a single order explains every reply", _check_block),
    "txn": (LEVELS[DEFAULT_LEVEL].promise, check_transactions),
    "record": (f"{LINEARIZABLE}, also those from hooks, history and indexes", check_record),
    "tally": ("all nodes converge to the sum of all acknowledged increments", check_counter),
    "cart": ("all nodes converge to the elements that were added and not removed", check_or_set),
    "latest": ("all nodes converge to the same value", check_lww_register),
    "eventual-ttl": ("no TTL is lost, shortened or restored, on any replica", check_ttl),
    "eventual-list": ("no element is lost, resurrected or reordered, on any replica", check_list),
    "eventual-hash": ("no field or increment is lost and no overwritten value reappears, on any replica", check_hash),
    "jepsen-bank": (DEFAULT_RULES.promise, check_bank),
    "jepsen-counter": ("every read lies between the bounds that the increments allow", check_bounds),
}
"""The guaranteed property and the checker of each model."""
