"""``allkeys-learned``: its C and Python versions against each other, what it learns, and changes of the policy."""

from __future__ import annotations

from random import Random
from statistics import median

import pytest

from benchmarks.policies import count_misses
from benchmarks.traces import read_trace, synthetic
from raftkv import fast
from raftkv.config import LEARNED_POLICY
from raftkv.fast import plain_accounting
from raftkv.machine.memory import settings_group
from raftkv.machine.required_versions import group_requirement
from raftkv.versions import V9
from tests.unit.server.test_memory import LEDGERS, Node, commands, sets

POPULAR = "MGET " + " ".join(f"popular{n}" for n in range(100))


def scores(ledger):
    return {key: score for score, _, key in ledger.coldest(99_999, 99_999, set())}


def test_c_and_python_models_agree(monkeypatch):
    monkeypatch.setattr(plain_accounting, "weigh_key", fast.weigh_key)  # the two forms lay keys out differently
    rng, twins = Random(1), (fast.MemoryAccounting(1), plain_accounting.MemoryAccounting(1))
    for ledger in twins:
        ledger.learns = True
    for step in range(30_000):
        key = b"%d" % (3000 * rng.random() ** 3)
        calls = [("stored", key, bytes(rng.randrange(600))), ("use", key, True), ("merge_reads", [key], b"\x05")]
        name, *words = rng.choice([*calls, *[("forget", key)] * (1 if step < 20_000 else 9)])
        for ledger in twins:
            ledger.now_ms = step // 3 + (step > 25_000) * 2**40  # beyond the last age bucket
            getattr(ledger, name)(*words)
        if step % 1000 == 999:
            quick, slow = twins
            assert (quick.accesses, quick.ghost_bytes) == (slow.accesses, slow.ghost_bytes)
            assert scores(quick) == pytest.approx(scores(slow), rel=1e-9, abs=1)


@LEDGERS
def test_an_untrained_model_ranks_by_age_and_size(make):
    ledger = make(1)
    ledger.learns = True
    for ledger.now_ms in range(300):
        ledger.stored(b"k%03d" % ledger.now_ms, b"value")
    assert list(scores(ledger)) == sorted(scores(ledger))
    ledger.stored(b"large", bytes(100_000))
    assert next(iter(scores(ledger))) == b"large"


@LEDGERS
def test_a_key_that_returns_keeps_its_class_and_ghosts_shrink_with_the_database(make):
    ledger = make(1)
    ledger.learns = True
    for ledger.now_ms in range(6000):
        ledger.stored(b"once%d" % ledger.now_ms, b"value")
        ledger.stored(b"often%d" % (ledger.now_ms % 100), b"value")
        ledger.forget(b"once%d" % (ledger.now_ms - 500))
    ledger.forget(b"often1")
    ledger.stored(b"often1", b"value")
    fresh = [b"fresh%d" % number for number in range(15)]  # one in thirty has a ghost's fingerprint by chance
    for key in fresh:
        ledger.stored(key, b"value")
        ledger.use(key, False)  # at age 0, so it stays in the class of new keys
    ledger.now_ms += 50
    assert scores(ledger)[b"often1"] < median(map(scores(ledger).get, fresh)) / 10
    assert len(ledger) / 1.25 <= ledger.ghost_bytes <= 2 * len(ledger)
    for key in scores(ledger):
        ledger.forget(key)
    assert ledger.ghost_bytes <= 2


@pytest.mark.extended
@pytest.mark.parametrize(
    ("workload", "percent", "most"), [("zipf", 10, 0.97), ("loop", 30, 0.92), ("recent", 10, 1.04)]
)
def test_misses_compared_with_lru(workload, percent, most):
    trace = synthetic(workload, 7, 40_000)
    assert count_misses(trace, LEARNED_POLICY, percent, 1) < most * count_misses(trace, "allkeys-lru", percent, 1)


def test_a_bad_trace_is_reported_by_line(tmp_path):
    (path := tmp_path / "trace").write_text("a 10\n\nb 20\na 30\nc large\n")
    assert [size for _, size in read_trace(path, sizes=False)] == [200] * 4
    with pytest.raises(ValueError, match="trace:5: expected a key and a size"):
        read_trace(path, sizes=True)


def test_a_new_leader_keeps_the_keys_that_a_follower_reads_through_a_scan():
    old, new, reader = nodes = [Node(maxmemory="200kb", maxmemory_policy=LEARNED_POLICY) for _ in range(3)]
    old.lead(sets("popular", 100), followers=(new, reader))
    for step in range(300):
        if step < 200 and step % 5 == 0:
            reader.read(POPULAR)
            reads = reader.budget.usages[0].ledger.take_reads()
            for node in (old, new):
                node.budget.usages[0].ledger.merge_reads(*reads)
        leader, other = (old, new) if step < 200 else (new, old)
        leader.lead(sets(f"scan{step}:", 50 if step < 200 else 15), followers=(other, reader))
    assert len({node.machine.digest() for node in nodes}) == 1
    assert new.holds("popular") >= 95, "twice as many keys as fit were written since their last read"


def test_keys_of_an_idle_database_age_with_the_traffic_of_others_but_not_with_time():
    node = Node(maxmemory="200kb", maxmemory_policy=LEARNED_POLICY)
    node.lead(sets("idle", 300))
    ledger = node.budget.usages[0].ledger
    node.budget.refresh(node.now + 3_600_000)
    assert ledger.row(b"idle0")[1] == 0
    for step in range(100):
        names = [f"k{n}" for n in range(20 * step, 20 * step + 600, 7)]
        node.lead(commands(*(f"SET {name} {'v' * 100}" for name in names), database=1))
    assert node.holds("idle") < 30


def test_switching_the_policy_keeps_the_lru_order_and_frees_the_model():
    node = Node(quick=False, maxmemory="1gb", maxmemory_policy="allkeys-lru")
    node.lead(commands("SET first 1", "SET gone 1"))
    ledger = node.budget.usages[0].ledger
    assert not ledger.learns
    node.lead(settings_group({"maxmemory_policy": LEARNED_POLICY}))
    node.lead(sets("many", 5000))
    node.lead(commands("SET second 1", "DEL gone"))
    assert "idle time not tracked" in str(node.read("OBJECT IDLETIME first"))
    used, ghosts = node.budget.used, ledger.ghost_bytes
    node.lead(settings_group({"maxmemory_policy": "allkeys-lru"}))
    node.lead(commands("SET third 1"))
    assert (ledger.learns, ghosts) == (False, 5003)
    assert node.budget.used == used - ghosts + node.read("MEMORY USAGE third")
    assert [key for key in scores(ledger) if not key.startswith(b"many")] == [b"first", b"second", b"third"]


def test_only_cluster_version_9_can_set_the_policy():
    assert group_requirement(settings_group({"maxmemory": "1", "maxmemory_policy": LEARNED_POLICY})).version == V9
