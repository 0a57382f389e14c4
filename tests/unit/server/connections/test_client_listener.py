"""The client listener during recovery, on real sockets."""

from __future__ import annotations

import asyncio
import socket
import time
from contextlib import suppress
from unittest import mock

import pytest

import raftkv.server.commands  # noqa: F401 -- fills the table
from raftkv.access.users import User
from raftkv.config import Secret, Settings
from raftkv.server.access import AccessControl
from raftkv.server.client_state import ClientRegistry
from raftkv.server.connections import listener as listener_module
from raftkv.server.connections.listener import ClientListener
from raftkv.server.telemetry import Metrics, Progress
from raftkv.util.clock import SystemClock
from tests.ports import free_ports


class Serving(asyncio.Protocol):
    """Stands in for the node's connection: records the handshake state and echoes its input."""

    def __init__(self, known) -> None:
        self.known = known

    def connection_made(self, transport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.transport.write(b"served " + data)


def run(scenario, **settings):
    """Run ``scenario(listener, connect)`` with a listener on a free port."""

    async def main():
        progress = Progress(lambda: 0.0)  # once time has passed, the reply also has a rate
        progress.begin("snapshot")
        progress.update(1 << 20, 2 << 20)
        [port] = free_ports(1)
        settings_ = Settings(
            listen=f"127.0.0.1:{port}", peer_listen="127.0.0.1:1", http_listen="127.0.0.1:2", **settings
        )
        listener = make_listener(settings_, progress)
        await listener.listen()
        try:
            await asyncio.wait_for(scenario(listener, lambda: asyncio.open_connection("127.0.0.1", port)), 30)
        finally:
            listener.close()

    asyncio.run(main())


def make_listener(settings, progress):
    clients, metrics = ClientRegistry(), Metrics()
    access = AccessControl(settings, SystemClock(), clients, metrics)
    access.audit_log = mock.Mock()
    return ClientListener(settings, clients, metrics, progress, access)


LOADING = b"-LOADING raftkv is loading its data from disk (snapshot: 1.0 of 2.0 MiB (50%)); nothing was done\r\n"


@pytest.mark.parametrize("to", ["127.0.0.1", "::1"])
def test_ipv6_wildcard_listener_also_accepts_ipv4(to):
    async def scenario():
        [port] = free_ports(1)
        settings = Settings(
            listen=f"[::]:{port}",
            peer_listen="127.0.0.1:1",
            http_listen="127.0.0.1:2",
            advertise=f"127.0.0.1:{port}",
            insecure=True,
        )
        listener = make_listener(settings, Progress(time.monotonic))
        await listener.listen()
        try:
            reader, writer = await asyncio.open_connection(to, port)
            writer.write(b"PING\r\n")
            assert (await reader.readline()).startswith(b"-LOADING")
            writer.close()
        finally:
            listener.close()

    asyncio.run(scenario())


def test_every_command_gets_a_loading_reply_in_order():
    async def scenario(_listener, connect):
        reader, writer = await connect()
        writer.write(b"PING\r\n*2\r\n$3\r\nGET\r\n$1\r\nk\r\n*1\r\n$4\r\nEX")
        assert await reader.readexactly(2 * len(LOADING)) == 2 * LOADING
        writer.write(b"EC\r\n")
        assert await reader.readexactly(len(LOADING)) == LOADING
        writer.close()

    run(scenario)


def test_a_client_socket_has_keepalive_probes_and_no_nagle_delay():
    async def scenario(listener, connect):
        reader, writer = await connect()
        writer.write(b"PING\r\n")
        await reader.readline()
        (accepted,) = [client.transport.get_extra_info("socket") for client in listener.loading_clients]
        assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        writer.close()

    run(scenario)


def test_forbidden_command_is_rejected_and_audited():
    async def scenario(listener, connect):
        listener.node.access.replace_users({"default": User(enabled=True, nopass=True)})
        reader, writer = await connect()
        writer.write(b"GET k\r\n")
        assert (await reader.readline()).startswith(b"-NOPERM")
        listener.node.access.audit_log.record_refusal.assert_called_once()
        writer.close()

    run(scenario)


def test_early_client_is_handed_over_without_reconnecting():
    async def scenario(listener, connect):
        early, half = await connect(), await connect()
        for _, writer in (early, half):
            writer.write(b"PING\r\n")
        for reader, _ in (early, half):
            await reader.readline()
        half[1].write(b"*2\r\n$3\r\nGET\r\n")
        await asyncio.sleep(0.05)
        listener.open(Serving, range(16).__contains__)
        late = await connect()
        for reader, writer in (early, late):
            writer.write(b"x")
            assert await reader.readexactly(8) == b"served x"
            writer.close()
        assert await half[0].read() == b""  # closed because it was in the middle of a command

    run(scenario)


def test_client_accepted_just_as_the_node_starts_serving_is_served(monkeypatch):
    """The event loop calls connection_made one iteration after it creates the protocol."""

    class Overtaken(listener_module.LoadingConnection):
        def __init__(self, listener, *rest):
            super().__init__(listener, *rest)
            asyncio.get_running_loop().call_soon(listener.open, Serving, range(16).__contains__)

    monkeypatch.setattr(listener_module, "LoadingConnection", Overtaken)

    async def scenario(listener, connect):
        reader, writer = await connect()
        writer.write(b"x")
        assert await reader.readexactly(8) == b"served x"
        assert not listener.loading_clients
        writer.close()

    run(scenario)


@pytest.mark.parametrize("command", [b"multi", b"CLIENT REPLY OFF", b"READONLY", b"READ LOCAL"])
def test_connection_with_a_rejected_stateful_command_is_not_handed_over(command):
    """A later SET would otherwise run in a state that the client did not intend, such as outside its transaction."""

    async def scenario(listener, connect):
        reader, writer = await connect()
        writer.write(b"GET k\r\n" + command + b"\r\n")
        for _ in range(2):
            assert (await reader.readline()).startswith(b"-LOADING")
        listener.open(Serving, range(16).__contains__)
        writer.write(b"SET k v\r\n")
        with suppress(ConnectionResetError):  # the SET reached a closed socket
            assert await reader.readline() == b""
        writer.close()

    run(scenario)


def test_handshake_commands_work_and_their_state_carries_over():
    """Every client library sends them before its first command, and gives up if they fail."""

    async def scenario(listener, connect):
        reader, writer = await connect()
        writer.write(
            b"GET k\r\nAUTH wrong\r\nHELLO 3 AUTH default swordfish SETNAME app\r\nSELECT 3\r\nCLIENT SETINFO lib-name x\r\n"
        )
        assert await reader.readline() == b"-NOAUTH Authentication required.\r\n"
        assert (await reader.readline()).startswith(b"-WRONGPASS")
        assert (await reader.readuntil(b"raftkv_version")).startswith(b"%8\r\n$6\r\nserver")
        await reader.readline(), await reader.readline(), await reader.readline()
        assert await reader.readexactly(10) == b"+OK\r\n" * 2
        writer.write(b"INFO\r\nGET k\r\n")
        output = await reader.readuntil(LOADING)
        assert b"\r\nloading:1\r\n" in output
        assert b"\r\nloading_loaded_perc:50.00\r\n" in output
        served = []
        listener.open(lambda known: served.append(known) or Serving(known), range(16).__contains__)
        writer.write(b"x")
        assert await reader.readexactly(8) == b"served x"
        [known] = served
        assert (known.authenticated, known.proto, known.db, known.name, known.lib_name) == (True, 3, 3, "app", "x")
        writer.close()

    run(scenario, requirepass=Secret("swordfish"))


@pytest.mark.parametrize(("recovered", "reply"), [(64, b"served x"), (16, b"")])
def test_a_connection_is_closed_if_the_log_has_yet_to_add_its_database(recovered, reply):
    async def scenario(listener, connect):
        reader, writer = await connect()
        writer.write(b"SELECT 256\r\nSELECT 63\r\n")
        assert await reader.readuntil(b"+OK\r\n") == b"-ERR DB index is out of range\r\n+OK\r\n"
        listener.open(Serving, range(recovered).__contains__)
        writer.write(b"x" if reply else b"")
        assert await reader.read(8) == reply
        writer.close()

    run(scenario, databases=64)


def test_a_database_beyond_the_settings_may_still_be_in_the_log():
    async def scenario(listener, connect):
        reader, writer = await connect()
        writer.write(b"SELECT 40\r\n")
        assert (await reader.readline()).startswith(b"-LOADING")
        listener.open(Serving, range(64).__contains__)
        assert await reader.read(8) == b"", "later writes would go to database 0"
        writer.close()

    run(scenario)


def test_invalid_resp_gets_an_error_and_is_closed():
    async def scenario(listener, connect):
        reader, writer = await connect()
        writer.write(b"*1\r\n!3\r\n")
        assert (await reader.read()).startswith(b"-ERR Protocol error")
        writer.close()
        assert not listener.loading_clients

    run(scenario)


def test_unauthenticated_client_may_not_declare_a_large_argument():
    async def scenario(_listener, connect):
        reader, writer = await connect()
        writer.write(b"*1\r\n$100000000\r\n")
        assert b"unauthenticated" in await reader.read()
        writer.close()

    run(scenario, requirepass=Secret("swordfish"))


def test_loading_connections_are_limited(monkeypatch):
    monkeypatch.setattr(listener_module, "MAX_LOADING_CLIENTS", 2)

    async def scenario(listener, connect):
        held = [await connect() for _ in range(2)]
        for reader, writer in held:
            writer.write(b"PING\r\n")
            await reader.readline()
        reader, writer = await connect()
        assert await reader.read() == b"-ERR max number of clients reached\r\n"
        assert len(listener.loading_clients) == 2
        for _, item in (*held, (reader, writer)):
            item.close()

    run(scenario)


def test_closing_the_listener_closes_loading_connections():
    async def scenario(listener, connect):
        reader, writer = await connect()
        writer.write(b"PING\r\n")
        await reader.readline()
        listener.close()
        assert await reader.read() == b""
        writer.close()
        with pytest.raises(ConnectionError):
            await connect()

    run(scenario)


@pytest.mark.parametrize(
    ("standalone", "cluster_enabled", "mode"),
    [(False, True, b"cluster"), (True, True, b"standalone"), (False, False, b"standalone")],
)
def test_the_mode_during_recovery_is_that_of_the_port(standalone, cluster_enabled, mode):
    async def scenario(listener, connect):
        listener.standalone = standalone
        reader, writer = await connect()
        writer.write(b"HELLO 2\r\nINFO\r\n")
        replies = await reader.readuntil(b"loading:1")
        assert b"mode\r\n$%d\r\n%b\r\n" % (len(mode), mode) in replies
        assert b"redis_mode:" + mode in replies
        writer.close()

    run(scenario, cluster_enabled=cluster_enabled)
