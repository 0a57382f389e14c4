"""The JSON commands on text and tree documents, and documents in generic commands, snapshots and exports."""

from __future__ import annotations

import gc
import io
import json
import sys
import tracemalloc

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.documents import text
from raftkv.documents.document import Document
from raftkv.errors import CommandError
from raftkv.machine.events import KeyspaceNotifier
from raftkv.machine.rdb_export import export_rdb
from raftkv.migration.aof_loader import AofLoader
from raftkv.migration.file_source import ImportSource
from raftkv.offline.snapshot import as_resp
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import ByProtocol
from raftkv.store.rdb import writer
from raftkv.store.value_types.json import JSON
from raftkv.versions import V9, V10
from tests.unit.commands.json_nodes import NAMES, VALUES, Node
from tests.unit.eventual import eventual_nodes
from tests.unit.examples import examples

START = {"n": 1, "s": "é", "t": True, "a": [1, 1.0, True], "o": {"n": 0.5, "a": []}}
ABSENT = object()


@pytest.fixture(scope="module")
def node():
    return Node()


@pytest.mark.parametrize("tree", [False, True])
@pytest.mark.parametrize(
    ("line", "reply", "changes"),
    [
        ("GET k $..n", b"[1,0.5]", {}),
        ("GET k o.n", b"0.5", {}),
        ("GET k $.x", b"[]", {}),
        ("GET none", None, {}),
        ("GET k n .t", b'{"n":1,".t":true}', {}),
        ("GET k n $.x", b'{"n":[1],"$.x":[]}', {}),
        ("GET k INDENT _ NEWLINE / SPACE + $.o", b'[/_{/__"n":+0.5,/__"a":+[]/_}/]', {}),
        ("MGET k none $.n", [b"[1]", None], {}),
        ("MGET k .x", [None], {}),
        ("TYPE k $.o.*", ByProtocol([b"number", b"array"], [[b"number", b"array"]]), {}),
        ("TYPE k .x", ByProtocol(None, [None]), {}),
        ("STRLEN k s", 2, {}),
        ("ARRLEN k $.o.*", [None, 0], {}),
        ("OBJKEYS k o", [b"n", b"a"], {}),
        ("OBJLEN k", 5, {}),
        ("OBJLEN k x", None, {}),
        ("RESP k a", ["[", 1, ByProtocol(b"1", 1.0), "true"], {}),
        ("ARRINDEX k $..a true", [2, -1], {}),
        ("ARRINDEX k a 1.0", 1, {}),
        ("ARRINDEX k a true 0 -1", -1, {}),
        ("SET k $.x null", "OK", {"x": None}),
        ("SET k $.x.y 1", None, {}),
        ("SET k $.n 2 NX", None, {}),
        ("SET k $.x 2 XX", None, {}),
        ("SET k $..* 0", "OK", dict.fromkeys(START, 0)),
        ("SET k n 18446744073709551616", "OK", {"n": 2.0**64}),
        ("MSET k x {} k x.y 1 k n 2", "OK", {"n": 2, "x": {"y": 1}}),
        ("MERGE k $.n null", "OK", {"n": None}),
        ("MERGE k $ '{\"n\":null}'", "OK", {"n": ABSENT}),
        ("DEL k $.a[0,2,0]", 2, {"a": [1.0]}),
        ("FORGET k x", 0, {}),
        ("DEL k $..*", 5, dict.fromkeys(START, ABSENT)),
        ("CLEAR k $.*", 3, {"n": 0, "a": [], "o": {}}),
        ("NUMINCRBY k $.a[*] 1", ByProtocol(b"[2,2.0,null]", [2, 2.0, None]), {"a": [2, 2.0, True]}),
        ("NUMMULTBY k ..n 4", ByProtocol(b"2.0", [2.0]), {"n": 4, "o": {"n": 2.0, "a": []}}),
        ("STRAPPEND k $.s '\"x\"'", [3], {"s": "éx"}),
        ("TOGGLE k t", b"false", {"t": False}),
        ("ARRAPPEND k a [] 2", 5, {"a": [1, 1.0, True, [], 2]}),
        ("ARRINSERT k $.a -1 7", [4], {"a": [1, 1.0, 7, True]}),
        ("ARRPOP k $..a 99", [b"true", None], {"a": [1, 1.0]}),
        ("ARRTRIM k a 1 -2", 1, {"a": [1.0]}),
        ("ARRTRIM k a 9 9", 0, {"a": []}),
    ],
)
def test_replies_and_changes(node, tree, line, reply, changes):
    node.store("k", START, tree=tree)
    assert node(f"JSON.{line}") == reply
    assert node("JSON.GET k") == text.write(
        {name: item for name, item in (START | changes).items() if item is not ABSENT}
    )


@pytest.mark.parametrize("tree", [False, True])
@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("GET k x", "Path '$.x' does not exist"),
        ("GET string", "WRONGTYPE"),
        ("SET string $ 1", "WRONGTYPE"),
        ("SET none $.a 1", "created at the root"),
        ("SET k $..x 1", "wrong static path"),
        ("SET k a[3] 1", "out of range"),
        ("SET k $ NaN", "not valid JSON"),
        ("SET k $ 1e999", "not valid JSON"),
        ("SET k $ '\"\\ud800\"'", "not valid JSON"),
        ("SET k '$[\"\\ud800\"]' 1", "invalid JSONPath"),
        ("SET k $ 1 NX XX", "syntax"),
        (f"SET k n {'[' * 128}{']' * 128}", "nests at most 128"),
        (f"ARRAPPEND k a {'[' * 127}{']' * 127}", "nests at most"),
        (f"SET k $ {'[' * 5000}", "nests at most"),
        ("ARRINSERT k $..a 1 0", "index out of bounds"),
        ("NUMINCRBY k $.a[1,0] 18446744073709551615", "overflow"),
        ("NUMINCRBY k n true", "bad input number"),
        ("TOGGLE none $", "key that doesn't exist"),
        ("TOGGLE k n", "not a bool"),
        ("STRLEN k n", "expected string but"),
        ("MSET k x {} k x.y 1 k a 0 none $ 1 k a[0] 1", "out of range"),
        ("MSET k $ 1 string $ 1", "WRONGTYPE"),
    ],
    ids=lambda item: item[:30],
)
def test_a_command_that_fails_changes_nothing(node, tree, line, said):
    node.store("k", START, tree=tree)
    node("SET string 1")
    assert said in str(node(f"JSON.{line}"))
    assert (node("JSON.GET k"), node("EXISTS none")) == (text.write(START), 0)


PATHS = st.lists(
    st.sampled_from([".a", ".b", ".cd", "[0]", "[-1,0]", ".*", "..*", "..a", "[::-1]"]), min_size=1, max_size=2
)
WRITES = (
    "SET K {0} '{1}'",
    "MERGE K {0} '{1}'",
    "MSET K {0} '{1}' K {2} '{1}'",
    "DEL K {0}",
    "CLEAR K {0}",
    "NUMMULTBY K {0} 300",
    "TOGGLE K {0}",
    "STRAPPEND K {0} '\"€\"'",
    "ARRAPPEND K {0} '{1}'",
    "ARRINSERT K {0} 1 '{1}'",
    "ARRPOP K {0} 0",
    "ARRTRIM K {0} 1 1",
)


@settings(max_examples=examples(100), deadline=None, derandomize=True)
@given(st.dictionaries(NAMES, VALUES, min_size=2), PATHS, VALUES, PATHS, st.permutations(WRITES))
def test_text_and_tree_forms_agree_and_memory_survives_a_snapshot(node, start, path, value, other, writes):
    node.store("text", start)
    node.store("tree", start, tree=True)
    for form in writes:
        line, before = (
            "JSON." + form.format("$" + "".join(path), json.dumps(value), "$" + "".join(other)),
            node("JSON.GET tree"),
        )
        reply = node(line.replace(" K ", " tree "))
        assert encode(reply, 3) == encode(node(line.replace(" K ", " text ")), 3)
        assert node("JSON.GET tree") == node("JSON.GET text")
        assert not isinstance(reply, CommandError) or node("JSON.GET tree") == before
        assert node.document("tree").memory == Document.unpack(node.document("tree").pack()).memory


def merged(target, patch):
    if not isinstance(patch, dict):
        return patch
    old = target if isinstance(target, dict) else {}
    new = old | {name: merged(old.get(name), item) for name, item in patch.items()}
    return {name: item for name, item in new.items() if patch.get(name, ABSENT) is not None}


@settings(max_examples=examples(60), deadline=None, derandomize=True)
@given(VALUES, VALUES)
def test_merge_follows_rfc_7396(node, target, patch):
    node.store("k", target, tree=True)
    node("JSON.MERGE", "k", "$", json.dumps(patch))
    assert node("JSON.GET k") == text.write(merged(target, patch))


@pytest.mark.parametrize(
    ("start", "path", "patch", "before", "now"),
    [
        (None, "$", '{"a":{"b":null},"c":null}', b'{"a":{}}', b'{"a":{"b":null},"c":null}'),
        ({}, "$.a", '{"b":null}', b'{"a":{}}', b'{"a":{"b":null}}'),
        ({}, "$.a", "null", b"{}", b'{"a":null}'),
        ({"a": 1}, "$.a", "null", b"{}", b'{"a":null}'),
        ({"a": 1}, "$.a", '{"b":null}', b'{"a":{}}', b'{"a":{}}'),
        ({}, "$", '{"a":{"b":null}}', b'{"a":{}}', b'{"a":{}}'),
    ],
)
def test_merge_keeps_the_nulls_that_redis_keeps(start, path, patch, before, now):
    for version, expected in ((V9, before), (V10, now)):
        setup = [] if start is None else [["JSON.SET", "k", "$", json.dumps(start)]]
        assert Node().apply(*setup, ["JSON.MERGE", "k", path, patch], "JSON.GET k", version=version)[-1] == expected


RECORDS = [{"id": 1000 + at, "name": f"item {at}", "price": at / 4, "tags": ["new", "red"]} for at in range(1600)]


def test_a_long_document_is_changed_without_a_copy(node):
    edits = "JSON.SET k $[800].id 7", "JSON.ARRPOP k [3].tags", "JSON.MSET k [1].id 1 k [2].id 2"
    node.store("k", RECORDS)
    node.apply(*edits)  # fills the process-wide cache of parsed paths, whose growth depends on earlier tests
    node.store("k", RECORDS)
    tracemalloc.start()
    replies = node.apply(*edits)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert replies == ["OK", b'"red"', "OK"]
    assert peak < len(node("JSON.GET k")) / 10


@pytest.mark.parametrize(
    "value",
    [
        RECORDS[0],
        RECORDS[:40],
        {f"user:{at}": at for at in range(400)},
        [at / 3 for at in range(500)],
        ["naïve €😀"[:at] * 99 for at in range(9)],
    ],
)
def test_memory_estimate_is_within_ten_percent(value):
    raw = json.dumps(value).encode()
    Document.of(text.parse(raw))  # the first call may import a codec, which is not part of the documents
    gc.collect()
    tracemalloc.start()
    # The parser shares recent names between documents, and the estimate is that of a document alone.
    kept = [Document.of(text.parse(raw.replace(b"user:", b"%04d:" % at))) for at in range(100_000 // len(raw))]
    gc.collect()
    blocks = tracemalloc.take_snapshot().traces
    tracemalloc.stop()
    # The estimates use Python 3.11 sizes, and strings are smaller in later versions.
    close = 0.1 if sys.version_info < (3, 12) else 0.2
    assert len(kept) * kept[0].memory == pytest.approx(sum(-(-block.size // 16) * 16 for block in blocks), rel=close)


@pytest.mark.parametrize("sign", ["", "-"])
@pytest.mark.parametrize("exponent", ["", ".5", "e99", "E+99", "e290", "E+291", "e+0400", "e-400", ".0e308"])
@pytest.mark.parametrize("digits", [1, 18, 19, 20, 21, 310])
def test_every_number_is_checked_for_its_range(sign, exponent, digits):
    raw = f"{sign}{'9' * digits}{exponent}"
    expected = int(raw) if not exponent and int(raw) in text.INTEGERS else float(raw)
    if abs(expected) == float("inf"):
        with pytest.raises(CommandError):
            text.parse(raw.encode())
    else:
        assert repr(text.parse(raw.encode())) == repr(expected)


@pytest.mark.parametrize("count", [511, 512, 1023, 1024, 1025])
def test_the_form_of_a_document_does_not_depend_on_its_spaces(count):
    assert Document.of([0] * count, 9000).pack() == Document.of([0] * count).pack()


def test_generic_commands_work_on_documents():
    node = Node()
    node.store("k", START, tree=True)
    assert node.apply("TYPE k", "SCAN 0 TYPE ReJSON-RL", "OBJECT ENCODING k") == ["ReJSON-RL", [b"0", [b"k"]], b"raw"]
    assert node("MEMORY USAGE k") > node("JSON.DEBUG MEMORY k") == node.document("k").memory
    node.apply(
        "COPY k copy", ["RESTORE", "restored", 0, node("DUMP k")], "EXPIRE k 9", "JSON.CLEAR k a", "JSON.SET k $ 1"
    )
    assert node("JSON.MGET k copy restored .") == [b"1", *[text.write(START)] * 2]
    assert node("TTL k") == 9
    before = node.machine.digest()[0]
    assert node.restarted().machine.digest()[0] == before
    node("JSON.TOGGLE copy t")
    assert node.machine.digest()[0] != before


def test_a_damaged_payload_is_refused(node):
    node.store("k", [1])
    body = node("DUMP k")[:-8].replace(b"[1]", b"[1,")
    assert (
        str(node("RESTORE", "none", 0, body + int(writer.CRC64.calc(body)).to_bytes(8, "little")))
        == "ERR Bad data format"
    )


def test_documents_round_trip_through_rdb_and_commands():
    node = Node()
    node.apply("JSON.SET u:1 $ [1]", "PEXPIREAT u:1 5000", "JSON.INDEX ADD u $[0]")
    commands = b"".join(as_resp(node.machine.keyspace))
    assert b"JSON.INDEX" in commands
    for data in (b"".join(export_rdb(node.machine, {})), commands):
        loaded = AofLoader(0)
        for event in ImportSource(stream=io.BytesIO(data)):
            loaded.apply(event)
        assert [piece[:5] for piece in loaded.content()] == [(0, b"u:1", JSON, [b"[1]"], 5000)]
        assert not loaded.failed


def test_changes_emit_module_keyspace_events():
    node, events = Node(), []
    node.machine.observe(
        KeyspaceNotifier(lambda: node.machine.keyspace, lambda *event: events.append(event[:2])), wanted=True
    )
    node.apply("JSON.SET k $ []", "JSON.ARRPOP k", "JSON.ARRAPPEND k $ 1", "JSON.FORGET k")
    assert events == [("d", b"json.set"), ("d", b"json.arrappend"), ("d", b"json.del"), ("g", b"del")]


def test_eventual_database_rejects_documents_and_streams(node):
    node.apply("JSON.SET k $ 1", "XADD stream * f v")
    other = eventual_nodes.Node(eventual_nodes.WallClock(), 1)
    for words in (
        ["JSON.SET", "k", "$", "1"],
        ["JSON.INDEX", "ADD", "k", "$"],
        ["EVAL", "return redis.call('json.set','k','$',1)", 0],
        ["RESTORE", "k", 0, node("DUMP k")],
        ["RESTORE", "k", 0, node("DUMP stream")],
    ):
        assert "is eventual and has no" in str(other.run(*words))


SCRIPT = "redis.call('JSON.SET', 'k', '$', '1') return redis.call('json.numincrby', 'k', '$', 1)"


def test_scripts_and_restore_create_documents_only_from_version_3_on(node):
    node.store("k", 1)
    for words in (["EVAL", SCRIPT, 0], ["RESTORE", "k", 0, node("DUMP k")]):
        assert not isinstance(Node().apply(words, version=3)[0], CommandError)
        assert isinstance(Node().apply(words, version=2)[0], CommandError), "old entries must replay unchanged"


def test_a_script_that_was_loaded_may_store_the_first_document():
    node = Node()
    [name] = node.apply(["SCRIPT", "LOAD", SCRIPT], version=3)
    assert node.restarted().apply(["EVALSHA", name, 0], version=1) == [b"[2]"], "as release 412f4ba logged it"
    node = Node()
    node.apply(["FUNCTION", "LOAD", f"#!lua name=l\nredis.register_function('f', function() {SCRIPT} end)"], version=3)
    assert node.apply("FCALL f 0", version=2) == [b"[2]"]
