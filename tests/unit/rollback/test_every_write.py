"""A refused request changes nothing, and one that is not refused does what its commands do one by one.

The tests walk the command table, so they cover new commands.
"""

from __future__ import annotations

import pytest

from chaos.fuzz.checks import check_equal
from chaos.fuzz.fixtures import HISTORY
from chaos.fuzz.spilling import EagerTier
from raftkv.commands.registry import lookup
from raftkv.commands.scripts import runtime
from raftkv.fast import ListValue
from raftkv.machine.batch import PLAIN, TXN
from raftkv.store.cold import is_cold
from raftkv.store.database.savepoint import Savepoint
from raftkv.store.keyspace import Keyspace
from tests.repetition import each_once, in_soak, scaled, soak_after
from tests.unit.rollback.cases import (
    EVERYTHING,
    GROUPS,
    PROFILES,
    SEQUENCES,
    refuse_group,
    refuse_sequence,
    requests_of,
    retract_reactions,
    run_random,
    veto_group,
)
from tests.unit.rollback.twins import Node, Profile, Twins, commands, script

QUICK = ("fast", "observed")
EXTENDED = ("fast, large", "tiered", "tiered, large", "branch", "parent")
EACH_PROFILE = [
    *QUICK,
    *(pytest.param(name, marks=pytest.mark.extended) for name in EXTENDED),
    *(in_soak(name) for name in PROFILES if name not in QUICK + EXTENDED),
]


@pytest.mark.parametrize("group", GROUPS)
def test_every_write_command_has_a_case(group):
    """A command that is listed needs an entry in RARE_CALLS."""
    assert [name for name, calls in requests_of(group).items() if calls is None] == []


@pytest.mark.parametrize("profile", EACH_PROFILE)
def test_every_write_is_rolled_back(profile):
    twins = Twins(PROFILES[profile])
    for group in GROUPS:
        refuse_group(twins, group)
    for group in sorted(GROUPS, key=lambda group: group == "server"):  # which flushes
        twins.commit(TXN, [argv for calls in requests_of(group).values() for argv in calls])
    twins.compare("later writes")


@pytest.mark.extended
@each_once(name=SEQUENCES, profile=PROFILES)
def test_a_sequence_is_rolled_back_after_each_step(name, profile):
    refuse_sequence(Twins(PROFILES[profile]), name)


@pytest.mark.parametrize("name", SEQUENCES)
def test_a_sequence_is_rolled_back_on_the_fast_path(name):
    refuse_sequence(Twins(PROFILES["fast"]), name)


@pytest.mark.extended
@pytest.mark.parametrize("group", [group for group in GROUPS if any(item.keys[0] for item in GROUPS[group])])
def test_a_script_can_catch_the_refusal_of_a_hook(group):
    veto_group(Twins(EVERYTHING), group)


def test_a_write_that_is_rolled_back_sets_off_no_hook():
    retract_reactions(Twins(EVERYTHING))


def test_the_count_of_field_ttls_is_restored_after_a_branch_was_dropped():
    twins = Twins(PROFILES["parent"])
    twins.refuse_after_each_step(commands("BRANCH.DROP b; SET {t}hash 2"))
    twins.compare()


def test_a_savepoint_that_has_ended_keeps_no_old_value_alive():
    machine = Node(PROFILES["tiered"]).machine
    machine.tier.spill(machine.keyspace)
    assert is_cold(machine.keyspace.databases[0].stored(b"string"))
    savepoint = Savepoint(machine.keyspace)  # the frames of an exception can keep it, as this one does
    machine.keyspace.databases[0].set(b"string", b"new")
    savepoint.commit()
    machine.tier.spill(machine.keyspace)  # which fails if a record outlives its key


def test_two_databases_do_not_get_back_one_container_that_a_third_has_spilled():
    keyspace = Keyspace()
    parent, first, second = keyspace.databases[:3]
    parent.set(b"key", ListValue([b"a"]))
    for branch in (first, second):
        branch.share(parent)
    savepoint = Savepoint(keyspace)
    for database in (parent, first):
        database.delete(b"key")
    assert second.spill(EagerTier().store, [b"key"]) == 1
    savepoint.roll_back()
    assert parent.get(b"key") is not first.get(b"key")


@pytest.mark.parametrize("as_script", [False, True], ids=["transaction", "script"])
def test_a_request_that_commits_does_what_a_pipeline_does(as_script):
    subject, twin = (twins := Twins(Profile(has_listeners=False, is_observed=True, has_search=True))).both
    groups = [group for group in GROUPS if group not in {"history", "hooks", "schemas", "scripting", "server"}]
    calls = [argv for group in groups for calls in requests_of(group).values() for argv in calls]
    calls = [
        argv for argv in calls if not (as_script and (argv[0] in runtime._REFUSED or "noscript" in lookup(argv).flags))
    ]
    twins.prepare([[b"HISTORY.DROP", prefix] for _, prefix in HISTORY[0]])  # it would record EVAL as the cause
    subject.send(*((PLAIN, [script(calls)]) if as_script else (TXN, calls)))
    twin.send(PLAIN, calls)
    check_equal("the events differ", twin.take_told(), subject.take_told())
    twins.compare()


@pytest.mark.extended
@pytest.mark.parametrize("profile", soak_after(4, reversed(PROFILES)))
@pytest.mark.parametrize("rounds", [4, in_soak(scaled(240))])
def test_random_requests_are_rolled_back_after_each_step(profile, rounds):
    for seed in range(0, rounds, 12):
        run_random(PROFILES[profile], f"{profile}/{seed}", min(rounds, 12))
