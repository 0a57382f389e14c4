"""A hash keeps the deadlines of its fields without an object for each."""

import tracemalloc
from random import Random

import pytest

from raftkv.fast import FORM, HashValue
from raftkv.store.expiring_hash import DEADLINE_MAX_MS, ExpiringHash
from raftkv.store.value_types.expiring_hashes import EXPIRING_HASH
from raftkv.util.undo import undo


def test_deadlines_read_like_a_dict_of_integers():
    expected = {b"b": DEADLINE_MAX_MS, b"a": 1}
    deadlines = ExpiringHash(HashValue(dict.fromkeys([b"a", b"b", b"c"], b"")), expected).deadlines
    assert repr(dict(deadlines)) == repr(expected)
    assert (deadlines.get(b"c", 0), b"c" in deadlines, len(deadlines)) == (0, False, 2)
    with pytest.raises(KeyError):
        deadlines[b"c"]


def test_deadlines_take_the_memory_that_is_reported():
    value = ExpiringHash(HashValue((b"f%d" % number, b"") for number in range(2000)), {})
    before = value.memory(0)
    tracemalloc.start()
    try:
        value.set_deadline(value.fields, DEADLINE_MAX_MS)
        assert tracemalloc.get_traced_memory()[0] < 1.3 * (value.memory(0) - before)
    finally:
        tracemalloc.stop()


def hash_with(deadlines):
    return ExpiringHash(HashValue(dict.fromkeys(deadlines, b"")), deadlines)


def reloaded(value):
    return EXPIRING_HASH.unpack(EXPIRING_HASH.pack(value))


@pytest.mark.skipif(FORM != "c", reason="only the C containers are packed")
@pytest.mark.parametrize("derive", [lambda value: value, ExpiringHash.copy, reloaded])
def test_deadlines_stay_packed_as_long_as_the_fields(derive):
    value = derive(hash_with({b"%d" % number: 1 for number in range(512)}))
    value.set_deadline(value.fields, DEADLINE_MAX_MS)
    assert value.memory(0) < 20 * 512


@pytest.mark.parametrize("size", [40, 200, 512, 513])
@pytest.mark.parametrize("base_ms", [1, 1_800_000_000_000, DEADLINE_MAX_MS - 99])
def test_the_order_of_deadlines_survives_edits_rollbacks_and_copies(size, base_ms):
    rng = Random(size)
    model = {b"%d" % number: base_ms + rng.randrange(50, 99) for number in range(size)}
    value, log, saved = hash_with(model), [], []
    for step in range(200):
        order, at_ms = sorted(zip(model.values(), model, strict=True)), base_ms + rng.randrange(99)
        expired = [pair for pair in order if pair[0] <= at_ms]
        assert value.count_expired(at_ms) == len(expired)
        assert not expired or value.last_expiry_ms(at_ms) == expired[-1][0]
        assert step % 4 == 0 or value.first_ms == order[0][0]
        assert value.deadlines_for_walk() == model
        name = rng.choice([order[0][1], rng.choice(order)[1], b"new%d" % step])
        match rng.randrange(9):
            case 0 if len(model) > 3:
                value.remove([name])
                model.pop(name, None)
            case 1 if len(model) > 3:
                value.remove_expired(at_ms, 3)
                for _, name in expired[:3]:
                    del model[name]
            case 2:
                saved.append((len(log), model.copy()))
                value.save(log)
            case 3 if saved:
                length, model = saved.pop()
                undo(log, length)
            case 4 if not saved:
                value = rng.choice([ExpiringHash.copy, reloaded])(value)
            case _:
                model[name] = at_ms
                value.fields.update({name: b""})
                value.set_deadline([name], at_ms)
