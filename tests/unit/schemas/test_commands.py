"""The SCHEMA commands, and schemas as checks of real writes."""

import json
import subprocess
import sys

import pytest

from raftkv.commands.registry import lookup
from raftkv.machine.batch import TXN
from raftkv.machine.catalog import Run, catalog_group
from raftkv.schemas import scan
from raftkv.versions import V8, V9, V10
from tests.unit.cold_values import cold_count, spill
from tests.unit.commands.json_nodes import to_argv
from tests.unit.history.command_node import Node, error_of
from tests.unit.history.test_commands import rights
from tests.unit.machine.shard_machines import ShardMachine

USER = json.dumps({"type": "object", "properties": {"age": {"type": "integer", "minimum": 0}}, "required": ["age"]})
SET = ["SCHEMA.SET", "user", "user:*", USER]
REFUSED = "REJECTED schema 'user' refused key 'user:1': "
NEGATIVE = "$.age must be at least 0 (minimum)"


def pages(node, options=""):
    cursor, found = b"0", []
    while cursor != b"0" or not found:
        cursor, rows = node.read(f"SCHEMA.SCAN user {cursor.decode()} {options}")
        found.append([(row[b"key"].decode(), row[b"error"].decode()) for row in rows])
    return found


def violations(node, options=""):
    return sorted(row for page in pages(node, options) for row in page)


def test_a_schema_can_change_at_run_time_and_survives_a_restart():
    node = Node(SET, "SCHEMA.SET any * true")
    node.restart()
    assert node.read("SCHEMA.GET user") == USER.encode()
    assert node.read("SCHEMA.LIST") == [{b"name": b"any", b"pattern": b"*"}, {b"name": b"user", b"pattern": b"user:*"}]
    assert node.read("SCHEMA.LIST", database=1) == []
    assert "invalid schema" in error_of(node.write([*SET[:3], '{"type": "person"}']))
    assert error_of(node.write("HSET user:1 age -1")) == REFUSED + NEGATIVE
    node.write([*SET[:3], '{"maxProperties": 1}'])
    assert node.write("HSET user:1 age -1") == 1
    assert "maxProperties" in error_of(node.write("HSET user:1 name x"))
    assert node.apply("SCHEMA.DEL user", "SCHEMA.DEL user", "HSET user:1 name x", "SCHEMA.GET user") == [1, 0, 1, None]


def test_a_schema_keeps_the_rules_of_the_version_that_set_it():
    node, schema = Node(), json.dumps({"type": "string", "pattern": r"^\<b\>$"})
    assert "not valid JSON" in error_of(node.write(["SCHEMA.SET", "old", "old", "10:{}"], version=V9))
    node.write(["SCHEMA.SET", "old", "old", schema], version=V9)
    node.write(["SCHEMA.SET", "new", "new", schema])
    node.restart()
    node.apply("SET old b", "SET old <b>", "SET new <b>", "SET new b")
    assert node.read("MGET old new") == [b"b", b"<b>"]
    assert node.read("SCHEMA.GET old") == node.read("SCHEMA.GET new") == schema.encode()


def test_schemas_need_cluster_version_9():
    assert "unknown command" in error_of(Node().write(SET, version=V8))


@pytest.mark.parametrize(
    ("valid", "invalid", "reason"),
    [
        ("HSET user:1 age 1", "HINCRBY user:1 age -2", NEGATIVE),
        ("HSET user:1 age 1 name x", "HDEL user:1 age", "$.age is missing (required)"),
        ("""JSON.SET user:1 $ '{"age": 1}'""", "JSON.NUMINCRBY user:1 $.age -2", NEGATIVE),
        ("""SET user:1 '{"age": 1}'""", """MSET other 1 user:1 '{"age": -1}'""", NEGATIVE),
        ("""SET user:1 '{"age": 1}'""", "APPEND user:1 x", "the value must be JSON in UTF-8, nested at most 128 deep"),
        ("""SET user:1 '{"age": 1}'""", "SETRANGE user:1 7 -", NEGATIVE),
        ("HSET other age -1", "RENAME other user:1", NEGATIVE),
        ("SET other 1", "SADD user:1 a", "a schema needs a JSON document, a hash or a string, not a set"),
    ],
)
def test_the_resulting_value_is_checked(valid, invalid, reason):
    node = Node(SET, valid)
    before = node.read("DUMP user:1"), node.read("DUMP other")
    assert error_of(node.write(invalid)) == REFUSED + reason
    assert error_of(node.apply(invalid, kind=TXN)).endswith(REFUSED + reason)
    assert reason in error_of(node.write(["EVAL", "return redis.call(unpack(ARGV))", 0, *to_argv(invalid)]))
    assert (node.read("DUMP user:1"), node.read("DUMP other")) == before


def test_a_scan_finds_each_violation_once_and_leaves_cold_values_cold():
    keys = [f"user:{n}" for n in range(30)] + [f"user:{{slot}}{n}" for n in range(30)]
    writes = [f"HSET {key} age {-(at % 2)}" for at, key in enumerate(keys)]
    node = Node(*writes, "SET other x", "SET user:gone x PX 15", SET)
    spill(node.machine.keyspace)
    cold, expected = cold_count(node.machine.keyspace), sorted((key, NEGATIVE) for key in keys[1::2])
    node.now_ms += 100
    assert violations(node) == violations(node, "COUNT 1") == expected
    assert max(map(len, pages(node, "COUNT 4"))) <= 4
    assert violations(node, "MATCH user:2?") == [row for row in expected if row[0].startswith("user:2")]
    assert cold_count(node.machine.keyspace) == cold > 0


def test_the_number_of_pages_does_not_grow_with_a_slot():
    node = Node(["MSET", *(word for n in range(3000) for word in (f"user:{{slot}}{n}", "x"))], SET)
    found = pages(node, "COUNT 10")
    assert (len(found) < 30, len({row for page in found for row in page}), sum(map(len, found))) == (True, 3000, 3000)


def test_a_page_ends_when_it_has_cost_enough(monkeypatch):
    node = Node("SET user:1 x", "SET user:2 x", SET)
    monkeypatch.setattr(scan, "PAGE_STEPS", 1)
    assert [*map(len, pages(node, "COUNT 1000"))] == [1, 1]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [("nobody 0", "no such schema"), ("user x", "cursor"), ("user 0 COUNT 0", "positive"), ("user 0 MATCH", "syntax")],
)
def test_a_scan_refuses_bad_arguments(arguments, error):
    assert error in error_of(Node(SET).read(f"SCHEMA.SCAN {arguments}"))


@pytest.mark.parametrize(
    ("command", "allowed", "denied"),
    [
        ("SCHEMA.SCAN user 0", "%R~* +@read", ["~user:* +@all", "%W~* +@all"]),
        ("SCHEMA.SCAN user 0 MATCH user:*", "%R~user:* +@read", ["~user:1* +@all"]),
        ("SCHEMA.SET user user:* true", "~* +@admin", ["~user:* +@all", "~* +@all -@admin"]),
        ("SCHEMA.DEL user", "~* +@admin", ["~user:* +@all", "~* +@read +@write"]),
    ],
)
def test_acls(command, allowed, denied):
    argv = to_argv(command)
    assert [rules for rules in (allowed, *denied) if rights(rules).refusal(lookup(argv), argv) is None] == [allowed]


@pytest.mark.extended
def test_the_validator_is_not_imported_until_it_is_used():
    code = "import sys, raftkv.machine.machine; print('raftkv.schemas' in sys.modules, 'jsonschema_rs' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", code]).split() == [b"True", b"False"]


@pytest.mark.parametrize("more", [{"not": {"const": 5}}, {"allOf": [{"minimum": 1}]}, {"enum": ["7", 8]}])
def test_a_declared_string_is_not_read_as_a_number(more):
    node = Node(["SCHEMA.SET", "s", "k", json.dumps({"properties": {"code": {"type": "string", **more}}})])
    assert node.write("HSET k code 7") == 1


def test_a_shard_of_version_9_takes_only_schemas_of_its_version():
    home, other = ShardMachine(0), ShardMachine(1)

    def set_and_copy(home_version, other_version):
        home.version, other.version = home_version, other_version
        home.apply(catalog_group(Run(0, to_argv(SET))))
        return [other.apply(catalog_group(order)) for order in home.machine.catalog.content().orders_after(None)][-1]

    assert set_and_copy(V9, V9) == home.machine.catalog.revision
    assert "need cluster version 10 on every shard" in error_of(set_and_copy(V10, V9))
    assert set_and_copy(V10, V10) == home.machine.catalog.revision
