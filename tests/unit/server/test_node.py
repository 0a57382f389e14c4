"""The wiring of a whole node, in this process: the order of its lifecycle, and what settings and events reach."""

from __future__ import annotations

import asyncio
import socket
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import count
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from persistence.directory import DataDirectory
from raftkv.config import Settings
from raftkv.machine.modes import modes_group
from raftkv.server.access import AccessControl, load_bootstrap_users
from raftkv.server.client_state import ClientRegistry, PendingGroup
from raftkv.server.disk import open_disk
from raftkv.server.memory import HeapTrimmer
from raftkv.server.node import ServerNode
from raftkv.server.process import ClientSupervisor, client_supervisor
from raftkv.server.telemetry import Metrics, Progress, containment, logs
from raftkv.server.tls import NodeTls
from raftkv.server.writes import EVENTUAL_MARK
from raftkv.util.clock import SystemClock


@pytest.fixture(autouse=True)
def _keep_process_state(monkeypatch):
    """A node enables containment and configures logging for the whole process."""
    monkeypatch.setattr(containment, "enable", Mock())
    monkeypatch.setattr(logs, "configure", Mock())
    monkeypatch.setattr(client_supervisor, "clients_possible", lambda wanted: min(wanted, 500))


@pytest.fixture
def peer_socket():
    """Holds the node's peer address until it is closed."""
    with socket.create_server(("127.0.0.1", 0)) as held:
        yield held


def make_node(path, peer_socket):
    address = f"127.0.0.1:{peer_socket.getsockname()[1]}"
    settings = Settings(
        node_id="n1",
        data_dir=path,
        peers={"n1": address},
        peer_listen=address,
        peer_advertise=address,
        disk_reserve_bytes=0,
        disk_low_bytes=0,
        heartbeat_ms=10,
        election_timeout_ms=50,
    )
    directory = DataDirectory.open(str(path), node_id="n1", cluster_id=settings.cluster_id, new_disk_id="d1")
    clock, metrics, clients = SystemClock(), Metrics(), ClientRegistry()
    progress = Progress(clock.monotonic)
    disk = open_disk(settings, directory, clock, metrics, progress)
    access, tls = AccessControl(settings, clock, clients, metrics), NodeTls(settings, Mock(), clock.monotonic)
    users = load_bootstrap_users(settings)
    return ServerNode(settings, directory, clock, metrics, clients, disk, None, progress, access, users, tls)


@asynccontextmanager
async def running(path, peer_socket):
    node = make_node(path, peer_socket)
    peer_socket.close()
    try:
        await node.start(Mock(), AsyncMock())
        yield node
    finally:
        await node.stop()


async def make_eventual(node, number):
    done = asyncio.Event()
    node.forwarder.submit(PendingGroup(modes_group([number]), [], 2, lambda *_: done.set()))
    await asyncio.wait_for(done.wait(), 30)


def record(calls, name, owner, method):
    original = getattr(owner, method)

    def recorded():
        calls.append(name)
        return original()

    setattr(owner, method, recorded)


def test_shutdown_transfers_leadership_before_closing_clients_and_closes_the_logs_last(tmp_path, peer_socket):
    calls = []

    async def scenario():
        async with running(tmp_path, peer_socket) as node:
            await make_eventual(node, 1)
            group = node.group
            node.clients.add(MagicMock(id=1, close=lambda: calls.append("clients")))
            record(calls, "housekeeping", node._housekeeper, "stop")
            record(calls, "disk poller", group.disk_monitor, "drain")
            record(calls, "acl", node.acl_replicator, "drain")
            record(calls, "leadership", group.replica_service, "drain")
            record(calls, "replicas", node.replicas, "stop")
            record(calls, "watches", node.watch_service, "stop")
            record(calls, "eventual", node.eventual, "stop")
            record(calls, "raft", group.raft, "stop")
            record(calls, "directory", group._directory, "close")
            record(calls, "sockets", node.batch_reader, "close")

    asyncio.run(scenario())
    assert ", ".join(calls) == (
        "housekeeping, disk poller, acl, leadership, clients, replicas, watches, eventual, raft, directory, sockets"
    )


def test_a_node_whose_peer_address_is_in_use_serves_nobody_and_stops_cleanly(tmp_path, peer_socket):
    async def scenario():
        node, listener = make_node(tmp_path, peer_socket), Mock()
        with pytest.raises(OSError, match="in use"):
            await node.start(listener, AsyncMock())
        await node.stop()
        listener.open.assert_not_called()

    asyncio.run(scenario())


def test_changed_settings_reach_every_component_before_connections_are_refreshed(tmp_path, peer_socket):
    async def scenario():
        async with running(tmp_path, peer_socket) as node:
            seen = []
            node.clients.add(
                MagicMock(id=1, refresh_dispatch=lambda: seen.extend((node.settings, node.access.settings)))
            )
            changed = replace(
                node.settings,
                request_timeout_ms=7000,
                disk_slow_ms=3000,
                slowlog_max_len=3,
                slowlog_log_slower_than=4,
                analytics=False,
                maxclients=5,
                loglevel="debug",
            )
            node.change_settings(changed)
            assert seen == [changed, changed]
            timed = (node.forwarder, node.calls, node.blocked_clients, node.replicator.replica.core.timing)
            assert [item.request_s for item in timed] == [7.0] * 4
            assert (node.slowlog.max_len, node.slowlog.threshold_us, node.clients_max) == (3, 4, 5)
            assert (node.metrics.slow_syncs.bound_s, node.account.sampler.enabled) == (3.0, False)
            assert logs.configure.call_args.args[0] == "debug"

    asyncio.run(scenario())


def test_eventual_databases_open_on_demand_and_their_clients_reconnect(tmp_path, peer_socket):
    async def scenario():
        async with running(tmp_path, peer_socket) as node:
            assert node.eventual is None
            node.replicator.links.on_application("n2", EVENTUAL_MARK + b"\xc1")  # ignored, and not a protocol error
            clients = [MagicMock(id=number, db=number) for number in (1, 2)]
            for client in clients:
                node.clients.add(client)
            await make_eventual(node, 2)
            assert 2 in node.eventual
            assert [client.close.called for client in clients] == [False, True]

    asyncio.run(scenario())


# ---------------------------------------------------------------- ClientSupervisor
def supervise(*clients, **settings):
    log, metrics = Mock(), Metrics()
    registry = Mock(__iter__=lambda _self: iter(clients), memory=Mock(limit=1 << 30))
    return ClientSupervisor(Settings(**settings), registry, Mock(monotonic=lambda: 100.0), metrics, log), metrics, log


@pytest.mark.parametrize(("timeout", "closed"), [(0, [False] * 3), (10, [True, False, False])])
def test_only_idle_clients_that_await_no_reply_time_out(timeout, closed):
    clients = [
        Mock(socket_state=Mock(last_interaction=last), awaits_output=waits)
        for last, waits in ((89, False), (91, False), (0, True))
    ]
    supervisor, metrics, _ = supervise(*clients, timeout=timeout)
    supervisor.step()
    assert [client.close.called for client in clients] == closed
    assert metrics.idle_clients_closed == sum(closed)


def test_a_limit_is_warned_of_when_it_is_set_and_not_at_other_changes():
    supervisor, _, log = supervise(maxclients=100)
    risky = Settings(maxclients=900, client_output_buffer_limit=1 << 20)
    assert not log.warning.called
    supervisor.apply_settings(risky)
    supervisor.apply_settings(replace(risky, timeout=1))
    assert (supervisor.clients_max, log.warning.call_count) == (500, 2)


def test_a_node_without_maxmemory_returns_the_holes_that_requests_leave(tmp_path, peer_socket):
    async def scenario():
        async with running(tmp_path, peer_socket) as node:
            released = asyncio.Event()
            node.group._entry_trimmer = trimmer = HeapTrimmer(count(0, 2**32).__next__, released.set)
            trimmer.check(0, 0)
            await asyncio.wait_for(released.wait(), 30)

    asyncio.run(scenario())
