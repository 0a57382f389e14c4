"""The DIGEST groups of older cluster versions: a window of slots at set entries, compared with the leader's."""

from __future__ import annotations

from itertools import pairwise
from types import SimpleNamespace

import pytest

from raftkv.machine.digest_verifier import KEPT, WINDOW_SLOTS, DigestVerifier
from raftkv.store.digest import StateDigest
from raftkv.store.keyspace import Keyspace
from raftkv.store.slots import SLOTS, key_slot

INTERVAL = 10
STEP_SLOTS = 7
"""The slots digested after each entry, so that ten entries cover 64 slots."""


class Replica:
    def __init__(self, **keys):
        self.keyspace = Keyspace()
        for key, value in keys.items():
            self.keyspace[0].set(key.encode(), value)
        self.taken = []
        self.differed = []
        self.verifier = DigestVerifier(StateDigest(self.keyspace), INTERVAL)
        self.verifier.on_digest = lambda *item: self.taken.append(item)
        self.verifier.on_mismatch = self.differed.append

    def upto(self, index, first=1):
        for number in range(first, index + 1):
            self.verifier.after_entry(number)


def test_a_digest_is_taken_at_each_interval_and_at_no_other_entry():
    replica = Replica(k=b"v")
    replica.upto(35)
    assert [index for index, _ in replica.taken] == [10, 20, 30]


def test_skipped_indexes_do_not_shift_the_rounds():
    replica = Replica()
    for index in (3, 9, 12, 13, 45, 46, 50):
        replica.verifier.after_entry(index)
    assert [index for index, _ in replica.taken] == [12, 45, 50]


def test_equal_states_agree_whatever_their_history():
    replica, other = Replica(a=b"1", b=b"2"), Replica(b=b"x")
    other.keyspace[0].set(b"b", b"2")
    other.keyspace[0].set(b"a", b"1")
    replica.upto(100)
    other.upto(100)
    assert replica.taken == other.taken
    for index, digest in replica.taken:
        other.verifier.compare(index, digest)
    assert (other.verifier.compared, other.differed) == (10, [])


def test_every_slot_is_covered_in_turn_so_any_difference_is_found():
    one, other = Replica(k=b"v"), Replica(k=b"w")
    entries = -(-SLOTS // STEP_SLOTS)
    for replica in (one, other):
        replica.upto(entries // INTERVAL * INTERVAL + INTERVAL)
    differing = [index for (index, ours), (_, theirs) in zip(one.taken, other.taken, strict=True) if ours != theirs]
    step = key_slot(b"k") // STEP_SLOTS
    assert differing == [-(-step // INTERVAL) * INTERVAL]


@pytest.mark.parametrize("interval", [1, 7, 64, 100, 4096, 100_000])
def test_an_interval_covers_a_window_in_the_smallest_steps_it_allows(interval):
    covered = []
    digest = SimpleNamespace(window=lambda start, count: covered.append((start, count)) or b"16 bytes of this.")
    audit = DigestVerifier(digest, interval)
    for index in range(1, interval + 1):
        audit.after_entry(index)
    assert WINDOW_SLOTS <= sum(count for _, count in covered) <= 2 * WINDOW_SLOTS
    assert {count for _, count in covered} == {max(1, -(-WINDOW_SLOTS // interval))}
    assert all(here + count == after for (here, count), (after, _) in pairwise(covered))


def test_nodes_with_different_intervals_are_not_compared():
    replica, other = Replica(), Replica()
    replica.verifier = DigestVerifier(StateDigest(replica.keyspace), 2 * INTERVAL)
    replica.verifier.on_digest = lambda *taken: replica.taken.append(taken)
    replica.upto(100)
    other.upto(100)
    for index, digest in replica.taken:
        other.verifier.compare(index, digest)
    assert other.verifier.compared == 0


def test_a_difference_is_reported_and_raises_nothing():
    replica = Replica()
    replica.upto(INTERVAL)
    index, digest = replica.taken[0]
    replica.verifier.compare(index, digest ^ 1)
    assert replica.differed == [INTERVAL]


def test_digest_without_a_local_counterpart_is_ignored():
    replica = Replica()
    replica.upto(25)
    replica.verifier.compare(15, 0)
    replica.verifier.compare(30, 0)
    assert replica.verifier.compared == 0


def test_local_digests_are_bounded():
    replica = Replica()
    for turn in range(1, KEPT + 4):
        replica.verifier.after_entry(turn * INTERVAL)
    for index, digest in replica.taken:
        replica.verifier.compare(index, digest)
    assert replica.verifier.compared == KEPT


def test_a_loaded_state_takes_its_first_digest_of_a_whole_round():
    replica = Replica(k=b"v")
    loaded = []
    for index in (0, 1, 25, 30, 31):
        taken = []
        audit = DigestVerifier(StateDigest(replica.keyspace), INTERVAL)
        audit.on_digest = lambda *item, taken=taken: taken.append(item)
        audit.restart(StateDigest(replica.keyspace), index)
        for number in range(index + 1, 61):
            audit.after_entry(number)
        loaded.append(taken)
    assert [[index for index, _ in taken] for taken in loaded] == [
        [10, 20, 30, 40, 50, 60],
        [20, 30, 40, 50, 60],
        [40, 50, 60],
        [50, 60],
        [50, 60],
    ]
    assert all(taken == loaded[0][-len(taken) :] for taken in loaded)
