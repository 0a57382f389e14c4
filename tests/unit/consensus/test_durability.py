"""Replies and acknowledgements are released once the log is durable, by the sync thread or the event loop, never
earlier.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from persistence.wal import Log
from raftkv.consensus.transport.messages import AppendReply
from tests.unit.consensus.fake_core import FakeCore

REPLY = AppendReply(1, 7, 4, reset=False, success=True)


@pytest.fixture
def follower():
    made = FakeCore(leads=False)
    made.log.start_committer(lambda _sequence: None, lambda _error: None)
    made.core.awaits_disk = False
    yield made
    made.log.close()


@pytest.fixture
def leader():
    made = FakeCore()
    made.write(1, 1)
    made.write(1, durable=False)
    made.core.awaits_disk = False
    return made


def test_a_reply_about_durable_entries_is_sent_immediately(follower):
    assert follower.durability.reply("n2", REPLY)
    assert follower.take("n2") == [REPLY]


def test_a_reply_is_held_until_its_entries_are_durable(follower, monkeypatch):
    monkeypatch.setattr(follower.log, "request_sync", lambda: None)
    follower.write(1, durable=False)
    follower.durability.reply("n2", REPLY)
    follower.durability.on_durable()
    assert follower.take("n2") == []
    follower.log.sync()
    follower.durability.on_durable()
    follower.durability.on_durable()
    assert follower.take("n2") == [REPLY]


def test_the_sync_thread_releases_only_durable_replies_of_this_term(follower, monkeypatch):
    monkeypatch.setattr(follower.log, "request_sync", lambda: None)
    old, new = replace(REPLY, term=0), replace(REPLY, sequence=9)
    follower.write(1, durable=False)
    for reply in (old, REPLY):
        follower.durability.reply("n2", reply)
    assert follower.durability.release_replies(follower.send)
    assert follower.take() == []
    follower.log.sync()
    follower.write(1, durable=False)
    follower.durability.reply("n2", new)
    assert follower.durability.release_replies(follower.send)
    assert follower.take("n2") == [REPLY]


def test_the_event_loop_sends_replies_that_the_sync_thread_cannot(follower, monkeypatch):
    monkeypatch.setattr(follower.log, "request_sync", lambda: None)
    follower.write(1, durable=False)
    follower.durability.reply("n2", REPLY)
    follower.log.sync()
    assert not follower.durability.release_replies(lambda _peer, _message: False)
    follower.durability.on_durable()
    assert follower.take("n2") == [REPLY]
    assert follower.durability.release_replies(lambda _peer, _message: False), "nothing is left"


def test_an_acknowledgement_beyond_the_local_durable_index_awaits_the_disk(leader):
    leader.durability.on_acknowledged("n2", 2)
    assert (leader.counted, leader.core.awaits_disk) == ([("n2", 2)], False)
    leader.durability.on_acknowledged("n2", 3)
    assert (leader.counted[-1], leader.core.awaits_disk) == (("n2", 2), True)
    leader.log.sync()
    leader.durability.on_durable()
    assert (leader.counted[-1], leader.durability.awaits_disk) == (("n2", 3), False)


def test_a_sync_that_finishes_just_before_the_flag_is_set_still_counts(leader, monkeypatch):
    """The sync thread saw no waiter, but it had already published its durable index."""
    looks = iter([2, 3])
    monkeypatch.setattr(Log, "durable_index", property(lambda _log: next(looks)))
    leader.durability.on_acknowledged("n2", 3)
    assert leader.counted == [("n2", 3)]
    assert leader.core.may_commit
