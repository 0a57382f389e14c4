"""One declaration is enough: the command in ``sample_command.py`` works everywhere, and no other file names it."""

from __future__ import annotations

import runpy
from pathlib import Path
from random import Random
from unittest import mock

import pytest

from chaos.fuzz import calls
from chaos.fuzz.single import CheckedKeyspace
from chaos.sim.variants.eventual import EventualSimulation
from raftkv.access.permissions import Rights
from raftkv.access.roles import ROLES
from raftkv.access.rules import extend_selector
from raftkv.access.users import Selector
from raftkv.client.kinds import kind_of
from raftkv.client.policy import RequestKind
from raftkv.commands.registry import TABLE, all_commands, command, lookup
from raftkv.commands.routing import ANY_SHARD
from raftkv.errors import CommandError, OutOfMemoryError
from raftkv.machine import batch
from raftkv.machine.events import KeyspaceNotifier
from raftkv.machine.required_versions import VersionRequirement, command_requirement
from raftkv.protocol.replies import SetReply
from raftkv.scripting import Engine
from raftkv.server.commands import client_table, docs
from raftkv.versions import LATEST, V3
from tests.unit.commands.json_nodes import Node, to_argv

NEXT = LATEST + 1
CALL = to_argv("PREPEND k a")


@pytest.fixture(autouse=True)
def registered(monkeypatch):
    """Register the sample command, as a build that supports the next cluster version would."""
    monkeypatch.setattr(batch, "VERSION", NEXT)
    with mock.patch.dict(TABLE):
        runpy.run_path(str(Path(__file__).with_name("sample_command.py")))
        yield
    assert b"PREPEND" not in TABLE


def server_reply(line):
    argv = to_argv(line)
    return lookup(argv).function(None, argv)


def script(function, line, command="EVAL"):
    return [command, f"return redis.{function}(unpack(ARGV))", 0, *line.split()]


def test_it_is_applied_alone_and_in_transactions():
    node = Node()
    assert node.apply("SET k c", "PREPEND k b", version=NEXT) == ["OK", 2]
    node.apply("prepend k a", kind=batch.TXN, version=NEXT)
    assert node.apply("GET k", version=NEXT) == [b"abc"]


def test_command_describes_it():
    ((name, arity, flags, first, last, step, categories, _, specs, _),) = server_reply("COMMAND INFO prepend")
    assert (name, arity, flags, first, last, step) == (b"prepend", 3, SetReply(["write", "denyoom"]), 1, 1, 1)
    assert categories == SetReply(["@slow", "@string", "@write"])
    assert [spec[b"flags"] for spec in specs] == [SetReply(["RW", "access", "update"])]
    assert server_reply("COMMAND GETKEYS PREPEND k a") == [b"k"]
    assert len(server_reply("COMMAND DOCS prepend")[b"prepend"][b"arguments"]) == 2
    assert "| PREPEND key value |" in docs.render(all_commands())


@pytest.mark.parametrize(
    ("rules", "denied"),
    [("+@string ~k", None), ("+@all -@write ~*", "command"), ("+@all ~other", "key"), ("+@all %R~*", "key")],
)
def test_acl_rules_cover_it(rules, denied):
    refusal = Rights((extend_selector(Selector(), to_argv(rules)),)).refusal(lookup(CALL), CALL)
    assert (refusal and refusal.reason) == denied


def test_the_built_in_roles_cover_it():
    allowed = {name for name, role in ROLES.items() if Rights((role,)).refusal(lookup(CALL), CALL) is None}
    assert allowed == {"admin", "readwrite"}


def test_it_emits_a_keyspace_event():
    node, events = Node(), []
    notifier = KeyspaceNotifier(lambda: node.machine.keyspace, lambda *event: events.append(event))
    node.machine.observe(notifier, wanted=True)
    node.apply(CALL, script("call", "PREPEND other a"), version=NEXT)
    assert events == [("$", b"prepend", 0, b"k"), ("$", b"prepend", 0, b"other")]


def test_it_needs_its_cluster_version():
    assert command_requirement(CALL) == VersionRequirement(NEXT, "PREPEND")


@pytest.mark.parametrize("version", [V3, LATEST])
@pytest.mark.parametrize("name", ["PREPEND", "prepend", "Prepend"])
def test_a_script_of_an_earlier_version_does_not_know_it(version, name):
    node = Node()
    restricted = ["RAFT.AS", "+eval ~*", "user"]
    for function in ("pcall", "acl_check_cmd"):
        for prefix in ([], restricted):
            new, unknown = node.apply(
                [*prefix, *script(function, f"{name} k a")], [*prefix, *script(function, "NOSUCH k a")], version=version
            )
            assert isinstance(new, CommandError)
            assert str(new) == str(unknown)
    assert node.apply("EXISTS k", version=version) == [0]


def test_a_script_of_an_earlier_version_does_not_know_a_new_subcommand():
    with mock.patch.dict(TABLE[b"OBJECT"].subcommands):
        declare = command(
            "OBJECT NEW", arity=2, flags="", group="generic", since="", summary="", version=NEXT, routing=ANY_SHARD
        )
        declare(lambda _ctx, _argv: 1)
        node = Node()
        assert str(node(*script("pcall", "OBJECT NEW"))) == "ERR Unknown Redis command called from script"
        assert node.apply(script("pcall", "OBJECT NEW"), version=NEXT) == [1]


def test_a_script_calls_it_and_is_charged():
    node = Node()
    node("SET", "k", "x" * 800)
    with mock.patch.object(Engine, "charge", autospec=True) as charge:
        assert node.apply(script("call", "PREPEND k a"), version=NEXT) == [801]
    assert [call.args[1] for call in charge.call_args_list] == [200]
    (refused,) = node.apply(script("pcall", "PREPEND k a", "EVAL_RO"), version=NEXT)
    assert "not allowed from read-only scripts" in str(refused)


def test_it_is_refused_when_memory_is_full():
    node = Node()
    node.machine.runner.set_full(full=True)
    assert isinstance(node.apply(CALL, version=NEXT)[0], OutOfMemoryError)


def test_it_runs_in_an_eventual_database():
    member = EventualSimulation(1).members["n1"]
    assert [member.run(*argv) for argv in (CALL, CALL, to_argv("GET k"))] == [1, 2, b"aa"]


def test_the_client_sends_it_at_most_once_until_its_table_is_regenerated():
    assert kind_of(CALL) is RequestKind.OTHER
    table = {}
    exec(client_table.render(all_commands()), table)
    assert b"PREPEND" in table["DATA_WRITES"]


def test_the_fuzzer_draws_it_and_it_passes_the_checks():
    generator, checked = calls.Generator(Random(1)), CheckedKeyspace()
    assert lookup(CALL) in generator.commands(20_000)
    replies = [checked.call(0, index, generator.well_formed(lookup(CALL))) for index in range(20)]
    assert any(isinstance(reply, int) for reply in replies)
