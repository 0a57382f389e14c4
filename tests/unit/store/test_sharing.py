"""Copy-on-write databases behave like deep copies, and share whatever has not been written."""

from __future__ import annotations

from random import Random

import pytest

from chaos.fuzz import fixtures
from chaos.fuzz.arguments import START_MS
from chaos.fuzz.calls import Generator
from chaos.tier import MemoryEngine
from raftkv import fast
from raftkv.commands.registry import Context
from raftkv.fast import HashValue, KeyTable, plain_expiry_index
from raftkv.machine.batch import PLAIN, TXN, Group, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.machine.memory import ceiling_group, evict_group
from raftkv.protocol.encoder import encode_commands
from raftkv.store.cold import ColdStore, is_cold
from raftkv.store.slots import SLOTS, key_slot
from raftkv.store.timeseries.labels import Matcher
from raftkv.store.usage import KeyspaceUsage
from raftkv.store.value_types.registry import BY_NUMBER, value_type_of
from raftkv.versions import LATEST
from tests.repetition import scaled, soak_after
from tests.unit.fast.fast_twins import FAST_PATH_COMMANDS

FILL = [*(argv for commands in fixtures.SMALL for argv in commands), *fixtures.TIME_SERIES]
NUMBERS = range(3)
LABELLED = [Matcher(b"a", frozenset({b"x"}), is_negated=False)]


def parsed(lines):
    return [line.encode().split() if isinstance(line, str) else line for line in lines]


def packed(value):
    if is_cold(value):
        (value,) = value.store.load((value,))
    return value_type_of(value).number, value_type_of(value).pack(value)


def contents(tables, buckets):
    """Return the keys of a database or view in order, with their packed values and deadlines."""
    return [(key, packed(value), tables.expiries.get(key)) for bucket in buckets for key, value in bucket.items()]


def state_of(database):
    labelled = [] if database.labels is None else database.labels.find(LABELLED)
    return (
        contents(database, map(database.bucket, database.used_slots())),
        (database.size, database.expires_count, database.field_expires_count, database.next_expiry_ms),
        dict(database.expiries),
        database.soonest_keys(1000),
        sorted(database.expiring_hashes),
        [key for key in labelled if database.type_at(key) and database.type_at(key).name == "TSDB-TYPE"],
    )


def deep_copy(source, target):
    for slot in source.used_slots():
        items = {key: packed(value) for key, value in source.bucket(slot).items()}
        for key, (number, raw) in items.items():
            target.set(key, BY_NUMBER[number].unpack(raw))
    for key, at_ms in source.expiries.items():
        target._set_deadline(key, at_ms)


class Node:
    def __init__(self, *lines):
        self.machine, self.now_ms = StateMachine(), START_MS
        self.databases = self.machine.keyspace.databases
        self.store = ColdStore(MemoryEngine())
        self.run(0, *lines)

    def apply(self, *groups):
        return self.machine.apply(
            self.machine.index + 1, header(self.now_ms, LATEST) + b"".join(map(encode_group, groups))
        )

    def run(self, number, *lines, kind=PLAIN):
        """Run commands on the general path, or as a transaction."""
        return self.apply(Group(kind, number, len(lines), encode_commands(parsed(lines))))[0]

    def run_fast(self, number, *lines):
        self.apply()
        context = Context(self.machine.keyspace, number, self.machine.index)
        return self.machine.runner.run_encoded(context, encode_commands(parsed(lines)), len(lines), 3, 1 << 28).replies

    def run_script(self, number, *lines):
        return self.run(
            number, *([b"EVAL", b"return redis.pcall(unpack(ARGV))", b"0", *argv] for argv in parsed(lines))
        )

    def run_transaction(self, number, *lines):
        return self.run(number, *lines, kind=TXN)

    def read(self, number, *lines):
        return self.machine.read(number, parsed(lines), self.now_ms, Random(1))

    def load_back(self):
        for database in self.databases[:3]:
            held = [member._buckets for member in database.family or [database]]
            held += [member._base for member in database.family]
            held += [member._view.buckets for member in database.family if member._view]
            for slot in {slot for buckets in held for slot, bucket in enumerate(buckets) if bucket}:
                for key, stub in database.family_stubs(slot):
                    database.install_in_family(key, stub, *stub.store.load((stub,)))


def branched(*lines):
    node = Node(*lines)
    node.databases[1].share(node.databases[0])
    return node, node.databases[0], node.databases[1]


# ------------------------------------------------------------------ against deep copies
class Pair:
    """Gives the same commands to a node that shares and spills, and to one that makes deep copies."""

    def __init__(self, rng):
        self.rng = rng
        self.nodes = self.sharing, self.copying = Node(*FILL), Node(*FILL)
        self.usage = KeyspaceUsage(rng) if rng.random() < 0.5 else None
        self.views = {}
        """For each database object that was frozen: its view, and what the view must show."""
        if rng.random() < 0.3:  # the growth of the data is replicated state
            for node in self.nodes:
                node.apply(ceiling_group(0, 1 << 40))

    def copy(self):
        target, source = self.rng.sample(NUMBERS, 2)
        for node in self.nodes:
            node.databases[target].clear()
            node.databases[target].collections = None
        self.sharing.databases[target].share(self.sharing.databases[source])
        deep_copy(self.copying.databases[source], self.copying.databases[target])

    def freeze(self):
        database = self.sharing.databases[self.rng.choice(NUMBERS)]
        view = database.freeze()
        self.views[database] = view, contents(view, filter(None, view.buckets))

    def forget_unshared(self):
        self.sharing.databases[self.rng.choice(NUMBERS)].forget_unshared()

    def run(self, commands):
        route = self.rng.choice((Node.run, Node.run_fast, Node.run_fast, Node.run_script, Node.run_transaction))
        number = self.rng.choice(NUMBERS)
        replies = [repr(route(node, number, *commands)) for node in self.nodes]
        assert replies[0] == replies[1], commands

    def generate(self):
        generator = Generator(self.rng, extended=False)
        generator.boundary_share = 0
        calls = [generator.call(command) for command in generator.commands(30)]
        self.run([argv for argv in calls if self.rng.random() < 0.1 or not argv[0].upper().startswith(b"FLUSH")])

    def common_commands(self):
        self.run(FAST_PATH_COMMANDS.generate(self.rng, 20))

    def refill(self):
        self.run(FILL)

    def wait(self):
        elapsed_ms = self.rng.choice((1, 60, 600, 2000))
        for node in self.nodes:
            node.now_ms += elapsed_ms
            node.apply()

    def some_keys(self):
        number = self.rng.choice(NUMBERS)
        return number, [key for key in self.sharing.databases[number].stored_keys() if self.rng.random() < 0.3]

    def evict(self):
        number, keys = self.some_keys()
        for node in self.nodes:
            node.apply(evict_group(number, keys, 0, expiring=False))

    def spill(self):
        number, keys = self.some_keys()
        self.sharing.databases[number].spill(self.sharing.store, keys)

    def load_back(self):
        self.sharing.load_back()

    def check(self):
        if self.usage is not None:
            self.usage.refresh(self.sharing.databases, self.sharing.now_ms, spills=True)
        assert self.sharing.machine.memory.headroom == self.copying.machine.memory.headroom
        for number in NUMBERS:
            assert state_of(self.sharing.databases[number]) == state_of(self.copying.databases[number])
        for database, (view, expected) in self.views.items():
            if database._view is view:  # not cleared since
                assert contents(view, filter(None, view.buckets)) == expected


STEPS = {
    Pair.copy: 6,
    Pair.freeze: 3,
    Pair.generate: 14,
    Pair.common_commands: 8,
    Pair.refill: 2,
    Pair.wait: 3,
    Pair.evict: 1,
    Pair.forget_unshared: 3,
    Pair.spill: 3,
    Pair.load_back: 1,
}


@pytest.mark.extended
@pytest.mark.parametrize("seed", soak_after(3, range(scaled(100))))
def test_sharing_databases_behave_like_deep_copies(seed):
    rng = Random(seed)
    pair = Pair(rng)
    for step in [Pair.copy, Pair.copy, *rng.choices([*STEPS], [*STEPS.values()], k=40)]:
        step(pair)
        pair.check()
    assert pair.sharing.machine.digest() == pair.copying.machine.digest()


EDITS = [
    "SETRANGE string 0 x",
    "SETBIT bits 0 1",
    "PFADD sketch z",
    "EXPIRE string 5",
    "PERSIST lasting",
    "SET lasting v",
    "RPUSH list x",
    "SPOP set",
    "HSET hash a 2",
    "HEXPIRE hash 5 FIELDS 1 a",
    "HGETEX hash EX 5 FIELDS 1 a",
    "HPERSIST {t}hash FIELDS 1 a",
    "ZINCRBY zset 1 a",
    "VREM vset a",
    "XADD stream * f v",
    "XREADGROUP GROUP g c STREAMS stream >",
    "XACK stream g 1-1",
    "JSON.NUMINCRBY long $.n 1",
    "TS.ADD {t}series 13 1",
    "TS.ADD {t}series 99 1",
    "TS.ALTER {t}series LABELS a y",
    "RENAME list moved",
    "MOVE list 2",
    "FLUSHDB",
]


@pytest.mark.parametrize("route", [Node.run, Node.run_fast, Node.run_script])
def test_no_edit_reaches_the_other_side_or_a_view(route):
    node = Node(*FILL, "SET lasting v EX 99", f'JSON.SET long $ {{"n":1,"s":"{"x" * 1100}"}}')
    original, copy, side = node.databases[0], node.databases[1], node.databases[3]
    expected = state_of(original)
    for edit in EDITS:
        copy.clear()
        copy.share(original)
        side.clear()
        side.share(copy)
        view = copy.freeze()
        route(node, 1, edit)
        assert state_of(copy) != expected, edit
        assert state_of(original) == state_of(side) == expected, edit
        assert edit == "FLUSHDB" or contents(view, filter(None, view.buckets)) == expected[0], edit


def test_fields_expire_on_each_side_separately():
    node, original, copy = branched("HSET h a 1 b 2", "HPEXPIRE h 5 FIELDS 1 a")
    view = copy.freeze()
    node.now_ms += 10
    node.apply()
    assert original.stored(b"h") == copy.stored(b"h") == HashValue({b"b": b"2"})
    assert view.stored(b"h").fields == HashValue({b"a": b"1", b"b": b"2"})


def test_the_counted_growth_does_not_depend_on_sharing():
    headrooms = []
    for node in (Node(*FILL), branched(*FILL)[0]):
        node.apply(ceiling_group(0, 1 << 40))
        node.run(0, "XREADGROUP GROUP g c STREAMS stream >", "COPY list hash", "SUNIONSTORE set set")
        headrooms.append(node.machine.memory.headroom)
    assert headrooms[0] == headrooms[1]


@pytest.mark.parametrize("make", [fast.ExpiryIndex, plain_expiry_index.ExpiryIndex], ids=["fast", "plain"])
def test_copies_of_an_expiry_index_are_independent(make):
    rng, copies = Random(1), [(make(), set())]
    for _ in range(150):
        index, model = rng.choice(copies)
        action = rng.random()
        if action < 0.2:
            copies = [*copies[-3:], (index.copy(), model.copy())]
        elif action < 0.6:
            for item in [(rng.randrange(999), b"%d" % rng.randrange(999)) for _ in range(200)]:
                index.add(*item)
                model.add(item)
        elif action < 0.9:
            for item in rng.sample(sorted(model), len(model) // 2):
                index.discard(*item)
                model.remove(item)
        else:
            index.truncate(len(model) // 2)
            model.intersection_update(sorted(model)[: len(model) // 2])
        for index, model in copies:
            assert (len(index), index.due(1 << 62, 1 << 30)) == (len(model), [key for _, key in sorted(model)])


# ------------------------------------------------------------------ what stays shared
@pytest.mark.parametrize("route", [Node.read, Node.run, Node.run_fast, Node.run_script, Node.run_transaction])
def test_reads_copy_nothing(route):
    node, original, copy = branched(*FILL)
    reads = ["GET string", "LINDEX list 0", "HGETALL hash", "ZRANK zset a", "XINFO GROUPS stream", "TS.GET {t}series"]
    for number in (0, 1):
        route(node, number, *reads, "VCARD vset", "JSON.GET json", "HTTL {t}hash FIELDS 1 a", "DUMP set")
    assert [*copy.differing_slots(original)] == []


@pytest.mark.parametrize("route", [Node.run, Node.run_fast])
def test_a_write_copies_one_slot_and_one_value(route):
    node, original, copy = branched("RPUSH {a}1 x", "RPUSH {a}2 x", "SET b v EX 9")
    changed = []
    copy.on_change = changed.append
    route(node, 1, "RPUSH {a}1 y", "RPUSH {a}1 z")
    assert [*copy.differing_slots(original)] == [key_slot(b"a")]
    assert [copy.is_shared(key) for key in (b"{a}1", b"{a}2", b"b")] == [False, True, True]
    assert changed == [b"{a}1"] * 2


def test_the_original_returns_to_its_ordinary_form_with_its_last_copy():
    node, original, copy = branched("SET a v EX 9", "SET b v EX 9")
    node.run_fast(0, "PERSIST a", "SET c v EX 5")
    copy.freeze()
    copy.clear()
    assert (original.family, node.machine.keyspace.sharing_databases) == ([], 0)
    assert original._base is None
    assert original.expiries == {b"b": START_MS + 9000, b"c": START_MS + 5000}


def test_a_shared_value_is_spilled_and_loaded_back_for_all_holders():
    node, original, copy = branched("RPUSH {a}list x", "SET {a}string v")
    view = copy.freeze()
    node.run(1, "SET {a}other v")
    original.spill(node.store, [b"{a}list", b"{a}string"])
    assert all(is_cold(tables.stored(b"{a}list")) for tables in (original, copy, view))
    node.run(0, "DEL {a}string")
    node.run(1, "DEL {a}string")
    node.load_back()
    assert (node.store.count, view.stored(b"{a}string")) == (0, b"v")
    assert node.run(0, "RPUSH {a}list y") == node.run(1, "RPUSH {a}list y") == [2]
    assert len(view.stored(b"{a}list")) == 1


def test_a_restored_slot_keeps_unchanged_values_shared():
    node, original, copy = branched("RPUSH {a}1 x", "SET {a}2 v EX 9", "HSETEX {a}3 EX 9 FIELDS 1 f v")
    expected = state_of(original)
    table = KeyTable()
    table.put(b"{a}4", b"new")
    table.put_shared(original.bucket(key_slot(b"a")), b"{a}1")
    table.set_deadline(b"{a}1", START_MS + 1)
    copy.restore_slot(key_slot(b"a"), table)
    assert state_of(copy)[1:5] == ((2, 1, 0, START_MS + 1), {b"{a}1": START_MS + 1}, [b"{a}1"], [])
    assert (copy.stored_keys(), copy.is_shared(b"{a}1")) == ([b"{a}4", b"{a}1"], True)
    node.run(1, "RPUSH {a}1 y")
    assert state_of(original) == expected


def test_a_discarded_keyspace_frees_its_shared_data():
    node, original, copy = branched(*FILL)
    copy.freeze()
    original.spill(node.store, original.stored_keys())
    while node.machine.keyspace.release(SLOTS // 2):
        pass
    assert node.store.count == 0
