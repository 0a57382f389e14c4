"""Converts the operations of Jepsen's registers, sets, counters, banks, queues and single lists.

With ``jepsen.independent``, a history has many of them, and every value has its key in front.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any, Final

from chaos import edn
from chaos.checkers.signatures import excerpt, frozen, mismatch
from chaos.history import Operation
from chaos.jepsen.events import READS, Event, Pair, operation_of
from chaos.jepsen.models import LIST_APPEND, MODELS, models_fitting, models_with

_TRANSFER: Final = ("from", "to", "amount")


def operations(pairs: Sequence[Pair], chosen: str | None) -> list[Operation]:
    """Return the operations of the ``chosen`` model, or else of the only one that fits. Raises ValueError."""
    invocations = [invoked for invoked, _ in pairs]
    models = models_with(invocations, chosen)
    keyed = models == [LIST_APPEND] or _have_keys(invocations)
    reads = ((end, _reply(keyed, one, end)) for one, end in pairs if end and end.type == "ok" and end.f == "read")
    adds = ((one, _split(one)[1] if keyed else one.value) for one in invocations if one.f == "add")
    name, *others = models_fitting(models, chain(reads, adds))
    if others:
        options = " or ".join(f"--model {one}" for one in (name, *others))
        raise invocations[0].error(f"this operation and all later ones fit several models; choose {options}")
    return [operation for pair in pairs for operation in _operations(name, keyed, pair)]


def _is_pair(value: Any) -> bool:
    return type(value) is list and len(value) == 2


def _have_keys(invocations: Sequence[Event]) -> bool:
    """Return whether the history's values are ``[key value]`` pairs, as with ``jepsen.independent``. In that case a
    read is invoked with ``[key nil]`` and a cas with ``[key [old new]]``.
    """
    reads = [event for event in invocations if event.f in READS]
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


def _split(event: Event) -> tuple[Any, Any]:
    if not _is_pair(event.value):
        raise event.error(f"field value is {excerpt(event.value)}; this history has keys, so it must be [key value]")
    return event.value[0], event.value[1]


def _key_name(key: Any) -> str:
    """Convert a Jepsen key to a string, such that different keys get different strings. For example, the keys 1, "1"
    and :1 must remain three separate registers.
    """
    return key if type(key) is str and key.isidentifier() and key not in {"None", "True", "False"} else repr(key)


def _operations(name: str, keyed: bool, pair: Pair) -> Iterator[Operation]:
    """Convert a Jepsen invocation and its completion to the checkers' :class:`Operation`, and yield it.

    A queue drain that returns a set says nothing about order. It therefore yields several concurrent operations: one
    pop per element, and one pop that finds the queue empty.
    """
    invoked, end = pair
    model, action = MODELS[name].checker, MODELS[name].actions[invoked.f]
    key, argument = _split(invoked) if keyed else (name, invoked.value)
    if action == "transfer":
        if not isinstance(argument, dict) or not all(field in argument for field in _TRANSFER):
            raise invoked.error(f"field value is {excerpt(argument)}; expected a map with :from, :to and :amount")
        argument = [argument[field] for field in _TRANSFER]
    if problem := mismatch(model, action, argument, is_reply=False):
        raise invoked.error(problem)
    results: list[Any] = [None]
    if end is not None and end.type == "ok":
        results = [_result(name, keyed, invoked, end)]
        if action == "drain" and isinstance(results[0], edn.Set):
            if None in results[0]:
                raise end.error("field value contains nil, which cannot be a job")
            action, results = "pop", [*results[0], None]
    for result in results:
        yield operation_of(pair, model, action, _key_name(key), argument, result)


def _result(name: str, keyed: bool, invoked: Event, end: Event) -> Any:
    """Return the reply of an acknowledged operation in the form of our own histories."""
    if invoked.f not in READS:
        # Clients of a bank may add details to a transfer, and the checker does not depend on its reply.
        if end.value is not None and invoked.f != "transfer" and frozen(end.value) != frozen(invoked.value):
            raise end.differs("value", invoked)
        return True if invoked.f == "cas" else None
    result = _reply(keyed, invoked, end)
    if result is None and name in {"set", "bank", LIST_APPEND}:
        result = []
    if name == LIST_APPEND and isinstance(result, edn.Set):
        raise end.error("field value is a set; a list must be read as a vector")
    if problem := mismatch(MODELS[name].checker, MODELS[name].actions[invoked.f], result, is_reply=True):
        raise end.error(problem)
    return result


def _reply(keyed: bool, invoked: Event, end: Event) -> Any:
    """Return the value of an acknowledged read without its key."""
    if not keyed:
        return end.value
    key, result = _split(end)
    if frozen(key) != frozen(_split(invoked)[0]):
        raise end.differs("value", invoked)
    return result
