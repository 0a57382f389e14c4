"""Programs written against a release keep working: no public name, parameter, flag, route or metric is removed."""

from __future__ import annotations

import json

import pytest

from raftkv.versions import LATEST
from tests.compatibility import surface

RELEASED = json.loads(surface.RELEASED_FILE.read_text(encoding="utf-8"))


def breaks(before: str, now: str) -> str:
    """Return why a call that fits the signature ``before`` may not fit ``now``, or "" if every such call fits."""
    old, new = ([part.lstrip("*+-") for part in words.split()] for words in (before, now))
    known = {item.rstrip("="): item for item in new}
    for at, (name, word) in enumerate(zip((item.rstrip("=") for item in old), before.split(), strict=True)):
        if name not in known:
            return f"{name} is gone"
        if word[0] not in "+*" and new[at].rstrip("=") != name:
            return f"{name} has moved"
        if word.endswith("=") and not known[name].endswith("="):
            return f"{name} must be given"
    added = [part for part in now.split() if part.lstrip("+-").rstrip("=") not in {item.rstrip("=") for item in old}]
    return "".join(f"{item} is new and must be given" for item in added if not item.endswith("=") and item[0] != "*")


@pytest.mark.parametrize(
    ("before", "now", "why"),
    [
        ("key value +ex=", "key value ex= px=", ""),
        ("key *values", "key *values", ""),
        ("key", "name", "key is gone"),
        ("key value", "value key", "key has moved"),
        ("key count=", "key count", "count must be given"),
        ("key", "key count", "count is new and must be given"),
    ],
)
def test_incompatible_signatures_are_detected(before, now, why):
    assert breaks(before, now) == why


@pytest.mark.parametrize("part", ["client", "python"])
def test_released_python_names_accept_the_same_calls(part):
    now = getattr(surface, part)()
    broken = {name: breaks(before, now[name]) if name in now else "gone" for name, before in RELEASED[part].items()}
    assert {name: why for name, why in broken.items() if why} == {}


def test_released_exceptions_keep_their_base_classes():
    now = surface.exceptions()
    lost = {name: {*bases.split()} - {*now[name].split()} for name, bases in RELEASED["exceptions"].items()}
    assert {name: bases for name, bases in lost.items() if bases} == {}


def test_released_commands_accept_the_same_argument_counts():
    now = surface.commands()

    def takes(arity, count):
        return count == arity if arity > 0 else count >= -arity

    for name, arity in RELEASED["commands"].items():
        assert all(takes(now[name], count) for count in range(1, 40) if takes(arity, count)), name


def test_released_settings_keep_their_names_and_defaults():
    now, released = surface.settings(), dict(RELEASED["settings"])
    # The default of this setting, and its upper bound, is the newest cluster version.
    released["max_cluster_version"] = [
        *released["max_cluster_version"][:2],
        str(LATEST),
        f"an integer from 1 to {LATEST}",
    ]
    for name, (*names_and_default, allowed) in released.items():
        assert now[name][:-1] == names_and_default, name
        gained_choices = allowed.startswith("one of ") and now[name][-1].startswith(allowed + ", ")
        assert now[name][-1] == allowed or gained_choices, name


def test_released_subcommands_keep_their_options():
    now = surface.command_line()
    gone = {name: {*words.split()} - {*now[name].split()} for name, words in RELEASED["command_line"].items()}
    assert {name: words for name, words in gone.items() if words} == {}


def test_released_routes_and_metrics_exist():
    now = surface.metrics()
    assert {*RELEASED["routes"]} <= {*surface.routes()}
    assert {name: now[name] for name in RELEASED["metrics"]} == RELEASED["metrics"]
