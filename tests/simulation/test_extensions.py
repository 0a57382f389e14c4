"""The fuzzer and the simulator find bugs that are injected into the extensions.

test_fuzz.py and test_simulation.py show that the mode and the profile `extensions` pass without them.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from chaos.fuzz import extensions, lua
from chaos.fuzz.cases import Step, group_of
from chaos.sim.profiles import PROFILES
from raftkv.branches import merge
from raftkv.branches.table import Branches
from raftkv.history.rule import Rule
from raftkv.history.state import History
from raftkv.hooks import gate
from raftkv.machine.batch import PLAIN
from raftkv.store.database.sharing import SharingTables
from raftkv.store.keyspace import Keyspace
from raftkv.versions import LATEST
from tests.simulation.engines import Fuzzer, Simulator

SHORT = replace(PROFILES["extensions"], storm_s=3.0, calm_s=0.5, clients=1)


# ------------------------------------------------------------------ history
def misses_writes_of_scripts(key_changed, history, database, key):
    if not history.keyspace.cause.upper().startswith((b"EVAL", b"FCALL")):
        key_changed(history, database, key)


def misses_deletions(key_changed, history, database, key):
    if key in history.keyspace[database]:
        key_changed(history, database, key)


def refuses_the_oldest_point(check, rule, point):
    check(rule, point._replace(at=point.at - 1))


def records_nothing_after_a_snapshot(loaded, history):
    loaded(history)
    history.keyspace.filter_keys(history.name, {})


def loses_the_newest_versions_in_snapshots(all_versions, rule):
    return [*all_versions(rule)][:-1]


# ------------------------------------------------------------------ branches
def edits_shared_containers(_own_value, _database, _key, value):
    return value


def merges_no_deadline(copy_of, database, key):
    return copy_of(database, key)._replace(expire_at_ms=None)


def forgets_the_written_keys_in_snapshots(records, branches):
    return [next(records(branches))]


# ------------------------------------------------------------------ hooks and schemas
def checks_no_command_of_a_script(check, hooks, ctx, outcome):
    if not ctx.in_script:
        check(hooks, ctx, outcome)


def checks_no_merge_or_revert(*_):
    return None


def reacts_twice(react, hooks, ctx, reactions):
    return react(hooks, ctx, reactions * 2)


def leaves_hooked_keys_on_the_fast_path(filter_keys, keyspace, owner, *args):
    if owner != b"hooks":
        filter_keys(keyspace, owner, *args)


FUZZER_BUGS = [
    ("extensions", History, "_key_changed", misses_deletions, "the history differs from a past read"),
    ("extensions", Rule, "check", refuses_the_oldest_point, "the history refuses a retained point"),
    ("replicated", Rule, "all_versions", loses_the_newest_versions_in_snapshots, "snapshot round trip differs"),
    ("extensions", SharingTables, "_own_value", edits_shared_containers, "a write changed another database"),
    ("extensions", merge, "_copy_of", merges_no_deadline, "a merge wrote what the branch does not hold"),
    ("extensions", gate.HookGate, "_check", checks_no_command_of_a_script, "a value bypassed a CHECK hook"),
    ("extensions", gate.HookGate, "check_writes", checks_no_merge_or_revert, "a value bypassed a schema"),
    ("extensions", gate.HookGate, "_react", reacts_twice, "a hook did not run once for a record"),
]
SIMULATOR_BUGS = [
    (History, "loaded", records_nothing_after_a_snapshot, "wrong history"),
    (History, "_key_changed", misses_writes_of_scripts, "wrong history"),
    (SharingTables, "_own_value", edits_shared_containers, "wrong branch"),
    (Branches, "records", forgets_the_written_keys_in_snapshots, "wrong branch"),
    (gate.HookGate, "_check", checks_no_command_of_a_script, "wrong hook results"),
    (Keyspace, "filter_keys", leaves_hooked_keys_on_the_fast_path, "wrong hook results"),
]


def inject(monkeypatch, owner, name, bug):
    function = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args: bug(function, *args))


@pytest.mark.parametrize("row", FUZZER_BUGS, ids=lambda row: row[-2].__name__)
def test_the_fuzzer_finds_an_injected_bug(finds, monkeypatch, row):
    mode, *bug, kind = row
    inject(monkeypatch, *bug)
    finds(Fuzzer(mode), kind)


@pytest.mark.parametrize("row", SIMULATOR_BUGS, ids=lambda row: row[-2].__name__)
def test_the_simulator_finds_an_injected_bug(finds, monkeypatch, row):
    *bug, kind = row
    inject(monkeypatch, *bug)
    finds(Simulator(SHORT), kind)


def test_the_fuzzer_does_not_blame_a_merge_for_the_writes_of_a_hook():
    calls = [
        (0, [b"FUNCTION", b"LOAD", lua.LIBRARIES[0]]),
        (0, b"HOOK.ADD h k AFTER g".split()),
        (0, b"BRANCH.CREATE b".split()),
        (15, b"SET k v".split()),
        (0, b"BRANCH.MERGE b".split()),
    ]
    extensions.run([Step(at, at, LATEST, [group_of(PLAIN, db, [argv])]) for at, (db, argv) in enumerate(calls, 1)])
