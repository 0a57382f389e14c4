"""Random walks over script commands find no violation with all guards on, and find one with a guard off."""

from __future__ import annotations

import pytest

from chaos.sim.script import played
from chaos.sim.scripted.walk import walk

STEPS = 1200


def explain(commands: list[str]) -> str:
    return "\n\n".join(commands)


def test_no_schedule_violates_an_invariant():
    applied = 0
    for seed in range(12):
        walked = walk(seed, STEPS)
        assert not walked.violations, f"seed {seed}: {walked.violations}\n{explain(walked.commands)}"
        applied += walked.applied
    assert applied > 100


def test_no_schedule_violates_an_invariant_with_disk_corruption():
    repairs = 0
    for seed in range(15):
        walked = walk(seed, 2 * STEPS, disks=True)
        assert not walked.violations, f"seed {seed}: {walked.violations}\n{explain(walked.commands)}"
        repairs += walked.repairs
    assert repairs > 10


@pytest.mark.soak
def test_many_schedules_violate_no_invariant():
    for seed in range(100, 400):
        walked = walk(seed, 3 * STEPS)
        assert not walked.violations, f"seed {seed}: {walked.violations}\n{explain(walked.commands)}"
        walked = walk(seed, 3 * STEPS, disks=True)
        assert not walked.violations, f"seed {seed}, disks: {walked.violations}\n{explain(walked.commands)}"


@pytest.mark.parametrize(
    ("guard", "disks"),
    [("truncation", False), ("leader-durability", False), ("alone-first-entry", False), ("member-disk", True)],
)
def test_a_failing_walk_replays_as_a_script(guard, disks):
    walks = (walk(seed, STEPS, guard, disks=disks) for seed in range(120 if disks else 40))
    found = next((walk for walk in walks if walk.violations), None)
    assert found is not None
    assert found.violations[0] in played(explain(found.commands))
