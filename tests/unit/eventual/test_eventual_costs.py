"""The work of a change in an eventual database does not depend on the size of the value. Work is counted in calls."""

from __future__ import annotations

import sys
import tracemalloc
from itertools import pairwise
from random import Random

import pytest

from chaos.sim.variants.eventual import EventualSimulation
from raftkv.eventual import contents
from raftkv.eventual.operations import decode_operation
from raftkv.eventual.stripes import stripe_of
from tests.unit.eventual.eventual_nodes import DATABASE, Node, WallClock, assert_digests_are_current

FILL = {
    "set": lambda n: ("SADD", "k", *range(n)),
    "list": lambda n: ("RPUSH", "k", *range(n)),
    "hash": lambda n: ("HSET", "k", *(word for i in range(n) for word in (i, 1))),
    "zset": lambda n: ("ZADD", "k", *(word for i in range(n) for word in (i, i))),
}


def pair(*commands):
    wall = WallClock()
    node, two = Node(wall, 0), Node(wall, 1)
    for words in commands:
        node.run(*words)
    two.replicate_from(node)
    node.log.clear()
    two.log.clear()
    return node, two


def calls(action):
    count = 0

    def profile(*_):
        nonlocal count
        count += 1

    sys.setprofile(profile)
    try:
        action()
    finally:
        sys.setprofile(None)
    return count


def collect_all(node):
    generation, steps = node.store.next_generation(), 1
    while node.store.collect(generation, 10)[1]:
        steps += 1
    return steps


@pytest.mark.parametrize(
    ("kind", "commands"),
    [
        ("hash", [("HINCRBY", "k", 7, 1), ("HDEL", "k", 7)]),
        ("zset", [("ZINCRBY", "k", 1, 7), ("ZREM", "k", 7)]),
        ("list", [("RPUSH", "k", "x"), ("RPOP", "k"), ("LPOP", "k")]),
        ("set", [("SET", "k", "v")]),
        ("set", [("SADD", "other", "x"), ("SUNIONSTORE", "k", "other")]),
        *((kind, [("DEL", "k")]) for kind in FILL),
        ("set", [("FLUSHDB",)]),
    ],
)
def test_a_change_costs_the_same_at_ten_times_the_size(kind, commands):
    def cost(size):
        one, two = pair(FILL[kind](size))

        def change():
            for words in commands:
                one.run(*words)
            two.replicate_from(one)
            for node in (one, two):
                node.store.collect(node.store.next_generation(), 1)
                node.store.digest(stripe_of(b"k"))

        count = calls(change)
        for node in (one, two):
            collect_all(node)
            assert_digests_are_current(node)
        assert one.content() == two.content()
        return count

    assert cost(3000) < 1.2 * cost(300)


LONG = 4000
PUSH = ("RPUSH", "k", *(number % 2 for number in range(LONG)))


@pytest.mark.parametrize("exchange", [Node.replicate_from, Node.copy_stripes])
@pytest.mark.parametrize("ttl", [[], [("EXPIRE", "k", 1000)]], ids=["fast", "general"])
@pytest.mark.parametrize(
    "commands",
    [[PUSH], [("RENAME", "k", "new")], [("LREM", "k", 0, 1)], [("LREM", "k", 0, 1), ("DEL", "k")], [("DEL", "k")]],
    ids=["push", "rename", "remove", "remove and delete", "delete"],
)
def test_a_large_change_does_not_search_a_list_for_each_element(monkeypatch, commands, ttl, exchange):
    one, two = pair(PUSH, *ttl)
    index_of, distances = contents.CrdtList._index_of, []

    def measured(self, position):
        distances.append(min(at := index_of(self, position), len(self) - at))
        return at

    monkeypatch.setattr(contents.CrdtList, "_index_of", measured)
    two.run(*PUSH[: LONG // 2])
    one.transaction(commands)
    exchange(two, one)
    exchange(one, two)
    assert sum(distances) < 50 * LONG
    assert (one.content(), one.digests()) == (two.content(), two.digests())


def test_a_large_change_at_both_ends_does_not_visit_the_middle_of_a_list():
    def cost(size):
        one, two = pair(FILL["list"](size))
        one.transaction([("LPOP", "k", 600), FILL["list"](600)])
        return calls(lambda: two.replicate_from(one))

    assert cost(20_000) < 1.2 * cost(2000)


def test_a_scattered_change_takes_no_memory_for_the_other_elements_of_a_list():
    one, two = pair(("RPUSH", "k", *(at % 50 for at in range(30_000))), ("RPUSH", "k", "last"))
    one.run("LREM", "k", 0, 7)
    tracemalloc.start()
    try:
        two.replicate_from(one)
        kept, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak - kept < 1_000_000
    assert one.content() == two.content()


def test_decoding_a_large_operation_does_not_hold_the_gil():
    node = Node(WallClock(), 0)
    node.run(*PUSH)
    (raw,) = node.raws
    assert calls(lambda: decode_operation(raw)) > LONG


def random_list_command(rng):
    end, value, count = rng.choice("LR"), rng.randrange(4), rng.randrange(1, 9)
    push = f"{end}PUSH", "k", *rng.choices(range(4), k=count)
    edits = [(f"{end}POP", "k", count), ("LREM", "k", 0, value), ("LSET", "k", count, value), ("LTRIM", "k", 1, -2)]
    others = [("LINSERT", "k", "AFTER", value, 9), ("COPY", "k", "c", "REPLACE"), ("RENAME", "c", "k"), ("INCR", "n")]
    return rng.choice([push] * 5 + edits + others + [("EXPIRE", "k", 1000), ("MOVE", "k", 5)])  # MOVE rolls back


@pytest.mark.parametrize("seed", range(10))
def test_indexing_a_list_changes_no_result(monkeypatch, seed):
    def history():
        rng, nodes = Random(seed), pair()
        for _ in range(150):
            node, other = rng.sample(nodes, 2)
            node.transaction([random_list_command(rng) for _ in range(rng.randrange(1, 5))])
            if rng.random() < 0.3:
                other.replicate_from(node)
            yield node.content(), other.content()

    expected = [*history()]
    monkeypatch.setattr(contents, "SEARCHED_MAX", 0)
    assert [*history()] == expected


@pytest.mark.parametrize("concurrent", [1, 300, 1500])
@pytest.mark.parametrize("kind", ["set", "list"])
def test_deleting_a_large_container_spares_concurrent_additions(kind, concurrent):
    one, two = pair(FILL[kind](1000))
    added = [b"new%04d" % i for i in range(concurrent)]
    two.run(*FILL[kind](0), *added)
    one.run("DEL", "k")
    two.replicate_from(one)
    one.replicate_from(two)
    for node in (one, two):
        collect_all(node)
        assert node.content() == {b"k": ((kind, added), None)}
    assert one.digests() == two.digests()


def test_replacing_a_large_hash_spares_a_concurrent_increment():
    one, two = pair(FILL["hash"](300), ("HINCRBY", "k", "n", 5), ("HINCRBY", "k", "m", 5))
    two.transaction([("DEL", "k"), ("HSET", "k", "f", "v", "m", 1)])
    one.run("HINCRBY", "k", "n", 2)
    two.replicate_from(one)
    one.replicate_from(two)
    for node in (one, two):
        collect_all(node)
        assert node.content() == {b"k": (("hash", [(b"f", b"v"), (b"m", b"1"), (b"n", b"2")]), None)}
        assert_digests_are_current(node)


def test_the_type_shown_follows_the_newest_write_of_a_large_container():
    one, two = pair(FILL["set"](600))
    other = Node(one.wall, 2)
    one.wall.ms += 10
    other.run("SET", "k", "v")
    two.replicate_from(other)
    one.wall.ms += 10
    for words, shown in [(("SADD", "k", "x"), "set"), (("SREM", "k", "x"), "string"), (("SADD", "k", 1), "set")]:
        one.run(*words)
        two.replicate_from(one)
        assert two.content()[b"k"][0][0] == shown


def test_tombstones_are_collected_in_steps():
    one, _ = pair(*(words for i in range(100) for words in (("INCR", i), ("DEL", i))))
    assert collect_all(one) >= 10
    assert not any(one.store.views[DATABASE].entries)


def test_a_counter_that_is_deleted_again_and_again_loses_its_old_tombstones():
    one, _ = pair()
    for _ in range(20):
        passed = one.store.next_generation()
        one.run("INCR", "k")
        one.run("DEL", "k")
        one.store.collect(passed, 10)
    assert len(one.store.views[DATABASE].entries[stripe_of(b"k")].get(b"k").sums) == 1


def test_digests_notice_a_lost_element_and_a_corrupt_value():
    one, two = pair(FILL["set"](300), ("SET", "s", "v"))
    assert one.digests() == two.digests()
    one.run("SADD", "k", "x", "y")
    one.log[-1].parts[0].changes.pop()
    one.log[-1].parts[0].changes[0].element = b"y"
    one.run("SREM", "k", "y")
    one.log[-1].parts[0].changes[0].element = b"x"
    two.replicate_from(one)
    assert one.run("SCARD", "k") == two.run("SCARD", "k")
    assert one.store.digest(stripe_of(b"k")) != two.store.digest(stripe_of(b"k"))
    two.store.views[DATABASE].put(b"s", b"w", 0)
    assert one.store.digest(stripe_of(b"s")) != two.store.digest(stripe_of(b"s"))


@pytest.mark.parametrize(
    ("add", "remove"),
    [
        (("ZADD", "k", 1, "m"), "ZREM"),
        (("GEOADD", "k", 13, 52, "m"), "ZREM"),
        (("ZINCRBY", "k", 0, "m"), "ZREM"),
        (("HSET", "k", "m", 1), "HDEL"),
        (("SADD", "k", "m"), "SREM"),
    ],
)
def test_an_addition_that_changes_nothing_wins_over_a_concurrent_removal(add, remove):
    one, two = pair(add)
    before = one.content()
    one.run(*add)
    two.run(remove, "k", "m")
    one.replicate_from(two)
    two.replicate_from(one)
    assert one.content() == two.content() == before


@pytest.mark.parametrize(("push", "rows"), [("RPUSH", (b"abcd", b"cdab")), ("LPUSH", (b"badc", b"dcba"))])
def test_pushes_of_the_same_millisecond_do_not_interleave(push, rows):
    one, two = pair()
    one.run(push, "k", "a", "b")
    two.run(push, "k", "c", "d")
    one.replicate_from(two)
    assert b"".join(one.run("LRANGE", "k", 0, -1)) in rows


def test_a_received_flush_is_applied_in_steps():
    world = EventualSimulation(1, nodes=2)
    member, two = world.members.values()
    member.run("MSET", *range(4000))
    world.settle(1)  # without the C extension, the strings arrive in steps too
    sizes = [two.store.views[DATABASE].size]
    assert sizes == [2000]
    member.run("FLUSHDB")
    for _ in range(100):
        world.step()
        sizes.append(two.store.views[DATABASE].size)
    assert sizes[-1] == 0
    assert max(before - after for before, after in pairwise(sizes)) < 500
