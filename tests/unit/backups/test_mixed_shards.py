"""A copy of a sharded cluster and its original race for the directories of the shards."""

from __future__ import annotations

import itertools

import pytest
from msgspec.structs import replace

from persistence.storage import Storage
from raftkv.offline.histories import AmbiguousError
from raftkv.offline.recovery_point import RecoveryPoint
from raftkv.offline.restorable import stored_clusters
from tests.unit.backups.leader import Leader


def leader_of(prefix, shard, after=None):
    leader = Leader(prefix, after)
    leader.incarnation = f"a{shard}"
    leader.group = replace(leader.group, incarnation=leader.incarnation, shard=shard, directory_id="d")
    leader.archiver.destination = leader.destination
    return leader


def agree_on_timeline(leaders):
    """Move all shards to the timeline that one of them has begun."""
    for first in [leader.lineage for leader in leaders if leader.lineage.timeline][:1]:
        for leader in leaders:
            leader.lineage = replace(leader.lineage, timeline=first.timeline, forked=first.forked)
            leader.archiver.destination = leader.destination
            leader.archive().archive()


@pytest.mark.parametrize("survivors", [(0, 1), (0,), (1,)], ids=["both", "original", "copy"])
@pytest.mark.parametrize("winners", [*itertools.product((0, 1), repeat=2)], ids=str)
def test_a_timeline_ends_where_its_shards_hold_different_histories(tmp_path, winners, survivors):
    original = [leader_of(tmp_path, shard).set("shared").archive() for shard in range(2)]
    folder = original[0].folder
    copy = [leader_of(tmp_path, shard, original[shard]) for shard in range(2)]
    copied_ms, clusters = copy[0].lineage.epochs[-1].started_ms, (original, copy)
    for shard, winner in enumerate(winners):
        clusters[winner][shard].set(winner).archive()
    for survivor in survivors:
        agree_on_timeline([leader.set(survivor).archive().archive() for leader in clusters[survivor]])

    (stored,) = stored_clusters(folder, Storage())
    RecoveryPoint(stored, copied_ms - 1, print)
    if winners[0] == winners[1]:
        assert stored.restorable_times()[1] > copied_ms
        RecoveryPoint(stored, None, print)
    else:
        assert stored.restorable_times()[1] == copied_ms - 1
        for at_ms in (copied_ms, None):
            with pytest.raises(AmbiguousError, match="written by a copy"):
                RecoveryPoint(stored, at_ms, print)
