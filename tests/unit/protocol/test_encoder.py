from __future__ import annotations

from unittest.mock import patch

import hiredis
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv import fast
from raftkv.errors import CommandError, ProtocolError, RaftKVError, WrongTypeError
from raftkv.fast import plain, plain_replies
from raftkv.protocol import sizes
from raftkv.protocol.decoder import ReplyParser, ResponseError
from raftkv.protocol.encoder import encode, encode_command, encode_commands, encode_many, encode_short
from raftkv.protocol.replies import NIL_ARRAY, OK, NamedPairs, Pairs, Push, Raw, SetReply, Verbatim

TABLE = [
    (None, b"$-1\r\n", b"_\r\n"),
    (NIL_ARRAY, b"*-1\r\n", b"_\r\n"),
    (OK, b"+OK\r\n", b"+OK\r\n"),
    ("PONG", b"+PONG\r\n", b"+PONG\r\n"),
    ("two\r\nlines", b"+two  lines\r\n", b"+two  lines\r\n"),
    (b"", b"$0\r\n\r\n", b"$0\r\n\r\n"),
    (b"a\r\nb", b"$4\r\na\r\nb\r\n", b"$4\r\na\r\nb\r\n"),
    (b"x" * 5000, b"$5000\r\n" + b"x" * 5000 + b"\r\n", b"$5000\r\n" + b"x" * 5000 + b"\r\n"),
    (0, b":0\r\n", b":0\r\n"),
    (-1, b":-1\r\n", b":-1\r\n"),
    (1023, b":1023\r\n", b":1023\r\n"),
    (1024, b":1024\r\n", b":1024\r\n"),
    (-(2**63), b":-9223372036854775808\r\n", b":-9223372036854775808\r\n"),
    (True, b":1\r\n", b"#t\r\n"),
    (False, b":0\r\n", b"#f\r\n"),
    (3.14, b"$18\r\n3.1400000000000001\r\n", b",3.14\r\n"),
    (5.0, b"$1\r\n5\r\n", b",5\r\n"),
    (-0.0, b"$2\r\n-0\r\n", b",-0\r\n"),
    (1e17, b"$5\r\n1e+17\r\n", b",1e+17\r\n"),
    (float("inf"), b"$3\r\ninf\r\n", b",inf\r\n"),
    (float("-inf"), b"$4\r\n-inf\r\n", b",-inf\r\n"),
    (float("nan"), b"$3\r\nnan\r\n", b",nan\r\n"),
    ([], b"*0\r\n", b"*0\r\n"),
    ((1, b"a"), b"*2\r\n:1\r\n$1\r\na\r\n", b"*2\r\n:1\r\n$1\r\na\r\n"),
    ({b"a": 1}, b"*2\r\n$1\r\na\r\n:1\r\n", b"%1\r\n$1\r\na\r\n:1\r\n"),
    (SetReply([b"a"]), b"*1\r\n$1\r\na\r\n", b"~1\r\n$1\r\na\r\n"),
    (Pairs([(b"a", 1.5)]), b"*2\r\n$1\r\na\r\n$3\r\n1.5\r\n", b"*1\r\n*2\r\n$1\r\na\r\n,1.5\r\n"),
    (Verbatim(b"hi"), b"$2\r\nhi\r\n", b"=6\r\ntxt:hi\r\n"),
    (CommandError("syntax error"), b"-ERR syntax error\r\n", b"-ERR syntax error\r\n"),
    (RaftKVError("a\r\nb", code="MOVED"), b"-MOVED a  b\r\n", b"-MOVED a  b\r\n"),
    (ProtocolError("expected '$', got '\udcff'"), b"-ERR Protocol error: expected '$', got '\xff'\r\n") * 1
    + (b"-ERR Protocol error: expected '$', got '\xff'\r\n",),
    (Raw(b":7\r\n"), b":7\r\n", b":7\r\n"),
    (
        [None, [True, {b"k": NIL_ARRAY}]],
        b"*2\r\n$-1\r\n*2\r\n:1\r\n*2\r\n$1\r\nk\r\n*-1\r\n",
        b"*2\r\n_\r\n*2\r\n#t\r\n%1\r\n$1\r\nk\r\n_\r\n",
    ),
]


@pytest.mark.parametrize(("value", "resp2", "resp3"), TABLE)
def test_table_of_replies(value, resp2, resp3):
    assert encode(value, 2) == resp2
    assert encode(value, 3) == resp3


@pytest.mark.parametrize("proto", [2, 3])
def test_encode_many_equals_the_joined_single_encodings(proto):
    values = [row[0] for row in TABLE]
    assert encode_many(values, proto) == b"".join(encode(value, proto) for value in values)


def test_every_error_is_encoded_by_its_base():
    assert encode(WrongTypeError(), 2) == b"-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"


@pytest.mark.parametrize("value", [object(), {1, 2}, 1j])
def test_unsupported_reply_type_is_refused(value):
    with pytest.raises(TypeError, match="cannot be encoded as a reply"):
        encode(value, 2)


@given(st.lists(st.lists(st.binary(max_size=2000), min_size=1)))
def test_encoded_commands_are_parsed_by_hiredis(commands):
    reader = hiredis.Reader()
    data = encode_commands(commands)
    reader.feed(data)
    assert [reader.gets() for _ in commands] == commands
    assert reader.gets() is False
    assert data == b"".join(encode_command(argv) for argv in commands)


@pytest.mark.parametrize("argument", [None, 1, "text", [b"a"], 1.5])
def test_commands_are_made_of_bytes(argument):
    with pytest.raises(TypeError):
        encode_command([b"SET", argument])


replies3 = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**63 - 1) | st.binary() | st.floats(allow_nan=False),
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(st.binary(max_size=4), inner, max_size=5),
    max_leaves=15,
)


@given(st.lists(replies3, max_size=5), st.data())
def test_resp3_round_trips_however_the_bytes_are_split(values, data):
    encoded = encode_many(values, 3)
    cut = data.draw(st.integers(0, len(encoded)))
    parser = ReplyParser()
    assert parser.feed(encoded[:cut]) + parser.feed(encoded[cut:]) == values


def test_decoder_gives_errors_as_instances_also_inside_arrays():
    replies = ReplyParser().feed(b"-MOVED 3 host:1\r\n*1\r\n-ERR no\r\n-unknown thing\r\n-BUSY\r\n")
    assert [type(reply) for reply in replies] == [ResponseError, list, ResponseError, ResponseError]
    assert (replies[0].code, replies[0].message, str(replies[0])) == ("MOVED", "3 host:1", "MOVED 3 host:1")
    assert (replies[1][0].code, replies[1][0].message) == ("ERR", "no")
    assert (replies[2].code, str(replies[2])) == ("ERR", "ERR unknown thing")
    assert (replies[3].code, str(replies[3])) == ("BUSY", "BUSY")


def test_decoder_distinguishes_push_messages():
    push, array = ReplyParser().feed(b">2\r\n+invalidate\r\n*0\r\n*1\r\n:1\r\n")
    assert isinstance(push, Push)
    assert push == [b"invalidate", []]
    assert not isinstance(array, Push)


@pytest.mark.parametrize("data", [b"what\r\n", b"%1\r\n*1\r\n:1\r\n:2\r\n", b"*x\r\n"])
def test_decoder_refuses_invalid_resp(data):
    with pytest.raises(ProtocolError):
        ReplyParser().feed(data)


def _containers(inner):
    items, pairs = st.lists(inner, max_size=4), st.lists(st.tuples(inner, inner), max_size=3)
    shapes = [items.map(kind) for kind in (list, tuple, SetReply, Push)] + [pairs.map(Pairs), pairs.map(NamedPairs)]
    return st.one_of(*shapes, st.dictionaries(st.binary(max_size=4), inner, max_size=3))


any_reply = st.recursive(
    st.sampled_from([row[0] for row in TABLE]) | st.integers() | st.floats() | st.binary() | st.text("aé\r\n"),
    _containers,
    max_leaves=8,
)


def test_small_replies_fit_even_after_the_room_is_used_up():
    assert not sizes.exceeds((1, None, OK), -1)
    assert sizes.exceeds((b"",), -1)


def encoded_in_python(value, proto):
    with patch.multiple(fast, encode_reply=plain.encode_reply, encode_parts=plain_replies.encode_parts):
        return encode_many([value], proto)


@pytest.mark.parametrize("proto", [2, 3])
def test_long_replies_are_encoded_and_measured_as_in_python(proto):
    deep = [b"innermost"]
    for _ in range(20):
        deep = [{b"name": deep}]
    items = [b"%040d" % number for number in range(5000)]
    items[2500:2500] = [deep, *(row[0] for row in TABLE), *map(bytes, (1024, 1025, 70_000)), sizes.LongStatus("long")]
    pairs = list(enumerate(items))
    for value in items, [b"0", items], SetReply(items), dict(pairs), Pairs(pairs), NamedPairs(pairs):
        assert encode(value, proto) == encoded_in_python(value, proto)
        assert sizes.payload_bytes(value) == sizes._measure(value)
    with pytest.raises(TypeError, match="cannot be encoded"):
        encode([*items, object()], proto)


@given(any_reply, st.sampled_from([2, 3]), st.integers(-1, 200) | st.just(1 << 62))
def test_a_short_reply_is_encoded_as_in_python_or_declined(value, proto, room):
    expected = encoded_in_python(value, proto)
    assert sizes.payload_bytes(value) == sizes._measure(value)
    assert encode(value, proto) == expected
    assert encode_short(value, proto, room) in ({None, expected} if len(expected) <= room else {None})


@pytest.mark.skipif(fast.FORM != "c", reason="Python encodes only flat short replies")
def test_c_encodes_nested_replies_but_no_errors_cycles_or_long_replies():
    nested = [b"0", SetReply([b"a"]), Pairs([(b"m", 1.5)]), NamedPairs([(b"k", [{b"f": None}])]), NIL_ARRAY, OK, True]
    assert [encode_short(nested, proto, 1000) for proto in (2, 3)] == [
        encoded_in_python(nested, proto) for proto in (2, 3)
    ]
    cycle = []
    cycle.append(cycle)
    for value in ([1, [CommandError("no")]], cycle, [bytes(1000)] * 1000, bytes(1 << 20)):
        assert encode_short(value, 2, 1 << 30) is None
