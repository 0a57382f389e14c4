"""The proxy's functions in raftkv/fast, in C and in Python."""

from __future__ import annotations

from array import array

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.fast import plain_proxy
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.protocol.parser import parse_commands
from raftkv.store.slots import SLOTS, key_slot
from tests.unit.examples import examples

compiled = pytest.importorskip("raftkv.fast._fast", reason="no compiler was there when this was installed")
both = pytest.mark.parametrize("form", [compiled, plain_proxy], ids=["c", "python"])

OWNERS = array("H", [300 * (slot % 3) for slot in range(SLOTS)])
TABLE = {b"GET": 1, b"BITOP": 2, b"EVAL": -2, b"MSET": 1 | 2 << 8, b"LMOVE": 1 | 1 << 8 | 2 << 16}
key = st.binary(max_size=6) | st.sampled_from([b"{a}b", b"{}a", b"a{b", b"}{a}{b}", b"\r\n"])
routable = st.one_of(
    st.tuples(st.sampled_from([b"GET", b"get", b"gEt"]), key).map(lambda argv: ([*argv], argv[1])),
    key.map(lambda name: ([b"BITOP", b"NOT", name, b"other"], name)),
    key.map(lambda name: ([b"eval", b"return 1", b"1", name], name)),
    key.map(lambda name: ([b"eval", b"return 1", b"2", name, name, b"argument"], name)),
    key.map(lambda name: ([b"MSET", name, b"one", name, b"two"], name)),
    key.map(lambda name: ([b"LMOVE", name, name, b"LEFT", b"RIGHT"], name)),
)
value = st.recursive(
    st.none() | st.integers(-9, 9) | st.binary(max_size=5) | st.just("OK") | st.just(1.5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.binary(max_size=2), inner, max_size=2),
    max_leaves=6,
)
PIECES = [
    b"*2\r\n",
    b"*-1\r\n",
    b"%1\r\n",
    b"$3\r\nGET\r\n",
    b"$-1\r\n",
    b"$9\r\n",
    b":1\r\n",
    b"*9999999999\r\n",
    b"\n",
]
damaged = st.lists(st.sampled_from(PIECES) | st.binary(max_size=3), max_size=8).map(b"".join)


@both
@settings(max_examples=examples(100))
@given(st.lists(routable, min_size=1, max_size=8))
def test_commands_go_to_their_owner_and_replies_return_in_order(form, commands):
    argvs = [argv for argv, _ in commands]
    order, parts = form.split_by_shard(encode_commands(argvs), len(argvs), OWNERS, TABLE)
    for shard, data, count in parts:
        assert parse_commands(data) == [argv for argv, name in commands if OWNERS[key_slot(name)] == shard]
        assert count == len(parse_commands(data))
    # Commands are valid replies, so each can stand for its own.
    assert form.merge_replies(order, [data for _, data, _ in parts]) == encode_commands(argvs)
    slots = b"".join(key_slot(name).to_bytes(2, "little") for _, name in commands)
    assert form.describe_commands(encode_commands(argvs), len(argvs), TABLE) == (slots, {argv[0] for argv in argvs})


@both
@pytest.mark.parametrize("argv", [[b"DBSIZE"], [b"GET"], [b"EVAL", b"x", b"0", b"arg"], [b"X" * 40, b"k"]])
def test_a_command_without_a_known_key_is_not_split(form, argv):
    assert form.split_by_shard(encode_commands([[b"GET", b"k"], argv]), 2, OWNERS, TABLE) is None


@both
@pytest.mark.parametrize("line", [b"MSET a 1 a 2 b 3", b"LMOVE a b LEFT LEFT", b"EVAL x 2 a b", b"EVAL x 1x a"])
def test_a_command_with_keys_in_several_slots_is_not_split(form, line):
    assert form.split_by_shard(encode_commands([[b"GET", b"k"], line.split()]), 2, OWNERS, TABLE) is None


@both
@settings(max_examples=examples(100))
@given(st.lists(value, min_size=1, max_size=3), st.sampled_from([2, 3]))
def test_replies_end_exactly_with_their_last_byte(form, values, proto):
    data, state = b"".join(encode(item, proto) for item in values), (0, len(values))
    for size in range(len(data)):
        state = form.advance_replies(data[:size], *state)
        assert state[1] > 0
    assert form.advance_replies(data + b"+more\r\n", *state) == (len(data), 0)


@settings(max_examples=examples(300))
@given(damaged, damaged, st.integers(0, 3), st.lists(st.integers(0, 2), max_size=3))
def test_both_forms_agree_on_damaged_input(data, other, count, parts):
    order = array("H", parts).tobytes()
    for name, args in (
        ("advance_replies", (data, 0, count)),
        ("merge_replies", (order, [data, other])),
        ("split_by_shard", (data, count, OWNERS, TABLE)),
        ("describe_commands", (data, count, TABLE)),
    ):
        assert getattr(compiled, name)(*args) == getattr(plain_proxy, name)(*args), name
