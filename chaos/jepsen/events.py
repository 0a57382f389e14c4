"""Validates the events of a Jepsen history, and pairs each invocation with its completion."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any, Final, TypeAlias

from chaos.checkers.signatures import excerpt, not_one_of
from chaos.history import EVENT_TYPES, NEVER, Action, Model, Operation, is_time

READS: Final = frozenset({"read", "r", "dequeue", "drain"})
"""The functions whose value is in the completion."""
_NANOSECONDS: Final = 1e9


@dataclass(slots=True)
class Event:
    """An invocation or a completion by a client."""

    line: int | str
    """The line, followed by the number of the event if it is not the first of its line."""
    type: Any
    process: Any
    f: str
    value: Any
    time: Any

    def error(self, problem: str) -> ValueError:
        """Return an error that names the line of this event."""
        return ValueError(f"line {self.line}: {problem}")

    def differs(self, field: str, invoked: Event) -> ValueError:
        """Return the error for a completion that contradicts its invocation in ``field``."""
        found, expected = excerpt(getattr(self, field)), excerpt(getattr(invoked, field))
        return self.error(f"field {field} has {found}, but the invocation in line {invoked.line} has {expected}")


Pair: TypeAlias = tuple[Event, Event | None]
"""An invocation, and its completion if it has one."""


def pairs_of(entries: Iterable[tuple[int, Any]]) -> list[Pair]:
    """Return the clients' operations in the order of invocation, given the values of a file with their lines."""
    events = list(_events(entries))
    if not events:
        raise ValueError("operations of clients are missing")
    _set_times(events)
    if all(event.type != "invoke" and event.f == "txn" for event in events):
        # Elle accepts bare completions. Nothing says when they began, so all of them are concurrent.
        began = events[0].time - 1
        for position, event in enumerate(events):
            event.process = position if event.process is None else event.process
        return [(replace(event, type="invoke", time=began), event) for event in events]
    return _pair(events)


def operation_of(pair: Pair, model: Model, action: Action, key: str, argument: Any, result: Any) -> Operation:
    """Return an operation with the process, outcome and times of ``pair``."""
    invoked, end = pair
    if end is None or end.type == "info":
        return Operation(invoked.process, model, action, key, argument, "info", None, invoked.time, NEVER)
    outcome: Final = "ok" if end.type == "ok" else "fail"
    return Operation(invoked.process, model, action, key, argument, outcome, result, invoked.time, end.time)


def is_transaction(value: Any) -> bool:
    """Return whether ``value`` begins with a micro-operation, such as ``[:append key value]``."""
    first = value[0] if isinstance(value, list) and value else None
    return isinstance(first, list) and len(first) in {2, 3} and first[0] in ("append", "r", "w")


def _events(entries: Iterable[tuple[int, Any]]) -> Iterator[Event]:
    index, key = -NEVER, None
    indexes: dict[int | None, int] = {}
    previous = None
    for number, (began, item) in enumerate(entries, 1):
        line, previous = f"{began} (event {number})" if began == previous else began, began
        if not isinstance(item, dict):
            raise ValueError(f"line {line}: expected a map with :process, :type, :f and :value; found {excerpt(item)}")  # noqa: TRY004 -- bad input, not a caller's mistake
        if item.get("process") == "nemesis":
            continue
        event = _event(line, item)
        if type(following := item.get("index")) is int:
            repeats_invocation = event.type != "invoke" and following == indexes.get(event.process)
            if following < index and not repeats_invocation:
                raise event.error(f"field index goes back from {index} to {following}; sort the events by it")
            index, indexes[event.process] = max(index, following), following
        if "key" in item:
            if key is not None and item["key"] != key:
                raise event.error("field key is not supported; give each value as [key value] instead")
            key = item["key"]
        yield event


def _event(line: int | str, item: dict[Any, Any]) -> Event:
    value, f = item.get("value"), item.get("f")
    event = Event(line, item.get("type"), item.get("process"), "txn" if f is None else f, value, item.get("time"))
    if "type" not in item:
        raise event.error("field type is missing")
    if event.type not in EVENT_TYPES:
        raise event.error(not_one_of("type", event.type, EVENT_TYPES))
    # Elle ignores :f, so its histories often have none.
    if f is None and event.type in ("invoke", "ok") and value != [] and not is_transaction(value):
        raise event.error("field f is missing")
    if event.process is not None and type(event.process) is not int:
        raise event.error(f"field process is {excerpt(event.process)}; expected an integer or :nemesis")
    if not isinstance(event.f, str):
        raise event.error(f"field f is {excerpt(event.f)}; expected a keyword")
    if event.time is not None and not is_time(event.time):
        raise event.error(f"field time is {excerpt(event.time)}; expected a number of nanoseconds")
    if "value" not in item and event.type == ("ok" if event.f in READS else "invoke"):
        raise event.error("field value is missing")
    return event


def _set_times(events: Sequence[Event]) -> None:
    """Assign each event a time. As in Knossos, the event order is authoritative; timestamps are kept only if they agree
    with it.
    """
    times = [event.time / _NANOSECONDS for event in events if event.time is not None]
    usable = len(times) == len(events) and all(before < after for before, after in pairwise(times))
    for position, event in enumerate(events):
        event.time = times[position] if usable else float(position + 1)


def _pair(events: Sequence[Event]) -> list[Pair]:
    pairs: list[Pair] = []
    pending: dict[int, int] = {}
    for event in events:
        if event.process is None:
            raise event.error("field process is missing")
        position = pending.pop(event.process, None)
        if event.type == "invoke":
            if position is not None:
                line = pairs[position][0].line
                raise event.error(f"process {event.process} has not completed the operation of line {line}")
            pending[event.process] = len(pairs)
            pairs.append((event, None))
        elif position is None:
            raise event.error(f"process {event.process} completes an operation that it has not invoked")
        else:
            invoked = pairs[position][0]
            if event.f != invoked.f:
                raise event.differs("f", invoked)
            pairs[position] = (invoked, event)
    return pairs
