"""A document, or the DUMP payload of any value, is serialized only as far as the request's memory budget reaches."""

import json
import tracemalloc
from array import array
from dataclasses import replace
from types import SimpleNamespace

import pytest

from raftkv.documents import pieces
from raftkv.documents.paths import parse_index_path
from raftkv.errors import CommandError
from raftkv.hooks.checks import why_unchecked
from raftkv.indexes.expressions import document_filter
from raftkv.machine.memory import jobs_group
from raftkv.store.cold import value_digest
from raftkv.store.dump import dump
from raftkv.store.jobs import JobLimits
from raftkv.store.value_types.lists import LIST
from raftkv.versions import V10
from tests.unit.history.command_node import Node

MIB = 1 << 20
BUDGET = 2 * MIB
PEAK_MAX = 3 * BUDGET
SHAPES = {
    "objects": lambda: [{"id": 1, "body": "lorem ipsum " * 400}] * 2000,
    "escapes": lambda: ["\x01" * 1_500_000],
    "wide": lambda: ["a" * 2_000_000 + "😀"],
    "string": lambda: ["a" * 10 * MIB],
    "shared names": lambda: [{"n" * 50_000: 1}] * 400,
}


def limited(*commands, budget=BUDGET):
    node = Node(*commands)
    node.apply_group(jobs_group(JobLimits(False, (), 1 << 30, 0, budget)))
    return node


def stored(value):
    return ["JSON.SET", "d:1", "$", json.dumps({"small": {"a": [1]}, "outer": [value]})]


def peak_of(function, *args):
    tracemalloc.start()
    try:
        return function(*args), tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def assert_refused_early(node, call):
    reply, peak = peak_of(node.write, call)
    assert str(reply)[:32] == "OOM this request needs more than", call
    assert peak < PEAK_MAX, call


READS = [
    "JSON.GET d:1",
    "JSON.GET d:1 $.outer",
    "JSON.GET d:1 .outer .small",
    "JSON.GET d:1 INDENT x",
    "JSON.MGET d:1 $",
    "JSON.RESP d:1",
    "JSON.DEBUG MEMORY d:1 .outer",
    "JSON.FIND d @.small",
    "DUMP d:1",
    "FT.SEARCH i *",
    "FT.SEARCH i * RETURN 1 $.outer",
    "FT.SEARCH i * RETURN 1 $.outer[0][*] DIALECT 3",
    "FT.AGGREGATE i * LOAD 1 $.outer",
    "JSON.ARRPOP d:1 .outer",
]
INDEXES = "JSON.INDEX ADD d $.id", "FT.CREATE i ON JSON SCHEMA $.id AS id NUMERIC"


@pytest.mark.parametrize("shape", SHAPES)
def test_a_text_that_does_not_fit_is_refused_before_it_is_written(shape):
    node = limited(*INDEXES, stored(SHAPES[shape]()))
    for call in READS:
        if (shape, call) != ("escapes", "JSON.RESP d:1"):  # which escapes nothing
            assert_refused_early(node, call)
    assert node.write("JSON.GET d:1 $.small") == b'[{"a":[1]}]'
    assert node.write("FT.SEARCH i * RETURN 1 $.small") == node.write("FT.SEARCH i * RETURN 1 $.small", version=V10)
    assert not isinstance(node.write("JSON.GET d:1 $.outer", version=V10), CommandError)


def test_a_text_is_the_same_when_it_is_written_in_pieces(monkeypatch):
    monkeypatch.setattr(pieces, "PIECE_BYTES", 1000)
    commands = *INDEXES, stored([{"é": 1.5, "text": "\n😀" * 800, "list": [None] * 90}] * 20)
    node, unlimited = limited(*commands), limited(*commands, budget=0)
    for call in READS:
        assert not isinstance(reply := node.write(call), CommandError), call
        assert reply == unlimited.write(call), call


def test_a_long_string_is_measured_without_a_copy_and_not_returned_by_a_search():
    node = limited(*INDEXES, stored("é" * 5 * MIB))
    reply, peak = peak_of(node.write, "JSON.STRLEN d:1 .outer[0]")
    assert (reply, peak < MIB) == (10 * MIB, True)
    assert_refused_early(node, "FT.SEARCH i * RETURN 1 $.outer[0]")


def test_a_check_does_not_write_a_large_document_to_measure_it():
    reason, peak = peak_of(why_unchecked, Node(stored(SHAPES["objects"]())).machine.keyspace[0].raw(b"d:1"))
    assert "at most" in reason
    assert peak < PEAK_MAX


@pytest.mark.parametrize("value", [1, "a" * 30, ["\x01" * 20_000], [{"n" * 900: 1}] * 90], ids=range(4))
def test_the_length_of_a_text_is_compared_exactly(value):
    document = Node(stored(value)).machine.keyspace[0].raw(b"d:1")
    length = len(document.text())
    assert [*map(document.is_longer_than, (length - 1, length))] == [True, False]


def test_shared_names_are_not_expanded_at_once_by_history_snapshots_or_digests():
    node = Node("HISTORY.KEEP d:", stored(SHAPES["shared names"]()))
    keyspace = node.machine.keyspace
    assert peak_of(node.write, "JSON.SET d:1 $.small 1")[1] < PEAK_MAX
    assert peak_of(lambda: sum(map(len, dump(keyspace))))[1] < PEAK_MAX
    assert peak_of(value_digest, keyspace[0].raw(b"d:1"))[1] < PEAK_MAX


@pytest.mark.parametrize(
    "definition",
    [
        "FILTER @a!=1 SCHEMA $.outer AS a TAG",
        "FILTER @a!=1 SCHEMA $.outer[0] AS a TAG",
        *(f"SCHEMA $.outer[0] AS a {kind}" for kind in ("TEXT", "GEO", "GEOSHAPE")),
    ],
)
def test_an_index_copies_no_more_of_a_value_than_it_could_accept(definition):
    node = Node(stored("a" * 30 * MIB))
    replies, peak = peak_of(node.apply, f"FT.CREATE i ON JSON {definition}", "JSON.SET d:1 $.small 1")
    assert replies == ["OK", "OK"]
    assert peak < 16 * MIB


@pytest.mark.parametrize("wrap", [lambda text: text, lambda text: [text]], ids=["string", "array"])
def test_a_filter_has_the_same_result_and_cost_as_if_it_read_the_whole_value(monkeypatch, wrap):
    monkeypatch.setattr(document_filter, "INDEX_FILTER", replace(document_filter.INDEX_FILTER, units=100))
    monkeypatch.setattr(pieces, "PIECE_BYTES", 500)
    schema = SimpleNamespace(on_json=True, fields=[SimpleNamespace(name=b"a", path=parse_index_path(b"$.a"))])
    evaluate = document_filter.DocumentFilter(b"@a != ''", schema).evaluate
    sources = [[{"a": wrap(letter * length)}] for letter in "aé" for length in range(1400, 3400, 7)]
    results = [evaluate(b"k", source) for source in sources]
    assert {is_true for is_true, _ in results} == {True, False}
    monkeypatch.setattr(document_filter, "_within", lambda item, _: document_filter.from_json(item))
    assert [evaluate(b"k", source) for source in sources] == results


OTHER_TYPES = {
    "list": lambda: [["RPUSH", "k", *["x" * 50] * 200_000]],
    "filter": lambda: [f"BF.RESERVE k 0.01 {8 * MIB}"],
    "top-k": lambda: ["TOPK.RESERVE k 100 1000 4 0.9", *(["TOPK.ADD", "k", f"{n:0100000}"] for n in range(100))],
    "stream": lambda: [["XADD", "k", "*", "f", "v" * 100_000]] * 100,
    "vector set": lambda: [["VADD", "k", "VALUES", 1, 1, f"{n:0100000}"] for n in range(100)],
    "time series": lambda: [
        "TS.CREATE k",
        *(
            [b"TS.LOADCHUNK", b"k", array("q", range(at, at + 50_000)).tobytes(), bytes(400_000)]
            for at in range(0, 500_000, 50_000)
        ),
    ],
}


@pytest.mark.parametrize("kind", OTHER_TYPES)
def test_a_payload_that_does_not_fit_is_refused_before_it_is_written(kind):
    node = limited(*OTHER_TYPES[kind]())
    assert_refused_early(node, "DUMP k")
    assert type(node.write("DUMP k", version=V10)) is bytes


def test_a_hash_with_expired_fields_is_not_copied_without_room():
    node = limited(["HSET", "k", *range(400_000)], "HPEXPIRE k 5000 FIELDS 1 0")
    node.machine._expiry.before = lambda *_: 0  # as during a backlog
    node.write("PING", after_ms=5000)
    assert_refused_early(node, "DUMP k")


def test_dump_does_not_measure_a_collection_first(monkeypatch):
    node = Node("RPUSH k a")
    monkeypatch.setattr(type(LIST), "element_bytes", None)
    assert type(node.read("DUMP k")) is bytes


@pytest.mark.parametrize(("length", "tail"), [(MIB, "😀"), (10 * MIB, "a")])
def test_appending_to_a_string_needs_room_for_the_result(length, tail):
    node, call = limited(stored("a" * length)), ["JSON.STRAPPEND", "d:1", ".outer[0]", json.dumps(tail)]
    assert_refused_early(node, call)
    assert node.write(call, version=V10) == length + len(tail.encode())


def test_a_script_is_charged_for_the_versions_of_a_long_string_that_it_may_have_to_restore():
    node = limited(stored("a" * MIB))
    script = """for _ = 1, ARGV[1] do redis.call('JSON.STRAPPEND', KEYS[1], '.outer[0]', '"a"') end"""
    assert "this request needs more than" in str(node.write(["EVAL", script, 1, "d:1", 4]))
    assert node.write(["EVAL", script, 1, "d:1", 1]) is None
    assert node.write("JSON.STRLEN d:1 .outer[0]") == MIB + 1
