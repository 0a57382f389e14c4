"""A sharded cluster of the previous release is upgraded node by node, while that release's client writes."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from chaos.cluster import wait_until
from raftkv.admin.children import search_path
from raftkv.client import RaftKV
from raftkv.protocol.encoder import encode_commands
from tests.integration.conftest import wait_for_version
from tests.integration.consensus.test_previous_release import LIBRARY, held_back, save
from tests.integration.consensus.test_upgrades import lead, version
from tests.integration.releases import BEFORE_AUTOPILOT, CURRENT, PREVIOUS, SUPPORTS
from tests.integration.shards.test_shard_backup import run

OLD_CLIENT = """
import os, select, sys, raftkv.client
assert raftkv.client.__file__.startswith(os.getcwd())
db, turn = raftkv.client.RaftKV(sys.argv[1:], deadline_s=60), 0
while not select.select([sys.stdin], [], [], 0.2)[0]:
    turn += 1
    assert [db.incr(key) for key in "abcd"] == [turn] * 4
print(turn)
"""
KEYS = [f"n:{number}" for number in range(6)]


def check_every_route(sharded):
    """Use each node's proxy, and the current client, with keys of both shards."""
    for shard in (0, 1):
        for node in sharded[shard].running:
            with sharded.connect_proxy(shard, node) as proxy:
                values = [b"%d" % proxy.request("INCR", key) for key in KEYS]
                assert values == values[:1] * len(KEYS)
                assert len(proxy.request("KEYS", "n:*")) == len(KEYS)
                assert all(proxy.call("SET", key, "text").startswith("REJECTED") for key in KEYS)
                for queue in ("{a}queue", "{b}queue"):
                    assert proxy.request("BLPOP", queue, "0.05") is None
                    proxy.request("EVAL", "return redis.call('RPUSH', KEYS[1], 'job')", 1, queue)
                    assert proxy.request("BLPOP", queue, 5)[1] == b"job"
    with RaftKV(sharded.addresses) as db:
        assert [db.get(key) for key in KEYS] == values


def test_schemas_users_and_backups_reach_a_shard_that_is_not_upgraded_yet(make_sharded, releases, tmp_path):
    sharded = make_sharded(shards=1, fsync="no")
    old = releases.found(sharded.prepare(), BEFORE_AUTOPILOT)
    wait_for_version(sharded[0])
    wait_until(lambda: version(old, 0) == SUPPORTS[BEFORE_AUTOPILOT], "the release's version")
    sharded.add(1)
    only_version_9 = ("SCHEMA.SET", "letters", "key*", r'{"type":"string","pattern":"\\pL"}')
    with sharded.connect(0) as home:
        home.request("ACL", "SETUSER", "leaver", "on")
        home.request("SCHEMA.SET", "numbers", "n*", '{"type":"integer"}')
        home.request(*only_version_9)
        home.request("ACL", "DELUSER", "leaver")
        with sharded.connect(1) as other:
            assert other.request("ACL", "USERS") == [b"default"]
            assert other.call("SET", sharded.key_in(1, "n"), "text").startswith("REJECTED")
        assert "version 10 on every shard" in home.call("HISTORY.KEEP", "key")
        run("backup", "-p", sharded[0].ports[0], "-o", tmp_path / "backup")
        run("export", tmp_path / "dump.rdb", "--from", sharded[0].addresses[0])
        releases.restart(old, 0, CURRENT)
        wait_for_version(old)
        wait_until(lambda: home.call(*only_version_9).startswith("ERR"), "the rules of version 10")


def check_search_with_an_old_shard(sharded, proxy):
    proxy.request("SELECT", 1)
    for _ in range(2):
        proxy.request("FT.CREATE", "idx", "SCHEMA", "t", "TEXT")
        for shard in (0, 1):
            proxy.request("HSET", sharded.key_in(shard), "t", "red")
        assert "cluster version 11" in proxy.call("FT.DROP", "idx")
        assert proxy.request("FT.SEARCH", "idx", "red", "WITHSCORES")[0] == 2
        proxy.request("FLUSHDB")
    proxy.request("SELECT", 0)


def test_scripts_keep_to_their_declared_keys_until_every_shard_is_upgraded(make_sharded, releases):
    sharded = make_sharded(shards=1, proxy=True, fsync="no")
    old = releases.found(sharded.prepare(), PREVIOUS)
    wait_for_version(sharded[0])
    wait_until(lambda: version(old, 0) == SUPPORTS[PREVIOUS], "the release's version")
    sharded.add(1)
    a, b = sharded.key_in(0), sharded.key_in(1)
    text = "redis.call('INCR', KEYS[1]) return redis.call('INCR', ARGV[1])"
    with sharded.connect_proxy() as proxy:
        assert proxy.request("EVAL", text, 2, a, b, b) == 1
        assert "rolled back" in proxy.call("EVAL", text, 1, a, b)
        assert "upgrade all shards" in proxy.call("EVAL", text, 2, a, b, "third")
        assert proxy.request("MGET", a, b) == [b"1", b"1"]
        for key in a, b:  # a transaction that arrives whole cannot share a batch on the old shard
            assert proxy.request("WATCH", key) == "OK"
            proxy.send(encode_commands([[b"MULTI"], [b"APPEND", key.encode(), b""], [b"EXEC"]]))
            assert [proxy.read() for _ in range(3)] == ["OK", "QUEUED", [1]]
            proxy.send(encode_commands([[b"MULTI"], [b"APPEND", key.encode(), b""], [b"EXEC"]]))
            assert [proxy.read() for _ in range(3)] == ["OK", "QUEUED", [1]]
        check_search_with_an_old_shard(sharded, proxy)
        releases.restart(old, 0, CURRENT)
        wait_for_version(old)
        assert proxy.request("EVAL", text, 1, a, b) == 2


def test_a_leader_whose_proxy_was_used_stops_without_an_internal_error(make_sharded):
    sharded = make_sharded(shards=2, proxy=True, fsync="no")
    with sharded.connect() as connection:
        connection.request("SCHEMA.SET", "numbers", "n:*", '{"type":"integer"}')
    check_every_route(sharded)
    for shard in sharded.shards:
        assert shard.stop(0) == 0
        assert "internal error" not in shard.log(0, 100)


@pytest.mark.soak
@pytest.mark.parametrize("first", [0, 1])
def test_shards_are_upgraded_in_either_order(make_sharded, releases, first):
    sharded = make_sharded(shards=0, nodes=2, proxy=True, fsync="no", segment_bytes="8mb", digest_interval=50)
    for shard in (sharded.prepare(), sharded.prepare()):
        releases.found(shard, BEFORE_AUTOPILOT)
    wait_until(
        lambda: all(version(item, 0) == SUPPORTS[BEFORE_AUTOPILOT] for item in sharded.shards), "the release's version"
    )
    with sharded.connect() as connection:
        connection.request("FUNCTION", "LOAD", LIBRARY)
        connection.request("SCHEMA.SET", "numbers", "n:*", '{"type":"integer"}')
    sharded.add(1)
    tree, early, late = releases.tree(BEFORE_AUTOPILOT), sharded[first], sharded[1 - first]
    command, env = [sys.executable, "-c", OLD_CLIENT, *sharded.addresses], os.environ | search_path(tree)
    with subprocess.Popen(command, cwd=tree, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as old_client:
        releases.restart(early, 0, CURRENT)
        lead(early, 0)
        check_every_route(sharded)
        releases.restart(early, 1, CURRENT)
        wait_for_version(early)
        check_every_route(sharded)
        releases.restart(late, 0, CURRENT, *held_back(BEFORE_AUTOPILOT))
        for leader in (1, 0):  # slots move between the cluster versions, in both directions
            lead(late, leader)
            for key in "ab":
                sharded.move_key(key, 1 - sharded.owner(key))
            check_every_route(sharded)
        save(late, 0)
        releases.restart(late, 0, BEFORE_AUTOPILOT)
        for node in (1, 0):
            check_every_route(sharded)
            releases.restart(late, node, CURRENT)
        wait_for_version(late)
        check_every_route(sharded)
        turns = old_client.communicate(timeout=90)[0].strip()
    assert old_client.returncode == 0
    with sharded.connect_proxy() as proxy:
        assert [proxy.request("GET", key) for key in "abcd"] == [turns] * 4
    for shard in sharded.shards:
        shard.wait_converged()
