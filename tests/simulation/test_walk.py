"""Random walks over script commands find no violation with all guards on, and find one with a guard off."""

from __future__ import annotations

import pytest

from chaos.sim.script import played
from chaos.sim.scripted.walk import walk
from tests.repetition import scaled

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


@pytest.mark.soak
def test_many_schedules_violate_no_invariant():
    for seed in range(100, 100 + scaled(6)):
        walked = walk(seed, 3 * STEPS)
        assert not walked.violations, f"seed {seed}: {walked.violations}\n{explain(walked.commands)}"
        walked = walk(seed, 3 * STEPS, disks=True)
        assert not walked.violations, f"seed {seed}, disks: {walked.violations}\n{explain(walked.commands)}"


@pytest.mark.parametrize(
    ("guard", "disks", "first_seed"),
    [
        ("truncation", False, 1),
        ("leader-durability", False, 0),
        ("alone-first-entry", False, 13),
        ("member-disk", True, 16),
    ],
)
def test_a_failing_walk_replays_as_a_script(guard, disks, first_seed):
    """The search starts at a seed that is known to fail, to save time."""
    walks = (walk(seed, STEPS, guard, disks=disks) for seed in range(first_seed, 120 if disks else 40))
    found = next((walk for walk in walks if walk.violations), None)
    assert found is not None
    assert found.violations[0] in played(explain(found.commands))
