"""A nested savepoint that commits leaves only what the outer one would have saved by itself."""

from __future__ import annotations

import tracemalloc
from random import Random

import pytest

from chaos.fuzz import fixtures
from raftkv.store.database.savepoint import Savepoint
from raftkv.store.timeseries import samples
from raftkv.store.value_types.registry import BY_NUMBER, value_type_of
from tests.repetition import scaled, soak_after
from tests.unit.eventual.eventual_nodes import WallClock
from tests.unit.eventual.test_eventual_rollback import REFUSED, Twin, commands_of, fill
from tests.unit.rollback.twins import script
from tests.unit.store.test_undo_types import EDITS, Store, calls_of, each, words

ROUNDS = 200
ROUND_BYTES_MAX = 96


def cases(length):
    """Return, for each type, the commands that create a value at ``k`` and those of one round of edits."""
    return {
        "string": (f"SET k {'x' * 20 * length}", "SETRANGE k 1 #"),
        "list": (f"RPUSH k {words('element#', length)}", "RPUSH k #;LPOP k"),
        "hash": (f"HSET k {words('field# v', length)}", "HSET k field1 #"),
        "field TTLs": (f"HSETEX k EX 99 FIELDS {length} {words('f# v', length)}", "HSETEX k EX 1# FIELDS 1 f1 #"),
        "set": (f"SADD k {words('member#', length)}", "SADD k #;SREM k #"),
        "zset": (f"ZADD k {words('# member#', length)}", "ZADD k # member1"),
        "stream": (
            each("XADD k * f v", length) + ";" + each("XGROUP CREATE k g# 0", 5),
            f"XADD k MAXLEN {length} * f v;XREADGROUP GROUP g1 c COUNT 1 STREAMS k >",
        ),
        "json": (f'JSON.SET k $ {{"s":"{"x" * 20 * length}"}}', 'JSON.STRAPPEND k $.s "x"'),
        "timeseries": (
            f"TS.CREATE k DUPLICATE_POLICY LAST;TS.MADD {words('k # 1', length)}",
            "TS.ADD k 100# 1;TS.ADD k 5 #",
        ),
        "bloom": (f"BF.RESERVE k 0.01 {length}", "BF.ADD k #"),
        "cuckoo": (f"CF.RESERVE k {length}", "CF.ADD k #;CF.DEL k #"),
        "cms": (f"CMS.INITBYDIM k {length} 3", "CMS.INCRBY k # 1"),
        "topk": (f"TOPK.RESERVE k {length}", "TOPK.ADD k #"),
        "tdigest": (f"TDIGEST.CREATE k;TDIGEST.ADD k {words('#', length)}", "TDIGEST.ADD k #"),
        "vectorset": (each("VADD k VALUES 2 1 # e#", length), "VADD k VALUES 2 # 1 e1"),
    }


def state_of(store):
    return {key: value if type(value) is bytes else value_type_of(value).pack(value) for key, value in store.db.items()}


def memory_kept(create, edits, *, is_new, is_nested):
    store = Store()
    store.run("SET other 1" if is_new else create)
    state, outer = state_of(store), Savepoint(store.keyspace)
    store.run(create if is_new else "EXPIRE k 99")
    tracemalloc.start()
    try:
        for number in range(ROUNDS):
            savepoint = Savepoint(store.keyspace) if is_nested else None
            store.run(edits.replace("#", str(number)))
            if savepoint is not None:
                savepoint.commit()
        kept = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert len(outer.log) < 20, "tracemalloc may not see the copies that C makes"
    outer.roll_back()
    assert state_of(store) == state
    return kept


def test_every_type_has_a_case():
    found = set()
    for create, _ in cases(9).values():
        (store := Store()).run(create)
        found.add(value_type_of(store.db.get(b"k")))
    assert found == {*BY_NUMBER.values()}


@pytest.mark.parametrize(("length", "is_new"), [(25, False), (600, False), (600, True)], ids=["small", "large", "new"])
@pytest.mark.parametrize("kind", cases(0))
def test_nested_savepoints_keep_no_more_than_one(kind, length, is_new):
    flat, nested = (
        memory_kept(*cases(length)[kind], is_new=is_new, is_nested=is_nested) for is_nested in (False, True)
    )
    assert nested < flat + ROUNDS * ROUND_BYTES_MAX


@pytest.mark.parametrize("edits", ["XADD k * f v", "XADD k MAXLEN ~ 5 * f v", "XADD k * f v;XTRIM k MAXLEN 90"])
@pytest.mark.parametrize("count", [1, 5, 250])
def test_entries_that_c_appends_to_an_unsaved_stream_are_undone(edits, count):
    (store := Store()).run(each("XADD k * f v", 198))
    state, outer = state_of(store), Savepoint(store.keyspace)
    store.run(each(edits, count))
    inner = Savepoint(store.keyspace)
    store.run(edits)
    inner.commit()
    assert len(outer.log) < 20
    outer.roll_back()
    assert state_of(store) == state


def container_calls(rng):
    """Yield edits that take containers across the length at which they log changes instead of being copied."""
    templates = (
        "RPUSH l @;LPOP l 50;LSET l 0 #;SADD s @;SREM s @;ZADD z @;ZREM z @;HSET h @;HDEL h @;HSET h 1 #;"
        "HEXPIRE h 99 FIELDS 1 1;HPERSIST h FIELDS 1 1;EXPIRE h 99;RENAME l m;RENAME m l;SWAPDB 1 2"
    )
    while True:
        template = rng.choice(templates.split(";")).replace("@", "# " * rng.choice((2, 2, 60, 300)))
        yield [b"%d" % rng.randrange(200) if word == "#" else word.encode() for word in template.split()]


@pytest.mark.parametrize("seed", soak_after(3, range(scaled(40))))
@pytest.mark.parametrize("group", [*EDITS, "containers"])
def test_a_rollback_undoes_the_savepoints_that_have_committed_in_it(group, seed, monkeypatch):
    monkeypatch.setattr(samples, "CHUNK_SAMPLES", 4)
    rng, store, states = Random(seed), Store(), []
    for part in (*fixtures.SMALL[:-1], fixtures.TIME_SERIES, fixtures.PROBABILISTIC):
        for argv in part:
            store.call(argv)
    calls = calls_of(group, rng) if group in EDITS else container_calls(rng)
    for _ in range(700):
        if (draw := rng.random()) < 0.2 and len(states) < 3:
            states.append(state_of(store) if rng.random() < (0.2 if states else 0.7) else None)
            Savepoint(store.keyspace)
        elif draw > 1 - 0.1 * len(states):
            if (state := states.pop()) is None:
                store.keyspace.savepoint.commit()
            else:
                store.keyspace.savepoint.roll_back()
                assert state_of(store) == state
        else:
            store.call(next(calls))


@pytest.mark.parametrize("length", [5, 200])
@pytest.mark.parametrize(
    ("kind", "edits"),
    [
        ("hash", "HINCRBY a n 1; HSET a m 1"),
        ("zset", "ZINCRBY a 1 n; ZPOPMIN a"),
        ("list", "LPOP a; RPUSH a x; INCR a"),
    ],
)
def test_the_scripts_of_a_transaction_are_undone_in_an_eventual_database(kind, edits, length):
    node = Twin(WallClock())
    node.run(*fill(kind, b"a", length))
    before, calls = node.measured_state(), commands_of(edits)
    assert node.multi([*[script(calls), script(calls), *calls] * 3, REFUSED]).code == "EXECABORT"
    assert node.measured_state() == before
