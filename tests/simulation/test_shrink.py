"""Shrinking makes a failing run smaller, keeps the same violation, and uses a bounded number of runs."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from chaos.sim.explore.plan import Plan
from chaos.sim.explore.search import run
from chaos.sim.explore.shrink import Shrinker, size
from chaos.sim.simulation import Result

KIND = "lost write"


class Fake:
    """A fake simulator with faults 1 to ``count``, one per second, that fails when all of ``needed`` are injected."""

    def __init__(self, count: int, needed: frozenset[int], clients: int = 1, nodes: int = 3) -> None:
        self.count, self.needed, self.clients, self.nodes = count, needed, clients, nodes
        self.runs = 0

    def __call__(self, plan: Plan) -> Result:
        self.runs += 1
        profile = plan.effective_profile()
        happens = [
            n for n in range(1, self.count + 1) if (plan.faults is None or n in plan.faults) and n <= profile.storm_s
        ]
        fails = self.needed <= set(happens) and profile.clients >= self.clients and plan.nodes >= self.nodes
        # Too few nodes cause a different violation, which the shrinker must not accept.
        violation = f"{KIND}: x" if fails else "halt: y" if plan.nodes < self.nodes else ""
        return Result(
            plan.seed, plan.profile, plan.nodes, violation=violation, done={number: float(number) for number in happens}
        )


@settings(deadline=None)  # a busy machine is no failure
@given(st.data())
def test_exactly_the_faults_that_are_needed_are_left(data):
    count = data.draw(st.integers(0, 40))
    needed = data.draw(st.frozensets(st.integers(1, count), max_size=5)) if count else frozenset()
    clients, nodes = data.draw(st.integers(1, 4)), data.draw(st.sampled_from([3, 5]))
    world = Fake(count, needed, clients, nodes)
    plan = Plan(1, "storm", 5, storm_s=60.0)
    shrinker = Shrinker(plan, world(plan), 10_000, world)
    shrinker.shrink()
    assert shrinker.plan.faults == needed
    assert shrinker.plan.effective_profile().clients == clients
    assert shrinker.plan.nodes == nodes
    assert shrinker.plan.effective_profile().storm_s <= max(needed, default=0) + 0.5
    assert shrinker.result.kind == KIND
    assert world(shrinker.plan) == shrinker.result


@settings(deadline=None)  # a busy machine is no failure
@given(st.integers(0, 30))
def test_no_more_runs_than_allowed_and_always_a_failing_plan(limit):
    world = Fake(40, frozenset({3, 17, 31}))
    plan = Plan(1, "storm", 5, storm_s=60.0)
    shrinker = Shrinker(plan, world(plan), limit, world)
    shrinker.shrink()
    assert world.runs - 1 == shrinker.runs <= limit
    assert world(shrinker.plan).kind == KIND


def test_a_real_failure_gets_smaller_and_is_replayed_by_its_plan():
    plan = Plan(3, "partitions", 3, ("truncation",))
    found = run(plan)
    assert found.kind == "halt"  # the node itself detects the truncation of committed entries
    shrinker = Shrinker(plan, found, 12, run)
    shrinker.shrink()
    was, now = size(plan, found), size(shrinker.plan, shrinker.result)
    assert now.clients < was.clients
    assert now.faults < was.faults
    assert now.storm_s < was.storm_s
    again = run(shrinker.plan)
    assert again.violation == shrinker.result.violation
    assert again.trace_hash == shrinker.result.trace_hash
    assert again.kind == found.kind
    assert not run(
        Plan(3, "partitions", 3, (), shrinker.plan.clients, shrinker.plan.storm_s, shrinker.plan.faults)
    ).violation
