"""Tests raftkv's toxiproxy as a real process, through toxiproxy-python and with real sockets."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import signal
import socket
import threading
import time
from random import Random
from unittest.mock import Mock
from urllib.parse import urlsplit

import pytest
from toxiproxy import Toxiproxy
from toxiproxy.api import APIConsumer
from toxiproxy.exceptions import InvalidToxic, NotFound, ProxyExists

from chaos.toxiproxy.launch import start_server
from chaos.toxiproxy.mesh import Mesh
from chaos.toxiproxy.proxy import Proxy
from chaos.toxiproxy.server import run
from raftkv.config import load
from raftkv.errors import ConfigError
from raftkv.util.setting_types import split_address

LOOPBACK = "127.0.0.1"
WAIT_S = 20
QUIET_S = 0.15
"""How long a test waits to confirm that no data arrives."""
MIB = 1 << 20


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    """The URL of raftkv's toxiproxy, even if Shopify's is installed."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", "")
        process, url = start_server(tmp_path_factory.mktemp("toxiproxy"))
    yield url
    process.send_signal(signal.SIGTERM)
    assert process.wait(WAIT_S) == 0


@pytest.fixture
def server(url):
    where = urlsplit(url)
    client = Toxiproxy()
    client.update_api_consumer(where.hostname, where.port)
    yield client
    client.destroy_all()


@pytest.fixture
def behind():
    """The upstream server of the proxies."""
    with socket.create_server((LOOPBACK, 0)) as listener:
        listener.settimeout(WAIT_S)
        yield listener


def address(listener):
    return f"{LOOPBACK}:{listener.getsockname()[1]}"


def dial(where):
    host, port = where.split(":")
    return socket.create_connection((host, int(port)), timeout=WAIT_S)


@pytest.fixture
def proxy(server, behind):
    return server.create(address(behind), "db")


@contextlib.contextmanager
def pair(proxy, behind):
    """Open a connection through the proxy and yield its client and server sockets."""
    with dial(proxy.listen) as client:
        accepted, _ = behind.accept()
        with accepted:
            accepted.settimeout(WAIT_S)
            yield client, accepted


def read(end, count=None):
    """Read until ``count`` bytes have arrived or the connection is closed."""
    parts = []
    while (count is None or count > sum(map(len, parts))) and (data := end.recv(MIB)):
        parts.append(data)
    return b"".join(parts)


def silent(end):
    end.settimeout(QUIET_S)
    with pytest.raises(TimeoutError):
        end.recv(1)
    end.settimeout(WAIT_S)
    return True


def seconds(action):
    began = time.monotonic()
    action()
    return time.monotonic() - began


# ------------------------------------------------------------------ proxies
def test_proxy_lifecycle(server, behind, proxy):
    assert json.loads(server.version())["version"].startswith("2.")
    assert (proxy.name, proxy.upstream, proxy.enabled) == ("db", address(behind), True)
    with pair(proxy, behind) as (client, accepted):
        client.sendall(b"question")
        client.shutdown(socket.SHUT_WR)
        assert read(accepted) == b"question"
        accepted.sendall(b"answer to a client that has said all")
        accepted.close()
        assert read(client) == b"answer to a client that has said all"
    with pair(proxy, behind) as (client, _):
        proxy.disable()
        assert read(client) == b""
        with pytest.raises(ConnectionRefusedError):
            dial(proxy.listen)
    assert not server.get_proxy("db").enabled
    server.reset()
    with pair(proxy, behind):
        proxy.destroy()
    assert server.proxies() == {}
    with pytest.raises(ConnectionRefusedError):
        dial(proxy.listen)


def test_populate_keeps_unchanged_proxies_and_replaces_the_rest(server, behind, proxy):
    same = {"name": "db", "listen": proxy.listen, "upstream": proxy.upstream}
    new = {"name": "new", "listen": f"{LOOPBACK}:0", "upstream": proxy.upstream, "enabled": False}
    with pair(proxy, behind) as (client, accepted):
        response = APIConsumer.post("/populate", json=[same, new])
        assert response.status_code == 201
        assert [(item["name"], item["enabled"]) for item in response.json()["proxies"]] == [
            ("db", True),
            ("new", False),
        ]
        client.sendall(b"still there")
        assert read(accepted, 11) == b"still there"
        APIConsumer.post("/populate", json=[same | {"upstream": f"{LOOPBACK}:1"}])
        assert read(client) == b""
    assert server.get_proxy("db").upstream == f"{LOOPBACK}:1"


def test_an_update_moves_a_proxy_and_keeps_its_toxics(server, behind, proxy):
    proxy.add_toxic(type="limit_data", attributes={"bytes": 3})
    with socket.create_server((LOOPBACK, 0)) as other:
        APIConsumer.post("/proxies/db", json={"upstream": address(other)})
        with pair(server.get_proxy("db"), other) as (client, accepted):
            accepted.sendall(b"abcdef")
            assert read(client) == b"abc"


@pytest.mark.parametrize(
    ("path", "body", "error", "says"),
    [
        ("/proxies", {"upstream": "a:1"}, InvalidToxic, "missing required field: name"),
        ("/proxies", {"name": "x"}, InvalidToxic, "missing required field: upstream"),
        ("/proxies", {"name": "x", "upstream": "nowhere"}, InvalidToxic, "'nowhere' is not host:port"),
        ("/proxies", {"name": "db", "upstream": "a:1"}, ProxyExists, "proxy already exists"),
        ("/proxies", ["x"], InvalidToxic, "bad request body: Expected `object`, got `array`"),
        ("/proxies/none", {"enabled": False}, NotFound, "proxy not found"),
        ("/proxies/db/toxics/none", {}, NotFound, "toxic not found"),
        ("/proxies/db/toxics", {"type": "fog"}, InvalidToxic, "invalid toxic type: 'fog'; there are latency, "),
        ("/proxies/db/toxics", {"type": "latency", "stream": "up"}, InvalidToxic, "stream was invalid: 'up'"),
        ("/proxies/db/toxics", {"type": "latency", "toxicity": 2}, InvalidToxic, "from 0 to 1"),
        ("/proxies/db/toxics", {"type": "latency", "attributes": {"latency": "1s"}}, InvalidToxic, "$.latency"),
        ("/proxies/db/toxics", {"type": "latency", "attributes": {"latency": -1}}, InvalidToxic, ">= 0"),
        ("/proxies/db/toxics", {"type": "slicer"}, InvalidToxic, "average_size"),
        ("/populate", [{"name": "x", "upstream": "a:1"}, {"name": "y"}], InvalidToxic, "upstream at proxy 2"),
    ],
)
def test_invalid_request_gets_an_explanatory_error(proxy, path, body, error, says):
    with pytest.raises(error) as caught:
        APIConsumer.post(path, json=body)
    response = json.loads(caught.value.args[0])
    assert says in response["error"]
    assert response["status"] == {InvalidToxic: 400, NotFound: 404, ProxyExists: 409}[error]


def test_bodies_are_decoded_like_go_json(proxy):
    body = {"Type": "latency", "name": None, "STREAM": "UpStream", "Attributes": {"Latency": 7, "jitter": None}}
    toxic = APIConsumer.post("/proxies/db/toxics", json=body).json()
    assert (toxic["name"], toxic["stream"]) == ("latency_UpStream", "upstream")
    assert toxic["attributes"] == {"latency": 7, "jitter": 0}


def test_port_conflict_is_reported_and_browsers_are_rejected(proxy):
    response = APIConsumer.post("/proxies", json={"name": "x", "upstream": "a:1", "listen": proxy.listen})
    assert response.status_code == 500
    assert f"x cannot listen on {proxy.listen}" in response.json()["error"]
    assert APIConsumer.get("/proxies", headers={"User-Agent": "Mozilla/5.0"}).status_code == 403


# ------------------------------------------------------------------ toxics
def test_latency_applies_to_one_direction_and_can_be_updated(proxy, behind):
    with pair(proxy, behind) as (client, accepted):
        proxy.add_toxic(type="latency", stream="upstream", attributes={"latency": 150, "jitter": 50})
        assert seconds(lambda: (client.sendall(b"a"), read(accepted, 1))) > 0.09
        change = {"attributes": {"latency": 60_000, "jitter": 0}}
        assert (
            APIConsumer.post("/proxies/db/toxics/latency_upstream", json=change).json()["attributes"]["latency"]
            == 60_000
        )
        client.sendall(b"b")
        accepted.sendall(b"c")
        assert read(client, 1) == b"c"
        assert silent(accepted)
        proxy.destroy_toxic("latency_upstream")
        assert read(accepted, 1) == b"b"


def test_bandwidth(proxy, behind):
    proxy.add_toxic(type="bandwidth", attributes={"rate": 100})
    with pair(proxy, behind) as (client, accepted):
        assert seconds(lambda: (accepted.sendall(bytes(30_000)), read(client, 30_000))) > 0.25


def test_slow_close(proxy, behind):
    proxy.add_toxic(type="slow_close", attributes={"delay": 200})
    with pair(proxy, behind) as (client, accepted):
        accepted.sendall(b"bye")
        assert read(client, 3) == b"bye"
        assert seconds(lambda: (accepted.close(), read(client))) > 0.19


def test_timeout_drops_data_then_closes(proxy, behind):
    proxy.add_toxic(type="timeout", stream="upstream", attributes={"timeout": 200})
    began = time.monotonic()
    with pair(proxy, behind) as (client, accepted):
        client.sendall(b"lost")
        assert read(accepted) == read(client) == b""
    assert time.monotonic() - began > 0.19


def test_zero_timeout_closes_the_connection_when_removed(proxy, behind):
    with pair(proxy, behind) as (client, accepted):
        proxy.add_toxic(type="timeout", stream="upstream", attributes={"timeout": 0})
        client.sendall(b"lost")
        accepted.sendall(b"heard")
        assert read(client, 5) == b"heard"
        assert silent(accepted)
        proxy.destroy_toxic("timeout_upstream")
        assert read(accepted) == read(client) == b""


def test_reset_peer(proxy, behind):
    with pair(proxy, behind) as (client, accepted):
        proxy.add_toxic(type="reset_peer", attributes={"timeout": 0})
        accepted.sendall(b"x")
        for end in (client, accepted):
            with pytest.raises(ConnectionResetError):
                end.recv(1)


def test_slicer(proxy, behind):
    proxy.add_toxic(type="slicer", attributes={"average_size": 20, "size_variation": 5, "delay": 50_000})
    with pair(proxy, behind) as (client, accepted):
        text = bytes(range(100))
        accepted.sendall(text)
        accepted.close()
        pieces = list(iter(lambda: client.recv(MIB), b""))
        assert b"".join(pieces) == text
        assert 2 <= len(pieces) <= 7


def test_limit_data_delivers_the_allowed_bytes_through_later_toxics(proxy, behind):
    proxy.add_toxic(type="limit_data", attributes={"bytes": 1000})
    proxy.add_toxic(type="latency", attributes={"latency": 50})
    with pair(proxy, behind) as (client, accepted):
        accepted.sendall(bytes(600))
        assert len(read(client, 600)) == 600
        accepted.sendall(bytes(600))
        assert len(read(client)) == 400
        assert read(accepted) == b""


def test_toxicity_selects_connections_reproducibly(server, behind):
    def affected():
        proxy = server.create(address(behind), "db")
        proxy.add_toxic(type="limit_data", toxicity=0.5, attributes={"bytes": 1})
        found = []
        for _ in range(24):
            with pair(proxy, behind) as (client, accepted):
                accepted.sendall(b"ab")
                accepted.close()
                found.append(len(read(client)))
        proxy.destroy()
        return found

    first = affected()
    assert {*first} == {1, 2}
    assert affected() == first


# ------------------------------------------------------------------ stream integrity
def test_no_byte_is_lost_or_reordered_while_toxics_change(proxy, behind):
    blocks, changed = Random(1), threading.Event()
    sent, received = hashlib.sha256(), hashlib.sha256()

    def send(client):
        while not changed.is_set():
            block = blocks.randbytes(100_000)
            sent.update(block)
            client.sendall(block)
        client.shutdown(socket.SHUT_WR)

    def receive(accepted):
        while data := accepted.recv(MIB):
            received.update(data)

    proxy.add_toxic(type="bandwidth", stream="upstream", attributes={"rate": 20_000})
    with pair(proxy, behind) as (client, accepted):
        threads = [threading.Thread(target=send, args=[client]), threading.Thread(target=receive, args=[accepted])]
        for thread in threads:
            thread.start()
        for _ in range(15):
            proxy.add_toxic(type="latency", stream="upstream", attributes={"latency": 5, "jitter": 5})
            proxy.add_toxic(type="slicer", stream="upstream", attributes={"average_size": 9000, "size_variation": 999})
            APIConsumer.post("/proxies/db/toxics/latency_upstream", json={"attributes": {"latency": 2}})
            proxy.destroy_toxic("latency_upstream")
            proxy.destroy_toxic("slicer_upstream")
        changed.set()
        for thread in threads:
            thread.join(WAIT_S)
    assert received.digest() == sent.digest() != hashlib.sha256().digest()


@pytest.mark.parametrize("toxic", [None, {"type": "latency", "stream": "upstream", "attributes": {"latency": 1}}])
def test_stalled_reader_blocks_its_sender(proxy, behind, toxic):
    if toxic:
        proxy.add_toxic(**toxic)
    with pair(proxy, behind) as (client, accepted):
        client.settimeout(0.3)
        sent = 0
        with pytest.raises(TimeoutError):
            while sent < 200 * MIB:
                sent += client.send(bytes(MIB))
        client.shutdown(socket.SHUT_WR)
        assert len(read(accepted)) == sent


# ------------------------------------------------------------------ the command
def test_lookups_that_hang_do_not_delay_another_proxy(behind, monkeypatch):
    """In Compose, nodes dial peers whose containers have not started, and so have no DNS record yet."""
    answered, look_up = threading.Event(), socket.getaddrinfo

    def getaddrinfo(host, *args, **kwargs):
        if host == "absent":
            answered.wait()
            raise socket.gaierror("no such name")
        return look_up(LOOPBACK, *args, **kwargs)

    async def connect():
        port = behind.getsockname()[1]
        absent, present = (Proxy(name, f"{LOOPBACK}:0", f"{name}:{port}", 0) for name in ("absent", "present"))
        await absent.start()
        await present.start()
        behind.setblocking(False)
        with contextlib.ExitStack() as stack:
            for action in absent.stop, present.stop, answered.set:
                stack.callback(action)
            for proxy in [absent] * 40 + [present]:
                _, writer = await asyncio.open_connection(*split_address(proxy.listen))
                stack.callback(writer.close)
            accepted, _ = await asyncio.wait_for(asyncio.get_running_loop().sock_accept(behind), WAIT_S)
            accepted.close()

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    asyncio.run(connect())


def test_a_file_of_proxies_is_read_or_refused(tmp_path):
    file = tmp_path / "proxies.json"
    with pytest.raises(ConfigError, match=r"cannot read .*proxies\.json: No such file"):
        run(LOOPBACK, 0, file, 1)
    file.write_text('{"name": "db"}')
    with pytest.raises(ConfigError, match=r"not a JSON list of proxies, such as \[\{.*Expected `array`, got `object`"):
        run(LOOPBACK, 0, file, 1)
    file.write_text('[{"name": "db"}]')
    with pytest.raises(ConfigError, match="missing required field: upstream at proxy 1"):
        run(LOOPBACK, 0, file, 1)


def test_api_port_conflict_is_reported(behind):
    with pytest.raises(ConfigError, match=r"cannot listen on .*another --port"):
        run(LOOPBACK, behind.getsockname()[1], None, 1)


# ------------------------------------------------------------------ the mesh
@pytest.fixture
def mesh(url, behind):
    """A mesh of three members that all point to the same upstream server."""
    mesh = Mesh(url, dict.fromkeys(("n1", "n2", "n3"), address(behind)), {"n1": address(behind)})
    yield mesh
    mesh.close()


def test_mesh_has_a_proxy_for_each_direction(url, mesh, server, behind):
    links = ["n1-to-n2", "n1-to-n3", "n2-to-n1", "n2-to-n3", "n3-to-n1", "n3-to-n2", "clients-to-n1"]
    proxies = server.proxies()
    assert sorted(proxies) == sorted(links)
    assert mesh.clients == {"n1": proxies["clients-to-n1"].listen}
    routes = load(None, {}, {"peer_routes": mesh.routes("n1")}).peer_routes
    assert routes == {"n2": proxies["n1-to-n2"].listen, "n3": proxies["n1-to-n3"].listen}
    with pytest.raises(ConfigError, match="already has a proxy n1-to-n2"):
        Mesh(url, dict.fromkeys(("n1", "n2"), address(behind)), {})
    with pytest.raises(ValueError, match="unknown link n1-to-n4; the links are n1-to-n2"):
        mesh.cut("n1", "n4")
    mesh.close()
    assert server.proxies() == {}


def test_the_round_trip_time_of_a_mesh_outlasts_its_faults(mesh, server):
    mesh.add_round_trip(41)
    mesh.slow("n1", "n2", 100)
    mesh.heal()
    delays = {
        name: [toxic.attributes["latency"] for toxic in server.get_proxy(name).toxics().values()]
        for name in ("n1-to-n2", "n2-to-n1", "clients-to-n1")
    }
    assert delays == {"n1-to-n2": [21, 21], "n2-to-n1": [20, 20], "clients-to-n1": []}


def test_mesh_faults_accumulate_until_healed(mesh, server, behind):
    link = server.get_proxy("n1-to-n2")
    mesh.slow("n1", "n2", 1)
    mesh.slow("n1", "n2", 100, 10)
    mesh.throttle("n1", "n2", 500)
    mesh.flaky("n1", "n2", 10)
    mesh.reset("clients", "n1")
    assert {name: toxic.attributes for name, toxic in link.toxics().items()} == {
        "latency": {"latency": 100, "jitter": 10},
        "bandwidth": {"rate": 500},
        "limit_data": {"bytes": 10},
    }
    with pair(link, behind) as (client, accepted):
        client.sendall(bytes(20))
        assert len(read(accepted)) == 10
    with pytest.raises(ConnectionRefusedError):
        dial(mesh.clients["n1"])
    mesh.heal()
    assert link.toxics() == {}
    dial(mesh.clients["n1"]).close()


def test_mesh_without_a_server_raises_an_error(behind):
    with socket.socket() as closed:
        closed.bind((LOOPBACK, 0))  # bound but not listening, so connections are refused
        with pytest.raises(ConfigError, match="no toxiproxy answers"):
            Mesh(f"http://{address(closed)}", dict.fromkeys(("n1", "n2"), address(behind)), {})


@pytest.mark.parametrize(
    ("value", "says"),
    [
        ("n2", "'n2' is not id=host:port"),
        ("n2=127.0.0.1", "is not host:port"),
        ("n2=0.0.0.0:1", "peer_routes: no node can connect to 0.0.0.0:1 of 'n2'"),
        ("n2=127.0.0.1:1,n3=127.0.0.1:1", "peer_routes: 'n2' and 'n3' have the same address"),
    ],
)
def test_a_wrong_route_is_refused(value, says):
    with pytest.raises(ConfigError) as caught:
        load(None, {}, {"peer_routes": value})
    assert says in caught.value.message


def test_ctrl_c_during_the_start_leaves_no_server_behind(tmp_path, monkeypatch):
    subprocess = Mock()
    monkeypatch.setattr("chaos.toxiproxy.launch.subprocess", subprocess)
    monkeypatch.setattr("chaos.toxiproxy.launch._responds", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        start_server(tmp_path)
    subprocess.Popen.return_value.kill.assert_called_once()
