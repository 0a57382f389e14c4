"""Real clients go on while a cluster gets a shard, becomes unsharded again, and gets another."""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

from chaos.cluster import wait_until
from raftkv.client import RaftKV
from tests.forks import FORKS
from tests.integration.backups.helpers import restored, wait_archived, wait_backed_up
from tests.integration.conftest import wait_for_version
from tests.unit.hooks.hook_node import library

DERIVED = "redis.call('INCR', ARGV[1] .. ':b') return redis.call('INCR', KEYS[1])"


def cli(cluster, *words, code=0):
    done = FORKS.run(*map(str, words), "--address", cluster[0].addresses[0])
    assert done.returncode == code, done.stdout + done.stderr
    return done.stderr if code else done.stdout


def in_transaction(connection, *argv):
    connection.request("MULTI")
    connection.call(*argv)
    return connection.call("EXEC")


@contextmanager
def counting(*steps):
    """Repeat each step in a thread, and check that it returns 1, 2, 3 and so on, before and after the block."""
    stop, counts = threading.Event(), [0] * len(steps)

    def repeat(at):
        while not stop.wait(0.01):
            assert steps[at]() == counts[at] + 1
            counts[at] += 1

    def await_progress():
        before = [*counts]
        wait_until(lambda: all(runs[at].done() or counts[at] > count for at, count in enumerate(before)), "progress")

    with ThreadPoolExecutor(len(steps)) as pool:
        runs = [pool.submit(repeat, at) for at in range(len(steps))]
        try:
            await_progress()
            yield
            await_progress()
        finally:
            stop.set()
        for run in runs:
            run.result()


def test_open_connections_go_on_and_regain_everything(make_sharded, tmp_path):
    cluster = make_sharded(2, spares=1, proxy=True, fsync="no", session_ttl_s=2)
    wait_for_version(cluster[0])
    key, queue = cluster.key_in(1), cluster.key_in(1, "queue")
    with ExitStack() as stack:
        plain, scripts, blocked, stuck, cache, watcher, channel, watching, other = (
            stack.enter_context(cluster.connect_proxy()) for _ in range(9)
        )
        port, client = stack.enter_context(cluster.connect()), stack.enter_context(RaftKV(cluster[0].addresses))
        for connection in (cache, watcher):
            connection.handshake(resp3=True)
        position = watcher.request("RAFT.WATCH", "KEY", "watched")
        cache.request("CLIENT", "TRACKING", "ON")
        channel.request("SSUBSCRIBE", key)
        watching.request("WATCH", key)
        changes = stack.enter_context(client.changes("watched"))
        sharded_index = port.request("RAFT.STATUS", "commit_index")[1]
        stuck_id = stuck.request("CLIENT", "ID")
        blocked.send(b"BLPOP other %b 0\r\n" % queue.encode())
        stuck.send(b"BLPOP never 0\r\n")
        with (lock := client.lock("lock")):
            token = lock.fencing_token
        with counting(
            lambda: plain.request("INCR", key),
            lambda: scripts.request("EVAL", DERIVED, 1, "proxy:a", "proxy"),
            lambda: client.eval(DERIVED, 1, "client:a", "client"),
        ):
            cli(cluster, "shards", "remove", 1)
            wait_until(lambda: not cluster.status()["enabled"], "the cluster is unsharded", 60)
        for name in ("proxy", "client"):
            assert len({*port.request("MGET", f"{name}:a", f"{name}:b")}) == 1
        assert "not sharded" in cli(cluster, "shards", "status")

        for connection in (port, scripts, other):
            assert in_transaction(connection, "KEYS", "proxy:a") == [[b"proxy:a"]]
        assert watching.request("KEYS", "proxy:a") == [b"proxy:a"]
        assert in_transaction(watching, "GET", key) is None
        assert in_transaction(watching, "KEYS", "proxy:a") == [[b"proxy:a"]]
        assert other.request("CLIENT", "UNBLOCK", stuck_id) == 1
        port.request("RPUSH", queue, "job")
        assert blocked.read() == [queue.encode(), b"job"]
        port.request("SPUBLISH", key, "news")
        assert channel.read()[-1] == b"news"
        cache.send(b"GET cached\r\n")
        wait_until(lambda: cache.read() is None, "the reply after the flushes")
        port.request("MSET", "cached", 1, "watched", 1)
        assert cache.read() == [b"invalidate", [b"cached"]]
        other.handshake(resp3=True)
        other.request("RAFT.WATCH", "KEY", "watched", "AFTER", position)
        for connection in (watcher, other):
            wait_until(lambda connection=connection: connection.read()[2], "the change")
        assert next(changes).value == b"1"
        index = port.request("RAFT.STATUS", "commit_index")[1]
        port.request("SET", "watched", 2)
        cli(cluster, "rollback", "--to-index", index, "--prefix", "watched", "--apply")
        assert port.request("GET", "watched") == b"1"
        assert "was sharded" in cli(cluster, "rollback", "--to-index", sharded_index, "--prefix", "key", code=1)
        with RaftKV(cluster[0].addresses) as fresh, (lock := fresh.lock("lock")):
            assert lock.fencing_token == token + 1
        port.request("BRANCH.CREATE", "trial")
        port.request("BRANCH.DROP", "trial")
        port.request("SENTINEL", "MASTERS")
        port.request("FUNCTION", "LOAD", "#!lua name=lib\nredis.register_function('f', function() return 7 end)")
        cli(cluster, "backup", "-o", tmp_path / "backup")
        assert (tmp_path / "backup").is_file()
        with cluster.connect(1) as retired:
            assert retired.call("GET", key).startswith("MOVED")

        counted = int(port.request("GET", key))
        with counting(lambda: plain.request("INCR", key) - counted):
            assert cluster.add(2)["shard"] == 2
        assert plain.request("FCALL", "f", 1, cluster.key_in(2)) == 7
        assert client.get(key) is not None


def test_blocked_clients_wait_through_the_next_add(make_sharded):
    cluster = make_sharded(2, spares=1, proxy=True, fsync="no", session_ttl_s=2)
    wait_for_version(cluster[0])
    cli(cluster, "shards", "remove", 1)
    wait_until(lambda: not cluster.status()["enabled"], "the cluster is unsharded", 60)
    cli(cluster, "shards", "place", "--prefix", "stays:", 0)
    with cluster.connect_proxy() as blocked, cluster.connect_proxy() as proxy, RaftKV(cluster[0].addresses) as client:
        proxy.request(*library("audit", note="redis.call('RPUSH', 'log', args[1])"))
        proxy.request("HOOK.ADD", "audit", "stays:hooked", "AFTER", "note")
        with ThreadPoolExecutor(1) as pool:
            blocked.send(b"BLPOP stays:hooked 30\r\n")
            moved = pool.submit(client.blmove, "stays:source", "target", 30)
            wait_until(lambda: b"blocked_clients:2" in proxy.request("INFO", "clients"), "both wait")
            cluster.add(2, "FORCE")
            for key in ("stays:hooked", "stays:source"):
                proxy.request("RPUSH", key, "job")
            assert (blocked.read(), moved.result()) == ([b"stays:hooked", b"job"], b"job")
        assert proxy.request("LRANGE", "log", 0, -1) == [b"RPUSH", b"BLPOP"]


def test_it_restarts_with_shard_only_and_is_restored_alone(make_sharded, tmp_path):
    prefix = tmp_path / "backups"
    settings = {"archive_dir": prefix, "backup_to": prefix, "archive_file_s": 1, "backup_interval_s": 2, "fsync": "no"}
    cluster = make_sharded(2, backup_keep=100, **settings)
    wait_for_version(cluster[0])
    wait_backed_up(*cluster.shards, after=time.time())
    assert "unsharded again" in cli(cluster, "shards", "remove", 1)
    cluster[1].kill(0)
    cluster[0].stop(0)
    cluster[0].extra_env[0] = cluster[0].extra_env.get(0, {}) | {"RAFTKV_SHARD_ONLY": "yes", "RAFTKV_EVENTUAL": "1"}
    cluster[0].start(0)
    with cluster.connect() as port:
        wait_backed_up(cluster[0], after=time.time())
        port.request("MSET", "a", 1, "b", 2)
        wait_archived(cluster[0])
        assert restored(prefix, tmp_path / "new") == {"a": b"1", "b": b"2"}
        port.request("SELECT", 1)
        wait_until(lambda: port.call("CINCR", "counter") == 1, "the database is eventual")


def test_the_first_add_reports_the_prefixes_that_would_span_shards(make_sharded):
    cluster = make_sharded(1, nodes=2, spares=1, fsync="no")
    wait_for_version(cluster[0])
    with cluster[0].connect(cluster[0].follower()) as follower, cluster.connect() as leader:
        follower.request("MGET", "cache:1", "cache:2")
        follower.request("MSET", "{together}a", 1, "{together}b", 2)
        follower.send(b"MULTI\r\nSADD queues q\r\nLPUSH queue:q job\r\nEXEC\r\n")
        assert [follower.read() for _ in range(4)][-1] == [1, 1]
        follower.request("EVAL", DERIVED, 1, "rq:a", "rq")
        words = "shards", "add", cluster[1].addresses[0]
        (plan,) = json.loads(cli(cluster, *words, "--dry-run", "--json"))["plans"]
        assert {(*span["prefixes"], *span["kinds"]) for span in plan["spanning"]} == {
            ("cache:", "command"),
            ("queue:", "queues", "transaction"),
            ("rq:", "script with undeclared keys"),
        }
        assert (plan["warnings"], plan["nodes_missing"]) == ([], [])
        leader.request("ACL", "SETUSER", "ops", "on", ">secret", "+@all", "~ops:*")
        cli(cluster, "shards", "place", "--prefix", "cache:", "0")
        report = cli(cluster, *words, "--dry-run")
        assert ("'rq:'" in report, "'cache:'" in report) == (True, False)
        leader.request("AUTH", "ops", "secret")
        member = cluster[1].members[0]
        target = cluster[1].status(cluster[1].running[0])["cluster"], member.node_id, f"127.0.0.1:{member.peer_port}"
        assert "spanning" not in json.loads(leader.request("RAFT.SHARDS", "ADD", *target, "DRYRUN"))
