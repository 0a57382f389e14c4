"""COMPACT deletes every entry that the snapshot covers, except those that a live follower lacks."""

from __future__ import annotations


def test_entries_that_the_snapshot_covers_are_deleted(trio):
    trio.run("partition n1 n2 | n3")
    trio.write(5)
    trio.run("snapshot n1", "settle n1 n2", "advance n1 61000", "settle n1 n2")
    trio.replica().compact_log()
    assert trio.log().first_index == trio.replica().snapshots.index - 1
    assert trio.replica().retention.first_kept() == 1  # what the policy would have kept
    trio.write(2)  # the engine goes on with the shorter log
    trio.run("heal", *["advance 100", "settle"] * 8)
    assert trio.replica("n3").core.applied == trio.replica().core.applied  # by the snapshot


def test_entries_that_a_live_follower_lacks_are_retained(trio):
    trio.run("partition n1 n2 | n3")
    retention = trio.replica().retention
    retention.hold("followers", retention._slowest_follower, 1 << 20)  # the scripted profile's limit for this hold is 0
    held = trio.replica().replication.progress["n3"].match_index
    trio.write(5)
    trio.run("snapshot n1", "settle n1 n2")
    assert trio.replica().snapshots.index > held + 2
    trio.replica().compact_log()
    assert trio.log().first_index <= held
    trio.run("heal", *["advance 100", "settle"] * 8)
    assert trio.replica("n3").core.applied == trio.replica().core.applied
    assert trio.replica("n3").snapshots.receiver.installed_total == 0


def test_entries_under_another_hold_are_retained(trio):
    """The archive's hold is an example."""
    trio.write(5)
    trio.run("settle", "snapshot n1", "settle")
    trio.replica().retention.hold("archive", lambda: 4, 1 << 20)
    trio.replica().compact_log()
    assert trio.log().first_index == 4
    trio.replica().retention.release("archive")
    trio.replica().compact_log()
    assert trio.log().first_index == trio.replica().snapshots.index - 1
