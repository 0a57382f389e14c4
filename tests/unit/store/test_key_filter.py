"""The key filter: every change of a selected key is reported, and all other keys keep the fast path."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv import fast
from raftkv.commands.registry import Context
from raftkv.fast import plain
from raftkv.machine.batch import OPEN, PLAIN, TXN, Group, SessionRequest, encode_group, header
from raftkv.machine.changes import FILTERED_MAX, ChangeCollector, Interest, InterestIndex
from raftkv.machine.events import KeyspaceNotifier
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_commands
from raftkv.store.key_filter import shortest_prefixes
from raftkv.store.keyspace import Database
from raftkv.versions import LATEST
from tests.unit.fake_requests import shared_request

needs_extension = pytest.mark.skipif(fast.FORM != "c", reason="the Python implementation has no fast path")
WORDS = st.lists(st.sampled_from([b"a", b"b", b"\x00", b"\xff"]), max_size=4).map(b"".join)


def parsed(lines):
    return [line.encode().split() for line in lines]


class Filtered:
    """A state machine whose keys with the prefix ``p:`` in database 0 are selected."""

    def __init__(self):
        self.machine = StateMachine(collect_replies=False)
        self.keyspace = self.machine.keyspace
        self.seen = []
        self.keyspace.filter_keys(self, {0: [b"p:"]}, self.changed)

    def changed(self, database, key):
        self.seen.append((database, key, self.keyspace.cause))

    def take(self):
        seen, self.seen = self.seen, []
        return [*dict.fromkeys(seen)]

    def apply(self, *groups, at_ms=1000):
        return self.machine.apply(self.machine.index + 1, header(at_ms, LATEST) + b"".join(map(encode_group, groups)))

    def pipeline(self, commands, database=0, at_ms=1000):
        self.apply(Group(PLAIN, database, len(commands), encode_commands(commands)), at_ms=at_ms)

    def transaction(self, commands):
        self.apply(Group(TXN, 0, len(commands), encode_commands(commands)))

    def rows(self, commands):
        batch = shared_request([[argv] for argv in commands])
        self.machine.runner.run_rows(Context(self.keyspace), batch)

    def sessions(self, commands):
        self.apply(Group(OPEN, 0, 0, b"", numbers=(60_000,)))
        *_, session = self.machine.sessions.by_id
        self.apply(
            *(
                Group(PLAIN, 0, 1, encode_commands([argv]), run=SessionRequest(session, number, 0))
                for number, argv in enumerate(commands, 1)
            )
        )

    def script(self, commands):
        calls = " ".join(f"redis.call({', '.join(repr(word.decode()) for word in argv)})" for argv in commands)
        self.pipeline([[b"EVAL", calls.encode(), b"0"]])


ROUTES = ["pipeline", "transaction", "rows", "sessions", "script"]


@given(WORDS, st.lists(WORDS, max_size=8))
def test_both_implementations_match_prefixes(key, prefixes):
    expected, shortest = key.startswith(tuple(prefixes)), shortest_prefixes(prefixes)
    assert fast.has_prefix(key, shortest) is plain.has_prefix(key, shortest) is expected


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("write", ["SET p:1 v", "MSET a 1 p:1 v", "DEL a p:1", "INCR p:1", "EXPIRE p:1 9"])
def test_a_write_is_reported_on_every_route(route, write):
    node = Filtered()
    node.pipeline(parsed(["SET p:1 1"]))
    node.take()
    getattr(node, route)(parsed(["SET a 1", write, "SET p 1", "GET p:1"]))
    assert node.take() == [(0, b"p:1", b"EVAL" if route == "script" else write.split()[0].encode())]


@needs_extension
@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("has_watcher", [False, True])
def test_other_keys_and_reads_keep_the_fast_path(route, has_watcher, monkeypatch):
    node = Filtered()
    node.pipeline(parsed(["SET p:1 1"]))
    if has_watcher and route != "script":  # an observer sees each call of a script
        interests = InterestIndex()
        interests.add(None, [Interest(0, b"w%d" % number, False) for number in range(100)])
        node.machine.observe(ChangeCollector(node.machine, interests), wanted=True)
    for name in ("get", "set"):
        monkeypatch.setattr(Database, name, lambda *_: pytest.fail("a command took the general path"))
    getattr(node, route)(parsed(["SET p v", "MSET a p:1 b p:2", "GET p:1", "INCR n"]))
    assert node.keyspace[0].stored(b"n") == b"1"


def test_expiry_is_reported():
    node = Filtered()
    node.pipeline(parsed(["SET p:1 v PX 5", "SET a v PX 5", "HSET p:h f v g v", "HPEXPIRE p:h 5 FIELDS 1 f"]))
    node.take()
    node.pipeline(parsed(["SET b v"]), at_ms=2000)
    assert node.take() == [(0, b"p:1", b"expired"), (0, b"p:h", b"expired")]


def test_a_bulk_delete_reports_only_selected_keys_that_existed():
    node = Filtered()
    node.pipeline(parsed(["MSET p:1 v a v"]))
    node.take()
    assert node.keyspace[0].delete_all([b"a", b"p:0", b"p:1"]) == 2
    assert [key for _, key, _ in node.take()] == [b"p:1"]


def test_the_filter_stays_with_the_database_number():
    node = Filtered()
    node.pipeline(parsed(["MSET p:0 v a v"]))
    node.pipeline(parsed(["MSET p:1 v b v"]), database=1)
    assert node.take() == [(0, b"p:0", b"MSET")]
    node.pipeline(parsed(["SWAPDB 0 1"]))
    assert sorted(node.take()) == [(0, b"p:0", b"SWAPDB"), (0, b"p:1", b"SWAPDB")]
    node.pipeline(parsed(["SET p:2 v"]), database=1)
    node.pipeline(parsed(["FLUSHDB", "SET p:3 v"]))
    assert node.take() == [(0, b"p:1", b"FLUSHDB"), (0, b"p:3", b"SET")]


def test_a_flush_reports_keys_that_have_expired_but_are_still_stored():
    node = Filtered()
    node.pipeline(parsed(["SET p:1 v PX 5"]))
    node.take()
    node.keyspace.now_ms += 10
    node.keyspace[0].clear()
    assert [key for _, key, _ in node.take()] == [b"p:1"]


def test_each_owner_sees_only_its_keys():
    node, other = Filtered(), []
    node.keyspace.filter_keys("other", {0: [b"p:1", b"q"]}, lambda _database, key: other.append(key))
    node.pipeline(parsed(["MSET p:1 v p:2 v q v r v"]))
    assert ([key for _, key, _ in node.take()], other) == ([b"p:1", b"p:2"], [b"p:1", b"q"])
    node.keyspace.filter_keys(node, {})
    node.pipeline(parsed(["SET p:2 v"]))
    assert not node.take()
    node.keyspace.filter_keys("other", {})
    assert [database.key_filter for database in node.keyspace.databases] == [None] * 16


def test_the_cause_does_not_depend_on_observers():
    node = Filtered()
    node.machine.observe(KeyspaceNotifier(lambda: node.keyspace, lambda *_: None), wanted=True)
    node.script(parsed(["SET p:1 v"]))
    assert node.take() == [(0, b"p:1", b"EVAL")]


@pytest.mark.parametrize("subscriptions", [1, FILTERED_MAX + 1])
def test_an_observer_keeps_its_keys_when_a_snapshot_is_loaded(subscriptions):
    node, interests = Filtered(), InterestIndex()
    interests.add(None, [Interest(0, b"w%d" % number, False) for number in range(subscriptions)])
    changes = ChangeCollector(node.machine, interests)
    node.machine.observe(changes, wanted=True)
    node.machine.load([*node.machine.dump()])
    node.pipeline(parsed(["SET a v", "SET w0 v"]))
    assert [(change.key, change.cause) for change in changes.take()[1]] == [(b"w0", b"set")]
