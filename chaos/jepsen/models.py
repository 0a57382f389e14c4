"""Jepsen's models: their names, their functions, and how to tell which one a history has."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from chaos.checkers.signatures import excerpt, mismatch
from chaos.history import Action, Model
from chaos.jepsen.events import Event, Pair, is_transaction


class JepsenModel(NamedTuple):
    """How the operations of one of Jepsen's models are checked."""

    checker: Model
    actions: dict[str, Action]
    """The action for each ``:f``."""


LIST_APPEND: Final = "list-append"
MODELS: Final = {
    "register": JepsenModel("register", {"read": "read", "write": "write", "cas": "change"}),
    "set": JepsenModel("set", {"read": "read", "add": "add"}),
    "counter": JepsenModel("jepsen-counter", {"read": "read", "add": "add"}),
    "bank": JepsenModel("jepsen-bank", {"read": "read", "transfer": "transfer"}),
    "queue": JepsenModel("queue", {"enqueue": "push", "dequeue": "pop", "drain": "drain"}),
    LIST_APPEND: JepsenModel("list", {"r": "read", "append": "append"}),  # outside of transactions
}
_ALIASES: Final = {"cas-register": "register", "set-full": "set"}
_UNSUPPORTED: Final = {"acquire": "mutex", "release": "mutex"}
"""The models that unknown functions reveal."""
SUPPORTED: Final = f"the supported models are {', '.join(MODELS)}"


def model_named(name: str) -> str:
    """Return the key of MODELS for one of elle-cli's names of a model. Raise ValueError if it is not supported."""
    plain = name.lower().removeprefix(":")
    if (model := _ALIASES.get(plain, plain)) not in MODELS:
        raise ValueError(f"the model {excerpt(name)} is not supported; {SUPPORTED}")
    return model


def has_transactions(pairs: Sequence[Pair]) -> bool:
    """Return whether a history consists of transactions. Some tests give them an ``:f`` other than ``:txn``."""
    return pairs[0][0].f == "txn" or all(is_transaction(invoked.value) for invoked, _ in pairs)


def models_with(invocations: Iterable[Event], chosen: str | None) -> list[str]:
    """Return the models that have every ``:f`` of a history, or only the ``chosen`` one. Raise ValueError if none does."""
    models, seen = list(MODELS) if chosen is None else [chosen], set()
    for event in invocations:
        if event.f in seen:
            continue
        seen.add(event.f)
        remaining = [name for name in models if event.f in MODELS[name].actions]
        if not remaining:
            raise event.error(f"field f is {excerpt(event.f)}{_why_not(event.f, models, chosen)}")
        models = remaining
    return models


def _why_not(f: str, models: Sequence[str], chosen: str | None) -> str:
    if chosen is not None:
        return f", but --model {chosen} has {'txn' if chosen == LIST_APPEND else ', '.join(MODELS[chosen].actions)}"
    if f in _UNSUPPORTED:
        return f": the model {_UNSUPPORTED[f]} is not supported; {SUPPORTED}"
    expected = dict.fromkeys(function for name in models for function in MODELS[name].actions)
    if len(models) == len(MODELS):
        return f"; expected one of txn, {', '.join(expected)}"
    return f", but the operations before it are those of a {' or '.join(models)}: {', '.join(expected)}"


def models_fitting(models: list[str], values: Iterable[tuple[Event, Any]]) -> list[str]:
    """Return those of ``models`` that fit the values of a history: the results of its acknowledged reads and the
    arguments of its adds, each with its event. If none does, return one, whose conversion will report the value.
    """
    for event, value in values:
        if len(models) == 1:
            break
        if value is not None:  # nil is the initial state of every model
            models = [name for name in models if _fits(MODELS[name], event, value)] or models[:1]
    return models


def _fits(model: JepsenModel, event: Event, value: Any) -> bool:
    return not mismatch(model.checker, model.actions[event.f], value, is_reply=event.type == "ok")
