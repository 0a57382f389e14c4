"""A node puts back what it has sent to a proxy only if that proxy has exited without a receipt."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftkv.consensus.transport.tunnels import TunnelTarget
from raftkv.errors import NoLeaderError, UnknownOutcomeError
from raftkv.machine.batch import commands_in
from raftkv.server.blocking import BlockedClients, BlockedRequest, Recipient
from raftkv.server.proxy.receipts import MissingReceipts, ProxyId

PROXY = ProxyId(0, "n1", "first run")
JOB, NIL = (b"$3\r\njob\r\n",) * 2, (b"*-1\r\n", b"_\r\n")
REFUSED = None, NoLeaderError("no leader (cannot reach n1 at host:1: connection refused)")
SILENT = None, UnknownOutcomeError("n1 did not answer")


class Node:
    def __init__(self):
        self.members, self.calls, self.left, self.announced = [TunnelTarget("c0", "n1", "host:1")], [], [], []
        self.clients = BlockedClients(b"n2/a", self.submit, None, None, float, request_s=5.0)
        self.clients.announce = self.announced.extend
        shards = SimpleNamespace(
            register=lambda *_args: None,
            targets=lambda _shard: self.members,
            call_node=lambda _target, _method, _request, done: self.calls.append(done),
        )
        self.receipts = MissingReceipts(SimpleNamespace(shards=shards))

    def submit(self, group, done):
        name, _origin, number, sequence, *_ = commands_in(group)[0]
        if name == b"LEAVE":
            self.left.append((int(number), "delivered" if int(sequence) else "put back"))
        done(1, None)

    def pop(self, client, reply=JOB, recipient=Recipient.PROXY):
        """The clients must pop in the order of their IDs, which are then also the numbers of their slots."""
        request = BlockedRequest([b"BLPOP", b"q", b"0"], 0, 0, lambda *_: True, lambda: None, recipient=recipient)
        self.clients.block(client, request)
        if self.clients.must_announce(client, 1, reply):
            self.announced.append((client, 1, 7))
        self.clients.deliver(client, 1, reply, 7)

    def close(self, client):
        self.clients.release(client)
        self.receipts.on_closed(PROXY, self.clients, client)

    def answer(self, run_id, error=None):
        self.receipts.step()
        self.calls.pop()(run_id, error)


@pytest.fixture
def node():
    return Node()


@pytest.mark.parametrize(
    ("answer", "outcome"), [(REFUSED, "put back"), (("second run",), "put back"), (("first run",), "delivered")]
)
def test_the_proxy_is_asked_until_its_fate_is_known(node, answer, outcome):
    node.pop(1)
    node.close(1)
    node.answer(*SILENT)
    assert not node.left
    node.answer(*answer)
    node.receipts.step()
    assert (node.left, node.calls) == ([(1, outcome)], [])


def test_a_silent_proxy_has_ended_once_it_is_removed(node):
    node.pop(1)
    node.close(1)
    node.members.clear()
    node.answer(*SILENT)
    assert node.left == [(1, "put back")]


def test_a_proxy_that_is_not_known_yet_has_not_ended(node):
    node.members.clear()
    node.pop(1)
    node.close(1)
    assert node.left == [(1, "delivered")]


def test_the_newest_element_is_put_back_first(node):
    for client in (1, 2, 3):
        node.pop(client)
    for client in (2, 1, 3):
        node.close(client)
    node.answer(*REFUSED)
    assert [number for number, _ in node.left] == [3, 2, 1]


def test_an_answer_says_nothing_about_connections_that_have_closed_since_the_question(node):
    node.pop(1)
    node.pop(2)
    node.close(1)
    node.receipts.step()
    node.close(2)
    node.answer("first run")
    node.answer(*REFUSED)
    assert node.left == [(1, "delivered"), (2, "put back")]


def test_a_receipt_or_a_nil_leaves_nothing_to_ask(node):
    node.pop(1)
    node.clients.settle(1, is_delivered=True)
    node.pop(2, NIL)
    node.close(1)
    node.close(2)
    assert node.left == [(1, "delivered"), (2, "delivered")]


def test_a_move_or_full_memory_waits_for_the_receipt(node):
    node.pop(1)
    node.clients.confirm(1)
    assert not node.left
    node.clients.settle(1, is_delivered=True)
    assert node.left == [(1, "delivered")]


def test_a_delivery_to_the_own_proxy_is_announced_with_its_receipt(node):
    node.pop(1, recipient=Recipient.OWN_PROXY)
    node.pop(2)
    assert node.announced == [(2, 1, 7)]
    for client in (1, 2):
        node.clients.settle(client, is_delivered=True)
    assert node.announced == [(2, 1, 7), (1, 1, 7)]
