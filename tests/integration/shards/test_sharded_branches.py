"""Branches and ``raftkv rollback`` in a cluster that grows and shrinks."""

from __future__ import annotations

from raftkv.client import RaftKV
from tests.integration.cli.test_rollback import VALUES, outcome, rollback, state, time_after_last_write


def test_a_branch_and_the_past_survive_a_new_shard(make_sharded):
    sharded = make_sharded(1)
    with RaftKV(sharded.addresses) as db:
        for line in VALUES:
            db.execute(*line.split())
        db.mset({f"app:{number}": 0 for number in range(30)})
        before, time_ms = state(db), time_after_last_write(db, "clock")
        db.branch_create("b")
        with db.branch("b") as branch:
            branch.delete(*(f"app:{number}" for number in range(10)))
            branch.mset({f"app:{number}": 1 for number in range(20, 40)})
            changes = [*db.branch_diff_iter("b")]
            sharded.start(2)
            assert [*db.branch_diff_iter("b", count=3)] == changes
            branch.mset({f"app:{number}": 1 for number in range(10, 20)})
            merged = db.branch_merge("b")
            assert (merged.added, merged.changed, merged.deleted) == (10, 20, 10)
            assert state(db) == state(branch)

            options = "--to-time", time_ms, "--prefix", "app:"
            assert "indexes" in rollback(sharded[0], "--to-index", 5, "--all", code=2).output
            assert f"--to-time {time_ms} --apply" in rollback(sharded[0], *options).stdout
            done = outcome(sharded[1], *options, "--apply")
            assert (done["added"], done["changed"], done["removed"]) == (10, 20, 10)
            assert state(db) == before

            branch.mset({f"app:{number}": 2 for number in range(10)})
            sharded.remove(1)
            assert [change.conflict for change in db.branch_diff_iter("b")] == [True] * 10
