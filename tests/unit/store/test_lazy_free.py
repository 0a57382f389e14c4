"""Discarded data is freed in bounded steps while a node runs, and at once otherwise."""

import asyncio
import os
import sys
import tracemalloc
from itertools import count

import pytest

from raftkv import fast
from raftkv.machine.batch import header, plain
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_commands
from raftkv.server.memory import LazyFreeing, free_urgently
from raftkv.store.keyspace import Keyspace
from raftkv.store.lazy_free import PROCESS_QUEUE, discard
from raftkv.versions import LATEST
from tests.unit.consensus.linked import on_loop

KEYS = 30_000
in_c = pytest.mark.skipif(fast.FORM != "c", reason="containers in Python are freed at once")
MAKERS = {
    "hash": lambda names: fast.HashValue(zip(names, names, strict=True)),
    "set": fast.IndexedSet,
    "zset": lambda names: fast.ZSet(zip(names, count(), strict=False)),
    "list": fast.ListValue,
}


@pytest.fixture
def working():
    PROCESS_QUEUE.start_working()
    yield
    PROCESS_QUEUE.stop_working()


def filled(value, name=b"%d"):
    """Return a database whose keys all refer to ``value``, so that its reference count tells how many are left."""
    database = Keyspace()[0]
    database.ledger = fast.MemoryAccounting(1)
    for number in range(KEYS):
        database.set(name % number, value)
        database.set_expiry(name % number, 1000 + number)
    return database


def freed_per_step(left):
    freed = []
    while PROCESS_QUEUE:
        before = left()
        PROCESS_QUEUE.release(1)
        freed.append(before - left())
    return freed


@pytest.mark.parametrize("name", [b"%d", b"{one slot}%d"])
@pytest.mark.usefixtures("working")
def test_a_flushed_database_is_empty_at_once_and_freed_in_steps(name):
    value = bytes(300)
    database = filled(value, name)
    database.clear()
    assert (database.size, database.expires_count, dict(database.expiries), len(database.ledger)) == (0, 0, {}, 0)
    database.set(name % 1, b"new")
    freed = freed_per_step(lambda: sys.getrefcount(value))
    assert (sum(freed), max(freed) <= 1024) == (KEYS, True)
    assert list(database.items()) == [(name % 1, b"new")]


@pytest.mark.usefixtures("working")
def test_freeing_a_flushed_database_leaves_its_copy_whole():
    database = filled(b"v")
    copy = database._keyspace[1]
    copy.share(database)
    database.set(b"own", b"v")
    database.clear()
    PROCESS_QUEUE.release(10_000)
    assert (len([*copy.keys()]), len(copy.soonest_keys(2 * KEYS)), bool(PROCESS_QUEUE)) == (KEYS, KEYS, False)


def test_without_a_node_a_flush_frees_everything():
    value = bytes(300)
    references = sys.getrefcount(value)
    database = filled(value)
    database.clear()
    assert (sys.getrefcount(value), bool(PROCESS_QUEUE)) == (references, False)


@in_c
@pytest.mark.parametrize("kind", MAKERS)
@pytest.mark.usefixtures("working")
def test_a_large_container_is_freed_in_steps(kind):
    names = [bytes(300), *(b"%d" % number for number in range(40_000))]
    references = sys.getrefcount(names[0])
    tracemalloc.start()
    try:
        value = MAKERS[kind](names)
        size = tracemalloc.get_traced_memory()[0]
        del value
        assert tracemalloc.get_traced_memory()[0] > 0.99 * size
        assert max(freed_per_step(lambda: tracemalloc.get_traced_memory()[0])) < size / 3
        assert tracemalloc.get_traced_memory()[0] < size / 50
    finally:
        tracemalloc.stop()
    remaining = sys.getrefcount(names[0])
    assert remaining == references


@in_c
@pytest.mark.usefixtures("working")
def test_the_backlog_of_containers_is_bounded():
    element = bytes(300)
    references = sys.getrefcount(element)
    for _ in range(30):
        fast.ListValue([element] * 40_000)  # counts as 13 MB
    assert sys.getrefcount(element) - references == 5 * 40_000


@in_c
@pytest.mark.usefixtures("working")
def test_a_forked_child_frees_at_once():
    if not (pid := os.fork()):
        fast.ListValue([b"x"] * 40_000)
        os._exit(bool(PROCESS_QUEUE))
    assert os.waitpid(pid, 0)[1] == 0


@pytest.mark.usefixtures("working")
def test_urgent_freeing_lasts_longer_than_the_entry_before_it():
    ticks = count()
    filled(b"v").clear()
    free_urgently(lambda: next(ticks) / 100, 0.1)
    assert PROCESS_QUEUE
    assert next(ticks) > 15
    free_urgently(float, 0)
    assert not PROCESS_QUEUE


@on_loop
async def test_a_node_frees_between_other_work_and_then_trims_the_heap():
    ticks, trims = count(), []
    freeing = LazyFreeing(lambda: next(ticks) / 1000, lambda: trims.append(bool(PROCESS_QUEUE)))
    await freeing.start()
    try:
        filled(b"v").clear()
        freeing.step()
        turns = 0
        while PROCESS_QUEUE:
            turns += 1
            await asyncio.sleep(0)
    finally:
        await freeing.stop()
    assert (turns > 20, trims) == (True, [False])


@pytest.mark.parametrize(
    ("create", "drop"),
    [
        ("FT.CREATE i ON JSON SCHEMA $.n NUMERIC", "FT.DROPINDEX i"),
        ("JSON.INDEX ADD k $.n", "JSON.INDEX DEL k"),
        ("HISTORY.KEEP k", "HISTORY.DROP k"),
    ],
)
@pytest.mark.usefixtures("working")
def test_a_dropped_index_or_history_is_freed_in_steps(create, drop):
    machine = StateMachine()
    for line in create, *(f'JSON.SET k:{n} $ {{"n":{n}}}' for n in range(2000)), drop:
        assert not PROCESS_QUEUE
        groups = plain(0, 1, [encode_commands([line.encode().split()])])
        machine.apply(machine.index + 1, header(1000, LATEST) + b"".join(groups))
    assert len(freed_per_step(int)) > 10


@pytest.mark.usefixtures("working")
def test_discarding_frees_nested_containers_in_steps_and_leaves_shared_ones_whole():
    value, shared = bytes(300), [[*range(1000)]]
    before = sys.getrefcount(value)
    discard([{"own": (dict.fromkeys(range(KEYS), value), [value] * KEYS), "shared": shared}])
    assert max(freed_per_step(lambda: sys.getrefcount(value))) <= 128
    assert (sys.getrefcount(value), shared) == (before, [[*range(1000)]])
