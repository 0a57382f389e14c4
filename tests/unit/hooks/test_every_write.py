"""No command stores a value that its checks have not seen. The test walks the command table, so it covers new commands.

Each generated call first runs on a node without hooks, which shows what it stores. Then, for each of those keys, a
second node gets a check on that key alone, which refuses and reports the value that it saw.
"""

from __future__ import annotations

import re
from hashlib import sha1
from itertools import chain
from random import Random

import pytest

from chaos.fuzz import fixtures
from chaos.fuzz.arguments import START_MS
from chaos.fuzz.calls import Generator, data_commands
from raftkv.hooks.checks import why_unchecked
from raftkv.hooks.hook import CHECK, LUA, Hook
from raftkv.hooks.table import HookTable
from raftkv.protocol.encoder import encode
from raftkv.store.keyspace import DATABASES
from raftkv.store.value_types.registry import value_type_of
from tests.repetition import in_soak
from tests.unit.commands.json_nodes import to_argv
from tests.unit.hooks.hook_node import CALL, ROUTES, Node

STORE_NOTHING = """
    DEL DELETE MDEL UNLINK GETDEL DELEX DELIFEQ FLUSHDB FLUSHALL CLEAR FT.CREATE FT.DROPINDEX JSON.INDEX SCRIPT
    HISTORY.KEEP HISTORY.DROP BRANCH.DROP HOOK.DEL SCHEMA.DEL CINCR CDECR CINCRBY
    FT.ALTER FT.DEL FT.DROP FT.ALIASADD FT.ALIASUPDATE FT.ALIASDEL FT.SYNUPDATE
""".split()  # noqa: SIM905 -- a list would take a line for each name
"""Commands that only delete keys, write none, or work only in eventual databases."""
TESTED_ELSEWHERE = [
    "EVAL",
    "EVALSHA",
    "FCALL",
    "RAFT.AS",
    "SWAPDB",
    "BRANCH.CREATE",
    "FUNCTION",
    "HOOK.ADD",
    "SCHEMA.SET",
]
"""Scripts are one of the routes. The next two are refused in a database with hooks, and the rest would change those."""
RARE_CALLS = {
    "BRANCH.MERGE": ["BRANCH.MERGE b"],
    "HISTORY.REVERT": ["HISTORY.REVERT INDEX 3 KEY string", "HISTORY.REVERT INDEX 3 PREFIX l"],
    "GEORADIUS": ["GEORADIUS geo 0 0 1 km STORE near"],
    "JSON.DEL": ["JSON.DEL json $.n"],
    "JSON.FORGET": ["JSON.FORGET json $.n"],
    "SINTERSTORE": ["SINTERSTORE both set set"],
    "GEORADIUSBYMEMBER": ["GEORADIUSBYMEMBER geo a 1 km STORE near"],
    "GEOSEARCHSTORE": ["GEOSEARCHSTORE near geo FROMMEMBER a BYRADIUS 1 km"],
    "SDIFFSTORE": ["SDIFFSTORE rest set missing"],
    "COPY": ["COPY hash other DB 3"],
    "MOVE": ["MOVE zset 3"],
    "RENAME": ["RENAME {t}series {t}renamed"],
    "SORT": ["SORT list BY nosort GET *ash->c GET strin* STORE sorted", "SORT letters ALPHA GET *tring STORE sorted"],
    "TS.ADD": ["TS.ADD {t}series 100 1"],
    "TS.MADD": ["TS.MADD {t}series 100 1"],
    "TS.INCRBY": ["TS.INCRBY {t}series 1 TIMESTAMP 100"],
    "TS.DEL": ["TS.DEL {t}series 5 5"],
    "TS.DELETERULE": ["TS.DELETERULE {t}series {t}rollup"],
    "TS.CREATERULE": ["TS.CREATERULE fresh unused AGGREGATION sum 10"],
    "XACK": ["XACK stream g 1-1"],
    "XACKDEL": ["XACKDEL stream g IDS 1 1-1"],
    "XCLAIM": ["XCLAIM stream g other 0 1-1"],
    "XNACK": ["XNACK stream g FAIL IDS 1 1-1"],
    "HPERSIST": ["HPERSIST {t}hash FIELDS 3 a b c"],
    "PERSIST": ["PERSIST volatile"],
    "PFDEBUG": ["PFDEBUG TODENSE sketch"],
}
"""Calls that store what generated ones seldom do."""
SETUP = [
    *chain(*fixtures.SMALL, fixtures.TIME_SERIES, fixtures.PROBABILISTIC),
    *map(to_argv, ["TS.CREATE fresh", "TS.CREATE unused", "SET volatile v EX 100", "RPUSH letters s"]),
    [b"SCRIPT", b"LOAD", CALL],
]
WRITES = [
    command
    for command in data_commands()
    if command.write and not command.subcommands and (command.parent or command.name) not in TESTED_ELSEWHERE
    if "internal" not in command.flags  # no client can send it
]
ATTEMPTS_MAX = 1000


class RecordingNode(Node):
    def __init__(self):
        super().__init__()
        self.changed, self.written = {}, {}
        everything = {number: [b""] for number in range(DATABASES)}
        self.machine.keyspace.filter_keys(self, everything, self.record)

    def record(self, *key_ref):
        if not self.machine.keyspace.removes_fields:  # an entry removes expired fields whatever its command
            self.machine.keyspace.after_commit(self.record_committed, key_ref)

    def record_committed(self, key_ref):
        self.changed[key_ref] = self.written[key_ref] = None

    def fill(self, command):
        self.now_ms = max(self.now_ms, START_MS)
        for number, key in [*self.written]:
            self.machine.keyspace.databases[number].delete(key)
        self.written.clear()
        self.apply(*SETUP)
        if command.name == "HISTORY.REVERT":
            self.apply(*fixtures.HISTORY[0])
            self.apply("APPEND string !", "LPOP list")
        if command.name == "BRANCH.MERGE":
            self.write("BRANCH.CREATE b DB 15")
            self.apply("APPEND string !", "LPOP list", database=15)

    def check(self, function, key_refs):
        """Replace the hooks by one for each key."""
        hooks = {}
        for number, key in key_refs:
            pattern = re.sub(rb"([*?\[\\])", rb"\\\1", key[:100]) + b"*" * (len(key) > 100)
            hooks[number, LUA, key] = Hook(LUA, key, pattern, CHECK, function, b"lib")
        HookTable.attach(self.machine.keyspace).set_hooks(hooks)

    def at(self, index, route, argv):
        """Apply a call as entry ``index``, so that all attempts draw the same random numbers."""
        self.changed.clear()
        self.machine.index = index - 1
        return ROUTES[route](self, argv, after_ms=0)

    def value(self, number, key):
        return self.machine.keyspace.databases[number].peek(key)

    def contents(self, key_refs):
        values = [self.value(*key_ref) for key_ref in key_refs]
        return [None if value is None else value_type_of(value).pack(value) for value in values]

    def shown(self, number, key):
        """Return what the function ``show`` says about a key."""
        dump, deadline = (self.read([name, key], database=number) for name in ("DUMP", "PEXPIRETIME"))
        return f"saw {sha1(dump).hexdigest()}{deadline:.14g}"


def compare(plain, hooked, argv, routes):
    """Run a call on both nodes, and return whether it stored anything."""
    index = plain.index + 1
    wanted = plain.at(index, "general path", argv)
    changed = [*plain.changed]
    stored = [key_ref for key_ref in changed if plain.value(*key_ref) is not None]
    before = hooked.contents(changed)
    for key_ref in stored:
        hooked.check(b"show", [key_ref])
        reason = why_unchecked(plain.value(*key_ref)) or plain.shown(*key_ref)
        assert str(hooked.at(index, "general path", argv)).endswith(reason), (argv, key_ref)
        assert not hooked.changed, argv
        for route in routes:
            hooked.at(index, route, argv)
            assert not hooked.changed, (argv, route)
    assert hooked.contents(changed) == before, f"{argv} was refused, but has changed a value"
    hooked.check(b"accept", [key_ref for key_ref in stored if why_unchecked(plain.value(*key_ref)) is None])
    assert encode(hooked.at(index, "general path", argv), 3) == encode(wanted, 3), argv
    assert ([*hooked.changed], hooked.contents(changed)) == (changed, plain.contents(changed)), argv
    hooked.check(b"accept", [])
    return bool(stored)


def try_command(command, nodes, generator, rounds):
    """Compare calls of a command, and return whether any has stored something. The first that does takes every route."""
    stored = 0
    for node in nodes:
        node.fill(command)
    for argv in map(to_argv, RARE_CALLS.get(command.full_name, ())):
        assert compare(*nodes, argv, ROUTES), argv
        stored += 1
    for attempt in range(1, ATTEMPTS_MAX):
        stored += compare(*nodes, generator.call(command), () if stored else ROUTES)
        if attempt >= rounds and (stored or (command.parent or command.name) in STORE_NOTHING):
            break
        for node in nodes if attempt % 20 == 0 else ():  # the calls may have deleted what they need
            node.fill(command)
    return bool(stored)


@pytest.mark.extended
@pytest.mark.parametrize("rounds", [3, in_soak(200)])
def test_every_write_command_is_checked(rounds):
    """A command that is reported as storing nothing needs an entry in RARE_CALLS, or else in STORE_NOTHING."""
    generator, storing = Generator(Random(0)), set()
    generator.boundary_share, generator.now_ms = 0.03, START_MS
    shared = RecordingNode(), RecordingNode()
    for command in WRITES:
        generator.rng.seed(command.full_name)  # so that a new command does not change the calls of the others
        nodes = (RecordingNode(), RecordingNode()) if command.group in {"history", "branches", "search"} else shared
        if try_command(command, nodes, generator, rounds):
            storing.add(command.full_name)
    assert storing == {item.full_name for item in WRITES if (item.parent or item.name) not in STORE_NOTHING}
