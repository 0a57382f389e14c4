"""The vector set commands in the state machine. tests/differential compares their replies with those of Redis."""

from __future__ import annotations

import io
import json
import struct
import subprocess
import sys
from random import Random

import pytest
from xxhash import xxh3_64_hexdigest

from raftkv.commands.registry import Context, lookup
from raftkv.errors import CommandError
from raftkv.protocol.encoder import encode
from raftkv.store.keyspace import Keyspace
from raftkv.store.rdb import rebuild, writer
from raftkv.store.rdb.reader import RdbReader, Source
from raftkv.store.value_types.base import PayloadError
from raftkv.store.value_types.vectors import VECTOR_SET
from raftkv.vectors import filters
from raftkv.versions import V7
from tests.unit.commands.json_nodes import Node

quantizations = pytest.mark.parametrize("quantization", ["Q8", "NOQUANT", "BIN"])


def filled(quantization="Q8", count=50, dimensions=70):
    node, rng = Node(), Random(1)
    for number in range(count):
        blob = struct.pack(f"<{dimensions}f", *(rng.random() - 0.5 for _ in range(dimensions)))
        assert node("VADD", "k", "FP32", blob, f"e{number}", quantization, "SETATTR", f'{{"n":{number}}}') is True
    return node


def stored(node, key=b"k"):
    return node.machine.keyspace[0].raw(key)


@pytest.mark.parametrize(
    ("quantization", "digest"),
    [("Q8", "fe3e3598092470bb"), ("NOQUANT", "029dc146275a2a1f"), ("BIN", "ae8fbfb72c311a85")],
)
def test_records_and_scores_are_the_same_on_every_platform(quantization, digest):
    node = filled(quantization)
    reply = node("VSIM k ELE e7 WITHSCORES COUNT 50")
    assert xxh3_64_hexdigest(VECTOR_SET.pack(stored(node)) + encode(reply, 3)) == digest


def test_equal_scores_are_ordered_by_name():
    node = Node()
    for name in "dbeac":
        node(f"VADD k VALUES 2 1 1 {name}")
    assert node("VSIM k VALUES 2 1 0 COUNT 3") == [b"a", b"b", b"c"]


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("VADD k VALUES 1 1 e1 SETATTR x", "dimension mismatch"),
        ("VADD new VALUES 1 inf a", "invalid vector"),
        ("VADD new VALUES 1 1e39 a", "invalid vector"),
        ("VADD new VALUES 1 1_0 a", "invalid vector"),
        ("VADD new VALUES 2 3e38 3e38 a", "must be finite"),
        (("VADD", "new", "FP32", b"\xff" * 4, "a"), "must be finite"),
        (("VADD", "new", "FP32", bytes(4 * 65_537), "a"), "at most 65536 dimensions"),
        (("VSIM", "k", "FP32", b"\xff" * 280), "must be finite"),
        (("VSETATTR", "k", "e1", bytes(2**20 + 1)), "longer than"),
        (("VSIM", "k", "ELE", "e1", "FILTER", "1+" * 40_000 + "1"), "longer than"),
        ("VADD new REDUCE 1 VALUES 2 1 1 a", "REDUCE is not supported"),
        ("VLINKS k e1", "graphs are not replicated"),
    ],
    ids=lambda value: value if isinstance(value, str) else value[0],
)
def test_bad_input_changes_nothing(command, message):
    node = filled(count=3)
    before = VECTOR_SET.pack(stored(node))
    assert message in node.apply(command)[0].message
    assert (VECTOR_SET.pack(stored(node)), node("DBSIZE")) == (before, 1)


def test_a_filter_is_bounded_by_its_work_or_by_filter_ef(monkeypatch):
    node = filled()
    last = node("VSIM k ELE e0 COUNT 50")[-1]
    search = f"VSIM k ELE e0 COUNT 1 FILTER .n=={last[1:].decode()}"
    assert [node(f"{search} {more}") for more in ("", "FILTER-EF 49", "FILTER-EF 50")] == [[last], [], [last]]
    monkeypatch.setattr(filters, "WORK_MAX", 300)
    assert "too much work" in node(search).message
    assert node(f"{search} FILTER-EF 5") == []


@pytest.mark.parametrize("expression", ["(" * 30_000 + ".n" + ")" * 30_000, "!!" * 30_000 + ".n"], ids=["(", "!"])
def test_filters_and_attributes_may_nest_deeply(expression):
    node = Node()
    node("VADD", "k", "VALUES", 1, 1, "a", "SETATTR", '{"deep":' + "[" * 5000 + "]" * 5000 + ',"n":1}')
    assert node("VSIM", "k", "ELE", "a", "FILTER", expression) == [b"a"]


@pytest.mark.parametrize("expression", ["1 in .texts", ".text in .numbers", ".text in .long", ".text + 1"])
def test_a_filter_is_charged_for_the_strings_that_it_reads(expression):
    def work(text):
        condition = filters.Filter(" or ".join([expression] * 100).encode())
        members = {"text": text, "texts": [text] * 10, "numbers": [2] * 10, "long": "1" * 2000}
        condition.accepts(json.dumps(members).encode())
        return condition.work

    assert work("1" * 250) - work("1") >= 700


@pytest.mark.parametrize("quantization", ["Q8", "NOQUANT"])
def test_a_subnormal_vector_keeps_its_direction(quantization):
    node = Node()
    node(f"VADD k VALUES 2 1e-45 1e-45 a {quantization}")
    assert node("VSIM k VALUES 2 1 0 WITHSCORES") == {b"a": pytest.approx(0.5 + 0.5**1.5)}
    assert node("RESTORE", "copy", 0, node("DUMP k")) == "OK"


def test_a_script_is_charged_for_the_whole_scan():
    contexts = [Context(filled(count=count).machine.keyspace, work=[]) for count in (10, 200)]
    argv = b"VSIM k ELE e0 COUNT 1".split()
    for context in contexts:
        lookup(argv).function(context, argv)
    assert contexts[1].work[0].spent > 5 * contexts[0].work[0].spent > 0


@quantizations
def test_copies_are_equal_and_independent(quantization):
    node = filled(quantization)
    node.apply("VREM k e3", "VSETATTR k e4 ''", "COPY k copy")
    assert node("RESTORE", "restored", 0, node("DUMP k")) == "OK"
    packed, size = VECTOR_SET.pack(stored(node)), VECTOR_SET.direct_bytes(stored(node))
    node.apply("VREM k e5", "VSETATTR k e6 other")
    for value in (stored(node, b"copy"), stored(node, b"restored"), VECTOR_SET.unpack(packed)):
        assert (VECTOR_SET.pack(value), VECTOR_SET.direct_bytes(value)) == (packed, size)
        assert not VECTOR_SET.equal(value, stored(node))


@quantizations
def test_an_import_keeps_the_vectors(quantization):
    node, copy = filled(quantization), Keyspace()
    file = io.BytesIO(b"".join(writer.dump(node.machine.keyspace.databases, {})))
    for piece in RdbReader(Source(file, "file")):
        for argv in rebuild.commands(piece):
            lookup(argv).function(Context(copy), argv)
    assert VECTOR_SET.equal(copy[0].raw(b"k"), stored(node))


def test_restore_rejects_old_entries_and_invalid_numbers():
    node = filled("NOQUANT", count=1)
    assert isinstance(Node().apply(("RESTORE", "k", 0, node("DUMP k")), version=V7)[0], CommandError)
    (element,) = VECTOR_SET.elements(stored(node))
    for record in (b"\xff" * 4 + element.record[4:], element.record[:-8] + bytes(8)):
        with pytest.raises(PayloadError):
            VECTOR_SET.from_elements([element._replace(record=record)])


@pytest.mark.extended
def test_a_node_without_vectors_does_not_load_numpy():
    code = "import sys, raftkv.server.start; sys.exit('numpy' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
