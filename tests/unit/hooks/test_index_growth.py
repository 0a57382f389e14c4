"""The growth that counts against maxmemory is replicated, so it must not depend on a node's index builds."""

import pytest

from raftkv.store.index_builds import finish_builds
from tests.unit.hooks.hook_node import Node

SETUP = [
    *[["JSON.SET", f"j:{number}", "$", '{"t":"some words"}'] for number in range(20)],
    "FT.CREATE i ON JSON PREFIX 1 j: SCHEMA $.t AS t TEXT",
]


def growth(*hooks, call="'TIME'", is_built):
    node = Node(*SETUP, *hooks, call=f"redis.call({call})")
    node.machine.runner.growth.set_ceiling(1 << 30, None)
    if is_built:
        finish_builds(node.machine.keyspace[0])
    assert node.write(["JSON.SET", "j:0", "$.t", '"many more different words"']) == "OK"
    assert not node.errors()
    return node.machine.runner.growth.grown


@pytest.mark.parametrize(
    ("phase", "call"),
    [
        ("BEFORE", "'FT.SEARCH', 'i', '*'"),
        ("AFTER", "'FT.SEARCH', 'i', '*'"),
        ("AFTER", "'DEL', 'j:1'"),
        ("AFTER", "'JSON.SET', 'j:1', '$', '{}'"),
    ],
)
def test_a_hook_that_uses_an_unfinished_index_is_charged_alike(phase, call):
    hook = f"HOOK.ADD h j:0 {phase} call"
    assert growth(hook, call=call, is_built=False) == growth(hook, call=call, is_built=True)


def test_the_entries_of_the_written_key_count_as_without_hooks():
    assert growth("HOOK.ADD h j:0 AFTER call", is_built=False) == growth(is_built=True)
