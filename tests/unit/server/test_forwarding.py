"""Forwarding without a session, as below cluster version 4: two forwarders, and a wire that the test controls."""

from __future__ import annotations

import struct
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.errors import NodeStoppedError, NoLeaderError, ProtocolError, RaftKVError, UnknownOutcomeError
from raftkv.machine.batch import (
    FORWARDED,
    OPEN,
    PLAIN,
    RUN,
    TXN,
    WATCH,
    Group,
    SessionRequest,
    WatchedKey,
    encode_group,
    header,
)
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_command
from raftkv.protocol.replies import NIL_ARRAY, OK
from raftkv.server.client_state.requests import PendingGroup, PendingRequest
from raftkv.server.writes import forwarding as forwarding_module
from raftkv.server.writes.forwarding import Forwarder
from raftkv.versions import LATEST, V3
from tests.unit.examples import examples

SET = [b"SET", b"k", b"v"]


class Clock:
    def __init__(self) -> None:
        self.now = 100.0

    def monotonic(self) -> float:
        return self.now


class FakeRaft:
    """A fake Raft node for a forwarder, controlled through plain attributes."""

    def __init__(self, node_id: str, boot_id: str) -> None:
        self.me = type("Me", (), {"node_id": node_id, "boot_id": boot_id})()
        self.is_leader = False
        self.leader_id = ""
        self.refusal_error: RaftKVError | None = None
        self.links = self
        self.answers_arrive = True
        self.silent: set[str] = set()
        self.core = type("Core", (), {"term": 1, "halted": ""})()
        self.replica = type("Replica", (), {"transfer": SimpleNamespace(target=""), "core": self.core})()
        self.replica.pending = 0
        self.sent: list[tuple[str, bytes]] = []
        self.answers: list[bool] = []

    def refusal(self) -> RaftKVError | None:
        return NodeStoppedError(self.core.halted) if self.core.halted else self.refusal_error

    def is_alive(self, peer: str) -> bool:
        return peer not in self.silent

    def both_ways(self, _peer: str) -> bool:
        return self.answers_arrive

    def send_application(self, peer: str, data: bytes, *, answers: bool = False) -> bool:
        self.sent.append((peer, data))
        self.answers.append(answers)
        return True


class Proposals:
    def __init__(self) -> None:
        self.requests: list[PendingRequest] = []
        self.not_proposed: list[PendingRequest] = []

    def add(self, request: PendingRequest) -> None:
        self.requests.append(request)

    def take_back(self) -> list[PendingRequest]:
        taken, self.not_proposed = self.not_proposed, []
        return taken


class Counters:
    commands_forwarded = 0
    protocol_errors = 0

    def record_requests(self, requests: list[PendingRequest], started: float) -> None:
        """Accounting, which these tests ignore."""


class Node:
    """A forwarder with fakes for all its dependencies."""

    def __init__(self, node_id: str, boot: str = "0123456789abcdef0123") -> None:
        self.clock = Clock()
        self.raft = FakeRaft(node_id, boot)
        self.proposals = Proposals()
        self.soon: list[Any] = []
        counters = Counters()
        machine = StateMachine()
        machine.cluster_version = V3
        self.forwarder = Forwarder(
            self.raft,
            machine,
            self.proposals,
            self.clock,
            counters,
            self.soon.append,
            request_s=5.0,
            account=counters,
        )

    def run_loop(self) -> None:
        soon, self.soon[:] = list(self.soon), []
        for work in soon:
            work()

    def deliver_to(self, other: Node) -> None:
        """Deliver everything that this node has sent, in order."""
        sent, self.raft.sent[:] = list(self.raft.sent), []
        for _, data in sent:
            other.forwarder.on_message(self.raft.me.node_id, data)


class RecordingRequest(PendingRequest):
    __slots__ = ("got",)

    def __init__(self) -> None:
        super().__init__([SET], None, 0)
        self.got: list[Any] = []

    def complete_raw(self, replies: bytes) -> None:
        self.got.append(replies)

    def fail(self, error: Any) -> None:
        self.got.append(error)


def follower_and_leader() -> tuple[Node, Node]:
    follower, leader = Node("f"), Node("l")
    follower.raft.leader_id = "l"
    leader.raft.leader_id, leader.raft.is_leader = "l", True
    return follower, leader


def assert_write_completes(follower, leader):
    """Check that a write reaches the leader and that its reply comes back."""
    request = RecordingRequest()
    follower.forwarder.submit(request)
    follower.run_loop()
    follower.deliver_to(leader)
    leader.proposals.requests[0].complete_values([OK])
    leader.run_loop()
    leader.deliver_to(follower)
    assert request.got == [b"+OK\r\n"]
    assert leader.raft.answers[-1], "a full link would drop it"
    assert not follower.raft.answers[-1]


def test_a_write_fails_when_its_leader_was_replaced_and_is_silent():
    """The client can then continue with the new leader instead of waiting for the deadline."""
    follower, leader = follower_and_leader()
    request = RecordingRequest()
    follower.forwarder.submit(request)
    follower.run_loop()
    follower.raft.silent.add("l")
    follower.forwarder.step()
    assert request.got == [], "there is no new leader yet"
    follower.raft.leader_id = "other"
    follower.forwarder.step()
    [error] = request.got
    assert isinstance(error, UnknownOutcomeError)
    leader.forwarder.on_message("f", follower.raft.sent[0][1])
    leader.proposals.requests[0].complete_values([OK])
    leader.run_loop()
    leader.deliver_to(follower)
    assert request.got == [error], "a late response is ignored"


def test_a_deposed_leader_that_is_reachable_is_awaited():
    follower, leader = follower_and_leader()
    request = RecordingRequest()
    follower.forwarder.submit(request)
    follower.run_loop()
    follower.raft.leader_id = "other"
    follower.forwarder.step()
    assert request.got == []
    follower.deliver_to(leader)
    leader.proposals.requests[0].complete_values([OK])
    leader.run_loop()
    leader.deliver_to(follower)
    assert request.got == [b"+OK\r\n"]


def test_a_write_goes_to_the_leader_and_its_reply_comes_back():
    follower, leader = follower_and_leader()
    assert_write_completes(follower, leader)


def test_a_node_that_is_not_a_member_fails_writes_immediately():
    node = Node("f")
    request = RecordingRequest()
    node.forwarder.submit(request)
    node.run_loop()
    assert not request.got, "a leader may be found"
    node.raft.refusal_error = NoLeaderError("no member of the cluster yet")
    node.forwarder.step()
    [error] = request.got
    assert (error.code, error.definite) == ("CLUSTERDOWN", True)


def test_a_deposed_leader_returns_a_forwarded_write_to_its_origin():
    follower, leader = follower_and_leader()
    request, results = RecordingRequest(), []
    run = Group(PLAIN, 0, 1, encode_command(SET), run=SessionRequest(b"s" * 16, 1, 0))
    follower.forwarder.submit(request)
    follower.forwarder.submit(PendingGroup(run, [SET], 2, lambda result, error: results.append((result, error))))
    follower.run_loop()
    follower.deliver_to(leader)
    leader.raft.is_leader, leader.raft.leader_id = False, "n"
    leader.forwarder.take_back(leader.proposals.requests)
    leader.run_loop()
    assert [peer for peer, _ in leader.raft.sent] == ["f"], "it is not passed on to the new leader from here"
    leader.deliver_to(follower)
    assert not request.got
    assert not results

    new = Node("n")
    follower.raft.leader_id = "n"
    follower.forwarder.retry()
    follower.deliver_to(new)
    new.proposals.requests[0].complete_values([OK])
    new.proposals.requests[1].complete([(b"+OK\r\n", b"+OK\r\n")])
    new.run_loop()
    new.deliver_to(follower)
    assert request.got == [b"+OK\r\n"]
    assert bytes(results[0][0]) == b"+OK\r\n"


def test_a_deposed_leader_forwards_nothing_ahead_of_the_writes_that_it_has_not_proposed():
    """A client's input can be read after the node has stepped down, and before the change of leader is reported."""

    class Earlier(RecordingRequest):
        def successors(self):
            return [later]

    deposed, leader = follower_and_leader()
    earlier, later = Earlier(), RecordingRequest()
    earlier.raw, deposed.proposals.not_proposed = encode_command(SET), [earlier]
    deposed.forwarder.submit(later)
    deposed.run_loop()
    deposed.forwarder.take_back(deposed.proposals.take_back())
    deposed.run_loop()
    deposed.deliver_to(leader)
    for number, request in enumerate(leader.proposals.requests):
        request.complete_values([number] * request.count)
    leader.run_loop()
    leader.deliver_to(deposed)
    assert (earlier.got, later.got) == ([b":0\r\n"], [b":1\r\n"])


def test_a_response_to_an_earlier_incarnation_is_ignored():
    follower, leader = follower_and_leader()
    follower.forwarder.submit(RecordingRequest())
    follower.run_loop()
    follower.deliver_to(leader)

    restarted = Node("f", boot="fedcba98765432100000")
    restarted.raft.leader_id = "l"
    request = RecordingRequest()
    restarted.forwarder.submit(request)
    restarted.run_loop()
    leader.proposals.requests[0].complete_values([OK])
    leader.run_loop()
    leader.deliver_to(restarted)
    assert not request.got, "its own request has not even reached the leader"


def test_a_write_that_finds_no_leader_in_time_fails_definitely():
    follower = Node("f")
    request = RecordingRequest()
    follower.forwarder.submit(request)
    follower.run_loop()
    follower.clock.now += 5.1
    follower.forwarder.step()
    assert [type(item) for item in request.got] == [NoLeaderError]


def test_a_broken_link_leaves_the_outcome_unknown():
    follower, _ = follower_and_leader()
    request = RecordingRequest()
    follower.forwarder.submit(request)
    follower.run_loop()
    follower.forwarder.on_link("l", False)
    assert [item.definite for item in request.got] == [False]


def test_a_write_is_not_sent_while_its_response_could_not_arrive():
    follower, _ = follower_and_leader()
    follower.raft.answers_arrive = False
    request = RecordingRequest()
    follower.forwarder.submit(request)
    follower.run_loop()
    assert (request.got, follower.raft.sent) == ([], [])
    follower.raft.answers_arrive = True
    follower.forwarder.on_link("l", True)
    assert len(follower.raft.sent) == 1


def test_a_node_that_halted_refuses_writes_and_says_why():
    follower, _ = follower_and_leader()
    follower.raft.core.halted = "state diverged"
    request = RecordingRequest()
    follower.forwarder.submit(request)
    follower.run_loop()
    assert [type(item) for item in request.got] == [NodeStoppedError]
    assert "state diverged" in str(request.got[0])
    assert not follower.raft.sent


def test_a_repeatedly_rejected_write_fails_at_its_deadline():
    follower, leader = follower_and_leader()
    leader.raft.core.halted = "the disk is full"
    request = RecordingRequest()
    follower.forwarder.submit(request)
    follower.run_loop()
    for _ in range(100):
        follower.deliver_to(leader)
        leader.run_loop()
        leader.deliver_to(follower)
        follower.clock.now += 0.1
        follower.forwarder.step()
        follower.run_loop()
    assert [type(item) for item in request.got] == [NoLeaderError]
    assert not leader.proposals.requests


def test_a_write_too_large_to_forward_is_rejected_locally(monkeypatch):
    follower, _ = follower_and_leader()
    monkeypatch.setattr(forwarding_module, "ENTRY_BYTES_MAX", len(encode_command(SET)) - 1)
    request = RecordingRequest()
    follower.forwarder.submit(request)
    follower.run_loop()
    (error,) = request.got
    assert (error.code, error.definite) == ("ERR", True)
    assert follower.raft.sent == []


# ------------------------------------------------------------------ malformed messages
def forwarded(
    *groups: bytes, numbers: Any = None, protos: Any = None, entry: Any = None, answers: Any = (), term: Any = 1
):
    numbers = list(range(1, len(groups) + 1)) if numbers is None else numbers
    protos = [2] * len(numbers) if protos is None else protos
    entry = header(0) + b"".join(groups) if entry is None else entry
    return msgspec.msgpack.encode([numbers, protos, entry, list(answers), term])


def group(kind: int, data: bytes = b"", commands: int = 1, database: int = 0, head: bytes = b"") -> bytes:
    return struct.pack("!BBII", kind, database, commands, len(head) + len(data)) + head + data


GOOD = encode_group(Group(PLAIN, 0, 1, encode_command(SET)))
RUN_HEAD = struct.pack("!16sQQB", b"s" * 16, 1, 0, PLAIN)
MALFORMED = {
    "no msgpack": b"\xc1",
    "not a message": msgspec.msgpack.encode({"a": 1}),
    "an entry that ends in its header": forwarded(GOOD, entry=b"\0"),
    "an entry of another version": forwarded(entry=bytes((0, LATEST + 1)) + bytes(8) + GOOD, numbers=[1]),
    "more numbers than groups": forwarded(GOOD, numbers=[1, 2]),
    "more groups than numbers": forwarded(GOOD, GOOD, numbers=[1]),
    "fewer versions than numbers": forwarded(GOOD, protos=[]),
    "an invalid RESP version": forwarded(GOOD, protos=[4]),
    "a group that ends early": forwarded(GOOD[:-1]),
    "a group of an unknown kind": forwarded(group(99)),
    "what is not RESP": forwarded(group(PLAIN, b"hello, this is not RESP")),
    "fewer commands than declared": forwarded(group(PLAIN, encode_command(SET), 2)),
    "more commands than declared": forwarded(group(PLAIN, encode_command(SET) * 2, 1)),
    "half a command behind the last": forwarded(group(PLAIN, encode_command(SET) + b"*1\r\n$1", 1)),
    "a reply instead of a command": forwarded(group(PLAIN, b"+this is a reply\r\n")),
    "an error instead of a command": forwarded(group(PLAIN, b"-ERR this is a reply\r\n")),
    "nothing instead of a command": forwarded(group(PLAIN, b"*-1\r\n" + bytes(0), 0), GOOD),
    "a command without arguments": forwarded(group(PLAIN, b"*0\r\n*1\r\n$8\r\nFLUSHALL\r\n", 2)),
    "a number for a name": forwarded(group(PLAIN, b"*2\r\n:123\r\n$3\r\nabc\r\n")),
    "a command in a command": forwarded(group(PLAIN, b"*1\r\n*1\r\n$4\r\nPING\r\n")),
    "an invalid database": forwarded(group(PLAIN, encode_command(SET), database=16)),
    "a watch in an invalid database": forwarded(encode_group(Group(TXN, 0, 0, b"", (WatchedKey(99, b"k", 1),)))),
    "a watch of nothing": forwarded(group(WATCH, commands=0)),
    "a session's request without a command": forwarded(group(RUN, commands=0, head=RUN_HEAD)),
    "a group that only the leader makes": forwarded(encode_group(Group(FORWARDED, 0, 0, b"", numbers=(1, 1, 0)))),
    "a good request before a bad one": forwarded(GOOD, group(PLAIN, b"*1\r\n$5\r\nhalf")),
}


@pytest.mark.parametrize("data", MALFORMED.values(), ids=MALFORMED)
def test_a_malformed_message_is_rejected_as_a_whole_without_side_effects(data):
    follower, leader = follower_and_leader()
    with pytest.raises(ProtocolError):
        leader.forwarder.on_message("f", data)
    assert leader.proposals.requests == []
    leader.run_loop()
    assert_write_completes(follower, leader)


def test_the_requests_of_a_malformed_message_fail_definitely():
    follower, leader = follower_and_leader()
    requests = [RecordingRequest(), RecordingRequest()]
    for request in requests:
        follower.forwarder.submit(request)
    follower.run_loop()
    ((_, data),) = follower.raft.sent
    damaged = data.replace(b"$3", b"$9")
    with pytest.raises(ProtocolError, match="2 requests"):
        leader.forwarder.on_message("f", damaged)
    leader.run_loop()
    leader.deliver_to(follower)
    assert [(error.code, error.definite) for request in requests for error in request.got] == [("ERR", True)] * 2


@pytest.mark.parametrize(
    ("asked", "answer"),
    [
        (RecordingRequest, [None]),
        (RecordingRequest, [None, None, 7]),
        (lambda: Group(PLAIN, 0, 1, encode_command(SET), run=SessionRequest(b"s" * 16, 1, 0)), [None, [b"+OK\r\n"]]),
        (lambda: Group(OPEN, 0, 0, b"", numbers=(1000,)), [None]),
        (lambda: Group(WATCH, 0, 1, encode_command([b"k"])), [b"+OK\r\n"]),
        (lambda: Group(TXN, 0, 1, encode_command(SET)), [b"+OK\r\n"]),
    ],
)
def test_a_response_in_the_wrong_form_leaves_the_outcome_unknown(asked, answer):
    follower, _ = follower_and_leader()
    got: list[Any] = []
    request = asked()
    if isinstance(request, Group):
        request = PendingGroup(request, [SET], 2, lambda result, error: got.append(error))
    else:
        got = request.got
    follower.forwarder.submit(request)
    follower.run_loop()
    (number,) = follower.forwarder._sent
    with pytest.raises(ProtocolError, match="form"):
        follower.forwarder.on_message("l", forwarded(answers=[[number, *answer]]))
    assert [type(error) for error in got] == [UnknownOutcomeError]


def test_a_transaction_that_did_not_run_gets_a_nil_reply():
    follower, _ = follower_and_leader()
    got: list[Any] = []
    follower.forwarder.submit(PendingGroup(Group(TXN, 0, 0, b""), [], 2, lambda *item: got.append(item)))
    follower.run_loop()
    (number,) = follower.forwarder._sent
    follower.forwarder.on_message("l", forwarded(answers=[[number]]))
    assert got == [(NIL_ARRAY, None)]


@settings(deadline=None, max_examples=examples(300))
@given(st.sampled_from([forwarded(GOOD, GOOD), *MALFORMED.values()]), st.data())
def test_any_message_is_accepted_or_is_a_protocol_error(start, data):
    damaged = bytearray(start)
    for _ in range(data.draw(st.integers(0, 3))):
        damaged[data.draw(st.integers(0, len(damaged) - 1))] = data.draw(st.integers(0, 255))
    _, leader = follower_and_leader()
    try:
        leader.forwarder.on_message("f", bytes(damaged))
    except ProtocolError:
        assert leader.proposals.requests == []
    machine = StateMachine()
    for index, request in enumerate(
        leader.proposals.requests, 1
    ):  # the state machine may reject an accepted request, but must never halt on it
        entry = (
            request.group
            if request.group is not None
            else Group(PLAIN, request.database, len(request.commands), request.raw)
        )
        machine.apply(index, header(0) + encode_group(entry))
