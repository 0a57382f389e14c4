"""The command fuzzer passes on the current code, reaches every command, and detects injected bugs."""

from __future__ import annotations

import shlex
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from chaos.fuzz import calls, fixtures, lua, search, syntax
from chaos.fuzz.cases import select, size_of
from chaos.fuzz.modes import MIXED, Case
from chaos.fuzz.shrink import shrink
from chaos.sim.variants.eventual import EventualSimulation
from raftkv import fast
from raftkv.commands.registry import TABLE, Command, Context, lookup
from raftkv.commands.scripts.script_slot import ScriptSlot
from raftkv.errors import CommandError
from raftkv.eventual.store import Store
from raftkv.machine import memory, runner
from raftkv.machine.shards import transfer
from raftkv.store.consumers import Group
from raftkv.store.keyspace import Database, Keyspace
from raftkv.store.value_types.lists import LIST
from tests.repetition import scaled, soak_after

needs_c = pytest.mark.skipif(fast.FORM == "python", reason="the bug is in code that only the C path reaches")

ROOT = Path(__file__).parents[2]
LAST_RELEASE = "412f4ba"
LENGTH = 2000


def assert_passes(case):
    failure = case.failure(case.steps())
    assert failure is None, search.report(case, failure, 100)


def fuzz_command(*words):
    return subprocess.run([sys.executable, "-m", "raftkv", "fuzz", *words], capture_output=True, text=True, check=False)


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    archive = subprocess.run(
        ["git", "archive", LAST_RELEASE, "raftkv", "persistence"], cwd=ROOT, capture_output=True, check=False
    )
    if archive.returncode:
        pytest.skip(f"this checkout has no commit {LAST_RELEASE}")
    tree = tmp_path_factory.mktemp("release")
    subprocess.run(["tar", "-x"], cwd=tree, input=archive.stdout, check=True)
    return tree


# ------------------------------------------------------------------ the current code passes
@pytest.mark.parametrize("seed", soak_after(3, range(1, 17)))
def test_generated_commands_pass_all_checks(seed):
    assert_passes(Case.of(MIXED, seed, LENGTH))


@pytest.mark.parametrize("seed", soak_after(1, range(1, 9)))
def test_generated_commands_pass_all_checks_while_slots_move(seed):
    assert_passes(Case("sharded", seed, LENGTH))


def test_a_process_without_c_and_with_another_hash_seed_agrees():
    assert_passes(Case("process", 1, LENGTH))


def test_the_other_process_runs_on_the_given_interpreter(tmp_path):
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\necho "[$PYTHONPATH]" >"$0.ran"\nexec {shlex.quote(sys.executable)} "$@"\n')
    python.chmod(0o755)
    case = Case("process", 1, 50, python=python)
    assert_passes(case)
    assert (tmp_path / "python.ran").read_text() == "[]\n"
    assert shlex.split(search.replay_command(case))[-2:] == ["--python", str(python)]


def test_version_3_entries_do_what_they_did_in_the_last_release(release):
    assert_passes(Case("release", 1, LENGTH, release))


@pytest.mark.soak
@pytest.mark.parametrize(("mode", "commands"), [(MIXED, 40_000), ("process", 4000), ("release", 4000)])
def test_a_long_run_finds_nothing(mode, commands, release):
    options = ["--release", str(release)] if mode == "release" else []
    done = fuzz_command("--mode", mode, "--seeds", "1000", "--commands", str(scaled(commands)), "--jobs", "2", *options)
    assert done.returncode == 0, done.stdout + done.stderr


# ------------------------------------------------------------------ coverage of commands
def succeeds_sometimes(command, run):
    generator = calls.Generator(Random(command.full_name))
    return any(not isinstance(run(generator.call(command)), CommandError) for _ in range(200))


def test_every_data_command_succeeds_sometimes():
    """A command that fails here needs values for its placeholders in chaos/fuzz/arguments.py."""
    context, eventual = Context(Keyspace()), EventualSimulation(1).members["n1"]

    def run(argv):
        try:
            return lookup(argv).function(context, argv)
        except CommandError as error:
            return error

    never = set()
    for command in calls.data_commands():
        for some in (*fixtures.SMALL, fixtures.DEFINITIONS):
            for argv in some:
                run(argv)
        if not succeeds_sometimes(command, (lambda argv: eventual.run(*argv)) if command.group == "eventual" else run):
            never.add(command.full_name)
    containers = {command.full_name for command in calls.data_commands() if command.subcommands}
    assert never - containers == {"SCRIPT KILL", "FUNCTION KILL"}  # no script is ever running


def test_every_data_command_is_drawn():
    drawn = {command.full_name for seed in range(20) for command in calls.Generator(Random(seed)).commands(20_000)}
    assert drawn == {command.full_name for command in calls.data_commands()}
    assert {"SET", "OBJECT ENCODING", "JSON.INDEX ADD", "RAFT.AS"} <= drawn


def test_a_new_command_is_fuzzed_from_its_declaration_alone(monkeypatch):
    def divide(_ctx, argv):
        return 1 // int(argv[3]) if len(argv) == 4 and argv[3] == b"0" else 0

    new = Command("DIVIDE", divide, -2, frozenset(), (1, 1, 1), "string", "", "", syntax="key [BY count]")
    monkeypatch.setitem(TABLE, b"DIVIDE", new)
    assert first_failure("single")[1].kind == "ZeroDivisionError in divide"


def test_syntax_is_parsed_into_choices():
    once = {"optional": False, "repeated": False}
    side = syntax.Choice(((b"LEFT",), (b"*", "id")), **once)
    more = syntax.Choice((("key",),), optional=True, repeated=True)
    assert syntax.parse("key [key ...] <LEFT | * id>") == syntax.Choice((("key", more, side),), **once)


@pytest.mark.parametrize("text", ["key [a", "key a]", "(a | b]"])
def test_unbalanced_syntax_is_refused(text):
    with pytest.raises(ValueError, match="expected"):
        syntax.parse(text)


def test_undamaged_payloads_and_fixed_scripts_are_valid():
    context = Context(Keyspace())
    valid = [[b"RESTORE", b"k", b"0", payload, b"REPLACE"] for payload in fixtures.payloads()]
    valid += [[b"SCRIPT", b"LOAD", text] for text in lua.SCRIPTS]
    valid += [[b"FUNCTION", b"LOAD", text] for text in lua.LIBRARIES]
    assert all(lookup(argv).function(context, argv) for argv in valid)


# ------------------------------------------------------------------ injected bugs
def first_failure(mode, release=None):
    for seed in range(1, 40):
        case = Case(mode, seed, 500, release)
        if (failure := case.failure(case.steps())) is not None:
            return case, failure
    pytest.fail("the injected bug was not found")


def inject(monkeypatch, name, wrapper):
    """Replace a command's function by ``wrapper(function, ctx, argv)``."""
    command = TABLE[name]
    changed = replace(command, function=lambda ctx, argv: wrapper(command.function, ctx, argv))
    for spelling in (name, name.lower()):
        monkeypatch.setitem(TABLE, spelling, changed)


def raises_for_a_large_number(function, ctx, argv):
    if b"%d" % (2**63 - 1) in argv:
        raise OverflowError
    return function(ctx, argv)


def reports_an_internal_error(_function, _ctx, _argv):
    raise CommandError("internal error in this command")


def writes_and_then_refuses(function, ctx, argv):
    function(ctx, argv)
    raise CommandError("refused")


def differs_from_the_fast_path(function, ctx, argv):
    return function(ctx, [*argv, b"extra"])


def returns_the_stored_hash(function, ctx, argv):
    return ctx.db.typed(argv[1], dict) or function(ctx, argv)


COMMAND_BUGS = [
    ("replicated", b"XADD", raises_for_a_large_number, "OverflowError in raises_for_a_large_number"),
    ("eventual", b"HSETNX", reports_an_internal_error, "internal error"),
    ("single", b"LPUSH", writes_and_then_refuses, "a read or a refused command changed the state"),
    ("single", b"HGETALL", returns_the_stored_hash, "a later command changed a reply"),
    ("process", b"RPUSH", differs_from_the_fast_path, "the other process replies differently"),
]


@pytest.mark.parametrize(("mode", "name", "bug", "kind"), COMMAND_BUGS, ids=[row[2].__name__ for row in COMMAND_BUGS])
def test_a_bug_in_a_command_is_found(monkeypatch, mode, name, bug, kind):
    inject(monkeypatch, name, bug)
    assert first_failure(mode)[1].kind == kind


def test_a_change_without_a_version_gate_is_found(monkeypatch, release):
    inject(monkeypatch, b"RPUSH", differs_from_the_fast_path)
    assert first_failure("release", release)[1].kind == "the other process replies differently"


@needs_c
def test_a_transaction_that_replies_differently_on_the_fast_path_is_found(monkeypatch):
    decode = runner.decode_scalars
    monkeypatch.setattr(runner, "decode_scalars", lambda replies: [value or None for value in decode(replies)])
    assert first_failure("replicated")[1].kind == "the leader replies differently"


@needs_c
def test_a_shared_batch_that_loses_the_end_of_a_row_is_found(monkeypatch):
    monkeypatch.setattr(
        runner.Runner, "_finish_row", lambda _self, _context, _batch, rows: rows.append(rows.pop()[0]) or 0
    )
    assert first_failure("replicated")[1].kind == "a row has another row's replies"


def test_a_snapshot_that_loses_a_field_is_found(monkeypatch):
    unpack = Group.unpack

    def without_read_count(raw):
        group = unpack(raw)
        group.read = -1
        return group

    monkeypatch.setattr(Group, "unpack", without_read_count)
    assert first_failure("replicated")[1].kind == "snapshot round trip differs"


def test_an_rdb_file_that_loses_an_element_is_found(monkeypatch):
    write_rdb = LIST.write_rdb
    monkeypatch.setattr(LIST, "write_rdb", lambda value: write_rdb(list(value)[:3]))
    assert first_failure("single")[1].kind == "RDB round trip differs"


def test_a_change_that_is_not_reported_is_found(monkeypatch):
    monkeypatch.setattr(Database, "touch", lambda _self, _key: None)
    assert first_failure("single")[1].kind == "a command changed a key without reporting it"


def test_an_operation_that_a_member_drops_is_found(monkeypatch):
    receive = Store.receive

    def without_sets(store, operation):
        if operation.key == b"set":
            operation.parts = []
        return receive(store, operation)

    monkeypatch.setattr(Store, "receive", without_sets)
    # Anti-entropy may have repaired the difference before the end; that is a failure too.
    assert first_failure("eventual")[1].kind in {"members do not converge", "a stripe had to be repaired"}


def test_a_move_that_loses_deadlines_is_found(monkeypatch):
    values = transfer._values
    monkeypatch.setattr(transfer, "_values", lambda table: table.deadlines.clear() or values(table))
    assert first_failure("sharded")[1].kind in {"a move changed a reply", "a move changed the data"}


def test_an_eviction_from_a_frozen_slot_is_found(monkeypatch):
    monkeypatch.setattr(memory, "key_slot", lambda _key: -1)
    assert first_failure("sharded")[1].kind == "a frozen slot has changed"


@needs_c
def test_a_script_that_leaves_its_slot_only_in_c_is_found(monkeypatch):
    begin = ScriptSlot.begin

    def serve_every_slot(slot, keys):
        begin(slot, keys)
        slot.states[:] = bytes(len(slot.states))

    monkeypatch.setattr(ScriptSlot, "begin", serve_every_slot)
    assert "differ" in first_failure("sharded")[1].kind


# ------------------------------------------------------------------ reports
def test_a_failure_is_shrunk_to_one_command_and_replayed_by_the_printed_options(monkeypatch):
    inject(monkeypatch, b"XADD", raises_for_a_large_number)
    case, failure = first_failure("single")
    *_, shown, replay = search.report(case, failure, 100).splitlines()
    assert "XADD" in shown
    *words, only = shlex.split(replay)
    assert words == f"replay: raftkv fuzz --mode single --seeds {case.seed} --length 500 --only".split()
    steps = select(case.steps(), {int(only)})
    assert size_of(steps) == 1
    assert case.failure(steps).kind == failure.kind


def test_shrinking_keeps_just_the_items_that_are_needed():
    assert shrink(1000, {3, 500, 501, 999}.issubset, 400) == [3, 500, 501, 999]
    assert len(shrink(1000, {3, 999}.issubset, 2)) == 1000


def test_the_command_runs_cases_and_reports_their_number():
    done = fuzz_command("--seeds", "5", "--commands", "250", "--length", "100", "--jobs", "2")
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.startswith("3 cases, 300 commands")
