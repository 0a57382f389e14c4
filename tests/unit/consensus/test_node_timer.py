"""How a running node connects its reads to timers and links."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftkv.consensus.node import TICKS_PER_HEARTBEAT, RaftNode
from raftkv.consensus.transport.messages import (
    AppendEntries,
    FollowerReadRequest,
    ReadIndexRequest,
    ReadProbe,
    ReadProbeAck,
)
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


def probed(trio):
    return [flight.target for flight in trio.script.stage.network.flights if type(flight.message) is ReadProbe]


def test_a_timer_repeats_a_late_probe_and_stops_once_no_read_waits(trio):
    node, timers = connected(trio.replica())
    node.links.on_message("n3", ReadIndexRequest(1))
    delay_s, callback = timers.pop()
    assert (delay_s, timers) == (node._timing.heartbeat_s / TICKS_PER_HEARTBEAT, [])
    assert probed(trio) == ["n2"]
    trio.script.stage.members["n1"].clock.now += delay_s
    callback()
    assert probed(trio) == ["n2", "n2", "n3"]
    trio.run("settle")
    timers.pop()[1]()
    assert timers == []


@pytest.mark.parametrize("node_id", ["n1", "n3"])
def test_reads_do_not_shorten_the_wait_for_the_next_full_tick(trio, node_id):
    replica = trio.replica(node_id)
    before_s = replica.sleep_s()
    trio.run(f"read {node_id} GET x")
    replica.tick()
    assert not replica.reads.idle
    assert replica.sleep_s() == before_s > 0


@pytest.mark.parametrize(("message", "notices"), [(FollowerReadRequest(1, 1), 0), (ReadIndexRequest(1), 1)])
def test_a_reply_that_commits_the_entries_replaces_the_commit_notice(trio, message, notices):
    leader, flights = trio.replica(), trio.script.stage.network.flights
    progress = leader.replication.progress["n3"]
    progress.sent_commit = leader.core.committed - 1
    leader.receive("n3", message)
    for flight in [flight for flight in flights if type(flight.message) is ReadProbe]:
        leader.receive("n2", ReadProbeAck(flight.message.term, flight.message.round))
    leader.advance()
    assert [type(flight.message) for flight in flights].count(AppendEntries) == notices
    assert progress.sent_commit == leader.core.committed


@pytest.mark.parametrize(("version", "kind"), [(V9, ReadIndexRequest), (V10, FollowerReadRequest)])
def test_a_follower_sends_a_request_that_its_leader_understands(trio, version, kind):
    connected(trio.replica("n3"), peer_version=version)
    trio.run("read n3 GET x")
    assert [type(flight.message) for flight in trio.script.stage.network.flights] == [kind]


def test_a_timer_starts_a_round_that_had_to_pause(trio):
    node, timers = connected(trio.replica(), round_trips={"n2": 0.04, "n3": 0.04})
    trio.run("read n1 GET x", "read n1 GET x")
    assert node.replica.reads.rounds_total == 1
    _round_timer, (_, callback) = timers
    callback()
    assert node.replica.reads.rounds_total == 2
