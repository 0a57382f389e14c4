"""Linearizability checker: searches for a total order of a history's operations that explains every reply.

The order must respect real time: an operation takes effect once, between its invocation and its completion.
Linearizability is local (Herlihy and Wing 1990, theorem 1), so each key is checked separately. A failed operation
(``fail``) is excluded, so observing its effect is a violation. An indeterminate operation (``info``) may take effect at
any time after its invocation, or never.

The algorithm is Wing and Gong's search (1993) with Lowe's memoization of configurations (2017), run in time order. A
configuration is a model state and the set of pending operations that have taken effect. An invocation adds a pending
operation. A completion keeps only the configurations in which that operation has taken effect, possibly after other
pending operations. If none is left, the history is not linearizable, and that operation is reported.

These rules prune the search:

- A read that matches the state takes effect as early as possible, since it changes nothing.
- Indeterminate operations with the same action and argument are interchangeable, so only the first is tried.
- If two configurations differ only in that one has used additional indeterminate operations, that one is dropped.
- An indeterminate write whose value was never read is omitted: a valid order with it is also valid without it.
- An acknowledged write whose value was never read takes effect just before the first write that can hide it.
- For lists, every read must be a prefix of the longest read, which gives each value its position. The state is then
  just a length, and almost no search is needed. If a value is appended twice, the state is the whole list.
- For counters that are only incremented, the replies determine the order in the same way.

tests/unit/chaos/test_checker_oracle.py compares these rules with a brute-force search.

A value with a TTL has a time from which it may have expired and a time from which it must have expired (EARLY_S and
LATE_S allow for clock skew). Between the two, the search tries both cases. A value that was observed as expired cannot
reappear.

Caveat: a register with many concurrent writers has exponentially many configurations. At CONFIGURATIONS_MAX the result
for the key is unknown, which does not mean valid. Use more keys in that case.
"""

from __future__ import annotations

import heapq
import time
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, TypeAlias

from chaos.checkers.signatures import SIGNATURES, frozen, mismatch
from chaos.history import NEVER, Operation

CONFIGURATIONS_MAX: Final = 200_000
"""The maximum number of configurations explored for one completion. Beyond it, the result for the key is unknown."""
_COMPARISONS: Final = 100
"""The number of set comparisons that cost as much as exploring one configuration."""
_ELEMENTS: Final = 10
"""A state with this many elements counts as one more configuration, which bounds the memory of a search over lists."""
OUT_OF_TIME: Final = "the time limit was reached"

EARLY_S: Final = 0.25
"""How many seconds early a value may expire, because the clocks of two leaders can differ."""
LATE_S: Final = 10.0
"""How many seconds late a value may expire, because the cluster's clock does not advance without a leader."""

_IMPOSSIBLE: Final = object()
Step: TypeAlias = Callable[[Any], Any]
"""Returns the state after an operation, or _IMPOSSIBLE if the operation's reply contradicts the state."""


class _ExpiringValue(NamedTuple):
    """A value with a TTL."""

    value: Hashable
    earliest: float
    """The time from which the value may have expired."""
    latest: float
    """The time from which the value must have expired."""


class Dependency(NamedTuple):
    """An edge of a cycle of transactions: the reason why one must precede the next."""

    kind: str
    """``ww``, ``wr``, ``rw`` or ``realtime``."""
    key: str
    """The list that shows the dependency, as text. It is empty for ``realtime``."""
    explanation: str
    """A sentence, which calls the transactions of the cycle T1, T2 and so on."""
    earlier: Any = None
    """The element that the first transaction appended, for ``ww`` and ``wr``."""
    later: Any = None
    """The element that the second transaction appended, for ``ww`` and ``rw``."""


@dataclass(frozen=True, slots=True)
class Violation:
    """An anomaly that makes the history of a key invalid."""

    key: str
    reason: str
    operations: tuple[Operation, ...] = ()
    """The operations that demonstrate the anomaly, if specific ones do."""
    anomaly: str = ""
    """The anomaly's usual name, such as G-single, if it has one."""
    cycle: tuple[Dependency, ...] = ()
    """If the anomaly is a cycle, the dependency from each of ``operations`` to the next."""
    elements: tuple[tuple[Any, Any], ...] = ()
    """For another anomaly of transactions, the key and value of each list element that it is about."""

    def __str__(self) -> str:
        return "\n    ".join([f"{self.key}: {self.reason}", *map(str, self.operations)])


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of checking a whole history."""

    operations: int
    keys: int
    violations: tuple[Violation, ...]
    undecided: tuple[str, ...]
    """Keys that could not be checked."""

    @property
    def linearizable(self) -> bool:
        """Whether the history is non-empty, every key was checked, and no key has a violation."""
        return self.operations > 0 and not self.violations and not self.undecided

    def __str__(self) -> str:
        head = f"{self.operations} operations on {self.keys} keys: "
        if self.linearizable:
            return head + "linearizable"
        lines = [*map(str, self.violations), *(f"{key}: unknown" for key in self.undecided)]
        return "\n".join([head + "NOT shown to be linearizable", *lines])


class UndecidedError(Exception):
    """A key could not be checked; the message says why."""


@dataclass(slots=True)
class _Task:
    """An operation together with its transition function in the model."""

    operation: Operation
    step: Step
    equivalence_key: Hashable = None
    """If set, indeterminate operations with the same value here are interchangeable although their arguments differ."""
    reads: bool = False
    overwrites: bool = False
    """Whether it sets the state regardless of the previous one."""
    is_unread: bool = False


def _equivalence_key(task: _Task) -> Hashable:
    """Return a key for grouping indeterminate operations. Operations with equal keys have the same effect, so the
    linearizability search can treat them as interchangeable.
    """
    operation = task.operation
    if task.equivalence_key is not None:
        return task.equivalence_key
    # The earliest expiry of a value depends on when the operation was invoked.
    return operation.action, frozen(operation.argument), operation.invoked if operation.model == "expiring" else None


def check(operations: Iterable[Operation]) -> Verdict:
    """Check a history for linearizability. Raise ValueError if a key is used with two different models."""
    operations = list(operations)
    by_key: defaultdict[str, list[Operation]] = defaultdict(list)
    for operation in operations:
        by_key[operation.key].append(operation)
    violations: list[Violation] = []
    undecided: list[str] = []
    for key, history in sorted(by_key.items()):
        try:
            require_well_formed(history)
            violations += check_key(key, history)
        except UndecidedError:
            undecided.append(key)
    if not any(map(observes, operations)):
        undecided = sorted(by_key)
    return Verdict(len(operations), len(by_key), tuple(violations), tuple(undecided))


def require_well_formed(history: Iterable[Operation]) -> None:
    """Raise UndecidedError if an operation is malformed: its outcome is unrecognized, or its action, argument or reply
    does not fit its model (register, list and so on).
    """
    for operation in history:
        problem = mismatch(operation.model, operation.action, operation.argument, is_reply=False)
        if operation.outcome == "ok":
            problem = problem or mismatch(operation.model, operation.action, operation.result, is_reply=True)
        elif operation.outcome not in {"fail", "info"}:
            problem = f"the outcome is {operation.outcome!r}"
        if problem:
            raise UndecidedError(f"an operation of process {operation.process} was not understood: {problem}")


def observes(one: Operation) -> bool:
    """Return whether an operation's reply reveals something about the key's state, as a successful read does. Only such
    an operation can contradict the rest of the history.
    """
    signature = SIGNATURES.get(one.model, {}).get(one.action)
    if one.outcome != "ok" or signature is None or not signature.observes:
        return False
    return bool(one.result) if one.action == "change" else one.action != "append" or one.result is not None


def check_key(key: str, history: Sequence[Operation], until: float = NEVER) -> list[Violation]:
    """Check the operations on one key for linearizability, and return the violations. The operations must have passed
    :func:`require_well_formed`.

    Raises UndecidedError if the search needs more than CONFIGURATIONS_MAX states, or when ``time.monotonic()`` passes
    ``until``.
    """
    models = {operation.model for operation in history}
    if len(models) > 1:
        raise ValueError(f"key {key!r} is used as {' and '.join(sorted(models))}")
    effective = [
        operation
        for operation in history
        if operation.outcome != "fail" and (operation.outcome == "ok" or operation.action != "read")
    ]
    model = models.pop()
    if model == "list":
        if has_duplicates(operation.argument for operation in effective if operation.action == "append"):
            return check_sequence(key, effective, (), until)
        found, tasks = _list_tasks(key, history, effective)
        if found:
            return found
        initial: Any = 0
    elif model == "counter":
        tasks, initial = [_counter_task(operation) for operation in effective], 0
    elif model == "expiring":
        tasks, initial = [_expiring_task(operation) for operation in effective], None
    elif model == "register":
        tasks, initial = _register_tasks(effective), None
    else:
        raise UndecidedError(f"the linearizability checker has no model for a {model}")
    return _violations(key, _search(tasks, initial, until))


def check_sequence(key: str, history: Sequence[Operation], initial: Sequence[Any], until: float) -> list[Violation]:
    """Check the history of a list or queue for linearizability, using the whole content as the model state. This check
    is slow, but assumes nothing about the values.
    """
    tasks = [
        _sequence_task(operation)
        for operation in history
        if operation.outcome == "ok" or (operation.outcome == "info" and operation.action != "read")
    ]
    return _violations(key, _search(tasks, frozen(list(initial)), until))


def has_duplicates(values: Iterable[Any]) -> bool:
    """Return whether any value occurs twice."""
    hashable = list(map(frozen, values))
    return len(set(hashable)) < len(hashable)


def _violations(key: str, unexplained: Operation | None) -> list[Violation]:
    if unexplained is None:
        return []
    reason = f"no order of the operations on this {unexplained.model} explains a reply"
    return [Violation(key, reason, (unexplained,))]


# ---------------------------------------------------------------- models
def _register_tasks(history: Sequence[Operation]) -> list[_Task]:
    read = {frozen(operation.result) for operation in history if operation.action == "read"}
    read |= {frozen(operation.argument[0]) for operation in history if operation.action == "change"}
    # An ``observe`` says that the register does not hold its argument. Even a write that was never read can explain it.
    keeps_unread = any(operation.action == "observe" for operation in history)
    tasks = []
    for operation in history:
        if operation.action == "read":
            tasks.append(_Task(operation, _expect(frozen(operation.result)), reads=True))
        elif operation.action == "observe":
            tasks.append(_Task(operation, _expect_other(frozen(operation.argument)), reads=True))
        elif operation.action == "change":
            old, new = map(frozen, operation.argument)
            if operation.outcome == "ok" and not operation.result:
                continue  # WATCH also aborts when the value is the expected one, so this says nothing about the state
            if operation.outcome == "ok" or new in read:
                tasks.append(_Task(operation, _transition(old, new)))
        else:
            is_unread = not keeps_unread and frozen(operation.argument) not in read
            if operation.outcome == "ok" or not is_unread:
                step = _set_state(frozen(operation.argument))
                tasks.append(_Task(operation, step, overwrites=True, is_unread=is_unread))
    return tasks


def _sequence_task(one: Operation) -> _Task:
    """Return the list or queue operation ``one`` paired with its state transition for the linearizability search. The
    model state is a tuple of the elements.
    """
    known, argument, result = one.outcome == "ok", frozen(one.argument), frozen(one.result)
    if one.action == "read":
        return _Task(one, _expect(result), reads=True)
    if one.action == "drain":
        return _Task(one, _transition(result, ()) if known else _set_state(()))
    if one.action == "pop":
        head = () if result is None else (result,)
        return _Task(one, lambda state: state[1:] if not known or state[:1] == head else _IMPOSSIBLE)
    length = one.result if known and one.action == "append" else None
    return _Task(one, lambda state: (*state, argument) if length in {None, len(state) + 1} else _IMPOSSIBLE)


def _expiring_task(one: Operation) -> _Task:
    """Return the operation ``one``, on a key with a TTL, paired with its state transition for the linearizability
    search.

    The model state is an :class:`_ExpiringValue`, or None if the key is absent. Expiry is a separate step that the
    search takes. No operation may observe a value after the latest time at which it can expire.
    """
    if one.action == "read":
        wanted = frozen(one.result)
        return _Task(
            one,
            lambda state: state if _value(state) == wanted and not _overdue(state, one) else _IMPOSSIBLE,
            reads=True,
        )
    value, ttl_ms = one.argument if one.action in {"write", "replace"} else (None, one.argument)
    ttl_s = ttl_ms / 1000 if one.action != "keep" and ttl_ms else NEVER
    earliest, latest = one.invoked + ttl_s - EARLY_S, one.completed + ttl_s + LATE_S

    def step(state: _ExpiringValue | None) -> Any:
        if one.action == "write":
            return _ExpiringValue(frozen(value), earliest, latest)
        if _overdue(state, one):
            return _IMPOSSIBLE
        found = state
        if one.action == "keep" and found is not None and found.earliest == NEVER:
            found = None  # PERSIST returns 0 for a key without a TTL
        if one.outcome == "ok" and one.result != (found is not None):
            return _IMPOSSIBLE
        return (
            state
            if found is None
            else _ExpiringValue(found.value if value is None else frozen(value), earliest, latest)
        )

    return _Task(one, step)


def _overdue(state: _ExpiringValue | None, one: Operation) -> bool:
    """Return whether the key's value, ``state``, must have expired before the operation ``one`` was invoked."""
    return state is not None and one.invoked > state.latest


def _value(state: _ExpiringValue | None) -> Hashable:
    return None if state is None else state.value


def _counter_task(one: Operation) -> _Task:
    if one.action == "read":
        return _Task(one, _expect(int(one.result or 0)), reads=True)
    amount = int(one.argument)
    if one.outcome == "ok":
        return _Task(one, _transition(int(one.result) - amount, int(one.result)))
    return _Task(one, lambda state: state + amount)


def _list_tasks(
    key: str, history: Sequence[Operation], effective: Sequence[Operation]
) -> tuple[list[Violation], list[_Task]]:
    """Prepare the linearizability search for an append-only list, using the list's length as the model state.

    Return the violations that are evident without a search, such as a read that is not a prefix of the longest read,
    and the operations as tasks for the search.
    """
    reads = [operation for operation in effective if operation.action == "read"]
    longest = max(reads, key=lambda operation: len(operation.result), default=None)
    order = [] if longest is None else [frozen(value) for value in longest.result]
    found = _unexpected_values(key, history, order, longest)
    for operation in reads:
        if [frozen(value) for value in operation.result] != order[: len(operation.result)] and longest is not None:
            found.append(
                Violation(
                    key, "one read is not a prefix of another: elements were lost or reordered", (operation, longest)
                )
            )
    positions = {value: number for number, value in enumerate(order, 1)}
    needed_beyond = _needed_beyond(effective, len(order))
    tasks = []
    for operation in effective:
        if operation.action == "read":
            tasks.append(_Task(operation, _expect(len(operation.result)), reads=True))
            continue
        at = positions.get(frozen(operation.argument))
        if operation.outcome == "ok" and operation.result is not None:
            length = int(operation.result)
            if longest is not None and at != length and (at is not None or length <= len(order)):
                reason = f"the append returned length {length}, but its value is read {f'at {at}' if at else 'nowhere'}"
                found.append(Violation(key, reason, (operation, longest)))
            at = length
        elif operation.outcome == "info" and at is None and not needed_beyond:
            continue  # the value was never read, and no later append depends on it
        tasks.append(
            _Task(operation, _append_beyond(len(order)), equivalence_key="unread")
            if at is None
            else _Task(operation, _transition(at - 1, at))
        )
    return found, tasks


def _needed_beyond(history: Sequence[Operation], length: int) -> bool:
    """Return whether an acknowledged append reported a list length greater than ``length``, the length of the longest
    read.
    """
    return any(
        operation.action == "append" and operation.outcome == "ok" and (operation.result or 0) > length
        for operation in history
    )


def _unexpected_values(
    key: str, history: Sequence[Operation], order: Sequence[Hashable], longest: Operation | None
) -> list[Violation]:
    """Report values that were read twice, were never appended, or whose append failed."""
    if longest is None:
        return []
    found = []
    failed_first = sorted(
        history, key=lambda operation: operation.outcome != "fail"
    )  # a retry replaces the attempt that failed
    appends = {frozen(operation.argument): operation for operation in failed_first if operation.action == "append"}
    seen: set[Hashable] = set()
    for value in order:
        operation = appends.get(value)
        if value in seen:
            found.append(Violation(key, f"{value!r} was applied twice", tuple(filter(None, (operation, longest)))))
        elif operation is None:
            found.append(Violation(key, f"{value!r} was read, but no client appended it", (longest,)))
        elif operation.outcome == "fail":
            found.append(
                Violation(key, f"{value!r} is present, although its write definitely failed", (operation, longest))
            )
        seen.add(value)
    return found


def _expect(value: Any) -> Step:
    return lambda state: state if state == value else _IMPOSSIBLE


def _expect_other(value: Hashable) -> Step:
    return lambda state: _IMPOSSIBLE if state == value else state


def _set_state(value: Any) -> Step:
    return lambda _state: value


def _transition(before: Any, after: Any) -> Step:
    return lambda state: after if state == before else _IMPOSSIBLE


def _append_beyond(length: int) -> Step:
    return lambda state: state + 1 if state >= length else _IMPOSSIBLE


# ---------------------------------------------------------------- search
_Configuration: TypeAlias = tuple[Any, int]
"""A model state, and a bit set of the pending operations that have taken effect."""


class _PendingOperations:
    """The operations that have been invoked but not completed. Each is assigned a bit while it is pending."""

    def __init__(self) -> None:
        self._free: list[int] = []
        self._used = 0
        self.unknown_bits = self.unread_bits = 0
        self.reads: dict[int, _Task] = {}
        self.known: dict[int, _Task] = {}
        self.unknown: defaultdict[Hashable, list[tuple[int, _Task]]] = defaultdict(list)

    def add(self, task: _Task) -> int:
        """Add an invoked operation and return its bit."""
        if self._free:
            bit = heapq.heappop(self._free)
        else:
            bit = 1 << self._used
            self._used += 1
        if task.reads:
            self.reads[bit] = task
        elif task.operation.completed == NEVER:
            self.unknown_bits |= bit
            self.unknown[_equivalence_key(task)].append((bit, task))
        else:
            self.known[bit] = task
            self.unread_bits |= bit if task.is_unread else 0
        return bit

    def remove(self, bit: int) -> None:
        """Remove a completed operation and free its bit."""
        self.reads.pop(bit, None)
        self.known.pop(bit, None)
        self.unread_bits &= ~bit
        heapq.heappush(self._free, bit)

    def successors(self, configuration: _Configuration) -> list[_Configuration]:
        """Return the search configurations (model state, operations that have taken effect) that follow from
        ``configuration`` when one more pending operation takes effect.
        """
        state, done = configuration
        for bit, task in self.reads.items():
            if not done & bit and task.step(state) is not _IMPOSSIBLE:
                return [(state, done | bit)]
        found = []
        for bit, task in self.known.items():
            if not done & bit and (after := task.step(state)) is not _IMPOSSIBLE:
                found.append((after, done | bit | (self.unread_bits if task.overwrites else 0)))
        for alike in self.unknown.values():
            following = next(((bit, task) for bit, task in alike if not done & bit), None)
            if following is not None and (after := following[1].step(state)) is not _IMPOSSIBLE:
                found.append((after, done | following[0]))
        return found


def _search(tasks: Sequence[_Task], initial: Any, until: float) -> Operation | None:
    """Return the first operation, in completion order, that cannot be linearized, or None if all can.

    Raise UndecidedError if the search needs more than CONFIGURATIONS_MAX states, or runs past the time ``until``.
    """
    events: list[tuple[float, int, int]] = []
    for number, task in enumerate(tasks):
        events.append((task.operation.invoked, 0, number))
        if task.operation.completed != NEVER:
            events.append((task.operation.completed, 1, number))
    events.sort()  # on ties invocations come first, so that equal timestamps count as concurrent
    pending = _PendingOperations()
    bits: dict[int, int] = {}
    configurations: set[_Configuration] = {(initial, 0)}
    for now, is_end, number in events:
        if not is_end:
            bits[number] = pending.add(tasks[number])
            continue
        configurations = _linearize_through(configurations, pending, bits[number], now, until)
        if not configurations:
            return tasks[number].operation
        pending.remove(bits.pop(number))
    return None


def _linearize_through(
    configurations: set[_Configuration], pending: _PendingOperations, bit: int, now: float, until: float
) -> set[_Configuration]:
    """Advance the linearizability search past the completion, at time ``now``, of the pending operation with this
    ``bit``.

    A configuration is a model state and a bit set of the pending operations that have taken effect. Return the
    reachable configurations in which the operation has taken effect, with its bit cleared.
    """
    kept: set[_Configuration] = set()
    visited: defaultdict[_Configuration, list[int]] = defaultdict(list)
    """For each configuration without its indeterminate bits, the sets of indeterminate operations that reached it."""
    unknown, explored = pending.unknown_bits, 0
    waiting: defaultdict[int, list[_Configuration]] = defaultdict(list)
    """The configurations to explore, by number of indeterminate operations used. The smallest number is
    explored first.
    """
    for item in configurations:
        waiting[(item[1] & unknown).bit_count()].append(item)
    while waiting:
        for state, done in waiting.pop(min(waiting)):
            used, ways = done & unknown, visited[state, done & ~unknown]
            explored += len(ways) // _COMPARISONS
            if any(way & used == way for way in ways):
                continue
            ways.append(used)
            explored += 1 + (len(state) // _ELEMENTS if type(state) is tuple else 0)
            if explored > CONFIGURATIONS_MAX:
                raise UndecidedError("too many concurrent or unknown operations to search; use more keys")
            if time.monotonic() > until:
                raise UndecidedError(OUT_OF_TIME)
            if done & bit:
                kept.add((state, done ^ bit))
                continue
            expired = [(None, done)] if isinstance(state, _ExpiringValue) and state.earliest <= now else []
            for item in pending.successors((state, done)) + expired:
                waiting[(item[1] & unknown).bit_count()].append(item)
    return kept
