"""Hooks also run for commands that replace whole values, or that do not name the keys that they change."""

from __future__ import annotations

import pytest

from raftkv.hooks import streams
from raftkv.machine.batch import TXN
from raftkv.versions import V9, V10
from tests.unit.cold_values import spill
from tests.unit.history.command_node import error_of
from tests.unit.hooks.hook_node import Node

ON_XADD = "HOOK.ADD h k* AFTER log ON XADD"
NO = "return redis.error_reply('ERR ' .. args[1] .. ' ' .. redis.call('GET', keys[1]))"


def processed(node):
    return [line.partition("XADD ")[2] for line in node.log()]


def branched(*commands):
    node = Node(ON_XADD, "XADD k 1 f old", "BRANCH.CREATE b DB 15")
    node.apply(*commands, database=15)
    return node


@pytest.mark.parametrize(
    ("line", "database"),
    [
        ("BRANCH.MERGE b THEIRS", 0),
        ("HISTORY.REVERT INDEX 3 PREFIX k", 0),
        ("MOVE k 0", 15),
        ("COPY k k DB 0 REPLACE", 15),
    ],
)
def test_before_can_refuse(line, database):
    node = Node("HISTORY.KEEP k", "SET k 1", "SET k 2", "BRANCH.CREATE b DB 15", "HOOK.ADD h k BEFORE no", no=NO)
    node.write("SET k 3", database=15)
    refusal = f"REJECTED hook 'h' refused key 'k': {line.split()[0]} 2"
    assert error_of(node.write(line, database=database)) == refusal
    assert refusal in error_of(node.apply(line, database=database, kind=TXN))
    reply = node.apply(line, database=database, kind=TXN, version=V10)
    assert refusal in error_of(reply if database else reply[0]), "a trial ends at a merge or revert"
    assert node.read("GET k") == b"2"
    assert error_of(node.write(line, database=database, version=V9)).startswith("no error")


def test_each_merged_entry_is_processed_once():
    node = branched("XADD k 2 f a", "XADD k 3 g b")
    spill(node.machine.keyspace)
    node.write("BRANCH.MERGE b")
    node.write("XADD k 4 f c", database=15)
    node.write("BRANCH.MERGE b")
    node.write("XADD k 5 f unseen", database=15)
    node.write("BRANCH.MERGE b", version=V9)
    assert (processed(node), node.errors()) == (["k 1-0 f old", "k 2-0 f a", "k 3-0 g b", "k 4-0 f c"], [])


def test_a_conflict_delivers_earlier_and_equal_ids():
    node = branched("XADD k 2 f a", "XADD k 3 f b")
    node.apply("XADD k 3 f parent", "DEL log", "BRANCH.MERGE b THEIRS")
    assert (processed(node), node.errors()) == (["k 2-0 f a", "k 3-0 f b"], [])


def test_entries_that_may_have_been_processed_are_reported_instead():
    node = branched("XADD k 2 f a")
    node.apply("XTRIM k MAXLEN 0", "BRANCH.MERGE b THEIRS")
    assert processed(node) == ["k 1-0 f old", "k 2-0 f a"]
    assert "from 1-0 to 1-0" in node.errors()[0]


def test_entries_beyond_the_limit_refuse_a_merge(monkeypatch):
    monkeypatch.setattr(streams, "ENTRIES_MAX", 1)
    node = branched("XADD k 2 f a", "XADD k 3 f b")
    assert "from 3-0 on" in error_of(node.write("BRANCH.MERGE b"))
    assert (processed(node)[-1], node.read("XLEN k")) == ("k 1-0 f old", 1)
    node.write("BRANCH.MERGE b", version=V10)
    assert processed(node)[-1] == "k 2-0 f a"
    assert "from 3-0 on" in node.errors()[0]


def test_entries_arrive_with_a_whole_stream():
    node = Node(ON_XADD, "XADD s 1 f a", "COPY s k1", "COPY s k4 DB 1")
    node.write([b"RESTORE", b"k2", b"0", node.read("DUMP s")])
    spill(node.machine.keyspace)
    node.apply("RENAMENX s k1", "RENAME s k3")
    node.apply("COPY k4 k5 DB 0", "MOVE k4 0", database=1)
    assert processed(node) == [f"k{number} 1-0 f a" for number in (1, 2, 3, 5, 4)]


def test_entries_that_the_hook_has_seen_do_not_arrive_again():
    node = Node(ON_XADD, "HISTORY.KEEP k", "XADD k 1 f a", "RENAME k k2", "HISTORY.REVERT INDEX 4 PREFIX k")
    assert (node.read("XLEN k"), processed(node), node.errors()) == (1, ["k 1-0 f a"], [])


def test_dropping_an_index_with_its_documents_runs_their_hooks():
    hooks = "HOOK.ADD a k* AFTER log", "HOOK.ADD b k2 BEFORE no"
    setup = "HSET k2 f a", "HSET k1 f a", "FT.CREATE i PREFIX 1 k SCHEMA f TAG", *hooks
    node, old = (Node(*setup, no="return redis.error_reply('no')") for _ in range(2))
    assert error_of(node.write("FT.DROPINDEX i DD")).startswith("REJECTED")
    node.apply("HOOK.DEL b", "FT.DROPINDEX i DD")
    assert node.log() == ["k1: FT.DROPINDEX i DD", "k2: FT.DROPINDEX i DD"]
    assert (old.write("FT.DROPINDEX i DD", version=V9), old.log()) == ("OK", [])
