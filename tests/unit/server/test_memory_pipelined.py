"""``maxmemory`` with many entries in flight, when the leader decides from a state that lacks all of them."""

from __future__ import annotations

from collections import deque

import pytest

from raftkv.consensus.pacing import DEPTH_MAX
from raftkv.errors import OutOfMemoryError
from raftkv.machine.batch import encode_group
from raftkv.protocol.replies import OK
from tests.unit.server.test_memory import Node, commands, sets

LIMIT = 2 << 20


def run_pipelined(node, groups):
    """Propose each group as an entry, as early as the budget allows. Yield each one's replies when it is applied."""
    in_flight, budget = deque(), node.budget

    def apply_oldest():
        entry, done = in_flight.popleft()
        replies = node.apply(*entry)[-1]
        budget.refresh(node.now, 100_000)
        done()
        return replies

    for group in groups:
        while len(in_flight) >= DEPTH_MAX or not budget.allows(
            sum(len(encode_group(item)) for entry, _ in in_flight for item in entry)
        ):
            yield apply_oldest()
        directives, done = budget.directives(node.now, len(group.data)) or ([], lambda: None)
        in_flight.append(([*directives, group], done))
    while in_flight:
        yield apply_oldest()


@pytest.mark.extended
@pytest.mark.parametrize("policy", ["allkeys-lru", "volatile-ttl"])
def test_evictions_in_flight_are_not_repeated_and_no_write_is_refused(policy):
    node, used = Node(quick=False, maxmemory=str(LIMIT), maxmemory_policy=policy), []
    for replies in run_pipelined(node, (sets(f"k{n}:", 10, "EX 1000") for n in range(2000))):
        assert replies == [OK] * 10
        used.append(node.budget.used)
    assert min(used[1500:]) > 0.97 * LIMIT
    assert max(used) < LIMIT * 17 / 16


@pytest.mark.parametrize("value", ["v", "v" * 500], ids=["small", "large"])
def test_writes_in_flight_exceed_the_limit_by_at_most_a_sixteenth(value):
    node = Node(quick=False, maxmemory=str(LIMIT))
    writes = (commands(*(f"HSET {n}:{m} f {value}" for m in range(20))) for n in range(1500))
    assert any(isinstance(replies[0], OutOfMemoryError) for replies in run_pipelined(node, writes))
    assert LIMIT < node.budget.peak < LIMIT * 17 / 16


def test_no_eviction_follows_one_in_flight_whose_effect_on_old_versions_is_unknown():
    """Versions are freed a whole entry at a time, so a second request could free far more than is needed."""
    node = Node(quick=False, maxmemory=str(LIMIT), maxmemory_policy="allkeys-lru")
    node.lead(commands("HISTORY.KEEP h:"))
    while node.budget.used <= LIMIT:
        node.lead(sets("h:", 200))

    def evicts():
        directives, _ = node.budget.directives(node.now, 100) or ([], None)
        return any(b"EVICT" in group.data or b"RECLAIM" in group.data for group in directives)

    directives, done = node.budget.directives(node.now, 100)
    node.apply(sets("h:", 200))  # an earlier entry
    assert not evicts()
    node.apply(*directives)
    done()
    assert evicts()
