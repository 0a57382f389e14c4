"""Finding the cold values that commands and log entries will read."""

from __future__ import annotations

from random import Random

import pytest

from chaos.tier import MemoryEngine
from raftkv import fast
from raftkv.fast import plain_find_cold
from raftkv.machine.batch import FORWARDED, PLAIN, TXN, WAITING, Group, SessionRequest, encode_group, header
from raftkv.machine.cold_keys import ColdKeys, key_ranges
from raftkv.machine.components import control_group
from raftkv.machine.idempotency import idempotent_group
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_commands
from raftkv.store.cold import ColdStore
from raftkv.store.cold_memory import loaded_bytes
from raftkv.store.slots import SLOTS

KEYS = [b"a", b"b", b"{tag}c"]


def resp(text):
    return encode_commands([line.encode().split() for line in text.split("|")])


@pytest.fixture(scope="module")
def machine():
    """The keys are cold in databases 0 and 1, with ten bytes each."""
    machine, store = StateMachine(), ColdStore(MemoryEngine())
    for database in machine.keyspace.databases[:2]:
        for key in (*KEYS, b"hot"):
            database.set(key, bytes(10))
        database.spill(store, KEYS)
    return machine


def names(machine, keys):
    databases = machine.keyspace.databases
    known = {databases[number].stored(key): f"{number}{key.decode()}" for number in (0, 1) for key in KEYS}
    return " ".join(known[stub] for stub in keys.stubs())


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        ("GET hot|GET none|gEt a", "0a"),
        ("MGET b hot {tag}c b", "0b 0{tag}c"),
        ("HSET hot a b", ""),
        ("EXISTS a|TYPE a|TTL a|DEL a|EXPIRE a 1|SET a b|MSET a 1 b 2", ""),
        ("SET a 1 GET", "0a"),
        ("BLPOP a hot b", "0a"),
        ("ZUNIONSTORE hot 1 a WEIGHTS b", "0a"),
        ("EVAL b 1 a b", "0a"),
        ("RAFT.AS rules caller EVAL script 1 a b", "0a"),
        ("XINFO STREAM a", "0a"),
        ("GET a|SELECT 1|GET b|SELECT 99|SELECT|GET a", "0a 1b 1a"),
        ("EVAL a many b|NONSENSE a|XINFO a|GET|GET b", "0b"),
    ],
)
def test_commands_need_the_values_of_their_declared_keys(machine, commands, expected):
    keys = ColdKeys(machine)
    assert keys.add_commands(0, resp(commands)) == (len(resp(commands)), commands.count("|") + 1)
    assert names(machine, keys) == expected


def test_the_search_ends_with_the_command_that_fills_the_room(machine):
    keys = ColdKeys(machine)
    assert keys.add_commands(0, resp("GET a|GET hot|GET b|GET {tag}c"), 11) == (len(resp("GET a|GET hot|GET b")), 3)


def test_rows_that_do_not_fit_are_left_out(machine):
    keys, rows = ColdKeys(machine), [*map(resp, ["GET b", "GET hot", "MGET a b b", "XINFO STREAM a", "GET {tag}c"])]
    assert keys.add_rows(0, rows, 1, 25) == ([3, 4], [1, 2])
    assert names(machine, keys) == "0a 0{tag}c"


class Mover:
    def needed_keys(self, args):
        return [(1, key) for key in args]


APPEND = Group(PLAIN, 1, 1, resp("APPEND a x"))


@pytest.mark.parametrize(
    "group",
    [
        APPEND,
        APPEND._replace(kind=TXN),
        APPEND._replace(run=SessionRequest(bytes(16), 1, 0)),
        Group(FORWARDED, 0, 0, encode_group(APPEND), numbers=(1, 1, 0)),
        Group(WAITING, 1, 2, resp("ASK origin 1 1 0|BLPOP a 0")),
        idempotent_group(b"u", b"n", b"f", [[b"INCR", b"a"]], database=1, proto=2, window_ms=1, capacity=1),
        control_group(b"mover", b"a", b"hot"),
    ],
)
def test_every_kind_of_group_declares_its_keys(machine, monkeypatch, group):
    monkeypatch.setitem(machine.components, b"mover", Mover())
    keys = ColdKeys(machine)
    keys.add_entry(header(1) + encode_group(group))
    assert names(machine, keys) == "1a"


def test_a_script_that_declares_more_than_fits_into_memory_gets_only_its_first_keys(machine):
    keys, size = ColdKeys(machine), loaded_bytes(machine.keyspace[0].stored(b"a"))
    keys.add_entry(header(1) + encode_group(Group(PLAIN, 0, 1, resp("EVAL script 3 a b {tag}c"))), size)
    assert names(machine, keys) == "0a"


def test_both_implementations_agree_on_random_and_damaged_input(machine, monkeypatch):
    monkeypatch.setattr(plain_find_cold, "ColdValue", fast.ColdValue)
    slots, rng = [*map(machine.keyspace.databases[0].bucket, range(SLOTS))], Random(1)
    commands, words = [*key_ranges(), b"get", b"DEL", b"", b"x" * 40], [*KEYS, b"hot", b"1", b"", b"{}"]
    for _ in range(3000):
        pipeline = [[rng.choice(commands), *rng.choices(words, k=rng.randrange(6))] for _ in range(4)]
        data = bytearray(encode_commands(pipeline))
        if rng.random() < 0.3:
            data[rng.randrange(len(data))] = rng.choice(b"*$09\r")
            del data[rng.randrange(len(data), 0, -1) :]
        room, found, expected = rng.randrange(60), {}, {}
        result = fast.find_cold(bytes(data), 0, slots, key_ranges(), found, room)
        assert result == plain_find_cold.find_cold(bytes(data), 0, slots, key_ranges(), expected, room), data
        assert found == expected
