"""Managing hooks: arguments, permissions, the function library, snapshots and shards."""

from __future__ import annotations

import pytest

from raftkv.access.permissions import Rights
from raftkv.access.rules import extend_selector
from raftkv.access.scripts import with_creator, wrap_script
from raftkv.access.users import Selector
from raftkv.commands.registry import lookup
from raftkv.hooks.table import HOOKS_MAX
from raftkv.machine.catalog import Run, catalog_group
from raftkv.machine.modes import modes_group
from raftkv.machine.required_versions import command_requirement
from raftkv.versions import LATEST, V8, V9, V10
from tests.unit.commands.json_nodes import to_argv
from tests.unit.history.command_node import error_of
from tests.unit.hooks.hook_node import FUNCTIONS, Node, library
from tests.unit.machine.shard_machines import ShardMachine

EVERY_COMMAND = ["HOOK.ADD h k CHECK accept", "HOOK.DEL h", "HOOK.LIST", "HOOK.ERRORS"]


def rights(rules):
    return Rights((extend_selector(Selector(), rules.encode().split()),))


def sent_by(rules, command):
    return with_creator(wrap_script(to_argv(command), rights(rules), b"node:1"), "default")


def test_add_list_replace_and_delete():
    node = Node("HOOK.ADD b k:* after LOG on xadd SET set", "HOOK.ADD a * CHECK accept")
    assert [[*hook.values()] for hook in node.read("HOOK.LIST")] == [
        [b"a", b"*", b"CHECK", b"accept", [], None, 0],
        [b"b", b"k:*", b"AFTER", b"log", [b"SET", b"XADD"], None, 0],
    ]
    assert node.read("HOOK.LIST", database=1) == node.read("HOOK.ERRORS") == []
    assert "add REPLACE" in error_of(node.write("HOOK.ADD a * CHECK refuse"))
    assert node.apply("HOOK.ADD a * CHECK accept", "SET x 1", "HOOK.ADD a * CHECK refuse REPLACE") == ["OK"] * 3
    assert error_of(node.write("SET x 1")).startswith("REJECTED")
    assert node.apply("HOOK.DEL a", "HOOK.DEL b", "HOOK.DEL b") == [1, 1, 0]
    assert not node.machine.keyspace.extensions


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("HOOK.ADD h k DURING log", "BEFORE, CHECK or AFTER"),
        ("HOOK.ADD h k AFTER missing", "no function 'missing'"),
        ("HOOK.ADD h k AFTER reads", "cannot have the flag no-writes"),
        ("HOOK.ADD h k AFTER log ON", "syntax error"),
        ("HOOK.ADD h k AFTER log SET", "syntax error"),
        ("HOOK.ADD h k AFTER log ON GET", "which 'GET' is not"),
        ("HOOK.ADD h k AFTER log ON EVAL", "which 'EVAL' is not"),
        ("HOOK.ADD h k CHECK accept ON SET", "other commands would bypass it"),
        ("HOOK.ADD '' k AFTER log", "1 to 128 bytes"),
        (f"HOOK.ADD h {'k' * 1025} AFTER log", "at most 1024 bytes"),
        ("HOOK.ERRORS COUNT 0", "positive integer"),
        ("EVAL \"return redis.call('HOOK.DEL', 'h')\" 0", "not allowed from script"),
    ],
    ids=lambda text: text[:40],
)
def test_bad_calls_change_nothing(command, message):
    reads = "#!lua name=r\nredis.register_function{function_name='reads', callback=function() end, flags={'no-writes'}}"
    node = Node(["FUNCTION", "LOAD", reads])
    assert message in error_of(node.write(command))
    assert not node.machine.keyspace.extensions


def test_the_number_of_hooks_is_limited():
    replies = Node().apply(
        *(f"HOOK.ADD {n} k AFTER log" for n in range(HOOKS_MAX + 1)), "HOOK.ADD 0 * AFTER log REPLACE"
    )
    assert ("at most 64 hooks" in error_of(replies[-2]), replies[-1]) == (True, "OK")


def test_a_bound_library_cannot_change():
    node = Node(library("other", f="return true"))
    _, _, changed = library(**FUNCTIONS | {"short": "return true"})
    dump = Node(["FUNCTION", "LOAD", "REPLACE", changed]).read("FUNCTION DUMP")
    node.write("HOOK.ADD h k CHECK short", database=2)
    changes = [
        "FUNCTION DELETE lib",
        "FUNCTION FLUSH",
        ["FUNCTION", "LOAD", "REPLACE", changed],
        *(["FUNCTION", "RESTORE", dump, policy] for policy in ("FLUSH", "REPLACE")),
    ]
    for reply in node.apply(*changes):
        assert error_of(reply).startswith("ERR library 'lib' cannot be changed or deleted: the hook 'h' of database 2")
    assert node.write(["FUNCTION", "LOAD", "REPLACE", library(**FUNCTIONS)[2]]) == b"lib"
    switch = ["HOOK.ADD h k CHECK f REPLACE", "FUNCTION DELETE lib", "SET k long"]
    assert node.apply(*switch, database=2) == ["OK"] * 3


def test_hooks_and_their_errors_survive_a_snapshot_and_count_in_the_checksum():
    node = Node("HOOK.ADD a k CHECK short", "HOOK.ADD b k AFTER fail", fail="error('broken')")
    table = node.machine.keyspace.extensions[b"hooks"]
    before = table.checksum
    node.apply("SET k 1", "SET k 2")
    assert table.checksum != before
    shown = node.apply("HOOK.LIST", "HOOK.ERRORS")
    node.restart()
    assert node.apply("HOOK.LIST", "HOOK.ERRORS", "HOOK.ERRORS COUNT 1") == [*shown, shown[1][:1]]
    assert [error[b"command"][2] for error in shown[1]] == [b"2", b"1"]
    # The first call of a function after a restart comes from inside a script.
    assert error_of(node.write("EVAL \"return redis.pcall('SET', 'k', 'long')\" 0")).startswith("REJECTED")
    assert node.apply("HOOK.DEL b", "HOOK.ERRORS") == [1, []]


def test_the_hooks_of_a_branch_go_with_it():
    node = Node()
    for drop in ("BRANCH.DROP b", "FLUSHALL"):
        assert node.write("BRANCH.CREATE b") == 15
        node.write("HOOK.ADD h k CHECK refuse", database=15)
        node.write(drop)
        assert not node.machine.keyspace.extensions


def test_a_database_is_either_eventual_or_has_hooks():
    node = Node("HOOK.ADD h k CHECK refuse")
    assert error_of(node.apply_group(modes_group([0]))).startswith(
        "ERR database 0 cannot become eventual: it has the hook"
    )
    node.apply_group(modes_group([1]))
    for reply in (*node.apply(*EVERY_COMMAND, database=1), node.write("COPY missing k DB 1", database=1)):
        assert "eventual" in error_of(reply)


# ------------------------------------------------------------------ permissions
def test_a_hook_has_the_rights_of_its_creator_and_not_of_the_writer():
    node = Node(f="redis.call('SET', args[3], 'x')")
    assert node.write(sent_by("~in ~out:* +@all", "HOOK.ADD h in AFTER f")) == "OK"
    node.restart()
    node.write("SET in secret")
    script = "redis.call('SET', 'in', 'out:1') return redis.pcall('GET', 'out:1')"
    assert "can't access" in error_of(node.write(sent_by("~in +@all", ["EVAL", script, 0])))
    assert node.read("MGET secret out:1") == [None, b"x"]
    assert ["can't access" in error for error in node.errors()] == [True]
    assert b"~out:*" in node.read("HOOK.LIST")[0][b"rights"]


def test_before_and_check_are_held_to_the_rights_of_their_creator():
    node = Node(f="return {'SET', 'a', redis.call('GET', 'secret') or ''}")
    for hook in ("a a BEFORE f", "b b BEFORE upper", "c c CHECK short"):
        node.write(sent_by("~? +get +hook.add", f"HOOK.ADD {hook}"))
    errors = [*map(error_of, node.apply("SET a v", "SET b v", "SET c v"))]
    for error, reason in zip(errors, ("can't access", "may not run the command", "can't run this"), strict=True):
        assert reason in error


@pytest.mark.parametrize(
    ("rules", "command", "is_allowed"),
    [
        ("~app:* +@all", "HOOK.ADD h app:*:x AFTER f", True),
        ("~app:* +@all", "HOOK.ADD h a?p:* AFTER f", False),
        ("%W~app:* +@all", "HOOK.ADD h app:* AFTER f", False),
        ("~* +@all -@admin", "HOOK.ADD h app:* AFTER f", False),
        ("~app:* +@all", "HOOK.ADD h app:* AFTER f REPLACE", False),
        ("~app:* +@all", "HOOK.DEL h", False),
        ("~app:* +@all", "HOOK.ERRORS", False),
        ("~* +@write +@read", "HOOK.DEL h", False),
        ("~* +@admin", "HOOK.DEL h", True),
    ],
)
def test_managing_hooks_needs_access_to_their_keys(rules, command, is_allowed):
    argv = to_argv(command)
    assert (rights(rules).refusal(lookup(argv), argv) is None) == is_allowed


def test_hooks_need_cluster_version_9():
    node, restricted = Node(), sent_by("~k +@all", EVERY_COMMAND[0])
    assert command_requirement(restricted).version == V9
    assert "RAFT.AS runs only EVAL" in error_of(node.write(restricted, version=V8))
    assert all("unknown command" in error_of(reply) for reply in node.apply(*EVERY_COMMAND, version=V8))


# ------------------------------------------------------------------ shards
def test_shards_share_hooks_but_not_their_errors():
    home, other, base = ShardMachine(0), ShardMachine(1), None

    def define(command):
        nonlocal base
        assert not isinstance(reply := home.apply(catalog_group(Run(0, to_argv(command)))), Exception), reply
        content = home.machine.catalog.content()
        assert [other.apply(catalog_group(order)) for order in content.orders_after(base)][-1] == content.revision
        base = content
        other.restart()
        assert other.read("HOOK.LIST") == home.read("HOOK.LIST")

    define(library(**FUNCTIONS, count="redis.call('INCR', keys[1] .. ':count') redis.call('INCR', 'elsewhere')"))
    define("HOOK.ADD a {a} CHECK short")
    define(sent_by("~* +incr", "HOOK.ADD b {a} AFTER count"))
    assert b"+incr" in other.read("HOOK.LIST")[1][b"rights"]
    home.move(other)
    assert "same slot" in other.error("SET {a} ok")
    assert other.run("EXISTS {a} {a}:count") == [0]
    other.version = V10
    assert other.run("SET {a} long", "SET {a} ok", "GET {a}:count", "HOOK.DEL a") == ["REJECTED", "OK", b"1", "ERR"]
    assert b"same slot" in other.read("HOOK.ERRORS")[0][b"error"]
    assert home.read("HOOK.ERRORS") == []
    other.version = LATEST
    define("HOOK.DEL b")
    define("HOOK.DEL a")
    assert not other.machine.keyspace.extensions


def test_a_shard_below_version_9_refuses_hooks_and_a_full_copy_removes_them():
    home, other = ShardMachine(0), ShardMachine(1)

    def copy():
        return [other.apply(catalog_group(order)) for order in home.machine.catalog.content().orders_after(None)][-1]

    for command in (library(**FUNCTIONS), EVERY_COMMAND[0]):
        home.apply(catalog_group(Run(0, to_argv(command))))
    other.version = V8
    assert "need cluster version 9 on every shard" in error_of(copy())
    other.version = V9
    copy()
    assert len(other.read("HOOK.LIST")) == 1
    home.define("HOOK.DEL h")
    copy()
    assert other.read("HOOK.LIST") == []
