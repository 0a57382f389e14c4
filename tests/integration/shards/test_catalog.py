"""Users, scripts, functions and index definitions are the same on all shards."""

from contextlib import suppress

import pytest
import redis

from chaos.cluster import wait_until
from raftkv.admin.connection import Connection, ReplyError
from raftkv.client import RaftKV

LIBRARY = "#!lua name=lib\nredis.register_function('seven', function() return 7 end)"


def test_a_new_shard_gets_everything_and_a_change_on_any_node_reaches_all(make_sharded):
    sharded = make_sharded(1, spares=1)
    with sharded.connect(0) as home, sharded.connect(1) as spare:
        sha = home.request("SCRIPT", "LOAD", "return 1")
        home.request("FUNCTION", "LOAD", LIBRARY)
        home.request("ACL", "SETUSER", "ada", "on", ">secret", "+@all", "~*")
        home.request("JSON.INDEX", "ADD", "people", "$.age")
        home.request("JSON.SET", "people:1", "$", '{"age": 36}')
        spare.request("ACL", "SETUSER", "bootstrap", "on", "nopass")
        own = spare.request("SCRIPT", "LOAD", "return 'own'")
    sharded.add(1)
    sharded.move_key("people:1", 1 - sharded.owner("people:1"))
    with sharded.connect(0) as home, sharded.connect(1) as other:
        assert other.request("ACL", "USERS") == [b"ada", b"default"]
        assert other.request("SCRIPT", "EXISTS", sha, own) == [1, 0]
        assert other.request("FCALL", "seven", 1, sharded.key_in(1)) == 7
        assert sum(node.request("JSON.FIND", "people", "@.age == 36", "COUNT") for node in (home, other)) == 1

        assert other.request("ACL", "SETUSER", "bob", "on", ">pw", "+ping") == "OK"
        assert home.request("ACL", "DELUSER", "ada") == 1
        assert other.request("JSON.INDEX", "DEL", "people") == 1
        assert other.request("SCRIPT", "FLUSH") == "OK"
        for node in (home, other):
            assert node.request("ACL", "USERS") == [b"bob", b"default"]
            assert (node.request("JSON.INDEX", "LIST"), node.request("SCRIPT", "EXISTS", sha)) == ([], [0])
        with pytest.raises(ReplyError, match="Error compiling"):
            other.request("SCRIPT", "LOAD", "not lua")
        other.request("MULTI")
        assert "cannot be part of a transaction" in other.call("FUNCTION", "FLUSH")
        assert other.call("EXEC").startswith("EXECABORT")

    with redis.RedisCluster("127.0.0.1", sharded[1].ports[0]) as client:  # sends each command to every master
        client.function_delete("lib")
        client.function_load(LIBRARY)
        client.acl_setuser("eve", enabled=True, passwords=["+pw"], target_nodes="primaries")
        sha = client.script_load("return 2")
        assert [client.evalsha(sha, 1, sharded.key_in(shard)) for shard in (0, 1)] == [2, 2]
        client.function_flush()
    with RaftKV(sharded[1].addresses) as client:  # wraps writes in a session
        client.execute("FUNCTION", "LOAD", LIBRARY)
        assert [client.execute("FCALL", "seven", 1, sharded.key_in(shard)) for shard in (0, 1)] == [7, 7]


def test_a_shard_that_was_down_makes_the_reply_partial_and_catches_up(make_sharded):
    sharded = make_sharded(2)
    sharded[1].kill(0)
    with sharded[0].connect(0, timeout_s=30) as home:
        reply = home.call("ACL", "SETUSER", "ada", "on")
    assert reply.startswith("PARTIAL")
    assert "shard 1" in reply
    sharded[0].kill(0)
    sharded.heal()
    with sharded.connect(1) as other:
        wait_until(lambda: b"ada" in other.request("ACL", "USERS"), "the user")


@pytest.mark.soak
def test_followers_accept_changes_and_enforce_them(make_sharded):
    sharded = make_sharded(2, nodes=3)
    for shard in (0, 1):
        with sharded[shard].connect(sharded[shard].follower()) as follower:
            follower.request("ACL", "SETUSER", f"user{shard}", "on", ">pw")
            assert follower.request("FUNCTION", "LOAD", LIBRARY) == b"lib"
            assert follower.call("FUNCTION", "DELETE", "other") == "ERR Library not found"
        for cluster in sharded.shards:
            for node in cluster.running:
                with cluster.connect(node) as connection:
                    assert connection.request("AUTH", f"user{shard}", "pw") == "OK"
    for cluster in sharded.shards:
        cluster.wait_converged()


@pytest.mark.soak
def test_the_admin_of_a_new_shard_is_replaced_and_reset_admin_reaches_all_shards(make_sharded):
    def accepts(shard, password):
        with suppress(OSError), Connection("127.0.0.1", sharded[shard].ports[0], timeout_s=10) as connection:
            return connection.call("AUTH", "admin", password) == "OK"
        return False

    def restart(**env):
        sharded[1].kill(0)
        sharded[1].extra_env[0] = {f"RAFTKV_{name.upper()}": value for name, value in env.items()}
        sharded[1].start(0)

    sharded = make_sharded(1, spares=1)
    with sharded.connect(0) as home, sharded.connect(1) as spare:
        home.request("ACL", "SETUSER", "admin", "on", ">cluster-password", "+@all")
        spare.request("ACL", "SETUSER", "admin", "on", ">bootstrap-password", "+@all")
    sharded.add(1)
    restart(admin_password="bootstrap-password")
    wait_until(lambda: accepts(1, "cluster-password"), "the cluster's admin")
    assert not accepts(0, "bootstrap-password")
    assert not accepts(1, "bootstrap-password")
    restart(admin_password="a-new-password", reset_admin="true")
    wait_until(lambda: accepts(0, "a-new-password") and accepts(1, "a-new-password"), "the new password")


@pytest.mark.soak
def test_revoked_passwords_end_on_a_shard_that_was_down_and_changes_wait_for_an_election(make_sharded):
    def logins(shard, node):
        with sharded[shard].connect(node) as connection:
            return [connection.call("AUTH", *pair) == "OK" for pair in (("ada", "pw"), ("bob", "old"), ("bob", "new"))]

    sharded = make_sharded(2, nodes=3)
    with sharded[0].connect(sharded[0].follower(), timeout_s=30) as home:
        home.request("ACL", "SETUSER", "ada", "on", ">pw")
        home.request("ACL", "SETUSER", "bob", "on", ">old")
        sharded[1].kill(0, 1, 2)
        assert home.call("ACL", "DELUSER", "ada").startswith("PARTIAL")
        assert home.call("ACL", "SETUSER", "bob", "resetpass", ">new").startswith("PARTIAL")
        sharded.heal()
        assert home.request("ACL", "DELUSER", "ada") == 0  # returns once every node enforces all changes
    assert [logins(shard, node) for shard in (0, 1) for node in range(3)] == [[False, False, True]] * 6

    with sharded[1].connect(0, timeout_s=30) as other:
        sharded[0].kill(sharded[0].leader())
        other.request("RAFT.SHARDS", "STATUS")  # finds the old tunnel closed, so that the next call is not in doubt
        assert other.request("FUNCTION", "LOAD", LIBRARY) == b"lib"
        sharded[0].kill(*sharded[0].running)
        wait_until(lambda: other.call("FUNCTION", "FLUSH").startswith("CLUSTERDOWN"), "a definite failure")
        assert other.request("FCALL", "seven", 0) == 7
    assert logins(1, 1) == [False, False, True]


def test_a_search_index_reaches_a_new_shard_and_follows_a_move(make_sharded):
    def documents(node):
        reply = node.request("FT.INFO", "everyone")
        return reply[reply.index(b"num_docs") + 1]

    sharded = make_sharded(1, spares=1)
    with sharded.connect(0) as home:
        home.request("HSET", "people:1", "age", 36)
        home.request("FT.CREATE", "people", "SCHEMA", "age", "NUMERIC")
        home.request("FT.ALIASADD", "everyone", "people")
    sharded.add(1)
    with sharded.connect(0) as home, sharded.connect(1) as other:
        for owner in (1, 0):
            if sharded.owner("people:1") != owner:
                sharded.move_key("people:1", owner)
            wait_until(lambda at=owner: [documents(home), documents(other)] == [1 - at, at], "the document has moved")
        assert other.request("FT.CREATE", "more", "SCHEMA", "name", "TAG") == "OK"
        assert other.request("FT.ALTER", "everyone", "SCHEMA", "ADD", "age", "AS", "years", "TAG") == "OK"
        assert home.request("FT.TAGVALS", "people", "years") == [b"36"]
        assert other.request("FT.SYNUPDATE", "people", "group", "boy") == "OK"
        assert [node.request("FT.SYNDUMP", "everyone") for node in (home, other)] == [[b"boy", [b"group"]]] * 2
        assert other.request("FT.DROPINDEX", "people") == "OK"
        assert other.request("FLUSHDB") == "OK"
        assert [node.request("FT._LIST") for node in (home, other)] == [[b"more"]] * 2
