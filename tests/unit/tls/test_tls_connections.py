"""TLS on single connections: encryption under the fast path, handshakes at a port, and peer connections."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import time
from unittest.mock import AsyncMock, Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv import fast
from raftkv.config import Settings
from raftkv.consensus.transport.connectors import TlsConnector
from raftkv.consensus.transport.messages import Heartbeat
from raftkv.consensus.transport.resolver import Resolver
from raftkv.consensus.transport.tunnels import TunnelError, TunnelTarget
from raftkv.fast import plain
from raftkv.server.access import AccessControl
from raftkv.server.client_state import ClientRegistry
from raftkv.server.connections import ClientListener
from raftkv.server.telemetry import Metrics, Progress
from raftkv.server.tls import certified_user
from raftkv.tls.authority import CLIENT, Authority
from raftkv.tls.transport import TlsTransport
from raftkv.util.clock import SystemClock
from tests.certificates import DOMAIN, MemoryTlsClient, client_context, node_files, node_tls
from tests.ports import free_ports
from tests.unit.consensus.linked import LOOPBACK, Member, acceptor, members, on_loop
from tests.unit.examples import examples

GET = b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n"


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("tls"))


@pytest.fixture(scope="module")
def tls(authority):
    return node_tls(authority, tls_auth_clients="optional")


class Pair:
    """Both ends of an in-memory TLS connection that has completed its handshake."""

    def __init__(self, tls, context):
        self.received, self._written = bytearray(), bytearray()
        self.raw = Mock(write=self._written.extend, is_closing=lambda: False, get_write_buffer_size=lambda: 0)
        self.server = TlsTransport(
            tls.context("clients"), lambda: Mock(data_received=self.received.extend), pytest.fail
        )
        self.server.take_over(self.raw)
        self.client = MemoryTlsClient(context, lambda data: self.server.data_received(data) or self.written())
        self.server.data_received(self.client.encrypt(b""))

    def written(self):
        data = bytes(self._written)
        self._written.clear()
        return data


@settings(max_examples=examples(40), deadline=None)
@given(
    sizes=st.lists(st.sampled_from([0, 1, 100, 16_384, 16_385, 32_769, 200_000]), max_size=5),
    version=st.sampled_from([ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3]),
    rng=st.randoms(use_true_random=True),
)
def test_bytes_pass_both_ways_with_any_fragmentation(tls, authority, sizes, version, rng):
    context = client_context(authority)
    context.maximum_version = version
    pair, parts = Pair(tls, context), [rng.randbytes(size) for size in sizes]
    records = b"".join(map(pair.client.encrypt, parts))
    while records:
        size = rng.choice([1, 5, 1000, 70_000])
        pair.server.data_received(records[:size])
        records = records[size:]
    for part in parts:
        pair.server.write(part)
    assert pair.received == pair.client.decrypt(pair.written()) == b"".join(parts)


def test_a_damaged_record_ends_the_connection(tls, authority):
    pair = Pair(tls, client_context(authority))
    record = bytearray(pair.client.encrypt(GET))
    record[9] ^= 1
    pair.server.data_received(bytes(record))
    pair.server.data_received(pair.client.encrypt(GET))
    assert (pair.received, pair.raw.abort.call_count) == (b"", 1)
    pair.raw.is_closing = lambda: True
    pair.server.write(b"+late\r\n")
    assert not pair.written()


@pytest.mark.parametrize("form", [plain, fast])
def test_fast_path_reads_and_replies_through_tls(tls, authority, form):
    pair, seat = Pair(tls, client_context(authority)), form.ClientSocket()
    near, far = socket.socketpair()
    seat.socket, seat.tls, seat.lane = near.fileno(), pair.server, (0, 2)

    def take(data):
        far.sendall(data)
        crowds, others = form.read_sockets(
            [(seat.socket, 1)], {seat.socket: seat}, 1 << 20, 0.0, {b"GET": (b"GET", False, 2)}
        )
        return [crowd[2] for crowd in crowds], [data for _, data in others]

    with near, far:
        record = pair.client.encrypt(GET)
        assert take(record[:9]) == ([], [b""])
        assert take(record[9:]) == ([[GET]], [])
        near.setblocking(False)
        large = bytes(4 << 20)
        assert form.write_replies([seat], [b"+a\r\n"]) == []
        assert form.write_replies([seat], [large]) == [(0, len(large))], "its connection must count the rest"
        assert form.write_replies([seat], [b"+b\r\n"]) == [(0, 0)], "the transport holds the rest of the large one"
        assert pair.client.decrypt(far.recv(len(large)) + pair.written()) == b"+a\r\n" + large


def test_certificate_names_a_user_only_when_enabled(tls, authority):
    ada = Pair(tls, client_context(authority, authority.issue("ada", usages=CLIENT))).server
    wanted = Settings(**node_files(authority), tls_auth_clients="optional", tls_auth_clients_user="CN")
    assert certified_user(wanted, ada) == "ada"
    assert certified_user(Settings(), ada) is None
    assert certified_user(wanted, Pair(tls, client_context(authority)).server) is None
    assert certified_user(wanted, asyncio.Transport()) is None


# ------------------------------------------------------------------ a port
@contextlib.asynccontextmanager
async def client_listener(tls):
    """Yield the client listener of a recovering node, and a function that connects to it."""
    (port,), writers = free_ports(1), []
    given, clients, metrics = Settings(listen=f"{LOOPBACK}:{port}"), ClientRegistry(), Metrics()
    guard = AccessControl(given, SystemClock(), clients, metrics)
    door = ClientListener(given, clients, metrics, Progress(time.monotonic), guard, tls.port("clients"))

    async def connect(first=b"", context=None):
        reader, writer = await asyncio.open_connection(LOOPBACK, port, ssl=context)
        writers.append(writer)
        writer.write(first)
        return reader, writer

    await door.listen()
    yield door, connect
    door.close()
    for writer in writers:
        writer.transport.abort()
    await asyncio.sleep(0)


class Greeter(asyncio.Protocol):
    def connection_made(self, transport):
        self.transport = transport
        transport.write(b"+served\r\n")

    def data_received(self, data):
        self.transport.write(data)


@on_loop
async def test_client_that_waited_for_recovery_keeps_its_tls_connection(tls, authority):
    async with client_listener(tls) as (door, connect):
        reader, writer = await connect(GET, client_context(authority))
        assert (await reader.readline()).startswith(b"-LOADING")
        door.open(lambda _: Greeter(), range(16).__contains__)
        writer.write(b"echo")
        assert await reader.readexactly(13) == b"+served\r\necho"


@on_loop
async def test_stalled_handshakes_are_closed_and_logged_once(authority, monkeypatch):
    monkeypatch.setattr("raftkv.tls.port.HANDSHAKE_S", 0.1)
    tls = node_tls(authority, log=(log := Mock()))
    async with client_listener(tls) as (_, connect):
        for reader, _ in [await connect(), await connect(b"\x16\x03\x01")]:
            with contextlib.suppress(ConnectionResetError):
                assert await reader.read() == b""
    assert tls.refusals == {"clients": 2}
    (warning,) = log.warning.call_args_list
    assert "did not finish the handshake" in warning.kwargs["error"]


@on_loop
async def test_a_silent_client_stays_where_tls_is_optional(authority, monkeypatch):
    monkeypatch.setattr("raftkv.tls.port.HANDSHAKE_S", 0.01)
    async with client_listener(node_tls(authority, tls_clients="optional")) as (door, connect):
        door.open(lambda _: Greeter(), range(16).__contains__)
        reader, _ = await connect()
        assert await reader.readline() == b"+served\r\n"


@on_loop
async def test_stalled_handshakes_are_evicted_for_new_ones(tls, authority, monkeypatch):
    monkeypatch.setattr("raftkv.tls.port.HANDSHAKE_S", 600)
    monkeypatch.setattr("raftkv.server.connections.listener.MAX_EXTRA_HANDSHAKES", 0)
    async with client_listener(tls) as (door, connect):
        door.clients_max = lambda: 1
        stalled, _ = await connect()
        reader, _ = await connect(GET, client_context(authority))
        assert (await reader.readline()).startswith(b"-LOADING")
        assert await stalled.read() == b""


# ------------------------------------------------------------------ members
@contextlib.asynccontextmanager
async def dialled(accepting, dialling):
    """Yield n1 and n2, where n2 dials n1, each using the given transport."""
    first = acceptor()
    first.links.address_book.connector = accepting
    first.links.set_members({})
    async with members(first):
        second = Member("n2", {"n1": first.address})
        second.links.address_book.connector = dialling
        async with members(second):
            yield first, second


@pytest.mark.parametrize("dialling", ["no", "optional", "yes"])
@pytest.mark.parametrize("accepting", ["no", "optional", "yes"])
@on_loop
async def test_adjacent_steps_of_a_rolling_tls_switch_interoperate(authority, accepting, dialling):
    wires = (
        node_tls(authority, tls_peers=accepting).peer_connector(),
        node_tls(authority, "n2", tls_peers=dialling).peer_connector(),
    )
    async with dialled(*wires) as (first, second):
        if {accepting, dialling} == {"no", "yes"}:
            await second.reported("requires TLS" if dialling == "no" else "does not speak TLS")
            assert not first.inbound
            return
        await second.linked("n1")
        second.links.send("n1", Heartbeat(1, 2, 3))
        await first.changes.until(lambda: first.messages == [("n2", Heartbeat(1, 2, 3))])
        assert isinstance(first.links._inbound["n2"][2].transport, TlsTransport) == ("no" not in {accepting, dialling})


@pytest.mark.parametrize("mode", ["optional", "yes"])
@pytest.mark.parametrize(
    ("issued", "said"),
    [
        ({"name": f"n2.{DOMAIN}", "hosts": [LOOPBACK], "usages": CLIENT}, "needs the DNS name n2."),
        ({"name": "n3", "hosts": [f"n3.{DOMAIN}"]}, "needs the DNS name n2."),
        ({"name": "old", "hosts": [f"n2.{DOMAIN}"], "days": (-2, -1)}, "our certificate has expired"),
        (None, "requires a client certificate"),
    ],
)
@on_loop
async def test_member_must_present_its_own_certificate(authority, mode, issued, said):
    tls = node_tls(authority, tls_peers=mode)
    context = client_context(authority, issued and authority.issue(**issued))
    context.check_hostname = False
    async with dialled(tls.peer_connector(), TlsConnector(tls.port("peers"), lambda: context, DOMAIN)) as (
        first,
        second,
    ):
        await second.reported(said)
        assert not first.gate.seen


@pytest.mark.parametrize("certified", ["n2", "n3"])
@on_loop
async def test_a_remembered_address_needs_the_certificate_too(authority, monkeypatch, certified):
    monkeypatch.setattr(Resolver, "resolve", AsyncMock(side_effect=OSError("no such name")))
    wires = (node_tls(authority, node, tls_peers="yes").peer_connector() for node in ("n1", "n2"))
    async with dialled(*wires) as (first, second):
        await second.linked("n1")
        second.links.address_book.connector = node_tls(authority, certified, tls_peers="yes").peer_connector()
        second.links.tunnels.serve = lambda *_: asyncio.Protocol()
        opening = first.links.tunnels.open(TunnelTarget("c1", "n2", f"n2.test:{second.port}"), {})
        if certified == "n2":
            (await opening)[1].close()
        else:
            with pytest.raises(TunnelError, match="no such name"):
                await opening


@pytest.mark.parametrize("foreign", [False, True])
@on_loop
async def test_dialled_member_is_verified_too(authority, tmp_path, foreign):
    other = node_tls(Authority(tmp_path), tls_peers="optional") if foreign else node_tls(authority, "n3")
    async with dialled(other.peer_connector(), node_tls(authority, "n2", tls_peers="optional").peer_connector()) as (
        first,
        second,
    ):
        await second.reported("not signed by a trusted CA" if foreign else "needs the DNS name n1.")
        assert not first.gate.seen


@on_loop
async def test_members_can_have_an_authority_of_their_own(authority, tmp_path):
    inner = Authority(tmp_path)
    own = {name.replace("tls_", "tls_peer_"): path for name, path in node_files(inner).items()}
    tls = node_tls(authority, **own)
    assert Pair(tls, client_context(authority)).client.encrypt(GET)
    async with dialled(tls.peer_connector(), node_tls(inner, "n2").peer_connector()) as (first, second):
        await second.linked("n1")
        assert first.gate.seen
