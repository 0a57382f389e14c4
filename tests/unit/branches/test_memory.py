"""Branches on a node that has reached ``maxmemory``."""

from __future__ import annotations

import pytest

from raftkv.errors import OutOfMemoryError
from raftkv.fast import FORM
from raftkv.machine.memory import settings_group
from raftkv.protocol.replies import OK
from tests.unit.server.test_memory import Node, commands, sets


def test_a_leader_whose_keys_are_all_shared_rests_until_the_branch_is_dropped():
    node = Node(quick=False, maxmemory="1mb", maxmemory_policy="allkeys-lru")
    node.lead(sets("k", 2000 if FORM == "c" else 500))
    assert node.lead(commands("BRANCH.CREATE b")) == [[15]]
    node.lead(sets("new", 2000)._replace(database=15))
    assert type(node.lead(commands("SET a 1"))[0][0]) is OutOfMemoryError
    assert not node.budget.is_due
    node.budget.refresh(node.now + 1000)
    assert node.budget.is_due
    node.lead(settings_group({"maxmemory": "500kb"}))
    node.lead(commands("BRANCH.DROP b"))
    assert node.budget.is_due
    assert node.lead(commands("SET a 1")) == [[OK]]


POLICIES = ["allkeys-lru", "allkeys-random", "allkeys-learned", "volatile-ttl"]


def fill(node, prefix, entries, size=1000, database=0):
    """Write about 50 KB in each entry, and return the distinct replies."""
    replies = set()
    for entry in range(entries):
        lines = (f"SET {prefix}{entry}:{n} {'v' * size} EX 9999" for n in range(50_000 // (size + 150)))
        replies.update(map(str, node.lead(commands(*lines)._replace(database=database))[0]))
    return replies


@pytest.mark.parametrize("policy", POLICIES)
def test_a_full_cache_is_not_branched_and_keeps_accepting_writes(policy):
    node = Node(quick=False, maxmemory="2mb", maxmemory_policy=policy)
    fill(node, "old", 50)
    assert "Raise maxmemory" in str(node.lead(commands("BRANCH.CREATE b"))[0][0])
    fill(node, "small", 1, database=1)
    assert node.lead(commands("BRANCH.CREATE b")._replace(database=1)) == [[15]]
    assert fill(node, "new", 50) == {"OK"}


@pytest.mark.extended
@pytest.mark.parametrize(("old_size", "new_size"), [(1, 1), (1000, 1000), (1, 40_000), (40_000, 1)])
@pytest.mark.parametrize("policy", POLICIES)
def test_the_largest_cache_that_can_be_branched_accepts_writes_whatever_fills_it(policy, old_size, new_size):
    node = Node(quick=False, maxmemory="2mb", maxmemory_policy=policy)
    entries = 0
    while entries < 60 and node.lead(commands("BRANCH.CREATE b", "BRANCH.DROP b")) == [[15, 1]]:
        fill(node, f"old{entries}:", 1, old_size)
        entries += 1
    node.lead(commands("FLUSHALL"))
    fill(node, "old", entries - 2, old_size)
    assert node.lead(commands("BRANCH.CREATE b")) == [[15]]
    keys = node.holds("old")
    assert fill(node, "new", 60, new_size) == {"OK"}
    assert any("reserved for the cache" in reply for reply in fill(node, "branch", 60, database=15))
    assert fill(node, "old", 100, new_size) == {"OK"}
    assert node.budget.used < node.budget.limit + node.budget.slack
    assert len(node.lead(commands("KEYS old*")._replace(database=15))[0][0]) == keys
