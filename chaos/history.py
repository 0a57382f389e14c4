"""Records and loads histories: the invocations and completions of client operations, which the checkers verify.

A history is stored as JSON lines, one event per line, in the order of recording:

    {"time": 1.25, "process": 3, "type": "invoke", "model": "list", "action": "append", "key": "l1", "value": 17}
    {"time": 1.27, "process": 3, "type": "ok", "model": "list", "action": "append", "key": "l1", "value": 42}

``value`` is the argument in an ``invoke`` and the reply in an ``ok``. As in Jepsen, ``fail`` means that the operation
definitely did not happen and ``info`` that its outcome is indeterminate; both carry the reason in ``value``. An
invocation without a completion, for example because the client crashed, counts as ``info``.

A process is a client that runs one operation at a time. ``time`` is in seconds on a monotonic clock that all processes
of a history share.
"""

from __future__ import annotations

import gc
import json
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Literal, Self, TextIO, TypeAlias

from chaos import json_stream
from chaos.checkers.signatures import excerpt, mismatch, not_one_of
from raftkv.util.text_encoding import encoding_of

Model: TypeAlias = Literal[
    "register",
    "counter",
    "list",
    "expiring",
    "set",
    "queue",
    "bank",
    "fenced",
    "ids",
    "block",
    "record",
    "txn",
    "tally",
    "cart",
    "latest",
    "eventual-ttl",
    "eventual-list",
    "eventual-hash",
    "jepsen-bank",
    "jepsen-counter",
]
Action: TypeAlias = Literal[
    "read", "write", "change", "add", "remove", "append", "replace", "prolong", "keep", "push", "pop", "transfer", "enter",
    "leave", "take", "drain", "prepend", "clear", "observe", "expire", "persist", "txn",
]  # fmt: skip
"""The actions of each model, as ``action(argument) -> result``:

- register: read, write(value), change([old, new]) -> whether the compare-and-set succeeded.
- counter: read, add(amount) -> new value.
- list: read, append(value) -> new length.
- set: read, add(value).
- queue: read, push(value), pop -> value, drain -> values.
- expiring (a register with a TTL, where 0 ms means none): read, write([value, ms]). replace([value, ms]), prolong(ms)
  and keep (PERSIST) act only on an existing value and return whether they did.
- bank: read -> balances, transfer([from, to, amount]).
- ids: take -> number.
- fenced (a list of fencing tokens): read, enter(token) -> whether the write was accepted, leave.
- block (many keys written in one transaction): read -> the value, or a list if the keys differ; write(value).
- record (a register with hooks, history or an index): read, write(value), remove(a unique value), and
  observe([command, parameter]), which :mod:`chaos.checkers.records` explains.
- txn (a group of lists): txn(micro-operations) -> the same with the reads filled in, and read for a transaction without
  appends. As in Elle, a micro-operation is ["append", key, element] or ["r", key, elements].

The models of eventual databases are read on each node at the end of the test:

- tally (a counter): add(amount).
- cart (an observed-remove set): add(value), remove(value).
- latest (a last-writer-wins register): write(value).

Two models occur only in Jepsen's histories:

- jepsen-bank: read -> a map of balances, transfer([from, to, amount]).
- jepsen-counter: read, add(amount) without a reply.
"""
Outcome: TypeAlias = Literal["ok", "fail", "info"]

EVENTS_MAX: Final = 4_000_000
"""The maximum number of events in memory. Recording more raises OverflowError."""
_FIELDS: Final = ("time", "process", "type", "model", "action", "key", "value")
EVENT_TYPES: Final = ("invoke", "ok", "fail", "info")
_TIME_MAX: Final = 1e300
NEVER: Final = math.inf
"""The completion time of an indeterminate operation, which may take effect at any time after its invocation."""


@dataclass(frozen=True, slots=True)
class Operation:
    """An invocation paired with its completion."""

    process: int
    model: Model
    action: Action
    key: str
    argument: Any
    """The value that was written, added or appended; None for a read."""
    outcome: Outcome
    result: Any
    """The reply if ``outcome`` is ok, else the reason as text."""
    invoked: float
    """The invocation time in seconds."""
    completed: float
    """The completion time in seconds, or NEVER if the outcome is indeterminate."""

    def __str__(self) -> str:
        request = self.action if self.argument is None else f"{self.action} {self.argument!r}"
        end = "..." if self.completed == NEVER else f"{self.completed:.6f}"
        return f"[{self.invoked:.6f} .. {end}] process {self.process}: {request} -> {self.outcome} {self.result!r}"


class Call:
    """A pending operation. If its ``with`` block exits without a completion, the outcome is recorded as ``info``."""

    def __init__(self, recorder: Recorder, fields: dict[str, Any]) -> None:
        self._recorder = recorder
        self._fields = fields
        self._ended = False

    def ok(self, result: Any = None) -> None:
        """Record that the operation succeeded with this reply."""
        self._end("ok", result)

    def fail(self, reason: object) -> None:
        """Record that the operation definitely did not happen."""
        self._end("fail", str(reason))

    def info(self, reason: object) -> None:
        """Record that the outcome is indeterminate: the operation may have happened, or may still happen."""
        self._end("info", str(reason))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not self._ended:
            self.info("no verdict" if error is None else repr(error))

    def _end(self, outcome: Outcome, value: Any) -> None:
        if self._ended:
            raise ValueError(f"the operation has already completed: {self._fields}")
        self._ended = True
        self._recorder.record(outcome, self._fields, value)


class Recorder:
    """A thread-safe recorder of history events. With ``path``, each event is also written to that file as a line."""

    def __init__(self, path: Path | None = None, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._lock = threading.Lock()
        self._monotonic = monotonic
        self._started = monotonic()
        self._events: list[dict[str, Any]] = []
        self._file: TextIO | None = None if path is None else path.open("w", encoding="utf-8")

    def now(self) -> float:
        """Return the seconds since the history began."""
        return self._monotonic() - self._started

    def invoke(self, process: int, model: Model, action: Action, key: str, argument: Any = None) -> Call:
        """Record an invocation by ``process``. The caller records the completion on the returned object."""
        fields = {"process": process, "model": model, "action": action, "key": key}
        self.record("invoke", fields, argument)
        return Call(self, fields)

    def record(self, kind: Literal["invoke", "ok", "fail", "info"], fields: dict[str, Any], value: Any) -> None:
        """Add an event with the current time. Raise OverflowError if the history already holds EVENTS_MAX events."""
        with self._lock:
            if len(self._events) >= EVENTS_MAX:
                raise OverflowError(f"the history already holds the maximum of {EVENTS_MAX} events")
            event = {"time": self.now(), "type": kind, **fields, "value": value}
            self._events.append(event)
            if self._file is not None:
                self._file.write(json.dumps(event) + "\n")

    def operations(self) -> list[Operation]:
        """Return the operations recorded so far, in the order of invocation."""
        with self._lock:
            events = list(self._events)
        return pair(events)

    def recent_keys(self, events: int) -> list[tuple[Model, str]]:
        """Return the distinct keys of the last ``events`` events, each with its model."""
        with self._lock:
            return sorted({(event["model"], event["key"]) for event in self._events[-events:]})

    def close(self) -> None:
        """Close the file; closing twice does nothing."""
        with self._lock:
            if self._file is not None:
                self._file.close()
                self._file = None


def read_text(path: Path) -> str:
    """Return the text of a history file in any encoding that editors use, with LF as its only line ending.

    Raises OSError, and ValueError with the line if the file is not text.
    """
    data = path.read_bytes()
    encoding = encoding_of(data)
    if encoding == "utf-8-sig" and data[:4].count(0) == 2:  # UTF-16 without a byte order mark
        encoding = "utf-16-le" if data[0] else "utf-16-be"
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(error.encoding, "replace").count("\n") + 1
        raise ValueError(f"line {line}: not {error.encoding.upper()} text; decompress it or save it as UTF-8") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def load(path: Path, *, strict: bool = False) -> list[Operation]:
    """Return the operations of a history on disk. Raises OSError, and ValueError with line and field.

    With ``strict``, models, actions and values must also match :mod:`chaos.checkers.signatures`.
    """
    return parse(read_text(path), strict=strict)


@contextmanager
def gc_paused() -> Iterator[None]:
    """Pause the cycle collector, which would rescan the millions of objects of a history while they are created."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()


@gc_paused()
def parse(text: str, *, strict: bool = False) -> list[Operation]:
    """Parse a history from text, like :func:`load`."""
    return pair(_events(text, strict=strict))


def _events(text: str, *, strict: bool) -> Iterator[dict[str, Any]]:
    for line, event in json_stream.entries(text, unwrap=False):
        try:
            _validate(event, strict=strict)
        except ValueError as error:
            raise ValueError(f"line {line}: {error}") from None
        event["line"] = line
        yield event


def _validate(event: Any, *, strict: bool) -> None:
    if not isinstance(event, dict):
        raise ValueError(f"expected an object with the fields {', '.join(_FIELDS)}; found {excerpt(event)}")  # noqa: TRY004 -- bad input, not a caller's mistake
    for name in _FIELDS:
        if name not in event:
            raise ValueError(f"field {name} is missing; an event has {', '.join(_FIELDS)}")
    if not is_time(event["time"]):
        raise ValueError(f"field time is {excerpt(event['time'])}; expected a number of seconds")
    for name in ("process", "key"):
        if type(event[name]) not in {int, str}:
            raise ValueError(f"field {name} is {excerpt(event[name])}; expected an integer or a string")
    for name in ("model", "action"):
        if type(event[name]) is not str:
            raise ValueError(f"field {name} is {excerpt(event[name])}; expected a string")
    event["key"] = str(event["key"])
    kind = event["type"]
    if strict and kind in ("invoke", "ok"):
        problem = mismatch(event["model"], event["action"], event["value"], is_reply=kind == "ok")
        if problem:
            raise ValueError(problem)


def is_time(value: Any) -> bool:
    """Return whether ``value`` is a finite number that can be a timestamp."""
    return type(value) in {int, float} and -_TIME_MAX < value < _TIME_MAX


def pair(events: Iterable[dict[str, Any]]) -> list[Operation]:
    """Return the operations that these events make up, in the order of invocation.

    Raises ValueError unless each process alternates between invocations and their completions, forwards in time.
    """
    operations: list[Operation | None] = []
    pending: dict[int, tuple[int, dict[str, Any]]] = {}
    clocks: dict[int, float] = {}
    for event in events:
        process, kind = event["process"], event["type"]
        if kind not in EVENT_TYPES:
            raise _error(event, not_one_of("type", kind, EVENT_TYPES))
        if event["time"] < clocks.get(process, -NEVER):
            raise _error(event, f"field time goes back from {clocks[process]} for process {excerpt(process)}")
        clocks[process] = event["time"]
        if kind == "invoke":
            if process in pending:
                raise _error(
                    event, f"process {excerpt(process)} invoked another operation before the previous one completed"
                )
            pending[process] = (len(operations), event)
            operations.append(None)
            continue
        if process not in pending:
            raise _error(event, f"process {excerpt(process)} completed an operation that it had not invoked")
        index, invocation = pending.pop(process)
        for name in ("model", "action", "key"):
            if event[name] != invocation[name]:
                found, invoked = excerpt(event[name]), excerpt(invocation[name])
                raise _error(event, f"field {name} is {found}, but the invocation has {invoked}")
        operations[index] = _operation(invocation, event)
    for index, invocation in pending.values():
        operations[index] = _operation(invocation, {"type": "info", "value": "never ended"})
    return [operation for operation in operations if operation is not None]


def _error(event: dict[str, Any], problem: str) -> ValueError:
    return ValueError(f"line {event['line']}: {problem}" if "line" in event else f"{problem}: {event}")


def _operation(invocation: dict[str, Any], end: dict[str, Any]) -> Operation:
    outcome = end["type"]
    return Operation(
        process=invocation["process"],
        model=invocation["model"],
        action=invocation["action"],
        key=invocation["key"],
        argument=invocation["value"],
        outcome=outcome,
        result=end["value"],
        invoked=invocation["time"],
        completed=NEVER if outcome == "info" else end["time"],
    )
