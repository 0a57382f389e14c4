"""The superseded rules, which old log entries and clusters that are not fully upgraded still need.

``versionN`` holds the rules that were last in force in cluster version N. They apply to earlier versions too, unless
those override them in turn. :mod:`raftkv.rules` imports this package when it first meets such a version.
``server/versionN.py`` holds those of the server and of consensus, and ``too_new.py`` those of every earlier version.

A script or a session can store a reply, an error text or the fact that it ran out of steps, so none of these may change.
Do not improve this code.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pkgutil import iter_modules
from typing import Final

from raftkv.rules import CURRENT, F, Rule, rules_of
from raftkv.versions import LATEST

_OVERRIDES: Final[dict[str, dict[Rule, tuple[Rule, bool]]]] = defaultdict(dict)
"""By version's package and versioned function: the override, and whether it takes the newer rule."""


def replaces(*rules: Rule) -> Callable[[F], F]:
    """Declare the old form of versioned functions. It takes the same arguments."""
    return lambda old: _override(rules, old, takes_newer=False)


def amends(*rules: Rule) -> Callable[[F], F]:
    """Like :func:`replaces`, for an old form that builds on the next version's, which is its first argument."""
    return lambda old: _override(rules, old, takes_newer=True)


def _override(rules: tuple[Rule, ...], old: F, *, takes_newer: bool) -> F:
    overrides = _OVERRIDES[re.sub(r"(version\d+).*", r"\1", old.__module__)]
    for rule in rules:
        if rule not in CURRENT:
            raise TypeError(f"{rule.__qualname__} is not marked @versioned")
        if rule in overrides:
            raise TypeError(f"{rule.__qualname__} is overridden twice in one version")
        overrides[rule] = old, takes_newer
    return old


def load(version: int, *, in_server: bool) -> dict[Rule, Rule]:
    """Import the overrides of a cluster version, and return them on top of those of all later versions."""
    rules = dict(rules_of(version + 1, in_server=in_server)) if version < LATEST else {}
    part = f"version{version}" if version < LATEST else "too_new"  # the table that all others build on
    name = f"{__name__}.server.{part}" if in_server else f"{__name__}.{part}"
    if find_spec(name) is not None:
        for module in iter_modules(getattr(import_module(name), "__path__", ()), f"{name}."):
            import_module(module.name)
    for rule, (old, takes_newer) in _OVERRIDES[name].items():
        rules[rule] = partial(old, rules.get(rule, CURRENT[rule])) if takes_newer else old
    return rules
