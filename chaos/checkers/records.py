"""Checks a record: a register on which hooks, history and a search index act (:mod:`chaos.workloads.records`).

Each feature shows the record in another way, and each way translates into an operation of a simpler model:

- A search for a value is a read of that value if it finds the record, and otherwise a read of any other value.
- An AFTER hook appends every written value to an audit list. So each write is also an append, and the last element
  of the list is a read of the register.
- A log index stands for a moment during the ``RAFT.TOKEN`` that returned it. ``HISTORY.AT`` of that index is a read
  at that moment, however much later it is sent.
- A write that the CHECK hook must refuse has failed, even if its outcome is unknown.

The register and the list must both be linearizable.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any, Final

from chaos.checkers.linearizability import UndecidedError, Violation, check_key
from chaos.checkers.signatures import INTEGER, INTEGERS, excerpt, optional
from chaos.history import NEVER, Operation

SEARCH: Final = "FT.SEARCH"
AUDIT: Final = "LRANGE"
TOKEN: Final = "RAFT.TOKEN"  # noqa: S105 -- a command, no secret
PAST: Final = "HISTORY.AT"
_REPLIES: Final = {SEARCH: INTEGERS, AUDIT: INTEGERS, TOKEN: INTEGER, PAST: optional(INTEGER)}


def is_forbidden(value: int) -> bool:
    """Return whether the CHECK hook must refuse a value."""
    return value < 0


def observations(history: Sequence[Operation], command: str) -> list[Operation]:
    """Return the acknowledged ``observe`` operations that used ``command``."""
    return [
        item for item in history if (item.action, item.outcome) == ("observe", "ok") and item.argument[0] == command
    ]


def check_record(key: str, history: Sequence[Operation], until: float = NEVER) -> Iterator[Violation]:
    """Check the history of one record."""
    for operation in history:
        if (operation.action, operation.outcome) == ("observe", "ok"):
            shape = _REPLIES.get(operation.argument[0])
            if shape is None or not shape.matches(operation.result):
                raise UndecidedError(f"{excerpt(operation.argument)} cannot return {excerpt(operation.result)}")
    if contradictions := list(_contradictions(key, history)):
        yield from contradictions
        return
    for subject, pairs in (("the record", [*_as_register(history)]), ("the audit list", [*_as_list(history)])):
        if not any(simple.action in {"read", "observe"} for simple, _ in pairs):
            continue
        recorded = {id(simple): originals for simple, originals in pairs}
        for violation in check_key(key, sorted((simple for simple, _ in pairs), key=lambda item: item.invoked), until):
            witnesses = [item for simple in violation.operations for item in recorded.get(id(simple), (simple,))]
            commands = sorted({item.argument[0] for item in witnesses if item.action == "observe"})
            seen = f", as seen by {' and '.join(commands)}" if commands else ""
            yield Violation(key, f"{subject}{seen}: {violation.reason}", tuple(witnesses))


def _contradictions(key: str, history: Sequence[Operation]) -> Iterator[Violation]:
    """Yield the violations that hold in any order of the operations."""
    for write in history:
        if (write.action, write.outcome) == ("write", "ok") and is_forbidden(write.argument):
            yield Violation(key, f"the CHECK hook let the forbidden value {write.argument} in", (write,))
    for search in observations(history, SEARCH):
        if list(search.result) not in ([], [search.argument[1]]):
            reason = f"{SEARCH} for the value {search.argument[1]} found records with {excerpt(search.result)}"
            yield Violation(key, reason, (search,))
    first: dict[int, Operation] = {}
    for read in observations(history, PAST):
        earlier = first.setdefault(read.argument[1], read)
        if earlier.result != read.result:
            reason = f"{PAST} returned {earlier.result} and then {read.result} for index {read.argument[1]}"
            yield Violation(key, reason, (earlier, read))


_Translation = tuple[Operation, tuple[Operation, ...]]
"""An operation of a simpler model, and the recorded operations that it stands for."""


def _writes(history: Sequence[Operation]) -> Iterator[tuple[Operation, Operation]]:
    """Yield each write with the outcome that the checker assumes, and as it was recorded."""
    for operation in history:
        if operation.action in {"write", "remove"}:
            yield replace(operation, outcome="fail") if is_forbidden(operation.argument) else operation, operation


def _as_register(history: Sequence[Operation]) -> Iterator[_Translation]:
    def read(during: Operation, value: Any) -> Operation:
        return replace(during, model="register", action="read", argument=None, result=value)

    removed = {operation.argument for operation in history if operation.action == "remove"}
    for write, recorded in _writes(history):
        value = write.argument if write.action == "write" else None
        yield replace(write, model="register", action="write", argument=value), (recorded,)
    for operation in history:
        if (operation.action, operation.outcome) == ("read", "ok"):
            yield read(operation, operation.result), (operation,)
    for search in observations(history, SEARCH):
        value = search.argument[1]
        yield read(search, value) if search.result else replace(search, model="register", argument=value), (search,)
    for audit in observations(history, AUDIT):
        yield read(audit, audit.result[-1] if audit.result and audit.result[-1] not in removed else None), (audit,)
    past = {operation.argument[1]: operation for operation in observations(history, PAST)}
    for token in observations(history, TOKEN):
        if token.result in past:
            yield read(token, past[token.result].result), (token, past[token.result])


def _as_list(history: Sequence[Operation]) -> Iterator[_Translation]:
    for write, recorded in _writes(history):
        yield replace(write, model="list", action="append", result=None), (recorded,)
    for audit in observations(history, AUDIT):
        yield replace(audit, model="list", action="read", argument=None), (audit,)
