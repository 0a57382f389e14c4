"""POST /preview and POST /transaction."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256

from tests.integration.console.conftest import PASSWORD
from tests.integration.web import ask


def preview(web, *lines, db=0, **more):
    return web(f"POST /preview?db={db}", {"commands": [line.split() for line in lines], **more})


def transact(web, expected, *lines, db=0):
    expect = [{"command": line.split(), "reply": reply} for line, reply in expected.items()]
    return web(f"POST /transaction?db={db}", {"expect": expect, "commands": [line.split() for line in lines]})


def test_a_clipped_reply_identifies_the_whole(served):
    cluster, (web, *_) = served
    long = ("a" + "é" * 500).encode()
    ask(cluster, "RPUSH", "l", long, b"\xff")
    (elements,) = preview(web, "LRANGE l 0 -1", clip_bytes=64).ok["replies"]
    assert elements == [
        {"start": "a" + "é" * 31, "length": 1001, "sha256": sha256(long).hexdigest()},
        {"base64": "/w=="},
    ]
    assert transact(web, {"LRANGE l 0 -1": elements}, "LSET l 0 short").ok["applied"]
    ask(cluster, "LSET", "l", 0, long[:-1] + b"!")
    assert not transact(web, {"LRANGE l 0 -1": elements}, "DEL l").ok["applied"]
    assert ask(cluster, "EXISTS", "l") == 1


def test_a_failed_expectation_changes_nothing(served):
    cluster, (web, *_) = served
    ask(cluster, "ZADD", "z", "inf", "m")
    outcome = transact(web, {"ZSCORE z m": {"double": "1"}, "GET z": None, "EXISTS z": 1}, "DEL z").ok
    score, wrong, exists = outcome.pop("actual")
    assert outcome == {"applied": False, "atomic": True, "replies": []}
    assert (score, wrong["error"].split()[0], exists) == ({"double": "inf"}, "WRONGTYPE", 1)
    assert transact(web, {"ZSCORE z m": score}, "DEL z").ok["replies"] == [1]


def test_concurrent_increments_on_all_nodes_lose_nothing(served):
    cluster, webs = served
    ask(cluster, "SET", "n", 0)

    def increment(web):
        seen, done = "0", 0
        while done < 10:
            following = str(int(seen) + 1)
            outcome = transact(web, {"GET n": seen}, f"SET n {following}").ok
            seen = following if outcome["applied"] else outcome["actual"][0]
            done += outcome["applied"]

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(increment, webs * 2))
    assert ask(cluster, "GET", "n") == b"60"


def test_an_eventual_database_checks_the_local_replica(served):
    _, (web, *_) = served
    assert preview(web, "GET k", db=1).ok == {"replies": [None], "eventual": True}
    created = {"applied": True, "atomic": False, "actual": None, "replies": ["OK"]}
    assert transact(web, {"GET k": None}, "SET k a", db=1).ok == created
    assert transact(web, {"GET k": None}, "SET k b", db=1).ok["actual"] == ["a"]
    assert preview(web, "GET k", db=1).ok["replies"] == ["a"]


def test_refusals(served):
    cluster, (web, *_) = served
    for line in ("SET k v", "PING", "XREAD BLOCK 0 STREAMS k $", "WATCH k"):
        assert preview(web, line).refused == (400, "INVALID")
    assert preview(web, "GET").refused == (400, "ERR")
    assert transact(web, {"DEL k": 0}, "SET k v").refused == (400, "INVALID")
    assert transact(web, {}, "SET k v", "EXEC").refused == (400, "INVALID")
    assert transact(web._replace(password=f"reader:{PASSWORD}"), {}, "SET k v").refused == (403, "NOPERM")
    assert ask(cluster, "EXISTS", "k") == 0
