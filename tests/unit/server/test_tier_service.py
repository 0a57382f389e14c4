"""The memory budget and the tier service together, on an engine without a disk."""

import asyncio
import errno
import subprocess
import sys
from functools import wraps
from itertools import count
from unittest.mock import Mock

import pytest

from chaos.tier import MemoryEngine
from raftkv.config import Settings
from raftkv.errors import CommandError
from raftkv.machine.batch import PLAIN, Group
from raftkv.machine.memory import settings_group
from raftkv.machine.required_versions import group_requirement
from raftkv.protocol.encoder import encode_commands
from raftkv.server.disk import TierStorage, tier_storage
from raftkv.server.memory import HeapTrimmer
from raftkv.server.tier import TierService, TierStats
from raftkv.store.cold import BATCH_BYTES
from raftkv.util.setting_types import MIB
from raftkv.versions import V7, V8, V10, V11
from tests.unit.server.test_memory import Node, commands, sets

VALUE = "v" * 4000


def on_a_loop(test):
    return wraps(test)(lambda: asyncio.run(test()))


class Engine(MemoryEngine):
    memory_bytes = reserved_bytes = disk_bytes = 0
    is_held = False
    error = None

    def __init__(self, *_settings):
        super().__init__()

    def write(self, records):
        if self.error is not None:
            raise self.error
        super().write(records)

    def close(self):
        self.records.clear()


@pytest.fixture(autouse=True)
def _engine_without_a_disk(monkeypatch):
    monkeypatch.setattr(tier_storage, "RocksEngine", Engine)
    monkeypatch.setattr(tier_storage, "is_available", lambda: True)
    monkeypatch.setattr(tier_storage, "share_with_children", Mock())
    monkeypatch.setattr(tier_storage, "exit_for_damaged_tier", Mock())


class TieredNode(Node):
    def __init__(self, version=V8, maxmemory=MIB, maxmemory_policy="tier"):
        own = {"maxmemory": maxmemory, "maxmemory_policy": maxmemory_policy}
        super().__init__(quick=False, version=version, **own)
        self.storage = TierStorage(Settings(**own))
        self.tier = TierService(self.storage, self.budget, self.machine, lambda: self.now / 1000, Mock())

    def fill(self, prefix="k", count=1000):
        """Write large values, and return whether all were accepted."""
        batches = (commands(*(f"SET {prefix}{n} {VALUE}" for n in range(at, at + 50))) for at in range(0, count, 50))
        return not sum(isinstance(reply, CommandError) for batch in batches for reply in self.lead(batch)[0])

    async def settle(self, condition):
        async with asyncio.timeout(20):
            while not condition():
                self.tier.step()
                await asyncio.sleep(0.001)


@on_a_loop
async def test_memory_stays_within_the_limit_and_nothing_is_evicted():
    node = TieredNode()
    assert node.fill()
    stats = node.tier.stats()
    assert 0.9 * MIB < node.budget.used <= MIB
    assert (node.holds("k"), stats.cold_bytes, stats.writes) == (1000, 4000 * stats.cold_keys, stats.cold_keys)
    assert stats.pinned_bytes + stats.hot_bytes == node.budget.used
    assert 80_000 < stats.pinned_bytes < 400_000
    assert (node.budget.above_warning, node.budget.free_bytes) == (False, None)


@on_a_loop
async def test_memory_is_full_only_when_nothing_can_move():
    node = TieredNode()
    assert node.fill()
    for batch in range(100):
        if node.machine.memory.full:
            break
        node.lead(sets(f"tiny{batch}:", 200))
    assert (node.machine.memory.full, node.budget.above_warning, node.tier.stats().hot_bytes) == (True, True, 0)
    node.lead(commands("FLUSHALL"))
    assert node.fill()


@on_a_loop
async def test_below_cluster_version_8_the_policy_is_noeviction():
    node = TieredNode(version=V7)
    assert not node.fill()
    assert node.tier.store is None
    node.version = V8
    node.lead()
    assert node.fill()
    assert group_requirement(settings_group({"maxmemory": "1", "maxmemory_policy": "tier"})).version == V8
    assert group_requirement(settings_group({"maxmemory_policy": "allkeys-lru"})).version < V8


def push_backlog(node):
    """Add 3 MB of short elements to one list, and return whether all were accepted."""
    push = commands("RPUSH queue" + f" {'x' * 60}" * 1000)
    return not any(isinstance(node.lead(push)[0][0], CommandError) for _ in range(50))


@on_a_loop
async def test_a_backlog_gets_pages_from_cluster_version_11_and_leaves_room_for_other_values():
    node = TieredNode(version=V10)
    assert not push_backlog(node)
    node.version = V11
    await node.settle(lambda: node.lead() is not None and not node.machine.memory.full)
    assert push_backlog(node)
    assert node.fill(count=50)
    assert push_backlog(node)
    assert node.budget.used <= MIB
    assert node.tier.stats().cold_keys == 0
    assert node.tier.stats().cold_bytes > 5 * MIB


@on_a_loop
async def test_a_backlog_that_only_the_base_of_a_branch_holds_leaves_memory():
    def is_released():
        node.budget.refresh(next(times_ms))
        return node.tier.stats().pinned_bytes < MIB // 8

    node = TieredNode(version=V11, maxmemory=2 * MIB)
    assert push_backlog(node)
    node.lead(commands("BRANCH.CREATE b DB 1", "RPUSH queue x"))
    node.lead(commands("RPUSH queue y")._replace(database=1))
    times_ms = count(node.now, 100)
    assert not is_released()
    await node.settle(is_released)


@on_a_loop
async def test_a_backlog_stops_growing_on_a_full_disk_and_then_goes_on():
    node = TieredNode(version=V11)
    assert push_backlog(node)
    node.storage.engine.error = OSError(errno.ENOSPC, "No space left on device")
    assert not push_backlog(node)
    assert node.budget.used < 1.5 * MIB
    node.storage.engine.error = None
    await node.settle(lambda: node.lead() is not None and not node.machine.memory.full)
    assert push_backlog(node)


@on_a_loop
async def test_a_write_stall_pauses_apply_and_refuses_nothing():
    node = TieredNode()
    assert node.fill()
    node.storage.engine.error = BlockingIOError()
    assert node.fill("more", 200)
    assert node.tier.must_wait
    resumed = node.tier.prefetcher.resume_apply = Mock()
    node.storage.engine.error = None
    await node.settle(lambda: resumed.called)
    assert not node.tier.must_wait
    assert node.tier.stats().write_stalls


@on_a_loop
async def test_pages_that_wait_for_a_stalled_disk_refuse_nothing():
    node = TieredNode(version=V11)
    assert push_backlog(node)
    node.storage.engine.error = BlockingIOError()
    node.lead(commands(*(f"LSET queue {at} edited" for at in range(0, 50_000, 500))))
    assert node.tier.store.pager.resident_bytes > MIB
    assert node.lead(commands("SET k v"))[0] == ["OK"]
    node.storage.engine.error = None
    await node.settle(lambda: not node.tier.store.pager.resident_bytes)
    assert node.tier.store.pager.unwritten_bytes == 0


@on_a_loop
async def test_what_a_stall_has_left_is_spilled_before_apply_resumes():
    node = TieredNode()
    assert node.fill()
    node.storage.engine.error = BlockingIOError()
    assert node.fill("more", 2000)
    node.storage.engine.error = None
    node.tier.step()
    assert not node.tier.must_wait
    assert node.budget.used <= MIB


@on_a_loop
async def test_a_full_disk_refuses_writes_but_lets_reads_and_deletions_through():
    node = TieredNode()
    assert node.fill()
    node.storage.engine.error = OSError(errno.ENOSPC, "full")
    assert not node.fill("more", 200)
    assert not node.tier.must_wait
    for n in range(1000):
        assert node.read(f"GET k{n}") == VALUE.encode()
        node.tier.make_room()
    assert node.budget.used < 1.5 * MIB
    assert node.lead(commands("DEL k0")) == [[1]]
    node.storage.engine.error = None
    node.tier.step()
    assert node.fill("more", 200)
    tier_storage.exit_for_damaged_tier.assert_not_called()


@on_a_loop
async def test_collections_that_are_read_on_a_full_disk_return_to_their_records():
    node = TieredNode()
    for at in range(0, 1000, 50):
        node.lead(commands(*(f"HSET h{n} field {VALUE}" for n in range(at, at + 50))))
    node.storage.engine.error = OSError(errno.ENOSPC, "full")
    for n in range(1000):
        assert node.read(f"HGET h{n} field") == VALUE.encode()
        node.tier.make_room()
    assert node.budget.used < 1.5 * MIB


@on_a_loop
async def test_the_periodic_step_frees_loaded_values_on_a_full_disk():
    node = TieredNode()
    assert node.fill()
    node.storage.engine.error = OSError(errno.ENOSPC, "full")
    for n in range(1000):  # loaded without a fetch, as by a read-only script
        node.read(f"GET k{n}")
    node.tier.step()
    assert node.budget.used < 1.5 * MIB


@on_a_loop
async def test_any_other_write_error_ends_the_process():
    node = TieredNode()
    node.lead()
    error = node.storage.engine.error = OSError(errno.EIO, "damaged")
    node.fill()
    tier_storage.exit_for_damaged_tier.assert_called_with(error)


@pytest.mark.parametrize("corrupt", [object(), {b"field": None}], ids=["class", "element"])
def test_a_value_corrupted_by_a_bug_stops_neither_apply_nor_spilling(corrupt):
    async def run():
        node = TieredNode()
        node.lead(commands("HSET bad " + " ".join(f"field{n} v" for n in range(100))))
        node.machine.keyspace[0].set(b"bad", corrupt)
        node.apply()
        assert node.fill()
        assert node.budget.used <= MIB
        assert node.lead(commands("DEL bad")) == [[1]]

    asyncio.run(run())


@on_a_loop
async def test_a_lower_limit_is_reached_in_bounded_steps():
    node = TieredNode(maxmemory=64 * MIB)
    assert node.fill(count=2000)
    node.lead(settings_group({"maxmemory": "1mb"}))
    assert 0 < node.tier.stats().cold_bytes < 3 * BATCH_BYTES
    assert node.fill("more", 50)
    await node.settle(lambda: node.budget.used <= MIB)


@on_a_loop
async def test_values_return_to_memory_and_the_engine_closes():
    node = TieredNode()
    assert node.fill()
    node.read("GET k0")
    digest = node.machine.digest()[0]
    node.lead(settings_group({"maxmemory": "0"}))
    assert node.tier.stats().state == "loading"
    await node.settle(lambda: node.tier.store is None)
    assert (node.tier.stats(), node.machine.spills, node.tier.prefetcher.store) == (TierStats(), False, None)
    assert node.machine.digest()[0] == digest
    node.lead(settings_group({"maxmemory": ""}))
    await node.settle(lambda: 0 < node.budget.used <= MIB)


@on_a_loop
async def test_a_snapshot_brings_tiering_to_a_node_and_keeps_the_store_open_while_it_loads():
    source, node = (TieredNode(maxmemory=0, maxmemory_policy="noeviction") for _ in range(2))
    source.lead(settings_group({"maxmemory": "1mb", "maxmemory_policy": "tier"}))
    assert source.fill()
    staged = node.machine.stage()
    for chunk in source.machine.dump():
        staged.feed(chunk)
        node.tier.step()
    staged.finish()
    assert node.tier.store.count > 800
    node.machine.adopt(staged)
    assert node.read("GET k0") == VALUE.encode()
    assert node.machine.digest() == source.machine.digest()


@on_a_loop
async def test_a_rebuild_spills_as_it_replays():
    node = TieredNode()
    scratch = node.machine.scratch()
    for n in range(100):
        scratch.apply(n + 1, node.entry([commands(f"SET k{n} {VALUE}")]))
    assert node.tier.store.count > 50
    node.machine.take_over(scratch)
    assert node.read("GET k0") == VALUE.encode()


@on_a_loop
async def test_the_leader_respects_the_limits_of_its_peers():
    node = TieredNode()
    node.budget.set_peer_limit(3 * MIB)
    assert not node.fill(), "that peer holds every value in memory"
    assert 600 < node.holds("k") < 850
    node.budget.set_peer_limit(0)
    assert node.fill()
    node.budget.peer_tier_limit = 70_000
    assert not node.fill(), "the keys alone exceed that peer's limit"


@on_a_loop
async def test_the_limit_of_a_peer_that_tiers_is_lifted_as_soon_as_the_cluster_version_allows_tiering():
    node = TieredNode(V7, 0, "noeviction")
    node.budget.set_peer_limits([(MIB, True)])
    assert not node.fill()
    node.version = V8
    node.lead()
    node.lead()
    assert node.fill(), "without another report from that peer"


@on_a_loop
async def test_a_peer_that_does_not_tier_has_room_for_what_branches_copy():
    node, peer_limit, size = TieredNode(V11, 4 * MIB), 30 * MIB, 3000 * len(VALUE)
    node.budget.set_peer_limit(peer_limit)
    node.budget.peer_spare_bytes = 16 * MIB
    for _ in range(60):
        node.lead(commands(*[f"RPUSH k {VALUE}"] * 50))
    copies = 0
    for number in range(1, 9):
        node.lead(commands(f"BRANCH.CREATE b{number} DB {number}"))
    for number in range(1, 9):
        (reply,) = node.lead(Group(PLAIN, number, 1, encode_commands([[b"LPOP", b"k"]])))[0]
        copies += not isinstance(reply, CommandError)
    assert 0 < copies * size < peer_limit - size + 16 * MIB
    assert reply.code == "OOM"
    node.budget.set_peer_limit(0)
    assert node.lead(Group(PLAIN, 8, 1, encode_commands([[b"LPOP", b"k"]])))[0] == [VALUE.encode()]


def test_the_heap_is_trimmed_when_its_overhead_has_grown():
    resident, release = Mock(return_value=300 * MIB), Mock()
    trimmer = HeapTrimmer(resident, release)
    for now_s, used, releases in [(0, 256, 0), (10, 250, 0), (20, 230, 1), (20.1, 100, 1), (30, 230, 1), (40, 200, 2)]:
        trimmer.step(now_s, used * MIB, 256 * MIB)
        assert release.call_count == releases


@pytest.mark.extended
def test_the_server_does_not_import_rocksdict():
    code = "import sys, raftkv.server.start; sys.exit('rocksdict' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)
