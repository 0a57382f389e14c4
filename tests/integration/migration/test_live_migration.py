"""``raftkv import redis://...`` and ``raftkv export``, between a real Redis and a real cluster. All data is compared."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import islice
from random import Random

import pytest
import redis

from chaos.cluster import wait_until
from raftkv.client import RaftKV
from tests.differential import newer
from tests.differential.groups import GROUPS
from tests.differential.test_import import contents_of_redis, differences, fill, random_commands, running
from tests.forks import FORKS
from tests.ports import free_ports
from tests.repetition import in_soak, scaled

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed")
LIBRARY = "#!lua name=%s\nredis.register_function('%s', function() return 7 end)"
WRITES = [
    "INCR n#", "APPEND text# x", "INCRBYFLOAT float 0.1", "RPUSH list a# b", "LMOVE list other LEFT RIGHT", "SADD set # a#",
    "SPOP set", "HINCRBY hash f# 1", "ZINCRBY zset 0.3 m#", "ZPOPMIN zset", "SET ttl# v EX 9000", "PERSIST ttl#", "DEL n#",
    "MOVE n# 3", "COPY hash copy DB 15 REPLACE", "RENAME text# renamed", "SORT list ALPHA LIMIT 0 5 STORE sorted",
    "XADD stream * f #", "XGROUP CREATE stream g 0 MKSTREAM", "XREADGROUP GROUP g c# COUNT 1 STREAMS stream >",
    "XAUTOCLAIM stream g c# 0 0 COUNT 1", "XADD capped MAXLEN ~ 5 * f #", "SETBIT bits # 1", "GEOADD places # # p#",
    "PUBLISH news #", "SET brief# v PX 3", "EVAL redis.call('RPUSH','times',redis.call('TIME')[2]) 0",
]  # fmt: skip


def address(client: redis.Redis) -> str:
    return f"127.0.0.1:{client.connection_pool.connection_kwargs['port']}"


def do(client, *lines, database=0):
    fill(client, [*((database, line.split()) for line in lines), (0, ["PING"])])


def contents(cluster):
    with redis.Redis(port=cluster.ports[cluster.leader()]) as client:
        return {at: item for at, item in contents_of_redis(client).items() if not at[1].startswith(b"raftkv:import:")}


def seed(client):
    fill(client, islice(random_commands(Random(3), time.time_ns() // 1_000_000), 40))
    do(client, "XADD stream * a 1", "XGROUP CREATE stream g 0", "XREADGROUP GROUP g c STREAMS stream >")


@pytest.fixture
def source(tmp_path):
    with running(tmp_path, repl_diskless_sync_delay="0", repl_backlog_size="64mb", databases="20") as client:
        yield client


class FollowProcess:
    def __init__(self, output, *words):
        self.output = output
        self.process = FORKS.start("import", "--follow", "--json", *words, output=output)

    def wait(self, state):
        def reached():
            assert self.process.poll() is None, self.output.read_text()
            return f'"state": "{state}"' in self.output.read_text().rstrip().rpartition("\n")[2]

        wait_until(reached, state, 60)

    def end(self, code=0):
        self.process.send_signal(signal.SIGINT)
        assert self.process.wait(60) == code, self.output.read_text()
        return json.loads(self.output.read_text().splitlines()[-1])


@pytest.fixture
def follow(tmp_path):
    started = []

    def start(cluster, url, *words):
        to = cluster.addresses[cluster.leader()]
        started.append(FollowProcess(tmp_path / f"follow{len(started)}.log", url, "--to", to, *words))
        return started[-1]

    yield start
    for process in started:
        process.process.kill()
        print(process.output.read_text())


def caught_up(source, cluster, databases=(0, 0)):
    """Wait until the cluster has all of Redis's current writes, by replicating a marker key and its deletion."""
    with (
        redis.Redis.from_url(f"redis://{address(source)}/{databases[0]}") as theirs,
        RaftKV(cluster.addresses, db=databases[1], deadline_s=60) as ours,
    ):
        theirs.set("marker", 1)
        wait_until(lambda: ours.get("marker"), "the marker", 60)
        theirs.delete("marker")
        wait_until(lambda: not ours.get("marker"), "the marker's deletion", 60)


@contextmanager
def in_background(work):
    stop = threading.Event()

    def repeat():
        while not stop.wait(0.02):
            work()

    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(repeat)
        try:
            yield
        finally:
            stop.set()
            done.result()


@pytest.mark.parametrize("rounds", [1, in_soak(scaled(5))])
def test_every_change_arrives_once_while_leaders_die_and_the_link_breaks(cluster, source, follow, rounds):
    rng = Random(rounds)

    def write():
        pipeline = source.pipeline(transaction=False).select(rng.choice([0, 3]))
        for line in rng.sample(WRITES, 4):
            pipeline.execute_command(*line.replace("#", str(rng.randrange(5))).split())
        pipeline.select(0).execute(raise_on_error=False)
        source.pipeline().incr("debit").select(3).incr("elsewhere").select(0).incr("credit").execute()

    def read():
        debit, credit = reader.mget("debit", "credit")
        assert debit == credit
        assert int(debit or 0) <= int(source.get("debit") or 0)

    seed(source)
    with RaftKV(cluster.addresses, deadline_s=60) as reader, in_background(write), in_background(read):
        following = follow(cluster, f"redis://{address(source)}")
        caught_up(source, cluster)
        for _ in range(rounds):
            cluster.kill(leader := cluster.leader())
            caught_up(source, cluster)
            cluster.start(leader)
            assert source.client_kill_filter(_type="slave") == 1
            caught_up(source, cluster)
            cluster.wait_ready()
    following.wait("safe")
    assert not differences(contents(cluster), contents_of_redis(source))
    assert following.end()["complete"]
    assert (source.info()["sync_full"], source.info()["sync_partial_ok"]) == (1, rounds)


def test_full_sync_and_flush_remove_only_imported_keys(shared_cluster, source, follow):
    def check():
        source.incr("checks")
        caught_up(source, shared_cluster)
        assert not differences(contents(shared_cluster), contents_of_redis(source) | own)

    with redis.Redis(port=shared_cluster.ports[0]) as ours:
        do(ours, "SET own 1")
        own = contents(shared_cluster)
        do(ours, "SET same-name 40")
        do(source, "MSET a 1 b 2 c 3", "CONFIG SET repl-diskless-sync no", "CONFIG SET repl-backlog-size 16384")
        source.function_load(LIBRARY % ("moved", "moved"))
        first = follow(shared_cluster, f"redis://{address(source)}")
        first.wait("following")
        do(source, "INCR same-name", "SET later 1", "DEL own c")
        check()
        assert ours.fcall("moved", 0) == 7
        first.process.send_signal(signal.SIGSTOP)
        do(source, "CLIENT KILL TYPE replica", "DEL a later", "FUNCTION FLUSH", *["SET filler " + "x" * 20_000] * 10)
        first.process.send_signal(signal.SIGCONT)
        check()
        assert source.info()["sync_full"] == 2
        assert not ours.function_list("moved")
        first.process.kill()
        first.process.wait()
        do(source, "DEL b")
        second = follow(shared_cluster, f"redis://{address(source)}")
        for line in ("PING", "SWAPDB 0 5", "FLUSHALL"):
            do(source, line)
            check()
        with in_background(lambda: source.incr("once")):
            third = follow(shared_cluster, f"redis://{address(source)}")
            assert second.process.wait(60) == 1
            assert "another import of this Redis has taken over" in second.output.read_text()
        check()
        third.end()
    with redis.Redis(port=shared_cluster.ports[0], db=15) as home:
        assert [home.ttl(key) > 0 for key in home.scan_iter(count=20_000)] == [True]


def test_keys_that_redis_deleted_after_a_trial_import_are_reported(make_cluster, source, follow):
    cluster, url = make_cluster(1, databases=20), f"redis://{address(source)}"

    def warnings(*words):
        following = follow(cluster, url, *words)
        following.wait("safe")
        return following.end()["text"].splitlines()[1:]

    do(source, "MSET kept 1 revoked 1")
    do(source, "RPUSH jobs\x1b done", database=17)
    assert FORKS.run("import", url, "--to", cluster.addresses[0]).returncode == 0
    do(source, "DEL revoked")
    do(source, "LPOP jobs\x1b", database=17)  # Redis's copy then says nothing of that database
    for _ in range(2):
        first, second = warnings()
        assert first.startswith("database 0 has keys that Redis does not, such as 'revoked', and")
        assert second.startswith("database 17 has keys that Redis does not, such as 'jobs\\x1b', and")
    assert warnings("--database", "0:5") == []

    with redis.Redis(port=cluster.ports[0]) as ours:
        ours.flushall()
        assert warnings() == []
        do(source, "DEL kept", "SET new 1")  # a live import removes what an earlier one wrote
        assert warnings() == []
        assert ours.keys() == [b"new"]

        ours.flushall()
        do(ours, "SET own 1", "ACL SETUSER mover on >secret ~* +@all -scan")
        (refused,) = warnings("--user", "mover", "--pass", "secret")
        assert refused.startswith("cannot check whether database 0")
        assert ours.get("new") == b"1"


def test_a_key_that_expired_in_the_cluster_returns_if_redis_kept_it(shared_cluster, source, follow):
    following = follow(shared_cluster, f"redis://{address(source)}", "--database", "17:2")
    following.wait("following")
    do(source, "SET unwanted 1")
    do(source, "RPUSH session a", "PEXPIRE session 1000", database=17)
    caught_up(source, shared_cluster, (17, 2))
    following.process.send_signal(signal.SIGSTOP)
    do(source, "PERSIST session", "RPUSH session b", database=17)
    wait_until(lambda: not contents(shared_cluster), "the expiry")
    following.process.send_signal(signal.SIGCONT)
    caught_up(source, shared_cluster, (17, 2))
    _, theirs, _ = source.pipeline().select(17).lrange("session", 0, -1).select(0).execute()
    assert contents(shared_cluster) == {(2, b"session"): ("list", theirs, -1)}
    do(source, "ACL SETUSER default -psync", "CLIENT KILL TYPE replica")
    assert following.process.wait(60) == 1
    assert "The cluster is no longer following Redis" in following.output.read_text()


def test_follows_a_redis_replica_and_reports_an_incomplete_end_without_it(shared_cluster, source, follow, tmp_path):
    (tmp_path / "replica").mkdir()
    with running(
        tmp_path / "replica", replicaof=address(source).replace(":", " "), repl_diskless_sync_delay="0"
    ) as replica:
        wait_until(lambda: replica.info()["master_link_status"] == "up", "the replica")
        do(source, "INCR n", database=4)
        wait_until(lambda: replica.info("keyspace"), "the first write")
        following = follow(shared_cluster, f"redis://{address(replica)}")
        following.wait("following")
        do(source, "INCR n", database=4)
        wait_until(lambda: contents(shared_cluster) == contents_of_redis(source), "the second write")
    following.wait("reconnecting")
    assert "Do not switch over" in following.end(3)["text"]


@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")
def test_tls_users_and_refusals(shared_cluster, tmp_path, follow):
    key, certificate, (port,) = str(tmp_path / "key.pem"), str(tmp_path / "certificate.pem"), free_ports(1)
    make = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=redis -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*make.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True)
    tls = {"tls_port": str(port), "tls_cert_file": certificate, "tls_key_file": key, "tls_ca_cert_file": certificate}
    where = f"127.0.0.1:{port}?ssl_ca_certs={certificate}&ssl_certfile={certificate}&ssl_keyfile={key}"
    with running(tmp_path, repl_diskless_sync_delay="0", **tls) as source:
        do(
            source,
            "SET a 1",
            "ACL SETUSER mover on >se/cret +psync +replconf +info",
            "ACL SETUSER app on >secret +@read",
        )
        for url, message in (
            (f"rediss://app:secret@{where}", "Its user needs +psync"),
            (f"rediss://mover:secret@{where}", "rejected the login"),
            (f"rediss://127.0.0.1:{port}", "certificate verify failed"),
        ):
            done = FORKS.run("import", url, "--to", shared_cluster.addresses[0])
            assert (done.returncode, message in done.stderr, "secret" in done.stderr) == (1, True, False), done.stderr
        following = follow(shared_cluster, f"rediss://mover:se%2Fcret@{where}")
        following.wait("following")
        source.set("large", Random(1).randbytes(1 << 20))
        following.end()
        assert not differences(contents(shared_cluster), contents_of_redis(source))


def test_a_cluster_that_cannot_keep_the_keys_is_reported(make_cluster, source):
    cluster = make_cluster(1, eventual="15")
    do(source, "SETRANGE large 3000000 x")
    for policy, database, message in (
        ("allkeys-lru", "0", "may evict"),
        ("noeviction", "0:15", "15 is eventual"),
        ("noeviction", "0", "OOM"),
    ):
        with cluster.connect(0) as connection:
            connection.request("CONFIG", "SET", "maxmemory", "2mb", "maxmemory-policy", policy)
        with in_background(lambda: source.incr("n")):
            done = FORKS.run(
                "import", "--follow", f"redis://{address(source)}", "--to", cluster.addresses[0], "--database", database
            )
        assert (done.returncode, message in done.stderr) == (1, True), done.stderr


def test_import_then_export_to_a_file_and_a_running_redis(shared_cluster, source, tmp_path):
    def run(*words):
        done = FORKS.run(*words, shared_cluster.addresses[shared_cluster.follower()])
        assert done.returncode == 0, done.stderr
        return done.stdout

    seed(source)
    expected, url = contents_of_redis(source), f"redis://{address(source)}"
    assert f"imported {len(expected)} keys" in run("import", url, "--to")
    assert not differences(contents(shared_cluster), expected)
    (tmp_path / "out").mkdir()
    run("export", str(tmp_path / "out" / "dump.rdb"), "--from")
    with running(tmp_path / "out") as loaded:
        assert not differences(contents_of_redis(loaded), expected)
    do(source, "FLUSHALL", "SET stream replaced", "SET own 1")
    assert f"exported {len(expected)} keys" in run("export", url, "--from")
    assert source.delete("own") == 1
    assert not differences(contents_of_redis(source), expected)
    source.flushall()
    source.execute_command("ACL", "SETUSER", "default", "-select")
    done = FORKS.run("export", url + "/3", "--from", shared_cluster.addresses[0])
    assert (done.returncode, "'select'" in done.stderr, source.dbsize()) == (1, True, 0)


@pytest.mark.soak
@pytest.mark.parametrize("program", os.environ.get("REDIS_SERVERS", "redis-server").split())
def test_random_writes_of_all_kinds_are_followed(make_cluster, follow, tmp_path, program):
    """REDIS_SERVERS lists the executables of other Redis and Valkey versions to test."""
    cluster, groups = make_cluster(1), (*GROUPS, newer.NEWER_VALUES, newer.NEWER_STREAMS)
    with running(tmp_path, program, repl_diskless_sync_delay="0", stream_node_max_entries="4") as source:
        newer.play(source, groups, range(6))
        following = follow(cluster, f"redis://{address(source)}")
        following.wait("following")
        newer.play(source, groups, range(6, 6 + scaled(24)))
        following.wait("safe")
        assert following.end()["complete"]
        assert not differences(
            newer.without_deleted_pending(contents(cluster)), newer.without_deleted_pending(contents_of_redis(source))
        )


def test_import_does_not_count_as_a_replica_for_failover_and_wait(shared_cluster, source, follow, tmp_path):
    following = follow(shared_cluster, f"redis://{address(source)}")
    following.wait("following")
    for _ in range(2):  # first at offset 0
        source.execute_command("FAILOVER", "TIMEOUT", 300)
        wait_until(lambda: source.info()["master_failover_state"] == "no-failover", "the timeout", 60)
        assert source.info()["role"] == "master"
        caught_up(source, shared_cluster)
    assert source.pipeline(transaction=False).incr("n").wait(1, 300).execute() == [1, 0]
    source.execute_command("FAILOVER")
    following.wait("waiting")
    source.execute_command("FAILOVER", "ABORT")
    (tmp_path / "replica").mkdir()
    with running(tmp_path / "replica", replicaof=address(source).replace(":", " ")) as replica:
        wait_until(lambda: replica.info()["master_link_status"] == "up", "the replica", 60)
        source.execute_command("FAILOVER")
        wait_until(lambda: replica.info()["role"] == "master", "the real replica's promotion", 60)
        replica.incr("n")
        wait_until(lambda: contents(shared_cluster) == contents_of_redis(replica), "the write", 60)


def test_a_master_that_sentinel_has_replaced_is_not_safe(shared_cluster, source, follow, tmp_path):
    """The test sends Sentinel's commands itself, because a real one takes half a minute."""
    (tmp_path / "replica").mkdir()
    with running(tmp_path / "replica", replicaof=address(source).replace(":", " ")) as replica:
        wait_until(lambda: source.info().get("slave0", {}).get("state") == "online", "the replica", 60)
        following = follow(shared_cluster, f"redis://{address(source)}")
        caught_up(source, shared_cluster)
        source.publish("__sentinel__:hello", "hello")
        following.wait("safe")
        do(replica, "REPLICAOF NO ONE", "SET after 1")
        wait_until(lambda: "Sentinel may have promoted" in following.output.read_text(), "the warning", 60)


@pytest.fixture
def shards(tmp_path):
    """A Redis Cluster of two masters, and a replica of the first."""
    with ExitStack() as stack:
        nodes, buses = [], free_ports(3)
        for bus in map(str, buses):
            (tmp_path / bus).mkdir()
            settings = {"cluster_port": bus, "repl_diskless_sync_delay": "0", "cluster_node_timeout": "600000"}
            nodes.append(stack.enter_context(running(tmp_path / bus, cluster_enabled="yes", **settings)))
        do(nodes[0], "CLUSTER SET-CONFIG-EPOCH 1", "CLUSTER ADDSLOTSRANGE 0 8191")
        do(nodes[1], "CLUSTER SET-CONFIG-EPOCH 2", "CLUSTER ADDSLOTSRANGE 8192 16383")
        for one, other in ((0, 1), (0, 2), (1, 2)):
            do(nodes[one], f"CLUSTER MEET {address(nodes[other]).replace(':', ' ')} {buses[other]}")
        wait_until(lambda: all(b"state:ok" in cluster_command(node, "INFO") for node in nodes), "the cluster", 60)
        cluster_command(nodes[2], "REPLICATE", cluster_command(nodes[0], "MYID"))
        wait_until(lambda: all(b"slave" in cluster_command(node, "NODES") for node in nodes), "the replica", 60)
        wait_until(lambda: nodes[2].info()["master_link_status"] == "up", "its link", 60)
        yield nodes


def cluster_command(node, *words):
    return node.execute_command("cluster", *words)


def test_all_masters_of_a_redis_cluster_are_imported_and_followed(shared_cluster, shards, follow):
    def in_step(*masters):
        expected = {
            (0, key): master.get(key) if master.type(key) == b"string" else master.lrange(key, 0, -1)
            for master in masters
            for key in master.scan_iter()
        }
        wait_until(
            lambda: {at: content[1] for at, content in contents(shared_cluster).items()} == expected, "all keys", 60
        )

    first, second, replica = shards
    do(first, "SET b 1", "RPUSH {c}list x")  # slots 3300 and 7365
    do(second, "SET a 1")
    url, node = f"redis://{address(first)}", shared_cluster.addresses[0]
    assert "imported 3 keys" in FORKS.run("import", url, "--to", node).stdout
    assert "Nothing was exported" in FORKS.run("export", url, "--from", node).stderr
    following = follow(shared_cluster, url)
    following.wait("following")
    do(second, "FLUSHALL", "SET d 1")
    in_step(first, second)

    first_id, second_id = (cluster_command(item, "MYID") for item in (first, second))
    cluster_command(second, "SETSLOT", 7365, "IMPORTING", first_id)
    cluster_command(first, "SETSLOT", 7365, "MIGRATING", second_id)
    first.migrate(*address(second).split(":"), "{c}list", 0, 60_000)
    following.wait("waiting")
    assert "slot 7365" in FORKS.run("import", url, "--to", node).stderr
    for item in (second, first):
        cluster_command(item, "SETSLOT", 7365, "NODE", second_id)
    do(second, "RPUSH {c}list y")
    in_step(first, second)

    wait_until(lambda: b"7365 8192" in cluster_command(replica, "NODES"), "gossip", 60)
    cluster_command(replica, "FAILOVER", "TAKEOVER")
    wait_until(lambda: first.info()["role"] == "slave", "the failover", 60)
    do(replica, "INCR b")
    in_step(replica, second)
    later = follow(shared_cluster, f"redis://{address(second)}")
    assert following.process.wait(60) == 1  # taken over, although it was given another node
    later.wait("safe")
    assert later.end()["keys"] == 3
    in_step(replica, second)
