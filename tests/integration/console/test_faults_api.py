"""The history, the cuts and the built-in load, without a browser."""

from __future__ import annotations

import base64
import json
from contextlib import ExitStack, contextmanager

import pytest

from chaos.cluster import wait_until
from raftkv.server.http_api.routes.load import LOADS_MAX, TTL_S
from tests.integration.web import ask, serving


@contextmanager
def events(web, line, body=None):
    with web.connect() as connection:
        connection.request(*line.split(), body and json.dumps(body), {"Authorization": f"Bearer {web.password}"})
        with connection.getresponse() as response:
            assert response.status == 200, response.read()
            yield (json.loads(text[6:]) for text in response if text.startswith(b"data: "))


def cuts(web):
    return {(cut["node"], cut["peer"]): cut["remaining_ms"] for cut in web("GET /faults").ok["cuts"]}


def login(user):
    return {"authorization": "Basic " + base64.b64encode(f"{user}:open-sesame".encode()).decode()}


def test_cuts_are_independent_and_heal_from_either_end(served):
    cluster, (web, *_) = served
    assert web("POST /faults", {"node": "n2", "duration_ms": 60_000}).ok
    assert web("POST /faults", {"node": "n1", "peer": "n3", "duration_ms": 50}).ok
    assert web("POST /faults", {"node": "n1", "peer": "n2"}).ok
    wait_until(lambda: ("n1", "n3") not in cuts(web), "the end of the short cut")
    found = cuts(web)
    assert found.pop(("n1", "n2")) is None
    assert found.keys() == {("n2", "n1"), ("n2", "n3")}
    assert all(0 < ms <= 60_001 for ms in found.values())
    assert web("DELETE /faults?node=n1&peer=n2").ok == {"errors": {}}
    assert cuts(web).keys() == {("n2", "n3")}
    assert web("DELETE /faults?node=n3").ok
    assert cuts(web) == {}

    ask(cluster, "FAULT", "ADD", "*")
    ask(cluster, "FAULT", "CUT", "n3")
    assert cuts(web) == {("n1", "n3"): None}
    assert web("DELETE /faults").ok
    assert cuts(web) == {}


def test_refusals(served, tmp_path):
    _, (web, *_) = served
    assert web("POST /faults", {"node": "n9"}).refused == (404, "NONODE")
    assert web("POST /faults", {"node": "n1", "peer": "n1"}).refused == (400, "INVALID")
    assert web("DELETE /faults?peer=n1").refused == (400, "INVALID")
    assert web("POST /faults/load", {"rate": 10**6}).refused == (400, "INVALID")
    assert web("POST /faults/load?db=99", {}).refused == (400, "INVALID")
    requests = [
        ("GET /faults", None),
        ("POST /faults", {"node": "n2"}),
        ("DELETE /faults", None),
        ("POST /faults/load", {}),
    ]
    for line, body in requests:
        assert web(line, body, **login("reader")).refused == (403, "NOPERM")
    with serving(tmp_path, 1) as (_, (without_faults,)):
        for line, body in requests:
            assert without_faults(line, body).refused == (404, "DISABLED")
    assert cuts(web) == {}


def test_history_counts_each_command_once_on_its_own_node(served):
    cluster, webs = served
    leader = cluster.leader()
    web, other = webs[leader - 1], webs[leader]
    with events(web, "GET /history/events") as stream:
        # Earlier tests may have run commands in the current second.
        begin = max(member["until_ms"] for member in next(stream)["members"])
        while min(member["until_ms"] for member in next(stream)["members"]) <= begin + 1000:
            pass
        assert other("POST /commands", {"commands": [["SET", "a", "1"]] * 7 + [["GET", "a"]] * 4 + [["LPOP", "a"]]}).ok
        samples = []
        while sum(sum(sample["latency"]) for sample in samples) < 12:
            members = next(stream)["members"]
            samples += members.pop(leader)["samples"]
            assert [member["samples"] for member in members] == [[], []]
    assert [sum(sample[name] for sample in samples) for name in ("writes", "reads", "errors")] == [7, 4, 1]
    later = web(f"GET /history?from_ms={samples[0]['time_ms']}", **login("reader")).ok
    assert later["members"][leader]["samples"] == samples


@pytest.mark.soak
def test_load_keeps_its_rate_and_ends_on_time(served):
    _, (web, *_) = served
    with events(web, "POST /faults/load", {"rate": 120, "seconds": 3}) as stream:
        *_, last = stream
    assert last["remaining_s"] == 0
    assert all(0 < client["succeeded"] <= 40 * 3.5 and client["failed"] == 0 for client in last["clients"])


def test_loads_are_limited_and_end_with_their_response(served):
    cluster, (web, *_) = served
    with ExitStack() as stack:
        for _ in range(LOADS_MAX):
            prefix = next(stack.enter_context(events(web, "POST /faults/load", {"rate": 10})))["prefix"]
        assert web("POST /faults/load", {}).refused == (503, "TRYAGAIN")
        wait_until(lambda: 0 < ask(cluster, "TTL", f"{prefix}0") <= TTL_S, "a key with a TTL")
    for place in range(3):
        wait_until(lambda at=place: b"name=http" not in ask(cluster, "CLIENT", "LIST", at=at), "the end of the loads")
