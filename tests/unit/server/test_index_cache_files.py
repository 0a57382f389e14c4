"""When a node writes, uses and deletes the files of its index cache."""

import asyncio
import weakref
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftkv.config import Settings
from raftkv.server import index_cache
from raftkv.server.memory.budget import MemoryBudget
from raftkv.server.vectors import VectorIndexer
from raftkv.store import index_builds
from raftkv.vectors import indexing, search
from raftkv.vectors.graph import Graph
from tests.unit.commands.json_nodes import Node
from tests.unit.vectors.test_graph import SIZE, Indexed

needs_graphs = pytest.mark.skipif(not indexing.is_available(), reason="needs the extra 'vectors'")


@pytest.fixture(autouse=True)
def small_indexes_get_files(monkeypatch):
    monkeypatch.setattr(index_cache, "DOCUMENTS_MIN", 10)
    monkeypatch.setattr(index_builds, "restorers", [])
    monkeypatch.setattr(indexing, "ELEMENTS_MIN", 500)
    monkeypatch.setattr(indexing, "searched", weakref.WeakSet())
    monkeypatch.setattr(search, "_GRAPH_SHARE_MAX", 0.2)


class Host:
    def __init__(self, directory, node):
        self.now_s, self.is_sound, self.log, self.folder = 0, True, Mock(), directory / index_cache.FOLDER
        self.room = SimpleNamespace(available=2**40, resident_bytes=0, tiers=False, may_build=lambda _: False)
        self.cache = index_cache.IndexCache(str(directory), lambda: self.now_s, self.log)
        self.cache.connect(node.machine, self.room, lambda: True, lambda: self.is_sound)

    def refresh(self):
        asyncio.run(self.cache.refresh())
        return {path: path.read_bytes() for path in self.folder.glob("*")}


def restart(directory, node):
    host = Host(directory, node)
    node.machine.load([*node.machine.dump()])
    indexing.searched.clear()
    host.cache.load_graphs()
    return host


@pytest.fixture
def node():
    node = Node()
    node.apply("FT.CREATE i SCHEMA t TEXT", *(f"HSET {n} t word" for n in range(100)))
    return node


def test_a_private_file_follows_its_index(tmp_path, node):
    host = Host(tmp_path, node)
    (path,) = first = host.refresh()
    assert (path.stat().st_mode & 0o777, host.folder.stat().st_mode & 0o777) == (0o600, 0o700)
    node("DEL 0")
    path.with_suffix(".part").touch()
    assert host.refresh() == first
    host.now_s += index_cache.AGE_MAX_S + 1
    assert (second := host.refresh()) != first
    node("DEL 1 2 3")
    assert (third := host.refresh()) != second
    path.unlink()
    assert host.refresh() == third
    node("FT.DROPINDEX i")
    assert not host.refresh()


def test_files_need_a_sound_state_and_spare_memory_and_disk(tmp_path, node):
    host = Host(tmp_path, node)
    host.is_sound = False
    assert not host.refresh()
    host.is_sound, host.room.resident_bytes = True, 2**40
    assert not host.refresh()
    host.room.resident_bytes = 0
    assert host.refresh()
    host.cache.apply_settings(SimpleNamespace(disk_high_bytes=2**60))
    assert not host.refresh()


def test_a_failure_to_write_is_reported_once(tmp_path, node):
    host = Host(tmp_path, node)
    host.folder.touch()
    host.refresh()
    host.refresh()
    assert host.log.warning.call_count == 1


def test_an_index_that_waited_for_its_file_is_not_paused_at_maxmemory(tmp_path, node):
    files = Host(tmp_path, node).refresh()
    host = restart(tmp_path, node)
    assert host.refresh() == files
    assert (host.cache.may_build(False), host.cache.may_build(True)) == (True, False)
    index_builds.finish_builds(node.machine.keyspace[0])
    assert not host.cache.may_build(False)


def test_the_file_of_a_pending_restore_survives_a_swap(tmp_path, node):
    files = Host(tmp_path, node).refresh()
    host = restart(tmp_path, node)
    node("SWAPDB 0 1")
    assert host.refresh() == files
    index_builds.finish_builds(node.machine.keyspace[1])
    assert (host.log.info.call_count, host.log.warning.call_count) == (1, 0)


@pytest.mark.parametrize("policy", ["noeviction", "allkeys-lru"])
def test_writes_cannot_take_the_memory_of_an_index_that_is_not_back(tmp_path, node, policy):
    Host(tmp_path, node).refresh()
    host = restart(tmp_path, node)
    settings = Settings(maxmemory=2**30, maxmemory_policy=policy)
    budget = MemoryBudget(settings, node.machine, dict, 2**32, Random(0))
    host.cache.connect(node.machine, budget, lambda: True, lambda: True)

    def used():
        budget.refresh(0)
        return budget.used

    before = used()
    index_builds.finish_builds(node.machine.keyspace[0])
    assert (used() == before) == (policy == "noeviction")  # an outdated file must not cause evictions


def count_insertions(host, node, monkeypatch):
    counts, insert = [], Graph.insert
    monkeypatch.setattr(Graph, "insert", lambda graph: counts.append(len(graph._batch)) or insert(graph))
    node.read("VSIM k ELE 100")
    asyncio.run(VectorIndexer(host.cache.restore_graph).catch_up())
    assert not node.vectors.graphs[0].pending
    assert node.recall() >= 0.95
    return sum(counts)


@needs_graphs
@pytest.mark.parametrize("quantization", ["Q8", "NOQUANT", "BIN"])
def test_a_restored_graph_inserts_only_what_has_changed(tmp_path, monkeypatch, quantization):
    node = Indexed(quantization)
    node("VREM k 20")
    (path,) = Host(tmp_path, node).refresh()
    assert path.stat().st_mode & 0o777 == 0o600
    node.add([*range(10), *range(SIZE, SIZE + 5)])
    node("VREM k 21")
    host = restart(tmp_path, node)
    assert count_insertions(host, node, monkeypatch) == 15
    assert [*host.refresh()] == [path]


@needs_graphs
@pytest.mark.parametrize("fault", ["flipped", "cut", "other vectors"])
def test_a_graph_with_an_unusable_file_is_built(tmp_path, monkeypatch, fault):
    node = Indexed()
    ((path, content),) = Host(tmp_path, node).refresh().items()
    if fault == "other vectors":
        node.add(range(SIZE))
    else:
        path.write_bytes(content[:-20] if fault == "cut" else bytes([content[0] ^ 1]) + content[1:])
    host = restart(tmp_path, node)
    assert count_insertions(host, node, monkeypatch) == SIZE
    assert (path in host.refresh()) == (fault == "other vectors")
    host.now_s += index_cache.UNCLAIMED_S + 1
    (remaining,) = host.refresh()
    assert remaining != path
