"""The examples in Volt's README, and the other projects' HTTP probes, work as docs/migration/other-stores.md describes."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
import requests

from chaos.cluster import wait_until
from raftkv.client import RaftKV
from tests.integration.cli.test_dev import Dev
from tests.ports import free_fixed_layout, free_ports

USER = {"id": 1, "name": "John Doe", "email": "john@example.com", "active": True}
needs_curl = pytest.mark.skipif(not shutil.which("curl"), reason="curl is not installed")


@pytest.fixture(scope="module")
def started(tmp_path_factory):
    """The equivalent of Volt's ``cargo run --bin server``."""
    data = tmp_path_factory.mktemp("volt")
    first, (port,) = free_fixed_layout(1, data), free_ports(1)
    dev = Dev(wait_until, data, first, "--nodes", "1", "--api-port", str(port))
    try:
        dev.wait_ready()
        assert dev.reason(f"curl http://127.0.0.1:{port}/kv/")
        yield dev.members[0], f"http://localhost:{port}"
    finally:
        assert dev.stop() == 0


def curl(line):
    words = ["curl", "-sS", "--noproxy", "*", *shlex.split(line)]
    return subprocess.run(words, capture_output=True, text=True, check=True, timeout=30).stdout


@needs_curl
def test_using_the_http_api_directly(started):
    _, url = started
    post = '-X POST -H "Content-Type: application/json" -d'
    for path, value in (("kv/hello", "world"), ("json/user:1", {"name": "John", "email": "john@example.com"})):
        assert json.loads(curl(f"{post} '{json.dumps({'value': value})}' {url}/{path}"))["success"]
        assert json.loads(curl(f"{url}/{path}")) == {"value": value}
    assert json.loads(curl(f"-X DELETE {url}/kv/hello"))["success"]
    assert json.loads(curl(f"{url}/kv/hello"))["status"] == 404


def test_using_the_python_client(started):
    """Replay VoltClient's requests. That client checks only for status 200 and reads ``value``."""
    _, url = started
    with requests.Session() as web:
        web.trust_env = False
        assert web.get(f"{url}/health").status_code == 200
        for kind, key, value in (("kv", "hello", "world"), ("json", "user:1", USER)):
            for expiry in ({"ttl_seconds": 60}, {}):
                assert web.post(f"{url}/{kind}/{key}", json={"value": value} | expiry).status_code == 200
                assert web.get(f"{url}/{kind}/{key}").json()["value"] == value
                assert bool(web.get(f"{url}/ttl/{key}").json()["ttl"]) == bool(expiry)
            assert [web.delete(f"{url}/kv/{key}").status_code for _ in range(2)] == [200, 200]
            assert web.get(f"{url}/{kind}/{key}").status_code == 404


def test_using_the_rust_api(started):
    """The calls of Volt's embedded library map to commands that any Redis client can send."""
    member, _ = started
    with RaftKV([f"127.0.0.1:{member.client_port}"]) as db:
        db.set("key1", b"value1", ex=60)
        assert db.get("key1") == b"value1"
        assert 0 < db.ttl("key1") <= 60
        db.set_json("user:2", USER)
        assert db.get_json("user:2") == USER


@needs_curl
def test_the_probes_of_bolt_and_rustypotato(started):
    url = f"http://localhost:{started[0].http_port}"
    assert "# TYPE raftkv_" in curl(f"{url}/metrics")
    assert json.loads(curl(f"{url}/health"))["status"] == "ok"
    wait_until(lambda: json.loads(curl(f"{url}/ready"))["status"] == "ready", "it is ready")


@needs_curl
def test_curl_examples_in_the_http_docs(started):
    page = (Path(__file__).parents[3] / "docs" / "guides" / "http-api.md").read_text(encoding="utf-8")
    shown = re.findall(r"^\$ curl (.*)\n(.*)$", page, re.MULTILINE)
    assert len(shown) > 5
    for line, answer in shown:
        assert curl(re.sub(r"localhost:\d+", started[1], line)) == answer + "\n"
