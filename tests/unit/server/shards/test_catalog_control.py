"""The catalog's requests between shards."""

from types import SimpleNamespace

import msgspec

from raftkv.machine.catalog import Run
from raftkv.protocol.replies import Raw
from raftkv.server.catalog import CatalogControl
from raftkv.server.shards import Task


def test_a_follower_of_shard_0_can_send_the_reply_that_its_leader_has_encoded():
    async def commit_group(_group):
        return Raw(b"+OK\r\n")

    follower, sent = SimpleNamespace(_commit=commit_group), []
    steps = CatalogControl._serve_run(follower, Run(0, [b"SCRIPT", b"FLUSH"]))
    Task(None, steps, lambda reply, _error: sent.append(msgspec.msgpack.encode(reply)))
    assert msgspec.msgpack.decode(*sent) == b"+OK\r\n"
