"""The snapshot sender and receiver, connected directly: windows, file identity, slow or broken followers,
full disks.
"""

from __future__ import annotations

import errno
import gc
import random
from functools import partial
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from chaos.disk import Disk
from chaos.tier import MemoryEngine
from persistence import snapshot_codecs
from persistence.reserve import Reserve
from persistence.snapshots import SnapshotMeta, SnapshotStore, snapshot_name
from raftkv.consensus.background import run_inline
from raftkv.consensus.snapshots import read_ahead, receiver, sender, write_behind
from raftkv.consensus.snapshots.receiver import RETRY_S, RETRY_S_MAX, SnapshotReceiver
from raftkv.consensus.snapshots.sender import (
    CHUNKS_AT_ONCE,
    STALL_TIMEOUT_S,
    VERIFY_FAILURES_MAX,
    WINDOW_CHUNKS,
    SnapshotSender,
)
from raftkv.consensus.transport.messages import SnapshotAck, SnapshotChunk
from raftkv.errors import InvariantError
from raftkv.machine.machine import StateMachine
from raftkv.machine.snapshot import StagedSnapshot
from raftkv.machine.tier import FixedTier
from raftkv.store.cold import ColdStore
from tests.golden.write import tiered_machine
from tests.unit.consensus.fake_core import FakeCore

CHUNK = 100


@pytest.fixture(autouse=True)
def small(monkeypatch):
    monkeypatch.setattr(sender, "CHUNK_BYTES", CHUNK)
    monkeypatch.setattr(read_ahead, "BLOCK_BYTES", 10 * CHUNK)
    monkeypatch.setattr(snapshot_codecs, "CHUNK_BYTES", 64)
    monkeypatch.setattr(receiver, "SLICE_BYTES", 200)


def noise(size, seed=1):
    return random.Random(seed).randbytes(size)


def save(store, index, content, term=1):
    writer = store.begin(SnapshotMeta(index, term, b"extra"))
    writer.write(content)
    return writer.commit()


class Leader:
    """The leader n1. All of ``peers`` need a snapshot."""

    def __init__(self, *peers, keep=2, background=run_inline):
        self.fake = FakeCore(peers)
        self.disk = Disk()
        self.store = SnapshotStore("/leader", self.disk, keep=keep)
        self.progress = {
            peer: SimpleNamespace(needs_snapshot=True, next_index=2, restart=self.restart) for peer in peers
        }
        replication = SimpleNamespace(
            progress=self.progress, is_lost=lambda _peer, size, waited_s: waited_s > 1.0 + size / 1e6
        )
        self.asked = 0
        self.restarted = []
        self.sender = SnapshotSender(
            self.fake.core, replication, self.store.newest, self.store.open, self.write_another, background
        )

    def restart(self, index):
        self.restarted.append(index)

    def write_another(self):
        self.asked += 1

    def sent(self, peer="n2"):
        return self.fake.take(peer)

    def ack(self, message, offset, *, peer="n2", installed=False, damaged=False):
        ack = SnapshotAck(message.term, message.index, message.seal, offset, installed=installed, damaged=damaged)
        self.sender.on_ack(peer, ack)


class Staged:
    is_behind = uses_tier = False

    def __init__(self):
        self.content = b""

    def offer(self, chunk):
        if chunk.startswith(b"unknown version"):
            raise InvariantError("unknown version")
        self.content += chunk
        return not self.is_behind

    @property
    def waits_for_disk(self):
        return self.is_behind

    def finish(self):
        self.content += b"."

    def release(self, _slots):
        return False


class Follower:
    """n2, following n1."""

    def __init__(self, disk=None, aside=run_inline):
        self.fake = FakeCore(("n1", "n3"), leads=False)
        self.fake.core.engine.leader_id = "n1"
        self.disk = disk or Disk()
        self.store = SnapshotStore("/follower", self.disk)
        self.installed = []
        self.receiver = SnapshotReceiver(self.fake.core, self.store.receive, Staged, self.install, aside)

    def install(self, peer, term, info, staged):
        self.installed.append((peer, term, info.meta.index, staged.content))
        self.fake.commit(info.meta.index)

    def get(self, *messages, peer="n1"):
        for message in messages:
            self.receiver.on_chunk(peer, message)

    def work(self):
        idle = 0
        while idle < 3:  # the periodic tick continues
            self.receiver.tick()
            idle = 0 if self.receiver.has_more_to_do else idle + 1

    def acks(self):
        return [(item.offset, item.installed, item.damaged) for item in self.fake.take("n1")]


def pieces(store, info, term=1, size=CHUNK):
    return [
        SnapshotChunk(
            term, info.meta.index, info.meta.term, info.size_bytes, info.seal, at, store.read_raw(info, at, size)
        )
        for at in range(0, info.size_bytes, size)
    ]


# ------------------------------------------------------------------ sender
def test_the_window_opens_with_acknowledgements_and_is_bounded():
    leader = Leader("n2")
    info = save(leader.store, 10, noise(5000))
    leader.sender.send()
    first = leader.sent()
    assert [item.offset for item in first] == [0, CHUNK][:CHUNKS_AT_ONCE]
    assert {item.seal for item in first} == {info.seal}
    for _ in range(20):
        leader.sender.send()
    assert len(first) + len(leader.sent()) == WINDOW_CHUNKS
    leader.ack(first[0], CHUNK)
    assert [item.offset for item in leader.sent()] == [WINDOW_CHUNKS * CHUNK]


@pytest.mark.parametrize("seed", range(5))
def test_a_transfer_waits_for_slow_reads_and_survives_rewinds(seed):
    rng, reads, received = random.Random(seed), [], b""
    leader = Leader("n2", background=reads.append)
    info = save(leader.store, 10, noise(5000))
    leader.sender.send()
    assert (leader.sent(), leader.sender.waits_for_disk) == ([], True)
    for _ in range(500):
        assert len(reads) <= 1
        if reads and rng.random() < 0.2:
            reads.pop()()
        leader.sender.send()
        for message in leader.sent():
            if message.offset == len(received):
                received = received[: -rng.randint(1, 1200)] if rng.random() < 0.05 else received + message.data
                leader.ack(message, len(received))
        leader.fake.now += 0.1
    assert received == leader.store.read_raw(info, 0, info.size_bytes)
    assert not leader.sender.waits_for_disk


def test_a_slow_follower_does_not_delay_the_others():
    leader = Leader("n2", "n3")
    save(leader.store, 10, noise(3000))
    got = 0
    for _ in range(100):
        leader.sender.send()
        for message in leader.sent("n3"):
            got = message.offset + len(message.data)
            leader.ack(message, got, peer="n3")
    assert got == message.total_bytes
    assert len(leader.sent("n2")) == WINDOW_CHUNKS


def test_a_transfer_completes_although_newer_snapshots_replace_its_file():
    leader = Leader("n2", keep=1)
    follower = Follower()
    save(leader.store, 10, noise(3000))
    newer = 10
    for _ in range(100):
        leader.sender.send()
        for message in leader.sent():
            follower.get(message)
        follower.work()
        newer += 1
        save(leader.store, newer, noise(300, newer))
        for ack in follower.fake.take("n1"):
            leader.sender.on_ack("n2", ack)
        if leader.restarted:
            break
    assert follower.installed == [("n1", 1, 10, noise(3000) + b".")]
    assert leader.restarted == [11]
    assert leader.sender.peers == ()


def test_a_stalled_transfer_is_abandoned_after_the_timeout():
    leader = Leader("n2", keep=1)
    save(leader.store, 10, noise(3000))
    leader.sender.send()
    leader.ack(leader.sent()[0], CHUNK)
    save(leader.store, 20, noise(3000))
    leader.fake.now += STALL_TIMEOUT_S - 1
    leader.sender.send()
    assert leader.sender.index("n2") == 10
    leader.fake.now += 2
    leader.sender.send()
    leader.sent()
    leader.sender.send()
    assert {item.index for item in leader.sent()} == {20}


def test_a_follower_that_loads_for_long_is_not_given_up():
    leader = Leader("n2", keep=1)
    info = save(leader.store, 10, noise(150))
    leader.sender.send()
    message = leader.sent()[0]
    save(leader.store, 20, noise(10))
    for _ in range(4):
        leader.ack(message, info.size_bytes)
        leader.fake.now += STALL_TIMEOUT_S / 2
        leader.sender.send()
        (poke,) = leader.sent()
        assert (poke.index, poke.offset) == (10, info.size_bytes - 1), "the last byte asks how far it is"


@pytest.mark.parametrize("changed", [{"index": 9}, {"seal": bytes(20)}, {"term": 0}, {"offset": 1 << 40}])
def test_an_ack_for_another_file_is_ignored(changed):
    leader = Leader("n2")
    info = save(leader.store, 10, noise(300))
    leader.sender.send()
    leader.sent()
    fields = {"term": 1, "index": 10, "seal": info.seal, "offset": info.size_bytes} | changed
    leader.sender.on_ack("n2", SnapshotAck(**fields, installed=True, damaged=False))
    assert leader.restarted == []
    assert leader.sender.peers == ("n2",)


def test_a_file_that_repeatedly_fails_verification_is_replaced():
    leader = Leader("n2")
    save(leader.store, 10, noise(3000))
    for doubt in range(VERIFY_FAILURES_MAX):
        assert leader.asked == 0, doubt
        leader.sender.send()
        leader.ack(leader.sent()[0], 0, damaged=True)
    assert leader.asked == 1
    assert leader.sender.peers == ()


@pytest.mark.parametrize("fault", ["gone", "unreadable"])
def test_a_file_that_cannot_be_read_neither_halts_nor_spins(fault, monkeypatch):
    leader = Leader("n2")
    info = save(leader.store, 10, noise(3000))
    if fault == "gone":
        leader.disk.unlink(f"/leader/{info.name}")
        monkeypatch.setattr(leader.store, "newest", lambda: info)
        leader.sender._newest = lambda: info
    else:
        leader.sender._open = lambda _info: SimpleNamespace(pread=_eio, close=lambda: None)
    leader.sender.send()
    assert leader.asked == 1
    assert leader.fake.core.halted == ""


def _eio(*_):
    raise OSError(errno.EIO, "Input/output error")


# ------------------------------------------------------------------ receiver
def test_chunks_are_acknowledged_immediately_and_installed_at_the_end():
    source, follower = SnapshotStore("/source", Disk()), Follower()
    info = save(source, 10, noise(1000))
    for message in pieces(source, info):
        follower.get(message)
        assert follower.acks() == [(message.offset + len(message.data), False, False)]
        assert follower.installed == []
    follower.work()
    assert follower.installed == [("n1", 1, 10, noise(1000) + b".")]
    assert follower.acks() == [(info.size_bytes, True, False)]
    assert follower.store.newest() == info


def test_content_is_loaded_in_slices():
    source, follower = SnapshotStore("/source", Disk()), Follower()
    follower.get(*pieces(source, save(source, 10, noise(4000))))
    ticks = 0
    while not follower.installed:
        follower.receiver.tick()
        ticks += 1
    assert 15 < ticks < 40


@pytest.mark.parametrize("size", [50, 3000])
def test_loading_pauses_without_spinning_while_the_disk_tier_is_behind(monkeypatch, size):
    leader, follower = Leader("n2"), Follower()
    info = save(leader.store, 10, noise(size))
    monkeypatch.setattr(Staged, "is_behind", True)
    follower.get(*pieces(leader.store, info))
    follower.work()
    assert len(follower.receiver._transfer.staged.content) < 2 * receiver.SLICE_BYTES
    assert (follower.installed, follower.acks()[-1]) == ([], (info.size_bytes, False, False))
    monkeypatch.setattr(Staged, "is_behind", False)
    follower.work()
    assert follower.installed == [("n1", 1, 10, noise(size) + b".")]


@pytest.mark.parametrize("end", ["overtaken", "damaged"])
def test_a_transfer_that_ends_early_releases_its_cold_values(end):
    leader, follower, cold = Leader("n2"), Follower(), ColdStore(MemoryEngine())
    follower.receiver._stage = lambda: StagedSnapshot(FixedTier(cold, 0))
    info = save(leader.store, 10, b"".join(tiered_machine().dump()))
    *most, last = pieces(leader.store, info, size=info.size_bytes - 1)
    gc.disable()
    try:
        follower.get(*most)
        follower.work()
        assert cold.count == 8
        if end == "overtaken":
            follower.fake.commit(10)
        else:
            follower.get(SnapshotChunk(1, 10, 1, info.size_bytes, info.seal, last.offset, b"\xff"))
        follower.work()
        assert cold.count == (0 if end == "overtaken" else 8)  # after damage, the intact part is loaded again
    finally:
        gc.enable()


def test_a_failed_load_releases_its_cold_values():
    machine, cold = StateMachine(), ColdStore(MemoryEngine())
    machine.tier = FixedTier(cold, 0)
    with pytest.raises(InvariantError) as failure:
        machine.load([b"".join(tiered_machine().dump())[:-1]])
    assert (cold.writes, cold.count) == (8, 0), failure


def test_a_different_file_of_the_same_snapshot_restarts_the_transfer():
    """The index, term and size are the same, and only the seal differs."""
    source, follower = SnapshotStore("/source", Disk()), Follower()
    one = pieces(source, save(source, 10, noise(1000)))
    other_store = SnapshotStore("/other", Disk())
    other = pieces(other_store, save(other_store, 10, noise(1000, 2)))
    assert one[0].total_bytes == other[0].total_bytes
    follower.get(*one[:3])
    follower.work()
    follower.acks()
    follower.get(other[3])
    assert follower.acks() == [(0, False, False)]
    follower.get(*other)
    follower.work()
    assert [content for *_, content in follower.installed] == [noise(1000, 2) + b"."]


def test_a_transfer_resumes_after_a_restart():
    source, follower = SnapshotStore("/source", Disk()), Follower()
    info = save(source, 10, noise(1000))
    messages = pieces(source, info)
    follower.get(*messages[:6])
    follower.work()
    follower.disk.kill()
    again = Follower(follower.disk)
    again.get(messages[0])
    assert again.acks() == [(6 * CHUNK, False, False)]
    again.get(*messages[6:])
    again.work()
    assert again.installed == [("n1", 1, 10, noise(1000) + b".")]
    assert again.fake.core.counters["snapshots_resumed"] == 1


def test_a_complete_file_waits_for_a_leader_that_has_the_same_file():
    source, follower = SnapshotStore("/source", Disk()), Follower()
    messages = pieces(source, save(source, 10, noise(300)))
    follower.get(*messages)
    follower.fake.change_term(2, leads=False, leader="n3")
    follower.work()
    assert follower.installed == []
    last = messages[-1]
    follower.get(SnapshotChunk(2, 10, 1, last.total_bytes, last.seal, last.total_bytes - 1, b"x"), peer="n3")
    follower.work()
    assert follower.installed == [("n3", 2, 10, noise(300) + b".")]


def test_nothing_is_installed_while_the_file_is_not_durable():
    done = []

    def hold_sync(work):
        return run_inline(work) if isinstance(work, partial) else lambda: bool(done) and (work() or True)

    follower = Follower(aside=hold_sync)
    source = SnapshotStore("/source", Disk())
    messages = pieces(source, save(source, 10, noise(300)))
    follower.get(*messages)
    follower.work()
    assert follower.installed == []
    other = SnapshotStore("/other", Disk())
    follower.get(pieces(other, save(other, 11, noise(300)))[0])
    assert follower.receiver.is_receiving, "its file is in use: the leader tries again"
    done.append(1)
    follower.work()
    assert len(follower.installed) == 1


class Jobs(list):
    """A background runner whose jobs run only when the test says so."""

    def __call__(self, work):
        ended = []
        self.append((work, ended))

        def is_done():
            if ended and ended[0] is not None:
                raise ended[0]
            return bool(ended)

        return is_done

    def run(self):
        work, ended = self.pop(0)
        try:
            ended.append(work())
        except OSError as error:
            ended.append(error)


def test_a_stalled_disk_blocks_no_call_and_bounds_the_unwritten_data(monkeypatch):
    monkeypatch.setattr(write_behind, "QUEUE_BYTES_MAX", 5 * CHUNK)
    source, jobs = SnapshotStore("/source", Disk()), Jobs()
    follower = Follower(aside=jobs)
    follower.get(*pieces(source, save(source, 10, noise(3000))))
    follower.work()
    assert ({*follower.acks()}, follower.disk.used_bytes, len(jobs)) == ({(0, False, False)}, 0, 1)
    while jobs:
        jobs.run()
        follower.work()
    assert follower.acks()[-1] == (5 * CHUNK, False, False)


@pytest.mark.parametrize("seed", range(30))
def test_a_transfer_with_slow_writes_survives_loss_damage_restarts_and_disk_errors(monkeypatch, seed):
    monkeypatch.setattr(write_behind, "REWRITE_BYTES", 3 * CHUNK)
    monkeypatch.setattr(sender, "VERIFY_FAILURES_MAX", 100)
    rng, leader, jobs = random.Random(seed), Leader("n2"), Jobs()
    follower = Follower(aside=jobs)
    info = save(leader.store, 10, noise(3000))
    for step in range(5000):
        fault = rng.choice(["lose", "damage", "restart", "error", *[""] * 30]) if step < 150 else ""
        leader.sender.send()
        for message in leader.sent()[fault == "lose" :]:
            follower.get(replace(message, data=message.data[::-1]) if fault == "damage" else message)
        follower.receiver.tick()
        assert len(jobs) <= 1
        if jobs and rng.random() < 0.3:
            follower.disk.arm(fault == "error", errno.EIO)
            jobs.run()
            follower.disk.arm(0)
        for ack in follower.fake.take("n1"):
            leader.sender.on_ack("n2", ack)
        if follower.installed:
            break
        if fault == "restart":
            jobs.clear()
            follower.disk.kill()
            follower = Follower(follower.disk, jobs)
        leader.fake.now += 0.2
        follower.fake.now += 0.2
    assert follower.installed == [("n1", 1, 10, noise(3000) + b".")]
    follower.disk.power_cut(seed)
    assert b"".join(SnapshotStore("/follower", follower.disk).read(info)) == noise(3000)


def test_a_resumed_file_is_rewritten_in_the_background_before_it_is_loaded():
    source, first, jobs = SnapshotStore("/source", Disk()), Follower(), Jobs()
    messages = pieces(source, save(source, 10, noise(1000)))
    first.get(*messages[:6])
    first.disk.kill()
    again = Follower(first.disk, jobs)
    again.get(messages[0])
    again.disk.arm(1, errno.EIO)
    again.work()
    assert (again.receiver.failure, again.receiver._transfer.staged.content) == (None, b"")
    jobs.run()
    again.work()
    assert again.receiver.failure.errno == errno.EIO


def test_the_file_of_a_dropped_transfer_stays_open_until_its_write_has_ended():
    source, other, jobs = SnapshotStore("/source", Disk()), SnapshotStore("/other", Disk()), Jobs()
    follower = Follower(aside=jobs)
    old, new = pieces(source, save(source, 10, noise(300))), pieces(other, save(other, 11, noise(300)))
    follower.get(*old, *new)
    follower.work()
    assert (follower.receiver.is_receiving, len(follower.store.parts())) == (False, 1)
    jobs.run()
    follower.work()
    assert (follower.store.parts(), jobs) == ([], [])
    follower.get(*new)
    assert follower.receiver.is_receiving


def test_a_partial_file_that_the_log_has_overtaken_is_dropped():
    source, follower = SnapshotStore("/source", Disk()), Follower()
    messages = pieces(source, save(source, 10, noise(1000)))
    follower.get(*messages[:4])
    follower.fake.commit(12)
    follower.receiver.tick()
    assert not follower.receiver.is_receiving
    assert [name for name in follower.disk.listdir("/follower") if name.endswith(".part")] == []
    follower.acks()
    follower.get(messages[4])
    assert follower.acks() == [(messages[4].total_bytes, True, False)]


@pytest.mark.parametrize("fault", [errno.ENOSPC, errno.EIO])
def test_a_disk_that_fails_ends_the_transfer_and_nothing_else(fault):
    source = SnapshotStore("/source", Disk())
    messages = pieces(source, save(source, 10, noise(1000)))
    steps = 0
    while True:
        steps += 1
        follower = Follower()
        before = save(follower.store, 3, b"what it had")
        follower.disk.arm(steps, fault)
        follower.get(*messages)
        follower.work()
        reached = follower.fake.core.counters.get("snapshots_not_written", 0)
        follower.disk.arm(0)
        assert follower.fake.core.halted == ""
        if not reached:
            break
        assert follower.installed == []
        assert follower.store.newest().index in {3, 10}, "the last sync of the directory may come after the name"
        assert b"".join(follower.store.read(before)) == b"what it had"
        for _ in range(3):  # the leader tries again
            follower.fake.now += RETRY_S_MAX
            follower.get(*messages)
            follower.work()
        assert len(follower.installed) == 1
        assert follower.receiver.failure is None
    assert steps > 10


def test_a_failing_disk_is_retried_with_growing_backoff():
    """Without backoff, the leader would resend the whole file endlessly to a follower with a full disk."""
    source, follower = SnapshotStore("/source", Disk()), Follower()
    messages = pieces(source, save(source, 10, noise(1000)))
    events = []
    follower.receiver.on_end = lambda *event: events.append(event)
    tried = []
    while follower.fake.now < 128.0 + 200:
        follower.disk.arm(4, errno.EDQUOT)
        before = follower.fake.core.counters.get("snapshots_not_written", 0)
        follower.get(*messages)
        follower.disk.arm(0)
        if follower.fake.core.counters.get("snapshots_not_written", 0) > before:
            tried.append(follower.fake.now - 128.0)
        follower.fake.now += RETRY_S / 2
    assert tried == [0, 1, 3, 7, 15, 31, 63, 123, 183]
    assert [error.errno for _, _, error in events] == [errno.EDQUOT], "told of once"
    assert "from the leader: Disk quota exceeded" in follower.receiver.shortage
    follower.fake.now += RETRY_S_MAX
    follower.get(*messages)
    follower.work()
    assert len(follower.installed) == 1
    assert events[1:] == [(snapshot_name(10, 1), messages[0].total_bytes, None)]
    assert follower.receiver.shortage == ""


def test_a_shortage_ends_when_the_snapshot_is_not_needed_any_more():
    source, follower = SnapshotStore("/source", Disk()), Follower()
    messages = pieces(source, save(source, 10, noise(1000)))
    follower.disk.full = True
    follower.get(*messages)
    assert follower.receiver.shortage
    follower.fake.commit(10)
    follower.receiver.tick()
    assert follower.receiver.shortage == ""


def test_a_snapshot_that_does_not_fit_is_not_started():
    source = SnapshotStore("/source", Disk())
    messages = pieces(source, save(source, 10, noise(1000)))
    follower = Follower()
    save(follower.store, 3, b"what it had")
    follower.get(*messages[:4])
    follower = Follower(follower.disk)  # it was restarted
    used, total = follower.disk.used_bytes, messages[0].total_bytes
    follower.disk.capacity_bytes = used + total - 4 * CHUNK - 1
    follower.get(*messages[4:])
    assert follower.disk.used_bytes == used, "the part that is here stays, and nothing was added"
    assert follower.receiver.shortage == (
        f"a snapshot of {total} bytes from the leader: No space left on device: {total - 4 * CHUNK} bytes are needed, "
        f"{total - 4 * CHUNK - 1} are free"
    )
    follower.disk.capacity_bytes += 1
    follower.fake.now += RETRY_S
    follower.get(*messages[4:])
    assert follower.receiver.is_receiving


def test_the_reserve_is_spent_on_a_snapshot_that_does_not_fit_otherwise():
    source, follower = SnapshotStore("/source", Disk()), Follower()
    messages = pieces(source, save(source, 10, noise(1000)))
    follower.store.reserve = Reserve("/follower", 600, follower.disk)
    assert follower.store.reserve.allocate()
    follower.disk.capacity_bytes = follower.disk.used_bytes + messages[0].total_bytes - 600
    follower.get(*messages)
    follower.work()
    assert len(follower.installed) == 1
    assert follower.store.reserve.spent
    assert follower.store.reserve.shortage == "a snapshot from the leader: No space left on device"


def test_an_unloadable_snapshot_halts_the_node_with_the_reason():
    source, follower = SnapshotStore("/source", Disk()), Follower()
    follower.get(*pieces(source, save(source, 10, b"unknown version")))
    follower.work()
    assert "cannot be loaded: unknown version" in follower.fake.core.halted
    assert follower.installed == []
