"""DiskDB's client calls and commands work against raftkv once names and addresses are changed."""

from __future__ import annotations

import json
import socket
import subprocess
from contextlib import suppress

import pytest
import redis

from raftkv.client import DiskDB, DiskDBError, TypeMismatchError
from tests.differential.harness import redis_server
from tests.forks import FORKS


@pytest.fixture
def port(shared_cluster):
    return shared_cluster.ports[shared_cluster.follower()]


@pytest.fixture
def db(port):
    with DiskDB(host="127.0.0.1", port=port) as made:
        yield made


def test_each_type(db):
    db.set("string", "0")
    assert (db.incr("string"), db.get("string")) == (1, "1")
    db.lpush("list", "first", "second")
    assert db.rpop("list") == "first"
    db.sadd("set", "a", "b")
    assert (db.sismember("set", "a"), db.smembers("set")) == (True, {"a", "b"})
    db.hset("hash", "logins", "42")
    assert db.hgetall("hash") == {"logins": "42"}
    db.zadd("zset", {"red": 25, "blue": 18})
    assert db.zrange("zset", 0, 2, withscores=True) == [("blue", 18), ("red", 25)]
    event = db.xadd("stream", {"action": "login"})
    assert db.xrange("stream", "-", "+", count=10) == [(event, {"action": "login"})]
    names = ["string", "list", "set", "hash", "zset", "stream", "none"]
    assert [db.type(name) for name in names] == names
    assert (db.exists(*names), db.delete(*names)) == (6, 6)


def test_documents(db):
    profile = {"age": 30, "address": {"zip": "01067"}, "likes": ["music", "hills"]}
    db.json_set("profile", "$", profile)
    assert (db.exists("profile"), db.type("profile")) == (1, "json")
    assert db.json_get("profile", "$") == profile
    assert db.json_get("profile", "$.likes") == ["music", "hills"]
    assert db.json_get("profile", "$.address.zip") == "01067"
    assert db.json_del("profile", "$.age") == 1


def test_a_rate_limit_and_a_queue_of_tasks(db):
    assert (db.incr("calls"), db.expire("calls", 3600), db.incr("calls")) == (1, True, 2)
    db.lpush("pending", *(json.dumps({"task": number}) for number in range(3)))
    while task := db.rpop("pending"):
        db.lpush("done", task)
    assert [json.loads(item)["task"] for item in db.lrange("done", 0, -1)] == [2, 1, 0]


def test_errors(db):
    db.set("k", "text")
    with pytest.raises(TypeMismatchError):
        db.lpush("k", "item")
    with pytest.raises(TypeMismatchError):
        db.transaction().lpush("k", "item").commit()
    with pytest.raises(DiskDBError, match="not an integer"):
        db.incr("k")
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        with (
            DiskDB(port=deaf.getsockname()[1], deadline_s=0.05) as other,
            pytest.raises(ConnectionError, match="connect"),
        ):
            other.set("k", "v")


def test_pipeline_is_sent_once_when_its_block_exits_normally(db):
    with db.pipeline() as pipe:
        pipe.set("k", "v")
        pipe.incr("n")
    with db.pipeline() as pipe:
        assert pipe.incr("n").execute() == [2]
    with suppress(KeyError), db.pipeline() as pipe:
        pipe.incr("n")
        raise KeyError
    assert db.mget("k", "n") == ["v", "2"]


def test_a_transaction_needs_its_commit(db):
    with db.transaction() as tx:
        tx.incr("from", -100)
        tx.incr("to", 100)
        tx.commit()
    with db.transaction() as tx:
        tx.incr("to", 1)
    assert db.mget("from", "to") == ["-100", "100"]


def test_channels(db):
    with db.subscribe("news") as messages:
        assert db.publish("news", "it works") == 1
        assert f"{next(messages)}" == "it works"


def test_every_diskdb_command_exists(db):
    names = """
        APPEND AUTH DBSIZE DECR DECRBY DEL DISCARD ECHO EVAL EVALSHA EXEC EXISTS EXPIRE FLUSHDB GEOADD GEODIST
        GEORADIUS GET GETSET HDEL HEXISTS HGET HGETALL HKEYS HLEN HMGET HMSET HSET HVALS INCR INCRBY INFO JSON.DEL
        JSON.GET JSON.SET KEYS LINDEX LLEN LPOP LPUSH LRANGE LSET LTRIM MGET MSET MULTI PERSIST PFADD PFCOUNT PFMERGE
        PING PSUBSCRIBE PUBLISH RPOP RPUSH SADD SCAN SCARD SCRIPT SDIFF SELECT SET SINTER SISMEMBER SMEMBERS SREM
        STRLEN SUBSCRIBE SUNION TTL TYPE UNSUBSCRIBE WATCH XADD XLEN XRANGE ZADD ZCARD ZCOUNT ZRANGE ZRANK ZREM
        ZREVRANGE ZSCORE
    """
    assert set(names.split()) - {name.upper() for name in db.execute("COMMAND", "LIST")} == set()


def test_redis_py(port):
    with redis.Redis(host="127.0.0.1", port=port) as client:
        assert (client.set("k", "v"), client.get("k")) == (True, b"v")
        assert (client.set("cached", "{}", ex=3600), client.get("cached")) == (True, b"{}")
        assert (client.lpush("l", "a", "b"), client.llen("l")) == (2, 2)
        assert (client.hset("h", "f", "v"), client.hget("h", "f")) == (1, b"v")


def test_dual_writes_during_a_migration(port, tmp_path):
    with redis_server(tmp_path) as former, redis.Redis(port=former) as old, redis.Redis(port=port) as new:
        old.set("early", b"\xff1")
        assert [item.set("late", "2") for item in (old, new)] == [True, True]
        assert new.get("early") is None
        new.set("early", old.get("early"))
        assert new.mget("early", "late") == old.mget("early", "late") == [b"\xff1", b"2"]


def test_netcat_and_telnet(port):
    with socket.create_connection(("127.0.0.1", port), 30) as line, line.makefile("rb") as replies:
        line.sendall(b"SET degrees 25.5\nINCR degrees\r\n*2\r\n$3\r\nGET\r\n$7\r\ndegrees\r\n")
        line.shutdown(socket.SHUT_WR)
        assert replies.read() == b"+OK\r\n-ERR value is not an integer or out of range\r\n$4\r\n25.5\r\n"


def test_a_dump_of_redis_cli_is_imported(db, port, tmp_path):
    dump = str(tmp_path / "dump.rdb")
    for words in (["SET", "k", "two words"], ["--rdb", dump], ["FLUSHDB"]):
        subprocess.run(["redis-cli", "-p", str(port), *words], check=True, capture_output=True, timeout=60)
    assert db.get("k") is None
    done = FORKS.run("import", dump, "--to", f"127.0.0.1:{port}")
    assert (done.returncode, db.get("k")) == (0, "two words"), done.stderr
