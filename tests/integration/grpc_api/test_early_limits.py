"""HTTP and gRPC refuse large requests and replies before they take the node's memory."""

from __future__ import annotations

import re
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftkv.grpc import kv_pb2 as kv
from tests.integration.grpc_api.calls import TIMEOUT_S, grpc
from tests.integration.web import ask, setting

GROWTH_KIB_MAX = 48 * 1024


@contextmanager
def little_memory(node):
    process = Path("/proc", re.search(rb"process_id:(\d+)", ask(node, "INFO", "server"))[1].decode())

    def peak_kib():
        return int(re.search(r"VmHWM:\s*(\d+)", (process / "status").read_text())[1])

    (process / "clear_refs").write_text("5")
    before = peak_kib()
    yield
    assert peak_kib() - before < GROWTH_KIB_MAX


@pytest.fixture
def execute(address):
    with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        call = channel.unary_unary("/raftkv.v1.KV/Execute")
        yield lambda data: call.future(data, timeout=TIMEOUT_S).details()


@pytest.fixture
def large_bodies(node):
    ask(node, "CONFIG", "SET", "api_max_body_bytes", "8mb")


@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize(
    "lines",
    [["MGET" + " k" * 200], ["GET k"] * 400, ["GET k", "PING"] * 200, ["GET k", "INCR n"] * 200],
    ids=["one", "reads", "interrupted", "writes"],
)
def test_large_replies(node, web, execute, lines, atomic):
    ask(node, "SETRANGE", "k", "1000000", "x")
    request = kv.ExecuteRequest(commands=[kv.Command(args=line.encode().split()) for line in lines], atomic=atomic)
    with little_memory(node):
        body = {"commands": [line.split() for line in lines], "atomic": atomic}
        assert web("POST /commands", body).problem["code"] == "TOOLARGE"
        assert execute(request.SerializeToString()).startswith("TOOLARGE")


@pytest.mark.usefixtures("large_bodies")
@pytest.mark.parametrize(
    ("path", "frame", "element"),
    [
        ("/commands", b'{"commands":[%b]}', b'["xy"]'),
        ("/preview", b'{"commands":[["PING"],[%b]]}', b'"xy"'),
        ("/transaction", b'{"expect":[{"command":[%b]}]}', b'"xy"'),
    ],
)
def test_long_arrays(node, web, path, frame, element):
    with little_memory(node):
        assert web(f"POST {path}", frame % b",".join([element] * 1_100_000)).refused == (400, "INVALID")


@pytest.mark.usefixtures("large_bodies")
def test_many_fields(node, execute):
    with little_memory(node):
        assert execute(kv.ExecuteRequest(commands=[kv.Command()]).SerializeToString() * 4_000_000).startswith("INVALID")


def test_requests_at_the_limits_run(node, web, execute):
    commands = [["EXISTS", *["key"] * 9999]] + [["PING"]] * 999
    assert len(web("POST /commands", {"commands": commands}).ok["replies"]) == 1000
    assert not execute(kv.ExecuteRequest(commands=[kv.Command(args=[b"EXISTS"] * 100)] * 1000).SerializeToString())


@pytest.mark.parametrize(("path", "is_definite"), [("/preview", True), ("/transaction", False)])
def test_many_elements_in_a_preview(node, web, path, is_definite):
    ask(node, "RPUSH", "l", *["xy"] * 9000)
    with little_memory(node):
        problem = web(f"POST {path}", {"commands": [["LRANGE", "l", "0", "-1"]] * 130}).problem
    assert (problem["code"], problem["definite"]) == ("TOOLARGE", is_definite)


def test_escapes_count_towards_the_output_limit(node, web):
    ask(node, "SETRANGE", "k", "1000000", "x")
    with setting(node, "client-output-buffer-limit", "10mb"):
        assert len(web("POST /batch/get", {"keys": ["k", "missing"]}).body) > 6_000_000
        with little_memory(node):
            assert web("POST /batch/get", {"keys": ["k"] * 9}).refused == (413, "TOOLARGE")
