"""Pub/sub across nodes: which clients receive a message, and in which order, under link faults."""

from __future__ import annotations

import heapq
from collections import deque
from itertools import count

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.errors import CommandError, ProtocolError
from raftkv.machine.batch import TXN, Group, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode_commands
from raftkv.server.client_state import CHANNEL, PATTERN, SHARD, Client
from raftkv.server.pubsub import CHANNELS_MARK, PeerSubscriptions, PubSub, ordering
from raftkv.server.pubsub.acks import ACK_TIMEOUT_S
from raftkv.server.pubsub.peers import Published, SubscriptionUpdate
from raftkv.server.runtime import GroupEvents
from raftkv.versions import V3, V4


class Net:
    """Nodes in one process. Time passes, and messages arrive, only in :meth:`settle`."""

    def __init__(self, *names):
        self.now, self._timers, self._number = 0.0, [], count()
        self.links = {(name, other): deque() for name in names for other in names if name != other}
        self.cut, self.silent, self.full = [], set(), False
        self.nodes = {name: Node(self, name, names) for name in names}
        for one, other in self.links:
            self.nodes[one].pubsub.peers.on_link(other, True)
        self.settle()

    def later(self, seconds, function):
        heapq.heappush(self._timers, (self.now + seconds, next(self._number), function))

    def run_timers(self, until):
        while self._timers and self._timers[0][0] <= until:
            self.now, _, function = heapq.heappop(self._timers)
            function()

    def settle(self, timeout_s=0.0):
        """Deliver messages until none is in flight. Timers due within ``timeout_s`` fire too."""
        while True:
            self.run_timers(self.now + timeout_s)
            arrived = [
                (way, queue.popleft()) for way, queue in self.links.items() if queue and way[1] not in self.silent
            ]
            for (one, other), data in arrived:
                self.nodes[other].pubsub.peers.on_message(one, data)
            if not arrived and not (self._timers and self._timers[0][0] <= self.now):
                return

    def set_link(self, one, other, up):
        if ({one, other} in self.cut) is up:
            (self.cut.remove if up else self.cut.append)({one, other})
        else:
            return
        for way in ((one, other), (other, one)):
            self.links[way].clear()
            self.nodes[way[0]].pubsub.peers.on_link(way[1], up)


class Node:
    def __init__(self, net, name, names):
        self.net, self.name, self.clients = net, name, count(1)
        self.applied = 0
        others = PeerSubscriptions(self, lambda: [item for item in names if item != name], net.later)
        self.pubsub = PubSub(others, applied=lambda: self.applied)

    def apply(self, *messages):
        """Apply the next entry, which publishes ``messages`` on the channel ``c``."""
        self.applied += 1
        for message in messages:
            self.pubsub.publish_from_entry(b"PUBLISH", b"c", message)
        self.pubsub.deliver_entry()

    def can_send(self, peer, _mark):
        return {self.name, peer} not in self.net.cut

    def send_application(self, peer, data):
        if self.net.full or {self.name, peer} in self.net.cut:
            return False
        self.net.links[self.name, peer].append(data)
        return True

    def connect(self):
        return Listener(self)


class Listener:
    """A RESP3 client that records the messages it receives."""

    def __init__(self, node):
        self.node, self._parser, self.received = node, ReplyParser(), []
        self.is_closed = False
        self.client = Client(
            id=next(node.clients),
            address="",
            local_address="",
            created=0,
            close=lambda: setattr(self, "is_closed", True),
            write=lambda _: None,
            push=self._on_push,
            proto=3,
        )

    def _on_push(self, data):
        self.received += self._parser.feed(data)

    def listen(self, kind, *names):
        return self.node.pubsub.subscribe(self.client, kind, list(names), wait=False)

    def subscribe(self, name):
        """Return a list that is empty once the subscription is confirmed."""
        unconfirmed = []
        self.client.withhold_output = lambda: unconfirmed.append(name) or unconfirmed.pop
        self.node.pubsub.subscribe(self.client, CHANNEL, [name], wait=True)
        return unconfirmed


def test_all_subscribers_receive_a_message_and_are_counted():
    net = Net("a", "b", "c")
    one, two, three = (net.nodes[name].connect() for name in "abc")
    one.listen(CHANNEL, b"news")
    two.listen(PATTERN, b"n*", b"x")
    three.listen(SHARD, b"news")
    net.settle()
    assert net.nodes["c"].pubsub.publish(CHANNEL, b"news", b"1") == 2
    assert net.nodes["a"].pubsub.publish(SHARD, b"news", b"2") == 1
    net.settle()
    assert one.received == [[b"message", b"news", b"1"]]
    assert two.received == [[b"pmessage", b"n*", b"news", b"1"]]
    assert three.received == [[b"smessage", b"news", b"2"]]


def test_a_subscription_is_confirmed_when_peers_acknowledge_or_time_out():
    net = Net("a", "b", "c")
    listener = net.nodes["a"].connect()

    def confirmed_after(patience_s):
        first, second = (one.subscribe(b"%d" % len(net.silent)) for one in (listener, net.nodes["a"].connect()))
        assert first
        assert second
        net.settle(patience_s)
        assert first == second
        return not first

    assert confirmed_after(0)
    net.silent = {"c"}
    assert not confirmed_after(ACK_TIMEOUT_S / 2)
    assert not net.nodes["a"].connect().subscribe(b"0"), "all nodes know this channel"


def test_a_client_that_leaves_before_confirmation_is_removed_everywhere():
    net = Net("a", "b")
    listener = net.nodes["a"].connect()
    assert listener.subscribe(b"news")
    net.nodes["a"].pubsub.forget(listener.client)
    net.settle()
    assert net.nodes["b"].pubsub.publish(CHANNEL, b"news", b"1") == 0


NAMES = st.sampled_from([b"a", b"b", b"ab", b"*", b"a*"])
KINDS = st.sampled_from([CHANNEL, PATTERN, SHARD])
NODES = st.sampled_from("xyz")
STEPS = st.one_of(
    st.tuples(st.just("listen"), st.integers(0, 5), KINDS, NAMES),
    st.tuples(st.just("leave"), st.integers(0, 5), KINDS, NAMES),
    st.tuples(st.just("forget"), st.integers(0, 5)),
    st.tuples(st.just("link"), NODES, NODES, st.booleans()),
    st.tuples(st.just("settle")),
)


@given(st.lists(STEPS, max_size=40), st.sampled_from([CHANNEL, SHARD]), NAMES)
def test_after_any_faults_all_nodes_know_the_subscribers(steps, kind, channel):
    net = Net("x", "y", "z")
    listeners = [net.nodes["xyz"[place % 3]].connect() for place in range(6)]
    for action, *details in steps:
        if action == "listen":
            listeners[details[0]].listen(*details[1:])
        elif action == "leave":
            one = listeners[details[0]]
            one.node.pubsub.unsubscribe(one.client, details[1], [details[2]])
        elif action == "forget":
            listeners[details[0]].node.pubsub.forget(listeners[details[0]].client)
        elif action == "settle":
            net.settle()
        elif details[0] != details[1]:
            net.set_link(*details)
    for one, other in ("xy", "yz", "xz"):
        net.set_link(one, other, True)
    net.settle()
    for node in net.nodes.values():
        for one in listeners:
            one.received.clear()
        receivers = node.pubsub.publish(kind, channel, b"m")
        net.settle()
        assert receivers == sum(len(listener.received) for listener in listeners)
        assert all(
            (channel in listener.client.subscribed(kind))
            == ([b"smessage" if kind else b"message", channel, b"m"] in listener.received)
            for listener in listeners
        )


@pytest.mark.parametrize("meanwhile", ["a new link", "another one leaves"])
def test_an_unconfirmed_subscription_is_not_retracted(meanwhile):
    net = Net("a", "b", "c")
    net.silent.add("c")
    node = net.nodes["a"]
    one, other = node.connect(), node.connect()
    unconfirmed = one.subscribe(b"c")
    if meanwhile == "a new link":
        net.set_link("a", "b", False)
        net.set_link("a", "b", True)
    else:
        other.listen(CHANNEL, b"c")
        node.pubsub.forget(other.client)
    net.silent.clear()
    net.settle()
    assert not unconfirmed
    assert net.nodes["b"].pubsub.publish(CHANNEL, b"c", b"1") == 1


def test_order_is_kept():
    net = Net("a", "b")
    listener = net.nodes["b"].connect()
    listener.listen(CHANNEL, b"c")
    net.settle()
    for number in range(100):
        net.nodes["a"].pubsub.publish(CHANNEL, b"c", b"%d" % number)
        if number % 7 == 0:
            net.run_timers(net.now)
    net.settle()
    assert [message[2] for message in listener.received] == [b"%d" % number for number in range(100)]


def test_updates_dropped_by_a_full_link_are_resent():
    net = Net("a", "b")
    listener = net.nodes["b"].connect()
    net.full = True
    listener.listen(CHANNEL, b"c")
    net.settle()
    assert net.nodes["a"].pubsub.publish(CHANNEL, b"c", b"1") == 0
    net.full = False
    net.settle(ACK_TIMEOUT_S)
    assert net.nodes["a"].pubsub.publish(CHANNEL, b"c", b"2") == 1


def test_a_malformed_message_is_a_protocol_error():
    with pytest.raises(ProtocolError):
        Net("a", "b").nodes["a"].pubsub.peers.on_message("b", CHANNELS_MARK + b"\xc1")


def test_a_pattern_that_is_too_long_changes_nothing():
    net = Net("a", "b")
    one = net.nodes["a"].connect()
    with pytest.raises(CommandError, match="pattern is longer"):
        one.listen(PATTERN, b"short*", b"a" * 5000)
    net.settle()
    assert [node.pubsub.channels(PATTERN) for node in net.nodes.values()] == [{}, {}]
    net.nodes["a"].pubsub.forget(one.client)


def test_a_pattern_that_an_older_node_announces_and_then_refuses_is_ignored():
    pubsub = Net("a", "b").nodes["a"].pubsub
    update = SubscriptionUpdate([(PATTERN, b"a" * 5000, 1), (PATTERN, b"b*", 1)])
    pubsub.peers.on_message("b", CHANNELS_MARK + msgspec.msgpack.encode([update]))
    assert pubsub.channels(PATTERN) == {b"b*": 1}


@pytest.fixture
def lagging():
    """Node ``b``, which has applied nothing, and the messages that its subscriber got. Publishers are at ``a``."""
    net = Net("a", "b")
    listener = net.nodes["b"].connect()
    listener.listen(CHANNEL, b"c")
    net.settle()

    def publish(message, after):
        assert net.nodes["a"].pubsub.publish(CHANNEL, b"c", message, after) == 1
        net.settle()

    return net, publish, lambda: [item[2] for item in listener.received]


def test_a_direct_message_waits_for_its_publishers_transaction(lagging):
    net, publish, got = lagging
    publish(b"after 1", 1)
    publish(b"after 2", 2)
    publish(b"of another client", 0)
    net.nodes["b"].apply(b"1a", b"1b")
    net.nodes["b"].apply(b"2")
    net.settle()
    assert got() == [b"of another client", b"1a", b"1b", b"after 1", b"2", b"after 2"]


def test_a_node_that_stays_behind_eventually_delivers_held_messages(lagging):
    net, publish, got = lagging
    publish(b"x", 1)
    publish(b"y", 2)
    assert got() == []
    net.run_timers(net.now + ordering.HOLD_S)
    assert got() == [b"x", b"y"]


def test_held_messages_are_bounded(lagging, monkeypatch):
    _, publish, got = lagging
    monkeypatch.setattr(ordering, "HELD_BYTES_MAX", 2000)
    publish(b"x" * 1000, 1)
    publish(b"y" * 1000, 2)
    assert got() == [b"x" * 1000]


def test_older_nodes_can_read_a_message_that_names_an_entry():
    class Released(msgspec.Struct, array_like=True, tag=2):
        kind: int
        channel: bytes
        message: bytes

    sent = msgspec.msgpack.encode(Published(0, b"c", b"m", 7))
    assert msgspec.msgpack.decode(sent, type=Released) == Released(0, b"c", b"m")


@pytest.mark.parametrize("version", [V3, V4])
def test_apply_publishes_for_a_transaction_from_version_4(version):
    machine, published = StateMachine(), []
    machine.publish = lambda *words: published.append(words)
    group = Group(TXN, 0, 2, encode_commands([[b"publish", b"c", b"1"], [b"SPUBLISH", b"c", b"2"]]))
    (replies,) = machine.apply(7, header(1, version) + encode_group(group))
    if version == V4:
        assert (replies, published) == ([7, 7], [(b"PUBLISH", b"c", b"1"), (b"SPUBLISH", b"c", b"2")])
    else:
        assert ([type(reply) for reply in replies], published) == ([CommandError] * 2, [])


def test_subscriptions_beyond_the_memory_are_refused_whole():
    node = Net("a").nodes["a"]
    node.pubsub.limit_memory(25_000, lambda _peer: 0)
    one, two, names = node.connect(), node.connect(), [bytes([number]) * 10_000 for number in range(3)]
    one.listen(CHANNEL, names[0])
    with pytest.raises(CommandError, match="would exceed 25000 bytes"):
        two.listen(CHANNEL, *names[1:])
    assert not two.client.subscribed(CHANNEL)
    node.pubsub.forget(one.client)
    for _ in range(2):
        two.listen(CHANNEL, *names[1:])
    assert [*two.client.subscribed(CHANNEL)] == names[1:]


def test_messages_do_not_pile_up_for_a_stalled_peer():
    net = Net("a", "b", "c")
    listeners = [net.nodes[name].connect() for name in "bc"]
    for listener in listeners:
        listener.listen(CHANNEL, b"c")
    net.settle()
    net.nodes["a"].pubsub.limit_memory(1000, {"b": 1001, "c": 1000}.get)
    net.nodes["a"].pubsub.publish(CHANNEL, b"c", b"m")
    net.settle()
    assert [len(listener.received) for listener in listeners] == [0, 1]


def test_a_peer_holds_later_messages_until_it_has_applied_the_announced_entry():
    net, received = Net("a", "b"), []
    leader, follower = net.nodes["a"], net.nodes["b"]
    (listener := follower.connect()).listen(CHANNEL, b"c")
    leader.pubsub.peers.when_received(["b"], 1, lambda: received.append(True))
    assert not received
    net.settle()
    assert received
    follower.pubsub.publish_in_shard(CHANNEL, b"c", b"from another shard")
    follower.apply(b"logged")
    net.settle()
    assert [message[2] for message in listener.received] == [b"logged", b"from another shard"]


def test_a_silent_peer_is_awaited_again_only_once_it_has_answered():
    net, received = Net("a", "b"), []

    def ask():
        net.nodes["a"].pubsub.peers.when_received(["b"], 0, lambda: received.append(net.now))

    net.silent.add("b")
    ask()
    net.settle(ACK_TIMEOUT_S)
    ask()
    assert received == [ACK_TIMEOUT_S] * 2
    net.silent.clear()
    net.settle()
    ask()
    assert len(received) == 2


@pytest.mark.parametrize("publishes_again", [False, True])
@pytest.mark.parametrize("is_link_full", [False, True])
def test_a_subscriber_is_disconnected_instead_of_missing_a_message(is_link_full, publishes_again):
    net, closed = Net("a", "b"), []
    publisher, listeners = net.nodes["a"].pubsub, []
    for kind, name in [(CHANNEL, b"c"), (PATTERN, b"c*"), (CHANNEL, b"other"), (SHARD, b"c")]:
        listeners.append(listener := net.nodes["b"].connect())
        listener.listen(kind, name)
        listener.client.close = lambda name=name: closed.append(name)
    net.settle()
    net.full, unsent = is_link_full, {"b": 0 if is_link_full else 1001}
    publisher.limit_memory(1000, unsent.get)
    publisher.publish(CHANNEL, b"c", b"dropped")
    net.settle()
    net.full, unsent["b"] = False, 0
    if publishes_again:
        publisher.publish(CHANNEL, b"c", b"after the gap")
    net.settle(ACK_TIMEOUT_S)
    assert closed == [b"c", b"c*"]
    assert not any(listener.received for listener in listeners)


@pytest.fixture
def linked():
    """The network, the publisher ``a``, and subscribers on ``b``. The first two get the messages of the channel ``c``."""
    net, listeners = Net("a", "b"), []
    for kind, name in [(CHANNEL, b"c"), (PATTERN, b"c*"), (CHANNEL, b"other"), (SHARD, b"c")]:
        listeners.append(net.nodes["b"].connect())
        listeners[-1].listen(kind, name)
    net.settle()
    return net, net.nodes["a"].pubsub, lambda: [at for at, one in enumerate(listeners) if one.is_closed]


def flap(net):
    net.set_link("a", "b", False)
    net.set_link("a", "b", True)


@pytest.mark.parametrize("when", ["in flight", "while down", "before the full state", "and the notice too"])
def test_a_message_that_a_link_loses_disconnects_its_subscribers(linked, when):
    net, publisher, closed = linked
    if when != "in flight":
        net.set_link("a", "b", False)
    if when == "before the full state":
        net.set_link("a", "b", True)
    publisher.publish(CHANNEL, b"c", b"lost")
    net.run_timers(net.now + (when != "before the full state"))
    if when != "before the full state":
        flap(net)
    if when == "and the notice too":
        net.silent.add("b")
        net.settle(ACK_TIMEOUT_S)
        net.silent.clear()
        flap(net)
    net.settle()
    assert closed() == [0, 1]


def test_a_link_that_loses_no_message_disconnects_nobody(linked):
    net, publisher, closed = linked
    publisher.publish(CHANNEL, b"c", b"received")
    net.settle(ACK_TIMEOUT_S)
    net.set_link("a", "b", False)
    publisher.publish(CHANNEL, b"unheard", b"m")
    net.set_link("a", "b", True)
    net.settle(ACK_TIMEOUT_S)
    assert closed() == []


def test_a_loss_is_reported_once_and_also_to_a_subscriber_that_the_publisher_did_not_know(linked):
    net, publisher, _ = linked
    net.set_link("a", "b", False)
    (early := net.nodes["b"].connect()).listen(CHANNEL, b"new")
    publisher.publish(CHANNEL, b"new", b"lost")
    net.set_link("a", "b", True)
    net.settle(ACK_TIMEOUT_S)
    (late := net.nodes["b"].connect()).listen(CHANNEL, b"new")
    flap(net)
    net.settle(ACK_TIMEOUT_S)
    assert (early.is_closed, late.is_closed) == (True, False)


def test_losses_on_too_many_channels_to_remember_disconnect_all_subscribers(linked):
    net, publisher, closed = linked
    net.set_link("a", "b", False)
    for number in range(10_000):
        publisher.publish(CHANNEL, b"%d" % number, b"m")
    net.set_link("a", "b", True)
    net.settle()
    assert closed() == [0, 1, 2, 3]


def test_a_snapshot_disconnects_the_subscribers_because_its_entries_may_have_published(linked):
    net, _, closed = linked
    net.nodes["b"].pubsub.attach(events := GroupEvents())
    events.snapshot_received.emit()
    net.settle()
    assert closed() == [0, 1, 2, 3]
