"""Features register their own clean-up, which runs when the connection closes or sends RESET."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from raftkv.machine.changes import Interest
from raftkv.server.client_state import CHANNEL
from raftkv.server.telemetry import containment
from raftkv.server.watch import WatchService


def fail(_client):
    raise RuntimeError("a bug")


def subscribe(node, client):
    node.pubsub.subscribe(client, CHANNEL, [b"news"], wait=False)


def reset(peer):
    assert peer.send("RESET") == b"+RESET\r\n"


def disconnect(peer):
    peer.disconnect()


@pytest.mark.parametrize("leave", [reset, disconnect])
@pytest.mark.parametrize(
    ("attach", "count"),
    [
        (lambda node, peer: subscribe(node, peer.client), lambda node: node.pubsub.count(CHANNEL, b"news")),
        (lambda _, peer: peer.send("CLIENT TRACKING ON"), lambda node: len(node.tracking.clients)),
        (lambda node, peer: node.account.monitors.add(peer.client), lambda node: len(node.account.monitors.clients)),
    ],
    ids=["pubsub", "tracking", "monitor"],
)
def test_a_feature_releases_its_state_each_time_it_was_attached(node, peer, attach, count, leave):
    for step in (reset, leave):
        attach(node, peer)
        assert count(node) == 1
        step(peer)
        assert count(node) == 0


@pytest.mark.parametrize("leave", [reset, disconnect])
def test_a_watch_ends(node, peer, leave):
    async def scenario():
        raft = SimpleNamespace(replica=SimpleNamespace(core=SimpleNamespace(applied=0)))
        service = WatchService(raft, node.machine, None, lambda: node.settings, node.clock.monotonic)
        await service.watch(peer.client, [Interest(0, b"k", False)], None)
        assert node.machine.runner.observers
        leave(peer)
        assert not node.machine.runner.observers
        assert not peer.client.is_watcher

    asyncio.run(scenario())


def test_registration_and_blocking_slot_survive_reset_and_are_released_once_on_close(node, peer):
    for _ in range(2):
        peer.send("BLPOP jobs 0")
        node.unblock(b"*-1\r\n")
    peer.read()
    reset(peer)
    assert node.clients.get(peer.client.id) is peer.client
    node.blocked_clients.release.assert_not_called()
    peer.disconnect()
    assert node.clients.count == 0
    node.blocked_clients.release.assert_called_once_with(peer.client.id)


def test_unused_features_are_not_called(node, peer):
    node.pubsub = node.tracking = node.watch_service = node.blocked_clients = node.account.monitors = None
    peer.disconnect()
    assert node.clients.count == 0


def test_a_feature_that_the_client_has_left_does_not_disturb_other_clients(node, peer):
    other = node.connect()
    peer.send("CLIENT TRACKING ON", "CLIENT TRACKING OFF")
    other.send("CLIENT TRACKING ON")
    peer.disconnect()
    assert list(node.tracking.clients) == [other.client.id]


def test_cleanups_run_in_registration_order_even_if_one_raises(peer, monkeypatch):
    errors, ran = [], []
    monkeypatch.setattr(containment, "handle", lambda where, _error: errors.append(where))
    peer.client.on_close("first", lambda _: ran.append("first"))
    peer.client.on_close("broken", fail)
    peer.client.on_close("last", lambda _: ran.append("last"), on_reset=True)
    peer.disconnect()
    assert (ran, errors) == (["first", "last"], ["connection"])


def test_a_failed_reset_leaves_the_remaining_cleanups_for_close(node, peer, monkeypatch):
    monkeypatch.setattr(containment, "handle", lambda *_: None)
    peer.client.on_close("broken", fail, on_reset=True)
    subscribe(node, peer.client)
    assert peer.send("RESET").startswith(b"-UNKNOWN internal error")
    assert peer.transport.closed
    peer.disconnect()
    assert node.pubsub.count(CHANNEL, b"news") == 0
