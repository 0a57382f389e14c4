"""Small containers are packed while they are not being written, and nothing but their memory shows it."""

from __future__ import annotations

from random import Random

import pytest

from chaos.sim.variants import eventual as sim
from raftkv.commands.registry import Context
from raftkv.eventual import creations, disk_format, packing, store
from raftkv.eventual.backlog import ReplicationBacklog
from raftkv.eventual.chunks import StripeTransfer
from raftkv.eventual.merging import stage
from raftkv.eventual.packing import PACKED_MAX, is_packed
from raftkv.eventual.recent_keys import GROWTH_MAX, IDLE_MS, RecentKeys
from raftkv.eventual.stripes import stripe_of
from raftkv.fast.plain_accounting import GRAIN
from raftkv.machine.runner import Runner
from raftkv.store.keyspace import Keyspace
from raftkv.store.usage import MemoryUsage
from tests.repetition import in_soak, scaled
from tests.unit.eventual.eventual_nodes import DATABASE, Node, WallClock, assert_digests_are_current

ELEMENTS = {
    "HSET": [f"field{i} value12345" for i in range(10)],
    "RPUSH": [f"item1234{i}" for i in range(5)],
    "SADD": [f"1234{i}" for i in range(10)],
    "ZADD": [f"1234{i} m1234{i}" for i in range(10)],
}
EACH_TYPE = pytest.mark.parametrize("name", ELEMENTS)


def creation(name, key="k"):
    return " ".join([name, key, *ELEMENTS[name]]).split()


def new_node(wall=None, name=0, limit=100):
    node = Node(wall or WallClock(), name)
    view_of(node).recent = RecentKeys(limit)
    return node


def view_of(node):
    return node.store.views[DATABASE]


def packed(node, key=b"k"):
    return is_packed(view_of(node).entries[stripe_of(key)].get(key))


def idle(*nodes):
    nodes[0].wall.ms += IDLE_MS
    for node in nodes:
        while node.store.pack_idle():
            pass


def never_pack(monkeypatch):
    """Leave only the general path."""
    for module in (packing, creations):
        monkeypatch.setattr(module, "PACKED_MAX", 0)
    monkeypatch.setattr(store, "apply_fast", lambda *_: False)


# ------------------------------------------------------------------ memory
@EACH_TYPE
@pytest.mark.parametrize("history", ["at once", "with a TTL", "edited", "one by one"])
def test_an_idle_container_takes_little_more_memory_than_a_linearizable_one(name, history):
    commands = {
        "at once": [creation(name)],
        "with a TTL": [creation(name), ["EXPIRE", "k", "100"]],
        "edited": [creation(name), [name, "k", *ELEMENTS[name][0].split()]],
        "one by one": [[name, "k", *element.split()] for element in ELEMENTS[name]],
    }[history]
    node, keyspace = new_node(), Keyspace()
    peer = new_node(node.wall, 1)
    for words in commands:
        node.wall.ms += 1000
        node.run_on_both(keyspace, Runner(), [words])
    peer.replicate_from(node)
    idle(node, peer)
    keyspace.local = True
    usage = Runner().run_one(Context(keyspace, DATABASE, 0, Random(0)), [b"MEMORY", b"USAGE", b"k"])
    for member in (node, peer):
        assert usage < member.run("MEMORY", "USAGE", "k") <= (2 * usage if history == "at once" else usage + 200)


@EACH_TYPE
def test_a_new_container_is_packed_at_once_wherever_it_arrives(name):
    node = new_node()
    node.transaction([creation(name), ("EXPIRE", "k", 100)])
    peer, restarted = new_node(node.wall, 1), new_node(node.wall, 2)
    peer.replicate_from(node)
    disk_format.load(restarted.store, disk_format.dump(node.store))
    for member in (node, peer, restarted):
        assert packed(member)
        assert (member.content(), member.digests()) == (node.content(), node.digests())


def test_the_accounting_follows_every_change_of_form():
    node = new_node()
    peer = new_node(node.wall, 1)
    usages = [MemoryUsage(view_of(member), 0) for member in (node, peer)]

    def used():
        peer.replicate_from(node)
        for usage in usages:
            usage.update_sizes(1000)
            view = usage.database
            weights = [view.weigh(key, value) for key, value in view.items()]
            assert usage.ledger.total == sum(weight & -GRAIN for weight in weights)
        return usages[0].used

    pipeline = [creation("HSET"), ["SET", "s", "v"], ["SET", "long" * 40, "v"]]
    node.run_on_both(Keyspace(), Runner(), pipeline)
    created = used()
    for field in ("field1", "other"):
        node.run("HSET", "k", field, "v")
        assert used() > created + 1000
    idle(node, peer)
    assert used() < created + 500


# ------------------------------------------------------------------ when keys are packed
def test_reads_leave_a_container_packed():
    node = new_node()
    node.run(*creation("ZADD"))
    assert node.run("ZRANK", "k", "m12343") == 3
    assert node.run("EVAL", "return redis.call('ZCARD', KEYS[1])", 1, "k") == 10
    list(disk_format.dump(node.store))
    node.digests()
    assert packed(node)


def test_a_large_container_is_never_packed():
    node = new_node()
    node.run("SADD", "k", *range(PACKED_MAX + 1))
    idle(node)
    assert not packed(node)
    node.run("SREM", "k", 0)
    idle(node)
    assert packed(node)


def test_a_bulk_load_leaves_few_keys_unpacked():
    node = new_node(limit=4)
    peer = new_node(node.wall, 1, limit=4)
    for key in range(20):
        for member in range(3):
            node.run("SADD", key, member)
    peer.replicate_from(node)
    for member in (node, peer):
        assert sum(not packed(member, b"%d" % key) for key in range(20)) == 4


@pytest.mark.parametrize(
    ("keys", "is_limited", "unpacked"), [(20, False, 20), (20, True, 2), (200, False, 2 * GROWTH_MAX)]
)
def test_hot_keys_stay_unpacked_within_bounds(keys, is_limited, unpacked):
    node = new_node(limit=2)
    if is_limited:
        MemoryUsage(view_of(node), 0)
    for member in range(4):
        for key in range(keys):
            node.run("SADD", key, member)
    assert sum(not packed(node, b"%d" % key) for key in range(keys)) == unpacked
    idle(node)
    assert all(packed(node, b"%d" % key) for key in range(keys))
    assert view_of(node).recent.limit == 2


# ------------------------------------------------------------------ packing is invisible
@EACH_TYPE
@pytest.mark.parametrize("ttl", [[], [("PEXPIRE", "k", 500)]])
def test_a_creation_gives_the_operation_of_the_general_path(monkeypatch, name, ttl):
    def result():
        monkeypatch.setattr(sim.Node, "incarnations", 0)
        node = new_node()
        node.transaction([creation(name), *ttl, (name, "single", *ELEMENTS[name][0].split())])
        return packed(node), node.raws, node.digests(), list(disk_format.dump(node.store))

    fast = result()
    never_pack(monkeypatch)
    assert (fast[0], result()) == (True, (False, *fast[1:]))


@pytest.mark.parametrize(
    "words",
    [
        *(creation(name) for name in ELEMENTS),
        *(text.split() for text in ("HDEL k field1", "LPOP k", "RPOP k", "SREM k 12341", "ZPOPMIN k", "ZREM k m12341")),
    ],
    ids=lambda words: words[0],
)
def test_an_encoded_edit_of_a_packed_container_is_replicated(words):
    node = new_node()
    peer = new_node(node.wall, 1)
    node.run(*creation({"H": "HSET", "S": "SADD", "Z": "ZADD"}.get(words[0][0], "RPUSH")))
    node.run_on_both(Keyspace(), Runner(), [words])
    peer.replicate_from(node)
    assert len(node.log) == 2
    assert (peer.content(), peer.digests()) == (node.content(), node.digests())


@pytest.mark.parametrize("removal", ["DEL k", "SET k v", "FLUSHDB", "DEL k;HSET k new 1", "RENAME k other"])
def test_removing_a_packed_container_spares_only_concurrent_writes(removal):
    node = new_node()
    peer = new_node(node.wall, 1)
    node.run("HSET", "k", "a", 1, "b", 2)
    peer.replicate_from(node)
    peer.run("HSET", "k", "c", 3)
    peer.run("HINCRBY", "k", "n", 5)
    node.replicate_from(peer)
    idle(node, peer)
    assert packed(node)
    node.run_on_both(Keyspace(), Runner(), [words.split() for words in removal.split(";")])
    node.wall.ms += 1
    peer.run("HINCRBY", "k", "n", 2)
    peer.run("HSET", "k", "b", 4)
    idle(peer)
    peer.replicate_from(node)
    node.replicate_from(peer)
    for member in (node, peer):
        assert member.run("HMGET", "k", "a", "b", "c", "n") == [None, b"4", None, b"2"]
        assert_digests_are_current(member)
    assert node.digests() == peer.digests()


@pytest.mark.parametrize("name", ["HSET", "RPUSH"])
def test_a_container_that_is_packed_during_a_full_sync_arrives_whole(name):
    node = new_node()
    peer = new_node(node.wall, 1)
    for element in ELEMENTS[name]:
        node.run(name, "k", *element.split())
    transfer = StripeTransfer(node.store, ReplicationBacklog(), stripe_of(b"k"), 2)
    while (merge := stage(peer.store, transfer.next(), 2)) is None:
        idle(node)
    while merge.step():
        idle(peer)
    assert (peer.content(), peer.digests()) == (node.content(), node.digests())


def history(seed, form):
    """Run random commands on three nodes. Return every reply, and the nodes' states at random times."""
    sim.Node.incarnations, random, wall, seen = 0, Random(seed), WallClock(), []
    nodes = [Node(wall, name, form=form) for name in range(3)]
    for _ in range(300):
        node = random.choice(nodes)
        wall.ms += random.choice((0, 1, 50))
        commands = [sim.command(random) for _ in range(random.choice((1, 1, 3)))]
        seen.append(repr(node.transaction([words for words in commands if words != ("FLUSHDB",) or seed % 2])))
        if random.random() < 0.1:
            for member in nodes:
                for source in nodes:
                    member.replicate_from(source)
            seen += [(member.content(), member.digests()) for member in nodes]
            for member in nodes:
                member.log.clear()
    return seen


@pytest.mark.parametrize("seeds", [range(1), in_soak(range(1, 1 + scaled(100)))], ids=str)
def test_packing_changes_no_reply_and_no_digest(monkeypatch, seeds):
    monkeypatch.setattr(sim.Node, "incarnations", 0)
    for seed in seeds:
        form = 1 if seed % 5 == 4 else disk_format.VERSION
        with monkeypatch.context() as patch:
            never_pack(patch)
            expected = history(seed, form)
        assert history(seed, form) == expected, f"seed {seed}"
