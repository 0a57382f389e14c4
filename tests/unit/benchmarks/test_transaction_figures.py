"""The figures of `make bench --only transactions`, and the goals that they must meet."""

from __future__ import annotations

from benchmarks.goals import ONE_SHARD, ONE_SLOT, TRANSACTION_GOALS, TWO_SHARDS
from benchmarks.tools import Sample
from benchmarks.transactions import PAIRS, choose_pairs, comparison
from chaos.shards import slot_of
from raftkv.store.slots import SLOTS


def test_the_keys_are_where_their_placement_says_and_none_is_used_twice():
    owners = [slot % 3 for slot in range(SLOTS)]
    pairs = choose_pairs(owners, 1, 2)
    found = {
        name: {(owners[slot_of(a)], owners[slot_of(b)], slot_of(a) == slot_of(b)) for a, b in own}
        for name, own in pairs.items()
    }
    assert found == {ONE_SLOT: {(2, 2, True)}, ONE_SHARD: {(2, 2, False)}, TWO_SHARDS: {(1, 2, False)}}
    assert len({key for own in pairs.values() for pair in own for key in pair}) == 3 * 2 * PAIRS


def test_each_baseline_has_its_own_goals():
    def samples(**by_placement):
        return {name.replace("_", " "): [Sample(rate, ms, ms, 0, 1)] for name, (rate, ms) in by_placement.items()}

    alone = samples(one_slot=(1, 1.0), one_shard=(1, 2.0), two_shards=(1, 5.0))
    many = samples(one_slot=(1000, 9), one_shard=(400, 9), two_shards=(200, 9))
    medians = {f"transactions/{name}": value for name, (value,) in comparison("MSET", alone, many).items()}
    ratios = {goal: ratio for goal in TRANSACTION_GOALS if (ratio := goal.ratio(medians)) is not None}
    assert {goal.title: (ratio, goal.reached(ratio)) for goal, ratio in ratios.items()} == {
        "MSET latency, two shards : one shard": (2.5, True),
        "MSET throughput, two shards : one shard": (0.5, True),
        "MSET latency, two shards : one slot": (5.0, False),
        "MSET throughput, two shards : one slot": (0.2, False),
    }
