"""Which cluster version commands and groups need, and how the state machine and its snapshots keep the version."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

import raftkv.server.commands  # noqa: F401 -- fills the table
from raftkv.commands.registry import TABLE, all_commands
from raftkv.commands.traits import NewOptions
from raftkv.errors import InvariantError
from raftkv.machine.batch import ORDER, TICK, TXN, VERSION, WATCH, Group, encode_group, header, timestamp_of
from raftkv.machine.blocked_clients import block_group
from raftkv.machine.components import control_group
from raftkv.machine.idempotency import idempotent_group
from raftkv.machine.machine import StateMachine
from raftkv.machine.memory import settings_group
from raftkv.machine.modes import modes_group
from raftkv.machine.required_versions import command_requirement, group_requirement
from raftkv.machine.sessions import RENEW, SENT, SESSIONS
from raftkv.machine.shards.transaction_orders import Commit, Forget, TransactionId, transaction_group
from raftkv.machine.snapshot import SnapshotHeader, encode_header
from raftkv.protocol.encoder import encode_command, encode_commands
from raftkv.versions import LATEST
from tests.golden import write
from tests.unit.commands.json_nodes import Node, to_argv

EXTEND = "a4e8783852e6b949f9ef3a97212805108459a890"
EXTEND_OF_REDIS_PY_8_2 = "f335028e570b0f7f958d558097d9857b8dd9b09b"


def need(line):
    return command_requirement(to_argv(line)).version


def test_a_command_needs_its_declared_version_in_any_spelling():
    assert [need(line) for line in ("SET a 1", "HgEt a b", "NO-SUCH-COMMAND", "OBJECT ENCODING k")] == [1] * 4
    assert [need(line) for line in ("SETBIT a 0 1", "SetBit", "script load x", "XGROUP nonsense")] == [2] * 4
    assert command_requirement(to_argv("json.index add a $")) == (3, "JSON.INDEX ADD")


def test_no_command_claims_a_version_whose_release_lacks_it():
    released = json.loads((Path(write.__file__).parent / "commands.json").read_text(encoding="utf-8"))
    for container in all_commands():
        for command in (container, *container.subcommands.values()):
            name = command.full_name
            if command.scope != "data":
                continue
            if name in released["7ed8c9e"]:
                assert command.version == (2 if command.group == "scripting" or name.startswith("SCRIPT") else 1), name
            elif name in released["412f4ba"]:
                assert command.version in {2, 3}, name
            else:
                assert command.version > 4, f"{name} is new: declare the version that brings it"


def test_only_lock_calls_that_both_implementations_run_alike_pass_in_version_1():
    assert need("EVALSHA c3f8721cbb97f72bc19e972846bd7aaf91901658 1 lock token") == 1
    assert need(f"evalsha {EXTEND} 1 lock token 5000 0") == 1
    for rest in ("1 lock token 1e3 0", "1 lock token 0 1", "1 lock token -5 1", "1 lock token 5000", "0 a b 1 0"):
        assert need(f"EVALSHA {EXTEND} {rest}") == 2
    assert need(f"EVALSHA {EXTEND_OF_REDIS_PY_8_2} 1 lock token 5000 0") == 2


def test_a_group_needs_the_version_of_its_kind_and_of_its_commands():
    setbit = to_argv("SETBIT key 0 1")
    assert group_requirement(Group(WATCH, 0, 1, encode_command(setbit))).version == 1, "these words are keys"
    assert group_requirement(Group(TXN, 0, 2, encode_commands([[b"GET", b"k"], setbit]))) == (2, "SETBIT")
    assert group_requirement(block_group(b"n1/0", 1, 1, 0, 0, to_argv("BLPOP q 0"))) == (2, "BLPOP")
    assert group_requirement(modes_group([1])).version == 2
    assert group_requirement(settings_group({"maxmemory": "1gb"})) == (3, "a memory setting")
    assert group_requirement(control_group(b"a part of no release")).version == 4
    assert group_requirement(Group(ORDER + 100, 0, 0, b"")).version == 4


def test_the_commands_under_an_idempotency_key_count(monkeypatch):
    group = idempotent_group(b"u", b"n", b"f", [to_argv("SET k v")], database=0, proto=2, window_ms=1, capacity=1)
    assert group_requirement(group) == (3, "an idempotency key")
    monkeypatch.setitem(TABLE, b"SET", replace(TABLE[b"SET"], version=5))
    assert group_requirement(group) == (5, "SET")


def at_version(*versions):
    machine = StateMachine()
    for index, version in enumerate(versions, 1):
        machine.apply(index, header(index, version) + encode_group(Group(TICK, 0, 0, b"")))
    return machine


def test_the_cluster_version_is_the_highest_of_any_entry():
    assert [at_version(*versions).cluster_version for versions in ((), (1, 3, 2), (4, 1))] == [1, 3, 4]


@pytest.mark.parametrize(("version", "state_format"), [(1, 2), (2, 4), (3, 5), (4, 6)])
def test_a_snapshot_keeps_the_version_in_a_format_that_its_releases_read(version, state_format):
    dumped = b"".join(at_version(version).dump())
    assert write.state_version(dumped) == state_format
    other = StateMachine()
    other.load([dumped])
    assert other.cluster_version == version


@pytest.mark.parametrize(
    ("name", "version"),
    [("1", 1), ("2", 1), ("2-keys-2-streams", 2), ("2-keys-3", 3), ("3", 2), ("4", 2), ("5", 3), ("5-memory", 3)],
)
def test_a_snapshot_of_a_release_implies_the_version_of_what_it_holds(name, version):
    path = Path(write.__file__).parent / f"snapshot-1-state-{name}"
    assert write.load_snapshot(str(path)).machine.cluster_version == version


def test_new_component_is_never_written_in_a_format_whose_readers_would_drop_it():
    assert write.state_version(encode_header(SnapshotHeader(0, 1, 1, [], [], 0, parts={b"new": b"x"}))) == 6


def test_a_snapshot_of_a_later_cluster_version_is_refused():
    with pytest.raises(InvariantError, match="upgrade it"):
        StateMachine().load([encode_header(SnapshotHeader(0, 1, 1, [], [], 0, cluster_version=LATEST + 1))])


def test_a_later_version_is_refused():
    assert timestamp_of(header(7)) == timestamp_of(header(7, VERSION)) == 7
    with pytest.raises(InvariantError, match="upgrade it"):
        timestamp_of(header(7, VERSION + 1))


def test_only_commands_that_came_later_need_version_3():
    logged = [
        command
        for command in all_commands()
        if any(sub.scope == "data" for sub in (command, *command.subcommands.values()))
    ]
    later = {command.name for command in logged if command.group != "json" and command.version == 3}
    assert later == {"CLEAR", "DELETE", "RAFT.AS"}, "only commands of later versions are hidden from scripts by version"


def called(function: str, line: str, node: Node):
    return node.apply(["EVAL", f"return redis.{function}(unpack(ARGV))", 0, *line.split()], version=2)[0]


@pytest.mark.parametrize("line", ["DELETE k", "clear", "Clear", "RAFT.AS a b EVAL c 0", "JSON.DEL k"])
def test_a_script_in_an_old_entry_knows_no_later_command(line):
    node = Node()
    node("SET k v")
    assert str(called("pcall", line, node)) == "ERR Unknown Redis command called from script"
    assert "Invalid command passed" in str(called("acl_check_cmd", line, node))
    assert node("GET k") == b"v"


def test_help_in_an_entry_stays_as_it_was():
    assert called("call", "OBJECT HELP", Node())[4:7:2] == [
        "    Refused: access frequency is not tracked.",
        "    Always 0: reads leave no trace in the replicated state.",
    ]


def test_a_script_gets_the_same_errors_without_the_commands_of_a_server(monkeypatch):
    node = Node()
    for command in all_commands():
        for name, sub in list(command.subcommands.items()):
            if command.scope == "data" and sub.scope != "data":
                on_a_node = str(called("pcall", sub.full_name, node))
                monkeypatch.delitem(command.subcommands, name)
                assert str(called("pcall", sub.full_name, node)) == on_a_node


@pytest.mark.soak
def test_an_endless_script_is_stopped_where_older_nodes_stop_it():
    endless = "while true do for i=1,10 do redis.acl_check_cmd('get') end redis.call('incr','n') end"
    assert Node().apply(["EVAL", endless, 0], "GET n", version=2)[1] == b"1034922"


def test_a_new_option_needs_its_version_wherever_the_command_is(monkeypatch):
    new = NewOptions(8, b"SOON LATER", lambda argv: argv[3:])
    monkeypatch.setitem(TABLE, b"SET", replace(TABLE[b"SET"], new_options=new))
    argv = to_argv("set k v NX later")
    assert (need("SET soon later"), command_requirement(argv)) == (1, (8, "SET LATER"))
    for group in (
        Group(TXN, 0, 1, encode_command(argv)),
        block_group(b"n1/0", 1, 1, 0, 0, argv),
        idempotent_group(b"u", b"n", b"f", [argv], database=0, proto=2, window_ms=1, capacity=1),
    ):
        assert group_requirement(group) == (8, "SET LATER")


def test_the_later_records_of_sessions_and_transactions_need_version_11():
    commit = Commit(TransactionId(b"Forget", 1, 1))
    old = [control_group(SESSIONS, RENEW), transaction_group(commit)]
    new = [control_group(SESSIONS, SENT), transaction_group(commit, 1), transaction_group(Forget([commit.id]))]
    assert [group_requirement(group).version for group in old + new] == [10, 10, 11, 11, 11]
