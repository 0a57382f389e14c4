from collections import Counter
from itertools import groupby
from random import Random

import pytest

from raftkv.server.shards.planner import EMPTY_SLOT_BYTES, balance
from raftkv.store.slots import SLOTS

EMPTY = [0] * SLOTS


def loads(owners, sizes):
    found = Counter()
    for owner, size in zip(owners, sizes, strict=True):
        found[owner] += size + EMPTY_SLOT_BYTES
    return found


def count_ranges(owners):
    return len([*groupby(owners)])


@pytest.mark.parametrize("skewed", [False, True])
def test_each_added_shard_gets_its_share_and_nothing_else_moves(skewed):
    rng, owners = Random(1), [0] * SLOTS
    sizes = [int(rng.expovariate(1 / (1000 + slot))) for slot in range(SLOTS)] if skewed else EMPTY
    for shards in range(2, 9):
        planned = balance(owners, sizes, range(shards))
        assert {new for old, new in zip(owners, planned, strict=True) if old != new} == {shards - 1}
        owners, found = planned, loads(planned, sizes).values()
        assert max(found) < 1.02 * min(found)
        assert balance(owners, sizes, range(shards)) == owners
    assert count_ranges(owners) <= 30


def test_removal_moves_the_slots_of_that_shard_only_and_to_the_emptiest():
    owners = [0] * 8000 + [1] * 4000 + [2] * 4384
    assert Counter(balance(owners, EMPTY, [0, 1])) == {0: 8192, 1: 8192}
    owners = [0] * 12000 + [1] * 2000 + [2] * 2384
    assert Counter(balance(owners, EMPTY, [0, 1])) == {0: 12000, 1: 4384}


def test_a_slot_above_the_goal_stays_and_the_rest_is_shared_by_the_others():
    sizes = [1000] * SLOTS
    sizes[SLOTS - 1] = 10**9
    planned = balance([0] * SLOTS, sizes, range(3))
    assert planned[-1] == 0
    assert abs(Counter(planned)[1] - Counter(planned)[2]) <= 1


def test_immovable_slots_move_only_off_a_shard_that_is_removed():
    sizes = [100_000] * SLOTS
    assert balance([0] * SLOTS, sizes, [0, 1], {SLOTS - 5})[SLOTS - 6 :] == [1, 0, 1, 1, 1, 1]
    assert set(balance([1] * SLOTS, sizes, [0], {5})) == {0}


@pytest.mark.parametrize("seed", range(8))
def test_lumpy_data_settles_with_few_ranges(seed):
    rng, sizes, owners = Random(seed), list(EMPTY), [0] * SLOTS
    for slot in rng.sample(range(SLOTS), rng.choice([3, 10, 40])):
        sizes[slot] = rng.randrange(10**6, 10**7)
    for shards in (2, 3, 4):
        owners = balance(owners, sizes, range(shards))
        assert set(owners) == set(range(shards))
    for _ in range(3):
        owners = balance(owners, sizes, range(4))
    assert balance(owners, sizes, range(4)) == owners
    found = loads(owners, sizes).values()
    assert max(found) - min(found) < 2 * max(sizes)
    assert count_ranges(owners) < 30
    assert 3 not in balance(owners, sizes, range(3))
