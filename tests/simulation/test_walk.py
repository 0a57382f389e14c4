"""Random walks over script commands find no violation with all guards on, and find one with a guard off."""

from __future__ import annotations

import pytest

from chaos.sim.scripted.walk import walk
from tests.repetition import scaled
from tests.simulation.engines import Walks

STEPS = 1200


def explain(commands: list[str]) -> str:
    return "\n\n".join(commands)


@pytest.mark.parametrize(
    ("seeds", "enough"), [((1, 8, 9, 12, 13), 80), pytest.param(range(16), 100, marks=pytest.mark.soak)]
)
def test_no_schedule_violates_an_invariant(seeds, enough):
    applied = 0
    for seed in seeds:
        walked = walk(seed, STEPS)
        assert not walked.violations, f"seed {seed}: {walked.violations}\n{explain(walked.commands)}"
        applied += walked.applied
    assert applied > enough


@pytest.mark.parametrize(
    ("seeds", "enough"), [((0, 3, 11, 14), 5), pytest.param(range(15), 10, marks=pytest.mark.soak)]
)
def test_no_schedule_violates_an_invariant_with_disk_corruption(seeds, enough):
    repairs = 0
    for seed in seeds:
        walked = walk(seed, 2 * STEPS, disks=True)
        assert not walked.violations, f"seed {seed}: {walked.violations}\n{explain(walked.commands)}"
        repairs += walked.repairs
    assert repairs > enough


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 2 + scaled(12)), marks=pytest.mark.soak)])
def test_no_schedule_violates_an_invariant_with_follower_reads(seeds):
    for seed in seeds:
        walked = walk(seed, 2 * STEPS, disks=bool(seed % 2), distant=True)
        assert not walked.violations, f"seed {seed}: {walked.violations}\n{explain(walked.commands)}"


@pytest.mark.soak
def test_many_schedules_violate_no_invariant():
    for seed in range(100, 100 + scaled(6)):
        walked = walk(seed, 3 * STEPS)
        assert not walked.violations, f"seed {seed}: {walked.violations}\n{explain(walked.commands)}"
        walked = walk(seed, 3 * STEPS, disks=True)
        assert not walked.violations, f"seed {seed}, disks: {walked.violations}\n{explain(walked.commands)}"


VIOLATIONS = {
    "truncation": "acknowledged entries lost",
    "leader-durability": "commit without a majority",
    "alone-first-entry": "commit without a majority",
    "member-disk": "leader completeness",
}


@pytest.mark.parametrize("guard", VIOLATIONS)
def test_a_failing_walk_replays_as_a_script(finds, guard):
    disks = guard == "member-disk"
    finds(Walks(guard, STEPS, range(120 if disks else 40), disks), VIOLATIONS[guard])
