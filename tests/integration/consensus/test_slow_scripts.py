"""SCRIPT KILL and the time limit stop an endless script on real nodes, also after it has written."""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from chaos.cluster import wait_until
from chaos.patches import Patch
from persistence.apply_progress import FILE_NAME, ApplyProgress
from raftkv.client import RaftKV
from tests.injected.limits import leave_scripts_to_the_watchdog

ENDLESS = "redis.call('SET', 'written', 1) redis.log(redis.LOG_WARNING, 'looping') while true do end"
COLLIDING = ENDLESS.replace("while true do", "local t = {} for key = 2^52, 2^53, 2^32 - 1 do t[key] = true")
"""Its keys have one hash, so it takes minutes to use up the steps of a hook."""
ABORTED = "the script was aborted by SCRIPT KILL"


@pytest.fixture
def watched(make_cluster):
    def make(nodes=3, first_attempt_s=5.0, **settings):
        cluster = make_cluster(nodes, start=False, **{"request_timeout_ms": 80_000} | settings)
        patch = Patch.of(leave_scripts_to_the_watchdog, first_attempt_s=first_attempt_s)
        cluster.patches = dict.fromkeys(range(nodes), patch)
        cluster.start_all()
        cluster.wait_ready()
        return cluster

    return make


def client(cluster, place, **options):
    return redis.Redis(port=cluster.ports[place], socket_timeout=90, retry=Retry(NoBackoff(), 0), protocol=2, **options)


def wait_for_loop(cluster, place, line="looping"):
    wait_until(lambda: line in cluster.members[place].log.read_text(), "the script to start")


def wait_for_mark(cluster, place):
    """Wait until a member has recorded that the script is unfinished. An earlier power cut needs an operator."""
    path = cluster.members[place].data / FILE_NAME
    wait_until(lambda: ApplyProgress(bytearray(path.read_bytes())).promise.entry, "the script to be marked")


def test_script_kill_on_a_follower_aborts_only_the_script_of_a_pipeline(watched):
    cluster = watched(first_attempt_s=0.0)
    leader = cluster.leader()
    follower = (leader + 1) % 3
    db = client(cluster, leader)
    with pytest.raises(redis.ResponseError, match="NOTBUSY"):
        db.script_kill()
    db.execute_command("ACL", "SETUSER", "reader", "on", ">secret", "+get")
    with ThreadPoolExecutor() as pool:
        pipeline = db.pipeline(transaction=False).incr("n").eval(ENDLESS, 0).incr("n")
        replies = pool.submit(pipeline.execute, raise_on_error=False)
        wait_for_loop(cluster, follower)
        refused = pool.submit(client(cluster, follower, username="reader", password="secret").script_kill)
        assert isinstance(refused.exception(), redis.exceptions.NoPermissionError)
        assert client(cluster, follower).script_kill()
        first, error, last = replies.result()
    assert (first, last) == (1, 2)
    assert ABORTED in str(error)
    assert db.get("written") is None
    assert "where=apply" not in cluster.members[leader].log.read_text()

    digest = cluster.wait_converged()
    cluster.kill(0, 1, 2)
    cluster.start_all()
    cluster.wait_ready()
    assert cluster.wait_converged() == digest


def test_a_kill_waits_on_a_follower_that_has_not_begun_the_script(watched):
    cluster = watched(first_attempt_s=1.0, election_timeout_ms=2000)
    leader = cluster.leader()
    late = (leader + 1) % 3
    db, killer = client(cluster, leader), client(cluster, late)
    killer.config_set("request-timeout-ms", 200)  # its read barriers time out during the script
    with ThreadPoolExecutor() as pool:
        cluster.pause(late)  # the leader cannot tell it of the commit, because it reads no acknowledgement
        pool.submit(db.eval, ENDLESS, 0)
        wait_for_loop(cluster, leader)
        cluster.resume(late)
        assert killer.script_kill()
        wait_for_loop(cluster, leader, "was aborted")
    assert db.get("written") is None


def test_the_time_limit_aborts_a_transaction_although_the_leader_is_killed(watched):
    cluster = watched(script_time_limit_s=1)
    leader = cluster.leader()
    follower = (leader + 1) % 3
    db = client(cluster, follower)
    db.set("n", 1)
    with ThreadPoolExecutor() as pool:
        reply = pool.submit(db.pipeline().incr("n").eval(ENDLESS, 0).execute)
        wait_for_loop(cluster, leader)
        wait_for_loop(cluster, follower)
        wait_for_mark(cluster, leader)
        cluster.kill(leader)
        cluster.start(leader)
        assert isinstance(reply.exception(), redis.ResponseError)
    cluster.wait_ready()
    cluster.wait_converged()
    assert db.mget("n", "written") == [b"1", None]
    assert db.execute_command("RAFT.QUARANTINE", "LIST")


def test_the_time_limit_stops_a_read_only_script_and_one_in_an_eventual_database(watched):
    cluster = watched(1, eventual="1")
    db, eventual = client(cluster, 0), client(cluster, 0, db=1)
    db.config_set("script-time-limit-s", 1)
    with pytest.raises(redis.ResponseError, match="at the time limit"):
        db.eval_ro("while true do end", 0)
    with pytest.raises(redis.ResponseError, match="at the time limit, and has written nothing"):
        eventual.eval(ENDLESS, 0)
    assert eventual.get("written") is None
    assert "interrupted" not in cluster.members[0].log.read_text()


def test_with_a_voter_down_the_errors_name_it_and_the_remedy(watched):
    cluster = watched(first_attempt_s=0.0, request_timeout_ms=1500)
    leader = cluster.leader()
    follower, away = (leader + 1) % 3, (leader + 2) % 3
    db, other = client(cluster, leader), client(cluster, follower)
    other.set("n", 1)
    cluster.kill(away)
    advice = rf"waits for {cluster.members[away].node_id}\b.*RAFT.ABORT (\d+)"
    with ThreadPoolExecutor() as pool:
        reply = pool.submit(client(cluster, leader).eval, ENDLESS, 0)
        wait_for_loop(cluster, follower)
        for request in (other.script_kill, db.function_kill, reply.result, lambda: other.incr("n"), db.dbsize):
            with pytest.raises(redis.ResponseError, match=advice) as caught:
                request()
    db.execute_command("RAFT.ABORT", re.search(advice, str(caught.value))[1])
    assert db.get("written") is None


def test_the_python_client_sends_a_kill_once(watched):
    cluster = watched(1, first_attempt_s=3.0)
    db = client(cluster, 0)
    with RaftKV(cluster.addresses, attempt_timeout_s=1.0, deadline_s=60) as own, ThreadPoolExecutor() as pool:
        own.get("key")
        reply = pool.submit(db.eval, ENDLESS, 0)
        wait_for_loop(cluster, 0)
        assert own.script_kill()
        assert ABORTED in str(reply.exception())
    assert db.info("commandstats")["cmdstat_script|kill"]["calls"] == 1


def test_the_python_client_kills_a_hook(watched):
    cluster = watched(1, first_attempt_s=0.0)
    db = client(cluster, 0)
    db.function_load(f"#!lua name=lib\nredis.register_function('endless', function() {COLLIDING} end)")
    db.execute_command("HOOK.ADD", "slow", "key", "AFTER", "endless")
    with RaftKV(cluster.addresses) as own, ThreadPoolExecutor() as pool:
        reply = pool.submit(db.set, "key", 1)
        wait_for_loop(cluster, 0)
        assert own.script_kill()
        assert str(reply.exception()).startswith("the command or one of its hooks was aborted")
    assert db.mget("key", "written") == [None, None]
