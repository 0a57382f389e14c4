"""Converts the transactions of Elle's list-append workload."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from chaos import edn
from chaos.checkers.linearizability import has_duplicates
from chaos.checkers.signatures import excerpt, mismatch
from chaos.history import Operation
from chaos.jepsen import single_key
from chaos.jepsen.events import Event, Pair, operation_of
from chaos.jepsen.models import LIST_APPEND, SUPPORTED

_GROUP: Final = "history"
"""Any two lists may meet in a transaction, so all are checked together."""


def operations(pairs: Sequence[Pair]) -> list[Operation]:
    """Return the transactions as operations. Raises ValueError with line and field."""
    for invoked, end in pairs:
        invoked.value = _request(_micro_operations(invoked))
        if end is not None and end.type == "ok":
            end.value = _micro_operations(end)
            if _request(end.value) != invoked.value:
                raise end.differs("value", invoked)
    if _needs_search(pairs):
        return single_key.operations([_unwrapped(*pair) for pair in pairs], LIST_APPEND)
    return [_operation(*pair) for pair in pairs]


def _micro_operations(event: Event) -> list[list[Any]]:
    """Return the value of ``event`` as a list of triples. An invoked read may omit its nil."""
    if type(event.value) is not list:
        raise event.error(f"field value is {excerpt(event.value)}; expected a vector of micro-operations")
    parts = []
    for part in event.value:
        function = part[0] if type(part) is list and part else None
        if function == "w":
            raise event.error(
                f"field value has {excerpt(part)}: the models rw-register and long-fork are not supported; {SUPPORTED}"
            )
        if function == "r" and len(part) == 2 and event.type == "invoke":
            parts.append([*part, None])
        elif function in ("r", "append") and len(part) == 3:
            parts.append(part)
        else:
            raise event.error(f"field value has {excerpt(part)}; expected [:r key list] or [:append key element]")
        if function == "r" and parts[-1][2] is not None and type(part[2]) is not list:
            hint = "" if isinstance(part[2], edn.Set) else ", and the model rw-register is not supported"
            raise event.error(f"field value has {excerpt(part)}; a list must be read as a vector{hint}")
    return parts


def _request(parts: list[list[Any]]) -> list[list[Any]]:
    """Return a transaction without the results of its reads."""
    return [part if part[0] == "append" or part[2] is None else [*part[:2], None] for part in parts]


def _needs_search(pairs: Sequence[Pair]) -> bool:
    """Return whether only the linearizability checker can decide the history.

    The dependency graph needs unique numbers or strings as elements. The search does not, but it checks one list at a
    time, so it needs transactions with a single micro-operation.
    """
    if any(len(invoked.value) != 1 for invoked, _ in pairs):
        return False
    appends = [(invoked.value, end) for invoked, end in pairs if invoked.value[0][0] == "append"]
    if has_duplicates(value for value, end in appends if end is None or end.type != "fail"):
        return True
    return any(mismatch("txn", "txn", value, is_reply=False) for value, _ in appends)


def _unwrapped(invoked: Event, end: Event | None) -> Pair:
    """Rewrite ``:txn [[:append k v]]`` as ``:append [k v]``, and a read likewise."""
    f, *argument = invoked.value[0]
    if end is not None and end.type == "ok":
        end = replace(end, f=f, value=end.value[0][1:])
    return replace(invoked, f=f, value=argument), end


def _operation(invoked: Event, end: Event | None) -> Operation:
    action: Final = "txn" if any(part[0] == "append" for part in invoked.value) else "read"
    acknowledged = end if end is not None and end.type == "ok" else None
    event = acknowledged or invoked  # a reply repeats its request
    if problem := mismatch("txn", action, event.value, is_reply=acknowledged is not None):
        raise event.error(problem)
    return operation_of((invoked, end), "txn", action, _GROUP, invoked.value, acknowledged and acknowledged.value)
