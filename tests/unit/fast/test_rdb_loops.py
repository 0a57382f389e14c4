"""DUMP and RESTORE give the same results with and without their C loops, also for damaged payloads."""

from __future__ import annotations

from random import Random

import pytest

from raftkv.commands.registry import Context
from raftkv.errors import RaftKVError
from raftkv.fast import plain_rdb
from raftkv.store import listpack
from raftkv.store.keyspace import Keyspace
from raftkv.store.rdb import encodings, primitives, reader
from raftkv.store.rdb.footer import with_footer
from raftkv.store.rdb.payloads import decode_payload
from raftkv.store.value_types.registry import value_type_of
from raftkv.store.value_types.streams import commands
from tests.unit.commands.test_keys import run

pytest.importorskip("raftkv.fast._fast", reason="no compiler was there when this was installed")

LOOPS = {
    "encode_rdb_items": primitives,
    "decode_rdb_elements": reader,
    "expand_lzf": encodings,
    "decode_listpack": encodings,
    "append_stream_node": commands,
}


def outcome(function, *args):
    try:
        return function(*args)
    except RaftKVError as error:
        return error.message


def alike(function, *args):
    found = outcome(function, *args)
    with pytest.MonkeyPatch.context() as patch:
        for name, module in LOOPS.items():
            patch.setattr(module, name, getattr(plain_rdb, name))
        assert outcome(function, *args) == found
    return found


def restored(payload):
    ctx, required = Context(Keyspace()), []
    run(ctx, "RESTORE", "k", 0, payload)
    decode_payload(payload, newer=True, require=required.append, prebuild=True)
    return value_type_of(ctx.db.get(b"k")).pack(ctx.db.get(b"k")), required


def word(rng):
    if rng.randrange(2):
        return b"%d" % (rng.choice([1, -1]) * 2 ** rng.choice([0, 7, 12, 15, 23, 31, 63]) - rng.randrange(2))
    return rng.randbytes(rng.choice([63, 64, 127, 4096, 16384]) if not rng.randrange(30) else rng.randrange(6))


def damaged(data, rng):
    at = rng.randrange(len(data))
    return (
        data[:at]
        + bytes([rng.choice([0, 1, 3, 0x80, 0xC0, 0xC2, 0xFF, rng.randrange(256)])])
        + data[at + 1 :] * (at % 9 > 0)
    )


def filled(name, size, rng):
    ctx = Context(Keyspace())
    for number in range(1, size + 1):
        pairs = rng.choice([[b"f"], [b"f"], [word(rng), b"v", b"7"]]) + [b"a", b"b"] * 130 * (number == 1090)
        before = {
            "HSET": [word(rng)],
            "ZADD": [rng.choice(["inf", rng.random()])],
            "XADD": [f"{number // 3 << 54}-{number}", *pairs],
        }
        run(ctx, name, "k", *before.get(name, ()), word(rng))
    return ctx


@pytest.mark.parametrize("name", ["RPUSH", "SADD", "HSET", "ZADD", "XADD"])
def test_payloads(name):
    rng = Random(name)
    for size in 1100, 1, 4, 7:
        ctx = filled(name, size, rng)
        payload = alike(run, ctx, "DUMP", "k")
        assert alike(restored, payload)[0] == value_type_of(ctx.db.get(b"k")).pack(ctx.db.get(b"k"))
        for _ in range(150 if size < 10 else 0):
            alike(restored, with_footer(damaged(payload[:-10], rng)))


def test_integers_and_compressed_strings_among_plain_ones():
    body = b"\x01\x05\xc0\xff\xc1\x00\x80\xc3\x04\x04\x00a\x20\x00\xc2\xff\xff\xff\x7f\x01x"
    assert alike(lambda: [*decode_payload(with_footer(body))]) == [b"-1", b"-32768", b"aaaa", b"2147483647", b"x"]
    for size in range(1, len(body)):
        assert alike(restored, with_footer(body[:size])) == "Bad data format"


def test_listpacks():
    rng = Random(1)
    for _ in range(1000):
        words = [word(rng) for _ in range(rng.randrange(6))]
        packed = listpack.listpack([*map(listpack.element, words)])
        assert encodings.listpack(packed) == words
        alike(encodings.listpack, damaged(packed, rng))


def test_lzf():
    rng, packed = Random(1), b"\x02abc\x20\x02\xe0\xff\x00\x00d\x21\x0e"
    assert alike(encodings.lzf, packed, 274) == b"abcabc" + b"c" * 264 + b"dabc"
    for _ in range(1000):
        alike(encodings.lzf, damaged(packed, rng), rng.choice([0, 3, 273, 274, 274]))


@pytest.mark.parametrize(("code", "rest"), [(2, ()), (4, (b"v",)), (5, (-0.0,))])
def test_a_large_container_keeps_its_order_and_refuses_a_repeated_name(code, rest):
    def payload(names):
        items = [item for name in names for item in (name, *rest)]
        return with_footer(bytes([code]) + b"".join(primitives.write_strings(items, len(names))))

    names = [b"%d" % number for number in Random(1).sample(range(9999), 2000)]
    value_type = value_type_of(value := decode_payload(payload(names)))
    inserted = value_type.value_class([(name, *rest) if rest else name for name in names])
    assert value_type.pack(value) == value_type.pack(inserted)
    assert outcome(restored, payload([*names, names[7]])) == "Bad data format"
