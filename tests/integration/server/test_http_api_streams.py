"""Server-sent events, with a route that the test adds, and tunnels with TLS and to an older release."""

from __future__ import annotations

import json
from contextlib import contextmanager

import pytest

from chaos.patches import Patch
from raftkv.tls.authority import Authority
from tests.certificates import node_files
from tests.injected import event_route
from tests.integration.releases import BEFORE_SHARDING, CURRENT
from tests.integration.web import ApiClient, ask
from tests.ports import free_ports


@contextmanager
def events(web, query=""):
    with web.connect() as connection:
        connection.request("GET", f"/changes?{query}", headers={"Authorization": f"Bearer {web.password}"})
        with connection.getresponse() as response:
            assert response.headers["Content-Type"] == "text/event-stream"
            first = next(line for line in response if line.startswith(b"data"))  # a keep-alive may come earlier
            assert first == b'data: "ready"\n'
            yield response


def last_problem(response):
    return json.loads(response.read().partition(b"event: problem\ndata: ")[2])["code"]


def test_streams_over_tls_between_members(make_cluster, tmp_path):
    cluster, authority = make_cluster(2, start=False, tls_clients="no", tls_http="no"), Authority(tmp_path / "tls")
    web = ApiClient(*free_ports(1), "ada:x")
    for place in range(2):
        files = node_files(authority, f"n{place + 1}")
        cluster.extra_env[place] = {f"RAFTKV_{name.upper()}": str(path) for name, path in files.items()}
    cluster.extra_args[0] = ["--api-listen", f"127.0.0.1:{web.port}"]
    cluster.patches[0] = Patch.of(event_route.install)
    cluster.heal()
    cluster.wait_until(lambda: int(cluster.status(0)["cluster_version"]) >= 3, "users can be added")
    ask(cluster, "ACL", "SETUSER", "ada", "on", "nopass", "role:readonly")
    assert web("GET /changes?node=n9").refused == (404, "NONODE")
    for place in range(2):
        with events(web, f"node=n{place + 1}") as response:
            ask(cluster, "SET", "watched", "v")
            assert any(b"watched" in line for line in response)
            assert b": keep-alive\n" in response
        cluster.wait_until(lambda at=place: b"user=ada" not in ask(cluster, "CLIENT", "LIST", at=at), "it has left")
    with events(web) as response:
        ask(cluster, "ACL", "SETUSER", "ada", "-info")
        assert last_problem(response) == "NOPERM"
    assert web("GET /changes").refused == (403, "NOPERM")
    ask(cluster, "ACL", "SETUSER", "ada", "+info")
    with events(web, "node=n2") as response:
        ask(cluster, "ACL", "DELUSER", "ada")
        assert last_problem(response) == "CLOSED"
    with events(web._replace(password="any")) as response:
        assert cluster.stop(0) == 0
        assert last_problem(response) == "CLOSED"
    assert "internal error" not in cluster.log(0, 1000) + cluster.log(1, 1000)


@pytest.mark.soak
def test_a_member_of_an_older_release_is_named(make_cluster, releases):
    cluster, web = make_cluster(2, start=False), ApiClient(*free_ports(1))
    releases.start(cluster, 0, CURRENT, "--api-listen", f"127.0.0.1:{web.port}")
    releases.start(cluster, 1, BEFORE_SHARDING)
    cluster.wait_ready()
    answer = web("POST /commands?node=n2", {"commands": [["PING"]]})
    assert answer.refused == (503, "UNREACHABLE")
    assert "upgrade it" in answer.problem["detail"]
