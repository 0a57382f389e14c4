import os
import re
import sys
import time

import pytest

from benchmarks import costs, outage, rounds
from benchmarks.goals import COST_GOALS, DEFAULT_TEST_GOALS, GOALS, OUTAGES, Goal
from benchmarks.report import Results
from benchmarks.tools import BenchError, Sample

LOAD = re.compile(r"/(set|get|put|setwait|setwaitb|redis-benchmark) ")


def sample(per_second: float, p50_ms: float = 1.0, errors: int = 0) -> Sample:
    return Sample(per_second, p50_ms, 2 * p50_ms, errors, 1000, processor_us={"leader": (per_second, 1.0)})


def test_the_rounds_measure_what_the_goals_compare():
    measured = set(rounds.names())
    compared = {name for goal in (*GOALS, *DEFAULT_TEST_GOALS) for name in (goal.subject, *goal.other)}
    loads = {name.removesuffix(", p50 ms") for name in compared if LOAD.search(name)}
    assert len(loads) > 50
    assert loads <= measured


def test_every_cost_has_a_goal_and_is_a_ratio_of_cpu_times():
    results = Results()
    for feature in costs.FEATURES:
        for case in costs.CASES:
            for system, off, on in (("raftkv", 10.0, 15.0), ("redis", 5.0, 10.0)):
                costs.record_round(results, f"{system}/{feature.name} {case}", off, on)
    assert [goal.ratio(results.medians()) for goal in COST_GOALS] == [0.75] * costs.table(results).row_count


def test_goals_compare_medians_of_throughput_and_latency():
    results = Results()
    for per_second, p50_ms in ((10.0, 3.0), (30.0, 1.0), (20.0, 2.0)):
        results.add("raftkv", "set 1x1", sample(per_second, p50_ms))
        results.add("etcd", "put 1x1", sample(per_second / 2, 2 * p50_ms))
    medians = results.medians()
    assert Goal("", "raftkv/set 1x1", ("etcd/put 1x1",), 2.0).ratio(medians) == pytest.approx(2.0)
    slower = Goal("", "raftkv/set 1x1, p50 ms", ("etcd/put 1x1, p50 ms",), 0.4, at_most=True)
    assert slower.ratio(medians) == pytest.approx(0.5)
    assert not slower.reached(0.5)
    assert results.processor_us("raftkv/set 1x1") == {"leader": (20.0, 1.0)}


def test_a_case_with_error_replies_is_excluded_from_goals():
    results = Results()
    results.add("raftkv", "set 1x1", sample(10.0))
    results.add("raftkv", "set 1x1", sample(10.0, errors=1))
    assert results.medians() == {}


class Cluster:
    """A fake cluster and network. It elects a leader shortly after a partition, and a healed node serves
    after a delay.
    """

    nodes = 3
    ELECTION_S = 0.2
    RETURN_S = 0.1

    def __init__(self):
        self.serves_from = [0.0] * self.nodes

    def leader(self):
        return 1

    def cut(self, node):
        again = time.perf_counter() + self.ELECTION_S
        self.serves_from = [float("inf") if number == node else again for number in range(self.nodes)]

    def heal(self, place):
        self.serves_from[place] = time.perf_counter() + self.RETURN_S

    def write(self, place, _timeout_s):
        def put(_key):
            time.sleep(0.001)  # simulated write latency
            return time.perf_counter() >= self.serves_from[place]

        return put


def test_a_partition_is_timed_from_the_cut_and_from_the_healing():
    cluster = Cluster()
    found = outage.partition_leader(cluster, cluster, seconds=0.3)
    assert {"killed s", *found} == set(OUTAGES)
    assert found["cut off s"] > cluster.ELECTION_S * 0.9
    assert found["back s"] >= cluster.RETURN_S
    assert 0 < found["healed s"] <= found["healed, longest s"] <= found["back s"]
    assert found["healed s"] < cluster.RETURN_S, "the other two served all the time"


def test_partitions_are_spread_evenly():
    assert outage.partitions(1) == [5.0]
    assert outage.partitions(3) == [3.0, 5.0, 7.0]


def test_the_table_has_median_worst_and_ratio_and_shows_what_is_missing():
    killed, cut, *_ = outage.rows(
        {"raftkv/killed s": [0.5, 0.4, 0.9], "etcd/killed s": [1.0], "raftkv/cut off s": [2.0]}
    )
    assert killed[1:] == ("0.500", "0.900", "1.000", "1.000", "0.50")
    assert cut[1:] == ("2.000", "2.000", "-", "-", "-")


def test_outage_benchmark_requires_root(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["outage"])
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(BenchError, match="run this as root"):
        outage.main()
