"""Branches and ``raftkv rollback`` in a cluster that grows and shrinks."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from threading import Event

from chaos.cluster import wait_until
from raftkv.admin.connection import Connection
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


def test_a_rollback_keeps_the_transactions_in_flight_whole(make_sharded):
    sharded, stop = make_sharded(2, proxy=True, fsync="no"), Event()
    pairs = [[sharded.key_in(shard, f"app:{client}:") for shard in (0, 1)] for client in range(4)]

    def write(keys):
        with sharded.connect_proxy() as proxy:
            while not stop.is_set():
                proxy.request("EVAL", "redis.call('INCR', KEYS[1]) redis.call('INCR', KEYS[2])", 2, *keys)

    with RaftKV(sharded.addresses) as db, ThreadPoolExecutor(len(pairs)) as pool:
        writers = [pool.submit(write, keys) for keys in pairs]
        try:
            wait_until(lambda: all(db.mget(*(first for first, _ in pairs))), "all clients write")
            times = [time_after_last_write(db, "clock") for _ in range(5)]
        finally:
            stop.set()
        for writer in writers:
            writer.result()
        assert outcome(sharded[0], "--to-time", times[0], "--prefix", "other")["changed"] == 0
        for time_ms in times:
            outcome(sharded[0], "--to-time", time_ms, "--prefix", "app:", "--apply")
            assert all(db.get(first) == db.get(second) is not None for first, second in pairs)


def test_a_rollback_waits_for_slot_moves(make_sharded, monkeypatch):
    sharded, request = make_sharded(2, fsync="no"), Connection.request
    key, moves = sharded.key_in(0, "app:"), {"BRANCH.CREATE": 1, "BRANCH.MERGE": 0}

    def move_first(connection, *argv):
        if argv[0] in moves:
            sharded.move_key(key, moves.pop(argv[0]), wait=False)
        return request(connection, *argv)

    with RaftKV(sharded.addresses) as db:
        time_ms = time_after_last_write(db, "clock")
        db.set(key, 1)
        monkeypatch.setattr(Connection, "request", move_first)
        outcome(sharded[0], "--to-time", time_ms, "--prefix", "app:", "--apply")
        assert (db.get(key), db.execute("BRANCH.LIST"), moves) == (None, [], {})
