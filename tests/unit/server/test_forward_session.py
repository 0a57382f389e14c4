"""Forwarding under a session: real forwarders, proposers and state machines around a log that the test commits."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec
import pytest

from raftkv.errors import ApplyFailedError, NodeStoppedError, NoLeaderError, Position, ProtocolError
from raftkv.machine.batch import ALARM, FORWARDED, TXN, WATCH, Group, WatchedKey, encode_group, groups, header
from raftkv.machine.machine import StateMachine
from raftkv.machine.origins import Skipped
from raftkv.protocol.encoder import encode, encode_command, encode_commands
from raftkv.server.client_state import PendingGroup, PendingRequest
from raftkv.server.writes import Forwarder, Proposer, forward_receiver, forwarding
from raftkv.server.writes.forward_protocol import GRACE_S
from raftkv.server.writes.forward_session import LEADER_WAIT_S
from raftkv.versions import V3, V4

REQUEST_S = 5.0


class Write(PendingRequest):
    """One pipeline of a connection. The connection is modelled as the list of its pending requests."""

    max_reply_bytes = 1 << 30

    def __init__(self, connection, *commands):
        super().__init__([list(command) for command in commands], None, 0)
        self.connection = connection
        self.reply = None
        connection.append(self)

    def successors(self):
        return self.connection[self.connection.index(self) + 1 :]

    @property
    def is_first(self):
        return self.connection[0] is self

    def complete(self, results):
        assert self.reply is None, "completed twice"
        self.reply = getattr(results[0], "replies", results[0])
        self.connection.remove(self)

    def fail(self, error):
        self.complete([error.code])


class Node:
    """Stands in for the Raft node, the clock and the metrics of one forwarder and its proposer."""

    commands_forwarded = 0

    def __init__(self, cluster, name, pending_bytes_max):
        self.cluster = cluster
        self.me = SimpleNamespace(node_id=name, boot_id=name * 20)
        self.links = self.replica = self
        self.core = SimpleNamespace(term=1, halted="", apply_paused="")
        self.transfer = SimpleNamespace(target="")
        self.leader_id = "a"
        self.proposed = []
        self.outbox = []
        self.link_is_full = False
        self.counted = []
        self.connection = []
        self.machine = StateMachine(collect_replies=False)
        self.machine.cluster_version = V4
        soon = cluster.soon.append
        self.proposer = Proposer(
            self,
            self.machine,
            self,
            self,
            soon,
            call_later=None,
            round_trip_s=lambda: 0.0,
            entry_bytes_max=1 << 16,
            pending_bytes_max=pending_bytes_max,
            refused=lambda requests: self.forwarder.take_back(requests),  # noqa: PLW0108 -- the forwarder is created next
            account=self,
        )
        self.forwarder = Forwarder(
            self,
            self.machine,
            self.proposer,
            self,
            self,
            soon,
            request_s=REQUEST_S,
            account=self,
            window_bytes=cluster.window_bytes,
        )

    @property
    def is_leader(self):
        return self.leader_id == self.me.node_id

    @property
    def pending(self):
        return len(self.proposed)

    def monotonic(self):
        return self.cluster.now

    def wall_ms(self):
        return 1000

    def refusal(self):
        return NodeStoppedError(self.core.halted) if self.core.halted else None

    def both_ways(self, peer):
        return peer not in self.cluster.dead

    is_alive = both_ways

    def send_application(self, peer, data, *, answers=False):
        if not self.link_is_full:
            self.outbox.append((peer, data))
        return not self.link_is_full

    def propose(self, entry, done):
        if self.is_leader and not self.transfer.target:
            self.proposed.append((entry, done))
        else:
            done(None, NoLeaderError("this node is not the leader"))

    def observe_batch(self, commands, size):
        """Ignored."""

    def record_requests(self, requests, started):
        self.counted += [write for write in requests if isinstance(write, Write)]

    # test actions
    def write(self, *commands, connection=None):
        request = Write(self.connection if connection is None else connection, *commands)
        self.forwarder.submit(request)
        self.cluster.run_loop()
        return request

    def push(self, value, connection=None):
        return self.write([b"RPUSH", b"list", value], connection=connection)

    def send(self):
        outbox, self.outbox = self.outbox, []
        for peer, data in outbox:
            if peer not in self.cluster.dead:
                self.cluster.nodes[peer].forwarder.on_message(self.me.node_id, data)
        self.cluster.run_loop()

    def commit(self):
        """Commit and apply what this node has proposed, and what it proposes next."""
        while self.proposed:
            self.catch_up()
            entry, done = self.proposed.pop(0)
            self.cluster.log.append(entry)
            done(self.machine.apply(len(self.cluster.log), entry), None)
            self.cluster.run_loop()

    def catch_up(self):
        for index in range(self.machine.index, len(self.cluster.log)):
            self.machine.apply(index + 1, self.cluster.log[index])
        self.cluster.run_loop()

    def lose_proposals(self):
        lost, self.proposed = self.proposed, []
        for _, done in lost:
            done(None, NoLeaderError("the entry was overwritten by another leader's entry"))
        self.cluster.run_loop()


class Cluster:
    def __init__(self, pending_bytes_max=1 << 24, window_bytes=1 << 30):
        self.window_bytes = window_bytes
        self.now = 0.0
        self.soon = []
        self.log = []
        self.dead = set()
        self.nodes = {name: Node(self, name, pending_bytes_max) for name in "abc"}
        self.a, self.b, self.c = self.nodes.values()

    @property
    def alive(self):
        return [node for name, node in self.nodes.items() if name not in self.dead]

    def run_loop(self):
        while self.soon:
            self.soon.pop(0)()

    def kill(self, name):
        self.dead.add(name)
        for node in self.alive:
            node.forwarder.on_link(name, False)

    def elect(self, name):
        for node in self.alive:
            node.core.term += 1
            node.leader_id, node.transfer.target = name, ""
            if not node.is_leader:
                node.forwarder.take_back(node.proposer.take_back())
            self.soon.append(node.forwarder.retry)
        self.run_loop()

    def advance(self, seconds):
        self.now += seconds
        for node in self.alive:
            node.forwarder.step()
        self.run_loop()

    def settle(self):
        for _ in range(6):
            for node in self.alive:
                node.send()
                node.commit()
            for node in self.alive:
                node.send()
                node.catch_up()
            self.advance(0.1)

    def stored(self):
        machine = StateMachine()
        for index, entry in enumerate(self.log, 1):
            machine.apply(index, entry)
        return machine.read(0, [[b"LRANGE", b"list", b"0", b"-1"]], 0, None)[0]


@pytest.fixture
def cluster():
    return Cluster()


def replies(*requests):
    return [request.reply for request in requests]


def test_the_leader_responds_before_the_origin_has_applied_anything(cluster):
    request = cluster.b.push(b"x")
    cluster.b.send()
    cluster.a.commit()
    cluster.a.send()
    assert request.reply == b":1\r\n"
    cluster.b.catch_up()
    assert cluster.b.counted == [request]


def script_that_differs_on_the_origin(cluster):
    cluster.b.machine.keyspace[0].set(b"key", b"own")
    cluster.a.machine.keyspace[0].set(b"key", b"leader")
    request = cluster.b.write([b"EVAL", b"return redis.call('GET', 'key')", b"0"])
    cluster.b.send()
    cluster.a.commit()
    cluster.b.catch_up()
    assert request.reply is None
    return request


def test_the_reply_to_a_script_is_the_leaders_even_if_the_origin_is_faster(cluster):
    request = script_that_differs_on_the_origin(cluster)
    cluster.advance(0.1)
    cluster.a.send()
    assert request.reply == b"$6\r\nleader\r\n"
    cluster.advance(2 * REQUEST_S)
    assert cluster.b.counted == [request]


@pytest.mark.parametrize("fault", ["broken link", "new leader", "lost response"])
def test_the_reply_to_a_script_is_the_origins_if_the_leader_gives_none(cluster, fault):
    request = script_that_differs_on_the_origin(cluster)
    if fault == "broken link":
        cluster.kill("a")
        cluster.run_loop()
    elif fault == "new leader":
        cluster.elect("c")
    else:
        cluster.advance(0.1)
        cluster.advance(LEADER_WAIT_S)
    assert request.reply == b"$3\r\nown\r\n"
    cluster.a.send()
    assert (cluster.b.counted, cluster.b.outbox) == ([request], [])


@pytest.mark.parametrize("successor", ["b", "c"], ids=["the origin is elected", "another node is elected"])
@pytest.mark.parametrize("committed", [0, 1, 2])
def test_writes_in_flight_survive_the_leader(cluster, committed, successor):
    requests = []
    for number in range(2):
        requests.append(cluster.b.push(b"%d" % number))
        cluster.b.send()
        if number < committed:
            cluster.a.commit()
    cluster.kill("a")
    requests.append(cluster.b.push(b"2"))
    cluster.elect(successor)
    requests.append(cluster.b.push(b"3"))
    cluster.settle()
    assert replies(*requests) == [b":1\r\n", b":2\r\n", b":3\r\n", b":4\r\n"]
    assert cluster.stored() == [b"0", b"1", b"2", b"3"]
    assert sorted(map(id, cluster.b.counted)) == sorted(map(id, requests))


def test_an_elected_origin_stops_using_its_session(cluster):
    cluster.b.push(b"x")
    cluster.kill("a")
    cluster.elect("b")
    cluster.settle()
    cluster.b.push(b"y")
    cluster.b.commit()
    assert [group.kind == FORWARDED for entry in cluster.log for group in groups(entry)] == [True, False]


@pytest.mark.parametrize(("interferes", "expected"), [(False, b"*1\r\n:1\r\n"), (True, b"*-1\r\n")])
def test_a_watched_transaction_gets_the_result_of_its_first_copy(cluster, interferes, expected):
    got = []

    def submit(group):
        cluster.b.forwarder.submit(PendingGroup(group, [], 2, lambda result, error: got.append(error or result)))
        cluster.run_loop()

    submit(Group(WATCH, 0, 1, encode_command([b"n"])))
    cluster.settle()
    if interferes:
        cluster.a.write([b"SET", b"n", b"5"])
    submit(Group(TXN, 0, 1, encode_commands([[b"INCR", b"n"]]), (WatchedKey(0, b"n", got.pop()),)))
    cluster.b.send()
    cluster.a.commit()
    cluster.kill("a")
    cluster.elect("c")
    cluster.settle()
    assert [encode(kverror, 2) for kverror in got] == [expected]


def test_a_batch_that_overtakes_a_lost_one_is_applied_after_it(cluster):
    first = cluster.b.push(b"0")
    cluster.b.outbox.clear()
    second = cluster.b.push(b"1")
    cluster.b.send()
    cluster.a.commit()
    assert cluster.stored() == []
    cluster.b.forwarder.on_link("a", False)
    cluster.settle()
    assert replies(first, second) == [b":1\r\n", b":2\r\n"]


def test_the_rest_of_a_partly_completed_batch_comes_from_the_log(cluster, monkeypatch):
    monkeypatch.setattr(forward_receiver, "MESSAGE_BYTES", 1)
    requests = [Write([], [b"INCR", b"n"]) for _ in range(3)]
    for request in requests:
        cluster.b.forwarder.submit(request)
    cluster.run_loop()
    cluster.b.send()
    cluster.a.commit()
    del cluster.a.outbox[1:]
    cluster.a.send()
    assert replies(*requests) == [b":1\r\n", None, None]
    cluster.b.catch_up()
    assert replies(*requests) == [b":1\r\n", b":2\r\n", b":3\r\n"]


@pytest.mark.parametrize(
    "change",
    [{"raw": encode_command([b"DECR", b"n"]), "parsed": None}, {"database": 1}],
    ids=["commands", "database"],
)
@pytest.mark.parametrize("name", ["a", "b"], ids=["leader", "follower"])
def test_the_log_decides_what_runs_if_a_request_has_changed_since_it_was_sent(cluster, name, change):
    origin, reported = cluster.nodes[name], []
    origin.machine.runner.on_reply_error = reported.append
    request = origin.write([b"INCR", b"n"])
    for field, value in change.items():
        setattr(request, field, value)
    origin.send()
    cluster.a.commit()
    for node in cluster.alive:
        node.catch_up()
        assert node.machine.read(0, [[b"GET", b"n"]], 0, None) == [b"1"]
    assert request.reply.startswith(b"-UNKNOWN")
    assert len(reported) == 1


def test_a_write_is_unknown_only_at_its_deadline_and_cannot_land_after_a_later_one(cluster):
    request = cluster.b.push(b"late")
    delayed, cluster.b.outbox = cluster.b.outbox, []
    cluster.advance(REQUEST_S)
    assert request.reply is None
    cluster.advance(GRACE_S)
    assert request.reply == "UNKNOWN"
    cluster.b.push(b"next")
    cluster.b.outbox += delayed
    cluster.settle()
    assert cluster.stored() == [b"next"]


def test_a_write_whose_copies_were_all_rejected_fails_definitely(cluster):
    cluster.a.transfer.target = "c"
    request = cluster.b.push(b"x")
    cluster.settle()
    cluster.b.send()
    cluster.a.send()
    cluster.advance(REQUEST_S + GRACE_S)
    assert request.reply == "CLUSTERDOWN"
    assert cluster.stored() == []


def test_a_busy_leader_rejects_one_batch_and_the_next_proceeds():
    cluster = Cluster(pending_bytes_max=200)
    requests = [cluster.b.push(value) for value in (b"0", b"1" * 200, b"2")]
    cluster.settle()
    assert replies(*requests) == [b":1\r\n", "TRYAGAIN", b":2\r\n"]


def test_a_refusal_is_not_passed_on_while_another_copy_may_be_applied():
    cluster = Cluster(pending_bytes_max=200)
    request = cluster.b.push(b"1" * 200)
    cluster.b.forwarder.on_link("a", False)
    cluster.b.forwarder.on_link("a", True)
    cluster.b.send()  # the second copy is refused, because the first one waits
    cluster.a.send()
    assert request.reply is None
    cluster.settle()
    assert request.reply == b":1\r\n"


def test_writes_wait_in_order_while_the_link_is_full(cluster):
    cluster.b.link_is_full = True
    requests = [cluster.b.push(b"0"), cluster.b.push(b"1")]
    cluster.b.link_is_full = False
    cluster.settle()
    assert replies(*requests) == [b":1\r\n", b":2\r\n"]
    assert cluster.b.commands_forwarded == 2


def test_an_origin_that_skips_its_batch_by_snapshot_does_not_repeat_it(cluster):
    request = cluster.b.push(b"0")
    cluster.b.send()
    cluster.a.commit()
    cluster.kill("a")
    cluster.b.machine.load(cluster.a.machine.dump())
    cluster.elect("b")
    later = cluster.b.push(b"1", connection=[])
    cluster.settle()
    assert replies(request, later) == [None, b":2\r\n"], "the lost reply does not hold up other writes"
    cluster.advance(REQUEST_S + GRACE_S)
    assert request.reply == "UNKNOWN"
    assert cluster.stored() == [b"0", b"1"]


def test_an_entry_that_fails_and_is_replayed_completes_once(cluster, monkeypatch):
    b = cluster.b
    snapshot = list(b.machine.dump())
    first, second = b.push(b"0"), b.push(b"1")
    for message in b.outbox[:]:
        b.outbox = [message]
        b.send()
        cluster.a.commit()
    b.machine.apply(1, cluster.log[0])
    with monkeypatch.context() as patch:
        patch.setattr(b.machine.runner, "run_rows", None)
        with pytest.raises(ApplyFailedError):
            b.machine.apply(2, cluster.log[1])
    cluster.run_loop()
    assert replies(first, second) == [b":1\r\n", None]
    b.machine.load(snapshot)
    b.catch_up()
    assert replies(first, second) == [b":1\r\n", b":2\r\n"]


def test_an_aborted_command_of_a_batch_completes_from_the_log_and_is_not_repeated(cluster):
    b = cluster.b
    request = b.write([b"INCR", b"n"], [b"RPUSH", b"list", b"x"], [b"INCR", b"n"])
    b.send()
    ((entry, _),) = cluster.a.proposed
    b.machine.apply(1, entry, [Position(1, 1)])
    cluster.run_loop()
    first, aborted, last = request.reply.splitlines()
    assert (first, b"internal error" in aborted, last) == (b":1", True, b":2")
    assert b.machine.apply(2, entry) == [Skipped.DUPLICATE]


def test_a_halted_origin_that_loses_the_leader_does_not_wait_for_the_deadline(cluster):
    request = cluster.b.push(b"x")
    cluster.b.core.halted = "the disk has failed"
    cluster.advance(0.1)
    assert request.reply is None, "the leader may still answer"
    cluster.kill("a")
    cluster.advance(0.1)
    assert request.reply == "UNKNOWN"


def test_a_leader_below_version_4_proposes_no_batch(cluster):
    cluster.a.machine.cluster_version = V3
    request = cluster.b.push(b"x")
    cluster.settle()
    assert cluster.log == []
    cluster.a.machine.cluster_version = V4
    cluster.settle()
    assert request.reply == b":1\r\n"


class ReleasedMessage(msgspec.Struct, array_like=True):
    numbers: list[int]
    protos: list[int]
    entry: bytes
    responses: list
    term: int = 0


def test_below_version_4_messages_and_entries_have_the_released_form(cluster):
    for node in cluster.alive:
        node.machine.cluster_version = V3
    cluster.b.push(b"x")
    ((_, data),) = cluster.b.outbox
    assert msgspec.msgpack.decode(data, type=ReleasedMessage).term == 1
    assert msgspec.msgpack.decode(data)[5:] == [None, []]
    cluster.b.send()
    assert FORWARDED not in [group.kind for group in groups(cluster.a.proposed[0][0])]


def test_a_batch_with_an_alarm_is_malformed(cluster):
    alarm = encode_group(Group(ALARM, 0, 1, encode_command([b"CLEAR", b"a", b"NOSPACE"])))
    with pytest.raises(ProtocolError, match="a batch holds"):
        cluster.a.forwarder.on_message("b", msgspec.msgpack.encode([[1], [2], header(0) + alarm, [], 1, [7, 1, 0, 1]]))
    cluster.run_loop()
    assert cluster.a.proposed == []


def test_an_alarm_between_writes_is_forwarded_outside_the_session(cluster):
    got = []
    alarm = Group(ALARM, 0, 1, encode_command([b"CLEAR", b"a", b"NOSPACE"]))
    requests = [Write([], [b"INCR", b"n"]), PendingGroup(alarm, [], 2, lambda *item: got.append(item))]
    for request in (*requests, last := Write([], [b"INCR", b"n"])):
        cluster.b.forwarder.submit(request)
    cluster.run_loop()
    cluster.settle()
    assert [group.kind for entry in cluster.log for group in groups(entry)] == [FORWARDED, ALARM, FORWARDED]
    assert (got, last.reply) == ([(0, None)], b":2\r\n")


def test_a_batch_is_no_larger_than_the_smallest_entry_limit(cluster):
    for _ in range(5):
        cluster.b.forwarder.submit(Write([], [b"SET", b"k", bytes(forwarding.BATCH_BYTES // 3)]))
    cluster.run_loop()
    assert len(cluster.b.outbox) == 3


class TestOwnClientsOfALeader:
    LARGE = b"." * (1 << 16)
    """Fills an entry, so that several are in flight."""

    def test_a_deposed_leader_forwards_its_lost_entries_before_later_writes(self, cluster):
        a = cluster.a
        requests = [a.push(b"0" + self.LARGE), a.push(b"1" + self.LARGE), a.push(b"2")]
        assert a.pending == 2
        cluster.elect("b")
        requests.append(a.push(b"3"))
        assert a.outbox == []
        a.lose_proposals()
        cluster.settle()
        assert replies(*requests) == [b":1\r\n", b":2\r\n", b":3\r\n", b":4\r\n"]

    def test_undecided_entries_do_not_hold_up_other_connections(self, cluster):
        cluster.a.push(b"0")
        cluster.elect("b")
        other = cluster.a.push(b"1", connection=[])
        cluster.a.send()
        cluster.b.commit()
        cluster.b.send()
        assert other.reply == b":1\r\n"

    def test_a_handover_is_invisible(self, cluster):
        a = cluster.a
        a.transfer.target = "b"
        requests = [Write(a.connection, [b"RPUSH", b"list", b"%d" % number + self.LARGE]) for number in range(3)]
        for request in requests:
            a.forwarder.submit(request)
        cluster.run_loop()
        cluster.elect("b")
        cluster.settle()
        assert replies(*requests) == [b":1\r\n", b":2\r\n", b":3\r\n"]

    def test_a_write_is_not_retried_after_a_later_one_of_its_connection(self, cluster):
        a = cluster.a
        first, second = a.push(b"0" + self.LARGE), a.push(b"1" + self.LARGE)
        a.proposed.pop(0)[1](None, NoLeaderError("the entry was overwritten by another leader's entry"))
        cluster.settle()
        assert replies(first, second) == ["CLUSTERDOWN", b":1\r\n"]


def test_writes_beyond_the_window_wait_at_their_node():
    cluster = Cluster(window_bytes=1000)
    writes = [cluster.b.push(bytes(40_000)) for _ in range(3)]
    for left in (3, 2, 1):
        assert (len(cluster.b.outbox), cluster.b.forwarder.pending_bytes()) == (1, left * len(writes[0].raw))
        cluster.b.send()
        cluster.a.commit()
        cluster.a.send()
    assert [write.reply for write in writes] == [b":1\r\n", b":2\r\n", b":3\r\n"]


def test_replies_beyond_the_window_come_from_the_log():
    cluster = Cluster(window_bytes=1000)
    write = cluster.b.write([b"SET", b"k", bytes(5000)], [b"GET", b"k"])
    cluster.b.send()
    cluster.a.commit()
    assert not cluster.a.outbox
    cluster.b.catch_up()
    assert write.reply == b"+OK\r\n$5000\r\n%b\r\n" % bytes(5000)
