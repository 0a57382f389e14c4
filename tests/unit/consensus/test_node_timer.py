"""How a running node connects its reads to timers and links."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftkv.consensus.node import TICKS_PER_HEARTBEAT, RaftNode
from raftkv.consensus.transport.messages import FollowerReadRequest, ReadIndexRequest
from raftkv.versions import V9, V10


def connected(replica, *, peer_version=V10, round_trips=()):
    """Return a node around ``replica``, and the list of the (delay, callback) pairs of its timers."""
    node, timers = RaftNode.__new__(RaftNode), []
    node.replica, node.me = replica, SimpleNamespace(node_id=replica.core.node_id, former=())
    node.links = SimpleNamespace(
        drop=None,
        set_members=lambda _members: None,
        round_trips=SimpleNamespace(seconds=dict(round_trips)),
        info={peer: SimpleNamespace(version=peer_version) for peer in replica.core.peers},
        connected=lambda _peer: True,
        both_ways=lambda _peer: True,
    )
    node._connect()
    node._timing, node._timer, node._is_idle = replica.core.timing, None, True
    node._loop = SimpleNamespace(call_later=lambda *timer: timers.append(timer))
    return node, timers


def test_a_read_index_request_shortens_the_wait_for_the_next_tick(trio):
    node, timers = connected(trio.replica())
    node.links.on_message("n3", ReadIndexRequest(1))
    assert [delay_s for delay_s, _ in timers] == [node._timing.heartbeat_s / TICKS_PER_HEARTBEAT]


@pytest.mark.parametrize(("version", "kind"), [(V9, ReadIndexRequest), (V10, FollowerReadRequest)])
def test_a_follower_sends_a_request_that_its_leader_understands(trio, version, kind):
    connected(trio.replica("n3"), peer_version=version)
    trio.run("read n3 GET x")
    assert [type(flight.message) for flight in trio.script.stage.network.flights] == [kind]


def test_a_timer_starts_a_round_that_had_to_pause(trio):
    node, timers = connected(trio.replica(), round_trips={"n2": 0.04, "n3": 0.04})
    trio.run("read n1 GET x", "read n1 GET x")
    assert node.replica.reads.rounds_total == 1
    ((_, callback),) = timers
    callback()
    assert node.replica.reads.rounds_total == 2
