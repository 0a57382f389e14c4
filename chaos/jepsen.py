"""Reads Jepsen's histories (``history.edn``), so that our checkers can give a second opinion.

It knows the workloads that can be checked key by key: registers (``read``, ``write``, ``cas``), sets (``add``, ``read``),
queues (``enqueue``, ``dequeue``, ``drain``) and lists with one ``append`` or ``r`` per transaction. Values of
``jepsen.independent`` have their key in front. Only the events of ``:process :nemesis`` are skipped; anything else that
is not understood is an error.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final, TypeAlias

from chaos import edn
from chaos.checkers.signatures import excerpt, frozen, mismatch, not_one_of
from chaos.history import EVENT_TYPES, NEVER, Action, Model, Operation, gc_paused, is_time

_ACTIONS: Final[dict[Model, dict[str, Action]]] = {
    "register": {"read": "read", "write": "write", "cas": "change"},
    "set": {"read": "read", "add": "add"},
    "queue": {"enqueue": "push", "dequeue": "pop", "drain": "drain"},
    "list": {"r": "read", "append": "append"},
}
_SUPPORTED: Final = "read, write and cas; add and read; enqueue, dequeue and drain; txn with append and r"
_READS: Final = frozenset({"read", "r", "dequeue", "drain"})
_NANOSECONDS: Final = 1e9


@dataclass(slots=True)
class _Event:
    """An invocation or a completion by a client."""

    line: int
    type: Any
    process: int
    f: str
    value: Any
    time: Any

    def error(self, problem: str) -> ValueError:
        return ValueError(f"line {self.line}: {problem}")


_Pair: TypeAlias = tuple[_Event, _Event | None]


@gc_paused()
def operations(text: str) -> list[Operation]:
    """Return the operations in the order of invocation. Raises ValueError with line and field."""
    events = list(_events(text))
    if not events:
        raise ValueError("operations of clients are missing")
    _set_times(events)
    pairs = _pairs(events)
    if pairs[0][0].f == "txn":
        for invoked, end in pairs:
            _unwrap_transaction(invoked, end)
    model = _model(pairs)
    keyed = model == "list" or _have_keys([invoked for invoked, _ in pairs])
    return [operation for invoked, end in pairs for operation in _operations(model, keyed, invoked, end)]


def _events(text: str) -> Iterator[_Event]:
    index, key = -NEVER, None
    for line, item in edn.entries(text):
        if not isinstance(item, dict):
            raise ValueError(f"line {line}: expected a map with :process, :type, :f and :value; found {excerpt(item)}")  # noqa: TRY004 -- bad input, not a caller's mistake
        if item.get("process") == "nemesis":
            continue
        try:
            event = _Event(line, item["type"], item["process"], item["f"], item.get("value"), item.get("time"))
        except KeyError as error:
            raise ValueError(f"line {line}: field {error.args[0]} is missing") from None
        if event.type not in EVENT_TYPES:
            raise event.error(not_one_of("type", event.type, EVENT_TYPES))
        if type(event.process) is not int:
            raise event.error(f"field process is {excerpt(event.process)}; expected an integer or :nemesis")
        if not isinstance(event.f, str):
            raise event.error(f"field f is {excerpt(event.f)}; expected a keyword")
        if event.time is not None and not is_time(event.time):
            raise event.error(f"field time is {excerpt(event.time)}; expected a number of nanoseconds")
        if "value" not in item and event.type == ("ok" if event.f in _READS else "invoke"):
            raise event.error("field value is missing")
        if type(following := item.get("index")) is int:
            if following < index:
                raise event.error(f"field index goes back from {index} to {following}; sort the events by it")
            index = following
        if "key" in item:
            if key is not None and item["key"] != key:
                raise event.error("field key is not supported; give each value as [key value] instead")
            key = item["key"]
        yield event


def _set_times(events: Sequence[_Event]) -> None:
    """Assign each event a time. As in Knossos, the event order is authoritative; timestamps are kept only if they agree
    with it.
    """
    times = [event.time / _NANOSECONDS for event in events if event.time is not None]
    usable = len(times) == len(events) and all(before < after for before, after in pairwise(times))
    for position, event in enumerate(events):
        event.time = times[position] if usable else float(position + 1)


def _pairs(events: Sequence[_Event]) -> list[_Pair]:
    """Return each invocation with its completion, if it has one."""
    pairs: list[_Pair] = []
    pending: dict[int, int] = {}
    for event in events:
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
                raise _differs("f", event, event.f, invoked, invoked.f)
            pairs[position] = (invoked, event)
    return pairs


def _differs(field: str, end: _Event, found: Any, invoked: _Event, expected: Any) -> ValueError:
    return end.error(
        f"field {field} has {excerpt(found)}, but the invocation in line {invoked.line} has {excerpt(expected)}"
    )


def _unwrap_transaction(invoked: _Event, end: _Event | None) -> None:
    """Rewrite, in place, the events of a Jepsen transaction that has a single micro-operation as a plain operation.

    For example, ``:txn [[:append k v]]`` becomes ``:append [k v]``.
    """
    if invoked.f != "txn":
        raise invoked.error(f"field f is {excerpt(invoked.f)} in a history of transactions")
    for event in (invoked, end) if end is not None and end.type == "ok" else (invoked,):
        if isinstance(event.value, list) and len(event.value) > 1:
            raise event.error("field value has several micro-operations; Elle checks those, this checker needs one")
        part = event.value[0] if isinstance(event.value, list) and event.value else None
        if not isinstance(part, list) or len(part) != 3 or part[0] not in ("r", "append"):
            raise event.error(
                f"field value is {excerpt(event.value)}; expected [[:r key list]] or [[:append key value]]"
            )
        event.f, event.value = part[0], part[1:]
        if event.f != invoked.f:
            raise _differs("value", event, event.f, invoked, invoked.f)


def _model(pairs: Sequence[_Pair]) -> Model:
    """Return the first checker model, such as register or queue, that supports every ``:f`` in the Jepsen history.
    Raise ValueError if none does.
    """
    models = list(_ACTIONS)
    for invoked, _ in pairs:
        models = [name for name in models if invoked.f in _ACTIONS[name]]
        if not models:
            raise invoked.error(f"field f is {excerpt(invoked.f)}; a history may have one of these: {_SUPPORTED}")
    return models[0]


def _is_pair(value: Any) -> bool:
    return type(value) is list and len(value) == 2


def _have_keys(invocations: Sequence[_Event]) -> bool:
    """Return whether the history's values are ``[key value]`` pairs, as with ``jepsen.independent``. In that case a
    read is invoked with ``[key nil]`` and a cas with ``[key [old new]]``.
    """
    reads = [event for event in invocations if event.f in _READS]
    if any(_is_pair(event.value) and event.value[1] is None for event in reads):
        return True
    if not all(_is_pair(event.value) for event in invocations):
        return False
    changes = [event.value for event in invocations if event.f == "cas"]
    if changes:
        return all(not _is_pair(key) and _is_pair(change) for key, change in changes)
    if reads:
        raise reads[0].error("field value is ambiguous: invoke a read with nil, or with [key nil] if there are keys")
    return False


def _split(event: _Event) -> tuple[Any, Any]:
    if not _is_pair(event.value):
        raise event.error(f"field value is {excerpt(event.value)}; this history has keys, so it must be [key value]")
    return event.value[0], event.value[1]


def _key_name(key: Any) -> str:
    """Convert a Jepsen key to a string, such that different keys get different strings. For example, the keys 1, "1"
    and :1 must remain three separate registers.
    """
    return key if type(key) is str and key.isidentifier() and key not in {"None", "True", "False"} else repr(key)


def _operations(model: Model, keyed: bool, invoked: _Event, end: _Event | None) -> Iterator[Operation]:
    """Convert a Jepsen invocation and its completion to the checkers' :class:`Operation`, and yield it.

    A queue drain that returns a set says nothing about order. It therefore yields several concurrent operations: one
    pop per element, and one pop that finds the queue empty.
    """
    action = _ACTIONS[model][invoked.f]
    key, argument = _split(invoked) if keyed else (model, invoked.value)
    if problem := mismatch(model, action, argument, is_reply=False):
        raise invoked.error(problem)
    name = _key_name(key)
    if end is None or end.type != "ok":
        if end is None or end.type == "info":
            yield Operation(invoked.process, model, action, name, argument, "info", None, invoked.time, NEVER)
        else:
            yield Operation(invoked.process, model, action, name, argument, "fail", None, invoked.time, end.time)
        return
    results = [_result(model, keyed, invoked, end)]
    if action == "drain" and isinstance(results[0], edn.Set):
        if None in results[0]:
            raise end.error("field value contains nil, which cannot be a job")
        action, results = "pop", [*results[0], None]
    for result in results:
        yield Operation(invoked.process, model, action, name, argument, "ok", result, invoked.time, end.time)


def _result(model: Model, keyed: bool, invoked: _Event, end: _Event) -> Any:
    """Return the reply of an acknowledged operation in the form of our own histories."""
    if invoked.f not in _READS:
        if end.value is not None and frozen(end.value) != frozen(invoked.value):
            raise _differs("value", end, end.value, invoked, invoked.value)
        return True if invoked.f == "cas" else None
    result = end.value
    if keyed:
        key, result = _split(end)
        if frozen(key) != frozen(invoked.value[0]):
            raise _differs("value", end, end.value, invoked, invoked.value)
    if model == "set" and type(result) is int:
        raise end.error("field value is a number: Jepsen's counter workload is not supported")
    if result is None and model in {"set", "list"}:
        result = []
    if model == "list" and isinstance(result, edn.Set):
        raise end.error("field value is a set; a list must be read as a vector")
    if problem := mismatch(model, _ACTIONS[model][invoked.f], result, is_reply=True):
        raise end.error(problem)
    return result
