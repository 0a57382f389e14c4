"""The links between the nodes of two shards: a subscriber learns of a lost message, whatever state its link was in."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftkv.errors import RaftKVError
from raftkv.server.client_state import CHANNEL, PATTERN
from raftkv.server.pubsub import ShardLinks
from raftkv.server.pubsub.shard_links import CHECK_STEPS
from tests.unit.server.test_pubsub import Net, Node


class TwoShards:
    """Shards 0 and 1, of one node each. Calls wait until :meth:`deliver` or :meth:`fail`."""

    def __init__(self):
        self.net, self.calls, self.handlers = Net(), [], []
        self.nodes = [Node(self.net, "n1", ()) for _ in range(2)]
        directory = SimpleNamespace(live_shards=[SimpleNamespace(number=number) for number in range(2)])
        self.links = [
            ShardLinks(node.pubsub, SimpleNamespace(number=number, directory=directory), self, "n1")
            for number, node in enumerate(self.nodes)
        ]

    def register(self, _method, handler):
        self.handlers.append(handler)

    def targets(self, shard):
        return [SimpleNamespace(shard=shard, node_id="n1")]

    def call_node(self, target, _method, request, done):
        self.calls.append((self.handlers[target.shard], request, done))

    def deliver(self, calls=100):
        for _ in range(calls):
            self.net.settle()
            if self.calls:
                handler, request, done = self.calls.pop(0)
                handler(request, done)

    def fail(self):
        self.net.settle()
        while self.calls:
            self.calls.pop(0)[2](None, RaftKVError("timed out"))

    def heal(self):
        for _ in range(CHECK_STEPS):
            for links in self.links:
                links.step()
        self.deliver()


@pytest.mark.parametrize("calls", range(8))
def test_a_lost_message_disconnects_its_subscriber_at_any_stage_of_the_first_contact(calls):
    shards = TwoShards()
    subscriber, bystander = shards.nodes[1].connect(), shards.nodes[1].connect()
    subscriber.listen(CHANNEL, b"c")
    bystander.listen(CHANNEL, b"other")
    shards.deliver(calls)
    shards.fail()
    shards.links[0].note_dropped(1, b"c")
    shards.fail()
    shards.heal()
    assert (subscriber.is_closed, bystander.is_closed) == (True, False)


@pytest.mark.parametrize("has_restarted", [False, True])
@pytest.mark.parametrize("heals_at_once", [False, True])
def test_a_client_that_subscribes_during_an_unnoticed_outage_is_disconnected(has_restarted, heals_at_once):
    shards = TwoShards()
    (earlier := shards.nodes[1].connect()).listen(CHANNEL, b"c")
    shards.deliver()
    shards.nodes[1].pubsub.forget(earlier.client)
    shards.deliver()
    if has_restarted:
        shards.links[1]._run_id = "second"
    (subscriber := shards.nodes[1].connect()).listen(PATTERN, b"c*")
    shards.fail()
    shards.links[0].note_dropped(1, b"c")
    if not heals_at_once:
        shards.fail()
    shards.heal()
    assert subscriber.is_closed


def test_a_client_that_subscribes_after_the_outage_stays_connected():
    shards = TwoShards()
    shards.links[0].note_dropped(1, b"c")
    shards.fail()
    shards.heal()
    subscriber = shards.nodes[1].connect()
    subscriber.listen(CHANNEL, b"c")
    shards.heal()
    assert not subscriber.is_closed
    assert shards.links[0].shards_subscribed_to(b"c") == [1]
