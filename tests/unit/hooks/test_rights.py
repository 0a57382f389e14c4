"""Hooks and history give a user no more than that user's ACL rules do."""

from __future__ import annotations

import pytest

from raftkv.commands.registry import lookup
from raftkv.machine.batch import PLAIN, Group
from raftkv.protocol.encoder import encode_command
from raftkv.versions import V9
from tests.unit.commands.json_nodes import to_argv
from tests.unit.hooks.hook_node import Node
from tests.unit.hooks.test_commands import rights, sent_by


def test_a_hook_without_rights_is_an_error_only_in_new_entries():
    node, bare = Node(), Group(PLAIN, 0, 1, encode_command(to_argv("HOOK.ADD h k AFTER log")))
    assert (node.apply_group(bare)[0].code, node.read("HOOK.LIST")) == ("NOPERM", [])
    assert node.apply_group(bare, version=V9) == ["OK"]
    assert node.write("HOOK.ADD h k AFTER log") == "OK", "the explicit form is the same definition"


TENANT = "~app:* ~log %W~secret +@all"
SERIES = ["TS.CREATE secret", "TS.CREATE app:k", "TS.CREATERULE secret app:k AGGREGATION count 10", "TS.ADD secret 1 1"]


@pytest.mark.parametrize(
    ("setup", "line", "seen"),
    [
        ([], "MSETEX 2 app:k 1 secret 777 EX 60", "MSETEX 1 app:k 1 EX 60"),
        ([], "MSETEX 2 app:k 1 app:other 2", "MSETEX 2 app:k 1 app:other 2"),
        (SERIES, "TS.MADD secret 20 777", "TS.MADD   "),
        (SERIES, "TS.ADD secret 20 777", "TS.ADD   "),
        (["SET secret 1"], "RENAME secret app:k", "RENAME  app:k"),
    ],
)
def test_after_sees_only_what_its_creator_may_read(setup, line, seen):
    new, old = (Node(*setup, sent_by(TENANT, "HOOK.ADD h app:k AFTER log")) for _ in range(2))
    new.write(line)
    old.write(line, version=V9)
    assert (new.log(), old.log()) == ([f"app:k: {seen}"], [f"app:k: {line}"])


def test_before_neither_sees_nor_changes_the_arguments_for_other_keys():
    functions = {"tell": "return redis.error_reply('ERR ' .. table.concat(args, ' '))", "same": "return args"}
    node, line = Node(**functions), "MSETEX 2 app:k 1 secret 777"
    for function, reply in [("tell", ": MSETEX 1 app:k 1"), ("upper", "for others' keys"), ("same", "1")]:
        node.write(sent_by(TENANT, f"HOOK.ADD h app:k BEFORE {function} REPLACE"))
        assert str(node.write(line)).endswith(reply)
    assert node.read("GET secret") == b"777"


@pytest.mark.parametrize("line", ["HISTORY.DROP k:", "HISTORY.KEEP k: AGE 1", "HISTORY.KEEP k: BYTES 100000"])
def test_discarding_history_needs_write_access(line):
    argv = to_argv(line)
    assert rights("%R~* ~k:a* +@all").refusal(lookup(argv), argv) == ("key", b"k:*")
    assert rights("~k:* +@all").refusal(lookup(argv), argv) is None
