"""Clients that share a batch do not affect each other: real connections, proposers, forwarders and state machines."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftkv.commands.registry import TABLE
from raftkv.errors import CommandError
from raftkv.fast.plain import join_batch
from raftkv.machine.batch import groups
from raftkv.server.client_state import SharedBatch
from raftkv.server.connections.state import BATCHED, CLOSED, FAST
from raftkv.server.writes import forward_receiver
from raftkv.server.writes.cluster_version import screen
from raftkv.versions import V1, V3
from tests.unit.server.connections.harness import Host, resp
from tests.unit.server.test_forward_session import Cluster

LIMIT = 1 << 20
LANE = (0, 2)


@pytest.fixture
def node(tmp_path):
    return Host(tmp_path, client_output_buffer_limit=LIMIT)


@pytest.fixture
def cluster():
    return Cluster()


@pytest.fixture(params=["leader", "follower", "follower that applies first"])
def replicate(request, node, cluster):
    """Return a function that submits a batch at one member, and lets the cluster complete it."""
    member = cluster.a if request.param == "leader" else cluster.b
    member.record_requests = node.account.record_requests

    def run(batch):
        member.forwarder.submit(batch)
        cluster.run_loop()
        if request.param.endswith("first"):
            member.send()
            cluster.a.commit()
            member.catch_up()
        cluster.settle()

    return run


def share(node, *rows):
    """Connect one client per row, and return them with their batch. A row is commands separated by ``|``."""
    peers, batches = [node.connect() for _ in rows], []
    for peer, row in zip(peers, rows, strict=True):
        peer.client.socket_state.owner, peer.client.socket_state.lane = peer.connection, LANE
        assert join_batch(batches, peer.client.socket_state, resp(*row.split("|")), LIMIT, node.routing.table)
    (batch,) = batches
    return peers, SharedBatch(batch, LIMIT, node.metrics)


def outputs(peers):
    return [peer.read() for peer in peers]


def test_each_client_gets_its_own_replies(node, cluster, replicate):
    rows = ("INCR n", "INCR n|LPUSH n x|INCR n", "EVAL return(7) 0", "INCR n|GET n", "GETDEL none")
    peers, batch = share(node, *rows)
    replicate(batch)
    wrong = b"-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"
    expected = [b":1\r\n", b":2\r\n%b:3\r\n" % wrong, b":7\r\n", b":4\r\n$1\r\n4\r\n", b"$-1\r\n"]
    assert outputs(peers) == expected
    assert [group.commands for entry in cluster.log for group in groups(entry)] == [8]
    assert (node.metrics.stat(TABLE[b"INCR"]).calls, node.metrics.bytes_out) == (4, len(b"".join(expected)))


def test_a_reply_above_the_limit_disconnects_only_its_client(node, replicate):
    half = f"SETRANGE half {LIMIT * 2 // 3} x|GET half"
    peers, batch = share(node, "INCR n", f"SETRANGE big {LIMIT} x|GET big", half, half, "INCR n")
    replicate(batch)
    assert [peer.state for peer in peers] == [FAST, CLOSED, FAST, FAST, FAST]
    first, _, one, other, last = outputs(peers)
    assert (first, last, one) == (b":1\r\n", b":2\r\n", other)
    assert len(one) > LIMIT * 2 // 3


@pytest.mark.parametrize("version", [None, V3], ids=["in a session", "without a session"])
def test_replies_too_large_to_forward_together_still_arrive(node, cluster, monkeypatch, version):
    monkeypatch.setattr(forward_receiver, "REPLY_BYTES_MAX", 100)
    peers, batch = share(node, "INCR n", *["SETRANGE k 60 x|GET k"] * 2)
    cluster.b.machine.cluster_version = version or cluster.b.machine.cluster_version
    cluster.b.forwarder.submit(batch)
    cluster.run_loop()
    cluster.settle()
    assert outputs(peers) == [b":1\r\n", *[b":61\r\n$61\r\n%bx\r\n" % bytes(60)] * 2]


def test_a_reply_above_the_leaders_limit_comes_from_the_followers_own_apply(node, cluster, monkeypatch):
    leader, raws = cluster.a.forwarder, []
    leader._request_bytes_max = 0
    leader.apply_settings(SimpleNamespace(client_output_buffer_limit=100, request_timeout_ms=5000))
    reply = leader._receiver.reply
    monkeypatch.setattr(leader._receiver, "reply", lambda peer, sent: (raws.append(sent.raw), reply(peer, sent)))
    peers, batch = share(node, "SETRANGE k 200 x|GET k")
    cluster.b.forwarder.submit(batch)
    cluster.run_loop()
    cluster.settle()
    assert (raws, outputs(peers)) == ([None], [b":201\r\n$201\r\n%bx\r\n" % bytes(200)])


def test_a_client_that_disconnects_is_still_shown_to_monitors(node, replicate):
    shown = []
    monitor = node.connect()
    monitor.send("MONITOR")
    monitor.client.push = shown.append
    node.slowlog.threshold_us = 0
    peers, batch = share(node, "INCR a", "INCR b", "INCR c")
    peers[1].disconnect()
    replicate(batch)
    assert outputs(peers) == [b":1\r\n", b"", b":1\r\n"]
    assert [line.split()[-1] for line in shown] == [b'"a"', b'"b"', b'"c"']
    assert [entry.argv[1] for entry in node.slowlog.get(3)] == [b"c", b"b", b"a"]


def test_later_input_waits_for_the_row(node, replicate):
    (peer, _), batch = share(node, "INCR n", "INCR n")
    assert (peer.send("ECHO a", "INCR n"), peer.state, node.requests) == (b"", BATCHED, [])
    replicate(batch)
    assert (peer.read(), len(node.requests)) == (b":1\r\n$1\r\na\r\n", 1)


@pytest.mark.parametrize("origin", "ab")
@pytest.mark.parametrize("committed", [False, True])
def test_a_batch_in_flight_survives_a_change_of_leader(node, cluster, origin, committed):
    peers, batch = share(node, "RPUSH list 1", "RPUSH list 2|RPUSH list 3")
    cluster.nodes[origin].forwarder.submit(batch)
    cluster.run_loop()
    cluster.b.send()
    if committed:
        cluster.a.commit()
    if origin == "b":
        cluster.kill("a")
    cluster.elect("c")
    if origin == "a":
        cluster.a.lose_proposals()
    cluster.settle()
    assert (outputs(peers), cluster.stored()) == ([b":1\r\n", b":2\r\n:3\r\n"], [b"1", b"2", b"3"])


def test_a_busy_leader_refuses_only_the_rows_that_do_not_fit(node):
    cluster = Cluster(pending_bytes_max=100)
    peers, batch = share(node, "INCR n", "SET k " + "v" * 100, "INCR n")
    cluster.a.forwarder.submit(batch)
    cluster.run_loop()
    cluster.settle()
    first, refused, last = outputs(peers)
    assert (first, refused.split()[0], last) == (b":1\r\n", b"-TRYAGAIN", b":2\r\n")
    assert node.metrics.errors == {"TRYAGAIN": 1}


def test_a_command_that_is_too_new_is_refused_alone(node, cluster):
    peers, batch = share(node, "INCR n", "SETBIT k 1 1", "SETBIT k 1 1|INCR n")
    for request in screen(batch, V1, lambda _need: CommandError("too new")):
        cluster.a.forwarder.submit(request)
    cluster.run_loop()
    cluster.settle()
    assert outputs(peers) == [b":1\r\n", b"-ERR too new\r\n", b"-ERR too new\r\n:2\r\n"]


def test_a_response_with_too_few_replies_leaves_every_outcome_unknown(node):
    peers, batch = share(node, "INCR n", "INCR n")
    batch.complete_raw(b":1\r\n")
    assert [output.split()[0] for output in outputs(peers)] == [b"-UNKNOWN"] * 2


def test_a_client_disconnected_for_its_reply_joins_no_later_batch(node, replicate):
    # The socket stays open until the next loop iteration, so a later row's reply would take the dropped one's place.
    (peer,), batch = share(node, f"SETRANGE big {LIMIT} x|GET big")
    replicate(batch)
    assert peer.state is CLOSED
    assert not join_batch([], peer.client.socket_state, resp("GET other"), LIMIT, node.routing.table)
