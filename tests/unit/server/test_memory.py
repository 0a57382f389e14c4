"""Memory accounting against tracemalloc, its C and Python versions against each other, and replicated eviction."""

from __future__ import annotations

import gc
import tracemalloc
from random import Random
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv import fast
from raftkv.config import ConfigError, Settings
from raftkv.config.schema import POLICIES
from raftkv.errors import CommandError, InvariantError
from raftkv.fast import plain_accounting
from raftkv.machine.batch import PLAIN, Group, encode_group, header
from raftkv.machine.changes import ChangeCollector, Interest, InterestIndex
from raftkv.machine.components import control_group
from raftkv.machine.machine import StateMachine
from raftkv.machine.memory import MEMORY, evict_group, full_group, settings_group
from raftkv.protocol.encoder import encode_commands
from raftkv.server.memory import MemoryBudget, memory_available
from raftkv.server.memory.budget import MEASURE_INTERVAL_MS
from raftkv.store.index_builds import finish_builds
from raftkv.versions import LATEST
from tests.differential.groups import GROUPS
from tests.unit.fast.fast_twins import FAST_PATH_COMMANDS, NOW_MS

LEDGERS = pytest.mark.parametrize(
    "make", [fast.MemoryAccounting, plain_accounting.MemoryAccounting], ids=["fast", "plain"]
)


def commands(*lines, database=0):
    found = [line.encode().split() if isinstance(line, str) else line for line in lines]
    return Group(PLAIN, database, len(found), encode_commands(found))


class Node:
    """A state machine with a memory budget. With ``quick``, it uses the fast path and builds no replies to writes."""

    def __init__(self, *, quick=True, version=LATEST, **own):
        self.machine = StateMachine(collect_replies=not quick)
        self.version = version
        self.budget = MemoryBudget(Settings(**own), self.machine, dict, 1 << 30, Random(1))
        self.machine.memory.on_settings = self.budget.read_settings

    @property
    def now(self):
        return NOW_MS + 100 * self.machine.index

    def apply(self, *groups):
        return self.machine.apply(self.machine.index + 1, self.entry(groups))

    def entry(self, groups):
        return header(self.now, self.version) + b"".join(map(encode_group, groups))

    def lead(self, *groups, followers=()):
        directives, done = self.budget.directives(self.now, 1 << 20, self.version) or ([], lambda: None)
        results = [item.apply(*directives, *groups) for item in (self, *followers)]
        for item in (self, *followers):
            item.budget.refresh(item.now, 100_000)
        done()
        return results[0][len(directives) :]

    def read(self, line):
        return self.machine.read(0, [line.encode().split()], self.now, Random(1))[0]

    def holds(self, prefix):
        return len(self.read(f"KEYS {prefix}*"))


def sets(prefix, count, more=""):
    return commands(*(f"SET {prefix}{n} {'v' * 100} {more}" for n in range(count)))


# ------------------------------------------------------------------ sizes
FILLS = {
    "string": ("APPEND {key} {text}",),
    "expiring string": ("SET {key} {text} EX 100",),
    "list": ("RPUSH {key} {text}",),
    "hash": ("HSET {key} field{n} {text}",),
    "set": ("SADD {key} {text}",),
    "zset": ("ZADD {key} {n}.5 {text}",),
    "zset with index": ("ZADD {key} {n}.5 {text}", "ZRANGE {key} 0 0"),
    "document": ('JSON.MERGE {key} $ {{"field{n}":"{text}"}}',),
    "stream": ("XADD {key} * field {text}",),
    "stream with group": (
        "XADD {key} * field {text}",
        "XGROUP CREATE {key} gg 0",
        "XREADGROUP GROUP gg cc STREAMS {key} >",
    ),
}


@pytest.mark.parametrize(
    ("kind", "keys", "elements"),
    [
        (kind, *shape)
        for kind in FILLS
        for shape in ((250, 1), (30, 20), (1, 1200))
        if "expiring" not in kind or shape[1] == 1
    ],
)
def test_memory_usage_is_right_within_a_tenth(kind, keys, elements):
    node, (fill, *then) = Node(), FILLS[kind]
    names = [f"{{slot}}:{n}" for n in range(keys)]  # one dict, as full as those of a large database

    def group(names):
        lines = [fill.format(key=key, n=n, text=f"e{n}" + "x" * (n * n % 97)) for key in names for n in range(elements)]
        return commands(*lines, *(line.format(key=key) for key in names for line in then))

    node.apply(group(["warm"]))
    entry = group(names)
    gc.freeze()  # collections only have to empty the interpreter's lists of free objects
    gc.collect()
    tracemalloc.start()
    try:
        node.apply(entry)
        gc.collect()
        real = sum(-(-trace.size // 16) * 16 for trace in tracemalloc.take_snapshot().traces)
    finally:
        tracemalloc.stop()
        gc.unfreeze()
    assert sum(node.read(f"MEMORY USAGE {key}") for key in names) == pytest.approx(real, rel=0.1)


def test_a_modified_document_has_the_same_size_as_its_copy():
    node = Node()
    node.apply(commands(f'JSON.SET old $ {{"long":"{"x" * 2000}","list":["aa","b"],"gone":{{"name":"text"}}}}'))
    node.apply(commands("JSON.DEL old $.gone", 'JSON.STRAPPEND old $.list[*] "c"', "COPY old new"))
    assert [node.machine.keyspace[0].get(key).strings for key in (b"old", b"new")] == [5, 5]
    assert node.read("MEMORY USAGE old") == node.read("MEMORY USAGE new")


def test_a_log_entry_does_not_depend_on_node_local_access_data():
    found = []
    for policy in ("noeviction", "allkeys-lru", "allkeys-lfu", "allkeys-learned"):
        node = Node(quick=False, maxmemory_policy=policy)
        node.lead(commands("SET key value"))
        node.read("GET key")
        node.budget.refresh(node.now + 5000)
        found.append(
            list(map(str, node.apply(commands("MEMORY USAGE key", "OBJECT IDLETIME key", "OBJECT FREQ key"))[0]))
        )
    assert found[0] == found[1] == found[2] == found[3]
    assert found[0][:2] == ["74", "0"], "as in logs that were written before"


def test_the_fast_path_computes_the_same_sizes_as_python():
    node = Node(maxmemory="1gb")
    for line in ("HSET hash f{0} value{0}", "RPUSH list value{0}", "HDEL hash f{0}", "LPOP list"):
        for n in range(80):
            node.lead(commands(line.format(n)))
            weighed = sum(node.read(f"MEMORY USAGE {key}") or 0 for key in ("hash", "list"))
            assert 0 <= weighed - node.budget.used < 32


def test_a_large_value_whose_elements_grow_is_measured_again():
    node = Node(maxmemory="1gb")
    node.lead(commands(*(f"HSET hash f{n} v" for n in range(1000))))
    node.lead(commands("HSET hash f500 " + "x" * 1_000_000))
    assert node.budget.used == pytest.approx(node.read("MEMORY USAGE hash"), abs=16)
    node.lead(commands("DEL hash"))
    assert node.budget.used == 0


# ------------------------------------------------------------------ accounting
@settings(max_examples=5, deadline=None)
@given(seed=st.integers())
@patch.object(plain_accounting, "weigh_key", fast.weigh_key)  # the two forms lay keys out differently
def test_c_and_python_accounting_agree(seed):
    rng, twins = Random(seed), (fast.MemoryAccounting(1), plain_accounting.MemoryAccounting(1))
    for step in range(6000):
        key = b"%d" % rng.randrange(1500)
        calls = [
            ("stored", key, bytes(rng.randrange(600))),
            ("stored", key, {}),
            ("use", key, True),
            ("resize", key, step),
        ]
        name, *words = rng.choice(
            [*calls, ("merge_reads", [key], b"\x09"), *[("forget", key)] * (1 if step < 3000 else 20)]
        )
        for accounting in twins:
            accounting.now_ms, accounting.by_frequency, accounting.decay_ms = step, True, 700
            getattr(accounting, name)(*words)
        quick, slow = (
            (accounting.total, len(accounting), accounting.row(key), accounting.take_reads()) for accounting in twins
        )
        assert quick == slow
    quick, slow = ((sorted(accounting.coldest(9999, 9999, {b"1"})), accounting.changed) for accounting in twins)
    assert quick == slow


@LEDGERS
def test_the_counter_grows_slowly_and_decays(make):
    ledger = make(1)
    ledger.by_frequency, ledger.log_factor, ledger.decay_ms = True, 10, 60_000
    ledger.stored(b"k", b"v")
    for _ in range(1000):
        ledger.use(b"k", False)
    count = ledger.row(b"k")[2]
    assert 14 <= count <= 25
    ledger.now_ms = 180_000
    assert ledger.row(b"k")[1:] == (180_000, count - 3)


@pytest.mark.parametrize("quick", [True, False])
def test_a_command_counts_as_one_access_and_introspection_as_none(quick):
    node = Node(quick=quick, maxmemory_policy="allkeys-lfu", lfu_log_factor=0, lfu_decay_time=0)
    node.lead(commands("SET old 1", "FLUSHALL", "SET key 1", "INCR key", "GET key", "TOUCH key", "EXPIRE key 99"))
    node.lead(commands("EXISTS key", "TYPE key", "TTL key", "MEMORY USAGE key", "SCAN 0 TYPE string"))
    assert node.read("OBJECT FREQ key") == 5 + 4


# ------------------------------------------------------------------ eviction
@pytest.mark.parametrize("policy", [*POLICIES, "allkeys-learned"])
def test_replicas_stay_equal_with_correct_usage_under_any_leader(policy):
    rng = Random(policy)
    nodes = [Node(quick=quick, maxmemory=3000, maxmemory_policy=policy) for quick in (True, False)]
    blind, was_full = Node(), False
    for step in range(60):
        leader, other = rng.sample(nodes, 2)
        random = commands(
            *rng.choice((FAST_PATH_COMMANDS, rng.choice(GROUPS))).generate(rng, 20), database=rng.randrange(2)
        )
        leader.lead(sets(f"{step}:", 3, "EX 100"), random, followers=(other, blind))
        was_full |= blind.machine.memory.full
        if step == 30:
            other.machine.load(list(leader.machine.dump()))
        for usage in leader.budget.usages.values():
            assert len(usage.ledger) == usage.database.size
    assert len({(node.machine.digest(), node.machine.memory.checksum) for node in (*nodes, blind)}) == 1
    assert was_full if policy == "noeviction" else blind.machine.memory.evicted_keys
    for usage in nodes[0].budget.usages.values():
        real = sum(usage.database.weigh(*item) for item in usage.database.items())
        assert usage.ledger.total == pytest.approx(real, rel=0.2)  # a read may have built an index


@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-lfu", "volatile-lru", "volatile-lfu", "volatile-ttl"])
def test_each_policy_keeps_the_right_keys(policy):
    node = Node(maxmemory="500kb", maxmemory_policy=policy)
    node.lead(sets("hot", 100, "EX 9000"), sets("lasting", 100))
    for step in range(60):
        node.read("MGET " + " ".join(f"hot{n}" for n in range(100)))
        node.lead(sets(f"cold{step}:", 60, "EX 100"))
    node.lead()
    assert 0 <= node.budget.limit - node.budget.used < 1000
    assert node.holds("hot") == 100
    assert node.holds("lasting") == 100 if policy.startswith("volatile") else node.holds("lasting") < 10


def test_small_entries_share_an_eviction_and_little_memory_stays_unused():
    node, evictions = Node(maxmemory="1mb", maxmemory_policy="allkeys-lru"), set()
    node.lead(sets("old", 6000))
    for step in range(100):
        node.lead(sets(f"new{step}:", 1))
        evictions.add(node.machine.memory.evicted_keys)
        assert -500 < node.budget.limit - node.budget.used < 4096
    assert 5 < len(evictions) < 15


def test_memory_is_not_full_when_less_than_the_minimum_eviction_suffices():
    node = Node(maxmemory_policy="volatile-lru")
    node.lead(sets("lasting", 2000), sets("passing", 1, "EX 100"))
    node.lead(settings_group({"maxmemory": str(node.budget.used - 1)}))
    node.lead()
    assert (node.holds("passing"), node.machine.memory.full) == (0, False)


@pytest.mark.parametrize("cold", [0, 1])
def test_the_coldest_keys_are_evicted_from_any_database(cold):
    node = Node(maxmemory_policy="allkeys-lru")
    for database in (cold, 1 - cold):
        node.lead(commands(*(f"SET key{n:03} value" for n in range(400)), database=database))
    node.lead(settings_group({"maxmemory": str(node.budget.used * 7 // 8)}))
    node.lead()
    assert [node.machine.keyspace[number].size for number in (cold, 1 - cold)] == [300, 400]


def test_a_victim_that_lost_its_ttl_meanwhile_is_kept():
    node = Node(maxmemory=1, maxmemory_policy="volatile-lru")
    node.lead(sets("key", 3, "EX 100"))
    directives, _ = node.budget.directives(node.now, 0)
    node.apply(commands("PERSIST key0", "SET key1 new"), *directives)
    assert sorted(node.read("KEYS *")) == [b"key0", b"key1"]


def test_a_directive_is_ignored_when_the_settings_have_changed_meanwhile():
    node = Node(maxmemory=1, maxmemory_policy="allkeys-lru")
    node.lead(sets("key", 3))
    directives, _ = node.budget.directives(node.now, 0)
    node.apply(settings_group({"maxmemory_policy": "noeviction"}), *directives)
    assert node.holds("key") == 3


def test_an_eviction_in_flight_is_repeated_only_if_it_fails():
    node = Node(maxmemory="10kb", maxmemory_policy="allkeys-random")
    node.lead(sets("key", 100))
    groups, failed = node.budget.directives(node.now, 0)
    node.apply(*(group for group in groups if b"JOBS" in group.data))  # the cache has become too full for a branch
    assert node.budget.directives(node.now, 0) is None
    failed()
    assert node.budget.directives(node.now, 0) is not None


def test_a_limit_on_much_data_is_reached_in_steps_without_refusals():
    node = Node()
    node.lead(sets("key", 20_000), settings_group({"maxmemory": "1mb", "maxmemory_policy": "allkeys-lru"}))
    assert not node.budget.complete
    while node.budget.is_due or not node.budget.complete:
        before = node.read("DBSIZE")
        node.lead()
        assert before - node.read("DBSIZE") < 3000
        assert not node.machine.memory.full
    assert 0 <= node.budget.limit - node.budget.used < 1000
    node.lead(settings_group({"maxmemory": "", "maxmemory_policy": ""}))
    assert (node.machine.keyspace[0].ledger, node.machine.memory.packed()) == (None, b"")


def test_an_index_counts_and_loses_what_is_evicted():
    node = Node(maxmemory_policy="allkeys-lru")
    node.lead(commands(*(f'JSON.SET users:{n} $ {{"age":{n}}}' for n in range(200))))
    before = node.budget.used
    node.lead(commands("JSON.INDEX ADD users $.age"), settings_group({"maxmemory": str(before)}))
    finish_builds(node.machine.keyspace[0])
    node.lead()
    assert node.budget.used == pytest.approx(before, rel=0.02)
    assert len(node.machine.keyspace[0].collections.by_name[b"users"].keys) == node.holds("users") < 150


def test_watchers_see_eviction_as_the_cause():
    node, interests = Node(), InterestIndex()
    interests.add("me", [Interest(0, b"key", True)])
    changes = ChangeCollector(node.machine, interests)
    node.apply(sets("key", 2))
    node.machine.observe(changes, wanted=True)
    node.apply(evict_group(0, [b"key1", b"key7"], 0, expiring=False))
    assert changes.take() == {2: [(0, b"key1", b"evicted", b"none", None, None)]}


def test_invalid_directives_get_an_error_and_truncated_snapshots_raise():
    node = Node()
    for words in ((), (b"FULL",), (b"SET", b"maxmemory"), (b"EVICT", b"0", b"ALL")):
        assert isinstance(node.apply(control_group(MEMORY, *words))[0], CommandError)
    node.apply(settings_group({"maxmemory_policy": "of-tomorrow"}), full_group(full=True))
    assert node.budget.settings.maxmemory_policy == "noeviction"
    packed = node.machine.memory.packed()
    for end in range(1, len(packed)):
        with pytest.raises(InvariantError):
            node.machine.memory.restore(packed[:end], node.machine.keyspace)


# ------------------------------------------------------------------ limits
@pytest.mark.parametrize(
    ("groups", "files"),
    [
        ("0::/", {"memory.max": "4096"}),
        ("0::/pod/box", {"pod/memory.max": "4096", "pod/box/memory.max": "max"}),
        ("5:cpu:/x\n4:memory:/docker/abc\n0::/", {"memory/memory.limit_in_bytes": "4096"}),
        (
            "4:memory:/a:b",
            {"memory/memory.limit_in_bytes": str(2**63 - 4096), "memory/a:b/memory.limit_in_bytes": "4096"},
        ),
    ],
)
def test_the_limit_of_a_control_group_is_found(tmp_path, groups, files):
    assert memory_available(tmp_path) > 1 << 28
    for name, text in {"proc/self/cgroup": groups, **{f"sys/fs/cgroup/{n}": t for n, t in files.items()}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert memory_available(tmp_path) == 4096


def test_a_limit_is_bytes_or_a_share():
    assert [Node(maxmemory=item).budget.limit >> 20 for item in ("512MB", "75%", 0)] == [512, 768, 0]
    for wrong in ("0%", "101%", "%", "-1", "much"):
        with pytest.raises(ConfigError, match="1% to 100%"):
            Settings(maxmemory=wrong)


def test_history_counts_towards_the_limit():
    node = Node(maxmemory=1 << 20)
    node.lead(commands("HISTORY.KEEP k"))
    node.lead(commands(f"SET k {'v' * 50_000}"))
    before = node.budget.used
    node.lead(commands(f"SET k {'w' * 50_000}"))
    assert 50_000 < node.budget.used - before < 51_000
    node.lead(commands("HISTORY.DROP k"))
    assert node.budget.used < before - 50_000


@pytest.mark.parametrize("policy", ["noeviction", "allkeys-lru"])
def test_no_directive_is_due_while_measuring_is_skipped(policy):
    lines = "SET {n} v|HSET {n} f v|XADD {n} * f v|TS.CREATE {n}|PFADD {n} x|SETBIT {n} 3000000 1|VADD {n} VALUES 1 1 e"
    rng, skipped = Random(1), 0
    node, twin = (Node(maxmemory=f"{24 << 20}", maxmemory_policy=policy) for _ in range(2))
    for number in range(900):
        group = commands(rng.choice(lines.split("|")).format(n=number))
        directives, done = twin.budget.directives(NOW_MS, len(group.data)) or ([], lambda: None)
        if node.budget.skips_measuring(NOW_MS, len(group.data)):
            skipped += 1
            assert directives == []
        else:
            (node.budget.directives(NOW_MS, len(group.data)) or (None, lambda: None))[1]()
        node.apply(*directives, group)
        twin.apply(*directives, group)
        done()
    assert skipped > 100
    assert twin.machine.memory.full or twin.machine.memory.evicted_keys


def test_the_memory_is_measured_again_after_a_while_or_a_change():
    node = Node(maxmemory=f"{1 << 30}")

    def skips_after(change, elapsed_ms=0):
        for _ in range(2):
            node.lead(commands("SET k v"))
        node.budget.directives(NOW_MS, 10)
        change()
        return node.budget.skips_measuring(NOW_MS + elapsed_ms, 10)

    assert skips_after(lambda: None)
    assert not skips_after(lambda: None, MEASURE_INTERVAL_MS)
    assert not skips_after(lambda: node.budget.set_peer_limit(1 << 29))
    assert not skips_after(node.budget.read_settings)
    assert not skips_after(lambda: node.apply(commands("FT.CREATE index SCHEMA name TEXT")))
