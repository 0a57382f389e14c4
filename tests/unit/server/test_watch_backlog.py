"""Whatever the backlog claims to cover equals what a watcher has received all along."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from raftkv.machine.batch import PLAIN, TXN
from raftkv.machine.changes import ChangeCollector, Interest, InterestIndex
from raftkv.server.watch import backlog as module
from raftkv.server.watch.backlog import LINGER_S, Backlog
from tests.unit.history.command_node import Node

INTERESTS = [Interest(0, b"a", True), Interest(0, b"b", True)]
WRITES = ["SET @ 1 PX 50", "APPEND @ x", "DEL @", "RPUSH @ 1", "MSET @ 1 a1 2 b1 3"] * 5
RARE_WRITES = ["SETRANGE @ 9000 x", "FLUSHDB", "SWAPDB 0 1"]


async def replayed(backlog, first, last):
    return {index: entry.changes async for index, entry in backlog.changes(first, last)}


def selected(entries, interest, after):
    return [(at, row) for at, rows in entries.items() for row in rows if at > after and row.key[:1] == interest.name]


@pytest.mark.parametrize("seed", range(5))
def test_covered_changes_are_complete(monkeypatch, seed):
    monkeypatch.setattr(module, "ENTRY_CHANGES_MAX", 8)
    node, rng, everything = Node(), Random(seed), InterestIndex()
    everything.add(None, INTERESTS)
    node.machine.observe(live := ChangeCollector(node.machine, everything), wanted=True)
    backlog, expected, verdicts = Backlog(node.machine), {}, []
    backlog.bytes_max = 5000
    for step in range(400):
        backlog.follow([item for item in INTERESTS if rng.random() < 0.3], step * LINGER_S / 8)
        writes = rng.choices(WRITES + RARE_WRITES, k=2)
        node.apply(
            *(text.replace("@", rng.choice("abc") + rng.choice("123")) for text in writes),
            kind=rng.choice((PLAIN, TXN)),
        )
        expected |= live.take()
        interest, after = rng.choice(INTERESTS), node.index - rng.randrange(1, 8)
        verdicts.append(backlog.covers([interest], after))
        if verdicts[-1]:
            found = asyncio.run(replayed(backlog, after + 1, node.index))
            assert selected(found, interest, after) == selected(expected, interest, after)
    assert 50 < sum(verdicts) < 350


def test_entries_that_a_snapshot_skips_are_not_covered():
    node = Node("SET a 1")
    (backlog := Backlog(node.machine)).follow(INTERESTS, 0)
    node.machine.load(Node("SET a 1", "SET a 2").machine.dump())
    assert [backlog.covers(INTERESTS, after) for after in (1, 2)] == [False, True]


def test_writes_are_no_longer_observed_once_the_interests_have_expired():
    node = Node()
    (backlog := Backlog(node.machine)).follow(INTERESTS, 0)
    assert node.machine.runner.observers
    backlog.follow([], LINGER_S + 1)
    assert not node.machine.runner.observers
