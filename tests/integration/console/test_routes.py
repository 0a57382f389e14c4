"""The console's files, and the routes that it is built on, without a browser."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.integration.web import ask, setting


def run(web, *lines, query="", **more):
    return web(f"POST /commands?{query}", {"commands": [line.split() for line in lines], **more})


def test_files(served):
    cluster, (web, *_) = served
    page = web("GET /console", authorization=None, sec_fetch_site="cross-site", sec_fetch_dest="document")
    assert (page.status, page.headers["Content-Type"]) == (200, "text/html; charset=utf-8")
    assert "require-trusted-types-for 'script'" in page.headers["Content-Security-Policy"]
    assert web("GET /console", if_none_match=page.headers["ETag"]).status == 304
    assert web("GET /console/").headers["Location"] == "../console"
    assert web("GET /console/../files.py").refused == (404, "NOROUTE")
    for line, destination in (("GET /console", "iframe"), ("GET /whoami", "document")):
        assert web(line, sec_fetch_site="cross-site", sec_fetch_dest=destination).refused == (403, "ORIGIN")
    with setting(cluster, "console", "no"):
        assert web("GET /console").refused == (404, "DISABLED")
        assert web("POST /counters/n", origin=web.url).refused == (403, "ORIGIN")


def test_same_origin_requests(served):
    cluster, (web, *_) = served
    proxied = {"host": "kv.example", "origin": "https://kv.example"}
    assert web("POST /counters/n", origin=web.url, sec_fetch_site="same-origin").ok
    assert web("POST /counters/n", origin=web.url, sec_fetch_site="cross-site").refused == (403, "ORIGIN")
    assert web("POST /counters/n", origin="http://127.0.0.1:1").refused == (403, "ORIGIN")
    assert web("POST /counters/n", **proxied).refused == (421, "HOST")
    with setting(cluster, "api-hosts", "*"):
        assert web("POST /counters/n", **proxied).refused == (403, "ORIGIN")
    with setting(cluster, "api-hosts", "*,kv.example"):
        assert web("POST /counters/n", **proxied).ok == {"value": 2}
    challenge = web("GET /whoami", authorization=None, x_requested_with="fetch").headers["WWW-Authenticate"]
    assert challenge.startswith("Bearer")


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_commands(served, node):
    cluster, (web, *_) = served
    query, binary = f"node={node}", {"base64": "/wA="}
    commands = [["HSET", "h", binary, "é"], ["HGETALL", "h"], ["GET", "h"], ["ZINCRBY", "z", "inf", "m"], ["GET", "x"]]
    added, mapped, error, *rest = web(f"POST /commands?{query}", {"commands": commands}).ok["replies"]
    assert (added, mapped, rest) == (1, {"map": [[binary, "é"]]}, [{"double": "inf"}, None])
    assert error["error"].startswith("WRONGTYPE")
    assert run(web, "RAFT.STATUS node", query=query).ok["replies"] == [{"map": [["node", node]]}]
    assert run(web, "INCR n", "PING", query=query, atomic=True).ok["replies"] == [1, {"status": "PONG"}]
    assert run(web, "INCR n", "NOSUCH", query=query, atomic=True).refused == (400, "ERR")
    for refused in ("subscribe c", "CLIENT REPLY OFF", "MULTI", "BLPOP l 0", "BLPOP l 21", "WAIT 9 0"):
        assert run(web, "INCR n", refused, query=query).refused == (400, "INVALID")
    assert web("POST /commands", {"commands": [["INCR", "n"]]}, idempotency_key="a").refused == (400, "INVALID")
    assert ask(cluster, "GET", "n") == b"1"
    assert run(web, "BLPOP l 0.01", query=query).ok["replies"] == [None]
    with ThreadPoolExecutor() as pool:
        popped = pool.submit(run, web, "BLPOP l 20", query=query)
        cluster.wait_until(lambda: b"cmd=blpop" in ask(cluster, "CLIENT", "LIST", at=int(node[1]) - 1), "it blocks")
        ask(cluster, "RPUSH", "l", "v")
    assert popped.result().ok["replies"] == [["l", "v"]]
    ask(cluster, "SETRANGE", "large", "1000000", "x")
    assert run(web, *["GET large"] * 9, query=query).refused == (413, "TOOLARGE")


def test_the_users_rules_apply_on_every_node(served):
    _, (web, *_) = served
    reader = web._replace(password=f"reader:{web.password}")
    me = reader("GET /whoami").ok
    assert (me["user"], me["node"], me["members"], me["faults"]) == ("reader", "n1", ["n1", "n2", "n3"], True)
    assert me["databases"][1] == {"number": 1, "name": "carts", "mode": "eventual"}
    assert {"GET", "SET", "FAULT CUT", "RAFT.STATUS"} & set(me["commands"]) == {"GET", "RAFT.STATUS"}
    for node in me["members"]:
        name, denied = run(reader, "ACL WHOAMI", "SET k v", query=f"node={node}").ok["replies"]
        assert (name, denied["error"].split()[0]) == ("reader", "NOPERM")


def test_members_that_are_unknown_cut_off_or_down(served):
    cluster, webs = served
    place = cluster.follower()
    web, query = webs[place - 1], f"node=n{place + 1}"
    assert run(web, "PING", query="node=n9").refused == (404, "NONODE")
    assert run(web, "FAULT CUT *", query=query).ok
    assert run(web, "SET k v", "GET k", query=f"{query}&db=carts").ok["replies"] == [{"status": "OK"}, "v"]
    assert run(web, "GET k", query=f"{query}&consistency=local").ok["replies"] == [None]
    assert run(web, "FAULT HEAL", query=query).ok["replies"] == [{"status": "OK"}]
    cluster.kill(place)
    assert run(web, "PING", query=query).refused == (503, "UNREACHABLE")


@pytest.mark.parametrize("name", ["hotkeys", "slowlog"])
def test_a_list_outlives_the_member_that_it_shows(served, name):
    cluster, (web, *_) = served
    cluster.kill(2)
    status, event = web.first_line(f"GET /diagnostics/{name}?node=n3")
    assert (status, list(json.loads(event).get("missing", ()))) == (200, ["n3"])
