"""A member is sent only the messages that its release handles."""

from unittest.mock import Mock

import pytest

from raftkv.consensus.node import RaftNode
from raftkv.consensus.transport.links import PeerInfo
from raftkv.server.analytics.collector import ANALYTICS_MARK
from raftkv.server.link_reports import LINKS_MARK
from raftkv.server.memory.manager import MEMORY_MARK
from raftkv.server.pubsub.peers import CHANNELS_MARK
from raftkv.server.watch.service import INTERESTS_MARK
from raftkv.server.writes.calls import CALL_MARK
from raftkv.versions import LATEST


@pytest.mark.parametrize(
    ("mark", "first"),
    [(CALL_MARK, 1), (ANALYTICS_MARK, 3), (CHANNELS_MARK, 3), (MEMORY_MARK, 3), (LINKS_MARK, 11), (INTERESTS_MARK, 11)],
)
def test_a_message_is_kept_from_an_older_member(mark, first):
    node = RaftNode.__new__(RaftNode)
    for version in range(1, LATEST + 2):
        node.links = Mock(info={"peer": PeerInfo(version=version)})
        assert bool(node.send_application("peer", mark + b"body")) == node.links.send.called == (version >= first)
