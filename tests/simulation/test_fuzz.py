"""The command fuzzer passes on the current code, reaches every command, and detects injected bugs."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from dataclasses import replace
from itertools import chain
from random import Random

import pytest
from msgspec import structs

from chaos.fuzz import calls, fixtures, lua, search, sizes, syntax
from chaos.fuzz.arguments import START_MS
from chaos.fuzz.cases import Step, group_of, select, size_of
from chaos.fuzz.modes import EXTENDED_EVERY, MIXED, Case
from chaos.fuzz.shrink import shrink
from chaos.sim.variants.eventual import EventualSimulation
from chaos.tier import MemoryEngine
from raftkv import fast
from raftkv.commands.registry import TABLE, Command, Context, lookup
from raftkv.commands.scripts.script_slot import ScriptSlot
from raftkv.errors import CommandError
from raftkv.eventual import packing
from raftkv.eventual.store import Store
from raftkv.fast import HashValue
from raftkv.machine import runner
from raftkv.machine.batch import PLAIN
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards import transfer
from raftkv.store import digest, index_builds
from raftkv.store.cold import ColdStore, is_cold, value_digest
from raftkv.store.consumers import Group
from raftkv.store.keyspace import Database, Keyspace
from raftkv.store.value_types.lists import LIST
from raftkv.store.value_types.sets import SET
from raftkv.store.value_types.streams import STREAM
from raftkv.versions import LATEST
from tests.integration.releases import BEFORE_AUTOPILOT, BEFORE_TIERING, PREVIOUS, SECOND, SUPPORTS, Releases
from tests.repetition import scaled, soak_after
from tests.simulation.engines import Fuzzer, switch_off

needs_c = pytest.mark.skipif(fast.FORM == "python", reason="the bug is in code that only the C path reaches")

LENGTH = 2000


def assert_passes(case):
    failure = case.failure(case.steps())
    assert failure is None, search.report(case, failure, 100)


def fuzz_command(*words):
    return subprocess.run([sys.executable, "-m", "raftkv", "fuzz", *words], capture_output=True, text=True, check=False)


@pytest.fixture(scope="module")
def releases(tmp_path_factory):
    return Releases(tmp_path_factory.mktemp("releases"))


# ------------------------------------------------------------------ the current code passes
@pytest.mark.parametrize("seed", soak_after(3, range(1, 17)))
def test_generated_commands_pass_all_checks(seed):
    assert_passes(Case.of(MIXED, seed, LENGTH))


@pytest.mark.parametrize("seed", soak_after(2, (1, 3, 2, *range(4, 9))))  # every third seed has branches
def test_generated_commands_pass_all_checks_while_slots_move(seed):
    assert_passes(Case("sharded", seed, LENGTH))


@pytest.mark.parametrize("seed", soak_after(1, range(1, 9)))
def test_generated_commands_pass_all_checks_with_every_value_spilled(seed):
    assert_passes(Case("tiered", seed, LENGTH // 2))


@pytest.mark.parametrize("seed", soak_after(1, range(1, 9)))
def test_generated_commands_keep_the_promises_of_the_extensions(seed):
    assert_passes(Case("extensions", seed, LENGTH // 2))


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


@pytest.mark.parametrize("release", soak_after(1, [PREVIOUS, SECOND, BEFORE_TIERING, BEFORE_AUTOPILOT]))
def test_entries_do_what_they_did_in_their_release(releases, release):
    case = Case("release", 1, LENGTH, releases.tree(release))
    assert {step.version for step in case.steps()} == {SUPPORTS[release]}
    assert_passes(case)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("mode", "commands", "release"),
    [
        (MIXED, 40_000, None),
        ("tiered", 20_000, None),
        ("extensions", 20_000, None),
        ("process", 4000, None),
        ("release", 4000, SECOND),
        ("release", 4000, BEFORE_AUTOPILOT),
        ("release", 4000, PREVIOUS),
    ],
)
def test_a_long_run_finds_nothing(releases, mode, commands, release):
    options = ["--release", str(releases.tree(release))] if release else []
    done = fuzz_command("--mode", mode, "--seeds", "1000", "--commands", str(scaled(commands)), "--jobs", "2", *options)
    assert done.returncode == 0, done.stdout + done.stderr


# ------------------------------------------------------------------ coverage of commands
def succeeds_sometimes(command, run, machine):
    generator = calls.Generator(Random(command.full_name))
    generator.index, generator.now_ms = machine.index, machine.stamp_ms
    return any(not isinstance(run(generator.call(command)), CommandError) for _ in range(200))


def test_every_data_command_succeeds_sometimes():
    """A command that fails here needs values for its placeholders in chaos/fuzz/arguments.py."""
    machine, eventual = StateMachine(), EventualSimulation(1).members["n1"]

    def run(*commands):
        step = Step(machine.index + 1, START_MS + machine.index, LATEST, [group_of(PLAIN, 0, commands)])
        return machine.apply(step.position, step.entry())[0][-1]

    never = set()
    for command in calls.data_commands():
        if command.group in calls.EXTENSION_GROUPS:
            machine = StateMachine()
            run(*chain(*fixtures.EXTENSIONS))
        elif machine.keyspace.extensions:
            machine = StateMachine()
        run(*chain(*fixtures.SMALL, fixtures.PROBABILISTIC, fixtures.DEFINITIONS))
        if command.group == "branches":
            run([b"BRANCH.CREATE", b"b"])
        run_one = (lambda argv: eventual.run(*argv)) if command.group == "eventual" else run
        if not succeeds_sometimes(command, run_one, machine):
            never.add(command.full_name)
    containers = {command.full_name for command in calls.data_commands() if command.subcommands}
    assert never - containers == {"SCRIPT KILL", "FUNCTION KILL"}  # no script is ever running


def test_values_cross_every_size_threshold_in_both_directions():
    machine, crossed, rng = StateMachine(), set(), Random(1)
    context = Context(machine.keyspace, version=LATEST)
    for _ in range(300):
        series, before = sizes.resizes(rng), 0
        key = next(key for key in sizes.KEYS if key in series[1][0][:4])
        for pipeline in series:
            assert not any(isinstance(reply, CommandError) for reply in machine.runner.run(context, pipeline))
            after = len(context.db.get(key))
            limits = (sizes.ELEMENT_BYTES_MAX,) if key == b"string" else sizes.LENGTH_THRESHOLDS
            crossed |= {
                (key, limit, after > limit) for limit in limits if 0 < min(before, after) <= limit < max(before, after)
            }
            before = after
    assert len(crossed) == 2 * (1 + (len(sizes.KEYS) - 1) * len(sizes.LENGTH_THRESHOLDS))


def test_every_data_command_is_drawn():
    drawn = {command.full_name for seed in range(20) for command in calls.Generator(Random(seed)).commands(100_000)}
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
def fuzzer(mode, release=None):
    """Skip the seeds that use the extensions: such a case is slower, and these bugs need none."""
    return Fuzzer(mode, [seed for seed in range(1, 116) if seed % EXTENDED_EVERY], release=release)


DIFFERENCE = re.compile(r"^[^:]*differ")


def first_failure(mode):
    """Search for a bug that nearly every case finds, in the tests of the generator and of the report."""
    for seed in fuzzer(mode).seeds:
        case = Case(mode, seed, 1000)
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


class View(dict):
    """A reply that is encoded from a stored hash."""

    def __init__(self, fields):
        super().__init__()
        self.fields, self.items = fields, fields.items

    def __len__(self):
        return len(self.fields)


def returns_the_stored_hash(function, ctx, argv):
    fields = ctx.db.get(argv[1])
    return View(fields) if type(fields) is HashValue else function(ctx, argv)


COMMAND_BUGS = [
    ("replicated", b"XADD", raises_for_a_large_number, "OverflowError in raises_for_a_large_number"),
    ("eventual", b"HSETNX", reports_an_internal_error, "internal error"),
    ("single", b"LPUSH", writes_and_then_refuses, "a read or a refused command changed the state"),
    ("single", b"HGETALL", returns_the_stored_hash, "a later command changed a reply"),
    ("process", b"RPUSH", differs_from_the_fast_path, "the other process replies differently"),
]


@pytest.mark.parametrize(("mode", "name", "bug", "kind"), COMMAND_BUGS, ids=[row[2].__name__ for row in COMMAND_BUGS])
def test_a_bug_in_a_command_is_found(finds, monkeypatch, mode, name, bug, kind):
    inject(monkeypatch, name, bug)
    finds(fuzzer(mode), kind)


def test_a_packed_key_that_loses_its_deadlines_is_found(finds, monkeypatch):
    encode = packing._Codec.encode
    monkeypatch.setattr(
        packing._Codec, "encode", lambda self, metadata: encode(self, structs.replace(metadata, deadlines={}))
    )
    finds(fuzzer("eventual"), re.compile("members|round trip|repaired"))


def test_a_change_without_a_version_gate_is_found(finds, monkeypatch, releases):
    inject(monkeypatch, b"RPUSH", differs_from_the_fast_path)
    finds(fuzzer("release", releases.tree(SECOND)), "the other process replies differently")


@needs_c
def test_a_transaction_that_replies_differently_on_the_fast_path_is_found(finds, monkeypatch):
    decode = runner.decode_scalars
    monkeypatch.setattr(runner, "decode_scalars", lambda replies: [value or None for value in decode(replies)])
    finds(fuzzer("replicated"), "the leader replies differently")


@needs_c
def test_a_shared_batch_that_loses_the_end_of_a_row_is_found(finds, monkeypatch):
    monkeypatch.setattr(
        runner.Runner, "_finish_row", lambda _self, _context, _batch, rows: rows.append(rows.pop()[0]) or 0
    )
    finds(fuzzer("replicated"), "a row has another row's replies")


def test_a_query_that_sees_a_partial_index_is_found(finds, monkeypatch):
    for module in ("json.queries", "search.lookup"):
        monkeypatch.setattr(f"raftkv.commands.{module}.require_complete", lambda _ctx, _collection: None)
    finds(fuzzer("replicated"), re.compile(r"^[^:]*differently"))


def test_an_index_build_that_skips_a_key_is_found(finds, monkeypatch):
    fill = index_builds.documents
    monkeypatch.setattr(index_builds, "documents", lambda database, index, keys: fill(database, index, keys[1:]))
    finds(fuzzer("replicated"), DIFFERENCE)


def test_a_snapshot_that_loses_a_field_is_found(finds, monkeypatch):
    unpack = Group.unpack

    def without_read_count(raw):
        group = unpack(raw)
        group.read = -1
        return group

    monkeypatch.setattr(Group, "unpack", without_read_count)
    monkeypatch.setattr(STREAM, "spill_length_max", -1)  # or the disk tier would notice first
    finds(fuzzer("replicated"), "snapshot round trip differs")


def test_an_rdb_file_that_loses_an_element_is_found(finds, monkeypatch):
    write_rdb = LIST.write_rdb
    monkeypatch.setattr(LIST, "write_rdb", lambda value: write_rdb(list(value)[:3]))
    finds(fuzzer("single"), "RDB round trip differs")


def test_a_change_that_is_not_reported_is_found(finds, monkeypatch):
    monkeypatch.setattr(Database, "touch", lambda _self, _key: None)
    finds(fuzzer("single"), "a command changed a key without reporting it")


def test_an_operation_that_a_member_drops_is_found(finds, monkeypatch):
    receive = Store.receive

    def without_sets(store, operation):
        if operation.key == b"set":
            operation.parts = []
        return receive(store, operation)

    monkeypatch.setattr(Store, "receive", without_sets)
    # Anti-entropy may have repaired the difference before the end; that is a failure too.
    finds(fuzzer("eventual"), {"members do not converge", "a stripe had to be repaired"})


def test_a_move_that_loses_deadlines_is_found(finds, monkeypatch):
    values = transfer._values
    monkeypatch.setattr(transfer, "_values", lambda table: table.deadlines.clear() or values(table))
    finds(fuzzer("sharded"), {"a move changed a reply", "a move changed the data"})


def test_an_eviction_from_a_frozen_slot_is_found(finds, monkeypatch):
    monkeypatch.setattr(Database, "is_pinned", lambda _database, _key: False)
    finds(fuzzer("sharded"), "a frozen slot has changed")


@pytest.mark.parametrize("guard", ["lock-write", "lock-expiry"])
def test_a_change_under_the_lock_of_a_transaction_is_found(finds, monkeypatch, guard):
    switch_off(monkeypatch, guard)
    finds(fuzzer("sharded"), "a locked key has changed")


@needs_c
def test_a_script_that_leaves_its_slot_only_in_c_is_found(finds, monkeypatch):
    begin = ScriptSlot.begin

    def serve_every_slot(slot, *args, **options):
        begin(slot, *args, **options)
        slot.states[:] = bytes(len(slot.states))

    monkeypatch.setattr(ScriptSlot, "begin", serve_every_slot)
    finds(fuzzer("sharded"), DIFFERENCE)


# ------------------------------------------------------------------ injected bugs of the disk tier
def mget_takes_a_stub_for_another_type(monkeypatch):
    def mget(_function, ctx, argv):
        return [value if type(value) is bytes else None for value in map(ctx.db.get_or_stub, argv[1:])]

    inject(monkeypatch, b"MGET", mget)


def expiretime_loads_the_value(monkeypatch):
    """The fast path would answer TTL without calling its function."""
    inject(monkeypatch, b"EXPIRETIME", lambda function, ctx, argv: (ctx.db.peek(argv[1]), function(ctx, argv))[1])


def a_loaded_value_is_not_installed(monkeypatch):
    monkeypatch.setattr(Database, "install", lambda *_: False)


def a_loaded_set_has_another_order(monkeypatch):
    decode = ColdStore.decode

    def reordering(store, stub, record):
        value = decode(store, stub, record)
        return SET.from_elements(sorted(value)) if stub.kind == SET.number else value

    monkeypatch.setattr(ColdStore, "decode", reordering)


def an_index_drops_cold_documents(monkeypatch):
    monkeypatch.setattr(Database, "_changed_value", Database.stored)


def a_stub_has_another_digest(monkeypatch):
    monkeypatch.setattr(digest, "value_digest", lambda value: value_digest(value) ^ is_cold(value))


def records_are_never_deleted(monkeypatch):
    monkeypatch.setattr(ColdStore, "collect", lambda *_: 0)


def a_live_record_is_deleted(monkeypatch):
    monkeypatch.setattr(MemoryEngine, "delete", lambda engine, _ids: engine.records.clear())


TIER_BUGS = [
    (
        mget_takes_a_stub_for_another_type,
        {"a tiered replica replies differently", "a tiered replica reads differently"},
    ),
    (records_are_never_deleted, {"a record outlives its key"}),
    (a_live_record_is_deleted, {"a record was deleted while its key was cold"}),
    (a_stub_has_another_digest, {"a tiered replica's full digest differs"}),
    (a_loaded_value_is_not_installed, {"a tiered replica's state differs"}),
    (a_loaded_set_has_another_order, {"a tiered replica replies differently", "a tiered replica reads differently"}),
    (an_index_drops_cold_documents, {"a replica's indexes differ"}),
    (expiretime_loads_the_value, {"a command read a value that was not prefetched"}),
]


@pytest.mark.parametrize("row", TIER_BUGS, ids=lambda row: row[0].__name__)
def test_a_bug_with_cold_values_is_found(finds, monkeypatch, row):
    inject_bug, kinds = row
    inject_bug(monkeypatch)
    finds(fuzzer("tiered"), kinds)


# ------------------------------------------------------------------ reports
def test_a_failure_is_shrunk_to_one_command_and_replayed_by_the_printed_options(monkeypatch):
    inject(monkeypatch, b"XADD", raises_for_a_large_number)
    case, failure = first_failure("single")
    *_, shown, replay = search.report(case, failure, 100).splitlines()
    assert "XADD" in shown.upper()  # the generator varies the case of names
    *words, only = shlex.split(replay)
    assert words == f"replay: raftkv fuzz --mode single --seeds {case.seed} --length 1000 --only".split()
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
