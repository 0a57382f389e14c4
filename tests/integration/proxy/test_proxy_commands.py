"""The proxy port behaves as a single Redis."""

from __future__ import annotations

import json
import re
import socket

import pytest
import redis

from chaos.cluster import wait_until
from raftkv.admin.connection import as_fields
from raftkv.admin.resp import encode
from raftkv.client import RaftKV
from tests.forks import FORKS

NAMES = [b"name%d" % number for number in range(200)]


def pipeline(connection, *commands):
    connection.send(b"".join(map(encode, commands)))
    return [connection.read() for _ in commands]


def fill(connection):
    assert pipeline(connection, *(("SET", name, name) for name in NAMES)) == ["OK"] * len(NAMES)


def wait_blocked(sharded, key):
    """Wait until a proxy's connection to the owner of the key has blocked."""
    with sharded.connect(sharded.owner(key)) as direct:
        upstream = rb"laddr=(?!127.0.0.1:%d ).* flags=b " % sharded.proxy_ports[0][0]
        wait_until(lambda: re.search(upstream, direct.request("CLIENT", "LIST")), "the command has blocked")


def test_a_pipeline_is_split_and_answered_in_order(sharded, proxy, other):
    commands = [argv for name in NAMES for argv in (("SET", name, 1), ("INCR", name), ("LPOP", name), ("GeT", name))]
    replies = pipeline(proxy, *commands, ("DBSIZE",), ("NOSUCH",), ("ECHO", "x"), ("GET",), ("DEL", NAMES[0]))
    assert replies[:800:4] == ["OK"] * 200
    assert replies[1:800:4] == [2] * 200
    assert all(reply.startswith("WRONGTYPE") for reply in replies[2:800:4])
    assert replies[3:800:4] == [b"2"] * 200
    assert replies[800::2] == [200, b"x", 1]
    assert pipeline(other, *(("GET", name) for name in NAMES)) == [None] + [b"2"] * 199
    for shard in (0, 1):
        with sharded.connect(shard) as direct:
            assert 50 < direct.request("DBSIZE") < 150


def test_large_values_and_long_pipelines(proxy, key):
    value = b"-MOVED 1 a:1 0\r\n" * 200_000
    assert pipeline(proxy, ("SET", key, value), ("GET", key), ("STRLEN", key)) == ["OK", value, len(value)]
    replies = pipeline(proxy, *(("INCR", NAMES[at % 10]) for at in range(20_000)))
    assert replies == [at // 10 + 1 for at in range(20_000)]


def test_clients_in_one_batch_keep_their_own_state(sharded, key):
    clients = [sharded.connect_proxy() for _ in range(12)]
    for at, client in enumerate(clients):
        client.handshake(database=str(at % 3), resp3=at % 2 == 1)
    for _ in range(20):
        for at, client in enumerate(clients):
            client.send(encode(("HINCRBY", key, at, 1)) + encode(("INCR", NAMES[at])))
        assert len({client.read() for client in clients for _ in range(2)}) == 1
    for at, client in enumerate(clients):
        reply = client.request("HGETALL", key)
        assert isinstance(reply, list) == (at % 2 == 0)
        assert as_fields(reply) == {str(member): "20" for member in range(at % 3, 12, 3)}
        client.close()


def test_the_owner_sees_the_clients_name_and_read_mode(sharded, proxy):
    pipeline(proxy, ("CLIENT", "SETNAME", "worker"), ("READ", "BOUNDED", 250), ("SELECT", 2))
    assert proxy.request("GET", sharded.key_in(1)) is None
    with sharded.connect(1) as direct:
        (line,) = [line for line in direct.request("CLIENT", "LIST").splitlines() if b"name=worker" in line]
    assert b" db=2 " in line
    assert line.endswith(b"read=bounded-250")


def test_a_read_token_of_one_shard_is_not_applied_to_another(sharded, proxy):
    proxy.request("READ", "AT", "LEAST", 10**9)  # an index of shard 0, which shard 1 would wait for in vain
    assert proxy.request("GET", sharded.key_in(1)) is None


def test_it_presents_itself_as_a_single_master(proxy):
    fill(proxy)
    proxy.request("EXPIRE", NAMES[0], 100)
    assert as_fields(proxy.request("HELLO", 2))["mode"] == "standalone"
    info = proxy.request("INFO")
    for line in (b"redis_mode:standalone", b"cluster_enabled:0", b"role:master", b"db0:keys=200,expires=1,"):
        assert line in info
    assert proxy.call("CLUSTER", "SLOTS") == "ERR This instance has cluster support disabled"
    assert proxy.request("WAIT", 1, 100) == 0


@pytest.mark.parametrize("command", ["MONITOR", "RAFT.SESSION OPEN", "SYNC"])
def test_what_cannot_work_is_refused_by_name(proxy, command):
    reply = proxy.call(*command.split())
    assert reply.startswith(f"ERR {command.split()[0]}")
    assert "cannot run through the proxy" in reply


def test_commands_without_keys_cover_all_shards(sharded, proxy):
    assert proxy.request("RANDOMKEY") is None
    fill(proxy)
    assert sorted(proxy.request("KEYS", "name*")) == sorted(NAMES)
    with redis.Redis(port=sharded.proxy_ports[1][0]) as client:
        assert sorted(client.scan_iter(count=7)) == sorted(NAMES)
    drawn = pipeline(proxy, *[("RANDOMKEY",)] * 40)
    with sharded.connect(0) as direct:
        assert {name in set(direct.request("KEYS", "*")) for name in drawn} == {False, True}
    assert proxy.call("SCAN", "x") == "ERR invalid cursor"
    assert pipeline(proxy, ("SWAPDB", 0, 1), ("DBSIZE",), ("SELECT", 1), ("DBSIZE",)) == ["OK", 0, "OK", 200]
    assert pipeline(proxy, ("FLUSHDB",), ("DBSIZE",)) == ["OK", 0]


def test_scan_pages_end_within_large_slots(proxy):
    names = [b"{%d}%d" % (tag, number) for tag in range(8) for number in range(300)]
    pipeline(proxy, *[("SET", name, 1) for name in names])
    cursor, found = None, []
    while cursor != b"0":
        cursor, page = proxy.request("SCAN", cursor or 0, "COUNT", 20)
        assert len(page) <= 40
        found += page
    assert sorted(found) == sorted(names)


def test_a_pipeline_of_subcommands_spans_shards(proxy):
    fill(proxy)
    commands = [
        (*words, name) for name in NAMES[:30] for words in (["MEMORY", "USAGE"], ["GET"], ["OBJECT", "ENCODING"])
    ]
    commands.insert(40, ("MGET", *NAMES[:9]))
    assert pipeline(proxy, *commands) == [proxy.request(*command) for command in commands]


def test_keys_may_be_in_several_slots(proxy):
    assert proxy.call("MSET", "a", 1, "b", 2) == proxy.call("WATCH", "a", "b") == "OK"
    assert pipeline(proxy, ("MULTI",), ("INCR", "a"), ("INCR", "b"), ("EXEC",))[-1] == [2, 3]
    assert proxy.request("DBSIZE") == 2
    assert pipeline(proxy, ("MSET", "{a}1", 1, "{a}2", 2), ("MGET", "{a}1", "{a}2")) == ["OK", [b"1", b"2"]]


def test_transactions(proxy, key):
    queue = [("MULTI",), ("INCR", key), ("PING",), ("SELECT", 3), ("INCRBY", key, 5), ("EXEC",), ("GET", key)]
    assert pipeline(proxy, *queue)[-2:] == [[1, "PONG", "OK", 5], b"5"]
    assert pipeline(proxy, ("MULTI",), ("ECHO", "a"), ("EXEC",))[-1] == [b"a"]
    replies = pipeline(proxy, ("MULTI",), ("DEL", key), ("SSUBSCRIBE", "a"), ("EXEC",), ("GET", key))
    assert replies[2].startswith("ERR SSUBSCRIBE cannot run inside a transaction")
    assert replies[3].startswith("EXECABORT")
    assert replies[4] == b"5"


def test_a_transaction_lists_the_keys_of_all_shards(sharded, proxy):
    one, other = (sharded.key_in(shard).encode() for shard in (0, 1))
    queue = [("SET", one, 1), ("DBSIZE",), ("SET", other, 1), ("KEYS", "*"), ("DEL", one), ("RANDOMKEY",)]
    _, size, _, keys, _, chosen = pipeline(proxy, ("MULTI",), *queue, ("EXEC",))[-1]
    assert (size, sorted(keys), chosen) == (1, sorted([one, other]), other)
    assert pipeline(proxy, ("MULTI",), ("SCAN", 0, "COUNT", 100_000), ("EXEC",))[-1] == [[b"0", [other]]]


def test_watch(sharded, proxy, other, key):
    def increment():
        return pipeline(proxy, ("MULTI",), ("INCR", key), ("EXEC",))[-1]

    assert pipeline(proxy, ("WATCH", key), ("WATCH", b"{%s}more" % key), ("GET", key)) == ["OK", "OK", None]
    assert increment() == [1]
    proxy.request("WATCH", key)
    other.request("INCR", key)
    assert increment() is None
    pipeline(proxy, ("WATCH", key), ("UNWATCH",))
    other.request("INCR", key)
    assert increment() == [4]
    proxy.request("WATCH", key)
    sharded.move_key(key, 1 - sharded.owner(key))
    assert increment() is None
    assert increment() == [5]


def test_scripts_and_permissions(sharded, proxy, key):
    sha = proxy.request("SCRIPT", "LOAD", "return redis.call('INCR', KEYS[1])")
    assert pipeline(proxy, ("EVALSHA", sha, 1, key), ("EVAL", "return ARGV[1]", 0, "x")) == [1, b"x"]
    proxy.request("ACL", "SETUSER", "narrow", "reset", "on", ">secret", "~key*", "+get", "+eval", "+evalsha")
    with sharded.connect_proxy() as narrow:
        narrow.request("AUTH", "narrow", "secret")
        assert narrow.request("GET", key) == b"1"
        assert narrow.call("GET", "other").startswith("NOPERM")
        assert narrow.request("EVAL", "return redis.call('GET', KEYS[1])", 1, key) == b"1"
        assert "can't run this command" in narrow.call("EVALSHA", sha, 1, key)
    assert proxy.request("GET", key) == b"1"


def test_json_queries_merge_in_key_order(proxy):
    proxy.request("JSON.INDEX", "ADD", "user", "$.age")
    names = sorted(b"user:%d" % number for number in range(30))
    pipeline(proxy, *(("JSON.SET", name, "$", json.dumps({"age": 7})) for name in names))
    find = ("JSON.FIND", "user", "@.age == 7")
    assert proxy.request(*find, "NOCONTENT") == names
    assert proxy.request(*find, "AFTER", names[3], "LIMIT", 5) == [[name, b'{"age":7}'] for name in names[4:9]]
    assert pipeline(proxy, (*find, "COUNT"), (*find, "COUNT", "LIMIT", 20)) == [30, 20]
    assert as_fields(proxy.request(*find, "EXPLAIN"))["found"] == "30"
    assert as_fields(proxy.request("JSON.INDEX", "LIST")[0])["documents"] == "30"


def test_the_info_of_a_search_index_covers_all_shards(proxy):
    proxy.request("FT.CREATE", "ages", "PREFIX", 1, "age:", "SCHEMA", "n", "NUMERIC", "SORTABLE")
    pipeline(proxy, *(("HSET", f"age:{number:02}", "n", number if number > 9 else "x") for number in range(30)))
    reply = proxy.request("FT.INFO", "ages")
    info = dict(zip(reply[::2], reply[1::2], strict=True))
    assert (info[b"num_docs"], info[b"hash_indexing_failures"], info[b"Index Errors"][1::4]) == (
        20,
        10,
        [10, b"age:00"],
    )
    assert info[b"attributes"] == [b"identifier n attribute n type NUMERIC SORTABLE UNF".split()]
    assert (proxy.request("FT._LIST"), proxy.request("FT.DROPINDEX", "ages")) == ([b"ages"], "OK")


def test_eventual_databases_are_on_shard_0(sharded, other):
    other.request("SELECT", 15)
    fill(other)
    assert pipeline(other, ("MGET", *NAMES[:2]), ("DBSIZE",)) == [NAMES[:2], 200]
    assert pipeline(other, ("MULTI",), ("GET", NAMES[0]), ("DEL", NAMES[1]), ("EXEC",))[-1] == [NAMES[0], 1]
    with sharded.connect(0) as direct:
        direct.request("SELECT", 15)
        assert direct.request("DBSIZE") == 199
    assert pipeline(other, ("FLUSHDB",), ("DBSIZE",)) == ["OK", 0]


def test_a_blocked_client_follows_its_slot(sharded, proxy, other, key):
    assert proxy.request("BLPOP", key, 0.01) is None
    proxy.send(encode(("BLPOP", key, 0)) + encode(("PING",)))
    wait_blocked(sharded, key)
    sharded.move_key(key, 1 - sharded.owner(key))
    other.request("RPUSH", key, "job")
    assert [proxy.read(), proxy.read()] == [[key, b"job"], "PONG"]


def test_client_unblock(sharded, proxy, key):
    number = proxy.request("CLIENT", "ID")
    proxy.send(encode(("BLPOP", key, 0)))
    with sharded.connect_proxy() as admin:
        wait_until(lambda: admin.request("CLIENT", "UNBLOCK", number, "ERROR"), "unblocked")
    assert proxy.read().startswith("UNBLOCKED")


@pytest.mark.parametrize(("pop", "push", "size"), [("BLPOP", ("RPUSH",), "LLEN"), ("BZPOPMIN", ("ZADD", 1.5), "ZCARD")])
def test_a_disconnect_loses_no_element(sharded, other, pop, push, size):
    """The proxy's node is paused while the element is popped, so the shard cannot know that the client has gone."""
    key = sharded.key_in(1)
    with sharded.connect_proxy() as consumer:
        consumer.send(encode((pop, key, 0)))
        wait_blocked(sharded, key)
        sharded[0].pause(0)
        try:
            assert other.request(push[0], key, *push[1:], "job") == 1
            assert other.request(size, key) == 0
            consumer.stream.shutdown(socket.SHUT_RDWR)
        finally:
            sharded[0].resume(0)
    wait_until(lambda: other.request(size, key) == 1, "the element is back")


def test_publish_reaches_subscribers_of_any_proxy(proxy, other):
    proxy.request("SUBSCRIBE", "news")
    assert other.request("PUBSUB", "NUMSUB", "news") == [b"news", 1]
    other.request("PUBLISH", "news", "hello")
    assert proxy.read() == [b"message", b"news", b"hello"]


def test_a_shard_channel_follows_its_slot(sharded, proxy, other, key):
    assert proxy.request("SSUBSCRIBE", key) == [b"ssubscribe", key, 1]
    assert other.request("SPUBLISH", key, "before") == 1
    assert proxy.read() == [b"smessage", key, b"before"]
    sharded.move_key(key, 1 - sharded.owner(key))
    wait_until(lambda: other.request("SPUBLISH", key, "after"), "subscribed again")
    assert proxy.read() == [b"smessage", key, b"after"]
    assert proxy.request("SUNSUBSCRIBE") == [b"sunsubscribe", key, 0]
    wait_until(lambda: not other.request("SPUBLISH", key, "unheard"), "unsubscribed")
    assert proxy.request("GET", key) is None


def test_keyspace_notifications_come_from_all_shards(sharded, proxy, other):
    keys = [sharded.key_in(shard).encode() for shard in (0, 1)]
    for connection in (proxy, other):
        connection.request("CONFIG", "SET", "notify-keyspace-events", "E$")
    proxy.request("PSUBSCRIBE", "*")
    for name in keys:
        other.request("SET", name, 1)
        assert proxy.read() == [b"pmessage", b"*", b"__keyevent@0__:set", name]
    for text in (b"once", b"end"):
        other.request("PUBLISH", "news", text)
        assert proxy.read()[2:] == [b"news", text]
    proxy.request("RESET")
    for connection in (proxy, other):
        connection.request("CONFIG", "SET", "notify-keyspace-events", "")


def test_the_shell_works_on_the_proxy_port(sharded, proxy, key):
    done = FORKS.run("cli", "-p", str(sharded.proxy_ports[0][0]), "SET", key.decode(), "shell", timeout=60)
    assert done.returncode == 0, done.stderr
    assert proxy.request("GET", key) == b"shell"


def test_the_python_client_finds_the_shards_from_a_proxy_port(sharded, proxy, key):
    with RaftKV([f"127.0.0.1:{sharded.proxy_ports[0][0]}"]) as client:
        assert client.incr(key) == 1
    assert proxy.request("GET", key) == b"1"
