"""Selects the rules of a log entry by its cluster version.

A *rule* is a function that decides part of what an entry does: a handler, a helper, a script cost or the choice of the
Lua interpreter. It states today's behaviour only. If an earlier version behaved differently, the function is marked
:func:`versioned`, and its old form is in :mod:`raftkv.legacy`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import WRAPPER_ASSIGNMENTS, cache, partial, update_wrapper
from importlib import import_module
from inspect import Signature, signature
from types import CodeType
from typing import Any, Final, TypeAlias, TypeVar, cast

from raftkv.versions import LATEST

Rule: TypeAlias = Callable[..., Any]
F = TypeVar("F", bound=Rule)

CURRENT: Final[dict[Rule, Rule]] = {}
"""Today's form of each versioned function."""
_VERSION_OF: Final = {
    "version": "{}",
    **dict.fromkeys(("ctx", "context", "run"), "{}.version"),
    "keyspace": "{}.cluster_version",
}
"""The parameters that can give the cluster version, in order of preference. A leading underscore is ignored."""


@cache
def rules_of(version: int, *, in_server: bool = False) -> dict[Rule, Rule]:
    """Return the form that each superseded function has in an earlier cluster version.

    The functions of the server have tables of their own, so that an offline replay does not import it.
    """
    rules: dict[Rule, Rule] = import_module("raftkv.legacy").load(version, in_server=in_server)
    return rules


@cache
def _compiled(source: str) -> CodeType:
    """Most rules have the same parameters, and compiling each would lengthen a node's start."""
    return compile(source, "<versioned>", "exec")


def versioned(current: F) -> F:
    """Mark a function or method that :mod:`raftkv.legacy` overrides.

    The function's own name then stands for the rule of the entry's version, so no caller can reach the wrong one.
    """
    parameters = [
        item.replace(annotation=item.empty, default=item.empty) for item in signature(current).parameters.values()
    ]
    names = {item.name.lstrip("_"): item.name for item in parameters}
    version = next((source.format(names[name]) for name, source in _VERSION_OF.items() if name in names), None)
    if version is None:
        raise TypeError(f"{current.__qualname__} needs one of these parameters: {', '.join(_VERSION_OF)}")
    arguments = ", ".join(f"{item}={item}" if item.kind is item.KEYWORD_ONLY else str(item) for item in parameters)
    # Generated with the same parameters, as in dataclasses, because passing on *args costs several times as much.
    source = f"""def rule_{Signature(parameters)}:
        return (current_ if {version} >= {LATEST} else rules_of({version}).get(rule_, current_))({arguments})"""
    in_server = current.__module__.startswith(("raftkv.server.", "raftkv.consensus."))
    scope: dict[str, Any] = {
        "current_": current,
        "rules_of": partial(rules_of, in_server=True) if in_server else rules_of,
    }
    exec(_compiled(source), scope)  # noqa: S102 -- made of parameter names
    rule = update_wrapper(scope["rule_"], current, (*WRAPPER_ASSIGNMENTS, "__defaults__", "__kwdefaults__"))
    scope["rule_"].__code__ = scope["rule_"].__code__.replace(co_filename=f"<versioned {current.__qualname__}>")
    CURRENT[rule] = current
    return cast("F", rule)
