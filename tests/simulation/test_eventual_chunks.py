"""A full sync takes bounded steps, and is correct under concurrent writes, broken links and crashes."""

from __future__ import annotations

import pytest

from chaos.sim.eventual import EventualWorld, Node
from raftkv.eventual.contents import Content
from raftkv.eventual.messages import decode_message
from raftkv.eventual.saved import replay

SIZE = 200
ADD = {
    "set": lambda one: ("SADD", "k", one),
    "hash": lambda one: ("HINCRBY", "k", one, 1),
    "zset": lambda one: ("ZADD", "k", one, one),
    "list": lambda one: ("RPUSH", "k", one),
}
REMOVE = {"set": ("SREM", "k"), "hash": ("HDEL", "k"), "zset": ("ZREM", "k"), "list": ("LREM", "k", 0)}


def behind(kind, seed=1, **options):
    """Two members, just reconnected. n2 has the first 20 elements of a value and needs a full sync."""
    world = EventualWorld(seed, nodes=2, drain_threshold=3, chunk_cells=10, **options)
    for one in range(SIZE):
        if one == 20:
            world.settle(0.1)
            world.sever("n1", "n2")
        world.members["n1"].run(*ADD[kind](one))
    world.heal("n1", "n2")
    return world


def elements(node, key=b"k"):
    (_, value), _ = node.content().get(key, ((None, []), None))
    return sorted(int(one[0] if isinstance(one, tuple) else one) for one in value)


@pytest.mark.parametrize("kind", ADD)
def test_each_step_is_bounded_and_the_value_appears_at_once(kind, monkeypatch):
    world, puts, put, sizes = behind(kind), [], Content.put, set()
    monkeypatch.setattr(Content, "put", lambda *arguments: puts.append(put(*arguments)))
    for _ in range(100):
        puts.clear()
        world.step()
        assert len(puts) <= 20
        assert all(len(data) < 2000 for _, data in world.links["n1", "n2"])
        sizes.add(len(elements(world.members["n2"])))
    assert sizes == {20, SIZE}


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("kind", ADD)
def test_writes_and_faults_during_a_transfer_lose_nothing(kind, seed):
    world, wanted = behind(kind, seed), set(range(SIZE))
    for turn in range(90):
        node = world.members[world.random.choice(world.names)]
        node.run(*ADD[kind](SIZE + turn))
        gone = world.random.choice(elements(node))
        node.run(*REMOVE[kind], gone)
        wanted = (wanted | {SIZE + turn}) - {gone}
        if seed and world.random.random() < 0.03:
            world.crash(node.id, lost=(0,))
        world.step()
    world.settle(2)
    for member in world.members.values():
        copy = Node(world.wall)
        for entry in member.entries:
            replay(copy.store, entry)
        assert elements(member) == elements(copy) == sorted(wanted)


def test_a_rename_during_a_merge_spares_the_elements_that_it_did_not_see():
    world = behind("set")
    node = world.members["n2"]
    for _ in range(100):
        if node.store.observed is None:
            world.step()
    node.run("RENAME", "k", "moved")
    world.settle(1)
    for member in world.members.values():
        assert (elements(member, b"moved"), elements(member)) == (list(range(20)), list(range(20, SIZE)))


def test_below_cluster_version_4_a_shard_is_sent_as_one_state():
    world = behind("set", form=1)
    for _ in range(20):
        world.step()
        assert not any(decode_message(data).chunk for _, data in world.links["n1", "n2"])
    assert len(elements(world.members["n2"])) == SIZE
