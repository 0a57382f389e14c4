"""Loading a snapshot and moving a slot leave large index updates to the background build."""

import pytest

from raftkv.machine.shards.transfer import drop_slots, install_part, pack_slots
from raftkv.store import index_builds
from raftkv.store.index_builds import finish_builds
from raftkv.store.slots import SLOTS
from tests.unit.history import command_node
from tests.unit.server.test_background_jobs import CREATE, DOCUMENTS, HASHES, LIMIT, Pair, index_of
from tests.unit.server.test_memory import Node, commands


def test_loading_builds_only_the_indexes_that_are_known_to_fit():
    pair = Pair(maxmemory=LIMIT)
    pair.run("FT.CREATE small SCHEMA id NUMERIC", *HASHES)
    pair.run(CREATE)
    pair.restart_follower()
    large, small = pair.follower.machine.keyspace[0].collections.all
    assert (len(small.keys), small.build, len(large.keys)) == (DOCUMENTS, None, 0)
    finish_builds(pair.follower.machine.keyspace[0])
    assert len(large.keys) == DOCUMENTS


def test_both_sides_of_a_move_defer_their_index_updates(monkeypatch):
    monkeypatch.setattr(index_builds, "_STEP_KEYS", DOCUMENTS // 2)
    source, target = Node(), Node()
    source.apply(commands(CREATE, *HASHES))
    target.apply(commands(CREATE))
    source.machine.keyspace.slot_states = bytes(SLOTS)
    for part in pack_slots(source.machine, 0, SLOTS - 1):
        install_part(target.machine, part, source.now, 2)
    drop_slots(source.machine, range(SLOTS))
    for node, documents in ((source, 0), (target, DOCUMENTS)):
        assert len(index_of(node).keys) != documents
        finish_builds(node.machine.keyspace[0])
        assert len(index_of(node).keys) == documents


@pytest.mark.parametrize("command", ["BRANCH.MERGE b", "HISTORY.REVERT INDEX {index} PREFIX h:"])
def test_a_large_merge_or_revert_defers_its_index_updates(command):
    first, second = ([f"HSET h:{number} t {word}" for number in range(1000)] for word in ("first", "second"))
    node = command_node.Node("HISTORY.KEEP h:", "FT.CREATE i PREFIX 1 h: SCHEMA t TEXT")
    node.apply(*first)
    index = node.machine.index
    node.apply(*second, "BRANCH.CREATE b DB 15 NOINDEXES")
    node.apply(*first, database=15)
    node.write(command.format(index=index))
    assert index_of(node).build is not None
    assert [node.write(f"FT.SEARCH i {word} LIMIT 0 0").resp2 for word in ("first", "second")] == [[1000], [0]]
