"""What a transaction keeps in order to undo its changes to branches is bounded."""

from __future__ import annotations

import tracemalloc

import pytest

from raftkv.branches.base import SLOT_LISTS_BYTES
from raftkv.machine.batch import TXN
from raftkv.machine.memory import jobs_group
from raftkv.store.jobs import JobLimits
from tests.unit.history.command_node import error_of
from tests.unit.hooks.hook_node import Node

MERGE = ["SELECT 1", "INCR n", "BRANCH.MERGE b"]


@pytest.mark.parametrize("step", [MERGE, ["INCR n", "BRANCH.CREATE c", "BRANCH.DROP c"]], ids=["merge", "create"])
def test_a_transaction_cannot_keep_any_number_of_bases(step):
    node = Node("BRANCH.CREATE b DB 1")
    node.apply_group(jobs_group(JobLimits(False, (), 0, 0, 4 * SLOT_LISTS_BYTES)))
    assert "the most that the node's RAM can hold" in error_of(node.apply(*step * 5, kind=TXN))
    assert node.read("GET n") is None
    node.apply(*step * 3, kind=TXN)
    assert node.read("GET n") == b"3"


def test_the_undo_of_a_merge_does_not_grow_with_the_other_branches():
    node = Node(["MSET", *range(40_000)], "BRANCH.CREATE b DB 1", *(f"BRANCH.CREATE {name}" for name in range(8)))
    tracemalloc.start()
    try:
        assert node.apply(*MERGE, kind=TXN)[-1][b"added"] == 1
        assert tracemalloc.get_traced_memory()[1] < 2 * SLOT_LISTS_BYTES
    finally:
        tracemalloc.stop()
