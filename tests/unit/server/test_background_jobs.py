"""Index builds and history baselines stop at maxmemory, alike on all replicas, and expiry defers its index updates."""

from __future__ import annotations

from random import Random

import pytest

from chaos.fuzz.indexes import advance_builds, contents, restart_builds
from chaos.tier import MemoryEngine
from raftkv.commands.search import lookup
from raftkv.config import Settings
from raftkv.errors import module_error
from raftkv.history import state
from raftkv.machine.components import control_group
from raftkv.machine.machine import StateMachine
from raftkv.machine.memory import MEMORY, settings_group
from raftkv.machine.transactions import DISCARDED
from raftkv.server.memory import MemoryBudget
from raftkv.store import index_builds
from raftkv.store.cold import ColdStore, Placement
from raftkv.store.dump import dump
from raftkv.store.index_builds import all_indexes, finish_builds
from raftkv.store.loader import load
from raftkv.versions import V9, V10
from tests.unit.machine.test_growth import transaction
from tests.unit.server.test_memory import Node, commands

LIMIT = 1 << 20
DOCUMENTS = 300
WORDS = ",".join(map(str, range(300)))
CREATE, COUNT = "FT.CREATE i SCHEMA t TEXT", "FT.SEARCH i 7 LIMIT 0 0"
HASHES = [f"HSET d:{n} t {WORDS} id {n}" for n in range(DOCUMENTS)]


class Pair:
    """A leader, and a follower without a limit of its own, which must give the same replies."""

    def __init__(self, **settings):
        self.leader, self.follower = Node(quick=False, **settings), Node(quick=False)
        self.follower.version = self.leader.version

    def apply(self, group):
        directives, done = self.leader.budget.directives(self.leader.now, 1 << 20, self.leader.version) or ([], int)
        ours, theirs = (node.apply(*directives, group)[-1] for node in (self.leader, self.follower))
        done()
        assert repr(ours) == repr(theirs)
        assert self.leader.machine.memory.packed() == self.follower.machine.memory.packed()
        return ours

    def run(self, *lines):
        """Return the last reply of a transaction, or the error that has discarded it."""
        replies = self.apply(transaction(*lines))
        return replies[-1] if type(replies) is list else module_error(replies.message.removeprefix(DISCARDED))

    def restart_follower(self):
        self.follower = Node(quick=False)
        self.follower.machine.load(self.leader.machine.dump())


def index_of(node):
    return all_indexes(node.machine.keyspace)[0][1]


def code(reply):
    return getattr(reply, "code", None)


@pytest.mark.parametrize("query", [COUNT, "FT.INFO i", "FT.DROPINDEX i DD"])
def test_a_logged_command_does_not_stop_the_nodes_for_a_long_build(query, monkeypatch):
    monkeypatch.setattr("raftkv.commands.index_builds.LOGGED_BUILD_KEYS_MAX", 10)
    pair, old = Pair(maxmemory=64 * LIMIT), Pair(maxmemory=64 * LIMIT)
    old.leader.version = old.follower.version = V10
    for each in (pair, old):
        each.run(*HASHES[:11], CREATE)
    assert code(old.run(query)) is None
    finish_builds(pair.follower.machine.keyspace[0])
    assert "still being built" in pair.run("SET k v", query).message
    assert (index_of(pair.leader).build.examined, pair.run("EXISTS k")) == (0, 0)
    finish_builds(pair.leader.machine.keyspace[0])
    pair.restart_follower()
    assert code(pair.run(query)) is None


@pytest.mark.parametrize("query", [COUNT, "FT.INFO i", "FT.DROPINDEX i DD"])
def test_a_logged_command_builds_an_index_only_as_far_as_it_fits(query):
    pair = Pair(maxmemory=LIMIT)
    pair.run(*HASHES)
    assert code(pair.run(CREATE, query)) == "OOM"
    assert not all_indexes(pair.leader.machine.keyspace)
    pair.run(CREATE)
    assert code(pair.run(query)) == "OOM"
    pair.restart_follower()
    finish_builds(pair.follower.machine.keyspace[0])
    for _ in range(5):
        assert "index 'i' is paused" in str(pair.run(query))
    assert pair.leader.budget.used < 1.5 * LIMIT
    assert not pair.leader.budget.may_build(True)
    pair.apply(settings_group({"maxmemory": "64mb"}))
    assert code(pair.run(query)) is None


@pytest.mark.extended
def test_json_indexes_share_one_limit():
    pair = Pair(maxmemory=LIMIT)
    pair.run(*(f"JSON.SET d:{n} $ [{WORDS}]" for n in range(20)))
    lines = [line for n in range(8) for line in (f"JSON.INDEX ADD {n} $[*] PREFIX d:", f"JSON.INDEX LIST {n}")]
    assert str(pair.apply(transaction(*lines))).startswith(f"EXECABORT {DISCARDED}OOM")
    assert pair.leader.machine.keyspace[0].collections is None
    replies = pair.apply(commands(*lines))
    assert [*map(code, replies[:6])] == [None] * 5 + ["OOM"]
    assert pair.leader.machine.keyspace[0].collections.memory < 1.5 * LIMIT


def test_a_complete_index_answers_while_memory_is_full():
    pair = Pair(maxmemory=LIMIT)
    pair.run(CREATE, *HASHES)
    restart_builds(pair.follower.machine)
    assert code(pair.run(COUNT)) is None
    assert pair.leader.machine.memory.full


def test_version_9_has_no_job_limits():
    pair = Pair(maxmemory=LIMIT, version=V9)
    assert code(pair.run(*HASHES, CREATE, COUNT)) is None
    assert pair.leader.machine.memory.packed()[0] == 0x93  # an array of three


def test_unreadable_job_limits_are_refused():
    assert "cannot be read" in str(Pair().apply(control_group(MEMORY, b"JOBS", b"\x91")))


def test_a_tiered_node_leaves_a_large_index_to_the_background_when_it_loads():
    node = Node()
    vectors = (f"HSET d:{n} v {'a' * 40_000}" for n in range(DOCUMENTS))
    node.apply(commands("FT.CREATE i SCHEMA v VECTOR FLAT 6 TYPE FLOAT32 DIM 10000 DISTANCE_METRIC L2", *vectors))
    database = load(dump(node.machine.keyspace), Placement(ColdStore(MemoryEngine()), LIMIT))[0]
    assert database.collections.memory < index_of(node).memory / 2
    finish_builds(database)
    assert contents(database.collections.all[0]) == contents(index_of(node))


def test_a_baseline_pauses_and_resumes(monkeypatch):
    monkeypatch.setattr(state, "SCANNING_WORK", 500)
    pair = Pair(maxmemory=LIMIT)
    pair.run(*(f"SET d:{n} {'v' * 9000}" for n in range(100)), "HISTORY.KEEP d:")

    def final_state():
        return [pair.run("HISTORY.INFO") for _ in range(15)][-1][0][b"state"]

    assert final_state() == b"paused"
    assert pair.leader.budget.used < 1.4 * LIMIT
    assert pair.leader.machine.next_expiry_ms is None
    assert not pair.leader.budget.can_resume_jobs
    pair.restart_follower()
    assert "raise maxmemory" in str(pair.run("DEL d:1", "HISTORY.LIST d:2"))
    pair.apply(settings_group({"maxmemory": "0"}))
    assert pair.leader.budget.can_resume_jobs
    assert final_state() == b"recording"
    assert pair.run("HISTORY.INFO")[0][b"versions"] == 99
    assert pair.leader.machine.memory.job_limits is None


@pytest.mark.parametrize("expire", ["PEXPIRE d:{} 50", "HPEXPIRE d:{} 50 FIELDS 1 t"])
def test_mass_expiry_leaves_index_updates_to_the_build(monkeypatch, expire):
    monkeypatch.setattr(index_builds, "_STEP_KEYS", DOCUMENTS // 2)
    pair = Pair(maxmemory=64 * LIMIT)
    pair.run(CREATE, *HASHES, *map(expire.format, range(1, DOCUMENTS)))
    pair.run("DBSIZE")
    outdated = index_of(pair.leader).build.outdated[0].decode()
    advance_builds(pair.follower.machine, 1 << 30)
    pair.run(f"COPY d:0 {outdated} REPLACE")
    pair.run(COUNT)
    found = contents(index_of(pair.leader))
    restart_builds(pair.leader.machine)
    finish_builds(pair.leader.machine.keyspace[0])
    assert found == contents(index_of(pair.leader))


def test_outdated_entries_do_not_pile_up(monkeypatch):
    monkeypatch.setattr(index_builds, "_STEP_KEYS", 1)
    node = Node()
    node.apply(commands(CREATE))
    for entry in range(30):
        node.apply(commands(*(f"HSETEX {entry}:{n} PX 50 FIELDS 1 t word" for n in range(10))))
    assert len(index_of(node).keys) <= 30


@pytest.mark.parametrize(("settings", "expected"), [({}, "TRYAGAIN"), ({"version": V9}, None)])
def test_a_query_hides_only_a_bounded_amount_of_expired_fields(monkeypatch, settings, expected):
    monkeypatch.setattr(lookup, "OUTDATED_BYTES_MAX", 1000)
    pair = Pair(**settings)
    pair.run(CREATE, *(f"HSETEX {n} PX 50 FIELDS 1 t word" for n in range(DOCUMENTS)))
    assert [code(pair.run(COUNT)) for _ in range(2)] == [expected, None]


@pytest.mark.parametrize(("resident", "spare"), [(0, 448), (105, 448), (330, 160), (1000, 64)])
def test_what_else_the_process_holds_comes_out_of_the_spare_ram(resident, spare):
    budget = MemoryBudget(Settings(maxmemory=448 << 20), StateMachine(), dict, 1 << 30, Random(0))
    budget.resident_bytes = resident << 20
    assert budget.spare_bytes == spare << 20
