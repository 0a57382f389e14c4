"""The fault coverage report of a search."""

from __future__ import annotations

import re
from collections import Counter

import pytest

from chaos.sim.explore.coverage import PHASES, PHASES_OF_ROLE, TARGET_ROLES, cells, matrix
from chaos.sim.explore.plan import Plan
from chaos.sim.explore.search import run
from chaos.sim.faults.nemesis import FAULTS
from chaos.sim.profiles import PROFILES

PLANS = [
    *(Plan(seed, "storm") for seed in (1, 2, 4)),
    Plan(1, "snapshots", storm_s=4.0),
    Plan(1, "transfers"),
    *(Plan(seed, "minority", 5, clients=1, storm_s=4.0) for seed in (1, 22)),
]


@pytest.fixture(scope="module")
def visits() -> Counter:
    return sum((run(plan).coverage for plan in PLANS), Counter())


def test_no_impossible_cell_is_visited(visits):
    assert set(visits) <= set(cells(FAULTS))


def test_a_few_runs_see_most_phases_and_all_roles(visits):
    assert {phase for _, _, phase in visits} >= set(PHASES) - {"sending snapshot", "receiving snapshot"}
    assert {role for _, role, _ in visits} == set(PHASES_OF_ROLE)


def test_a_power_cut_inside_a_file_operation_is_counted_when_it_happens(visits):
    assert any(kind == "power_at_operation" for kind, _, _ in visits)


def test_coverage_counts_only_injected_faults():
    result = run(Plan(4, "partitions"))
    assert {kind for kind, _, _ in result.coverage} == set(result.faults)
    leaders = sum(count for (kind, _, _), count in result.coverage.items() if kind == "isolate_leader")
    assert leaders >= result.faults["isolate_leader"]


def test_the_matrix_distinguishes_visited_unvisited_and_impossible_cells():
    visited = Counter({("transfer", "leader", "idle"): 17})
    lines = matrix(visited, ["transfer", "kill"]).splitlines()
    transfer = next(line for line in lines if line.startswith("transfer"))
    assert transfer.split() == ["transfer", "leader", "17", *["--"] * (len(PHASES_OF_ROLE["leader"]) - 1)]
    assert sum(line.startswith("kill ") for line in lines) == len(PHASES_OF_ROLE)
    possible = sum(map(len, PHASES_OF_ROLE.values())) + len(PHASES_OF_ROLE["leader"])
    assert re.search(rf"visited: 1 of {possible} cells \(4 %\)", lines[-1])


def test_the_tables_name_only_existing_faults_and_phases():
    assert set(TARGET_ROLES) <= set(FAULTS)
    assert set().union(*PHASES_OF_ROLE.values()) == set(PHASES)
    assert {kind for profile in PROFILES.values() for kind in profile.faults} <= set(FAULTS)
