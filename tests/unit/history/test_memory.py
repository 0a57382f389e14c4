"""History on a node that has reached ``maxmemory``."""

from __future__ import annotations

from statistics import mean

import pytest

from raftkv.errors import OutOfMemoryError
from raftkv.fast import FORM
from raftkv.history.state import History
from raftkv.protocol.replies import OK
from tests.unit.server.test_memory import Node, commands, sets

LIMIT = 1 << 20


def recording_node(policy):
    node = Node(quick=False, maxmemory=str(LIMIT), maxmemory_policy=policy)
    node.lead(commands("HISTORY.KEEP h:"))
    return node


@pytest.mark.extended
@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-random", "volatile-ttl"])
def test_old_versions_make_room_so_that_eviction_does_not_empty_the_database(policy):
    node, follower = recording_node(policy), recording_node(policy)
    samples = []
    for batch in range(80):
        writes = commands(*(f"SET h:{batch}:{n} {'v' * 200} EX 1000" for n in range(50)))
        assert node.lead(writes, followers=[follower]) == [[OK] * 50]
        samples.append((node.budget.used, node.holds("h:"), History.find(node.machine.keyspace).reclaimable_bytes))
        if batch == 40:
            follower.machine.load(node.machine.dump())
    # Versions are freed a whole log entry at a time, so the sizes swing around their limits.
    used, keys, reclaimable = zip(*samples[40:], strict=True)
    assert mean(used) < 1.1 * LIMIT
    assert min(keys) > (800 if FORM == "c" else 650)
    assert LIMIT // 5 < mean(reclaimable) < LIMIT // 3
    assert follower.machine.digest() == node.machine.digest()
    assert (
        History.find(follower.machine.keyspace).reclaimable_bytes
        == History.find(node.machine.keyspace).reclaimable_bytes
    )


def test_a_full_node_recovers_when_a_rule_gets_a_lower_limit():
    node = recording_node("noeviction")
    for _ in range(30):
        node.lead(sets("h:", 100))
    refused_write, refused_rule, lowered = node.lead(
        commands("SET a 1", "HISTORY.KEEP x", "HISTORY.KEEP h: BYTES 99999")
    )[0]
    assert (type(refused_write), type(refused_rule), lowered) == (OutOfMemoryError, OutOfMemoryError, OK)
    assert node.lead(commands("SET a 1")) == [[OK]]
    assert node.holds("h:") == 100
