"""The superseded rules, which old log entries and clusters that are not fully upgraded still need.

``versionN`` holds the rules that were last in force in cluster version N. They apply to earlier versions too, unless
those override them in turn. :mod:`raftkv.rules` imports this package when it first meets such a version.

A script or a session can store a reply, an error text or the fact that it ran out of steps, so none of these may change.
Do not improve this code.
"""

from __future__ import annotations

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
"""By folder and versioned function: the override, and whether it takes the newer rule."""


def replaces(*rules: Rule) -> Callable[[F], F]:
    """Declare the old form of versioned functions. It takes the same arguments."""
    return lambda old: _override(rules, old, takes_newer=False)


def amends(*rules: Rule) -> Callable[[F], F]:
    """Like :func:`replaces`, for an old form that builds on the next version's, which is its first argument."""
    return lambda old: _override(rules, old, takes_newer=True)


def _override(rules: tuple[Rule, ...], old: F, *, takes_newer: bool) -> F:
    overrides = _OVERRIDES[old.__module__.split(".")[2]]
    for rule in rules:
        if rule not in CURRENT:
            raise TypeError(f"{rule.__qualname__} is not marked @versioned")
        if rule in overrides:
            raise TypeError(f"{rule.__qualname__} is overridden twice in one version")
        overrides[rule] = old, takes_newer
    return old


def load(version: int) -> dict[Rule, Rule]:
    """Import the overrides of a cluster version, and return them on top of those of all later versions."""
    rules = dict(rules_of(version + 1)) if version + 1 < LATEST else {}
    folder = f"version{version}"
    if (package := find_spec(f"{__name__}.{folder}")) is not None:
        for module in iter_modules(package.submodule_search_locations, f"{package.name}."):
            import_module(module.name)
    for rule, (old, takes_newer) in _OVERRIDES[folder].items():
        rules[rule] = partial(old, rules.get(rule, CURRENT[rule])) if takes_newer else old
    return rules
