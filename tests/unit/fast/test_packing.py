"""C writes and reads the parts of a snapshot as Python does, also if they are damaged or an allocation fails."""

from __future__ import annotations

import math
import struct
from collections import deque
from contextlib import suppress
from functools import partial
from itertools import count
from random import Random
from types import SimpleNamespace

import pytest

from raftkv.fast import plain_expiry_index, plain_key_frames, plain_key_table, plain_parts, stored_blocks
from raftkv.fast.containers import packing, sets
from raftkv.store.slots import SLOTS
from raftkv.store.stream import Block, id_of
from tests.unit.fast.test_containers import SCORES, colliding, compiled

TWINS = (plain_expiry_index, plain_key_table, plain_key_frames, plain_parts, packing, sets)
plain = SimpleNamespace(**{name: item for module in TWINS for name, item in vars(module).items()})
FORMS = (compiled, plain)
KINDS = ("ListValue", "HashValue", "IndexedSet", "ZSet")
"""In the order of their type numbers."""
OTHER_KIND = 9
REMOVE = {"HashValue": "pop", "IndexedSet": "discard", "ZSet": "remove"}
NAMES = {
    "short": lambda rng, n: rng.randbytes(rng.randrange(18)) + b"%d" % n,
    "integers": lambda _, n: b"%d" % (-n) ** 5,
    "colliding": lambda _, n: colliding(n),
    "prefixes": lambda _, n: bytes(n % 90) + b"a" * (n // 90),
    "long": lambda rng, n: b"%d" % n + bytes(rng.choice((0, 250, 252, 900))),
}


def items_of(kind, style, size):
    rng = Random(size)
    names = [NAMES[style](rng, number) for number in rng.sample(range(size), size)]
    if kind == "ZSet":
        return [(name, rng.choice((*SCORES, rng.random()))) for name in names]
    return [(name, rng.choice(names)) for name in names] if kind == "HashValue" else names


def build(form, kind, pieces, may_block):
    builder = form.ContainerBuilder(getattr(form, kind), may_block=may_block)
    for piece in pieces:
        builder.add(piece)
    return builder.finish()


def damage(raw, rng):
    at = rng.randrange(min(len(raw), rng.choice((20, len(raw)))))
    changed = raw[:at] + bytes([rng.choice((0, 1, 255, raw[at] ^ 1))]) + raw[at + 1 :]
    return rng.choice((raw[:at], raw + b"\0", changed, changed, changed))


def outcome(function, *args):
    with suppress(ValueError, LookupError, struct.error):
        return function(*args)
    return None


# ------------------------------------------------------------------ containers
@pytest.mark.parametrize("style", NAMES)
@pytest.mark.parametrize("kind", KINDS)
def test_containers_are_packed_alike_and_work_after_loading(kind, style):
    for size in (0, 1, 8, 64, 65, 128, 129, 256, 257, 512, 513, 2100):
        items = items_of(kind, style, size)
        value, model = (getattr(form, kind)(items) for form in FORMS)
        packed, pieces = plain.pack_container(model), [*plain.split_container(model)]
        assert (compiled.pack_container(value), [*compiled.split_container(value)]) == (packed, pieces)
        assert plain.pack_container(build(plain, kind, pieces, False)) == packed
        whole = compiled.unpack_container(type(value), packed)
        assert whole.memory(0) == pytest.approx(value.memory(0), rel=0.2 if size > 8 else 0)
        for loaded in whole, *(build(compiled, kind, pieces, may_block) for may_block in (False, True)):
            assert (compiled.pack_container(loaded.copy()), [*loaded]) == (packed, [*model])
            assert_takes_changes(kind, loaded, value.copy())


def test_parts_of_every_length_are_packed_alike_at_both_ends_of_a_small_hash():
    for size in range(260):
        items = [(Random(size).randbytes(size), b""), (b"last", Random(size + 1).randbytes(size))]
        assert compiled.pack_container(compiled.HashValue(items)) == plain.pack_container(plain.HashValue(items))


def assert_takes_changes(kind, loaded, inserted):
    for value in loaded, inserted:
        for number, name in enumerate([*value][::2]):
            if kind == "ListValue":
                value.insert(number, value.pop())
            elif kind == "HashValue":
                value.update({name + b"+": value.pop(name)})
            else:
                assert getattr(value, REMOVE[kind])(name)
                value.add(name + b"+", *([1.0] if kind == "ZSet" else []))
    assert (compiled.pack_container(loaded), [*loaded]) == (compiled.pack_container(inserted), [*inserted])


@pytest.mark.parametrize("size", [3, 600])
@pytest.mark.parametrize("kind", KINDS)
def test_damaged_containers_are_treated_alike(kind, size):
    def whole(form, raw):
        return form.pack_container(form.unpack_container(getattr(form, kind), raw))

    def piece(form, raw):
        return form.pack_container(build(form, kind, [raw], True))

    def parts(form, raw):
        return form.pack_parts(form.unpack_parts(raw)[0]), form.unpack_parts(raw)

    rng, value = Random(size), getattr(compiled, kind)(items_of(kind, "integers", size))
    packed = compiled.pack_container(value)
    for read, raw in (whole, packed), (parts, packed), (piece, next(compiled.split_container(value))):
        for damaged in (damage(raw, rng) for _ in range(60)):
            assert outcome(read, compiled, damaged) == outcome(read, plain, damaged)


@pytest.mark.parametrize("size", [2, 600])
@pytest.mark.parametrize("form", FORMS, ids=["c", "python"])
def test_repeated_names_and_scores_that_are_no_numbers_are_refused(form, size):
    names = [*map(colliding, range(size))]
    repeated = form.pack_parts([*names, names[0]])
    for may_block in (False, True):
        with pytest.raises(ValueError, match="repeated"):
            build(form, "IndexedSet", [repeated], may_block)
    with pytest.raises(ValueError, match="repeated"):
        form.unpack_container(form.IndexedSet, repeated)
    with pytest.raises(ValueError, match="not a number"):
        form.unpack_container(form.ZSet, form.pack_parts(names) + struct.pack("<d", math.nan) * size)


@pytest.mark.parametrize("kind", KINDS)
def test_a_container_may_be_emptied_between_two_pieces(kind):
    value = getattr(compiled, kind)(items_of(kind, "short", 1500))
    next(pieces := compiled.split_container(value))
    for name in [*value]:
        _ = value.pop() if kind == "ListValue" else getattr(value, REMOVE[kind])(name)
    assert not [*pieces]


# ------------------------------------------------------------------ keys
def tables_of(form, keys, *, mixed):
    rng, tables = Random(keys), {}
    for number in range(keys):
        key = rng.choice((b"", b"{tag}", b"{tag}" * 60)) + b"%d" % number
        value = bytes(rng.choice((0, 5, 254, 255)) if number % 2500 else 9000)
        if mixed and number % 2:
            value = getattr(form, kind := rng.choice(KINDS))(items_of(kind, "long", 2)) if number % 3 else range(3)
        table = tables.setdefault(form.key_slot(key), form.KeyTable())
        table.put(key, value)
        table.set_deadline(key, rng.choice((None, 7, rng.randrange(1, 1 << 62))))
        if number % 10 == 9:
            table.pop(key)
    return sorted(tables.items())


def frames_of(form, tables, large_bytes=math.inf):
    def pack(_key, value):
        if (name := type(value).__name__) in KINDS:
            return KINDS.index(name) + 1, form.pack_container(value)
        return None if type(value) is bytes else (OTHER_KIND, bytes(value))

    return [*form.key_frames(b"K", tables, large_bytes, pack), *form.deadline_frames(b"X", tables)]


def reloaded(form, frames):
    tables, index, added = [form.KeyTable(frozen=True)] * SLOTS, form.ExpiryIndex(), 0
    unpackers = {number: partial(form.unpack_container, getattr(form, kind)) for number, kind in enumerate(KINDS, 1)}
    for body in frames:
        if body[:1] == b"K":
            added += form.load_keys(body, 1, tables, {0: bytes, OTHER_KIND: deque, **unpackers})
        else:
            form.load_deadlines(body, 1, tables, index)
    return frames_of(form, [row for row in enumerate(tables) if row[1]]), added, index.due(1 << 63, len(index))


@pytest.mark.parametrize("mixed", [False, True])
def test_keys_are_written_and_loaded_alike(mixed):
    ours, theirs = (tables_of(form, 5000, mixed=mixed) for form in FORMS)
    assert frames_of(compiled, ours, 8000) == frames_of(plain, theirs, 8000)
    frames = frames_of(compiled, ours)
    assert (found := reloaded(compiled, frames)) == reloaded(plain, frames)
    assert found[:2] == (frames, 4500)


def test_damaged_keys_are_treated_alike():
    rng = Random(1)
    keys, deadlines = frames_of(compiled, tables_of(compiled, 12, mixed=True))
    for _ in range(120):
        for frames in [damage(keys, rng)], [keys, damage(deadlines, rng)]:
            assert outcome(reloaded, compiled, frames) == outcome(reloaded, plain, frames)


# ------------------------------------------------------------------ streams
def test_stored_blocks_are_read_alike():
    def opened_in_c(stored):
        live, size, sealed = compiled.load_entries(stored)
        rows_bytes = 28 + 20 * live
        return live, size, b"".join(compiled.unseal_entries((sealed,), rows_bytes, size - rows_bytes))

    rng, block = Random(1), Block.begin(id_of(0, 0), (b"f",))
    for number in range(12):
        pairs = [b"f", bytes(rng.choice((0, 9, 10, 130)))] * rng.choice((1, 1, 5))
        block.append(id_of(number // 3 << 62, number**9), pairs)
    block.cut_front(1)
    stored = compiled.store_entries((compiled.seal_entries(block.rows, block.data),))
    assert opened_in_c(stored) == stored_blocks.load_entries(stored) == (11, block.size, block.rows + block.data)
    for damaged in (damage(stored, rng) for _ in range(2000)):
        assert outcome(opened_in_c, damaged) == outcome(stored_blocks.load_entries, damaged)
        assert bool(outcome(compiled.load_entries, damaged)) == bool(outcome(opened_in_c, damaged))


# ------------------------------------------------------------------ allocation failures
def despite_failures(hooks, function, make_args):
    """Fail each allocation in turn, and return the result of the first call that needs no more."""
    for allowed in count():
        args = make_args()
        with suppress(MemoryError):
            hooks.set_nomemory(allowed, allowed + 1)
            try:
                return function(*args)
            finally:
                hooks.remove_mem_hooks()
    raise AssertionError


@pytest.mark.parametrize(("style", "size"), [("long", 20), ("integers", 20), ("long", 130), ("integers", 520)])
@pytest.mark.parametrize("kind", KINDS)
def test_containers_survive_failed_allocations(kind, style, size, allocation_hooks):
    value, call = getattr(compiled, kind)(items_of(kind, style, size)), partial(despite_failures, allocation_hooks)
    packed = call(compiled.pack_container, lambda: (value,))
    pieces = call(list, lambda: (compiled.split_container(value),))
    parts, end = call(compiled.unpack_parts, lambda: (packed,))
    assert call(compiled.pack_parts, lambda: (parts,)) == packed[:end]
    assert call(compiled.unpack_container, lambda: (type(value), packed)) == value
    assert call(build, lambda: (compiled, kind, pieces, True)) == value


def test_keys_survive_failed_allocations(allocation_hooks):
    tables, call = tables_of(compiled, 30, mixed=True), partial(despite_failures, allocation_hooks)
    keys, deadlines = frames_of(compiled, tables)
    assert call(frames_of, lambda: (compiled, tables)) == [keys, deadlines]

    def load(slots, index, unpackers):
        compiled.load_keys(keys, 1, slots, unpackers)
        compiled.load_deadlines(deadlines, 1, slots, index)
        return slots

    unpackers = {OTHER_KIND: lambda _: range(3)}
    slots = call(load, lambda: ([compiled.KeyTable(frozen=True)] * SLOTS, compiled.ExpiryIndex(), unpackers))
    assert frames_of(compiled, [*enumerate(slots)]) == [keys, deadlines]
