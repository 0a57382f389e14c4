"""Branches agree with a simple model, in which a branch and its base are full copies made with COPY.

The model compares all keys through ordinary reads, and merges with COPY and DEL, so it shares none of the branches'
code. Of the two replicas under test, one restarts from snapshots and spills its values, so they share different data.
"""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import Phase, given, seed, settings
from hypothesis import strategies as st

from raftkv.branches import merge
from raftkv.branches.base import Base
from raftkv.branches.fingerprints import Fingerprint, KeptFingerprint
from raftkv.branches.table import Branches
from raftkv.errors import ApplyFailedError, CommandError
from raftkv.store.cold import ColdStore
from tests.repetition import soak_after
from tests.unit.cold_values import CountingEngine
from tests.unit.history.command_node import Node, error_of

KEYS = ["a", "{a}2", "b"]
PARENTS = {15: 0, 14: 15, 13: 0}
"""The branches by database number, which is also their name. The model keeps the base of each 10 numbers lower."""
CREATES = """
    SET {key} {n}; SET {key} {n} PX {ttl}; RPUSH {key} {n}; HSET {key} f{n} v; SADD {key} m{n}; ZADD {key} {n} m{n};
    XADD {key} {n}-1 f v; JSON.SET {key} $ [{n}]; TS.ADD {key} {n} 1; VADD {key} VALUES 2 1 {n} e{n};
    HSETEX {key} PX {ttl} FIELDS 1 f{n} v
"""
CHANGES = """
    DEL {key}; PEXPIRE {key} {ttl}; PERSIST {key}; APPEND {key} {n}; SETBIT {key} {n} 1; LPOP {key}; HDEL {key} f{n};
    SREM {key} m{n}; JSON.ARRAPPEND {key} $ {n}; XGROUP CREATE {key} g{n} 0; RENAME {key} {other};
    MSET {key} {n} {other} {n}; EVAL "return redis.call('RPUSH', KEYS[1], {n})" 1 {key}
"""
READS = {
    "none": [],
    "string": ["GET {}"],
    "list": ["LRANGE {} 0 -1"],
    "hash": ["HMGET {} f1 f2 f3", "HPEXPIRETIME {} FIELDS 3 f1 f2 f3"],
    "set": ["SMISMEMBER {} m1 m2 m3"],
    "zset": ["ZRANGE {} 0 -1 WITHSCORES"],
    "stream": ["XINFO STREAM {} FULL"],
    "ReJSON-RL": ["JSON.GET {}"],
    "TSDB-TYPE": ["TS.RANGE {} - +"],
    "vectorset": ["VEMB {} e1", "VEMB {} e2", "VEMB {} e3"],
}


def commands_of(templates):
    keys = st.sampled_from(KEYS)
    template = st.sampled_from([text.strip() for text in templates.split(";")])
    return st.builds(str.format, template, key=keys, other=keys, n=st.integers(1, 3), ttl=st.sampled_from([25, 900]))


CREATE, CHANGE = commands_of(CREATES), commands_of(CHANGES)
BRANCH = st.sampled_from([15, 15, 15, 14, 13])
DATABASE = st.sampled_from([0, 0, 15, 15, 15, 14, 13])
STEPS = st.one_of(
    st.tuples(st.just("write"), DATABASE, st.lists(CREATE | CHANGE, min_size=1, max_size=4)),
    st.tuples(st.just("overwrite"), DATABASE, CREATE),
    st.tuples(st.just("edit"), DATABASE, st.sampled_from(KEYS), st.integers(1, 3)),
    st.tuples(st.just("merge"), BRANCH, st.sampled_from(["", "OURS", "THEIRS"])),
    st.tuples(st.sampled_from(["create", "create", "drop"]), BRANCH),
    st.tuples(st.sampled_from(["restart", "spill", "wait", "flush_parent"])),
)
EDITS = {
    "none": "SET {} {}",
    "string": "SETRANGE {} 0 {}",
    "list": "RPUSH {} {}",
    "hash": "HSET {} f{} w",
    "set": "SADD {} m{}",
    "zset": "ZINCRBY {} 1 m{}",
    "stream": "XADD {} * f {}",
    "ReJSON-RL": "JSON.ARRAPPEND {} $ {}",
    "TSDB-TYPE": "TS.ADD {} * {}",
    "vectorset": "VADD {} VALUES 2 3 1 e{}",
}


def state_of(node, database, key):
    kind = node.read(f"TYPE {key}", database=database)
    reads = ["PEXPIRETIME {}", *READS[kind]]
    return None if kind == "none" else [kind, *(node.read(read.format(key), database=database) for read in reads)]


def fields_of(state):
    return {at for at, value in enumerate(state[2]) if value is not None} if state and state[0] == "hash" else set()


class Comparison:
    def __init__(self, existing):
        self.steady, self.restless, self.model = Node(), Node(), Node()
        self.store = ColdStore(CountingEngine())
        self.branches = set()
        self.written = {}
        """By branch, the base of each written key at its first write."""
        self.write(0, existing)
        self.create(15)

    def apply(self, database, *commands):
        """Apply an entry on both replicas, and return its last reply."""
        replies = [node.apply(*commands, database=database) for node in (self.steady, self.restless)]
        assert repr(replies[0]) == repr(replies[1])
        self.model.now_ms = self.steady.now_ms
        expired = [(branch, key) for branch in self.branches for key in KEYS if self.has_expired(branch, key)]
        for branch, key in expired:
            self.written[branch].pop(key, None)
        self.in_model(0, "DBSIZE")
        return replies[0][-1]

    def has_expired(self, branch, key):
        """Return whether a key has expired like its base since the last entry."""
        is_stored = self.model.machine.keyspace[branch].stored(key.encode()) is not None
        return is_stored and not any(state_of(self.model, db, key) for db in (branch, branch - 10))

    def in_model(self, database, *commands):
        self.model.apply(*commands, database=database, after_ms=0)

    def copy(self, source, target, keys=KEYS):
        for key in keys:
            self.in_model(target, f"DEL {key}")
            self.in_model(source, f"COPY {key} {key} DB {target}")

    def changes(self, branch):
        """Return (kind, whether it is a conflict) for each key that a merge has to consider."""
        found = {}
        for key in KEYS:
            base, theirs, ours = (state_of(self.model, db, key) for db in (branch - 10, branch, PARENTS[branch]))
            first = None if self.has_expired(branch, key) else self.written[branch].get(key)
            kept_fields = (fields_of(first) - fields_of(base)) & (fields_of(theirs) | fields_of(ours))
            is_outlived = bool(first and (base is None or kept_fields))
            if theirs != ours and (theirs != base or is_outlived):
                kind = b"deleted" if theirs is None else b"added" if base is None else b"changed"
                found[key] = kind, is_outlived or ours != base
        return found

    # ------------------------------------------------------------ steps
    def write(self, database, commands):
        if database in {0, *self.branches}:
            self.apply(database, "DBSIZE", *commands)
            changed = []
            self.model.machine.keyspace[database].on_change = changed.append
            self.in_model(database, "DBSIZE", *commands)
            for key in map(bytes.decode, changed if database else ()):
                self.written[database].setdefault(key, state_of(self.model, database - 10, key))

    def overwrite(self, database, command):
        self.write(database, [f"DEL {command.split()[1]}", command])

    def edit(self, database, key, number):
        self.write(database, [EDITS[self.model.read(f"TYPE {key}", database=database)].format(key, number)])

    def flush_parent(self):
        self.write(0, ["FLUSHDB"])

    def wait(self):
        self.steady.now_ms = self.restless.now_ms = self.model.now_ms = self.model.now_ms + 1000

    def restart(self):
        self.restless.restart()

    def spill(self):
        for database in self.restless.machine.keyspace.databases:
            database.spill(self.store, database.stored_keys())

    def create(self, branch):
        if branch not in self.branches and PARENTS[branch] in {0, *self.branches}:
            assert self.apply(PARENTS[branch], f"BRANCH.CREATE {branch} DB {branch}") == branch
            self.copy(PARENTS[branch], branch)
            self.copy(branch, branch - 10)
            self.branches.add(branch)
            self.written[branch] = {}

    def drop(self, branch):
        reply = self.apply(0, f"BRANCH.DROP {branch}")
        if any(PARENTS[other] == branch for other in self.branches):
            assert "is the parent of" in error_of(reply)
            return
        assert reply == (branch in self.branches)
        self.in_model(branch, *(f"DEL {key}" for key in KEYS))
        self.branches.discard(branch)

    def merge(self, branch, strategy):
        if branch not in self.branches:
            self.create(branch)
            return
        reply, changes = self.apply(0, f"BRANCH.MERGE {branch} {strategy}"), self.changes(branch)
        conflicts = sum(is_conflict for _, is_conflict in changes.values())
        if conflicts and not strategy:
            assert isinstance(reply, CommandError)
            assert reply.code == "CONFLICT"
            return
        taken = {key: kind for key, (kind, is_conflict) in changes.items() if strategy == "THEIRS" or not is_conflict}
        assert not isinstance(reply, CommandError)
        assert Counter(reply) == Counter(taken.values()) + Counter({b"conflicts": conflicts})
        self.copy(branch, PARENTS[branch], taken)
        self.written[branch] = {}
        self.copy(branch, branch - 10)

    # ------------------------------------------------------------ checks
    def check(self):
        for branch in self.branches:
            for node in (self.steady, self.restless):
                cursor, rows = node.read(f"BRANCH.DIFF {branch}")
                found = {row[b"key"].decode(): (row[b"change"], row[b"conflict"]) for row in rows}
                assert (cursor, found) == (b"0", self.changes(branch))
        for database in (0, *PARENTS):
            for key in KEYS:
                assert state_of(self.steady, database, key) == state_of(self.model, database, key)
        if self.branches:
            one, other = (Branches.find(node.machine.keyspace) for node in (self.steady, self.restless))
            assert ([*one.records()], one.checksum) == ([*other.records()], other.checksum)


def compare(number, examples, phases=(Phase.generate, Phase.shrink)):
    @seed(number)
    @settings(max_examples=examples, deadline=None, database=None, phases=phases, report_multiple_bugs=False)
    @given(st.lists(CREATE, min_size=2, max_size=5), st.lists(STEPS, min_size=15, max_size=30))
    def run(existing, steps):
        comparison = Comparison(existing)
        for name, *args in steps:
            getattr(comparison, name)(*args)
            comparison.check()
        assert comparison.steady.machine.digest() == comparison.restless.machine.digest()

    run()


@pytest.mark.extended
@pytest.mark.parametrize("number", soak_after(1, range(40)))
def test_branches_agree_with_the_model(number):
    compare(number, 15)


def shares_the_merged_value(database, key):
    return merge.KeyWrite(key, database.raw(key), database.expiries.get(key))


def never_expires(kept, _keyspace):
    return Fingerprint(kept.type_number, kept.digest, kept.expires_ms)


def keeps_its_first_view(base, refreeze=Base.refreeze):
    if not hasattr(base, "_view"):
        refreeze(base)


BUGS = {
    "a merge shares containers": (merge, "_copy_of", shares_the_merged_value),
    "the base never expires": (KeptFingerprint, "current", never_expires),
    "a merge keeps the old base": (Base, "refreeze", keeps_its_first_view),
}


@pytest.mark.extended
@pytest.mark.parametrize("bug", soak_after(1, reversed(BUGS)))
def test_the_model_catches_an_injected_bug(monkeypatch, bug):
    monkeypatch.setattr(*BUGS[bug])
    with pytest.raises((AssertionError, ApplyFailedError)):
        compare(0, 1000, [Phase.generate])
