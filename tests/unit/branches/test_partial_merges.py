"""A partial merge sizes its batch by the work that its writes cause in other features."""

from __future__ import annotations

import pytest

from raftkv.branches import merge
from raftkv.machine.memory import jobs_group
from raftkv.store.jobs import JobLimits
from raftkv.versions import V9
from raftkv.work import COMMAND_HOOKS
from tests.unit.history.command_node import error_of
from tests.unit.hooks.hook_node import Node

KEYS = 200
INDEX = "FT.CREATE i PREFIX 1 k SCHEMA t TEXT"


def branched(monkeypatch, feature):
    monkeypatch.setattr(merge, "PARTIAL_STEPS_MAX", merge.PARTIAL_STEPS_MAX // 500)
    monkeypatch.setattr(COMMAND_HOOKS, "units", COMMAND_HOOKS.units // 500)
    node = Node("BRANCH.CREATE b DB 15", feature)
    node.apply(*[["HSET", f"k{number}", "t", "some words"] for number in range(KEYS)], database=15)
    return node


@pytest.mark.parametrize(
    "feature", [INDEX, "HOOK.ADD h k* CHECK accept", ["SCHEMA.SET", "s", "k*", '{"required":["t"]}']]
)
def test_each_call_makes_progress_within_the_budget(monkeypatch, feature):
    node, remaining = branched(monkeypatch, feature), KEYS
    while remaining:
        reply = node.write("BRANCH.MERGE b PARTIAL")
        assert 0 < reply[b"added"] < KEYS / 4
        remaining = reply[b"remaining"]
    assert node.read("DBSIZE") == KEYS


def test_an_older_entry_merges_as_many_keys_as_it_did(monkeypatch):
    assert branched(monkeypatch, INDEX).write("BRANCH.MERGE b PARTIAL", version=V9)[b"added"] == KEYS


def test_with_tiering_a_merge_holds_no_more_than_a_command_may():
    node = Node("BRANCH.CREATE b DB 15")
    node.apply(*[["SET", f"k{number}", bytes(100_000)] for number in range(30)], database=15)
    node.apply_group(jobs_group(JobLimits(False, (), 0, 4 << 20)))
    assert "or 2 MiB. Repeat" in error_of(node.write("BRANCH.MERGE b"))
    assert [node.write("BRANCH.MERGE b PARTIAL")[b"remaining"] for _ in range(2)] == [10, 0]
