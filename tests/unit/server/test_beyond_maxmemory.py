"""What Redis lets a full node accept, and what maxmemory does not count, still stops before the RAM is used up."""

from __future__ import annotations

import json
import secrets

import pytest

import raftkv.server.commands  # noqa: F401 -- ACL rules may name SELECT
from raftkv.access.permissions import rights_of
from raftkv.access.rules import apply_rules
from raftkv.access.scripts import wrap_script
from raftkv.access.users import DEFAULT, User
from raftkv.errors import CommandError
from raftkv.machine.users import change_group
from raftkv.versions import LATEST, V10
from tests.unit.machine.test_growth import transaction
from tests.unit.server.test_memory import Node, commands

MAXMEMORY, SPARE = 400_000, 1_000_000
LONG = "x" * 20_000
STEPS = 80
WRITES = {
    "script that deletes first": "EVAL redis.call('DEL','k#')redis.call('SET',#,ARGV[1]) 0 " + LONG,
    "rename": f"RENAME k# #{LONG}",
    "move between sets": f"SMOVE set #{LONG} #",
    "new consumer": f"XREADGROUP GROUP g0 #{LONG} STREAMS stream 0",
    "claim": f"XAUTOCLAIM stream g0 #{LONG} 0 0",
    "pending entries": "XREADGROUP GROUP g# c STREAMS stream >",
}


def numbered(template, count=STEPS):
    return [template.replace("#", str(number)) for number in range(count)]


class Pair:
    """A leader, and a follower that takes the fast path."""

    def __init__(self, version=LATEST):
        self.leader, self.follower = (
            Node(quick=quick, version=version, maxmemory=MAXMEMORY) for quick in (False, True)
        )
        self.leader.budget.peer_spare_bytes = SPARE
        self.run(*numbered("SET k# v"), *numbered("SADD set #"), *numbered("XADD stream * f v", 600))
        self.run(*numbered("XGROUP CREATE stream g# 0"))

    def run(self, *lines):
        return self.leader.lead(commands(*lines), followers=[self.follower])[0]

    def check_refused(self, line):
        before = self.leader.read("KEYS *")
        assert "the node's RAM can hold" in str(*self.run(line))[:200]
        assert self.leader.read("KEYS *") == before
        assert self.leader.machine.digest() == self.follower.machine.digest()


@pytest.mark.parametrize("name", WRITES)
def test_writes_to_a_full_node_end_within_the_spare_ram(name):
    pair, (*lines, last) = Pair(), numbered(WRITES[name])
    for line in lines:
        pair.run(line)
    assert SPARE / 2 < pair.leader.budget.used - MAXMEMORY < SPARE
    pair.check_refused(last)
    assert pair.run("EVAL return(redis.call('DEL','set')) 0", "FLUSHALL") == [1, "OK"]
    assert pair.run("SET k v", "RENAME k other") == ["OK", "OK"]


@pytest.mark.parametrize("name", ["script that deletes first", "pending entries"])
def test_one_entry_cannot_take_more(name):
    pair = Pair()
    assert pair.run(*numbered(WRITES[name]))[-1].code == "OOM"
    assert pair.leader.budget.used - MAXMEMORY < SPARE
    assert pair.leader.machine.digest() == pair.follower.machine.digest()


def test_a_consumer_can_still_finish_its_pending_entries():
    pair = Pair()
    for line in numbered(WRITES["pending entries"]):
        pair.run(line)
    ((_, entries),) = pair.run("XREADGROUP GROUP g0 c STREAMS stream 0")[0]
    assert pair.run([b"XACK", b"stream", b"g0", *(entry[0] for entry in entries)]) == [600]


def test_removals_stop_copying_what_branches_share():
    pair = Pair()
    pair.run("SADD set " + " ".join(numbered("member#", 3000)), *numbered("BRANCH.CREATE b#", 15))
    for database in range(1, 16):
        pair.leader.lead(commands("SPOP set", database=database), followers=[pair.follower])
    assert pair.leader.budget.used - MAXMEMORY < SPARE
    pair.check_refused("SPOP set")
    assert pair.leader.lead(transaction("DEL k0", "SREM set 0"), followers=[pair.follower])[0].code == "EXECABORT"
    assert pair.run("DEL k0", *numbered("BRANCH.DROP b#", 15), "SREM set 0") == [1] * 17


SCHEMA = json.dumps({"properties": dict.fromkeys("abcdefghij", True)}).replace(" ", "")
DEFINITIONS = {
    "schemas": f"SCHEMA.SET s# s#:* {SCHEMA}",
    "indexes": "FT.CREATE i# PREFIX 1 none SCHEMA " + " ".join(numbered("f# TAG", 20)),
    "JSON indexes": "JSON.INDEX ADD c# $" + ".a" * 200,
    "fields": "FT.ALTER index SCHEMA ADD " + " ".join(f"{letter}# TAG" for letter in "abcdefghijklmno"),
    "synonyms": "FT.SYNUPDATE index g " + " ".join(f"w#x{number}" for number in range(80)),
    "branches": "BRANCH.CREATE b#",
}
INDEX = "FT.CREATE index PREFIX 1 none SCHEMA " + " ".join(numbered("t# TEXT", 20))


@pytest.mark.parametrize("name", DEFINITIONS)
def test_definitions_have_a_share_of_the_spare_ram(name):
    pair, (*lines, last) = Pair(), numbered(DEFINITIONS[name], 14)
    assert not isinstance(pair.run(INDEX, *lines)[3], CommandError)
    pair.check_refused(last)


@pytest.mark.parametrize("template", [*WRITES.values(), DEFINITIONS["schemas"]], ids=[*WRITES, "schemas"])
def test_version_10_refuses_none_of_this(template):
    pair = Pair(V10)
    assert not any(isinstance(*pair.run(line), CommandError) for line in numbered(template, 60))


def test_users_have_a_share_but_can_always_be_disabled():
    node = Pair().leader

    def change(name, *, enabled=True):
        table = node.machine.users.table
        return node.lead(change_group(table, "", {**table.users, name: User(enabled, passwords=(bytes(20_000),))}))[0]

    assert change("first") == node.machine.index
    assert change("second").code == "OOM"
    node.budget.peer_spare_bytes = SPARE // 10
    assert change("first", enabled=False) == node.machine.index
    assert [*node.machine.users.table.users] == ["first"]


def set_user(node, name, rules):
    table = node.machine.users.table
    user = apply_rules(
        {"default": DEFAULT, **table.users}.get(name, User()), rules.encode().split(), secrets.token_bytes
    )
    return node.lead(change_group(table, "", {**table.users, name: user}))[0] == node.machine.index


def token(number):
    return f"{number:064}"


def test_small_edits_of_users_add_up_to_a_limit():
    node = Pair().leader
    assert set_user(node, "app", f"on >{token(0)} +@all")
    accepted = [set_user(node, "app", f"~a{number} ~b{number}") for number in range(200)]
    assert SPARE // 4 < 4000 * accepted.index(False) < SPARE // 2
    assert not set_user(node, "other", "on")


def test_passwords_can_be_rotated_and_users_removed_however_little_ram_is_left():
    node = Pair().leader
    assert set_user(node, "app", f"on >{token(0)} +@all " + " ".join(numbered("~#", 100)))
    node.budget.peer_spare_bytes = SPARE // 100
    for rules in f">{token(1)}", f"<{token(0)}", ">secret", f">{token(2)} <{token(1)}", "-@all", "off":
        assert set_user(node, "app", rules), rules
    assert not set_user(node, "app", f">{token(3)}")
    assert set_user(node, "default", "off")
    assert node.lead(change_group(node.machine.users.table, "", {}))[0] == node.machine.index


FAR_ABOVE = numbered(WRITES["script that deletes first"])
RESTRICTED = {
    "denyoom": (FAR_ABOVE, "redis.pcall('SADD', 'set', 'new')"),
    "adds_data": (FAR_ABOVE, "redis.pcall('RENAME', 'set', 'stream')"),
    "pending entries": (FAR_ABOVE, "redis.pcall('XREADGROUP', 'GROUP', 'g0', 'c', 'STREAMS', 'stream', '>')"),
    "long status": ([], "return {ok = ('x'):rep(500000)}"),
    "definitions": ([], "for n = 1, 60 do redis.pcall('JSON.INDEX', 'ADD', n, '$' .. ('.a'):rep(200)) end"),
    "copies": (
        [f"SADD set {LONG * 5}", *numbered("BRANCH.CREATE b#", 15)],
        "for n = 1, 15 do redis.call('SELECT', n) redis.pcall('SREM', 'set', 1) end",
    ),
}


@pytest.mark.parametrize("name", RESTRICTED)
def test_a_restricted_user_meets_the_same_limits_after_its_permissions(name):
    pair, (setup, code) = Pair(), RESTRICTED[name]
    for line in setup:
        pair.run(line)

    def as_user(rules):
        rights = rights_of(apply_rules(User(), rules.split(), secrets.token_bytes).selectors)
        return wrap_script([b"EVAL", b"redis.call('SREM', 'set', 0) " + code.encode(), b"1", b"set"], rights, b"app")

    pair.check_refused(as_user(b"+@all -flushall ~*" if name == "definitions" else b"+@all ~set ~stream"))
    assert pair.leader.read("SISMEMBER set 0") == 1
    assert "can't run this command" in str(*pair.run(as_user(b"+eval ~set")))
