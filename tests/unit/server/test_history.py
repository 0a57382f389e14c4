"""The ring of samples and events behind METRICS.HISTORY."""

import pytest

import raftkv.server.commands  # noqa: F401 -- registers INFO
from raftkv.commands.registry import TABLE
from raftkv.server.telemetry import History, Metrics
from raftkv.server.telemetry.history import EVENTS_MAX, HISTORY_S


class Node:
    def __init__(self):
        self.ms = 5_000_300
        self.metrics = Metrics()
        self.history = History(self.metrics, lambda: self.ms)

    def run(self, name, count, seconds=0.0015):
        self.metrics.stat(TABLE[name]).observe_many(count, seconds)

    def advance(self, ms=1000):
        self.ms += ms
        self.metrics.sample(self.ms / 1000)
        self.history.step()

    def samples(self, from_ms=0):
        return [(*sample[:4], sum(sample.latency)) for sample in self.history.since(from_ms)[0]]


@pytest.fixture
def node():
    return Node()


def test_a_sample_holds_one_second_of_data_commands(node):
    node.run(b"GET", 3)
    node.run(b"SET", 5)
    node.metrics.stat(TABLE[b"SET"]).errors += 1
    node.metrics.error("OOM")
    node.run(b"BLPOP", 2, seconds=30)
    node.advance(100)
    assert node.samples() == []
    node.advance(900)
    node.run(b"INFO", 7)
    node.advance()
    node.run(b"GET", 1)
    node.advance()
    assert node.samples() == [(5_000_000, 3, 6, 1, 8), (5_002_000, 1, 0, 0, 1)]
    assert node.samples(5_001_000) == [(5_002_000, 1, 0, 0, 1)]


def test_a_transaction_shows_the_latency_of_its_exec(node):
    node.run(b"SET", 2, seconds=0)
    node.run(b"EXEC", 1, seconds=9)
    node.advance()
    ((_, reads, writes, _, latency),) = node.history.since(0)[0]
    assert (reads, writes, latency[0], latency[-1]) == (0, 2, 2, 1)


def test_history_is_bounded_and_expires(node):
    for _ in range(HISTORY_S + 50):
        node.run(b"GET", 1)
        node.history.record("snapshot")
        node.history.record("snapshot")
        node.advance()
    assert [*map(len, node.history.since(0))] == [HISTORY_S, EVENTS_MAX]
    node.advance(HISTORY_S * 1000)
    assert node.history.since(0) == ([], [])


def test_a_reader_that_follows_until_ms_gets_each_event_once(node):
    seen, cursor = [], 0
    for term in range(10):
        node.history.record("election", "n1", term)
        node.advance(400 if term < 9 else 1000)
        seen += node.history.since(cursor)[1]
        cursor = node.history.until_ms
    assert [event.number for event in seen if event.kind == "election"] == list(range(10))


def test_resetting_statistics_keeps_the_history(node):
    node.run(b"GET", 9)
    node.advance()
    node.metrics.reset()
    node.history.rebase()
    node.run(b"GET", 9)
    node.advance()
    assert [sample[1] for sample in node.samples()] == [9, 9]


def test_samples_stay_ordered_when_the_clock_is_set_back(node):
    for ms in (1000, 1000, 1000, -2000, 1000):
        node.run(b"GET", 1)
        node.advance(ms)
    assert [sample[0] for sample in node.samples()] == [5_000_000, 5_001_000]
