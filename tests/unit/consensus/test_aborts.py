"""What the state machine does with failing, aborted and quarantined commands."""

from __future__ import annotations

from dataclasses import replace
from unittest import mock

import pytest

from persistence.apply_progress import BOOT_FILE_NAME, EMPTY, FILE_NAME, ApplyProgress, Promise
from raftkv.commands.registry import TABLE
from raftkv.consensus.repair.aborts import AbortRecord, Aborts
from raftkv.errors import HOUSEKEEPING, WHOLE_GROUP, AbortedError, ApplyFailedError, InvariantError, Position
from raftkv.machine.batch import OPEN, PLAIN, TXN, Group, SessionRequest, encode_group, header
from raftkv.machine.blocked_clients import block_group
from raftkv.machine.machine import StateMachine
from raftkv.machine.quarantine import DURATION_MS
from raftkv.protocol.encoder import encode_commands
from raftkv.versions import LATEST

NOW = 1_700_000_000_000


def group(*lines, kind=PLAIN, run=None):
    return Group(kind, 0, len(lines), encode_commands([line.encode().split(b" ") for line in lines]), run=run)


def apply(machine, *groups, aborted=(), on_step=None, at=NOW):
    entry = header(at, LATEST) + b"".join(map(encode_group, groups))
    return machine.apply(machine.index + 1, entry, aborted, on_step)


def refused(machine, line, at=NOW):
    return isinstance(apply(machine, group(line), at=at)[0][0], AbortedError)


def abort(machine, line):
    assert isinstance(apply(machine, group(line), aborted=[Position(0, 0)])[0][0], AbortedError)


@pytest.fixture
def _bug():
    with mock.patch.dict(TABLE, {b"BUG": replace(TABLE[b"TYPE"], function=lambda _context, argv: 1 // int(argv[1]))}):
        yield


@pytest.mark.usefixtures("_bug")
@pytest.mark.parametrize("answers_all", [True, False])
@pytest.mark.parametrize(
    ("groups", "at_once", "stepwise"),
    [
        ([group("SET a 1"), group("SET b 1", "BUG 1", "BUG 0", "SET c 1")], Position(1, 2), Position(1, 2)),
        ([group("SET a 1", "SELECT 1", "BUG 0", kind=TXN)], Position(0, 2), Position(0, 2)),
        ([group("SET a 1", "EVAL redis.call('BUG',0) 0")], Position(0, 1), Position(0, 1)),
        ([group("SET a 1", "BUG 0", "BUG 0")], None, Position(0, 1)),
    ],
    ids=["pipeline", "transaction", "script", "the same words twice"],
)
def test_a_failure_names_its_command(answers_all, groups, at_once, stepwise):
    for on_step, expected in ((None, at_once), (lambda _: None, stepwise)):
        machine = StateMachine(collect_replies=answers_all)
        with pytest.raises(ApplyFailedError) as failure:
            apply(machine, *groups, on_step=on_step)
        assert (failure.value.index, failure.value.position, machine.index) == (1, expected, 0)


def test_an_entry_of_a_newer_version_is_not_an_abortable_failure():
    with pytest.raises(InvariantError, match="upgrade"):
        StateMachine().apply(1, header(NOW, LATEST + 1))


def test_stepping_gives_the_same_replies_and_state():
    groups = [group("SET a 1", "INCR a", "LPOP a"), group("RPUSH l x y", "SPOP s", kind=TXN)]
    bulk, stepped, steps = StateMachine(), StateMachine(), []
    assert repr(apply(bulk, *groups)) == repr(apply(stepped, *groups, on_step=steps.append))
    assert list(bulk.dump()) == list(stepped.dump())
    whole = [Position(0, WHOLE_GROUP), Position(1, WHOLE_GROUP)]
    assert set(steps) == {HOUSEKEEPING, *whole, (0, 0), (0, 1), (0, 2), (1, 0), (1, 1)}


def test_a_session_stores_the_error_of_its_aborted_command():
    machine = StateMachine()
    (session,) = apply(machine, Group(OPEN, 0, 0, b"", numbers=(10 * DURATION_MS,)))
    request = group("INCR n", run=SessionRequest(bytes.fromhex(session.decode()), 1, 0))
    (first,) = apply(machine, request, aborted=[Position(0, 0)])
    assert b"internal error" in first[0]
    assert apply(machine, request, at=NOW + 2 * DURATION_MS) == [first]


def test_the_quarantine_widens_with_each_abort_and_ends_by_itself():
    machine = StateMachine(collect_replies=True)
    lines = ["set a 1", "SET a 2", "SET b 1", "DEL a"]
    for aborted, expected in (("SET a 1", 1), ("SET a 3", 2), ("SET c 1", 3)):
        abort(machine, aborted)
        assert [refused(machine, line) for line in lines] == [at < expected for at in range(4)]
    assert machine.next_expiry_ms == NOW + DURATION_MS
    assert not any(refused(machine, line, NOW + DURATION_MS) for line in lines)


def test_one_failing_script_does_not_quarantine_the_others():
    machine = StateMachine()
    for key in "abc":
        abort(machine, f"EVAL return(1) 1 {key}")
    assert refused(machine, "EVAL return(1) 1 d")
    assert not refused(machine, "EVAL return(2) 1 d")
    abort(machine, "EVAL return(3) 0")
    assert refused(machine, "EVAL return(2) 1 d")


def test_the_quarantine_holds_on_the_fast_path_in_transactions_and_after_a_snapshot():
    first, machine = StateMachine(), StateMachine(collect_replies=False)
    abort(first, "SET a 1")
    machine.load(first.dump())
    apply(machine, group("SET a 1", "SET b 1"), group("SET c 1", "SET a 1", kind=TXN))
    assert [machine.keyspace.databases[0].get(key) is not None for key in (b"a", b"b", b"c")] == [False, True, False]
    assert [machine.confirm_abort(1), machine.confirm_abort(1)] == [True, False]


def test_an_aborted_blocking_command_is_in_quarantine_for_other_clients_too():
    machine, argv = StateMachine(), [b"BLPOP", b"jobs", b"0"]
    apply(machine, block_group(b"n1/x", 1, 1, 0, 0, argv), aborted=[Position(0, WHOLE_GROUP)])
    assert isinstance(apply(machine, block_group(b"n2/y", 7, 1, 0, 0, argv))[0], AbortedError)
    assert not machine.blocked.by_origin


def test_truncating_the_log_forgets_its_abort_records():
    aborts = Aborts()
    aborts.add_all([(AbortRecord(3, Position(0, at)).encode(), 5 + at, 1) for at in range(2)])
    aborts.truncate(6)
    assert (aborts.positions(3), aborts.last_record(3)) == ([Position(0, 0)], 5)
    aborts.truncate(0)
    assert not aborts.by_entry


@pytest.mark.parametrize("event", ["kill", "reboot", "other machine", "lost", "copied", "torn"])
def test_progress_is_complete_only_in_the_same_file_and_boot(tmp_path, event):
    path, boot_path = tmp_path / FILE_NAME, tmp_path / BOOT_FILE_NAME
    ApplyProgress.open(str(tmp_path), b"boot").mark_complete_after(12)
    assert boot_path.read_bytes() == b"1 boot %d 12\n" % path.stat().st_ino
    if event == "other machine":
        ApplyProgress.open(str(tmp_path), b"other")
    elif event == "lost":
        path.unlink()
    elif event == "copied":
        (tmp_path / "copy").write_bytes(path.read_bytes())
        (tmp_path / "copy").replace(path)
    elif event == "torn":
        boot_path.write_bytes(boot_path.read_bytes()[:-2])
    for _ in range(2):
        progress = ApplyProgress.open(str(tmp_path), b"next" if event == "reboot" else b"boot")
        assert (progress.may_omit(12), progress.may_omit(13)) == (True, event != "kill")


def test_progress_in_memory_is_never_complete():
    progress = ApplyProgress()
    progress.mark_complete_after(0)
    assert progress.may_omit(1)


def test_progress_survives_the_process_and_a_damaged_file_starts_empty(tmp_path):
    progress = ApplyProgress.open(str(tmp_path))
    progress.finish(6)
    progress.start(7)
    assert ApplyProgress.open(str(tmp_path)).interrupted() == (7, None)
    progress.step(7, 1, 2)
    progress.make_promise(Promise(7, 3, 0, 1, 2))
    again = ApplyProgress.open(str(tmp_path))
    assert (again.finished, again.interrupted(), again.promise) == (6, (7, (1, 2)), Promise(7, 3, 0, 1, 2))
    progress.start(5)  # a replay of what was applied before
    assert ApplyProgress.open(str(tmp_path)).interrupted() == (0, None)
    for damaged in (b"", EMPTY[:20], b"x" * len(EMPTY)):
        (tmp_path / FILE_NAME).write_bytes(damaged)
        assert ApplyProgress.open(str(tmp_path)).finished == 0
