"""Blocked clients and reply dispatch: when requests are resubmitted, and when elements are put back."""

from __future__ import annotations

import weakref
from unittest import mock

import msgspec
import pytest

from raftkv.errors import NoLeaderError, ProtocolError, UnknownOutcomeError
from raftkv.machine.batch import PLAIN, Group, SessionRequest, commands_in, encode_group, header
from raftkv.machine.blocked_clients import block_group
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards import orders
from raftkv.protocol.encoder import encode_commands
from raftkv.server.blocking import BLOCKING_MARK, BlockedClients, BlockedRequest, BlockingService, ReplyDispatcher
from raftkv.server.blocking.reply_dispatcher import MAX_ORIGINS, MAX_REPLY_BYTES, REPORT_WAIT_S, Message
from tests.unit.machine.shard_machines import DIRECTORY, SLOT

REPLY = (b"*2\r\n$1\r\nq\r\n$1\r\na\r\n",) * 2
NO_LEADER = NoLeaderError("no leader")
UNKNOWN_OUTCOME = UnknownOutcomeError("unknown outcome")


class Node:
    """A node whose submitted groups stay pending until the test settles them."""

    def __init__(self) -> None:
        self.now = 100.0
        self.directives: list[tuple[str, object]] = []
        self.timers: list[tuple[float, object]] = []
        self.ticks = 0
        self.clients = BlockedClients(b"n1/a", self.submit, self.tick, self.later, lambda: self.now, request_s=5.0)
        self.got: dict[int, list[object]] = {}
        self.blocked: list[int] = []

    def submit(self, group: Group, done) -> None:
        self.directives.append((b" | ".join(b" ".join(words) for words in commands_in(group)).decode(), done))

    def tick(self) -> None:
        self.ticks += 1

    def later(self, delay_s: float, work) -> None:
        self.timers.append((self.now + delay_s, work))

    def run(self, seconds: float) -> None:
        self.now += seconds
        while due := [timer for timer in self.timers if timer[0] <= self.now]:
            self.timers = [timer for timer in self.timers if timer[0] > self.now]
            for _, work in due:
                work()

    def wait(self, client: int, timeout_ms: int = 0, *, is_connected: bool = True, run=None) -> None:
        def done(reply, error) -> bool:
            if is_connected:
                self.got.setdefault(client, []).append(reply or error)
            return is_connected

        self.clients.block(
            client,
            BlockedRequest([b"BLPOP", b"q", b"0"], 0, timeout_ms, done, lambda: self.blocked.append(client), run),
        )

    def settle(self, result=1, error=None) -> str:
        """Complete the oldest submitted group and return its text."""
        text, done = self.directives.pop(0)
        done(result, error)
        return text


@pytest.fixture
def node() -> Node:
    return Node()


@pytest.mark.parametrize("is_answered", [True, False])
def test_a_timer_does_not_keep_a_command_that_has_ended(node, is_answered):
    class Words(list):
        pass

    argv = Words([b"BLPOP", b"q", b"9"])
    node.clients.block(1, BlockedRequest(argv, 0, 9000, lambda *_, kept=argv: True, lambda: None))
    argv = weakref.ref(argv)
    node.settle()
    if is_answered:
        node.clients.deliver(1, 1, REPLY)
    else:
        node.clients.release(1)
    assert (len(node.timers), argv()) == (1, None)


def test_only_a_definite_failure_reaches_the_client(node: Node) -> None:
    node.wait(1)
    node.settle(None, NO_LEADER)
    assert node.got == {1: [NO_LEADER]}
    node.wait(1)
    assert node.settle(None, UNKNOWN_OUTCOME) == "ASK n1/a 1 2 0 | BLPOP q 0"
    node.run(0.1)
    assert node.settle(None, NO_LEADER) == "ASK n1/a 1 2 0 | BLPOP q 0"
    node.run(0.1)
    assert node.settle() == "ASK n1/a 1 2 0 | BLPOP q 0"
    node.clients.deliver(1, 2, REPLY)
    assert node.got == {1: [NO_LEADER, REPLY]}


def test_a_reply_is_delivered_once_even_before_its_submission_is_confirmed(node: Node) -> None:
    node.wait(1)
    node.clients.deliver(1, 1, REPLY)
    node.clients.deliver(1, 1, REPLY)
    node.wait(1)  # submitted once the outcome of the first is known
    assert [node.settle(), node.settle()] == ["ASK n1/a 1 1 0 | BLPOP q 0", "ASK n1/a 1 2 0 | BLPOP q 0"]
    assert node.got == {1: [REPLY]}
    assert not node.directives


def test_a_disconnected_client_is_released_after_its_submission(node: Node) -> None:
    node.wait(1)
    node.clients.release(1)
    assert len(node.directives) == 1
    node.settle(None, UNKNOWN_OUTCOME)
    node.clients.deliver(1, 1, REPLY)
    assert node.settle(None, NO_LEADER) == "LEAVE n1/a 1 0"
    node.run(0.1)
    assert node.settle() == "LEAVE n1/a 1 0"
    assert not node.directives


def test_an_unwanted_reply_is_put_back(node: Node) -> None:
    node.wait(1, is_connected=False)
    node.settle()
    node.clients.deliver(1, 1, REPLY)
    assert node.settle() == "LEAVE n1/a 1 0"
    node.clients.deliver(9, 4, REPLY)  # for a delayed duplicate request
    assert node.settle() == "LEAVE n1/a 9 0"
    assert node.got == {}


def test_a_timeout_fires_even_without_a_leader(node: Node) -> None:
    node.wait(1, 1000)
    assert node.settle() == "ASK n1/a 1 1 1000 | BLPOP q 0"
    node.run(0.999)
    assert node.ticks == 0
    node.run(0.001)
    assert node.ticks == 1
    node.clients.resubmit_all()
    assert node.settle(None, NO_LEADER).startswith("ASK n1/a 1 1 1 |")
    node.run(5.0)
    assert node.got == {1: [(b"*-1\r\n", b"_\r\n")]}
    node.wait(1)  # uses a new slot; any element for the old slot is put back
    assert [text for text, _ in node.directives] == ["LEAVE n1/a 1 0", "ASK n1/a 2 1 0 | BLPOP q 0"]


def test_an_unconfirmed_timeout_is_an_unknown_outcome_in_a_session(node: Node) -> None:
    """The session may hold an element for an earlier attempt, which a nil reply would make the client acknowledge."""
    node.wait(1, 1000, run=SessionRequest(b"s" * 16, 1, 0))
    node.settle(None, UNKNOWN_OUTCOME)
    node.run(6.0)
    assert [type(reply) for reply in node.got[1]] == [UnknownOutcomeError]


@pytest.mark.parametrize("outcomes", [[], [UNKNOWN_OUTCOME], [UNKNOWN_OUTCOME, NO_LEADER], [UNKNOWN_OUTCOME, None]])
def test_a_timeout_fires_whatever_the_outcome_of_the_submission(node: Node, outcomes: list) -> None:
    node.wait(1, 1000)
    for error in outcomes:
        node.settle(None, error)
        node.run(0.25)
    assert bool(node.blocked) == bool(outcomes)
    node.run(106.0 - node.now)
    assert node.got == {1: [(b"*-1\r\n", b"_\r\n")]}


@pytest.mark.parametrize("first", [None, UNKNOWN_OUTCOME])
def test_a_request_that_may_be_logged_is_not_failed_during_an_election(node: Node, first) -> None:
    node.wait(1)
    node.clients.step(1)
    node.settle(None, first)
    node.settle(None, NO_LEADER)
    node.clients.deliver(1, 1, REPLY)
    assert node.got == {1: [REPLY]}


def test_on_blocked_is_called_again_after_a_resubmission(node: Node) -> None:
    """A half-closed connection reacts by submitting an unblock, which may be lost with a leader."""
    node.wait(1)
    node.settle()
    node.clients.step(1)
    node.settle()
    assert node.blocked == [1, 1]


def test_an_element_received_before_a_disconnect_is_not_put_back(node: Node) -> None:
    node.wait(1)
    node.clients.deliver(1, 1, REPLY)
    node.clients.release(1)
    node.clients.deliver(1, 1, REPLY)  # from the leader, and from the log
    node.settle()
    assert [text for text, _ in node.directives] == ["LEAVE n1/a 1 1"]


def test_a_delivery_is_logged_within_two_steps_unless_its_client_blocks_again(node: Node) -> None:
    for client in (1, 2):
        node.wait(client)
        node.settle()
        node.clients.deliver(client, 1, REPLY)
    node.run(0.09)
    node.clients.step(0)
    node.wait(2)
    assert node.settle().startswith("ASK n1/a 2 2")
    node.run(0.1)
    node.clients.step(0)
    assert [text for text, _ in node.directives] == ["LEAVE n1/a 1 1"]


# ---------------------------------------------------------------- the leader
class Leader:
    """A state machine and a fake leadership view for its node, n1."""

    term = 3
    is_leader = has_caught_up = True

    def __init__(self) -> None:
        self.machine = StateMachine()
        self.node = Node()
        self.states = {b"n1/a": "reachable", b"n2/b": "reachable"}
        self.began = 3
        self.peers: list[str] = []
        self.now = 0.0
        self.sent: list[bytes] = []
        self.broadcasts: list[bytes] = []
        self.soon: list[object] = []
        self.proposed: list[tuple[Group, object]] = []
        self.dispatcher = self.machine.blocked.listener = ReplyDispatcher(
            self.node.clients, self.machine, self, lambda *order: self.proposed.append(order), self.soon.append
        )

    def is_from_current_term(self, index: int) -> bool:
        return index > self.began

    def origin_state(self, origin: bytes) -> str:
        return self.states[origin]

    def monotonic(self) -> float:
        return self.now

    def may_hear_from(self, origin: bytes) -> bool:
        return self.states.get(origin) == "reachable"

    def reachable_peers(self) -> list[str]:
        return self.peers

    def send(self, _node: str, data: bytes) -> bool:
        self.sent.append(data)
        return True

    def send_all(self, data: bytes) -> None:
        self.broadcasts.append(data)

    def apply(self, *groups: Group) -> None:
        self.machine.apply(self.machine.index + 1, header(1) + b"".join(map(encode_group, groups)))
        while self.soon:
            self.soon.pop(0)()

    def do(self, text: str) -> None:
        self.apply(Group(PLAIN, 0, 1, encode_commands([text.encode().split()])))

    def step(self) -> list[str]:
        """Run the dispatcher's periodic step, apply what it proposes, and return those commands."""
        self.dispatcher.step()
        found = []
        while self.proposed:
            group, done = self.proposed.pop(0)
            found += [b" ".join(words).decode() for words in commands_in(group)]
            self.apply(group)
            done([1], None)
        return found

    def elements(self) -> list[bytes]:
        return [bytes(item) for item in self.machine.keyspace.databases[0].get(b"q") or ()]


@pytest.fixture
def leader() -> Leader:
    """A leader with one blocked client on n2. The next entry is 5."""
    found = Leader()
    found.dispatcher.track_origin(b"n2/b")
    for _ in range(3):
        found.do("SET k 1")
    found.apply(block_group(b"n2/b", 1, 1, 0, 0, [b"BLPOP", b"q", b"0"]))
    return found


def test_a_sent_reply_is_put_back_only_when_the_origin_has_ended(leader: Leader) -> None:
    leader.do("RPUSH q a")
    assert len(leader.sent) == 1
    leader.states[b"n2/b"] = "silent"
    assert leader.step() == []
    leader.states[b"n2/b"] = "ended"
    assert leader.step() == ["OVER n2/b 0"]
    assert leader.elements() == [b"a"]


def test_an_announced_delivery_is_not_put_back(leader: Leader) -> None:
    leader.do("RPUSH q a")
    origin = Leader()
    origin.node.clients.origin = b"n2/b"
    origin.node.wait(1)
    origin.dispatcher.on_message("n1", leader.sent[0])
    assert origin.node.got == {1: [REPLY]}
    leader.dispatcher.on_message("n2", origin.broadcasts[0])
    assert leader.step() == []
    leader.states[b"n2/b"] = "ended"
    assert leader.step() == ["OVER n2/b 0 1 1"]
    assert leader.elements() == []
    assert leader.machine.blocked.by_origin == {}
    leader.step()
    assert leader.dispatcher._delivered == {}


def test_a_leader_announces_deliveries_to_its_own_clients(leader: Leader) -> None:
    leader.node.wait(1)
    leader.apply(block_group(b"n1/a", 1, 1, 0, 0, [b"BLPOP", b"r", b"0"]))
    leader.do("RPUSH r a")
    assert len(leader.broadcasts) == len(leader.node.got) == 1
    assert leader.sent == []


def test_a_silent_origin_is_sent_no_more_replies(leader: Leader) -> None:
    leader.states[b"n2/b"] = "silent"
    leader.do("RPUSH q a")
    assert leader.sent == []
    assert leader.step() == ["GONE n2/b 1 1"]
    assert leader.elements() == [b"a"]


def test_a_rejected_cleanup_is_proposed_again(leader: Leader) -> None:
    leader.states[b"n2/b"] = "silent"
    leader.do("RPUSH q a")
    _, done = leader.proposed.pop()
    leader.dispatcher.step()
    assert leader.proposed == []
    done(None, NO_LEADER)
    assert leader.step() == ["GONE n2/b 1 1"]


def test_a_large_reply_is_taken_from_the_log(leader: Leader) -> None:
    leader.do("RPUSH q " + "x" * (MAX_REPLY_BYTES + 1))
    assert len(leader.sent[0]) < 100


def test_of_the_replies_from_before_a_reconnect_only_the_undelivered_is_put_back(leader: Leader) -> None:
    origin = Leader()
    origin.node.clients.origin = b"n2/b"
    origin.node.wait(1)
    origin.node.wait(2)
    origin.dispatcher.resend_deliveries("n1")
    assert origin.sent == []  # older versions do not know this message, and no client has blocked yet
    leader.apply(block_group(b"n2/b", 2, 1, 0, 0, [b"BLPOP", b"q", b"0"]))
    leader.do("RPUSH q lost")
    leader.do("RPUSH q a")
    origin.dispatcher.on_message("n1", leader.sent[1])
    assert origin.node.got == {2: [REPLY]}
    origin.dispatcher.resend_deliveries("n1")
    leader.dispatcher.on_message("n2", origin.sent[0])
    leader.states[b"n2/b"] = "ended"
    leader.step()
    assert leader.elements() == [b"lost"]


def test_an_origin_of_an_earlier_release_reports_only_the_index_of_its_last_delivery(leader: Leader) -> None:
    leader.do("RPUSH q a")
    leader.dispatcher.on_message("n2", BLOCKING_MARK + msgspec.msgpack.encode(Message(b"n2/b", before=5)))
    leader.states[b"n2/b"] = "ended"
    assert leader.step() == ["OVER n2/b 5"]
    assert leader.elements() == []


@pytest.mark.parametrize(("was_connected", "left"), [(True, [b"a"]), (False, [])])
def test_a_leader_that_never_met_an_origin_relies_on_a_member_that_did(
    leader: Leader, was_connected: bool, left: list[bytes]
) -> None:
    leader.began = 9
    leader.dispatcher._known_since.clear()
    leader.do("RPUSH q a")
    leader.states[b"n2/b"], leader.peers, witness = "ended", ["n3"], Leader()
    witness.states[b"n2/b"] = "ended"
    if was_connected:
        witness.dispatcher.track_origin(b"n2/b")
    leader.step()
    witness.dispatcher.on_message("n1", leader.sent.pop())
    leader.dispatcher.on_message("n3", witness.sent.pop())
    leader.step()
    assert (leader.elements(), leader.machine.blocked.by_origin) == (left, {})


@pytest.mark.parametrize("has_applied", [True, False])
def test_a_restarted_leader_learns_deliveries_from_its_peers(leader: Leader, has_applied: bool) -> None:
    leader.began = 9
    leader.dispatcher._known_since.clear()
    leader.apply(block_group(b"n2/b", 2, 1, 0, 0, [b"BLPOP", b"q", b"0"]))
    leader.do("RPUSH q a b")
    witness = Leader()
    witness.dispatcher.track_origin(b"n2/b")
    if has_applied:
        witness.apply(block_group(b"n2/b", 1, 1, 0, 0, [b"BLPOP", b"q", b"0"]))
    witness.dispatcher.on_message("n2", BLOCKING_MARK + msgspec.msgpack.encode(Message(b"n2/b", delivered=[(1, 1, 6)])))
    witness.dispatcher.resend_deliveries("n1")
    leader.dispatcher.on_message("n3", witness.sent[0])
    leader.states[b"n2/b"] = "ended"
    assert leader.step() == ["OVER n2/b 0 1 1"]
    assert leader.elements() == [b"b"]


def test_a_leader_waits_for_a_member_that_can_still_get_announcements(leader: Leader) -> None:
    leader.apply(block_group(b"n2/b", 2, 1, 0, 0, [b"BLPOP", b"q", b"0"]))
    leader.do("RPUSH q a b")
    leader.states[b"n2/b"], leader.peers, witness = "ended", ["n3"], Leader()
    assert leader.step() == []
    witness.dispatcher.on_message("n1", leader.sent.pop())
    leader.dispatcher.on_message("n3", witness.sent.pop())
    witness.dispatcher.on_message("n2", BLOCKING_MARK + msgspec.msgpack.encode(Message(b"n2/b", delivered=[(1, 1, 6)])))
    witness.states[b"n2/b"] = "ended"
    assert leader.step() == []
    witness.dispatcher.on_message("n1", leader.sent.pop())
    leader.dispatcher.on_message("n3", witness.sent.pop())
    assert leader.step() == ["OVER n2/b 0 1 1"]
    assert leader.elements() == [b"b"]
    leader.step()
    assert not leader.dispatcher._queries


def test_a_leader_does_not_wait_for_a_member_that_becomes_unreachable(leader: Leader) -> None:
    leader.do("RPUSH q a")
    leader.states[b"n2/b"], leader.peers = "ended", ["n3"]
    assert leader.step() == []
    leader.peers = []
    assert leader.step() == ["OVER n2/b 0"]


def test_a_report_that_never_becomes_final_counts_at_the_deadline(leader: Leader) -> None:
    leader.do("RPUSH q a")
    leader.states[b"n2/b"], leader.peers, witness = "ended", ["n3"], Leader()
    witness.dispatcher.on_message("n2", BLOCKING_MARK + msgspec.msgpack.encode(Message(b"n2/b", delivered=[(1, 1, 5)])))
    leader.step()
    witness.dispatcher.on_message("n1", leader.sent.pop())
    leader.dispatcher.on_message("n3", witness.sent.pop())
    assert leader.step() == []
    leader.now += REPORT_WAIT_S
    assert leader.step() == ["OVER n2/b 0 1 1"]


def test_an_unsent_reply_is_put_back_without_waiting_for_reports(leader: Leader) -> None:
    leader.states[b"n2/b"], leader.peers = "ended", ["n3"]
    leader.do("RPUSH q a")
    assert leader.step() == ["GONE n2/b 1 1"]
    assert leader.elements() == [b"a"]


def test_a_report_does_not_count_if_its_origin_was_alive_afterwards(leader: Leader) -> None:
    leader.states[b"n2/b"], leader.peers = "ended", ["n3"]
    leader.step()
    leader.dispatcher.on_message("n3", BLOCKING_MARK + msgspec.msgpack.encode(Message(b"n2/b", is_final=True)))
    leader.states[b"n2/b"] = "reachable"
    leader.step()
    leader.states[b"n2/b"] = "ended"
    assert leader.step() == []


def test_relayed_origins_displace_neither_a_connected_nor_a_recent_one(leader: Leader) -> None:
    witness = Leader()
    for run in range(MAX_ORIGINS):
        witness.dispatcher.track_origin(b"n3/%d" % run)
    witness.dispatcher.resend_deliveries("n1")
    for message in witness.sent:
        leader.dispatcher.on_message("n3", message)
    leader.dispatcher.track_origin(b"n4/a")
    assert set(leader.dispatcher._known_since) == {b"n2/b", b"n4/a", *(b"n3/%d" % run for run in range(2, MAX_ORIGINS))}


@pytest.mark.parametrize(("began", "left"), [(3, [b"a"]), (9, [])])
def test_only_unsent_replies_are_put_back_for_an_origin_that_never_connected(
    leader: Leader, began: int, left: list[bytes]
) -> None:
    leader.began = began
    leader.dispatcher._known_since.clear()
    leader.states[b"n2/b"] = "ended"
    leader.do("RPUSH q a")
    leader.step()
    assert leader.elements() == left


def test_a_new_leader_puts_nothing_back_until_it_has_caught_up(leader: Leader) -> None:
    leader.began, leader.has_caught_up = 5, False
    leader.dispatcher._known_since.clear()
    leader.states[b"n2/b"] = "ended"
    leader.dispatcher.step()
    leader.do("RPUSH q a")  # the previous leader has sent this reply
    leader.has_caught_up = True
    assert leader.step() == ["OVER n2/b 5"]
    assert leader.elements() == []


def test_a_stale_relayed_announcement_does_not_replace_a_newer_one(leader: Leader) -> None:
    leader.do("RPUSH q a b")
    leader.apply(block_group(b"n2/b", 1, 2, 0, 0, [b"BLPOP", b"q", b"0"]))
    for message in (Message(b"n2/b", delivered=[(1, 2, 6)]), Message(b"n2/b", delivered=[(1, 1, 5)], is_relayed=True)):
        leader.dispatcher.on_message("n2", BLOCKING_MARK + msgspec.msgpack.encode(message))
    leader.states[b"n2/b"] = "ended"
    leader.step()
    assert leader.elements() == []


@pytest.mark.parametrize("both_ways", [False, True])
def test_an_origin_is_tracked_only_when_its_announcements_can_arrive(both_ways: bool) -> None:
    service = mock.Mock()
    service._raft.links.info = {"n2": mock.Mock(boot_id="b")}
    service._raft.links.both_ways.return_value = both_ways
    BlockingService.on_link(service, "n2", True)
    assert service.dispatcher.track_origin.called is both_ways


def test_replies_from_another_term_are_not_sent(leader: Leader) -> None:
    leader.began = 9
    leader.do("RPUSH q a")
    assert leader.sent == []
    leader.states[b"n2/b"] = "silent"
    assert leader.step() == []  # the previous leader may have sent the reply


def test_unsent_replies_are_dropped_in_the_next_term(leader: Leader) -> None:
    flush = leader.dispatcher._flush
    leader.dispatcher._flush = lambda: None
    leader.do("RPUSH q a")
    leader.term = 4
    flush()
    assert leader.sent == []


def test_malformed_messages_are_rejected(leader: Leader) -> None:
    with pytest.raises(ProtocolError, match="blocked clients"):
        leader.dispatcher.on_message("n2", BLOCKING_MARK + b"\x91\x01")


def test_blocked_requests_are_resubmitted_in_a_new_term(node: Node) -> None:
    node.wait(1)
    node.settle()
    node.clients.step(0)
    assert not node.directives
    node.clients.step(1)
    assert node.settle() == "ASK n1/a 1 1 0 | BLPOP q 0"


def test_a_long_timeout_is_kept_and_leaves_no_timer_behind(node: Node) -> None:
    for client in (1, 2):
        node.wait(client, 3_600_000)
        node.settle()
    node.clients.deliver(1, 1, (b"a", b"a"))
    node.run(3599)
    assert (len(node.timers), node.ticks) == (1, 0)
    node.run(1)
    assert node.ticks == 1


@pytest.mark.parametrize("delivered_first", [True, False])
def test_a_delivery_from_a_frozen_slot_is_confirmed_at_once(leader: Leader, delivered_first: bool) -> None:
    leader.node.wait(1)
    leader.node.settle()
    leader.apply(
        orders.order_group(orders.Enlist(0, DIRECTORY)), block_group(b"n1/a", 1, 1, 0, 0, [b"BLPOP", b"a", b"0"])
    )
    push = Group(PLAIN, 0, 1, encode_commands([[b"RPUSH", b"a", b"x"]]))
    freeze = orders.order_group(orders.Freeze(SLOT, SLOT, 1))
    if delivered_first:
        leader.apply(push)
        assert not leader.node.directives
        leader.apply(freeze)
    else:
        leader.apply(push, freeze)
    leader.dispatcher.step()
    assert [text for text, _ in leader.node.directives] == ["LEAVE n1/a 1 1"]


def test_a_reply_that_no_client_awaits_is_put_back_when_its_slot_is_frozen(node: Node) -> None:
    node.wait(1)
    node.settle()
    node.clients.confirm(1)
    node.clients.confirm(7)
    assert [text for text, _ in node.directives] == ["LEAVE n1/a 7 0"]
