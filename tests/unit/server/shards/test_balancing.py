"""Properties of autopilot's decisions, on a scaled-down slot map."""

from collections import Counter, deque
from itertools import pairwise
from math import inf
from random import Random

import pytest
from hypothesis import strategies as st

from raftkv.server.shards import balancing
from raftkv.server.shards.balancing import READINGS, READINGS_KEPT, Assessment, Limits, Reading
from tests.repetition import for_all

SLOTS = 480
TOTAL = 1e9
NONE, UNIFORM = [0] * SLOTS, [TOTAL / SLOTS] * SLOTS
RANDOM = st.integers(0, 1 << 32).map(Random)


@pytest.fixture(autouse=True, scope="module")
def small_blocks():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(balancing, "BLOCK_SLOTS", (16, 2))
        yield


class Model:
    def __init__(self, shards=3, bytes_max=inf, capacity=inf, immovable=()):
        self.shards, self.bytes_max, self.capacity, self.immovable = shards, bytes_max, capacity, immovable
        self.owners = [slot * shards // SLOTS for slot in range(SLOTS)]
        self.readings = deque(maxlen=READINGS_KEPT)

    def totals(self, amounts):
        pairs = [*zip(self.owners, amounts, strict=True)]
        return [sum(amount for owner, amount in pairs if owner == shard) for shard in range(self.shards)]

    def deviations(self, amounts):
        return [abs(total * self.shards / sum(amounts) - 1) if any(amounts) else 0 for total in self.totals(amounts)]

    def cost(self, memory, load):
        return sum(item**2 for item in self.deviations(memory) + self.deviations(load))

    def skewed(self, shard, share=0.8):
        parts = (1 - share) / (self.shards - 1), share
        return [TOTAL * parts[owner == shard] * self.shards / SLOTS for owner in self.owners]

    def step(self, memory, load, samples=inf):
        self.readings.append(Reading(memory, load, samples))
        room = {shard: self.capacity - used for shard, used in enumerate(self.totals(memory))}
        assessment = Assessment(self.owners, self.readings, Limits(self.bytes_max, room, memory, self.immovable))
        best = max(assessment.proposals(), key=lambda proposal: proposal.gain, default=None)
        moves = best.moves if best else {}
        self.owners = [moves.get(slot, owner) for slot, owner in enumerate(self.owners)]
        return moves

    def settle(self, memory, load, plans_max=100):
        """Check every plan, until there is none. Return their number."""
        for _ in range(READINGS - 1):
            assert not self.step(memory, load)
        for plans in range(plans_max):
            cost = self.cost(memory, load)
            if not (moves := self.step(memory, load)):
                return plans
            assert self.cost(memory, load) < cost
            assert sum(memory[slot] for slot in moves) <= self.bytes_max + 1
            assert moves.keys().isdisjoint(self.immovable)
            assert all(self.totals(memory)[target] <= self.capacity + 1 for target in {*moves.values()})
        raise AssertionError("the moves do not end")


def lumpy(rng, model):
    amounts = model.skewed(rng.randrange(model.shards), rng.random())
    for slot in rng.sample(range(SLOTS), rng.randrange(4)):
        amounts[slot] = 2 * TOTAL * rng.random()
    return amounts


def sampled(rng, load, samples=3000):
    counts = Counter(rng.choices(range(SLOTS), load, k=samples))
    return [counts[slot] for slot in range(SLOTS)]


@for_all(RANDOM, examples=15, soak=500)
def test_divisible_memory_and_load_both_become_even(rng):
    model = Model(rng.choice((2, 3, 3, 4, 5)), rng.choice((inf, TOTAL / 20)))
    memory, load = (
        rng.choice((NONE, UNIFORM, *(model.skewed(shard, rng.uniform(0.4, 1)) for shard in (0, 1)))) for _ in range(2)
    )
    model.settle(memory, load)
    assert max(model.deviations(memory) + model.deviations(load)) < 0.2


def settle_any_workload(rng):
    """Where memory and load call for opposite moves of adjacent slots, a plan may move only one slot."""
    fixed = {*rng.sample(range(SLOTS), rng.choice((0, 5, 200)))}
    model = Model(rng.randint(2, 6), rng.choice((inf, TOTAL / 20)), rng.choice((inf, TOTAL / 4, TOTAL / 2)), fixed)
    return model.settle(lumpy(rng, model), lumpy(rng, model), plans_max=SLOTS)


@for_all(RANDOM, examples=15, soak=500)
def test_any_steady_workload_settles_within_the_limits(rng):
    settle_any_workload(rng)


def test_a_workload_settles_one_slot_at_a_time():
    assert settle_any_workload(Random(11066))


@for_all(RANDOM, examples=2, soak=100)
def test_sampling_errors_do_not_make_slots_flap(rng):
    """Going back to an earlier layout would raise the true cost. A single plan may do so by chance."""
    model = Model()
    memory, load = lumpy(rng, model), lumpy(rng, model)
    costs = [model.cost(memory, load)]
    costs += [model.cost(memory, load) for _ in range(50) if model.step(memory, sampled(rng, load), 3000)]
    assert sum(after >= before for before, after in pairwise(costs)) <= 1


@for_all(RANDOM, st.booleans(), examples=2, soak=30)
def test_the_samples_of_a_light_load_add_up_until_they_justify_a_move(rng, is_memory_skewed):
    model = Model()
    memory, load = (model.skewed(1), UNIFORM) if is_memory_skewed else (UNIFORM, model.skewed(1))
    for _ in range(40):
        model.step(memory, [10 * count for count in sampled(rng, load, 200)], 200)
    assert max(model.deviations(memory) + model.deviations(load)) < 0.2


def test_one_hot_key_stays_and_two_are_separated():
    assert not Model().settle(UNIFORM, [TOTAL, *NONE[1:]])
    model = Model()
    model.settle(UNIFORM, [TOTAL, TOTAL, *NONE[2:]])
    assert model.owners[0] != model.owners[1]


def test_bursts_and_wandering_hot_spots_move_nothing():
    model = Model()
    for load in [model.skewed(0), model.skewed(0), UNIFORM] * 3 + [model.skewed(at // 2 % 3) for at in range(12)]:
        assert not model.step(UNIFORM, load)


def test_a_nearly_empty_and_idle_cluster_is_even():
    assert not Model().settle([1000] * 100 + NONE[100:], [0.1] * 100 + NONE[100:])


def test_a_full_shard_does_not_keep_another_from_receiving():
    model = Model(capacity=0.45 * TOTAL)
    memory, load = model.skewed(1, 0.5), model.skewed(0)
    model.immovable = range(SLOTS // 3, 2 * SLOTS // 3)
    model.settle(memory, load)
    assert model.totals(load)[1:] == pytest.approx([0.1 * TOTAL, TOTAL / 3], rel=0.1)


@pytest.mark.parametrize("share", [0.3, 0.5])
def test_slots_without_samples_do_not_drift_to_a_very_hot_key(share):
    rng, model = Random(1), Model()
    load = [TOTAL * share / (1 - share), *UNIFORM[1:]]
    costs = [model.cost(UNIFORM, load)]
    costs += [model.cost(UNIFORM, load) for _ in range(30) if model.step(UNIFORM, sampled(rng, load, 300), 300)]
    assert costs == sorted(costs, reverse=True)
    assert 1 <= len(costs) - 1 <= 2
