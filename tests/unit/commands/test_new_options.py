"""Options of cluster version 8 are refused as before in older entries, and limits of the newer core commands."""

from __future__ import annotations

import pytest

from raftkv.commands.registry import TABLE
from raftkv.geo import polygons
from raftkv.geo.polygons import VERTICES_MAX
from raftkv.machine.required_versions import command_requirement
from raftkv.versions import V7, V8
from tests.unit.commands.json_nodes import Node, to_argv

TRIANGLE = "BYPOLYGON 3 0 0 4 0 0 4"
CALLS = [
    *(f"SET s v {option}" for option in ("IFEQ a", "ifne a", "IFDEQ 0123456789abcdef", "GET IFDNE 0123456789abcdef")),
    *(f"BITOP {operation} d s s" for operation in ("DIFF", "DIFF1", "andor", "ONE")),
    *(f"{name} 1 z AGGREGATE COUNT" for name in ("ZUNION", "ZINTER", "ZUNIONSTORE d", "ZINTERSTORE d")),
    *("ZRANK z m WITHSCORE", "ZREVRANK z m WITHSCORE", "ZSCAN z 0 NOSCORES"),
    *(f"GEOSEARCH z {TRIANGLE}", f"GEOSEARCHSTORE d z {TRIANGLE}"),
]


def node_at(version):
    node = Node()
    node.apply("SET s a", "GEOADD z 1 1 m", version=version)
    return node


@pytest.mark.parametrize("line", CALLS)
def test_a_new_option_works_only_from_version_8(line):
    assert command_requirement(to_argv(line)).version == V8
    script = ["EVAL", "return redis.pcall(unpack(ARGV))", 0, *line.split()]
    direct, scripted = map(str, node_at(V7).apply(line, script, version=V7))
    if "RANK" in line:
        assert direct == f"ERR wrong number of arguments for '{line.split()[0].lower()}' command"
        assert scripted == "ERR Wrong number of args calling Redis command from script"
    else:
        assert direct == scripted == "ERR syntax error"
    assert not any(isinstance(reply, Exception) for reply in node_at(V8).apply(line, script, version=V8))


@pytest.mark.parametrize(
    "line",
    [
        "SET IFEQ IFEQ",
        "BITOP OR one diff",
        "ZUNIONSTORE count 2 count count",
        "ZUNIONSTORE d",
        "ZRANK z withscore",
        "ZSCAN z 0 MATCH noscores",
        "GEOSEARCH bypolygon FROMMEMBER bypolygon BYRADIUS 1 m",
    ],
)
def test_data_that_looks_like_a_new_option_needs_no_new_version(line):
    assert command_requirement(to_argv(line)).version < V8


@pytest.mark.parametrize(
    ("line", "is_conditional"),
    [
        ("SET k v IFEQ a", True),
        ("SET k v XX", False),
        ("MSETEX 1 k nx", False),
        ("MSETEX 1 k v nx", True),
        ("DELEX k", False),
        ("DELEX k IFNE a", True),
        ("DELIFEQ k a", True),
        ("INCREX k EX 5", False),
        ("INCREX k UBOUND 5", True),
    ],
)
def test_conditional_calls_are_declared_for_eventual_databases(line, is_conditional):
    argv = to_argv(line)
    assert TABLE[argv[0]].if_absent(argv) is is_conditional


def test_a_polygon_has_a_limited_number_of_vertices():
    node = node_at(V8)
    for count, expected in ((VERTICES_MAX, "1"), (VERTICES_MAX + 1, "ERR BYPOLYGON takes at most 1000 vertices")):
        line = f"GEOSEARCHSTORE d z BYPOLYGON {count} 4 0 0 4{' 0 0' * (count - 2)}"
        assert str(node.apply(line, version=V8)[0]).startswith(expected)
    assert node("ZRANGE d 0 -1") == [b"m"]


@pytest.mark.parametrize(("version", "expected"), [(V7, [b"7.0.0", 0x070000]), (V8, [b"8.4.0", 0x080400])])
def test_scripts_see_the_redis_version_of_their_entry(version, expected):
    script = ["EVAL", "return {redis.REDIS_VERSION, server.REDIS_VERSION_NUM}", 0]
    assert Node().apply(script, version=version) == [expected]


def test_a_polygon_search_has_a_work_limit(monkeypatch):
    monkeypatch.setattr(polygons, "EDGE_TESTS_MAX", 3)
    node = node_at(V8)
    assert node(f"GEOSEARCHSTORE d z {TRIANGLE}") == 1
    node("GEOADD z 1 2 n")
    assert "more than 3 tests" in str(node(f"GEOSEARCHSTORE d z {TRIANGLE}"))
    assert node("ZRANGE d 0 -1") == [b"m"]


@pytest.mark.parametrize(
    "line", ["XGROUP CREATE x h 0 MKSTREAM MKSTREAM ENTRIESREAD 1", "XGROUP SETID x g 0 ENTRIESREAD 1 ENTRIESREAD 1"]
)
def test_xgroup_refuses_surplus_options_from_version_8(line):
    def reply(version):
        return str(Node().apply("XGROUP CREATE x g 0 MKSTREAM", line, version=version)[1])

    assert reply(V7) == "OK"
    assert "wrong number of arguments" in reply(V8)
