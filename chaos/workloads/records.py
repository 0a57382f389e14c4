"""The workload that ``--features`` adds: registers on which hooks, history and a search index act at once.

A record is a hash whose field ``value`` holds a unique integer. The clients write it with plain commands, transactions
and scripts, and read it through each enabled feature. :mod:`chaos.checkers.records` says what the replies must be.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple

from chaos.checkers.records import AUDIT, PAST, SEARCH, TOKEN, is_forbidden, observations
from chaos.clients import Arguments, IndeterminateError, RefusedError, text_of
from chaos.history import Operation
from chaos.workloads.base import Session, Workload
from chaos.workloads.tiering import KEY_SETS, PADDING_BYTES

PREFIX: Final = "record:"
INDEX: Final = "records"
RECORD_S: Final = 1.0
"""How long the clients use one record, so that its audit list stays short."""
HISTORY_BYTES: Final = 2 << 20
TIERED_HISTORY_BYTES: Final = 512 << 10
"""Versions stay in memory, of which a tiered node has little. Both limits are low, so that versions are trimmed."""
RECENT_VALUES: Final = 3
RECENT_TOKENS: Final = 50
_VALUES_PER_CLIENT: Final = 10**8
_MARK: Final = "#"
"""Precedes each value that is sent. The BEFORE hook removes one character, so it must run exactly once."""
_REFUSAL: Final = "the value is negative"
_TRIMMED: Final = "TOOOLD"
_LIBRARY: Final = f"""#!lua name=records
redis.register_function('unmark', function(keys, args)
  args[4] = args[4]:sub(2)
  return args
end)
redis.register_function('not_negative', function(keys)
  return not redis.call('HGET', keys[1], 'value'):find('-', 1, true) or '{_REFUSAL}'
end)
redis.register_function('audit', function(keys, args)
  redis.call('RPUSH', 'audit:' .. keys[1], args[4])
end)
"""
_HOOKS: Final = (
    ("unmark", "BEFORE", "ON", "HSET"),
    ("not_negative", "CHECK"),
    ("audit", "AFTER", "ON", "HSET"),
)
_SCRIPT: Final = "return redis.call('HSET', KEYS[1], unpack(ARGV))"
_SCHEMA: Final = "value AS tag TAG value AS number NUMERIC value AS word TEXT"
_QUERIES: Final = ("@tag:{{{0}}}", "@number:[{0} {0}]", "@word:{0}")


class Observation(NamedTuple):
    """A read of a record through a feature."""

    key: str
    command: str
    parameter: int | None = None
    """The value to search for, or the log index to read at."""


def enable(session: Session, features: frozenset[str]) -> None:
    """Define the hooks, the history rule and the index. After a failure, this can be repeated."""
    call = session.client.call
    if "hooks" in features:
        if not call("HOOK.LIST"):  # a library cannot be replaced while a hook uses it
            call("FUNCTION", "LOAD", "REPLACE", _LIBRARY)
        for name, phase, *options in _HOOKS:
            call("HOOK.ADD", name, f"{PREFIX}*", phase, name, "REPLACE", *options)
    if "history" in features:
        call("HISTORY.KEEP", PREFIX, "BYTES", str(TIERED_HISTORY_BYTES if "tier" in features else HISTORY_BYTES))
    if "indexes" in features and not call("FT._LIST"):
        call("FT.CREATE", INDEX, "ON", "HASH", "PREFIX", "1", PREFIX, "SCHEMA", *_SCHEMA.split())


class Records(Workload):
    """Writes and reads shared records, using the given features."""

    name = "records"
    about = "registers with hooks, history and a search index"
    key_sets = KEY_SETS

    def __init__(self, session: Session, features: frozenset[str], *, writes: bool, searches: bool) -> None:
        super().__init__(session)
        self._has_hooks = "hooks" in features
        self._padding = ("padding", "x" * PADDING_BYTES) if "tier" in features else ()
        self._seen: defaultdict[str, deque[int]] = defaultdict(lambda: deque(maxlen=RECENT_VALUES))
        self._past: list[Observation] = []
        weights: dict[Callable[[str], None], int] = {self._read: 15}
        if writes:
            weights |= {self._write: 30, self._remove: 3}
        if self._has_hooks:
            weights |= {self._read_audit: 4, self._write_forbidden: 5 * writes}
        if "history" in features:
            weights |= {self._take_token: 8, self._read_past: 12}
        if "indexes" in features and searches:
            weights[self._search] = 20
        self._steps, self._weights = list(weights), list(weights.values())

    def step(self) -> None:
        generation = int(self.session.recorder.now() / (RECORD_S * self.session.key_sets))
        (step,) = self.rng.choices(self._steps, self._weights)
        step(f"{PREFIX}{{{self.prefix}{generation}}}")  # the hash tag puts the audit list in the same slot

    def _new_value(self) -> int:
        self.steps += 1
        return self.session.number * _VALUES_PER_CLIENT + self.steps

    def _fields(self, value: int) -> Arguments:
        return ("value", f"{_MARK}{value}" if self._has_hooks else str(value), *self._padding)

    def _write(self, key: str) -> None:
        value = self._new_value()
        self._seen[key].append(value)
        self.session.perform("record", "write", key, value, partial(self._store, key, value))

    def _write_forbidden(self, key: str) -> None:
        value = -self._new_value()

        def run() -> None:
            with _refused_with(_REFUSAL):
                self._store(key, value)

        self.session.perform("record", "write", key, value, run)

    def _store(self, key: str, value: int) -> None:
        client, fields, draw = self.session.client, self._fields(value), self.rng.random()
        if draw < 0.6:
            client.call("HSET", key, *fields)
        elif draw < 0.8:
            client.call("EVAL", _SCRIPT, "1", key, *fields)
        else:  # if the value is refused, the DEL must not happen either
            client.batch([("DEL", key), ("HSET", key, *fields)], atomic=True)

    def _remove(self, key: str) -> None:
        value = self._new_value()

        def run() -> None:
            # The HSET gives the removal a unique element in the audit list. No read may see its value.
            self.session.client.batch([("HSET", key, *self._fields(value)), ("DEL", key)], atomic=True)

        self.session.perform("record", "remove", key, value, run)

    def _read(self, key: str) -> None:
        value = self.session.send("record", "read", key, None, ("HGET", key, "value"), value_of)
        if value is not None:
            self._seen[key].append(value)

    def _read_audit(self, key: str) -> None:
        observe(self.session, Observation(key, AUDIT))

    def _take_token(self, key: str) -> None:
        index = self.session.send("record", "observe", key, [TOKEN, None], (TOKEN,), int)
        if index is not None:
            self._past.append(Observation(key, PAST, index))

    def _read_past(self, _key: str) -> None:
        if self._past:
            choices = self._past if self.rng.random() < 0.2 else self._past[-RECENT_TOKENS:]
            observe(self.session, self.rng.choice(choices))

    def _search(self, key: str) -> None:
        seen, is_fresh = self._seen[key], self.rng.random() < 0.5
        if is_fresh:  # most values that this client remembers have been overwritten
            self._read(key)
        if seen:
            observe(self.session, Observation(key, SEARCH, seen[-1] if is_fresh else self.rng.choice(seen)))


def observe(session: Session, observation: Observation) -> bool:
    """Make and record an observation. Return False if it failed or was indeterminate, so that a retry may help."""
    failures = []

    def run() -> Any:
        try:
            return _ask(session, observation)
        except (RefusedError, IndeterminateError) as error:
            failures.append(error)
            raise

    session.perform("record", "observe", observation.key, [observation.command, observation.parameter], run)
    return all(_TRIMMED in str(error) for error in failures)


def _ask(session: Session, observation: Observation) -> Any:
    (key, command, parameter), call = observation, session.client.call
    if command == AUDIT:
        return [*map(int, call(AUDIT, f"audit:{key}", "0", "-1"))]
    if command == SEARCH:
        return _found_values(call(SEARCH, INDEX, session.rng.choice(_QUERIES).format(parameter)))
    with _refused_with(_TRIMMED):
        return value_of(call(PAST, "INDEX", str(parameter), "HGET", key, "value"))


def final_observations(operations: Sequence[Operation], features: frozenset[str]) -> Iterator[Observation]:
    """Yield what to ask every node at the end: the audit lists, the last values of each record, and past indexes."""
    records = [operation for operation in operations if operation.model == "record"]
    written: dict[str, list[int]] = {operation.key: [] for operation in records}
    for operation in records:
        if operation.action == "write" and not is_forbidden(operation.argument):
            written[operation.key].append(operation.argument)
    last_read = {item.key: item.result for item in records if (item.action, item.outcome) == ("read", "ok")}
    for key, values in sorted(written.items()):
        if "hooks" in features:
            yield Observation(key, AUDIT)
        if "indexes" in features:
            for value in dict.fromkeys([*values[-RECENT_VALUES:], last_read.get(key)]):
                if value is not None:
                    yield Observation(key, SEARCH, value)
    tokens = sorted(observations(records, TOKEN), key=lambda operation: operation.result)
    for token in (*tokens[: -RECENT_TOKENS : len(tokens) // RECENT_TOKENS + 1], *tokens[-RECENT_TOKENS:]):
        yield Observation(token.key, PAST, token.result)


def was_refused(operation: Operation) -> bool:
    """Return whether an operation is a write that the CHECK hook refused."""
    return operation.outcome == "fail" and _REFUSAL in operation.result


def value_of(reply: Any) -> int | None:
    """Decode the value of a record, which is None if there is no record."""
    return None if reply is None else int(reply)


def _found_values(reply: Any) -> list[int]:
    """Return the values of the records in a reply of FT.SEARCH, in RESP2 or RESP3."""
    if isinstance(reply, dict):
        records = [_by_name(_by_name(row)["extra_attributes"]) for row in _by_name(reply)["results"]]
    else:
        records = [_by_name(dict(zip(row[::2], row[1::2], strict=True))) for row in reply[2::2]]
    return [int(record["value"]) for record in records]


def _by_name(fields: dict[Any, Any]) -> dict[str | None, Any]:
    return {text_of(name): value for name, value in fields.items()}


def _describe(error: Exception) -> str:
    return f"{getattr(error, 'code', '')} {error}".strip()  # raftkv's client keeps the code apart


@contextmanager
def _refused_with(text: str) -> Iterator[None]:
    """Treat an error that contains ``text`` as a definite failure."""
    try:
        yield
    except Exception as error:
        if text in _describe(error):
            raise RefusedError(_describe(error)) from error
        raise
