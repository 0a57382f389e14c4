"""Limits and malformed input, mostly as HTTP/2 frames that no gRPC library would send."""

from __future__ import annotations

import gzip
import socket
import struct
from contextlib import contextmanager

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import ConnectionTerminated, ResponseReceived, StreamReset, TrailersReceived

from chaos.patches import Patch
from raftkv.grpc import kv_pb2 as kv
from raftkv.server.grpc import health
from tests.injected import limits
from tests.integration.grpc_api.calls import TIMEOUT_S, batch, failure, grpc, with_grpc
from tests.integration.web import ask

SET = kv.SetRequest(key=b"k", value=b"v").SerializeToString()


def framed(message, *, compressed=False):
    return struct.pack("!?I", compressed, len(message)) + message


class Wire:
    """An HTTP/2 client that never opens its flow control window further."""

    def __init__(self, connection):
        self.socket = connection
        self.h2 = H2Connection(H2Configuration(header_encoding="utf-8"))
        self.h2.initiate_connection()
        self.events = self._events()

    def start(self, method, data, headers=None, *, end=True):
        stream = self.h2.get_next_available_stream_id()
        usual = {":method": "POST", ":scheme": "http", ":authority": "node", ":path": f"/raftkv.v1.KV/{method}"}
        self.h2.send_headers(stream, [*(usual | {"content-type": "application/grpc"} | (headers or {})).items()])
        self.h2.send_data(stream, data, end_stream=end)
        return stream

    def _events(self):
        while True:
            self.socket.sendall(self.h2.data_to_send())
            if not (data := self.socket.recv(65536)):
                return
            yield from self.h2.receive_data(data)

    def wait(self, kind):
        return next(event for event in self.events if isinstance(event, kind))

    def call(self, *args, **options):
        """Return the headers that end a call."""
        self.start(*args, **options)
        while not (event := self.wait(ResponseReceived | TrailersReceived)).stream_ended:
            pass
        return dict(event.headers)


@contextmanager
def wire_to(address):
    host, port = address.split(":")
    with socket.create_connection((host, int(port)), TIMEOUT_S) as connection:
        yield Wire(connection)


@pytest.fixture
def wire(address):
    with wire_to(address) as made:
        yield made


@pytest.mark.parametrize("compression", list(grpc.Compression), ids=lambda item: item.name)
def test_the_size_limit_applies_after_decompression(db, compression):
    db.options["compression"] = compression
    assert db.set(b"k", bytes(2_000_000)).stored
    assert failure(db.set, b"k", bytes(3_000_000)) == ("RESOURCE_EXHAUSTED", "TOOLARGE", True)
    assert len(db.get(b"k").value) == 2_000_000


def test_a_call_is_refused_without_waiting_for_its_message(wire):
    assert wire.call("Set", struct.pack("!?I", False, 2**32 - 1), end=False)["raftkv-error"] == "TOOLARGE"
    assert wire.call("Set", b"\0", {"authorization": "Bearer no:body"}, end=False)["raftkv-error"] == "WRONGPASS"


def test_a_malformed_call_fails_alone(wire, node):
    zipped = {"grpc-encoding": "gzip"}
    for code, *call in (
        ("INVALID", "Set", b""),
        ("INVALID", "Set", framed(SET)[:3]),
        ("INVALID", "Set", framed(SET)[:5]),
        ("INVALID", "Set", framed(SET)[:-1]),
        ("INVALID", "Set", framed(b"\xff\xff")),
        ("INVALID", "Set", framed(SET), {"grpc-timeout": "soon"}),
        ("INVALID", "Set", framed(SET, compressed=True), zipped),
        ("INVALID", "Set", framed(gzip.compress(SET)[:-4], compressed=True), zipped),
        ("ENCODING", "Set", framed(SET, compressed=True), {"grpc-encoding": "snappy"}),
        ("NOAUTH", "Set", framed(SET), {"authorization": "é"}),
        ("NOROUTE", "Put", framed(SET)),
    ):
        trailers = wire.call(*call)
        assert (trailers["raftkv-error"], trailers["raftkv-definite"]) == (code, "true"), call
    assert wire.call("Set", framed(SET), {"content-type": "text/plain"}) == {":status": "415"}
    assert ask(node, "DBSIZE") == 0
    for _ in range(300):  # each is reset before its task has started
        wire.h2.reset_stream(wire.start("Get", framed(b"")))
    wire.socket.sendall(b"\0\0\0\xee\0\0\0\0\0")  # a frame of an unknown type
    assert wire.call("Set", framed(SET))["grpc-status"] == "0"


def test_empty_data_frames_are_skipped(wire):
    stream = wire.start("Set", b"", end=False)
    for part in (framed(SET)[:7], b"", framed(SET)[7:]):
        wire.h2.send_data(stream, part)
    wire.h2.end_stream(stream)
    assert "raftkv-error" not in dict(wire.wait(ResponseReceived).headers)
    assert dict(wire.wait(TrailersReceived).headers)["grpc-status"] == "0"


def test_the_server_enforces_a_deadline_and_knows_whether_the_write_began(wire):
    late = {"grpc-timeout": "200m"}
    waiting = wire.call("Set", b"\0", late, end=False)
    blocked = wire.call("Execute", framed(batch("BLPOP l 20").SerializeToString()), late)
    assert (waiting["grpc-status"], waiting["raftkv-definite"]) == ("4", "true")
    assert (blocked["grpc-status"], blocked["raftkv-definite"]) == ("4", "false")


def test_stalled_calls_and_idle_connections_give_up_their_place(make_cluster):
    cluster = make_cluster(1, start=False, api_max_connections=1)
    (address,) = with_grpc(cluster)
    cluster.patches[0] = Patch.of(limits.shorten_grpc_timeouts)
    cluster.heal()
    ask(cluster, "SET", "k", bytes(200_000))
    with wire_to(address) as first, wire_to(address) as second:
        assert second.socket.recv(1) == b""
        first.start("Get", framed(kv.GetRequest(key=b"k").SerializeToString()))
        assert first.wait(StreamReset).error_code == ErrorCodes.ENHANCE_YOUR_CALM
        assert first.wait(ConnectionTerminated).error_code == ErrorCodes.NO_ERROR
    with wire_to(address) as third:
        assert third.call("Set", framed(SET))["grpc-status"] == "0"


def test_unusual_metadata_does_not_end_the_connection(wire):
    wire.h2.config.normalize_outbound_headers = False
    assert wire.call("Set", framed(SET), {"x-note": " padded ", "grpc-timeout": "9S "})["grpc-status"] == "0"


def test_the_health_check_needs_no_credentials(address):
    with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        check = channel.unary_unary("/grpc.health.v1.Health/Check")
        for request in (b"", b"\n\x0craftkv.v1.KV"):
            assert check(request, timeout=TIMEOUT_S, metadata=[("authorization", "Bearer no:body")]) == b"\x08\x01"
        assert check.future(b"\n\x05other", timeout=TIMEOUT_S).code() == grpc.StatusCode.NOT_FOUND
    assert health.check(None, health.Request()).SerializeToString() == b"\x08\x02"
