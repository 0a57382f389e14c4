"""What a transaction keeps in order to undo its changes to branches is bounded."""

from __future__ import annotations

import tracemalloc

import pytest

from raftkv.branches.base import FORK_BYTES
from raftkv.machine.batch import TXN
from tests.unit.history.command_node import error_of
from tests.unit.machine.test_refusals import limited

MERGE = ["SELECT 1", "INCR n", "BRANCH.MERGE b"]


@pytest.mark.parametrize("step", [MERGE, ["INCR n", "BRANCH.CREATE c", "BRANCH.DROP c"]], ids=["merge", "create"])
def test_a_transaction_cannot_keep_any_number_of_bases(step):
    node = limited("BRANCH.CREATE b DB 1")
    free = len(node.machine.keyspace.databases)
    assert "Use several transactions" in error_of(node.apply(*step * (free + 1), kind=TXN))
    assert node.read("GET n") is None
    node.apply(*step * free, kind=TXN)
    assert node.read("GET n") == b"%d" % free


def test_the_undo_of_a_merge_does_not_grow_with_the_other_branches():
    node = limited(["MSET", *range(40_000)], "BRANCH.CREATE b DB 1", *(f"BRANCH.CREATE {name}" for name in range(8)))
    tracemalloc.start()
    try:
        assert node.apply(*MERGE, kind=TXN)[-1][b"added"] == 1
        assert tracemalloc.get_traced_memory()[1] < FORK_BYTES
    finally:
        tracemalloc.stop()
