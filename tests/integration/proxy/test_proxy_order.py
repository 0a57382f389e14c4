"""A pipeline takes effect in the order sent, on the proxy port and in the Python client."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from hashlib import sha1

import pytest
import redis

from chaos.cluster import wait_until
from raftkv.admin.resp import encode
from raftkv.client import RaftKV
from tests.integration.doubt import in_doubt
from tests.unit.hooks.hook_node import FUNCTIONS, library

CALL = "return redis.call(unpack(ARGV))"


def connect(sharded, way, **options):
    if way == "proxy":
        return redis.Redis("127.0.0.1", sharded.proxy_ports[0][0], **options)
    return RaftKV([f"127.0.0.1:{sharded[0].members[0].client_port}"], **options)


@pytest.fixture(params=["proxy", "client"])
def way(request):
    return request.param


@pytest.fixture
def db(sharded, way):
    with connect(sharded, way) as client:
        client.get("connected")
        yield client


@pytest.fixture
def threads():
    with ThreadPoolExecutor(4) as pool:
        yield pool


def run(db, *commands):
    pipeline = db.pipeline(transaction=False)
    for argv in commands:
        pipeline.execute_command(*argv)
    return pipeline.execute(raise_on_error=False)


def alternating(sharded, count):
    """Return keys in different slots whose shards alternate."""
    return [sharded.key_in(at % 2, f"key{at}-") for at in range(count)]


def test_a_write_waits_for_an_earlier_one_on_another_shard(sharded, db, proxy, threads):
    first, job, queue = alternating(sharded, 3)
    sharded[1].pause(0)
    try:
        replies = threads.submit(run, db, ("INCR", first), ("INCR", job), ("INCR", queue))
        wait_until(lambda: proxy.request("GET", first), "the pipeline has begun")
        assert proxy.request("GET", queue) is None
    finally:
        sharded[1].resume(0)
    assert replies.result() == [1, 1, 1]


def test_a_write_waits_for_an_earlier_one_whose_key_is_locked(sharded, db, threads):
    locked, far, free = alternating(sharded, 3)
    with sharded.connect() as direct:
        with in_doubt(sharded, locked, far):
            replies = threads.submit(run, db, ("INCR", locked), ("INCR", free), ("INCR", locked))
            with pytest.raises(TimeoutError):
                replies.result(0.3)
            assert direct.request("GET", free) is None
        assert replies.result() == [1, 1, 2]


def test_a_read_is_not_older_than_an_earlier_one_whose_key_is_locked(sharded, db, threads):
    flag, far, data = alternating(sharded, 3)
    with sharded.connect() as direct, in_doubt(sharded, flag, far):
        replies = threads.submit(run, db, ("GET", flag), ("GET", data))
        with pytest.raises(TimeoutError):
            replies.result(0.3)
        direct.request("SET", data, "new")
    assert replies.result() == [None, b"new"]


@pytest.mark.parametrize("count", [3, 12], ids=["stretches", "transactions"])
def test_readers_see_the_writes_of_pipelines_in_order(sharded, way, threads, count):
    keys, rounds = alternating(sharded, count), 40

    def write():
        with connect(sharded, way) as db:
            for _ in range(rounds):
                assert min(run(db, *[("INCR", key) for key in keys])) > 0

    def read():
        with connect(sharded, way) as db:
            while True:
                seen = [int(value or 0) for value in run(db, *[("GET", key) for key in keys[::-1]])]
                assert seen == sorted(seen)
                if all(writer.done() for writer in writers):
                    return

    writers = [threads.submit(write) for _ in range(3)]
    read()
    assert [writer.result() for writer in writers] == [None] * 3
    with connect(sharded, way) as db:
        assert db.mget(keys) == [b"%d" % (3 * rounds)] * count


def test_a_pipeline_keeps_its_order_while_a_slot_moves(sharded, db, threads):
    job, _, queue = alternating(sharded, 3)

    def move():
        sharded.move_key(job, 1)
        sharded.move_key(job, 0)

    moves, count = threads.submit(move), 0
    while not moves.done():
        count += 1
        assert run(db, ("INCR", job), ("EVAL", CALL, 1, queue, "GET", job)) == [count, b"%d" % count]
    moves.result()


def test_the_commands_of_a_long_pipeline_fail_independently(sharded, db, proxy):
    keys = alternating(sharded, 20)
    proxy.request(*library("ordered", **FUNCTIONS))
    proxy.request("HOOK.ADD", "short", "*", "CHECK", "short")
    try:
        replies = run(db, *[("SET", key, "long" if key == keys[7] else "ok") for key in keys], ("LPOP", keys[0]))
    finally:
        proxy.request("HOOK.DEL", "short")
        proxy.request("FUNCTION", "DELETE", "ordered")
    assert [at for at, reply in enumerate(replies) if isinstance(reply, Exception)] == [7, 20]
    assert run(db, *[("GET", key) for key in keys]) == [b"ok"] * 7 + [None] + [b"ok"] * 12


@pytest.mark.parametrize("proto", [2, 3])
def test_a_long_pipeline_has_the_replies_of_its_commands(sharded, proto):
    keys, value = alternating(sharded, 6), b"x" * 100_000  # too long for the fast path
    commands = [("HSET", key, "a", value) for key in keys]
    commands += [argv for key in keys for argv in (("HGETALL", key), ("GET", key), ("GET", f"{{{key}}}none"))]
    with sharded.connect_proxy() as connection:
        connection.request("HELLO", proto)
        connection.send(b"".join(map(encode, commands)))
        replies = [connection.read() for _ in commands]
        assert replies == [1] * 6 + [connection.call(*argv) for argv in commands[6:]]


def test_a_user_needs_only_the_permissions_of_the_commands(sharded, way, proxy):
    keys = alternating(sharded, 12)
    proxy.request("ACL", "SETUSER", "loader", "on", ">secret", "~key*", "+incr", "+client|setinfo")
    try:
        with connect(sharded, way, username="loader", password="secret") as db:
            replies = run(db, *[("INCR", key) for key in (*keys, "hidden", *keys)])
    finally:
        proxy.request("ACL", "DELUSER", "loader")
    assert (replies[:12], replies[13:], proxy.request("GET", "hidden")) == ([1] * 12, [2] * 12, None)


def test_a_failed_write_holds_back_the_rest_of_its_pipeline(sharded, proxy):
    first, job, queue = alternating(sharded, 3)
    sharded[1].pause(0)
    try:
        with connect(sharded, "proxy", socket_timeout=60) as db:  # a silent member gets two request timeouts
            replies = run(db, ("INCR", first), ("INCR", job), ("INCR", queue))
    finally:
        sharded[1].resume(0)
    assert (replies[0], "did not run" in str(replies[2]), proxy.request("GET", queue)) == (1, True, None)


def test_evalsha_does_not_find_the_script_of_a_later_eval(sharded, db, way):
    near, far = alternating(sharded, 2)
    script = f"return 'late {way}'"
    call = ("EVALSHA", sha1(script.encode(), usedforsecurity=False).hexdigest(), 1, near)
    missing, *replies = run(db, call, ("EVAL", script, 1, far), call)
    assert (isinstance(missing, Exception), replies) == (True, [b"late " + way.encode()] * 2)


def test_a_lone_script_sees_the_keys_of_all_shards(sharded, db):
    keys = alternating(sharded, 2)
    db.mset(dict.fromkeys(keys, 1))
    for name in ("EVAL", "EVAL_RO"):
        assert db.execute_command(name, CALL, 1, keys[0], "DBSIZE") == 2
        assert sorted(db.execute_command(name, CALL, 0, "KEYS", "key*")) == sorted(map(str.encode, keys))


@pytest.mark.parametrize(
    ("commands", "error"),
    [
        (b"", "takes data commands"),
        (b"*2\r\n$3\r\nGET\r\n$5\r\nk\r\n", "takes data commands"),
        (encode(("BLPOP", "k", 0)), "takes data commands"),
        (encode(("CONFIG", "GET", "port")), "takes data commands"),
        (encode(("GET",)), "wrong number of arguments"),
        (encode(("INCR", "k")), "only inside RAFT.SESSION RUN"),
    ],
)
def test_raft_pipeline_refuses_what_it_cannot_run(sharded, commands, error):
    with sharded.connect() as connection:
        assert "needs RAFT.KEYSPACE ALL" in connection.call("RAFT.PIPELINE", commands)
        connection.request("RAFT.KEYSPACE", "ALL")
        assert error in connection.call("RAFT.PIPELINE", commands)
        assert connection.request("RAFT.PIPELINE", encode(("GET", "k"))) == [None]
