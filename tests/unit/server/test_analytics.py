"""Checks analytics against traces with known true counts, in simulated time."""

from __future__ import annotations

import tracemalloc
from collections import Counter
from contextlib import suppress
from itertools import accumulate
from random import Random
from unittest.mock import Mock

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.errors import ProtocolError
from raftkv.server.analytics import ANALYTICS_MARK, AnalyticsCollector, Ranking, Sampler, Usage, suggest_ttl
from raftkv.server.analytics.anomalies import anomalies
from raftkv.server.analytics.sampler import CREDIT_MAX, CREDIT_PER_S, short_name
from tests.repetition import in_soak, scaled, soak_after

KEYS = [b"key:%d" % number for number in range(20_000)]
ZIPF = list(accumulate(1 / rank for rank in range(1, len(KEYS) + 1)))


def gets(keys):
    return [[b"GET", key] for key in keys]


def run(sampler, seconds, commands):
    """Offer ``commands`` to the sampler every tenth of a second."""
    for _ in range(round(seconds * 10)):
        sampler.offer(0, commands)
        sampler.step(sampler.now + 0.1)


def load(sampler, rng, seconds, per_s, viral=0.0, writes=0.1):
    """Simulate random arrivals with Zipf-distributed keys. Only the sampled commands are generated."""
    for _ in range(seconds * 10):
        for _ in sampler.picks(max(0, round(rng.gauss(per_s / 10, (per_s / 10) ** 0.5)))):
            key = b"viral" if rng.random() < viral else rng.choices(KEYS, cum_weights=ZIPF)[0]
            sampler.record(0, [b"INCR" if rng.random() < writes else b"GET", key])
        sampler.step(sampler.now + 0.1)


def reported(sampler):
    return {(anomaly.kind, anomaly.key) for anomaly in anomalies(sampler.windows, 0, sampler.now)}


@given(st.lists(st.tuples(st.integers(0, 2), st.sampled_from([b"", b"a", b"x" * 999, b"x" * 1000]), st.booleans())))
def test_at_low_rates_counts_are_exact_over_all_nodes(uses):
    nodes = [Sampler(0, Random(0)) for _ in range(3)]
    for node, key, write in uses:
        nodes[node].offer(0, [[b"DEL" if write else b"GET", key]])
        nodes[node].step(nodes[node].now + 290 / len(uses))
    ranking = Ranking.of(sampler.windows.ranking(0) for sampler in nodes)
    for key, count in Counter(key for _, key, _ in uses).items():
        usage = Usage.of([sampler.histories.usage((0, short_name(key)), sampler.now) for sampler in nodes])
        for found in (ranking.keys[short_name(key)], usage.count):
            assert found.at_least == found.uses == found.at_most == count
            assert found.writes == sum(write for _, item, write in uses if item == key)


@pytest.mark.parametrize("seed", soak_after(1, range(1 + scaled(5))))
def test_under_load_the_hot_keys_of_a_zipf_trace_are_found_and_the_bounds_hold(seed):
    sampler, trace = Sampler(0, Random(seed)), Random(-1 - seed).choices(KEYS, cum_weights=ZIPF, k=10_000)
    run(sampler, 60, gets(trace))
    truth, found = Counter({key: 600 * count for key, count in Counter(trace).items()}), sampler.windows.ranking(0).keys
    assert len({key for key, _ in truth.most_common(10)} & set(list(found)[:10])) >= 8
    assert found[KEYS[0]].uses == pytest.approx(truth[KEYS[0]], rel=0.15)
    assert sum(estimate.at_least <= truth[key] <= estimate.at_most for key, estimate in found.items()) >= 0.99 * len(
        found
    )
    counts = {key: sampler.histories.usage((0, key), sampler.now).count for key in truth}
    assert sum(estimate.at_least <= truth[key] <= estimate.at_most for key, estimate in counts.items()) >= 0.95 * len(
        counts
    )
    assert sum(window.databases[0].samples for window in sampler.windows.all) < CREDIT_MAX + 75 * CREDIT_PER_S


def test_neither_a_periodic_pattern_nor_a_long_command_hides_a_key():
    for commands, key in ((gets(KEYS[:4] * 256), KEYS[3]), ([[b"MGET", *KEYS[:600]]], KEYS[599])):
        sampler = Sampler(0, Random(1))
        run(sampler, 30, commands)
        count = sampler.histories.usage((0, key), sampler.now).count
        assert 0 < count.at_least <= 300 * sum(key in command for command in commands) <= count.at_most


def test_after_load_counts_are_exact_again():
    sampler = Sampler(0, Random(1))
    load(sampler, Random(2), 2, 1_000_000)
    run(sampler, 320, [])
    run(sampler, 1, [[b"GET", b"a"], [b"GET"], [b"EVAL", b"", b"x"]])
    assert [
        (key, estimate.at_least, estimate.at_most) for key, estimate in sampler.windows.ranking(0).keys.items()
    ] == [(b"a", 10, 10)]


@pytest.mark.parametrize("seconds", [40, pytest.param(900, marks=pytest.mark.soak)])
def test_memory_is_bounded_and_evicted_history_is_reported(seconds):
    sampler, rng = Sampler(0, Random(1)), Random(2)
    sampler.offer(0, gets([b"early"]))
    tracemalloc.start()
    for second in range(seconds):
        for _ in sampler.picks(100_000):
            sampler.record(0, [b"GET", rng.randbytes(1000)])
        sampler.step(second)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 10 << 20
    assert not sampler.histories.usage((0, b"early"), sampler.now).complete


@pytest.mark.parametrize("minutes", [1, in_soak(scaled(6))])
@pytest.mark.parametrize("per_s", [10, 400, 20_000, 1_000_000])
def test_steady_load_raises_no_alarm(per_s, minutes):
    sampler, rng = Sampler(0, Random(1)), Random(2)
    for _ in range(minutes * 4):
        load(sampler, rng, 15, per_s)
        assert not reported(sampler)


@pytest.mark.parametrize(
    ("per_s", "then", "expected"),
    [
        (100, {"per_s": 100, "viral": 0.2}, ("key-burst", b"viral")),
        (100_000, {"per_s": 100_000, "viral": 0.08}, ("key-burst", b"viral")),
        (10_000, {"per_s": 10_000, "writes": 0.5}, ("write-spike", None)),
        (10_000, {"per_s": 1000}, ("traffic-drop", None)),
    ],
)
def test_only_the_changed_traffic_is_reported(per_s, then, expected):
    sampler, rng = Sampler(0, Random(1)), Random(2)
    load(sampler, rng, 30, per_s)
    load(sampler, rng, 11, **then)
    assert reported(sampler) == {expected}
    assert not anomalies(sampler.windows, 1, sampler.now)


@given(st.integers(0, 15), st.binary(max_size=3))
def test_corrupt_query_gets_a_response_or_a_protocol_error(at, damage):
    data = msgspec.msgpack.encode([7, ["usage", 0, b"key"]])
    raft = Mock()
    with suppress(ProtocolError):
        AnalyticsCollector(raft, Sampler(0, Random(1))).on_message(
            "n2", ANALYTICS_MARK + data[:at] + damage + data[at:]
        )
    assert raft.send_application.called or damage


def test_recurring_job_is_reported_once():
    sampler = Sampler(0, Random(1))
    for expected in ({("key-burst", b"job"), ("read-spike", None)}, set()):
        run(sampler, 90, [])
        run(sampler, 1, gets([b"job"] * 50))
        assert reported(sampler) == expected


@pytest.mark.parametrize(("command", "ttl_s"), [(b"GET", 1200), (b"INCR", 360)])
def test_suggested_ttl_follows_the_access_interval(command, ttl_s):
    sampler, rng = Sampler(0, Random(1)), Random(2)
    for _ in range(400):
        sampler.offer(0, [[command, b"k"]])
        sampler.step(sampler.now + rng.expovariate(1 / 120))
    assert suggest_ttl(sampler.histories.usage((0, b"k"), sampler.now))[:2] == (pytest.approx(ttl_s, rel=0.15), "high")
