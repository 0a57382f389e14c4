"""A leader ticks often while it confirms a read for a follower, so that an unanswered probe is repeated soon."""

from __future__ import annotations

from types import SimpleNamespace

from raftkv.consensus.node import TICKS_PER_HEARTBEAT, RaftNode
from raftkv.consensus.transport.messages import ReadIndexRequest


def test_a_read_index_request_shortens_the_wait_for_the_next_tick(trio):
    node, delays = RaftNode.__new__(RaftNode), []
    node.replica, node.me = trio.replica(), SimpleNamespace(node_id="n1", former=())
    node.links = SimpleNamespace(drop=None, round_trips=SimpleNamespace(seconds={}), set_members=lambda _members: None)
    node._connect()
    node._timing, node._timer, node._is_idle = node.replica.core.timing, None, True
    node._loop = SimpleNamespace(call_later=lambda delay_s, _callback: delays.append(delay_s))
    node.links.on_message("n3", ReadIndexRequest(1))
    assert delays == [node._timing.heartbeat_s / TICKS_PER_HEARTBEAT]
