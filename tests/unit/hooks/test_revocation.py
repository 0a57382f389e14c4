"""No hook uses a right that its user has lost, and none is skipped instead."""

from __future__ import annotations

import pytest

from raftkv.access.permissions import rights_of
from raftkv.access.scripts import with_creator
from raftkv.access.users import User
from raftkv.hooks import revocation
from raftkv.machine.users import change_group
from raftkv.versions import LATEST, V10
from tests.unit.commands.json_nodes import to_argv
from tests.unit.hooks.hook_node import FUNCTIONS, ROUTES, Node, library
from tests.unit.hooks.test_commands import rights
from tests.unit.machine.test_shard_transactions import Participant
from tests.unit.machine.test_shard_trials import commit, define, prepare

RULES = "~a* ~log +@all"
HOOKS = ["BEFORE upper", "CHECK short", "AFTER log"]


def users(node, **rules):
    table = {name: User(enabled=True, selectors=rights(text).selectors) for name, text in rules.items()}
    return change_group(node.machine.users.table, "test", table)


def added_by(user, hook, rules=RULES):
    return [b"RAFT.AS", rights(rules).rules, b"user:" + user.encode(), *to_argv(f"HOOK.ADD h a {hook}")]


def hooked(hook, version=LATEST, rules=RULES):
    node = Node()
    node.machine = type(node.machine)()
    node.write(library(**FUNCTIONS, catch="redis.pcall('GET', keys[1])"), version=version)
    node.apply_group(users(node, ada=rules), version=version)
    assert node.write(added_by("ada", hook, rules), version=version) == "OK"
    return node


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("hook", HOOKS)
def test_the_hook_of_a_deleted_user_refuses_writes_until_it_is_taken_over(hook, route):
    node = hooked(hook)
    node.apply_group(users(node, bob=RULES))
    node.restart()
    node.send(route, "SET a v")
    assert node.read("DBSIZE") == 0
    assert "its user 'ada' was deleted. Restore" in node.write("SET a v").message
    assert node.apply(added_by("bob", f"{hook} REPLACE"), "SET a v") == ["OK", "OK"]
    assert node.read("HOOK.LIST")[0][b"user"] == b"bob"


@pytest.mark.parametrize("original", [RULES, "~* &* +@all"])
@pytest.mark.parametrize(
    ("hook", "rules", "line", "cause"),
    [
        ("AFTER log", "~a* +@all", "SET a v", "key 'log'"),
        ("AFTER log", "~log +@all", "SET a v", "key 'a*'"),
        ("AFTER log", f"{RULES} -@admin", "SET a v", "command 'hook.add'"),
        ("AFTER catch", f"{RULES} -get", "SET a v", "command 'get'"),
        ("BEFORE catch", f"{RULES} -get", "SET a v", "command 'get'"),
        ("BEFORE catch", "~a* +@all", "MSETEX 2 a v log v", "key 'log'"),
        ("BEFORE upper", f"{RULES} -set", "SET a v", "may not run the command"),
        ("CHECK short", f"{RULES} -strlen", "SET a v", "command 'strlen'"),
    ],
)
def test_a_hook_refuses_only_while_it_needs_a_revoked_right(hook, rules, line, cause, original):
    node = hooked(hook, rules=original)
    node.apply_group(users(node, ada=rules))
    assert cause in str(node.write(line))
    assert node.read("DBSIZE") == 0
    node.apply_group(users(node, ada=f"{RULES} -flushall"))
    assert node.write(line) in ("OK", 1)


def test_a_hook_of_version_10_loses_its_rights_only_after_the_upgrade():
    node = hooked("AFTER log", V10)
    node.apply_group(users(node), version=V10)
    assert node.write("SET a v", version=V10) == "OK"
    assert b"user" not in node.read("HOOK.LIST")[0]
    for rules, reply in [("~* +@all", "deleted"), (f"{RULES} ~b", "OK"), (f"{RULES} -rpush", "rpush"), (RULES, "OK")]:
        node.apply_group(users(node, ada=rules))
        assert reply in str(node.write("SET a v"))
    assert node.write(added_by("ada", "AFTER log")) == "OK"
    assert node.read("HOOK.LIST")[0][b"user"] == b"ada"


@pytest.mark.parametrize("restarts", [False, True])
def test_a_prepared_transaction_neither_delays_a_revocation_nor_skips_its_hook(restarts):
    shard = Participant(restarts)
    shard.version = LATEST
    shard.apply(users(shard, ada=RULES))
    define(shard, library(**FUNCTIONS))
    define(shard, added_by("ada", "BEFORE upper"))
    prepare(shard, "SET a v")
    shard.apply(users(shard))
    assert commit(shard) == b"+OK\r\n"
    value, refusal = shard.run("GET a", "SET a w")
    assert (value, refusal.code) == (b"V", "REJECTED")


@pytest.mark.parametrize("version", [V10, LATEST])
@pytest.mark.parametrize("wrapper", ["RAFT.AS", "raft.as"])
def test_a_hook_that_a_client_has_wrapped_names_that_clients_user(wrapper, version):
    argv = with_creator(to_argv(f"{wrapper} +@all user:bob HOOK.ADD h a AFTER log"), "ada", version)
    assert argv == to_argv("RAFT.AS +@all user:ada HOOK.ADD h a AFTER log")


def test_a_hook_without_a_user_searches_the_users_only_after_they_have_changed(monkeypatch):
    node, seen = hooked("AFTER log", V10), []
    monkeypatch.setattr(revocation, "rights_of", lambda selectors: seen.append(selectors) or rights_of(selectors))
    assert node.write("SET a v") == "OK"
    seen.clear()
    assert (node.write("SET a v"), seen) == ("OK", [])
    node.apply_group(users(node))
    assert "deleted or changed" in node.write("SET a v").message
