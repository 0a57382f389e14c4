"""Entries say by their version whether a node of an older version can apply them."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import raftkv.fast
import raftkv.server.commands
from raftkv.commands.registry import all_commands
from raftkv.errors import InvariantError
from raftkv.machine.batch import PLAIN, TICK, VERSION, WATCH, Group, groups, header, plain, stamp_of
from raftkv.machine.machine import StateMachine
from raftkv.machine.vocabulary import UNSEEN, version_for
from raftkv.protocol.encoder import encode_command, encode_commands
from raftkv.server.clients import Ticket
from raftkv.server.clients.tickets import GroupTicket
from raftkv.server.writes.proposer import version_of
from tests.unit.json_nodes import Node


def test_only_what_is_new_needs_the_new_version():
    assert version_for([]) == 1
    assert version_for([[b"SET", b"a", b"1"], [b"get", b"a"], [b"HgEt", b"a", b"b"]]) == 1
    for spelling in (b"SETBIT", b"setbit", b"SetBit"):
        assert version_for([[b"SET", b"a", b"1"], [spelling, b"a", b"0", b"1"]]) == 2
    assert version_for([[b"SETBIT", b"a", b"0", b"1"], [b"json.set", b"a", b"$", b"1"]]) == 3


def test_locks_of_redis_py_need_no_new_version():
    assert version_for([[b"EVALSHA", b"c3f8721cbb97f72bc19e972846bd7aaf91901658", b"1", b"lock", b"token"]]) == 1
    assert version_for([[b"SCRIPT", b"LOAD", b"return 1"]]) == version_for([[b"EVAL", b"return 1", b"0"]]) == 2


def test_keys_are_not_taken_for_commands():
    words = [b"SETBIT", b"key"]
    watch = GroupTicket(Group(WATCH, 0, 1, encode_command(words)), [words], 2, lambda *_: None)
    tick = GroupTicket(Group(TICK, 0, 0, b""), [], 2, lambda *_: None)
    assert version_of([watch, tick]) == 1
    in_a_session = GroupTicket(Group(PLAIN, 0, 1, encode_command(words)), [words], 2, lambda *_: None)
    assert version_of([watch, in_a_session]) == version_of([Ticket([words], None, 0)]) == 2


def test_what_nobody_looks_at_is_known_by_name():
    text = Path(raftkv.fast.__file__).with_name("commands.h").read_text(encoding="utf-8")
    names = {name.encode() for name in re.findall(r'^    \{"(\w+)", ', text, re.MULTILINE)} - {b"PING"}
    assert len(names) > 40
    assert {name for name in names if version_for([[name]]) > 1} == UNSEEN


class Unparsed(Ticket):
    counts = None


@pytest.mark.skipif(raftkv.fast.FORM != "c", reason="nothing is usual to the Python form")
def test_usual_commands_that_are_new_need_the_new_version():
    raw = encode_commands([[b"SET", b"k", b"v"], [b"xadd", b"s", b"*", b"f", b"v"]])
    found = raftkv.fast.scan(raw, len(raw))
    assert found is not None
    unseen, seen = Unparsed([], raw, 0), Unparsed([], raw, 0)
    unseen.parsed = seen.parsed = None
    unseen.counts, seen.counts = found[2], {b"SET": 2}
    assert (version_of([seen]), version_of([seen, unseen])) == (1, 2)
    [commands] = [StateMachine().examine(group) for group in groups(header(7, 2) + b"".join(plain(0, 2, [raw])))]
    assert version_of([Ticket(commands, raw, 0)]) == 2


def test_a_later_version_is_refused():
    assert stamp_of(header(7)) == stamp_of(header(7, VERSION)) == 7
    with pytest.raises(InvariantError, match="upgrade it"):
        stamp_of(header(7, VERSION + 1))


def test_only_commands_that_came_later_need_version_3():
    logged = [one for one in all_commands() if any(sub.scope == "data" for sub in (one, *one.subcommands.values()))]
    later = {one.name for one in logged if one.group != "json" and version_for([[one.name.encode()]]) > 2}
    assert later == {"CLEAR", "DELETE", "RAFT.AS"}, "scripts in older entries must not know a new one: see below"


@pytest.mark.parametrize("argument", [b"json.gz", b'{"task":"json.dumps"}', b"[json.null]"])
def test_data_that_looks_like_a_json_command_stops_no_older_node(argument):
    assert version_for([[b"EVAL", b"return 1", b"0", argument]]) == 2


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
    assert Node().apply(["EVAL", endless, 0], "GET n")[1] == b"1034922"
