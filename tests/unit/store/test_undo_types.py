"""Streams, hashes with field TTLs and the module types are restored exactly, at a cost in proportion to the change."""

from __future__ import annotations

import tracemalloc
from random import Random

import pytest

from chaos.fuzz import fixtures
from chaos.fuzz.arguments import KEYS_BY_GROUP, START_MS
from chaos.fuzz.calls import Generator, bounded, data_commands
from raftkv.commands.registry import Context, lookup
from raftkv.errors import CommandError
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.store.keyspace import Keyspace
from raftkv.store.timeseries import samples
from raftkv.store.value_types.registry import value_type_of
from raftkv.util.undo import undo
from raftkv.vectors.graph import Graph
from tests.repetition import scaled, soak_after

# The fuzzer's calls rarely reach the edges of blocks, so these add to them. # is a random number, and @ a rising one.
EDITS = {
    "stream": "XADD stream @ f #;XADD stream @ f %;XADD stream MAXLEN ~ # @ f %;XDEL stream # # #;XDEL stream @-0;"
    "XTRIM stream MINID #;XTRIM stream MAXLEN #;XTRIM stream MINID # ACKED;XTRIM stream MAXLEN # DELREF;XSETID stream @;"
    "XREADGROUP GROUP g c# COUNT 3 STREAMS stream >;XREADGROUP GROUP g c COUNT 2 CLAIM 0 STREAMS stream >;"
    "XACK stream g # # #;XCLAIM stream g c# 0 # # FORCE;XAUTOCLAIM stream g c# 0 # COUNT 2;XNACK stream g FAIL IDS 1 #;"
    "XGROUP DELCONSUMER stream g c#;XGROUP CREATECONSUMER stream g c#;XGROUP CREATE stream g 0",
    "hash": "HSETEX hash PX 1# FIELDS 2 a# 1 b# 2;HSET hash a# 1;HDEL hash a# b#;HPERSIST hash FIELDS 2 a# b#;"
    "HPEXPIRE hash # FIELDS 1 a#",
    "json": 'JSON.SET j2 $.o.m# {"a":[#,{"m#":"text"}]};JSON.DEL j2 $.o.m#;JSON.ARRINSERT j2 $..a -1 [#] #;'
    'JSON.ARRPOP j2 $..a 0;JSON.DEL j2 $..a[1];JSON.STRAPPEND j2 $.long "#";JSON.MERGE j2 $.o {"m#":null,"m#":[]};'
    'JSON.SET j2 $.wide "%"',
    "timeseries": "TS.ADD {t}series @ #;TS.ADD {t}series @ 1;TS.ADD {t}series # #;TS.DEL {t}series # #;"
    "TS.DEL {t}series @ +;TS.ALTER {t}series RETENTION 1#;TS.ADD {t}rollup # 1 ON_DUPLICATE LAST",
    "bloom": "BF.ADD bloom #;BF.INSERT {t}bloom CAPACITY 99000 ITEMS # #",
    "cuckoo": "CF.ADD cuckoo #;CF.DEL cuckoo #;CF.DEL cuckoo #;CF.COMPACT cuckoo",
    "cms": "CMS.INCRBY cms # #;CMS.MERGE cms 2 cms {t}cms",
    "topk": "TOPK.RESERVE {t}topk 7 50 3 0.9;TOPK.INCRBY {t}topk # 1#;TOPK.INCRBY topk # 1#",
    "tdigest": "TDIGEST.ADD digest # # #;TDIGEST.QUANTILE digest 0.5",
    "vectorset": "VADD vset VALUES 2 # # e#;VREM vset e#;VSETATTR vset e# #",
}


class Store:
    """Runs commands on one database, in C where possible."""

    def __init__(self):
        self.keyspace = Keyspace()
        self.keyspace.now_ms = START_MS
        self.db = self.keyspace[0]

    def call(self, argv):
        _, done, _, reply = self.db.run(encode_commands([argv]), 0, 1, 2, writes=True)
        if done:
            return reply
        try:
            return encode(lookup(argv).function(Context(self.keyspace, 0, 1), argv), 2)
        except CommandError as error:
            return encode(error, 2)

    def run(self, text):
        for command in text.split(";"):
            assert not self.call(command.encode().split()).startswith(b"-"), command

    def load(self, values):
        for key in [key for key, _ in self.db.items()]:
            self.db.delete(key)
        for key, value in values.items():
            self.db.set(key, value)


def state_of(values):
    return {
        key: (kind.pack(value), [*kind.digest_parts(value)], len(value), kind.estimate_memory(value, 0))
        for key, value in values.items()
        for kind in [value_type_of(value)]
    }


def calls_of(group, rng):
    generator, rising = Generator(rng), 0
    commands = [command for command in data_commands() if command.group == group]
    while True:
        if rng.random() < 0.3:
            command = rng.choice(commands)
            yield bounded(command, generator.well_formed(command))
            continue
        rising += rng.choice((-1, 1, 1, 1, 2))
        template = rng.choice(EDITS[group].split(";")).replace("@", str(rising)).replace("%", "x" * 1200)
        numbers = (max(rising - rng.randrange(25), 0) if group == "timeseries" else rng.randrange(30) for _ in template)
        yield "".join(str(next(numbers)) if letter == "#" else letter for letter in template).encode().split()


@pytest.mark.parametrize("seed", soak_after(3, range(scaled(40))))
@pytest.mark.parametrize("group", EDITS)
@pytest.mark.usefixtures("without_rollback")  # the test keeps the log itself
def test_a_value_is_as_if_never_edited(group, seed, monkeypatch):
    """``twin`` runs the same commands, but rolls back by loading what was packed at the savepoint."""
    monkeypatch.setattr(samples, "CHUNK_SAMPLES", 4 if seed % 2 else samples.CHUNK_SAMPLES)
    rng, store, twin = Random(seed), Store(), Store()
    for argv in (
        *(argv for part in fixtures.SMALL[:-1] for argv in part),
        *fixtures.TIME_SERIES,
        *fixtures.PROBABILISTIC,
    ):
        assert store.call(argv) == twin.call(argv)
    for each in store, twin:
        each.load({key: value for key, value in each.db.items() if key in KEYS_BY_GROUP[group]})
    calls, log, savepoints, logging = calls_of(group, rng), [], [], []
    for _ in range(400):
        if (draw := rng.random()) < 0.1 and len(savepoints) < 3:
            values = dict(store.db.items())
            savepoints.append((len(log), values, state_of(values)))
            logging += [value for value in values.values() if value_type_of(value).save(value, log)]
        elif draw < 0.2 and savepoints:
            length, values, state = savepoints.pop()
            if rng.random() < 0.7:
                undo(log, length)
                assert state_of(values) == state
                store.load(values)
                twin.load({key: value_type_of(value).unpack(state[key][0]) for key, value in values.items()})
            if not savepoints:
                while logging:
                    logging.pop().stop_logging()
                log.clear()
        else:
            store.keyspace.now_ms = twin.keyspace.now_ms = store.keyspace.now_ms + 1
            argv = next(calls)
            assert store.call(argv) == twin.call(argv), argv
            assert savepoints or not log
    assert state_of(dict(store.db.items())) == state_of(dict(twin.db.items()))


def each(template, count):
    return ";".join(template.replace("#", str(number)) for number in range(1, count + 1))


def words(template, count):
    return each(template, count).replace(";", " ")


LARGE = {
    "stream": (
        lambda: each("XADD k # f " + "v" * 200, 3000) + ";XGROUP CREATE k g 0;XREADGROUP GROUP g c STREAMS k >",
        (
            "XADD k * f v;XADD k MAXLEN ~ 2950 * f v;XADD k MAXLEN 2900 * f v;XDEL k 1500;XREADGROUP GROUP g d STREAMS k >;"
            "XACK k g 2000;XCLAIM k g d 0 2001;XGROUP DELCONSUMER k g d;XGROUP DESTROY k g"
        ),
    ),
    "hash": (
        lambda: f"HSETEX k EX 99 FIELDS 20000 {words('f# v', 20000)}",
        "HEXPIRE k 5 FIELDS 1 f7;HPERSIST k FIELDS 1 f8;HSET k new v",
    ),
    "json": (
        lambda: 'JSON.SET k $ {"a":[' + each('{"n":#,"m":1}', 20000).replace(";", ",") + "]}",
        "JSON.NUMINCRBY k $.a[5].n 1;JSON.ARRPOP k $.a 9;JSON.ARRAPPEND k $.a 1;JSON.DEL k $.a[6].n",
    ),
    "timeseries": (
        lambda: f"TS.CREATE k DUPLICATE_POLICY LAST;TS.MADD {words('k # 1', 30000)}",
        "TS.ADD k 40000 1;TS.ADD k 5 2;TS.DEL k 2000 2000",
    ),
    "bloom": (lambda: f"BF.INSERT k CAPACITY 500000 ITEMS {words('#', 99)}", "BF.ADD k new"),
    "cuckoo": (lambda: f"CF.INSERT k CAPACITY 500000 ITEMS {words('#', 99)}", "CF.ADD k new;CF.DEL k 1"),
    "cms": (lambda: f"CMS.INITBYDIM k 30000 5;CMS.INCRBY k {words('# 1', 99)}", "CMS.INCRBY k new 1"),
    "topk": (lambda: f"TOPK.RESERVE k 20000 20000 4 0.9;TOPK.ADD k {words('#', 999)}", "TOPK.ADD k new"),
    "tdigest": (
        lambda: f"TDIGEST.CREATE k COMPRESSION 9000;TDIGEST.ADD k {words('#', 30000)};TDIGEST.ADD k 1",
        "TDIGEST.ADD k 1",
    ),
    "vectorset": (lambda: each("VADD k VALUES 2 1 # e#", 3000), "VADD k VALUES 2 1 1 new;VREM k e7;VSETATTR k e8 1"),
}


def memory_kept_by_edits(fill, edits):
    """Return the bytes that saving the value at ``k`` and editing it keep allocated, and check the rollback."""
    store, log = Store(), []
    store.run(fill)
    value = store.db.get(b"k")
    state = state_of({b"k": value})
    tracemalloc.start()
    try:
        value_type_of(value).save(value, log)
        store.run(edits)
        kept = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    undo(log, 0)
    assert state_of({b"k": value}) == state
    return kept


@pytest.mark.parametrize("group", LARGE)
@pytest.mark.usefixtures("without_rollback")
def test_a_small_edit_does_not_copy_a_large_value(group):
    fill, edits = LARGE[group]
    assert memory_kept_by_edits(fill(), edits) < 60_000


@pytest.mark.parametrize(
    ("fill", "edits"),
    [
        (
            "XADD k 0-1 f v;XGROUP CREATE k g 0",
            "XADD k MAXLEN 5 # f v;XREADGROUP GROUP g c# STREAMS k >;XACK k g #;XGROUP DELCONSUMER k g c#;XDEL k #",
        ),
        ("XADD k 0-1 f v", "XADD k MAXLEN 0 # f v"),
        ("HSETEX k EX 9 FIELDS 1 a 1", "HEXPIRE k 1# FIELDS 1 a"),
        (f'JSON.SET k $ {{"s":"{"x" * 2000}"}}', 'JSON.STRAPPEND k $.s "x"'),
        ("TS.ADD k 9999 1", "TS.ADD k # 1;TS.DEL k # #"),
        ("CMS.INITBYDIM k 500 2", "CMS.INCRBY k # 1"),
        ("VADD k VALUES 1 1 a", "VADD k VALUES 1 1 e#;VREM k e#"),
    ],
    ids=["stream-groups", "stream-blocks", "hash", "json", "timeseries", "cms", "vectorset"],
)
def test_a_loop_of_edits_keeps_little(fill, edits):
    assert memory_kept_by_edits(fill, each(edits, 600)) < 40_000


RARE = {
    "C trims": (each("XADD k * f #", 350), each("XADD k MAXLEN ~ 120 * f #", 350)),
    "earlier block": (f"XADD k 1 f v;XADD k 2 f {'x' * 5000}", "XDEL k 2;XADD k 3 f v"),
    "empty block": ("XADD k 1 f v;XADD k 2 f v;XDEL k 2;XTRIM k MINID 2", "XSETID k 5"),
    "earlier chunk": (
        f"TS.CREATE k;TS.MADD {words('k # 1', 1030)};TS.DEL k 5 9",
        "TS.DEL k 1025 +;TS.ADD k 2000 1;TS.ADD k 2001 1",
    ),
    "whole page": ("BF.RESERVE k 0.5 40", f"BF.LOADCHUNK k 25 {'x' * 24}"),
}


@pytest.mark.parametrize("case", RARE)
def test_edits_that_random_calls_rarely_reach_are_undone(case):
    memory_kept_by_edits(*RARE[case])


def test_entries_that_return_can_be_claimed_again():
    store, log = Store(), []
    store.run("XADD k 1 f v;XGROUP CREATE k g 0;XREADGROUP GROUP g c STREAMS k >")
    claim = b"XREADGROUP GROUP g d CLAIM 0 STREAMS k >".split()
    store.db.get(b"k").save(log)
    store.run("XDEL k 1")
    assert b"1-0" not in store.call(claim)
    undo(log, 0)
    assert b"1-0" in store.call(claim)


def test_expired_fields_return():
    store, log = Store(), []
    store.run("HSETEX k PX 5 FIELDS 2 a 1 b 2;HSET k c 3")
    value = store.db.get(b"k")
    state = state_of({b"k": value})
    value.save(log)
    assert value.remove_expired(START_MS + 5, 9) == 2
    undo(log, 0)
    assert (state_of({b"k": value}), value.count_expired(START_MS + 5)) == (state, 2)


def test_a_graph_needs_no_new_entries_after_a_rollback():
    store, log = Store(), []
    store.run(each("VADD k VALUES 2 1 # e#", 4))
    vectors = store.db.get(b"k")
    records = vectors.records.copy()
    vectors.graphs.append(graph := Graph(vectors.space, {b"e4": records[b"e4"]}))  # the others count as indexed
    vectors.save(log)
    store.run("VREM k e1;VADD k VALUES 2 1 1 e1;VADD k VALUES 2 9 1 e2;VREM k e4;VADD k VALUES 2 1 1 new")
    undo(log, 0)
    assert (vectors.graphs, graph.pending) == ([graph], {b"e4": records[b"e4"]})
    assert all(vectors.records[name] is record for name, record in records.items())
