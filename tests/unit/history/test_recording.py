"""The replicated state of history: what is recorded and trimmed, and how it survives snapshots."""

import tracemalloc
from collections import deque

import pytest

from chaos.tier import MemoryEngine
from raftkv.errors import CommandError, InvariantError
from raftkv.fast import HashValue
from raftkv.history import state
from raftkv.history.state import History
from raftkv.history.versions import VERSION_BYTES, Point
from raftkv.machine.batch import encode_group, header
from raftkv.machine.blocked_clients import block_group
from raftkv.machine.full_digest import full_digest
from raftkv.machine.machine import StateMachine
from raftkv.machine.memory import evict_group
from raftkv.machine.modes import modes_group
from raftkv.machine.shards import orders
from raftkv.store.cold import ColdStore, is_cold
from raftkv.store.dump import dump
from raftkv.store.extensions import EXTENSION_TYPES
from raftkv.versions import V9
from tests.unit.machine.shard_machines import DIRECTORY, ShardMachine, group_of


class Node(ShardMachine):
    def __init__(self, *lines):
        super().__init__()
        for line in lines:
            self.run(line)

    @property
    def rule(self):
        return History.find(self.machine.keyspace).rules(0)[0]

    def versions(self, key):
        return [
            (version.cause.decode(), "gap" if version.is_gap else None if version.is_deleted else version.value())
            for version in self.rule.versions_of(key.encode())
        ]

    def fill(self, count, prefix="k:"):
        self.run("MSET " + " ".join(f"{prefix}{number} v" for number in range(count)))

    def settle(self):
        """Apply entries as an idle leader would, and return how many."""
        for entries in range(1000):
            due = self.machine.next_expiry_ms
            if due is None or due > self.now_ms:
                return entries
            self.run("GET tick")
        raise AssertionError("housekeeping does not end")

    def digests(self):
        return self.machine.digest(), full_digest(self.machine)


def test_an_entry_makes_one_version_of_each_key_that_it_changes():
    node = Node("SET k:a 0", "HISTORY.KEEP k:")
    node.run("INCR k:a", "APPEND k:a x", "SET k:temporary 1", "DEL k:temporary", "SET other 1", "DEL k:missing")
    assert node.versions("k:a") == [("baseline", b"0"), ("append", b"1x")]
    assert node.rule.versions == 2


@pytest.mark.parametrize(
    ("line", "last"),
    [
        ("EVAL \"redis.call('SET', 'k:a', 2)\" 0", ("eval", b"2")),
        ("RAFT.AS '~* +@all' user EVAL \"redis.call('SET', 'k:a', 2)\" 0", ("eval", b"2")),
        ("FLUSHDB", ("flushdb", None)),
        ("FLUSHALL", ("flushall", None)),
        ("SWAPDB 0 1", ("swapdb", b"from 1")),
        ("MOVE k:a 2", ("move", None)),
        ("RENAME k:a other", ("rename", None)),
        ("SETBIT k:a 6 1", ("setbit", b"3")),
    ],
)
def test_commands_are_recorded_with_their_cause(line, last):
    node = Node("HISTORY.KEEP k:", "SET k:a 1")
    node.run("SET k:a 'from 1'", database=1)
    node.run(line)
    assert node.versions("k:a") == [("set", b"1"), last]


def test_changes_that_no_command_names_are_recorded():
    node = Node("HISTORY.KEEP k:", "SET k:ttl 1 PX 5", "HSET k:h a 1 b 2", "HPEXPIRE k:h 5 FIELDS 1 a", "SET k:old 1")
    node.run("TS.CREATE source", "TS.CREATE k:sum", "TS.CREATERULE source k:sum AGGREGATION sum 10")
    node.apply(block_group(b"n1", 1, 1, 0, 0, [b"BLPOP", b"k:list", b"0"]))
    node.now_ms += 5
    node.run("RPUSH k:list a b", "TS.ADD source 1 1", "TS.ADD source 11 1")
    node.apply(evict_group(0, [b"k:old"], 0, expiring=False))
    assert node.versions("k:ttl")[-1] == ("expired", None)
    assert node.versions("k:h")[-1] == ("hexpired", HashValue({b"b": b"2"}))
    assert node.versions("k:old")[-1] == ("evicted", None)
    assert [(cause, list(value)) for cause, value in node.versions("k:list")] == [("blpop", [b"b"])]
    assert [(cause, len(value)) for cause, value in node.versions("k:sum")][-1] == ("ts.add", 1)


@pytest.mark.parametrize(
    ("largest", "beyond"),
    [("SETRANGE k:a 65535 x", "APPEND k:a x"), ("RPUSH k:a" + " x" * 1000, "RPUSH k:a x")],
    ids=len,
)
def test_a_large_value_is_a_gap(largest, beyond):
    node = Node("HISTORY.KEEP k:", largest, beyond, "SET k:a small")
    assert [version.is_gap for version in node.rule.versions_of(b"k:a")] == [False, True, False]
    with pytest.raises(CommandError, match=r"TOOOLD .* index 3 is a gap"):
        node.rule.version_at(b"k:a", Point(False, 3))


def test_keys_beyond_the_work_of_an_entry_are_recorded_later(monkeypatch):
    monkeypatch.setattr(state, "RECORDING_WORK", 1)
    node = Node("HISTORY.KEEP k:", "MSET k:a 1 k:b 2")
    node.restart()
    node.settle()
    assert node.versions("k:a") == [("mset", b"1")]
    assert node.versions("k:b") == [("mset", "gap"), ("baseline", b"2")]


@pytest.mark.parametrize("prefix", ["k:", "k:{tag}"])
def test_the_baseline_takes_steps_and_follows_concurrent_changes(prefix):
    node, restarted = Node(), Node()
    for each in (node, restarted):
        each.fill(3000, prefix)
        each.run("HISTORY.KEEP k:")
        assert (each.rule.state, each.rule.versions <= 1000) == ("baseline", True)
        with pytest.raises(CommandError, match="TOOOLD"):
            each.rule.check(Point(False, 2))
    restarted.restart()
    for each in (node, restarted):
        each.run("DEL " + " ".join(f"{prefix}{number}" for number in range(100)), "SET k:new 1")
        assert each.settle() >= 1
        assert (each.rule.state, each.rule.versions) == ("recording", 2901)
        assert each.rule.oldest_index == each.machine.index
    assert node.digests() == restarted.digests()


def test_trimming_by_age_keeps_what_was_current_at_the_horizon():
    node = Node("HISTORY.KEEP k: AGE 10", "MSET k:a 1 k:gone 1", "SET k:a 2", "DEL k:gone")
    node.now_ms += 5000
    node.run("SET k:a 3")
    node.now_ms = node.machine.next_expiry_ms
    node.settle()
    assert node.versions("k:a") == [("set", b"2"), ("set", b"3")]
    assert node.rule.version_at(b"k:gone", Point(False, 4)) is None
    with pytest.raises(CommandError, match=r"TOOOLD .* begins at index 4"):
        node.rule.check(Point(False, 3))
    node.now_ms = node.machine.next_expiry_ms
    node.settle()
    assert (node.rule.versions, node.rule.bytes, node.machine.next_expiry_ms) == (1, VERSION_BYTES + 4, None)


def test_churn_stays_within_the_limit_and_leaves_nothing_behind():
    node = Node("HISTORY.KEEP k: AGE 1 BYTES 20000")
    for number in range(300):
        node.run(f"SET k:{number} v", f"DEL k:{number - 1}")
        assert node.rule.bytes <= 20000
    node.run("FLUSHDB")
    node.now_ms += 2000
    node.settle()
    assert (node.rule.bytes, node.rule.versions, node.rule.checksum, node.rule._by_key) == (0, 0, 0, {})


def test_a_lower_limit_is_reached_in_steps():
    node = Node("HISTORY.KEEP k:")
    for _ in range(40):
        node.fill(100)
    node.run("HISTORY.KEEP k: BYTES 100000")
    assert node.settle() >= 2
    assert (node.rule.state, node.rule.versions) == ("recording", 300)


@pytest.mark.parametrize("filled_first", [True, False])
def test_a_rule_overflows_if_the_current_values_exceed_its_limit(filled_first):
    node = Node()
    node.fill(10 if filled_first else 1)
    node.run("HISTORY.KEEP k: BYTES 2000")
    node.fill(10)
    node.restart()
    assert (node.rule.state, node.rule.bytes, node.machine.next_expiry_ms) == ("overflow", 0, None)
    with pytest.raises(CommandError, match=r"TOOOLD .* higher BYTES"):
        node.rule.check(Point(False, node.machine.index))
    node.run("HISTORY.KEEP k: BYTES 20000")
    assert (node.rule.state, node.rule.versions) == ("recording", 10)


def test_swapping_in_more_keys_than_fit_makes_no_versions(monkeypatch):
    node = Node()
    node.fill(10)
    node.run("SWAPDB 0 1", "HISTORY.KEEP k: BYTES 2000")
    monkeypatch.delattr(state.Recorder, "capture")
    node.run("SWAPDB 0 1")
    node.restart()
    assert (node.rule.state, node.rule.bytes) == ("overflow", 0)


def test_cold_values_give_the_same_versions_and_stay_cold():
    hot, cold = nodes = [Node("SET k:s text", "HSET k:h a 1", "SETRANGE k:large 70000 x") for _ in range(2)]
    database = cold.machine.keyspace[0]
    assert database.spill(ColdStore(MemoryEngine()), [*database.keys()]) == 3
    for node in nodes:
        node.run("HISTORY.KEEP k:")
        node.run("EXPIRE k:h 100")
    assert hot.digests() == cold.digests()
    assert all(is_cold(database.stored(key)) for key in (b"k:s", b"k:h", b"k:large"))


def test_a_loaded_or_rebuilt_state_goes_on_recording():
    node, loaded, rebuilt = nodes = [Node("SET k:a 0", "HISTORY.KEEP k:", "SET k:b 1", "DEL k:a") for _ in range(3)]
    loaded.restart()
    scratch, rebuilt.machine = rebuilt.machine, StateMachine()
    rebuilt.machine.take_over(scratch)
    for each in nodes:
        each.run(*["INCR k:b"] * 10)
    assert node.digests() == loaded.digests() == rebuilt.digests()
    assert loaded.versions("k:b") == [("set", b"1"), ("incr", b"11")]


def test_digests_cover_the_past():
    one, other = (Node("HISTORY.KEEP k:", f"SET k:a {value}", "SET k:a same") for value in "12")
    assert all(mine != theirs for mine, theirs in zip(one.digests(), other.digests(), strict=True))


def test_dropping_the_last_rule_leaves_no_trace():
    plain, used = Node("GET k:a", "SET k:a 1", "GET k:a"), Node("HISTORY.KEEP k:", "SET k:a 1", "HISTORY.DROP k:")
    assert [*used.machine.dump()] == [*plain.machine.dump()]
    assert used.machine.keyspace[0].key_filter is None


def test_a_snapshot_with_an_unknown_extension_is_refused(monkeypatch):
    node = Node("HISTORY.KEEP k:")
    monkeypatch.delitem(EXTENSION_TYPES, History.name)
    with pytest.raises(InvariantError, match="upgrade raftkv"):
        node.restart()


def test_a_large_history_is_written_in_small_records():
    node = Node("HISTORY.KEEP k:")
    for _ in range(40):
        node.run("SETRANGE k:a 60000 x")
    assert max(map(len, History.find(node.machine.keyspace).records())) < 400_000
    assert sum(map(len, dump(node.machine.keyspace))) > 40 * 60000


def test_history_excludes_eventual_databases_and_shards_at_version_9():
    node = Node()
    node.version = V9
    node.run("HISTORY.KEEP k:")
    assert "HISTORY.DROP" in str(node.order(orders.Enlist(0, DIRECTORY)))
    assert "HISTORY.DROP" in str(node.apply(modes_group([0])))
    assert node.apply(modes_group([1])) == 1
    assert "eventual" in node.error("HISTORY.KEEP k:", database=1)


def test_the_accounted_size_is_close_to_the_real_one():
    node = Node("HISTORY.KEEP k:")
    entry = encode_group(group_of("MSET " + " ".join(f"k:{number} {number}" for number in range(3000))))
    node.machine.keyspace[0].set(b"allocates the slots", b"")
    tracemalloc.start()
    try:
        node.machine.apply(2, header(node.now_ms, node.version) + entry)
        with_history, accounted = tracemalloc.get_traced_memory()[0], node.rule.bytes
        node.run("HISTORY.DROP k:")
        freed = with_history - tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert accounted / 2 < freed < accounted


def test_a_key_with_many_versions_is_listed_and_trimmed_like_any_other(monkeypatch):
    def history():
        node = Node("HISTORY.KEEP k: BYTES 5000", *["INCR k:hot"] * 40)
        listed = node.run(f"HISTORY.LIST k:hot COUNT 3 BEFORE {node.machine.index - 2}")
        return type(node.rule.versions_of(b"k:hot")), node.versions("k:hot"), listed, node.digests()

    _, *expected = history()
    monkeypatch.setattr("raftkv.history.rule._LIST_VERSIONS_MAX", 4)
    assert history() == (deque, *expected)


def test_a_flush_sorts_its_keys_in_chunks_with_the_same_result(monkeypatch):
    def flushed():
        node = Node("HISTORY.KEEP k:")
        node.fill(100)
        node.run("FLUSHDB")
        return [*node.rule.all_versions()]

    expected = flushed()
    for module in ("raftkv.history.rule", "raftkv.util.chunking"):
        monkeypatch.setattr(f"{module}.CHUNK_SIZE", 8)
    assert flushed() == expected
