"""The allocator of a node's data keeps every value intact, and returns memory whatever else stays allocated."""

import os
from pathlib import Path
from random import Random

import pytest

from tests.unit.fast import test_containers, test_key_table

compiled = pytest.importorskip("raftkv.fast._fast", reason="no compiler was there when this was installed")


needs_returned_memory = pytest.mark.skipif(
    "asan" in os.environ.get("LD_PRELOAD", ""), reason="the sanitizer keeps freed memory"
)


@pytest.fixture(autouse=True)
def slabs():
    compiled.use_slabs(True)
    yield
    compiled.use_slabs(False)


def resident_bytes():
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def test_tables_behave_as_with_pythons_allocator():
    test_key_table.test_random_calls_agree_with_the_model_and_leave_copies_alone(100)
    test_key_table.test_a_table_keeps_its_order_as_its_index_widens_and_narrows()


@pytest.mark.extended
@pytest.mark.parametrize("kind", test_containers.MODELS)
def test_containers_behave_as_with_pythons_allocator(kind):
    test_containers.grow_and_shrink(kind, test_containers.Calls(100))


def test_values_survive_while_slabs_are_returned_and_reused_and_the_allocator_changes():
    rng, lists = Random(1), {}
    for step in range(6):
        compiled.use_slabs(step != 3)
        for number in range(step * 4000, step * 4000 + 12_000):
            element = rng.randbytes(rng.randrange(255))
            value, model = lists.setdefault(number, (compiled.ListValue(), []))
            value.append(element)
            model.append(element)
        assert all(list(value) == model for value, model in lists.values())
        lists = {number: pair for number, pair in lists.items() if number % 3000 < 300 * step}


def test_blocks_of_every_size_keep_their_contents():
    sets = [compiled.IndexedSet(b"%d" % -number for number in range(size)) for size in range(0, 512, 3)]
    for value in sets[::2]:
        value.add(b"%d" % 2**20)
        value.discard(b"%d" % 2**20)
    assert all(list(value) == [b"%d" % -number for number in range(3 * at)] for at, value in enumerate(sets))


@needs_returned_memory
def test_tables_that_shrink_return_the_memory_of_their_trees():
    before, members = resident_bytes(), [(b"member:%d" % number, number) for number in range(1000)]
    first = compiled.ZSet(members)
    pairs = [(first.copy(), bytes(600)) for _ in range(200)]
    added = resident_bytes() - before
    for value, _ in pairs:
        value.pop_span(1, 1000)
    assert resident_bytes() - before < added / 3


@needs_returned_memory
@pytest.mark.parametrize(("elements", "keys"), [(1, 30), (7, 5)])
def test_memory_returns_although_other_objects_were_allocated_in_between(elements, keys):
    before, tables, others = resident_bytes(), [], []
    for slot in range(4000):
        tables.append(table := compiled.KeyTable())
        for number in range(keys):
            table.put(
                b"%d" % number,
                compiled.ListValue([bytes(200)] * elements) if number % 2 or elements > 1 else bytes(200),
            )
        others.append(bytes(slot % 200 * elements))
    added = resident_bytes() - before
    tables.clear()
    assert added > 20 << 20
    assert resident_bytes() - before < added / 5
