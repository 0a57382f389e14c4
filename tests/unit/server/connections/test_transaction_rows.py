"""Transactions and WATCH that share a batch have the same effects as on their own: real proposers and state machines."""

from __future__ import annotations

import socket
from types import SimpleNamespace

import pytest

from raftkv import fast
from raftkv.machine.batch import PLAIN, TXN, groups, header
from raftkv.server.client_state import LINEARIZABLE, Consistency
from raftkv.server.connections.batch_reader import BatchReader
from raftkv.server.connections.pop_batches import PopBatcher
from raftkv.server.connections.transaction_rows import TransactionRows
from raftkv.versions import LATEST, V10
from tests.unit.server.connections.harness import Host, RequestQueue, resp
from tests.unit.server.test_forward_session import Cluster

pytestmark = pytest.mark.skipif(fast.FORM == "python", reason="only the C path scans transactions")

QUEUED = b"+OK\r\n+QUEUED\r\n"


def multi(*lines):
    return resp("MULTI", *lines, "EXEC")


class Server:
    """A member of a cluster, with a real batch reader and three clients."""

    def __init__(self, directory, member="a", version=LATEST):
        self.node, self.cluster = Host(directory), Cluster()
        node, member = self.node, self.cluster.nodes[member]
        self.cluster.log.append(header(1000, version))
        self.cluster.a.machine.apply(1, self.cluster.log[0])
        self.cluster.settle()
        node.machine, node.forwarder, node.shards = member.machine, member.forwarder, SimpleNamespace(number=0)
        node.machine.spills, node.slowlog.threshold_us = False, -1
        node.requests.lane = lambda *_: (0, 2)
        node.readers.of = lambda _consistency: node.requests
        self.reader = reader = BatchReader.__new__(BatchReader)
        reader._node, reader._pops, reader._transactions = node, PopBatcher(node), TransactionRows(node)
        self.peers = [node.connect() for _ in range(3)]

    def send(self, *inputs):
        """Let the batch reader find one input for each of the first clients."""
        pairs, self.reader._socket_states = [socket.socketpair() for _ in inputs], {}
        for (near, far), peer, data in zip(pairs, self.peers, inputs, strict=False):
            state = self.reader._socket_states[near.fileno()] = peer.client.socket_state
            state.owner = peer.connection
            far.sendall(data)
        self.reader._read_sockets([(near.fileno(), 1) for near, _ in pairs])
        for near, far in pairs:
            near.close()
            far.close()

    def finish(self):
        self.cluster.run_loop()
        self.cluster.settle()
        return [peer.read() for peer in self.peers]

    def ask(self, *inputs):
        self.send(*inputs)
        return self.finish()[: len(inputs)]

    def last_entry(self):
        return [(group.kind, group.commands) for group in groups(self.cluster.log[-1])]

    def counts(self):
        metrics = self.node.metrics
        return (
            {name: (stat.calls, stat.failed) for name, stat in metrics.statistics().commands.items()},
            (metrics.errors, metrics.bytes_in, metrics.bytes_out),
            [(peer.state, peer.client.socket_state.commands, peer.client.watches) for peer in self.peers],
        )


def test_transactions_and_watches_are_one_group_with_other_writes(tmp_path):
    server = Server(tmp_path)
    server.ask(resp("PING"))
    replies = server.ask(resp("INCR n"), multi("INCR n"), resp("watch n m"))
    assert (replies, server.last_entry()) == ([b":1\r\n", QUEUED + b"*1\r\n:2\r\n", b"+OK\r\n"], [(PLAIN, 3)])


@pytest.mark.parametrize("member", "ab")
def test_rows_reply_and_count_like_the_general_path(tmp_path, member):
    rounds = [
        (resp("WATCH a b"), resp("WATCH a"), resp("WATCH c")),
        (resp("WATCH a d"), multi("SET b 1", "LPUSH b x", "GET b"), multi("INCR c")),
        (multi("SET a 1"), multi("HSET h f v", "HGETALL h"), multi("MSET a 1 b 2", "DEL a b c")),
        (multi("SET a 2"), resp("WATCH"), multi("INCR a", "NOSUCH")),
    ]
    batched, single = Server(tmp_path, member), Server(tmp_path, member)
    single.node.routing.slow_path_only = True
    for inputs in rounds:
        assert batched.ask(*inputs) == single.ask(*inputs)
        assert batched.counts() == single.counts()


def test_an_earlier_row_of_the_batch_fails_a_watch(tmp_path):
    server = Server(tmp_path)
    server.ask(resp("WATCH n"), resp("WATCH n"))
    assert server.ask(multi("INCR n"), multi("INCR n")) == [QUEUED + b"*1\r\n:1\r\n", QUEUED + b"*-1\r\n"]


@pytest.mark.parametrize("member", "ab")
def test_later_input_waits_and_a_disconnect_affects_nobody_else(tmp_path, member):
    server = Server(tmp_path, member)
    server.send(*[multi("INCR n")] * 3)
    assert server.peers[0].send("ECHO a") == b""
    server.peers[1].disconnect()
    assert server.finish() == [QUEUED + b"*1\r\n:1\r\n$1\r\na\r\n", b"", QUEUED + b"*1\r\n:3\r\n"]


def test_a_row_that_is_not_run_takes_the_general_path_with_its_watches(tmp_path):
    server = Server(tmp_path)
    server.ask(resp("WATCH n"), resp("WATCH m"))
    for peer in server.peers:
        peer.client.watch_shards = dict.fromkeys(peer.client.watches, 1)
    server.send(multi("INCR m"), multi("INCR m"))
    server.peers[0].send("ECHO a")
    assert server.finish()[:2] == [QUEUED + b"*1\r\n:1\r\n$1\r\na\r\n", QUEUED + b"*-1\r\n"]
    assert server.last_entry() == [(TXN, 1), (TXN, 1)]


@pytest.mark.parametrize("case", ["version 10", "restricted user", "script", "tiering"])
def test_what_is_no_row(tmp_path, case):
    server = Server(tmp_path, version=V10 if case == "version 10" else LATEST)
    server.node.machine.spills = case == "tiering"
    if case == "restricted user":
        server.node.restrict("+@all ~n")
    assert server.ask(multi("EVAL return(1) 0" if case == "script" else "INCR n")) == [QUEUED + b"*1\r\n:1\r\n"]
    assert server.last_entry() == [(TXN, 1)]


def test_a_client_gets_its_read_path_back_after_exec(tmp_path):
    server = Server(tmp_path)
    client, stale = server.peers[0].client, RequestQueue()
    client.consistency = stale.consistency = Consistency("local")
    server.node.readers.of = {LINEARIZABLE: server.node.requests, client.consistency: stale}.get
    client.refresh_dispatch()
    for sent, reader in ((resp("WATCH n"), server.node.requests), (multi("INCR n"), stale)):
        server.ask(sent)
        assert server.peers[0].connection.reader is reader


def test_a_client_cannot_send_a_row_itself(tmp_path):
    assert Server(tmp_path).ask(resp("RAFT.GROUP k 0 x"))[0].startswith(b"-ERR unknown command")
