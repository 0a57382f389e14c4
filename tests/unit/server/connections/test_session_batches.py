"""Session requests that share a batch have the same effects as on their own: real proposers and state machines."""

from __future__ import annotations

import socket

import pytest

from raftkv import fast
from raftkv.errors import UnknownOutcomeError
from raftkv.fast.plain import SESSION, WRITE
from raftkv.machine.batch import OPEN, PLAIN, RUN, TXN, Group, SessionRequest, encode_group, header
from raftkv.server.client_state import PendingGroup, PendingRequest, SessionBatch, pipelined_requests
from raftkv.server.connections.state import CLOSED, FAST, WAITING
from raftkv.versions import V4
from tests.unit.server.connections.harness import Host, resp
from tests.unit.server.test_forward_session import Cluster, Write

pytestmark = pytest.mark.skipif(fast.FORM == "python", reason="only the C path scans these requests")

LIMIT = 1 << 20


class Server:
    """A member of a cluster with one open session, and the clients of that member."""

    def __init__(self, directory, member="a", **limits):
        self.node, self.cluster = Host(directory, client_output_buffer_limit=LIMIT), Cluster(**limits)
        self.node.slowlog.threshold_us = -1
        self.member = self.cluster.nodes[member]
        self.node.forwarder = self.member.forwarder
        self.cluster.log.append(header(1000, V4) + encode_group(Group(OPEN, 0, 0, b"", numbers=(1 << 40,))))
        self.session = self.cluster.a.machine.apply(1, self.cluster.log[0])[0].decode()
        self.peers = []

    def request(self, sequence, command):
        return resp(f"RAFT.SESSION RUN {self.session} {sequence} 0 {command}")

    def read(self, inputs, lane=(0, 2)):
        """Connect one client per input, and return what the batch reader finds on their sockets."""
        pairs, states = [socket.socketpair() for _ in inputs], {}
        for (near, far), data in zip(pairs, inputs, strict=True):
            self.peers.append(peer := self.node.connect())
            state = states[near.fileno()] = peer.client.socket_state
            state.owner, state.lane = peer.connection, lane
            peer.client.db, peer.client.proto = lane
            far.sendall(data)
        found = fast.read_sockets([(number, 1) for number in states], states, LIMIT, 0.0, self.node.routing.table)
        for pair in pairs:
            for end in pair:
                end.close()
        return found

    def submit(self, *numbered, lane=(0, 2)):
        """Submit requests, each given as (sequence, command), in one batch."""
        (found,), _ = self.read([self.request(*request) for request in numbered], lane)
        self.member.forwarder.submit(SessionBatch(found, LIMIT, self.node.metrics, self.node.account))

    def submit_singly(self, *numbered, lane):
        self.node.routing.slow_path_only = True
        for request in numbered:
            self.peers.append(peer := self.node.connect())
            peer.client.db, peer.client.proto = lane
            peer.connection.data_received(self.request(*request))

    def take_pipeline(self, data, lane=(0, 2)):
        """Connect a client, and return the batch that its input forms, if any."""
        self.read([data], lane)
        return pipelined_requests(self.peers[-1].client.socket_state, data, LIMIT, self.node.routing.table)

    def finish(self):
        self.cluster.run_loop()
        self.cluster.settle()
        return [peer.read() for peer in self.peers]

    def effects(self):
        return (
            self.finish(),
            self.cluster.log,
            {name: (stat.calls, stat.failed) for name, stat in self.node.metrics.statistics().commands.items()},
            (self.node.metrics.errors, self.node.metrics.bytes_in, self.node.metrics.bytes_out),
            [entry.argv for entry in self.node.slowlog.get()],
            {key: count.uses for key, count in self.node.account.sampler.windows.open.keys.items()},
            [
                (peer.state, peer.client.socket_state.commands, peer.client.socket_state.last_command)
                for peer in self.peers
            ],
        )


@pytest.mark.parametrize("lane", [(0, 2), (3, 3)])
@pytest.mark.parametrize("member", "ab")
@pytest.mark.parametrize("case", ["usual", "slow log", "refused by the session"])
def test_a_batch_logs_replies_and_counts_like_the_general_path(tmp_path, lane, member, case):
    commands = ("INCR n", "GETDEL none", "LPUSH n x", "EVAL return(7) 0", "ZINCRBY z 1.5 m", "incr n")
    numbered = [*enumerate(commands, 1), (1, "INCR n")]
    batched, single = Server(tmp_path, member), Server(tmp_path, member)
    for server in (batched, single):
        server.node.account.sampler.enable(True)
        server.node.slowlog.threshold_us = 0 if case == "slow log" else -1
        if case.startswith("refused"):
            server.session = "f" * 32
    batched.submit(*numbered, lane=lane)
    single.submit_singly(*numbered, lane=lane)
    assert batched.effects() == single.effects()


@pytest.mark.parametrize("lane", [(0, 2), (3, 3)])
@pytest.mark.parametrize("member", "ab")
@pytest.mark.parametrize("threshold_us", [-1, 0])
@pytest.mark.parametrize("third", ["GETDEL none", "LPUSH n x"], ids=["no error", "an error"])
def test_the_requests_of_one_client_form_a_batch(tmp_path, lane, member, threshold_us, third):
    batched, single = Server(tmp_path, member), Server(tmp_path, member)
    for server in (batched, single):
        server.node.account.sampler.enable(True)
        server.node.slowlog.threshold_us = threshold_us
    data = b"".join(map(batched.request, (1, 2, 3, 1), ("INCR n", "ZINCRBY z 1.5 m", third, "INCR n")))
    found = batched.take_pipeline(data, lane)
    batched.member.forwarder.submit(SessionBatch(found, LIMIT, batched.node.metrics, batched.node.account))
    single.read([data], lane)
    single.peers[0].connection.data_received(data)
    assert [server.peers[0].send("ECHO later") for server in (batched, single)] == [b""] * 2
    assert batched.effects() == single.effects()


def test_a_pipeline_with_anything_else_or_of_a_restricted_user_forms_none(tmp_path):
    server = Server(tmp_path)
    one = server.request(1, "INCR n")
    for rest in resp("GET n"), one[:-1], server.request(2, "BLPOP l 0"), resp("MULTI", "INCR n", "EXEC"):
        assert server.take_pipeline(one + rest) is None
    server.node.restrict("+@all ~n")
    assert server.take_pipeline(one * 2) is None


def test_the_batch_of_one_client_keeps_its_order_through_a_change_of_leader(tmp_path):
    server = Server(tmp_path)
    found = server.take_pipeline(b"".join(server.request(number, f"RPUSH list {number}") for number in (1, 2, 3)))
    server.member.forwarder.submit(SessionBatch(found, LIMIT, server.node.metrics, server.node.account))
    server.cluster.run_loop()
    server.cluster.elect("c")
    server.cluster.a.lose_proposals()
    assert (server.finish(), server.cluster.stored()) == ([b":1\r\n:2\r\n:3\r\n"], [b"1", b"2", b"3"])


def test_only_a_single_request_of_an_unrestricted_user_joins(tmp_path):
    server = Server(tmp_path)
    one = server.request(1, "INCR n")
    others = [one * 2, one + resp("GET n"), resp("GET n") + one, one[:-1], server.request(1, "BLPOP l 0")]
    others.append(resp("MULTI", "INCR n") + server.request(1, "EXEC"))
    batches, rest = server.read([one, resp("INCR n"), *others, one])
    assert [(len(rows), kind) for _, _, rows, _, kind, _ in batches] == [(2, SESSION), (1, WRITE)]
    assert [data for _, data in rest] == others
    server.node.restrict("+@all ~n")
    assert server.read([one])[0] == []


def test_other_requests_of_the_entry_get_their_own_replies(tmp_path):
    server = Server(tmp_path)
    writes = [Write([], [b"INCR", b"n"]) for _ in range(3)]
    for at, write in enumerate(writes):
        server.member.forwarder.submit(write)
        server.submit((2 * at + 1, "INCR n"), (2 * at + 2, "INCR n"))
    assert server.finish() == [b":%d\r\n" % number for number in (2, 3, 5, 6, 8, 9)]
    assert ([write.reply for write in writes], len(server.cluster.log)) == ([b":1\r\n", b":4\r\n", b":7\r\n"], 2)


@pytest.mark.parametrize("member", "ab")
def test_later_input_waits_and_a_disconnect_affects_nobody_else(tmp_path, member):
    server = Server(tmp_path, member)
    server.submit((1, "INCR n"), (2, "INCR n"), (3, "INCR n"))
    talkative, gone, _ = server.peers
    assert talkative.send("ECHO a") == b""
    gone.disconnect()
    assert server.finish() == [b":1\r\n$1\r\na\r\n", b"", b":3\r\n"]
    assert [peer.state for peer in server.peers] == [FAST, CLOSED, FAST]


def test_a_batch_survives_a_change_of_leader(tmp_path):
    server = Server(tmp_path)
    server.submit((1, "RPUSH list 1"), (2, "RPUSH list 2"))
    server.cluster.run_loop()
    server.peers[0].send("ECHO a")
    server.cluster.elect("c")
    server.cluster.a.lose_proposals()
    assert server.peers[0].state is WAITING
    assert (server.finish(), server.cluster.stored()) == ([b":1\r\n$1\r\na\r\n", b":2\r\n"], [b"1", b"2"])


def test_a_failed_entry_fails_every_request(tmp_path):
    server = Server(tmp_path)
    server.submit((1, "INCR n"), (2, "INCR n"))
    server.cluster.run_loop()
    server.member.proposed.pop()[1](None, UnknownOutcomeError("lost"))
    assert server.finish() == [b"-UNKNOWN lost\r\n"] * 2


def test_a_busy_leader_refuses_only_the_requests_that_do_not_fit(tmp_path):
    server = Server(tmp_path, pending_bytes_max=100)
    server.submit((1, "INCR n"), (2, "SET k " + "v" * 100), (3, "INCR n"))
    assert [output.split()[0] for output in server.finish()] == [b":1", b"-TRYAGAIN", b":2"]


def test_the_rows_of_a_request_may_be_groups_of_any_kind(tmp_path):
    server, got = Server(tmp_path), []
    transaction = Group(TXN, 0, 2, resp("INCR n", "INCR n"))
    pipeline = Group(PLAIN, 0, 1, resp("INCR n"))
    groups = [transaction, pipeline._replace(run=SessionRequest(bytes.fromhex(server.session), 1, 0)), transaction]

    class Mixed(PendingRequest):
        is_shared, group, sizes, complete = True, Group(RUN, 0, 0, b""), (2, 1, 2), got.extend

    server.member.forwarder.submit(Mixed([], b"".join(map(encode_group, groups)), 0))
    server.member.forwarder.submit(PendingGroup(pipeline, None, 2, lambda result, _error: got.append(result)))
    server.finish()
    assert got == [[1, 2], (b":3\r\n", b":3\r\n"), [4, 5], [6]]
