"""With any one guard disabled, some seed of some profile finds the violation that the guard prevents."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from chaos.sim.faults.guards import GUARDS, switched_off
from chaos.sim.profiles import PROFILES, Profile
from chaos.sim.simulation import simulate
from tests.simulation.engines import Simulator, switch_off

DOCUMENT = Path(__file__).resolve().parents[2] / "docs" / "reference" / "consensus.md"


@dataclass(frozen=True)
class Case:
    """``seeds`` are tried until one shows a violation of one of ``kinds``."""

    guard: str
    profile: str | Profile
    seeds: range
    kinds: tuple[str, ...]
    nodes: int = 3


SHORT_CHURN = replace(PROFILES["churn"], storm_s=2.0, calm_s=0.5, clients=1, think_s=0.1)
"""Only the last fault of a run can leave a node behind, so many short runs find more than a few long ones."""
CASES = (
    Case("term-notice", SHORT_CHURN, range(1, 160), ("left behind", "no progress"), nodes=5),
    Case("fsync", "blackout", range(1, 4), ("acknowledged too early", "vote too early", "term lost")),
    Case("follower-durability", "blackout", range(1, 4), ("acknowledged too early",)),
    Case("vote-sync", "blackout", range(1, 4), ("vote too early", "vote doubled", "term lost")),
    Case("restart-vote", "everysec", range(1, 21), ("leader completeness",)),
    Case("restart-match", "everysec", range(1, 41), ("left behind", "no progress")),
    Case("truncation", "bursts", range(1, 6), ("acknowledged entries lost", "commit lost", "halt")),
    Case("commit-clip", "churn", range(1, 10), ("commit", "commit lost", "state machine safety", "halt")),
    Case("lanes", "bulk", range(1, 4), ("deposed",)),
    Case("pre-vote", "rejoin", range(1, 6), ("deposed",)),
    Case("pulse", "toil", range(1, 4), ("deposed",)),
    Case("stickiness", "deaf", range(1, 6), ("deposed",)),
    Case("snapshot-newer", "stale_snapshots", range(1, 91), ("acknowledged entries lost", "commit lost", "halt")),
    Case("read-own-entry", "elections", range(1, 10), ("stale read",)),
    Case("sessions", "crashes", range(1, 16), ("reply", "applied twice", "applied twice or lost", "stale read")),
    Case("read-bound", "relaxed", range(1, 6), ("stale read",)),
    Case("read-token", "relaxed", range(1, 6), ("stale read",)),
    Case("member-vote", "members", range(1, 4), ("commit without a majority", "leader without a vote", "two leaders")),
    Case("repair-disk", "rot", range(1, 5), ("term lost", "acknowledged entries lost", "vote doubled")),
    Case("lost-log", "rot", range(1, 11), ("term lost", "acknowledged entries lost", "vote doubled")),
    Case("expiry-log", "expiry", range(1, 4), ("came back", "early")),
    Case("expiry-time", "expiry", range(1, 45), ("early", "late")),
    Case("lease-margin", "lease", range(1, 30), ("stale read",)),
    Case("lease-transfer", "lease", range(1, 21), ("stale read",)),
    Case("lease-restart", "lease", range(1, 35), ("stale read",)),
    Case("acknowledged-term", "minority", range(1, 81), ("commit without a majority", "lost write"), nodes=5),
    Case("read-majority", "crowd", range(1, 61), ("stale read",)),
)


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.guard)
def test_disabling_a_guard_causes_a_violation(finds, monkeypatch, case):
    switch_off(monkeypatch, case.guard)
    profile = PROFILES[case.profile] if isinstance(case.profile, str) else case.profile
    finds(Simulator(profile, case.seeds, case.nodes), case.kinds)


def scripts() -> dict[str, str]:
    """Return the scripts that disable each guard. They cover schedules that random search rarely hits."""
    found: dict[str, list[str]] = {}
    for path in sorted((Path(__file__).parent / "scripts").glob("*.off.txt")):
        for guard in re.findall(r"^off (\S+)$", path.read_text("utf-8"), re.MULTILINE):
            found.setdefault(guard, []).append(path.name)
    return {guard: ", ".join(names) for guard, names in found.items()}


def guard_table() -> str:
    """Render the Markdown table for ``docs/reference/consensus.md``."""
    lines = [
        "| switch | without it |",
        "|---|---|",
        *(f"| `{name}` | {guard.stops} |" for name, guard in GUARDS.items()),
    ]
    return "\n".join(lines)


def test_every_guard_is_covered_by_a_seed_or_a_script():
    assert {"stale-replies", "vote-count"} <= set(scripts())
    assert {case.guard for case in CASES} | set(scripts()) == set(GUARDS)


def test_the_document_has_the_table_of_the_guards():
    text = DOCUMENT.read_text("utf-8")
    begin, end = "<!-- guards: begin -->\n", "<!-- guards: end -->"
    shown = text[text.index(begin) + len(begin) : text.index(end)]
    assert shown.strip() == guard_table(), f"write what guard_table() gives into {DOCUMENT.name}:\n{guard_table()}"


def test_guards_are_restored_after_being_switched_off():
    short = replace(PROFILES["calm"], storm_s=0.5, calm_s=0.5)
    before = simulate(3, short).trace_hash
    with switched_off(GUARDS):
        pass
    assert simulate(3, short).trace_hash == before
