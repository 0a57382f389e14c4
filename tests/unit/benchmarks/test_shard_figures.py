"""The figures of the benchmarks of whole clusters, and the goals that they must meet."""

from __future__ import annotations

from benchmarks.applications import comparison, summary
from benchmarks.compare import _extent, parse_arguments
from benchmarks.goals import BUSIEST, CLUSTER_GOALS, ONE_KEY_WORKLOADS, SHARD_GOALS, TO_ONE_SHARD, TO_REDIS
from benchmarks.shards import rebalance_figures
from benchmarks.tools import Sample
from benchmarks.traffic import WORKLOADS
from benchmarks.transactions import DECIDER, PAIRS, PARTICIPANT, choose_pairs
from chaos.shards import slot_of
from raftkv.store.slots import SLOTS


def verdicts(part, figures):
    medians = {f"{part}/{name}": value for name, value in figures.items()}
    goals = (*CLUSTER_GOALS, *SHARD_GOALS)
    return [goal.reached(ratio) for goal in goals if (ratio := goal.ratio(medians)) is not None]


def test_costs_are_compared_within_each_round_over_all_nodes_and_for_the_busiest():
    figures = comparison([[2, 1, 1], [4, 2, 2]], [[8, 2, 2], [8, 4, 4]], [[4] * 9, [10] + [1.75] * 8])
    assert (figures[TO_REDIS], figures[TO_ONE_SHARD], figures[BUSIEST]) == ([3, 2], [3, 1.5], [0.5, 1.25])


def test_the_mean_does_not_hide_the_worst_workload_and_needs_all_of_them():
    figures = {f"applications/{name}: {ratio}": [1.0] for name in WORKLOADS for ratio in (TO_REDIS, TO_ONE_SHARD)}
    figures[f"applications/MGET of 20: {TO_REDIS}"] = [5.0]
    assert verdicts("applications", summary(figures)) == [True, False, True, True]
    del figures[f"applications/MGET of 20: {TO_REDIS}"]
    assert verdicts("applications", summary(figures)) == [True, True]


def test_each_workload_with_one_key_has_a_goal_for_the_busiest_node():
    assert verdicts("applications", {f"{name}: {BUSIEST}": 0.7 for name in WORKLOADS}) == [False] * len(
        ONE_KEY_WORKLOADS
    )


def test_words_select_workloads():
    def selected(*words):
        return [*filter(_extent(parse_arguments(words)).includes, WORKLOADS)]

    assert selected() == [*WORKLOADS]
    assert selected("--workloads", "watch,MGET") == ["MGET of 20", "WATCH and EXEC"]


def test_a_good_rebalance_does_not_hide_a_bad_one():
    good, bad = Sample(1000, 1, 5, 0, 1000, max_ms=9), Sample(10, 1, 51, 1, 10, max_ms=70)
    assert verdicts("shards", rebalance_figures([30_000], [good])) == [True] * 3
    assert verdicts("shards", rebalance_figures([90_000, 19_000], [good, bad, good])) == [False] * 3


def test_each_transaction_has_keys_of_its_own_on_the_participant_and_the_decider():
    owners = [slot % 3 for slot in range(SLOTS)]
    pairs = choose_pairs(owners)
    assert {(owners[slot_of(a)], owners[slot_of(b)]) for a, b in pairs} == {(PARTICIPANT, DECIDER)}
    assert len({key for pair in pairs for key in pair}) == 2 * PAIRS
