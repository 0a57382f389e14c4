"""Transactions and session requests have the same effects on the fast path as on the general path."""

from __future__ import annotations

from functools import partial
from random import Random

import pytest

from raftkv import fast
from raftkv.errors import BusyError
from raftkv.machine.batch import OPEN, Group, encode_group, header
from raftkv.protocol.encoder import encode_commands
from raftkv.server.access import session_signature
from raftkv.server.client_state import SOCKET_BYTES, complete_entry
from raftkv.server.connections.pipelined_groups import PipelinedGroup
from raftkv.server.connections.state import CLOSED
from raftkv.versions import LATEST
from tests.repetition import scaled, soak_after
from tests.unit.fast.fast_twins import FAST_PATH_COMMANDS, damaged
from tests.unit.server.connections.harness import Host, resp

pytestmark = pytest.mark.skipif(fast.FORM == "python", reason="only the C path scans these requests")

OTHERS = (b"GETSET k v", b"EVAL return(1.5) 0", b"GETRANGE k", b"ECHO a", b"SELECT 1", b"NOPE", b"OBJECT ENCODING k")


class Server:
    """One connection to a leader that applies each request when the test says so."""

    def __init__(self, directory, *, scans=True, rules="", proto=2, slowlog=False, **settings):
        self.node = node = Host(directory, **settings)
        node.slowlog.threshold_us = 0 if slowlog else -1
        node.access._process_token = b"same"  # it is logged with the scripts of restricted users
        if not scans:
            node.routing.slow_path_only = True
        if rules:
            node.restrict(rules)
        self.peer = node.connect()
        self.peer.client.proto = proto
        self.log, self.scanned = [], 0
        self.session = self._apply(Group(OPEN, 0, 0, b"", numbers=(1 << 40,)))

    def _apply(self, group):
        self.log.append(header(1, LATEST) + encode_group(group))
        return self.node.machine.apply(len(self.log), self.log[-1])[0]

    def send(self, data, error=None):
        self.peer.connection.data_received(data)
        while self.node.requests:
            request = self.node.requests.pop(0)
            self.scanned += isinstance(request, PipelinedGroup) and request.parsed is None
            if error is not None or request.group is None:
                request.fail(error or BusyError("only groups run"))
            else:
                request.complete([self._apply(request.group)])
        return self.peer.read()

    def effects(self):
        statistics, client = self.node.metrics.statistics(), self.peer.client
        return (
            self.log[-3:],
            {name: (stat.calls, stat.failed, stat.rejected) for name, stat in statistics.commands.items()},
            statistics.errors,
            [entry.argv for entry in self.node.slowlog.get()],
            client.socket_state.commands,
            self.peer.state,
        )


def generate(rng, server):
    """Yield valid and invalid transactions and session requests."""
    session = server.session + session_signature(server.peer.client, server.session)
    for sequence in range(1, 40):
        numbers = rng.choice([(sequence, sequence - 1)] * 9 + [(sequence - 1, 0), (sequence, sequence), (1, -1)])
        identity = rng.choice([session] * 9 + [session[:32], session[:32] + b"0" * 32, b"f" * 32, b"g" * 32])
        run = [b"RAFT.SESSION", rng.choice((b"RUN", b"run")), identity, *(b"%d" % number for number in numbers)]
        commands = FAST_PATH_COMMANDS.generate(rng, rng.randint(1, 3))
        if rng.random() < 0.3:
            commands.insert(rng.randrange(2), rng.choice(OTHERS).split())
        shapes = ([run + commands[0]], [[b"MULTI"], *commands, [b"EXEC"]], [[b"multi"], *commands, [*run, b"EXEC"]])
        yield encode_commands(rng.choice(shapes))


@pytest.mark.parametrize("seed", soak_after(6, range(scaled(24))))
def test_both_paths_log_reply_and_count_alike(tmp_path, seed):
    rules = ("", "+@all -del ~k* ~a* ~b* ~l* ~s* ~h* &*", "", "+@all -exec ~* &*", "", "+@all -multi ~* &*")[seed % 6]
    rng, options = Random(seed), {"rules": rules, "proto": 2 + seed // 2 % 2, "slowlog": seed % 4 == 0}
    quick, slow = Server(tmp_path, **options), Server(tmp_path, scans=False, **options)
    packets = list(generate(rng, quick))
    for data in (*packets, damaged(rng.choice(packets), rng)):
        error = BusyError("full") if rng.random() < 0.1 else None
        assert quick.send(data, error) == slow.send(data, error), data
        assert quick.effects() == slow.effects(), data
        if quick.peer.client.transaction is not None:
            assert quick.send(resp("DISCARD")) == slow.send(resp("DISCARD"))
    assert (quick.scanned > 0, slow.scanned) == (True, 0)


def test_transactions_in_one_packet_are_in_flight_together(node, peer):
    assert peer.send("MULTI", "INCR a", "EXEC", "MULTI", "INCR b", "EXEC") == b""
    first, second = node.requests
    second.complete([[2]])
    first.complete([[1]])
    assert peer.read() == b"+OK\r\n+QUEUED\r\n*1\r\n:1\r\n+OK\r\n+QUEUED\r\n*1\r\n:2\r\n"


def test_a_transaction_waits_for_the_reads_before_it(node, peer):
    peer.send("GET k")
    peer.send("MULTI", "INCR k", "EXEC")
    assert len(node.requests) == 1


def test_a_transaction_keeps_its_watches(node, peer):
    peer.send("WATCH k")
    node.complete(7)
    peer.send("MULTI", "INCR k", "EXEC")
    assert [watched.index for watched in node.requests[0].group.watches] == [7]


def test_a_monitor_that_attaches_meanwhile_sees_the_transaction(node, peer):
    peer.send("MULTI", "INCR k", "EXEC")
    shown, monitor = [], node.connect()
    monitor.send("MONITOR")
    monitor.client.push = shown.append
    node.complete([1])
    assert [line.split()[3] for line in shown] == [b'"MULTI"', b'"INCR"', b'"EXEC"']


def test_the_keys_of_a_transaction_are_sampled(node, peer):
    node.account.sampler.enable(True)
    peer.send("MULTI", "INCR k", "EXEC")
    node.complete([1])
    usage = partial(node.account.sampler.histories.usage, now=node.account.sampler.now)
    assert usage((0, b"k")) != usage((0, b"other"))


def test_a_reply_above_the_limit_disconnects_the_client(tmp_path):
    server = Server(tmp_path, client_output_buffer_limit=1 << 20)
    assert server.send(resp("MULTI", f"SETRANGE k {1 << 20} x", "GET k", "EXEC")) == b""
    assert (server.scanned, server.peer.state) == (1, CLOSED)


def complete_in_one_entry(node, peer, *results):
    """Complete the oldest requests together, and return each write to the socket."""
    writes = []
    peer.transport.write = writes.append
    complete_entry([[node.requests.pop(0)] for _ in results], [*results])
    return writes


@pytest.mark.parametrize("sent", [2, 3])
def test_the_transactions_of_one_entry_reply_in_one_write(node, peer, sent):
    peer.send(*["MULTI", "INCR k", "EXEC"] * sent)
    assert complete_in_one_entry(node, peer, [1], [2]) == [
        b"+OK\r\n+QUEUED\r\n*1\r\n:1\r\n+OK\r\n+QUEUED\r\n*1\r\n:2\r\n"
    ]
    assert peer.connection.output.coalesced is None


def test_coalesced_replies_are_no_larger_than_a_socket_takes(node, peer):
    peer.send(*["MULTI", "GETDEL k", "EXEC"] * 3)
    writes = complete_in_one_entry(node, peer, *[[b"x" * (SOCKET_BYTES * 2 // 3)]] * 3)
    assert [len(data) <= SOCKET_BYTES for data in writes] == [True] * 3


def test_a_reply_above_the_limit_does_not_lose_the_earlier_ones(tmp_path):
    server = Server(tmp_path, client_output_buffer_limit=1 << 20)
    server.peer.send("MULTI", "INCR a", "EXEC", "MULTI", "GETDEL k", "EXEC")
    writes = complete_in_one_entry(server.node, server.peer, [1], [b"x" * (2 << 20)])
    assert (writes, server.peer.state) == ([b"+OK\r\n+QUEUED\r\n*1\r\n:1\r\n"], CLOSED)
