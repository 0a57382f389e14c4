"""Leaves a transaction across shards in doubt."""

from __future__ import annotations

from contextlib import contextmanager

from chaos.cluster import wait_until
from raftkv.admin.resp import encode


@contextmanager
def in_doubt(sharded, near, far):
    """Keep ``near`` locked on shard 0, while shard 1, which owns ``far`` and has one node, hangs."""
    with sharded.connect() as client:
        client.request("RAFT.KEYSPACE", "ALL")
        client.request("TOUCH", near, far)  # opens the tunnel, so that the decision is sent to the hung leader
        sharded[1].pause(0)
        client.send(encode(("UNLINK", near, far)))
        wait_until(lambda: sharded.status()["shards"][0]["in_doubt"], "the transaction is in doubt")
        yield
        sharded[1].resume(0)
