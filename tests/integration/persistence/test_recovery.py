"""A node with a slow startup recovery responds, reports progress, can be stopped, and then serves waiting
connections.
"""

from __future__ import annotations

import json
import signal
import urllib.error
import urllib.request

import pytest

from chaos.cluster import wait_until
from chaos.patches import Patch
from tests.injected import faults


def _http(port: int, path: str) -> tuple[int, dict] | None:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=10) as reply:
            return reply.status, json.load(reply)
    except urllib.error.HTTPError as error:
        return error.code, json.load(error)
    except OSError:
        return None


@pytest.fixture
def held(make_cluster, tmp_path):
    """A node with a snapshot and a log, paused in the middle of recovery until the gate file exists."""
    cluster = make_cluster(nodes=1)
    with cluster.connect(0) as client:
        for number in range(100):
            client.request("SET", f"key{number}", "x" * 1000)
        client.request("SAVE")
        client.request("SET", "last", "in the log only")
    cluster.kill(0)
    gate = tmp_path / "gate"
    cluster.start_patched(0, Patch.of(faults.hold_recovery, str(gate)))
    wait_until(lambda: _is_loading(cluster.http_ports[0]), "the load")
    return cluster, gate


def _is_loading(port: int) -> bool:
    reply = _http(port, "/ready")
    recovery = reply[1].get("recovery", {}) if reply else {}
    return recovery.get("phase") == "snapshot" and recovery["done"] > 0


def test_a_node_responds_during_recovery_and_then_serves_the_same_connections(held):
    cluster, gate = held
    status, body = _http(cluster.http_ports[0], "/ready")
    assert (status, body["recovery"]["phase"]) == (503, "snapshot")
    assert body["recovery"]["done"] <= body["recovery"]["total"]
    assert _http(cluster.http_ports[0], "/health")[1]["status"] == "starting"
    with cluster.connect(0) as client:
        reply = str(client.call("GET", "key1"))
        assert reply.startswith("LOADING raftkv is loading its data from disk (snapshot: "), reply
        gate.touch()
        cluster.wait_ready()
        assert client.request("GET", "key99") == b"x" * 1000  # the same connection
        assert client.request("GET", "last") == b"in the log only"
    status, body = _http(cluster.http_ports[0], "/ready")
    assert (status, "recovery" in body) == (200, False)
    assert '"recovered"' in cluster.log(0) or " recovered " in cluster.log(0)


def test_a_node_can_be_stopped_during_recovery(held):
    cluster, _ = held
    process = cluster.processes[0]
    process.send_signal(signal.SIGTERM)
    assert process.wait(30) == 0
    cluster.start(0)
    cluster.wait_ready()
    with cluster.connect(0) as client:
        assert client.request("GET", "last") == b"in the log only"
