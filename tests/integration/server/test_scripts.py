"""Scripts on a real cluster: replication of loaded scripts, failover, long scripts, and compatibility with redis-py."""

from __future__ import annotations

import pytest
import redis

from chaos.cluster import Cluster

TAKE = "local n = redis.call('INCR', KEYS[1]) redis.call('RPUSH', KEYS[2], n) return n"
LIBRARY = "#!lua name=lib\nredis.register_function('take', function(keys) return redis.call('INCR', keys[1]) end)"


def clients(cluster: Cluster) -> list[redis.Redis]:
    return [redis.Redis(port=port, decode_responses=True, socket_timeout=60) for port in cluster.ports]


def test_script_loaded_on_one_node_runs_on_all_nodes(cluster: Cluster) -> None:
    one, two, three = clients(cluster)
    digest = one.script_load(TAKE)
    assert [node.evalsha(digest, 2, "n", "row") for node in (one, two, three)] == [1, 2, 3]
    assert two.function_load(LIBRARY) == "lib"
    assert [node.fcall("take", 1, "n") for node in (one, two, three)] == [4, 5, 6]
    assert three.execute_command("EVAL_RO", "return redis.call('LRANGE', KEYS[1], 0, -1)", 1, "row") == ["1", "2", "3"]
    script = two.register_script("return {redis.call('GET', KEYS[1]), ARGV[1]}")
    assert script(keys=["n"], args=["x"]) == ["6", "x"]
    with one.pipeline(transaction=True) as pipe:
        pipe.eval(TAKE, 2, "n", "row")
        pipe.get("n")
        pipe.evalsha(digest, 2, "n", "row")
        assert pipe.execute() == [7, "7", 8]
    with two.lock("lock", timeout=20) as lock:
        assert lock.reacquire()
        assert lock.extend(5)
    assert not three.exists("lock")
    with pytest.raises(redis.exceptions.NoScriptError):
        one.evalsha("0" * 40, 0)
    cluster.wait_converged()


def test_scripts_survive_a_failover_and_a_restart(cluster: Cluster) -> None:
    nodes = clients(cluster)
    leader = cluster.leader()
    digest = nodes[leader].script_load(TAKE)
    nodes[leader].function_load(LIBRARY)
    assert nodes[leader].evalsha(digest, 2, "n", "row") == 1
    cluster.kill(leader)
    other = cluster.leader()
    assert nodes[other].evalsha(digest, 2, "n", "row") == 2
    nodes[other].execute_command("RAFT.SNAPSHOT")
    cluster.start(leader)
    cluster.wait_ready()
    assert nodes[leader].evalsha(digest, 2, "n", "row") == 3
    assert nodes[leader].fcall("take", 1, "n") == 4
    cluster.wait_converged()


def test_long_script_does_not_trigger_an_election(cluster: Cluster) -> None:
    nodes = clients(cluster)
    leader = cluster.leader()
    term = cluster.status(leader, "term")
    assert (
        nodes[leader].eval("local n = 0 for i = 1, 60000000 do n = n + i end return redis.call('SET', 'done', 1)", 0)
        == "OK"
    )
    assert nodes[cluster.follower()].get("done") == "1"
    assert cluster.status(leader, "term") == term
    cluster.wait_converged(within_s=120)


def test_monitor_shows_a_script_and_then_its_commands(shared_cluster: Cluster) -> None:
    port = shared_cluster.ports[shared_cluster.leader()]
    script, read = "return redis.call('INCR', 'shown')", "return redis.call('GET', 'shown')"
    with redis.Redis(port=port, socket_timeout=60) as client, client.monitor() as monitor:
        client.eval(script, 0)
        client.eval_ro(read, 0)
        client.pipeline(transaction=True).eval(script, 0).execute()
        client.echo("end")
        lines = []
        while (line := monitor.next_command())["command"] != "ECHO end":
            if "shown" in line["command"]:
                lines.append((line["client_type"], line["command"]))
    written = [("tcp", f"EVAL {script} 0"), ("lua", "INCR shown")]
    assert lines == [*written, ("tcp", f"EVAL_RO {read} 0"), ("lua", "GET shown"), *written]
