"""Imports and RESTORE of the encodings of RedisJSON that hold no JSON text. The values follow the published formats."""

import struct

import numpy as np
import pytest

from raftkv.errors import CommandError
from raftkv.store.rdb.reader import ImportedFileError, UnsupportedError
from raftkv.versions import V9
from tests.unit.migration.module_values import Node, module_value, payload, rdb


def cbor(digits):
    return module_value("ReJSON-RL", 4, bytes.fromhex(digits))


def typed(tag, code, *numbers):
    raw = struct.pack(f"<{len(numbers)}{code}", *numbers)
    return cbor(f"da{tag:08x}59{len(raw):04x}{raw.hex()}")


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (
            module_value(
                "ReJSON-RL", 0, 32, 2, 128, b"b", 64, 4, 1, 8, -3, 4, 2.0, 16, b"1", 128, b"a", 2, "ü".encode()
            ),
            '{"b":[null,-3,2.0,true],"a":"ü"}',
        ),
        (cbor("a2616283f4f5f6616162c3bc"), '{"b":[false,true,null],"a":"ü"}'),
        (cbor("84171903e81bffffffffffffffff3903e7"), "[23,1000,18446744073709551615,-1000]"),
        (cbor("83f93e00fa47c35000fb3ff199999999999a"), "[1.5,100000.0,1.1]"),
        (typed(72, "b", -1, 2), "[-1,2]"),
        (typed(71, "Q", 2**63), "[9223372036854775808]"),
        (typed(84, "e", 0.3, 3.14159, -1000, 0), "[0.3,3.14,-1000.0,0.0]"),
        (typed(0x10000, "H", 0x3E9A, 0xC049), "[0.3,-3.14]"),
        (typed(85, "f", 0.3, 1 / 3), "[0.3,0.33333334]"),
        (typed(86, "d", 1 / 3), "[0.3333333333333333]"),
        (cbor("81" * 128 + "01"), "[" * 128 + "1" + "]" * 128),
    ],
)
def test_documents(value, text):
    node = Node().load(rdb(imported=value))
    node("RESTORE", "restored", 0, payload(value))
    assert node("JSON.GET", "imported") == node("JSON.GET", "restored") == text.encode()
    with pytest.raises(CommandError, match=r"^ERR Bad data format$"):
        Node(version=V9)("RESTORE", "k", 0, payload(value))


@pytest.mark.parametrize(("tag", "code", "bits"), [(84, "e", np.uint16), (85, "f", np.uint32)])
def test_short_numbers_keep_their_value(tag, code, bits):
    numbers = np.random.default_rng(0).integers(np.iinfo(bits).max, size=2000, dtype=bits).view(code)
    numbers = np.append(numbers[np.isfinite(numbers)], np.finfo(code).max)
    node = Node().load(rdb(k=typed(tag, code, *numbers)))
    assert (np.array(node("JSON.GET", "k")[1:-1].split(b","), float).astype(code) == numbers).all()


@pytest.mark.parametrize(
    "value",
    [
        *map(
            cbor, ("", "0101", "9bffffffffffffffff", "7bffffffffffffffff", "9f01ff", "a10101", "61ff", "f97c00", "4100")
        ),
        cbor("81" * 129 + "01"),
        cbor("3bffffffffffffffff"),
        typed(85, "b", 1),
        typed(1, "b", 1),
        module_value("ReJSON-RL", 0, *[64, 1] * 5000, 1),
        module_value("ReJSON-RL", 0, 64, 2**60),
        module_value("ReJSON-RL", 0, 32, 1, 1),
    ],
    ids=lambda value: value[9:30].hex(),
)
def test_damage_is_an_error(value):
    with pytest.raises(ImportedFileError, match="JSON document"):
        Node().load(rdb(k=value), skip_unsupported=True)
    with pytest.raises(CommandError, match="Bad data format"):
        Node()("RESTORE", "k", 0, payload(value))


def test_a_later_encoding_is_refused_by_name():
    with pytest.raises(UnsupportedError, match="k, of ReJSON-RL in encoding 5"):
        Node().load(rdb(k=module_value("ReJSON-RL", 5, b"\0\1")))
