"""The commands of the probabilistic types: Redis's replies, limits, and their use with other features."""

from __future__ import annotations

import math
import struct
import sys
import tracemalloc
from random import Random

import pytest

from chaos.fuzz.fixtures import PROBABILISTIC
from raftkv.errors import CommandError, LimitError
from raftkv.machine.events import KeyspaceNotifier
from raftkv.store.digest import digest_of
from raftkv.store.probabilistic.pages import PAGE_BYTES, Pages
from raftkv.store.rdb.footer import with_footer
from raftkv.versions import V9, V10
from raftkv.work import SKETCH
from tests.differential.harness import Subject
from tests.unit.commands.json_nodes import Node
from tests.unit.commands.probabilistic_cases import SESSIONS, replay
from tests.unit.server import test_memory

WRITES = {
    "bloom": "BF.MADD bloom x y z",
    "cuckoo": "CF.INSERT cuckoo ITEMS x y z",
    "cms": "CMS.INCRBY cms x 1",
    "topk": "TOPK.INCRBY topk x 50",
    "digest": "TDIGEST.ADD digest 1 2 3",
}
"""A change to each type's key in PROBABILISTIC."""
CALL = "return redis.call(unpack(ARGV))"


@pytest.fixture
def node():
    return Node()


@pytest.fixture
def filled(node):
    node.apply(*PROBABILISTIC)
    return node


def bloom_header(options=5, size=8, count=0, capacity=2, bits_log2=0):
    return struct.pack("<QIIIQQQddIQB", count, 1, options, 2, size, 8 * size, count, 0.125, 4.3, 3, capacity, bits_log2)


def peak_bytes(action):
    tracemalloc.start()
    try:
        action()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


# ------------------------------------------------------------------ replies
@pytest.mark.parametrize("name", SESSIONS)
def test_replies_are_those_of_redis(name):
    subject = Subject(3)
    assert replay(SESSIONS[name], subject.run) == SESSIONS[name]
    subject.check()


@pytest.mark.parametrize(
    ("call", "message"),
    [
        ("BF.RESERVE k 1 10", "ERR error rate must be in the range (0.000000, 1.000000)"),
        ("BF.RESERVE k 0.1 1073741825", "ERR capacity must be in the range [1, 1073741824]"),
        ("BF.RESERVE k 0.1 1 EXPANSION -1", "ERR expansion must be in the range [0, 32768]"),
        ("BF.RESERVE k 5e-324 1", "ERR could not create filter"),
        ("BF.INSERT k CAPACITY 0 ITEMS a", "Bad capacity"),
        ("CF.RESERVE k 3", "Capacity must be in the range [2 * BUCKETSIZE, 1073741824]"),
        ("CF.RESERVE k 9 BUCKETSIZE 0", "BUCKETSIZE: value must be in the range [1, 255]"),
        ("CF.RESERVE k 9 SIZE 1", "Unknown argument received"),
    ],
)
def test_errors_that_redis_7_lacks(node, call, message):
    assert (str(node(call)), node("EXISTS k")) == (message, 0)


def test_redis_8_lowers_high_error_rates_and_does_not_scale_at_expansion_0(node):
    node("BF.RESERVE k 0.9 1 EXPANSION 0")
    assert node("BF.DEBUG k")[1].endswith(b"ratio:0.25")
    assert str(node("BF.MADD k a b")[1]) == "ERR non scaling filter is full"


def test_resp2_and_scripts_get_integers(node):
    subject = Subject(2)
    replay(["CF.RESERVE c 4 EXPANSION 0"], subject.run)
    lines = ["CF.INSERT c ITEMS a a a => [1, 1, -1]", "BF.MADD b a a => [1, 0]", "BF.INFO b ITEMS => [1]"]
    assert replay(lines, subject.run) == lines
    assert node("EVAL", "return {redis.call('BF.ADD', 'b', 'a'), redis.call('BF.ADD', 'b', 'a') == 0}", 0) == [1, 1]


def test_an_old_filter_with_32_bit_hashes_keeps_answering(node):
    """Redis Stack 7.4 sets these bits after it has loaded the header."""
    header = bloom_header(options=0, bits_log2=6)
    node("BF.LOADCHUNK", "k", 1, header)
    assert node("BF.MADD k ada grace") == [True, True]
    assert node("BF.SCANDUMP k 1")[1].hex() == "4420100000008000"
    assert node("BF.MADD k alan ada") == [True, False]


def test_a_filter_larger_than_a_chunk_is_copied_in_several(node):
    node("BF.RESERVE k 0.01 4000000")
    node("BF.MADD", "k", *range(50))
    iterator, chunks = 0, 0
    while (reply := node("BF.SCANDUMP", "k", iterator))[0]:
        iterator, chunks = reply[0], chunks + 1
        assert node("BF.LOADCHUNK", "copy", *reply) == "OK"
    assert (chunks, node("DUMP copy") == node("DUMP k")) == (3, True)


# ------------------------------------------------------------------ limits
@pytest.mark.parametrize(
    "call",
    [
        "BF.RESERVE k 1e-9 1073741824",
        "BF.INSERT k CAPACITY 1073741824 ITEMS a",
        "CF.RESERVE k 1073741824",
        f"CMS.INITBYDIM k {2**63 - 1} {2**63 - 1}",
        "CMS.INITBYDIM k 1 1000000",
        "CMS.INITBYPROB k 5e-324 0.1",
        "TOPK.RESERVE k 4000000000",
        "TOPK.RESERVE k 1 4000000000 7 0.9",
        "TOPK.RESERVE k 1 1 1000000 0.9",
        "TDIGEST.CREATE k COMPRESSION 1000000000",
        ["BF.LOADCHUNK", "k", 1, bloom_header(size=2**40)],
        ["CF.LOADCHUNK", "k", 1, struct.pack("<QQQQHHH", 1, 2, 0, 1000, 2, 20, 32768)],
    ],
)
def test_an_oversized_value_is_refused_without_allocating(node, call):
    replies = []
    assert peak_bytes(lambda: replies.extend(node.apply(call, "EXISTS k"))) < 1_000_000
    assert (isinstance(replies[0], CommandError), replies[1]) == (True, 0)


@pytest.mark.parametrize(
    ("create", "add", "find"),
    [
        (["BF.LOADCHUNK", "k", 1, bloom_header(count=2**30 - 1, capacity=2**30)], "BF.MADD k a b", "BF.EXISTS k a"),
        ("CF.RESERVE k 4 EXPANSION 32768", "CF.INSERT k ITEMS a a a a a a a a a", "CF.EXISTS k a"),
    ],
    ids=["bloom", "cuckoo"],
)
def test_a_filter_stops_growing_at_the_size_limit(node, create, add, find):
    node.apply(create)
    before = digest_of(node.machine.keyspace)
    assert isinstance(refusal := node(add), LimitError)
    assert "The filter is full" in str(refusal)
    assert digest_of(node.machine.keyspace) == before
    assert "The filter is full" in str(node.apply(add, version=V10)[0][-1])  # the items before it stayed
    assert node(find) is True


@pytest.mark.parametrize("policy", ["noeviction", "allkeys-lru"])
def test_maxmemory_refuses_reservations_and_growth_beforehand(policy):
    leader, follower = (test_memory.Node(quick=False, maxmemory=8 << 20, maxmemory_policy=policy) for _ in range(2))

    def lead(*lines):
        return leader.lead(test_memory.commands(*lines), followers=[follower])[0]

    lead("SET kept 1")
    assert lead("CMS.INITBYDIM k 5000000 2")[0].code == "OOM"
    assert lead("BF.RESERVE grows 0.001 400 EXPANSION 32768") == ["OK"]
    assert lead("BF.MADD grows " + " ".join(map(str, range(500))))[0].code == "OOM"
    script = b"for i = 1, 100 do redis.call('CF.RESERVE', 'cf' .. i, 2097152) end"
    assert "maxmemory has no room" in str(lead([b"EVAL", script, b"0"])[0])
    assert (leader.holds("cf"), leader.holds("k")) == (0, 1)
    assert leader.machine.digest() == follower.machine.digest()


@pytest.mark.parametrize(
    "call",
    [
        ["BF.MEXISTS", "bloom", *range(200)],
        ["BF.ADD", "missing", "x" * 128_000],
        ["BF.MADD", "bloom", "new", "x" * 128_000],
        ["BF.INSERT", "missing", "ITEMS", "new", "x" * 128_000],
        ["CF.INSERT", "cuckoo", "ITEMS", "new", "x" * 128_000],
        ["CF.INSERTNX", "missing", "ITEMS", "new", "x" * 128_000],
        ["TOPK.ADD", "topk", "a", "x" * 128_000],
        ["CF.ADD", "full", "a"],
        ["CF.ADD", "missing", "x" * 128_000],
        ["CF.ADDNX", "missing", "x" * 64_000],
        ["CMS.INCRBY", "cms", "a", 1, "x" * 5000, 1],
        ["CMS.MERGE", "cms", 50, *["{t}cms"] * 50],
        ["TOPK.INCRBY", "slow", "b", 100_000],
        ["TDIGEST.ADD", "digest", *range(200)],
        ["TDIGEST.MERGE", "digest", 9, *["digest"] * 9],
    ],
    ids=lambda call: call[0],
)
def test_work_beyond_the_budget_is_refused_with_nothing_changed(filled, monkeypatch, call):
    filled.apply("CF.RESERVE full 4 MAXITERATIONS 65535", "CF.INSERT full ITEMS a a")
    filled.apply("TOPK.RESERVE slow 1 1 3 0.9999999", "TOPK.INCRBY slow a 100000")
    before = digest_of(filled.machine.keyspace)
    monkeypatch.setattr(SKETCH, "units", 2000)
    assert "the most for one command" in str(filled(*call))
    assert digest_of(filled.machine.keyspace) == before


def test_a_script_pays_for_the_memory_that_it_reserves(node):
    reply = node("EVAL", "for i = 1, 1000 do redis.call('CF.RESERVE', i, 2^28) end", 0)
    assert ("steps" in str(reply), node("DBSIZE") < 100) == (True, True)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("create", "calls_max"), [("TDIGEST.CREATE k COMPRESSION 10000", 20), ("TOPK.RESERVE k 20000", 70)]
)
def test_a_script_pays_for_the_entries_that_it_dumps(node, create, calls_max):
    node(create)
    reply = node("EVAL", f"for i = 1, {calls_max} do redis.call('DUMP', 'k') end", 0)
    assert "steps" in str(reply)


def test_deleting_from_a_large_cuckoo_filter_compacts_only_a_part(node):
    node.apply("CF.RESERVE k 8388608", "CF.INSERT k ITEMS a a a a a a")
    assert node.apply("CF.DEL k a", "CF.DEL k a", "CF.INFO k")[2]["Number of filters"] == 2
    assert node.apply("CF.COMPACT k", "CF.INFO k")[1]["Number of filters"] == 1
    assert node("CF.COUNT k a") == 4


@pytest.mark.parametrize("seed", range(3))
def test_extreme_observations_give_estimates_within_their_range(node, seed):
    rng, largest = Random(seed), sys.float_info.max
    values = [largest, -largest, largest / 2, 5e-324, -5e-324, 0, 1]
    node("TDIGEST.CREATE", "k", "COMPRESSION", 1 + seed * 4)
    node("TDIGEST.ADD", "k", *rng.choices(values, k=300))
    for _ in range(70):  # the weight doubles each time
        reply = node("TDIGEST.MERGE k 1 k")
        assert all(map(math.isfinite, node("TDIGEST.QUANTILE", "k", 0, 1, *(rng.random() for _ in range(5)))))
        assert all(0 <= fraction <= 1 for fraction in node("TDIGEST.CDF", "k", *values, largest / 3, -largest / 3))
    assert str(reply) == "ERR T-Digest: overflow detected"
    assert node.restarted()("TDIGEST.INFO k") == node("TDIGEST.INFO k")


# ------------------------------------------------------------------ with other features
def test_pages_match_a_bytearray_and_leave_their_copies_alone():
    rng, size = Random(1), 2 * PAGE_BYTES + 100
    arrays = [(Pages(size), bytearray(size))]
    for _ in range(200):
        pages, model = rng.choice(arrays)
        at = max(rng.choice([0, PAGE_BYTES, 2 * PAGE_BYTES]) + rng.choice([0, 0, -3, 5]), 0)
        data = rng.randbytes(1) * min(rng.choice([1, 7, PAGE_BYTES, size]), size - at)
        if rng.random() < 0.05:
            arrays.append((pages.copy(), model.copy()))
        pages.write(at, data)
        pages.put(at, 9)
        model[at : at + len(data)] = b"\t" + data[1:]
        assert pages.read(at, len(data) + 2) == model[at : at + len(data) + 2]
    assert [pages.read(0, size) for pages, _ in arrays] == [model for _, model in arrays]


@pytest.mark.parametrize("key", WRITES)
def test_copies_are_independent(filled, key):
    before = filled("DUMP", key)
    filled.apply(f"COPY {key} copy", ["RESTORE", "restored", 0, before])
    filled(WRITES[key])
    assert filled("DUMP copy") == filled("DUMP restored") == before != filled("DUMP", key)
    assert filled("MEMORY USAGE copy") > 500


def test_a_write_to_a_large_filter_that_is_shared_and_recorded_copies_little(node):
    node.apply("HISTORY.KEEP k", "BF.RESERVE k 0.01 100000000", "BF.ADD k a")
    branch = node("BRANCH.CREATE b")
    assert peak_bytes(lambda: (node("BF.ADD k b"), node.machine.digest())) < 2_000_000
    assert node.machine.read(branch, [[b"BF.MEXISTS", b"k", b"a", b"b"]], 9, Random(1)) == [[True, False]]


def test_replicas_agree_whatever_they_read_or_reload(filled):
    other, rng = filled.restarted(), Random(1)
    for _ in range(12):
        number = rng.randrange(30)
        writes = f"TDIGEST.ADD digest {number} 2", f"TOPK.INCRBY topk {number} 9", f"TOPK.ADD topk {number} 1 2"
        assert other.apply(*writes) == filled.apply(*writes)
        filled.machine.read(0, [[b"TDIGEST.QUANTILE", b"digest", b"0.5"], [b"DUMP", b"digest"]], 0, Random(1))
        other = other.restarted()
    assert other.machine.digest() == filled.machine.digest()


def test_only_changes_emit_events(filled):
    events = []
    notifier = KeyspaceNotifier(
        lambda: filled.machine.keyspace, lambda _class, name, _db, key: events.append((name, key))
    )
    filled.machine.observe(notifier, wanted=True)
    filled.apply("BF.ADD bloom new", "BF.ADD bloom new", "CF.DEL cuckoo absent", "CMS.MERGE cms 1 {t}cms")
    assert events == [(b"bf.add", b"bloom"), (b"cms.merge", b"cms")]


@pytest.mark.parametrize("key", WRITES)
def test_an_older_entry_cannot_create_a_value(filled, key):
    older = Node()
    restore = ["RESTORE", key, 0, filled("DUMP", key)]
    replies = older.apply(restore, ["EVAL", CALL, 0, "BF.ADD", key, "a"], "DBSIZE", version=V9)
    assert (str(replies[0]), isinstance(replies[1], CommandError), replies[2]) == ("ERR Bad data format", True, 0)


def test_restore_checks_the_size_of_a_table(filled):
    body = filled("DUMP cms")[:-10]
    assert filled("RESTORE", "k", 0, with_footer(body)) == "OK"
    wider = with_footer(body[:11] + b"\3" + body[12:])
    assert str(filled("RESTORE", "wider", 0, wider)) == "ERR Bad data format"


@pytest.mark.parametrize("calls", [["CF.ADD k a"], ["CF.ADD k a", "CF.DEL k a"]], ids=["items", "deletes"])
def test_a_cuckoo_filter_with_the_highest_counts_still_loads_after_a_write(node, calls):
    assert node("CF.LOADCHUNK", "k", 1, struct.pack("<QQQQHHH", 2**62, 4, 2**62, 1, 2, 20, 1)) == "OK"
    assert node.apply(*calls) == [True] * len(calls)
    assert node.restarted()("CF.INFO k") == node("CF.INFO k")
