from __future__ import annotations

import gc
import struct
import subprocess
import sys
from collections.abc import Iterator
from random import Random

import pytest
from xxhash import xxh3_64_intdigest

from raftkv.errors import InvariantError
from raftkv.fast import FORM, HashValue, IndexedSet, ListValue, ZSet
from raftkv.store.digest import digest_of
from raftkv.store.dump import CHUNK_BYTES, dump
from raftkv.store.dump_format import EXTENSIONS_VERSION
from raftkv.store.keyspace import Keyspace
from raftkv.store.loader import load
from raftkv.store.value_types.registry import newest_snapshot_version


def populated_keyspace(seed: int = 1, keys: int = 300) -> Keyspace:
    """Return a keyspace with five value types in three databases, including TTLs and binary and empty keys."""
    rng = Random(seed)
    keyspace = Keyspace()
    keyspace.now_ms = 1_700_000_000_000
    for number in range(keys):
        database = keyspace[rng.choice((0, 1, 15))]
        members = [rng.randbytes(rng.randrange(20)) for _ in range(rng.randrange(1, 30))]
        value = [
            rng.randbytes(rng.randrange(200)),
            ListValue(members),
            HashValue(dict.fromkeys(members, b"x")),
            IndexedSet(members),
            ZSet([(member, rng.choice((0.5, -1.0, float("inf"), rng.random()))) for member in dict.fromkeys(members)]),
        ][number % 5]
        key = rng.randbytes(rng.randrange(30))
        database.set(key, value)
        if rng.random() < 0.3:
            database.set_expiry(key, keyspace.now_ms + rng.randrange(1, 10**9))
    return keyspace


def random_chunks(stream: bytes, rng: Random) -> Iterator[bytes]:
    at = 0
    while at < len(stream):
        step = rng.choice((1, 7, 100, 5000))
        yield stream[at : at + step]
        at += step


def frame(body: bytes) -> bytes:
    return struct.pack("<QQ", len(body), xxh3_64_intdigest(body)) + body


def assert_same_state(one: Keyspace, other: Keyspace) -> None:
    assert one.now_ms == other.now_ms
    assert digest_of(one) == digest_of(other)
    for left_db, right_db in zip(one.databases, other.databases, strict=True):
        assert (left_db.size, left_db.expiries) == (right_db.size, right_db.expiries)
        assert [(key, type(value)) for key, value in left_db.items()] == [
            (key, type(value)) for key, value in right_db.items()
        ]
        for (_, left), (_, right) in zip(left_db.items(), right_db.items(), strict=True):
            assert list(left) == list(right)


@pytest.mark.parametrize("seed", range(5))
def test_snapshot_round_trips_for_any_chunking(seed: int) -> None:
    keyspace = populated_keyspace(seed)
    assert_same_state(keyspace, load(dump(keyspace)))
    assert_same_state(keyspace, load(random_chunks(b"".join(dump(keyspace)), Random(seed))))


def test_an_empty_keyspace_keeps_its_time() -> None:
    keyspace = Keyspace()
    keyspace.now_ms = 42
    assert_same_state(keyspace, load(dump(keyspace)))


def test_empty_key_with_an_empty_value_round_trips() -> None:
    keyspace = Keyspace()
    keyspace[0].set(b"", b"")
    assert load(dump(keyspace))[0].get(b"") == b""


def test_the_order_of_sets_survives_removals() -> None:
    members = IndexedSet([b"%d" % number for number in range(10)])
    members.discard(b"3")
    keyspace = Keyspace()
    keyspace[0].set(b"s", members)
    assert list(load(dump(keyspace))[0].get(b"s")) == list(members)


def test_keys_still_expire_after_loading() -> None:
    keyspace = Keyspace()
    keyspace[2].set(b"k", b"v")
    keyspace[2].set_expiry(b"k", 100)
    loaded = load(dump(keyspace))
    assert loaded[2].next_expiry_ms == 100
    loaded.now_ms = 100
    assert loaded[2].expire_due(5) == 1


def test_expired_keys_are_kept_in_snapshots() -> None:
    keyspace = Keyspace()
    keyspace[0].set(b"k", b"v")
    keyspace[0].set_expiry(b"k", 100)
    keyspace.now_ms = 200
    assert_same_state(keyspace, load(dump(keyspace)))


def test_chunks_are_bounded_with_big_values_and_crowded_slots() -> None:
    keyspace = Keyspace()
    for number in range(40_000):
        keyspace[0].set(b"{one}%d" % number, b"x" * 20)
    for number in range(30):
        keyspace[0].set(b"{two}%d" % number, b"y" * 50_000)
    keyspace[0].set(b"huge", bytes(3 * 1024 * 1024))
    chunks = list(dump(keyspace))
    assert max(map(len, chunks)) <= 2 * CHUNK_BYTES
    assert_same_state(keyspace, load(chunks))


def test_loading_restores_the_garbage_collector_state() -> None:
    assert gc.isenabled()
    with pytest.raises(InvariantError):
        load([b"short"])
    assert gc.isenabled()


def test_every_flipped_bit_is_found() -> None:
    stream = b"".join(dump(populated_keyspace(keys=20)))
    rng = Random(3)
    for _ in range(300):
        at = rng.randrange(len(stream))
        damaged = bytearray(stream)
        damaged[at] ^= 1 << rng.randrange(8)
        with pytest.raises(InvariantError):
            load([bytes(damaged)])


def test_every_truncation_is_found() -> None:
    stream = b"".join(dump(populated_keyspace(keys=20)))
    for at in range(0, len(stream), 37):
        with pytest.raises(InvariantError):
            load([stream[:at]])


def test_unknown_version_is_reported() -> None:
    unknown = max(newest_snapshot_version(), EXTENSIONS_VERSION) + 1
    header = struct.pack("<c6sHq", b"H", b"raftkv", unknown, 0)
    with pytest.raises(InvariantError, match=f"version {unknown} is unknown"):
        load([frame(header)])


def _header() -> bytes:
    return frame(struct.pack("<c6sHq", b"H", b"raftkv", newest_snapshot_version(), 0))


def _end(keys: int) -> bytes:
    return frame(struct.pack("<cQQ", b"E", keys, 0))


@pytest.mark.parametrize(
    ("stream", "text"),
    [
        (b"", "before the end frame"),
        (_end(0), "out of order"),
        (_header() + _header(), "out of order"),
        (_header() + _end(0) + _end(0), "out of order"),
        (_header() + _end(1), "number of keys"),
        (_header() + frame(b"?what"), "unknown kind"),
        (_header() + frame(b"K\x00"), "does not parse"),
        (_header() + frame(struct.pack("<cBIIB", b"K", 99, 0, 0, 0)), "does not parse"),
        (_header() + frame(struct.pack("<cBIIBHIIQ", b"K", 0, 1, 1, 0, 5, 1, 100, 100)), "over the end"),
        (frame(b"H"), "short"),
        (frame(struct.pack("<c6sHq", b"H", b"notkv!", newest_snapshot_version(), 0)), "header"),
        (struct.pack("<QQ", 1 << 50, 0), "a frame of"),
    ],
)
def test_corruption_is_reported_with_its_cause(stream: bytes, text: str) -> None:
    with pytest.raises(InvariantError, match=text):
        load([stream])


FORKED = """
import gc, os, pathlib, sys
from raftkv.store.dump import dump
from raftkv.store.keyspace import Keyspace

def private_dirty_kib():
    lines = pathlib.Path("/proc/self/smaps_rollup").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("Private_Dirty:"))

keyspace = Keyspace()
for number in range(int(sys.argv[1])):
    keyspace[0].set(b"key:%012d" % number, b"%064d" % number)
gc.collect()
gc.freeze()
if not os.fork():
    before = private_dirty_kib()
    size = sum(map(len, dump(keyspace)))
    print(private_dirty_kib() - before, size, flush=True)
    os._exit(0)
os.wait()
"""


def dump_in_a_child(keys: int) -> tuple[int, int]:
    """Return the KiB that the child has copied, and the size of its dump."""
    dirty_kib, size = subprocess.check_output([sys.executable, "-c", FORKED, str(keys)], timeout=60).split()
    return int(dirty_kib), int(size)


@pytest.mark.extended
def test_dump_in_a_forked_child_copies_few_pages():
    """Taking a reference to a key or value would dirty its page, and copy-on-write would duplicate the data set.

    This runs in a fresh process, because new allocations in a fragmented heap would dirty shared pages too.
    """
    (dirty_kib, size), (more_dirty_kib, larger_size) = map(dump_in_a_child, (150_000, 300_000))
    assert min(size, larger_size - size) > 12 << 20
    assert more_dirty_kib - dirty_kib < 4 << 10
    if FORM == "c":  # Python also dirties the table of each slot, however few keys it has
        assert dirty_kib < 8 << 10, f"{dirty_kib} KiB were copied to dump {size >> 10} KiB"
