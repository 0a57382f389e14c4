"""Plugins in a cluster that grows."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

pytest.importorskip("wasmtime")

from raftkv.client import RaftKV, RaftKVError
from tests.plugin_modules import REPLY_FETCHED, plugin, read, write

MODULE = plugin(
    count=[read("MGET a b"), write("INCR a"), write("INCR b"), REPLY_FETCHED],
    get=[read("MGET a b"), REPLY_FETCHED],
    twice=[write("SET a 1"), write("SET a 2"), write("SET b 3")],
)
HOOKS = """#!lua name=hooks
redis.register_function('near', function() redis.call('APPEND', '{a}seen', redis.call('GET', 'a')) end)
redis.register_function('far', function() redis.call('APPEND', '{b}seen', redis.call('GET', 'b')) end)
redis.register_function('refuse', function() return 'no' end)"""
COUNT = "PLUGIN.CALL", "p", "count", 2, "a", "b"


def test_calls_run_exactly_once_while_a_shard_is_added_and_slots_move(make_sharded):
    sharded, stop = make_sharded(1, spares=1, proxy=True), Event()

    def count():
        seen = []
        while not (stop.is_set() and seen):
            seen.append([int(value or 0) for value in db.plugin_call("p", "count", ["a", "b"])])
        return seen

    with RaftKV(sharded[0].addresses) as db, ThreadPoolExecutor(2) as pool:
        db.plugin_load("p", MODULE)
        counters = [pool.submit(count) for _ in range(2)]
        try:
            sharded.add(1)
            for key, shard in (("a", 0), ("b", 1), ("a", 1), ("b", 0)):
                sharded.move_key(key, shard)
        finally:
            stop.set()
        seen = sorted(pair for counter in counters for pair in counter.result())
        assert seen == [[number] * 2 for number in range(len(seen))]
        assert db.plugin_call_ro("p", "get", ["a", "b"]) == [b"%d" % len(seen)] * 2

        with sharded.connect(1) as node, sharded.connect_proxy() as proxy:
            run = "RAFT.SESSION", "RUN", node.request("RAFT.SESSION", "OPEN")
            assert node.request(*run, 1, 0, *COUNT) == node.request(*run, 1, 0, *COUNT) == [b"%d" % len(seen)] * 2
            assert proxy.request(*COUNT) == [b"%d" % (len(seen) + 1)] * 2

            node.request(*run, 2, 1, "PLUGIN.LOAD", "q", MODULE)
            assert proxy.request("PLUGIN.DELETE", "q") == 1
            node.request(*run, 2, 1, "PLUGIN.LOAD", "q", MODULE)  # a late attempt
            refusal = node.call(*run, 3, 2, "PLUGIN.LOAD", "q", "junk")
            assert refusal.startswith("ERR")
            assert node.call(*run, 3, 2, "PLUGIN.LOAD", "q", MODULE) == refusal
            assert "add REPLACE" in node.call("PLUGIN.LOAD", "p", plugin(other=[]))
            assert [row[1] for row in node.request("PLUGIN.LIST")] == [b"p"]

        db.execute("FUNCTION", "LOAD", HOOKS)
        for function, key, expected in (("near", "{a}seen", b"22"), ("far", "{b}seen", b"33")):
            db.mset({"a": 0, "b": 0})
            db.execute("HOOK.ADD", "h", "a", "AFTER", function)
            db.plugin_call("p", "twice", ["a", "b"])
            assert db.get(key) == expected  # the hooks have waited for the last write
            db.execute("HOOK.DEL", "h")
        db.execute("HOOK.ADD", "h", "a", "CHECK", "refuse")
        with pytest.raises(RaftKVError, match="REJECTED"):
            db.plugin_call("p", "count", ["a", "b"])
        assert db.mget("a", "b") == [b"2", b"3"]
