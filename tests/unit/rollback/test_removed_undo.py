"""The tests of rollback notice when any one undo is removed."""

from __future__ import annotations

import ast
import sys
from functools import cache
from pathlib import Path

import pytest

import raftkv
from chaos.fuzz.checks import CheckError, check_equal
from raftkv.branches.table import Branches
from raftkv.commands import atomicity
from raftkv.errors import ApplyFailedError
from raftkv.history.state import History
from raftkv.history.versions import Version
from raftkv.machine.batch import TXN, Group
from raftkv.protocol.encoder import encode_commands
from raftkv.store.database import Database
from raftkv.store.database.context import KeyspaceContext
from raftkv.store.database.savepoint import Savepoint
from raftkv.store.keyspace import Keyspace
from raftkv.store.rdb.writer import payload
from raftkv.store.value_types.registry import BY_NUMBER
from tests.repetition import in_soak
from tests.unit.branches import test_copies, test_fences
from tests.unit.eventual import test_eventual_rollback as eventual
from tests.unit.eventual.eventual_nodes import WallClock
from tests.unit.rollback.cases import PROFILES, refuse_group, refuse_sequence, requests_of, retract_reactions
from tests.unit.rollback.twins import BEGIN, ROLL_BACK, Twins, commands, in_transaction, savepoint_commands, script
from tests.unit.server import test_readiness as readiness
from tests.unit.server.shards import test_hooks_across_shards as across_shards
from tests.unit.store import test_pages

pytestmark = pytest.mark.extended


def sequence(name, profile="observed"):
    return lambda: refuse_sequence(Twins(PROFILES[profile]), name)


def retraction():
    retract_reactions(Twins(PROFILES["observed"]))


def group(name):
    return lambda: refuse_group(Twins(PROFILES["observed, large"]), name)


def between(before, calls, after="DBSIZE"):
    """Return a check in which a savepoint is rolled back between writes of the same entry."""

    def check():
        twins = Twins(PROFILES["observed"])
        with savepoint_commands():
            first, last = commands(before), commands(after)
            twins.commit(TXN, [*first, script([BEGIN, *commands(calls), ROLL_BACK]), *last], instead=first + last)
        twins.compare()

    return check


def caught_across_shards(items):
    return lambda: across_shards.test_a_refusal_that_a_script_catches_takes_back_the_writes_of_its_hooks(items)


def first_use():
    """The requests are separate, because the undo of either would cover the other."""
    twins = Twins(PROFILES["bare"])
    for calls in ("SWAPDB 0 2", "MOVE int 3"):
        twins.refuse(in_transaction, commands(calls))
    twins.compare()


def claimed_branch():
    twins = Twins(PROFILES["bare"])
    twins.commit(TXN, commands("MOVE int 3; SELECT 3; DEL int"))
    twins.refuse(in_transaction, commands("BRANCH.CREATE b DB 3"))
    twins.compare()


def merged_branch():
    """The view of the undone merge would have a table that the branch still edits in place."""
    twins = Twins(PROFILES["branch"])
    twins.commit(TXN, commands("SET {t}new 1"))
    twins.refuse(in_transaction, commands("BRANCH.MERGE b"))
    twins.commit(TXN, commands("SET {t}list 1"))
    twins.compare()


def restored_branch():
    twins = Twins(PROFILES["branch"])
    twins.commit(TXN, commands("BRANCH.MERGE b THEIRS"))
    twins.refuse(in_transaction, [[b"BRANCH.RESTORE", b"{t}new", b"0", payload(b"old")]])
    twins.compare()


def restarted_branch():
    """After a restart, the view of a branch has keys that its base has not."""
    twins = Twins(PROFILES["branch"])
    for node in twins.both:
        node.machine.load([*node.machine.dump()])
    twins.refuse(in_transaction, commands("DEL added"))
    bases = [Branches.find(node.machine.keyspace).by_name[b"b"].base for node in twins.both]
    check_equal("keys that are not in the base", *(base._not_in_base for base in bases))


def eventual_history(seed):
    return lambda: eventual.test_a_refusal_after_any_step_leaves_no_trace([seed])


def eventual_pop():
    node = eventual.Twin(WallClock())
    node.run("RPUSH", "a", "x", "y")
    before = node.measured_state()
    node.multi([*commands("LPOP a; DEL a; INCR a"), eventual.REFUSED])  # an increment captures its key at once
    assert node.measured_state() == before


def eventual_quarantine():
    eventual.test_a_quarantine_that_a_refused_request_has_ended_goes_on("FLUSHDB")


def branch_whose_drop_is_rolled_back():
    calls = encode_commands(
        [script([BEGIN, *commands("SELECT 0"), *commands("FLUSHALL"), ROLL_BACK]), *commands("LLEN q")]
    )
    with savepoint_commands():
        _, replies = test_fences.branched().apply(test_fences.OLD, Group(TXN, 15, 2, calls))
    check_equal("the reply after the rollback", replies[-1], 2)


def write_after_a_part_that_is_rolled_back():
    """An ordinary write of the same entry must not count from the commit time of that part."""
    keyspace = Keyspace()
    History.keep(keyspace, 0, b"", 3_600_000, 1 << 20)
    history = History.find(keyspace)
    history.decided, savepoint = (1, 1), Savepoint(keyspace)
    keyspace[0].set(b"k", b"part")
    savepoint.roll_back()
    history.decided = None
    keyspace[0].set(b"k", b"ordinary")
    history.end_entry(2)
    check_equal("the kinds of versions", [*map(type, history.rules(0)[0].versions_of(b"k"))], [Version])


CALL_SITES = {
    "branches/base.py self._not_in_base.remove": restarted_branch,
    "branches/base.py self.add": sequence("changes to a branch", "branch"),
    "branches/base.py self.remove": sequence("changes to a branch", "branch"),
    "branches/copies.py self._paid.difference_update": lambda: test_copies.test_a_rollback_leaves_no_copy_uncharged(
        "set"
    ),
    "branches/copies.py setattr": test_pages.test_one_database_of_each_request_may_copy_into_the_reserve,
    "eventual/contents.py self.garbage.add": eventual_history(3),
    "eventual/store.py self.conflicts.record_local_pop": eventual_pop,
    "eventual/store.py self.tombstones.extend": eventual_history(0),
    "eventual/store.py setattr": eventual_quarantine,
    "eventual/view.py self._restore_stripe": eventual_history(3),
    "eventual/view.py self._saved.clear": eventual_history(0),
    "eventual/view.py setattr": eventual_history(5),
    "branches/base.py self._use_view": merged_branch,
    "branches/base.py setattr": restored_branch,
    "branches/table.py self._restore": sequence("branches", "parent"),
    "branches/table.py self.by_name.pop(header.name).base.release": sequence("branches", "parent"),
    "history/state.py history.drop": sequence("history"),
    "history/state.py rule.changed.__setitem__": between("SET string 1", "APPEND string 2"),
    "history/state.py rule.changed.pop": sequence("history"),
    "history/state.py rule.decided.__setitem__": write_after_a_part_that_is_rolled_back,
    "history/state.py rule.release": sequence("history"),
    "history/state.py rule.restore_limits": sequence("history"),
    "history/state.py self._put_back": sequence("history"),
    "hooks/failures.py self._remove_latest": between("HOOK.ADD a s* AFTER fail", "SET string 1"),
    "hooks/gate.py _truncate": retraction,
    "hooks/table.py self._restore": sequence("hooks"),
    "machine/blocked_clients.py self._ready.pop": between(
        "DBSIZE", "RPUSH awaited a", "ZADD {t}cuckoo 1 a; RPUSH awaited b"
    ),
    "machine/changes.py self._append": sequence("moves"),
    "machine/events.py self.notify": sequence("moves"),
    "machine/machine.py self._copies_changed": sequence("branches"),
    "machine/machine.py self.publish": sequence("messages and blocked clients"),
    "machine/machine.py self.runner.set_dropped": branch_whose_drop_is_rolled_back,
    "machine/watches.py self._notify": sequence("moves"),
    "machine/watches.py setattr": sequence("moves"),
    "server/shards/transactions/readiness.py self._on_change": (
        readiness.test_a_pop_that_is_rolled_back_wakes_no_second_waiter
    ),
    "server/shards/transactions/evaluation.py self._remove_effect": caught_across_shards(["a"]),
    "server/shards/transactions/remote_values.py self.rolled_back.append": caught_across_shards(across_shards.LARGE),
    "store/database/sharing.py PROCESS_QUEUE.add": sequence("flushes"),
    "store/database/writes.py self.collections.saved()": sequence("search indexes"),
    "store/database/writes.py setattr": between("SELECT 1", "JSON.INDEX ADD c $.n"),
    "store/database_use.py self._restore": first_use,
    "store/database_use.py self._restore_claims": claimed_branch,
    "store/keyspace.py self._exchange": sequence("swaps", "fast"),
    "store/keyspace.py self.library.restore": sequence("libraries"),
}
"""The check that needs each call of ``on_rollback`` or ``after_commit``."""
METHODS = {
    (atomicity, "_restore_counts"): sequence("moves"),
    (Savepoint, "_merge_into"): sequence("moves"),
    (Database, "_save_key"): sequence("moves"),
    (Database, "_save_position"): sequence("order of keys"),
    (Database, "_save_parts"): sequence("long string"),
    (Database, "restore_string"): sequence("long string"),
    (Database, "_account_again"): sequence("moves"),
    (Database, "reindex_key"): sequence("labels"),
    (Database, "_restore_tables"): sequence("flushes"),
    (Database, "_save_tables"): sequence("branches", "parent"),
}
CAUGHT = (CheckError, ApplyFailedError)


@cache
def call_sites():
    """Return the file and line of each call of ``on_rollback`` and ``after_commit``, by its module and first argument."""
    root, found = Path(raftkv.__file__).parent, {}
    for path in sorted(root.rglob("*.py")):
        if "on_rollback(" in (text := path.read_text()) or "after_commit(" in text:
            for node in ast.walk(ast.parse(text)):
                if isinstance(node, ast.Call) and ast.unparse(node.func).endswith(("on_rollback", "after_commit")):
                    name = f"{path.relative_to(root)} {ast.unparse(node.args[0])}"
                    found.setdefault(name, []).append((str(path), node.lineno))
    return found


@pytest.mark.parametrize(
    "check", [check if check.__name__ != "<lambda>" else in_soak(check) for check in {**CALL_SITES, **METHODS}.values()]
)
def test_a_check_passes_while_nothing_is_removed(check):
    """The sequences and histories have tests of their own."""
    check()


def test_every_call_site_has_a_check():
    assert sorted(call_sites()) == sorted(CALL_SITES)


@pytest.mark.parametrize("name", CALL_SITES)
def test_each_call_site_is_needed(monkeypatch, name):
    on_rollback, after_commit = KeyspaceContext.on_rollback, KeyspaceContext.after_commit
    for site in call_sites()[name]:

        def is_removed(site=site):
            caller = sys._getframe(2)
            return (caller.f_code.co_filename, caller.f_lineno) == site

        monkeypatch.setattr(KeyspaceContext, "on_rollback", lambda *args: is_removed() or on_rollback(*args))
        monkeypatch.setattr(
            KeyspaceContext, "after_commit", lambda *args: args[1](*args[2:]) if is_removed() else after_commit(*args)
        )
        with pytest.raises(AssertionError if name.startswith(("eventual/", "server/", "branches/copies")) else CAUGHT):
            CALL_SITES[name]()


@pytest.mark.parametrize(("owner", "name"), METHODS, ids=[name for _, name in METHODS])
def test_each_step_of_the_store_is_needed(monkeypatch, owner, name):
    monkeypatch.setattr(owner, name, lambda *_: None)
    with pytest.raises(CAUGHT):
        METHODS[owner, name]()


@pytest.mark.parametrize(
    "kind", [kind for kind in BY_NUMBER.values() if kind.name != "string"], ids=lambda kind: type(kind).__name__
)
def test_each_type_must_save_its_values(monkeypatch, kind):
    requests_of(kind.command_group)
    monkeypatch.setattr(type(kind), "save", lambda *_: False)
    with pytest.raises(CAUGHT):
        group(kind.command_group)()
