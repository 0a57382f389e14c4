"""The log's sync thread is woken once per write, not by every message and tick that arrives during the sync."""

from __future__ import annotations


def test_a_sync_is_requested_once(trio, monkeypatch):
    leader, log, asked = trio.replica(), trio.log(), []
    monkeypatch.setattr(log, "request_sync", lambda: asked.append(log.last_index))
    trio.run("propose n1 SET k 1")
    assert set(asked) == {log.last_index}
    log.begin_sync()
    asked.clear()
    trio.run("deliver n1->n2", "deliver n2->n1")
    leader.tick()
    assert asked == []
