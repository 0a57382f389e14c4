"""The HTTP API on three nodes: read consistency and exactly-once retries."""

from __future__ import annotations

import http.client
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import count, cycle

import pytest

from chaos.cluster import wait_until
from tests.integration.web import ask, serving, setting
from tests.repetition import in_soak, scaled


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("api"), 3, faults="yes", digest_interval=16, request_timeout_ms=2000) as found:
        yield found


@pytest.fixture
def cluster(served):
    served[0].heal()
    return served[0]


@pytest.fixture
def webs(served, cluster):
    return served[1]


def index(answer):
    return int(answer.headers["Raft-Index"])


def test_write_index_gives_read_your_writes_on_any_node(webs):
    before = 0
    for turn in range(18):
        written = webs[turn % 3]("POST /counters/turns")
        read = webs[turn // 3 % 3](f"GET /counters/turns?consistency=at-least-{index(written)}")
        assert read.ok == written.ok
        assert before < index(written) <= index(read)
        before = index(read)


def test_follower_serves_http_with_redirect_moved(cluster, webs):
    place = cluster.follower()
    with setting(cluster, "redirect", "moved", at=place):
        assert webs[place]("POST /counters/moved").ok == webs[place]("GET /counters/moved").ok == {"value": 1}


def test_retry_gets_the_first_response_on_any_node(webs):
    webs[0]("POST /lists/l?db=3", {"values": ["a", "b"]})
    with ThreadPoolExecutor(9) as pool:
        answers = list(pool.map(lambda web: web("POST /pop/l?db=3", idempotency_key="pop"), webs * 3))
    assert [(answer.ok, index(answer)) for answer in answers] == [({"values": ["a"]}, index(answers[0]))] * 9
    assert [answer.headers["Idempotent-Replayed"] for answer in answers].count("true") == 8
    for web, other in zip(webs, ("POST /pop/l", "POST /pop/m?db=3", "DELETE /kv/l?db=3"), strict=True):
        assert web(other, idempotency_key="pop").refused == (422, "REUSED")
    for web in webs:
        assert web("DELETE /kv/l?db=3", idempotency_key="delete").ok["deleted"] == 1
        web("POST /lists/l?db=3", {"values": ["new"]})
    assert webs[0]("GET /lists/l?db=3").ok == {"values": ["new"] * 3}
    assert webs[0]("GET /keys?db=3&count=10000").ok["keys"] == ["l"]


def test_partitioned_leader_serves_only_local_reads(cluster, webs):
    old = cluster.leader()
    alone, other = webs[old], webs[old - 1]
    assert alone("POST /counters/cut").ok == {"value": 1}
    ask(cluster, "FAULT", "CUT", "*", at=old)
    try:
        lost = alone("POST /counters/cut", idempotency_key="cut").problem
        assert (lost["status"], lost["definite"]) in {(504, False), (503, True)}  # 503 once it has stepped down
        again = retry_on_all_nodes([other], "POST /counters/cut", "cut")
        assert again.ok == {"value": 2}
        assert alone("GET /counters/cut?consistency=local").ok == {"value": 1}
        for fresh in ("linearizable", "bounded-1", f"at-least-{index(again)}"):
            assert alone(f"GET /counters/cut?consistency={fresh}").refused[0] == 503
    finally:
        ask(cluster, "FAULT", "HEAL", at=old)


def retry_on_all_nodes(webs, line, key):
    """Retry the request on each node in turn until one gives a definite response."""
    turns = cycle(webs)

    def attempt():
        try:
            answer = next(turns)(line, idempotency_key=key)
        except (OSError, http.client.HTTPException):
            return None
        return None if answer.status in {503, 504} else answer

    return wait_until(attempt, f"an answer to {line}", 60)


@pytest.mark.parametrize("kills", [1, in_soak(1 + scaled(7))])
def test_exactly_once_while_leaders_are_killed_and_after_snapshots(cluster, webs, kills):
    line, responses, enough = f"POST /counters/once{kills}", {}, threading.Event()

    def work(worker):
        for number in count():
            if enough.is_set():
                return
            key = f"{kills}-{worker}-{number}"
            responses[key] = retry_on_all_nodes((webs * 3)[worker:], line, key).ok["value"]

    def go_on():
        wanted = len(responses) + 40
        wait_until(lambda: len(responses) > wanted, "further answers")

    with ThreadPoolExecutor(6) as pool:
        workers = pool.map(work, range(6))
        try:
            for _ in range(kills):
                cluster.heal()
                go_on()
                cluster.kill(cluster.leader())
                go_on()
        finally:
            enough.set()
        list(workers)
    assert sorted(responses.values()) == list(range(1, len(responses) + 1))

    cluster.wait_converged()
    for place in cluster.running:
        ask(cluster, "RAFT.SNAPSHOT", at=place)
    cluster.kill(*cluster.running)
    cluster.heal()
    assert {key: retry_on_all_nodes(webs, line, key).ok["value"] for key in responses} == responses
    assert webs[0](f"GET /counters/once{kills}").ok == {"value": len(responses)}
    cluster.wait_converged()
