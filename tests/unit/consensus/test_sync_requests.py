"""The log's sync thread is woken once per write, not by every message and tick that arrives during the sync."""

from __future__ import annotations

from types import SimpleNamespace

from raftkv.consensus.replica import Replica
from tests.unit.consensus.fake_core import FakeCore


def test_a_sync_is_requested_once(monkeypatch):
    fake, asked = FakeCore(leads=False), []
    monkeypatch.setattr(fake.log, "request_sync", lambda: asked.append(fake.log.sequence))
    replica = SimpleNamespace(core=fake.core, _sync_requested=0)
    for write in (True, False, False, True, False):
        if write:
            fake.write(1, durable=False)
        Replica._request_sync(replica)
    assert asked == [1, 2]
    fake.write(1, durable=True)
    Replica._request_sync(replica)
    assert asked == [1, 2], "somebody synced it already"
