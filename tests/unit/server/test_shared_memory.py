"""How data that databases share counts toward maxmemory, and what eviction does with it."""

from __future__ import annotations

import pytest

from raftkv.machine.memory import evict_group
from raftkv.store import shared_usage
from tests.unit.server.test_memory import Node, commands

KEYS = 200
DATA_BYTES = KEYS * 10_000


def fill(prefix="k", letter="v", database=0, count=KEYS):
    return commands(*(f"SET {prefix}{n} {letter * 10_000} EX 9999" for n in range(count)), database=database)


@pytest.fixture(autouse=True)
def whole_sweeps(monkeypatch):
    monkeypatch.setattr(shared_usage, "WORK_PER_MS", 1 << 30)
    monkeypatch.setattr(shared_usage, "WORK_MAX", 1_100_000)


def branched(**settings):
    node = Node(**settings)
    node.lead(fill())
    original, copy = node.machine.keyspace.databases[:2]
    copy.share(original)
    copy.freeze()
    copy.evictable = False
    return node


def copies(node, *groups):
    """Apply the groups, and return the memory in use as a multiple of the data set."""
    node.lead(*groups)
    node.lead()  # the ledgers' totals now include what the sweep has entered
    return node.budget.used / DATA_BYTES


def about(multiple):
    return pytest.approx(multiple, rel=0.1)


@pytest.mark.extended
def test_each_value_counts_once_whoever_holds_it():
    node = branched(maxmemory="100mb")
    assert copies(node) == about(1)
    assert copies(node, fill(letter="a", count=KEYS // 2)) == about(1.5)
    assert copies(node, fill(letter="b", database=1, count=KEYS // 2)) == about(2)
    assert copies(node, commands("FLUSHDB")) == about(1.5)
    node.machine.keyspace.databases[1].clear()
    assert copies(node) == 0


def test_shared_values_count_once_when_accounting_starts_later():
    node = branched(maxmemory="100mb")
    node.lead(fill("own", database=1))
    node.budget._usage.stop()
    assert copies(node) == about(2)


@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-learned", "allkeys-random", "volatile-ttl"])
def test_eviction_spares_the_copy_and_the_values_that_it_shares(policy):
    node = branched(maxmemory="100mb", maxmemory_policy=policy)
    node.lead(fill("new", count=20), fill("own", database=1, count=20))
    victims = node.budget.victims()
    victims.choose(DATA_BYTES)
    assert {number: sorted(keys) for number, keys in victims.keys.items()} == {
        0: sorted(b"new%d" % n for n in range(20))
    }
    assert node.apply(evict_group(1, [b"own0"], 0, expiring=False)) == [0]
