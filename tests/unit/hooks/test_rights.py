"""Hooks and history give a user no more than that user's ACL rules do."""

from __future__ import annotations

import pytest

from raftkv.commands.registry import lookup
from raftkv.machine.batch import PLAIN, Group
from raftkv.protocol.encoder import encode_command
from raftkv.versions import V9
from tests.unit.commands.json_nodes import to_argv
from tests.unit.hooks.hook_node import Node
from tests.unit.hooks.test_commands import rights


def test_a_hook_without_rights_is_an_error_only_in_new_entries():
    node, bare = Node(), Group(PLAIN, 0, 1, encode_command(to_argv("HOOK.ADD h k AFTER log")))
    assert (node.apply_group(bare)[0].code, node.read("HOOK.LIST")) == ("NOPERM", [])
    assert node.apply_group(bare, version=V9) == ["OK"]
    assert node.write("HOOK.ADD h k AFTER log") == "OK", "the explicit form is the same definition"


@pytest.mark.parametrize("line", ["HISTORY.DROP k:", "HISTORY.KEEP k: AGE 1", "HISTORY.KEEP k: BYTES 100000"])
def test_discarding_history_needs_write_access(line):
    argv = to_argv(line)
    assert rights("%R~* ~k:a* +@all").refusal(lookup(argv), argv) == ("key", b"k:*")
    assert rights("~k:* +@all").refusal(lookup(argv), argv) is None
