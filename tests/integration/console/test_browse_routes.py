"""POST /keys/search and POST /keys/events, without a browser."""

from __future__ import annotations

import base64
import json
import urllib.request
from contextlib import contextmanager

import pytest

from tests.integration.console.conftest import PASSWORD
from tests.integration.web import ask


def search_all(web, query="", **body):
    keys, cursor = [], None
    while True:
        page = web(f"POST /keys/search?{query}", body | {"cursor": cursor}).ok
        assert len(page["keys"]) <= body.get("count", 50)
        keys += page["keys"]
        if (cursor := page["cursor"]) is None:
            assert page["progress"] == 1
            return keys


@contextmanager
def following(web, db=0, **body):
    """Yield a function that returns the next event that satisfies a condition."""
    login = base64.b64encode(f"default:{PASSWORD}".encode()).decode()
    headers = {"Authorization": f"Basic {login}"}
    request = urllib.request.Request(f"{web.url}/keys/events?db={db}", json.dumps(body).encode(), headers)
    with urllib.request.urlopen(request, timeout=20) as response:

        def wait(condition=bool):
            for _ in range(120):
                line = response.readline()
                if line.startswith(b"data: ") and condition(event := json.loads(line[6:])):
                    return event
            pytest.fail("the event did not come")

        yield wait


def test_pages_hold_each_key_once_even_within_one_slot(served):
    cluster, (web, *_) = served
    names = [*(f"{{tag}}:{n}" for n in range(45)), *(f"plain:{n}" for n in range(70))]
    ask(cluster, "MSET", *(word for name in names for word in (name, "v")))
    for count in (1, 7, 200):
        assert sorted(info["key"] for info in search_all(web, count=count)) == sorted(names)
    assert len(search_all(web, match="plain:1*", count=3)) == 11


def test_keys_are_described(served):
    cluster, (web, *_) = served
    ask(cluster, "HSET", b"\xff\x00", "f", "v")
    ask(cluster, "SET", "x" * 5000, "v", "EX", "100")
    (binary,) = search_all(web, match={"base64": "/yo="})
    assert binary.pop("memory") > 0
    assert binary == {"key": {"base64": "/wA="}, "truncated": False, "type": "hash", "ttl_ms": None, "writable": True}
    (long,) = search_all(web, type="string")
    assert (len(long["key"]), long["truncated"]) == (4096, True)
    assert 0 < long["ttl_ms"] <= 100_000
    assert web("POST /keys/search", {"count": 201}).refused == (400, "INVALID")
    assert web("POST /keys/events?db=nowhere", {}).refused == (400, "INVALID")


def test_restricted_users_see_only_their_keys(served):
    cluster, (web, *_) = served
    ask(cluster, "MSET", "mine:1", "v", "shared:1", "v", "secret", "v")
    ask(cluster, "ACL", "SETUSER", "tenant", "reset", "on", ">pw", "~mine:*", "%R~shared:*", "+@all")
    ask(cluster, "ACL", "LOG", "RESET")
    tenant = {"authorization": "Bearer tenant:pw"}
    page = web("POST /keys/search", {}, **tenant).ok
    assert {info["key"]: info["writable"] for info in page["keys"]} == {"mine:1": True, "shared:1": False}
    assert ask(cluster, "ACL", "LOG") == []
    for body in ({"key": "secret"}, {"keys": ["mine:1", "secret"]}):
        assert web("POST /keys/events", body, **tenant).refused == (403, "NOPERM")
    ask(cluster, "ACL", "SETUSER", "tenant", "-scan")
    assert web("POST /keys/search", {}, **tenant).refused == (403, "NOPERM")


@pytest.mark.parametrize("db", [0, 1])
def test_a_change_on_another_node_is_reported(served, db):
    _, (web, other, _) = served
    assert web(f"POST /kv/k?db={db}", {"value": "aa"}).ok
    with following(web, db, key="k", keys=["listed"]) as wait:
        first = wait()
        assert (first["key"]["type"], first["keys"][0]["type"], first["counts"][db]) == ("string", "none", 1)
        assert None not in first["counts"]
        assert other(f"POST /kv/k?db={db}", {"value": "bb"}).ok
        wait(lambda event: event.get("changed"))


def watchers(cluster):
    return ask(cluster, "CLIENT", "LIST").count(b"cmd=raft.watch")


def test_a_key_is_watched_only_while_the_log_is_quiet(served, wait_until):
    cluster, (web, *_) = served
    ask(cluster, "SET", "k", "a" * 100_000)  # too large to be hashed
    with following(web, key="k") as wait, cluster.connect(0) as writer:
        wait()
        wait_until(lambda: watchers(cluster) == 1, "a watch")
        writer.request("SETRANGE", "k", "5", "b")
        wait(lambda event: event.get("changed"))
        wait_until(lambda: watchers(cluster) == 1, "a watch")

        def is_unwatched_under_load():
            for _ in range(50):
                writer.request("INCR", "other")
            return watchers(cluster) == 0

        wait_until(is_unwatched_under_load, "no watch")
        wait_until(lambda: watchers(cluster) == 1, "a watch")
    wait_until(lambda: b"name=http" not in ask(cluster, "CLIENT", "LIST"), "closed connections")
