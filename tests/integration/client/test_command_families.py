"""Scripts, blocking commands, pub/sub, locks and the other command families, with both clients, on one real cluster."""

from __future__ import annotations

import asyncio
import inspect
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from chaos.cluster import Cluster, wait_until
from raftkv.client import (
    AsyncBoltClient,
    AsyncRaftKV,
    BoltClient,
    CommandError,
    LockError,
    LockNotOwnedError,
    RaftKV,
    ResponseError,
    VoltClient,
)
from tests.integration.conftest import assert_no_internal_errors, kill_cluster, wait_for_version
from tests.ports import free_layout

SETUSER_S = 10
"""ACL SETUSER runs scrypt and syncs a file on every node, and the client cannot retry it after a timeout."""
ADD = "return redis.call('INCRBY', KEYS[1], ARGV[1])"
LIBRARY = """#!lua name=lib
redis.register_function{function_name='first', callback=function(keys, args) return args[1] end, flags={'no-writes'}}
"""


@pytest.fixture(scope="module")
def module_cluster(tmp_path_factory):
    """Three nodes. ``shared_cluster`` cannot be used, because it has no eventual database."""
    cluster = Cluster(free_layout(3, tmp_path_factory.mktemp("client")), eventual="1", databases="carts=1")
    try:
        cluster.start_all()
        cluster.wait_ready()
        wait_for_version(cluster)
        yield cluster
    finally:
        kill_cluster(cluster)
    assert_no_internal_errors(cluster)


@pytest.fixture
def nodes(module_cluster):
    with RaftKV(module_cluster.addresses) as client:
        client.flushall()
    return module_cluster.addresses


class Synchronous:
    """Gives an asyncio object the blocking interface, so that one test covers both clients."""

    def __init__(self, inner, runner):
        self.inner, self._runner = inner, runner

    def _resolve(self, result):
        if inspect.iscoroutine(result):
            result = self._runner.run(result)
        if inspect.isasyncgen(result):
            return self._iterate(result)
        return Synchronous(result, self._runner) if type(result).__name__.startswith("Async") else result

    def _iterate(self, generator):
        async def step():
            return await anext(generator, self)

        while (item := self._runner.run(step())) is not self:
            yield item

    def __getattr__(self, name):
        value = getattr(self.inner, name)
        return Synchronous(value, self._runner) if callable(value) else value

    def __call__(self, *args, **kwargs):
        kwargs = {name: value.inner if isinstance(value, Synchronous) else value for name, value in kwargs.items()}
        return self._resolve(self.inner(*args, **kwargs))

    def __enter__(self):
        return self._resolve(self.inner.__aenter__())

    def __exit__(self, *details):
        self._resolve(self.inner.__aexit__(*details))


@pytest.fixture(params=["blocking", "asyncio"])
def connect(request, nodes):
    with asyncio.Runner() as runner:
        cls = RaftKV if request.param == "blocking" else Synchronous(AsyncRaftKV, runner)
        yield lambda **options: cls.from_url(f"raftkv://{','.join(nodes)}?decode_responses=true", **options)


@pytest.fixture
def db(connect):
    with connect() as client:
        yield client


def test_scripts_and_functions(db):
    assert db.script_flush() is True
    script = db.register_script(ADD)
    assert db.script_exists(script.sha) == [False]
    assert (script(["n"], [2]), script(keys=["n"], args=[3])) == (2, 5)
    assert db.script_load(ADD) == script.sha
    assert (db.eval(ADD, 1, "n", 1), db.evalsha(script.sha, 1, "n", 1)) == (6, 7)
    assert db.eval_ro("return ARGV", 0, "a") == db.evalsha_ro(db.script_load("return ARGV"), 0, "a") == ["a"]
    pipeline = db.pipeline(transaction=True).script_flush()
    script(["n"], [1], client=pipeline)
    assert pipeline.execute() == [True, 8]
    with pytest.raises(ResponseError, match="not an integer"):
        script(["n"], ["x"])
    assert db.function_load(LIBRARY, replace=True) == "lib"
    assert db.function_list()[0]["functions"][0]["name"] == "first"
    dumped = db.function_dump()
    assert db.function_delete("lib") is db.function_restore(dumped) is True
    assert db.fcall("first", 0, "a") == db.fcall_ro("first", 0, "a") == "a"
    assert db.function_stats()["engines"]["LUA"]["functions_count"] == 1
    assert db.function_flush() is True


def test_blocking_commands(db):
    db.rpush("l", *"abcdef")
    assert (db.blpop(["none", "l"]), db.brpop("l", 1)) == (("l", "a"), ("l", "f"))
    assert (db.blmove("l", "m", 1), db.brpoplpush("l", "m")) == ("b", "e")
    assert db.blmpop(1, 2, "none", "l", direction="LEFT", count=5) == ("l", ["c", "d"])
    db.zadd("z", {"a": 1, "b": 2, "c": 3})
    assert (db.bzpopmin("z"), db.bzpopmax(["z"], 1)) == (("z", "a", 1.0), ("z", "c", 3.0))
    assert db.bzmpop(1, 1, ["z"], min=True) == ("z", [("b", 2.0)])
    assert db.blpop("l", 0.01) is db.bzpopmin("z", 0.01) is None
    db.xadd("s", {"f": 1})
    assert db.xread({"s": "$", "none": "$"}, block=10) == []
    assert db.pipeline(transaction=True).blpop("l").execute() == [None]
    assert db.wait(1, 1000) == 1
    assert db.waitaof(1, 0, 1000)[0] == 1


def test_consumer_groups(db):
    entry = (db.xadd("s", {"f": "v"}, id="1-1"), {"f": "v"})
    db.xgroup_create("s", "g")
    assert db.xpending("s", "g") == {"pending": 0, "min": None, "max": None, "consumers": []}
    assert db.xgroup_setid("s", "g", 0) is True
    assert db.xgroup_createconsumer("s", "g", "a") == 1
    assert db.xreadgroup("g", "a", {"s": ">"}, block=1000) == [("s", [entry])]
    assert db.xpending("s", "g")["consumers"] == [{"name": "a", "pending": 1}]
    assert db.xclaim("s", "g", "b", 0, ["1-1"]) == [entry]
    assert db.xautoclaim("s", "g", "c", 0) == ["0-0", [entry], []]
    assert db.xautoclaim("s", "g", "c", 0, justid=True) == db.xclaim("s", "g", "c", 0, ["1-1"], justid=True) == ["1-1"]
    assert db.xpending_range("s", "g", "-", "+", 9)[0]["consumer"] == "c"
    assert db.xinfo_stream("s")["first-entry"] == entry
    assert db.xinfo_stream("s", full=True)["groups"][0]["consumers"][0]["name"] == "a"
    assert (db.xinfo_groups("s")[0]["pending"], len(db.xinfo_consumers("s", "g"))) == (1, 3)
    assert db.xgroup_delconsumer("s", "g", "c") == 1
    assert db.xsetid("s", "5-0") is True


def test_stream_work_queue(db):
    db.xgroup_create("q", "g", mkstream=True)
    for entry_id in ("1-1", "1-2", "1-3"):
        db.xadd("q", {"f": "v"}, entry_id, maxlen=0, ref_policy="ACKED")
    db.xreadgroup("g", "a", {"q": ">"})
    [(_, [(entry_id, fields, idle_ms, deliveries)])] = db.xreadgroup(
        "g", "b", {"q": ">"}, count=1, block=0, claim_min_idle_time=300
    )
    assert (entry_id, fields, deliveries) == ("1-1", {"f": "v"}, 1)
    assert idle_ms >= 300
    assert db.xnack("q", "g", "FAIL", "1-2", "9-9", retrycount=4) == 1
    assert db.xdelex("q", "1-1", ref_policy="ACKED") == [2]
    assert db.xackdel("q", "g", "1-1", "1-1") == [1, -1]
    assert db.xtrim("q", 0, ref_policy="DELREF") == 2
    assert db.xpending("q", "g")["pending"] == 0


def test_keys_and_iterators(db):
    db.sadd("s", 2, 1)
    db.hset("h", "f", "v")
    db.zadd("z", {"m": 1})
    assert db.restore("copy", 0, db.dump("s")) is True
    assert db.sort_ro("copy") == sorted(db.sscan_iter("s")) == ["1", "2"]
    assert (list(db.hscan_iter("h")), list(db.zscan_iter("z"))) == ([("f", "v")], [("m", 1.0)])
    assert db.execute_command("OBJECT ENCODING", "s") == db.object("encoding", "s") == "intset"
    assert db.memory_usage("s") > 0
    db.geoadd("g", (13.3, 38.1, "a"))
    assert db.georadius("g", 13.3, 38.1, 1, "km") == db.georadiusbymember("g", "a", 1) == ["a"]
    assert db.georadiusbymember("g", "a", 1, store="near") == 1


def test_administration(connect):
    with connect(client_name="me", attempt_timeout_s=SETUSER_S) as db:
        assert db.role()[0] == "master"
        assert "me" in {client["name"] for client in db.client_list()}
        assert (db.client_kill_filter(_id=10**9), db.client_unblock(10**9)) == (0, False)
        assert db.command_count() > len(db.command_list(pattern="zadd")) == 1
        assert db.command_getkeys("GET", "k") == ["k"]
        assert db.slowlog_reset() is db.config_resetstat() is db.acl_log_reset() is True
        assert db.slowlog_len() >= 0
        assert db.lastsave().tzinfo is not None
        assert db.health()["status"] == "healthy"
        reports = db.memory_stats(), db.latency_histogram(), db.hotkeys(1), db.anomalies()
        assert {type(report) for report in (*reports, db.analyze("k"), db.suggest_ttl("k"))} == {dict}
        assert db.acl_setuser("ada", True, passwords="+pw", categories=["+all"], keys=["a*"], channels=["open"]) is True
        assert (db.acl_getuser("ada")["keys"], db.acl_getuser("nobody")) == ("~a*", None)
        assert db.acl_dryrun("ada", "GET", "a") == "OK"
        with connect(username="ada", password="pw") as ada, ada.pubsub() as pubsub:
            pubsub.subscribe("open")
            with pytest.raises(ResponseError, match="NOPERM"):
                pubsub.subscribe("closed")
            pubsub.ping()
            assert list(pubsub.channels) == ["open"]
        assert db.acl_log() is not None
        assert "read" in db.acl_cat()


def test_pubsub(db):
    def receive():
        return tuple(pubsub.get_message(timeout=5).values())

    handled = []
    with db.pubsub() as pubsub:
        assert pubsub.get_message() is None
        pubsub.subscribe("a", b=handled.append)
        pubsub.psubscribe("p*")
        pubsub.ssubscribe("s")
        assert [receive()[::2] for _ in range(4)] == [
            ("subscribe", "a"),
            ("subscribe", "b"),
            ("psubscribe", "p*"),
            ("ssubscribe", "s"),
        ]
        assert (db.pubsub_numsub("a"), db.pubsub_shardnumsub("s"), db.pubsub_numpat()) == ([("a", 1)], [("s", 1)], 1)
        assert (sorted(db.pubsub_channels()), db.pubsub_shardchannels()) == (["a", "b"], ["s"])
        assert (db.publish("b", 1), db.publish("a", 2), db.publish("pq", 3), db.spublish("s", 4)) == (1, 1, 1, 1)
        assert pubsub.get_message(timeout=5) is None
        assert handled == [{"type": "message", "pattern": None, "channel": "b", "data": "1"}]
        assert [receive() for _ in range(3)] == [
            ("message", None, "a", "2"),
            ("pmessage", "p*", "pq", "3"),
            ("smessage", None, "s", "4"),
        ]
        assert pubsub.get_message(timeout=0.01) is None
        pubsub.ping("hello")
        assert receive() == ("pong", None, None, "hello")
        for unsubscribe in (pubsub.unsubscribe, pubsub.punsubscribe, pubsub.sunsubscribe, pubsub.unsubscribe):
            unsubscribe()
        assert [message["channel"] for message in pubsub.listen()] == ["a", "b", "p*", "s"]
        with pytest.raises(CommandError, match="at least one"):
            pubsub.subscribe()


def test_subscriptions_change_while_a_thread_or_task_reads(nodes):
    received = []
    with RaftKV(nodes) as db:
        pubsub = db.pubsub()
        pubsub.subscribe(a=received.append)
        thread = pubsub.run_in_thread(daemon=True)
        pubsub.subscribe(b=received.append)
        db.publish("b", "thread")
        wait_until(lambda: received, "the handler runs")
        thread.stop()
        thread.join()
        assert not pubsub.subscribed

    async def scenario():
        queue = asyncio.Queue()
        async with AsyncRaftKV(nodes) as db, db.pubsub() as pubsub, asyncio.timeout(10):
            task = asyncio.create_task(pubsub.run())
            await pubsub.subscribe(a=queue.put)
            await pubsub.subscribe(b=queue.put)
            await db.publish("b", "task")
            received.append(await queue.get())
            task.cancel()

    asyncio.run(scenario())
    assert [message["data"] for message in received] == [b"thread", b"task"]


def test_lock(db):
    first, second = db.lock("l", timeout=30), db.lock("l", timeout=30, sleep=0.01, blocking_timeout=0.03)
    with pytest.raises(LockError, match="not been acquired"):
        first.release()
    assert first.acquire() is first.owned() is second.locked() is True
    assert second.acquire(blocking=False) is second.owned() is False
    with pytest.raises(LockError, match="in time"), second:
        pass
    assert first.extend(30) is True
    assert db.ttl("l") > 30
    assert first.reacquire() is True
    assert db.ttl("l") <= 30
    first.extend(0.01, replace_ttl=True)
    assert second.acquire(blocking_timeout=5) is True
    token = second.fencing_token
    assert token > first.fencing_token
    for stale in (first.reacquire, first.release):
        with pytest.raises(LockNotOwnedError):
            stale()
    assert second.owned() is True
    db.flushdb()
    with db.lock("l", raise_on_release_error=False) as third:
        assert (third.fencing_token > token, db.ttl("l")) == (True, -1)
        db.delete("l")


def test_locks_whose_keys_collide_say_so(db):
    with db.lock("x") as lock:
        token = lock.fencing_token
    with pytest.raises(LockError, match="'x:fence' needs another name: its key is the fencing counter"):
        db.lock("x:fence").acquire(blocking=False)
    with db.lock("x") as lock:
        assert lock.fencing_token == int(db.get("x:fence")) == token + 1
    with db.lock("y:fence") as lock:  # the name is usable as long as there is no lock "y"
        assert db.lock("y:fence").acquire(blocking=False) is False
        with pytest.raises(LockError, match="'y' needs another name: the key of its fencing counter"):
            db.lock("y").acquire()
        assert (lock.owned(), db.exists("y")) == (True, 0)


def test_a_script_that_is_registered_with_a_pipeline_is_queued(db):
    db.script_flush()
    pipeline = db.pipeline()
    script = pipeline.register_script(ADD)
    script(["n"], [2])
    assert script(["n"], [10], client=db) == 10
    assert pipeline.get("n").execute() == [12, "12"]


def test_eventual_database(connect):
    with connect(db="carts") as db:
        with pytest.raises(ResponseError, match="needs a linearizable database"):
            db.lock("l").acquire()
        db.set("k", "v")
        assert db.crdt_wait(db.crdt_token(), 1000) is True
        assert (db.crdt_conflicts("k"), len(db.crdt_status()) > 0, bool(db.crdt_info("k"))) == ([], True, True)


def test_bolt_counters(nodes):
    with BoltClient(nodes[:1], db="carts") as db:
        assert (db.cget("c"), db.cincr("c"), db.cincrby("c", 5), db.cdecr("c"), db.cget("c")) == (0, 1, 6, 5, 5)
    with asyncio.Runner() as runner, Synchronous(AsyncBoltClient(nodes, db="carts"), runner) as db:
        assert db.cincr("d") == 1


def test_volt(nodes):
    with VoltClient(host="127.0.0.1", port=int(nodes[0].rpartition(":")[2])) as client:
        assert client.health() is client.set("k", "world", ttl_seconds=60) is True
        assert (client.get("k"), client.ttl("k") > 0) == ("world", True)
        for ttl in (None, 60, None):
            assert client.set_json("k", {"id": 1, "tags": []}, ttl) is True
            assert (client.get_json("k"), client.ttl("k") > 0) == ({"id": 1, "tags": []}, bool(ttl))
        with pytest.raises(CommandError, match="positive"):
            client.set_json("k", {}, 0)
        assert client.delete("k") is client.delete("k") is True
        assert client.get("k") is client.get_json("k") is None
    assert client.health() is False


def test_the_commands_of_the_redis_rs_sentinel_client(module_cluster):
    """redis-rs sends ROLE and SENTINEL MASTERS to a Sentinel, and then ROLE to the master that it names."""
    with RaftKV(module_cluster.addresses, attempt_timeout_s=SETUSER_S) as db:
        db.set_user("raftkv-sentinel", "on", ">password", "+role", "+sentinel")
    for node in range(3):
        with module_cluster.connect(node) as sentinel:
            sentinel.request("AUTH", "raftkv-sentinel", "password")
            assert sentinel.request("ROLE") == [b"sentinel", [b"raftkv", b"mymaster"]]
            fields = sentinel.request("SENTINEL", "MASTERS")[0]
        with module_cluster.connect(module_cluster.ports.index(int(fields[fields.index(b"port") + 1]))) as master:
            assert master.request("ROLE")[0] == b"master"


def test_waiting_clients_survive_a_frozen_leader(module_cluster, nodes):
    """A frozen leader is the hardest failure: it closes no connection, and it comes back with stale state."""
    cluster, leader = module_cluster, module_cluster.leader()
    options = {"decode_responses": True, "max_connections": 2, "attempt_timeout_s": 1, "deadline_s": 20}

    async def pop_with_asyncio():
        async with AsyncRaftKV(nodes, **options) as client:
            return await asyncio.gather(*(client.blmove("jobs", "taken", 0) for _ in range(3)))

    def blocked():
        return db.info("clients")["blocked_clients"] == "10"

    with ThreadPoolExecutor(8) as threads, RaftKV(nodes, **options) as db, db.pubsub() as pubsub:
        while pubsub.subscribe("news") or pubsub._main._address != nodes[leader]:
            pubsub.close()
        assert pubsub.get_message()["type"] == "subscribe"
        lock = db.lock("l", timeout=60)
        lock.acquire()
        token, began = lock.fencing_token, time.monotonic()
        pops = [threads.submit(db.blpop, "jobs") for _ in range(3)]
        moves = threads.submit(asyncio.run, pop_with_asyncio())
        scored = threads.submit(db.bzpopmin, "scores", 60)
        entries = threads.submit(db.xread, {"events": "$"}, block=0)
        empty = threads.submit(db.brpop, "empty", 4)
        later = threads.submit(db.blpop, "later")
        wait_until(blocked, "all commands are blocked")
        cluster.pause(leader)
        try:
            db.pipeline().rpush("jobs", *range(7)).zadd("scores", {"m": 1}).xadd("events", {"f": "v"}, "1-1").execute()
            taken = [pop.result(20)[1] for pop in pops] + moves.result(20)
            assert (scored.result(20), entries.result(20)) == (("scores", "m", 1), [("events", [("1-1", {"f": "v"})])])
            assert empty.result(20) is None
            assert time.monotonic() - began >= 4
            assert pubsub.get_message(timeout=20)["type"] == "subscribe"
        finally:
            cluster.resume(leader)
        cluster.wait_converged()
        assert sorted(taken + db.lrange("jobs", 0, -1)) == list("0123456")
        assert db.llen("taken") == 3
        db.rpush("later", "x")
        assert later.result(20) == ("later", "x")
        db.publish("news", "again")
        assert pubsub.get_message(timeout=10)["data"] == "again"
        lock.release()
        with lock:
            assert lock.fencing_token > token
