"""The routes under /eventual, and the commands behind them."""

from __future__ import annotations

from base64 import b64encode
from contextlib import ExitStack

import pytest
import redis

from chaos.cluster import wait_until
from tests.integration.console.conftest import PASSWORD
from tests.integration.console.eventual import partition, run, survey, wait_converged


def rows(state):
    return {
        row["name"]["text"]: ([value and value["text"] for value in row["values"]], row["differs"])
        for row in state["comparison"]["rows"]
    }


def restoring(state, key):
    (conflict,) = state["conflicts"]
    digests = {replica["node"]: replica["digest"] for replica in state["comparison"]["replicas"]}
    return {"key": key, "id": conflict["id"], "node": conflict["recorded_by"][0], "digests": digests}


def test_every_type_is_compared_and_restored(served):
    _, (one, _, three) = served
    long = "é" * 1000
    run(one, ["RPUSH", "l", "a", "b"])
    wait_converged(one, "l")
    with partition(served[1]):
        run(one, ["SET", "s", long], ["HSET", "h", "f", "1"], ["ZADD", "z", "1.5", "m"], ["LSET", "l", "1", "x"])
        run(one, ["SADD", "set", "a"], ["SET", "mixed", "text"], ["SADD", "hidden", "a"])
        run(three, ["SET", "s", "new"], ["HSET", "h", "f", "2"], ["ZADD", "z", "inf", "m"], ["LSET", "l", "1", "y"])
        run(three, ["SADD", "set", "b"], ["SADD", "mixed", "a"], ["SET", "hidden", "text"])
        for key, name, ours, theirs in [
            ("s", "", "é" * 128, "new"),
            ("h", "f", "1", "2"),
            ("z", "m", "1.5", "inf"),
            ("l", "1", "x", "y"),
            ("set", "a", "", None),
            ("mixed", "", "text", None),
        ]:
            state = survey(one, key)
            found, differs = rows(state)[name]
            assert (found[0], found[2], differs, state["comparison"]["converged"]) == (ours, theirs, True, False)
    wait_converged(one, "l")
    run(one, ["LPUSH", "l", "first"], ["EXPIRE", "l", "1000"])
    for key, read, expected in [
        ("s", ["GET", "s"], long),
        ("h", ["HGET", "h", "f"], "1"),
        ("z", ["ZSCORE", "z", "m"], {"double": "1.5"}),
        ("l", ["LRANGE", "l", "0", "-1"], ["first", "a", "x"]),
        ("mixed", ["GET", "mixed"], "text"),
    ]:
        state = wait_converged(one, key)
        assert [(found["lost_on"], found["won_on"], found["state"]) for found in state["conflicts"]] == [
            ("n1", "n3", "restorable")
        ]
        assert three("POST /eventual/restore?db=carts", restoring(state, key)).ok == {"node": "n1"}
        assert wait_converged(one, key)["conflicts"][0]["state"] == "current"
        assert run(three, read) == expected
    state = wait_converged(one, "hidden")
    assert state["conflicts"][0]["state"] == "unrestorable"
    assert one("POST /eventual/restore?db=1", restoring(state, "hidden")).refused == (400, "ERR")


def test_restore_refuses_to_overwrite_a_newer_change(served):
    cluster, webs = served
    with partition(webs):
        run(webs[0], ["SET", "guarded", "lost"])
        run(webs[2], ["SET", "guarded", "won"])
    body = restoring(wait_converged(webs[0], "guarded"), "guarded")
    reader = "Basic " + b64encode(f"reader:{PASSWORD}".encode()).decode()
    assert webs[0]("POST /eventual/restore?db=1", body, authorization=reader).refused == (403, "NOPERM")
    with partition(webs):
        run(webs[2], ["SET", "guarded", "newer"])  # n1, which would restore, cannot know of this
        assert webs[0]("POST /eventual/restore?db=1", body).refused == (409, "CONFLICT")
    digest = wait_converged(webs[0], "guarded")["comparison"]["replicas"][0]["digest"]
    for port in cluster.ports:
        with redis.Redis(port=port, db=1, password=PASSWORD) as client:
            with pytest.raises(redis.ResponseError, match="CONFLICT"):
                client.execute_command("CRDT.RESTORE", "guarded", body["id"], body["digests"]["n1"])
            assert client.get("guarded") == b"newer"
    with redis.Redis(port=cluster.ports[0], db=1, password=PASSWORD) as client:
        pipe = client.pipeline(transaction=False).set("guarded", "pipelined")
        _, refusal = pipe.execute_command("CRDT.RESTORE", "guarded", body["id"], digest).execute(raise_on_error=False)
        assert "CONFLICT" in str(refusal)


def test_restore_reports_that_its_write_was_refused(served):
    cluster, webs = served
    with partition(webs):
        run(webs[0], ["SET", "full", "lost"])
        run(webs[2], ["SET", "full", "won"])
    body = restoring(wait_converged(webs[0], "full"), "full")
    with redis.Redis(port=cluster.ports[0], db=1, password=PASSWORD) as client:
        client.config_set("maxmemory", 1)
        try:
            wait_until(lambda: is_full(client), "writes are refused")
            with pytest.raises(redis.OutOfMemoryError):
                client.execute_command("CRDT.RESTORE", "full", body["id"], body["digests"]["n1"])
            assert webs[0]("POST /eventual/restore?db=1", body).refused[1] == "OOM"
        finally:
            client.config_set("maxmemory", 0)
            wait_until(lambda: not is_full(client), "writes are accepted")
        assert client.get("full") == b"won"


def is_full(client):
    (reply,) = client.pipeline(transaction=False).set("probe", "").execute(raise_on_error=False)
    return isinstance(reply, redis.OutOfMemoryError)


def test_previews_are_bounded_and_mark_only_real_differences(served):
    _, webs = served
    run(webs[0], ["SADD", "big", *map(str, range(2000))], ["RPUSH", "long", *map(str, range(200))])
    for _ in range(4):
        run(webs[0], ["RPUSH", "heavy", "x" * 600_000])
    for key in ("big", "long", "heavy"):
        wait_converged(webs[0], key)
    with partition(webs):
        run(webs[2], ["LSET", "long", "150", "changed"], ["SREM", "big", *map(str, range(0, 2000, 2))])
        long, big = survey(webs[0], "long"), survey(webs[0], "big")
    assert (long["comparison"]["converged"], long["comparison"]["complete"]) == (False, False)
    assert [differs for _, differs in rows(long).values()] == [False] * 50
    assert 0 < len(rows(big)) <= 150
    assert all(differs == (int(name) % 2 == 0) for name, (_, differs) in rows(big).items())
    heavy = survey(webs[0], "heavy")["comparison"]
    assert [(replica["size"], bool(replica["preview_error"])) for replica in heavy["replicas"]] == [(4, True)] * 3


def test_dead_member_is_marked(served):
    cluster, webs = served
    run(webs[0], ["SET", "alive", "v"])
    wait_converged(webs[0], "alive")
    cluster.kill(2)
    state = survey(webs[0], "alive")
    assert [bool(replica["error"]) for replica in state["comparison"]["replicas"]] == [False, False, True]
    assert rows(state) == {"": (["v", "v", None], False)}


def test_acl_hides_parts_and_bad_input_is_refused(served):
    _, (web, *_) = served
    run(web, ["ACL", "SETUSER", "tenant", "on", f">{PASSWORD}", "~mine:*", "+@all"])
    tenant = "Basic " + b64encode(f"tenant:{PASSWORD}".encode()).decode()
    assert survey(web, "mine:1", authorization=tenant)["denied"] == ["conflicts"]
    theirs = survey(web, "theirs", authorization=tenant)
    assert (theirs["denied"], theirs["comparison"], theirs["conflicts"]) == (["comparison", "conflicts"], None, [])
    run(web, ["ACL", "DELUSER", "tenant"])
    for query in ("db=0", "db=nope"):
        assert web(f"GET /eventual?{query}").refused == (404, "DISABLED")
    for query in ("db=1&key=%25&base64=true", "db=1&conflicts=key"):
        assert web(f"GET /eventual?{query}").refused == (400, "INVALID")


def test_only_one_of_several_simultaneous_restores_succeeds(served):
    cluster, webs = served
    with partition(webs):
        run(webs[0], ["SET", "raced", "lost"])
        run(webs[2], ["SET", "raced", "won"])
    body = restoring(wait_converged(webs[0], "raced"), "raced")
    with ExitStack() as stack:
        clients = [redis.Connection(port=cluster.ports[0], db=1, password=PASSWORD) for _ in range(4)]
        for client in clients:
            client.connect()
            stack.callback(client.disconnect)
        cluster.pause(0)  # the node then reads all requests before it runs any write
        for client in clients:
            client.send_command("CRDT.RESTORE", "raced", body["id"], body["digests"]["n1"])
        cluster.resume(0)
        replies = []
        for client in clients:
            try:
                replies.append(client.read_response().decode())
            except redis.ResponseError as error:
                replies.append(str(error).split()[0])
    assert sorted(replies) == ["CONFLICT"] * 3 + ["OK"]
