"""A full sync takes bounded steps, and is correct under concurrent writes, broken links and crashes."""

from __future__ import annotations

from itertools import count

import pytest

from chaos.sim.variants.eventual import EventualSimulation, Node
from raftkv import fast
from raftkv.eventual import backlog, replication, retention, store
from raftkv.eventual.contents import CrdtValue
from raftkv.eventual.disk_format import replay
from raftkv.eventual.messages import decode_message
from raftkv.eventual.replication import APPLY_BUDGET
from raftkv.eventual.retention import EXPIRED_PER_STEP
from raftkv.eventual.stripes import stripe_of
from raftkv.fast import plain
from tests.repetition import soak_after

SIZE = 200
ADD = {
    "set": lambda item: ("SADD", "k", item),
    "hash": lambda item: ("HINCRBY", "k", item, 1),
    "zset": lambda item: ("ZADD", "k", item, item),
    "list": lambda item: ("RPUSH", "k", item),
}
REMOVE = {"set": ("SREM", "k"), "hash": ("HDEL", "k"), "zset": ("ZREM", "k"), "list": ("LREM", "k", 0)}


def behind(kind, seed=1, **options):
    """Return two members that have just reconnected. n2 has the first 20 elements of a value and needs a full sync."""
    world = EventualSimulation(seed, nodes=2, drain_threshold=3, chunk_cells=10, **options)
    for number in range(SIZE):
        if number == 20:
            world.settle(0.1)
            world.sever("n1", "n2")
        world.members["n1"].run(*ADD[kind](number))
    world.heal("n1", "n2")
    return world


def elements(node, key=b"k"):
    (_, value), _ = node.content().get(key, ((None, []), None))
    return sorted(int(item[0] if isinstance(item, tuple) else item) for item in value)


@pytest.mark.parametrize("kind", ADD)
def test_each_step_is_bounded_and_the_value_appears_at_once(kind, monkeypatch):
    world, puts, put, sizes = behind(kind), [], CrdtValue.put, set()
    monkeypatch.setattr(CrdtValue, "put", lambda *arguments: puts.append(put(*arguments)))
    for _ in range(100):
        puts.clear()
        world.step()
        assert len(puts) <= 20
        assert all(len(data) < 2000 for _, data in world.links["n1", "n2"])
        sizes.add(len(elements(world.members["n2"])))
    assert sizes == {20, SIZE}


@pytest.mark.parametrize("seed", soak_after(1, [1, 0, 2, 3]))  # seed 0 has no crashes
@pytest.mark.parametrize("kind", ADD)
def test_writes_and_faults_during_a_transfer_lose_nothing(kind, seed):
    world, wanted = behind(kind, seed), set(range(SIZE))
    for turn in range(90):
        node = world.members[world.random.choice(world.names)]
        node.run(*ADD[kind](SIZE + turn))
        gone = world.random.choice(elements(node))
        node.run(*REMOVE[kind], gone)
        wanted = (wanted | {SIZE + turn}) - {gone}
        if seed and world.random.random() < 0.03:
            world.crash(node.id, lost=(0,))
        world.step()
    world.settle(2)
    for member in world.members.values():
        copy = Node(world.wall)
        for entry in member.entries:
            replay(copy.store, entry)
        assert elements(member) == elements(copy) == sorted(wanted)


def test_a_rename_during_a_merge_spares_the_elements_that_it_did_not_see():
    world = behind("set")
    node = world.members["n2"]
    for _ in range(100):
        if node.store.observed is None:
            world.step()
    node.run("RENAME", "k", "moved")
    world.settle(1)
    for member in world.members.values():
        assert (elements(member, b"moved"), elements(member)) == (list(range(20)), list(range(20, SIZE)))


def test_below_cluster_version_4_a_stripe_is_sent_as_one_state():
    world = behind("set", form=1)
    for _ in range(20):
        world.step()
        assert not any(decode_message(data).chunk for _, data in world.links["n1", "n2"])
    assert len(elements(world.members["n2"])) == SIZE


def step_until(world, condition, steps=400):
    for _ in range(steps):
        if condition():
            return
        world.step()
    pytest.fail("the condition was not reached")


@pytest.mark.parametrize("writer", ["n1", "n2"])
def test_a_sync_finishes_although_each_step_has_more_writes_than_a_chunk_has_cells(writer):
    world = behind("set")
    step_until(world, lambda: world.members["n2"].store.observed or writer == "n1")
    for _ in range(200):
        for _ in range(15):
            world.members[writer].run("SADD", "k", 0)
        world.step()
        if len(elements(world.members["n2"])) == SIZE:
            return
    pytest.fail("the value did not arrive")


def test_a_sync_finishes_although_it_outlasts_the_backlog(monkeypatch):
    world = EventualSimulation(1, nodes=2, drain_threshold=3)
    world.sever("n1", "n2")
    sender = world.members["n1"]
    for number in range(40):
        sender.run("SET", number, 0)
    world.heal("n1", "n2")
    step_until(world, world.members["n2"].content)
    skipped = sender.exchange.counters.skipped
    monkeypatch.setattr(backlog, "KEPT_BYTES", 100 * backlog.OPERATION_OVERHEAD_BYTES)
    for turn in range(100):
        for number in range(10):
            sender.run("SET", (10 * turn + number) % 40, turn)
        world.step()
    assert not sender.exchange.peers["n2"].full_sync
    assert sender.exchange.counters.skipped == skipped


def test_a_long_merge_does_not_make_the_sender_start_another_sync():
    world = behind("set")
    sender, receiver = world.members.values()
    step_until(world, lambda: receiver.store.observed)
    skipped = sender.exchange.counters.skipped
    for turn in range(100):
        sender.run("SADD", "k", SIZE + turn)
        world.step(0.5)
    world.settle(0.2)
    assert sender.exchange.counters.skipped == skipped
    assert elements(receiver) == list(range(SIZE + 100))


def test_a_transfer_that_became_unnecessary_is_dropped_and_does_not_block_snapshots():
    world = EventualSimulation(1, drain_threshold=3, chunk_cells=2)
    for other in ("n1", "n2"):
        world.sever(other, "n3")
    for number in range(SIZE):
        world.members["n1"].run("SADD", "k", number)
    step_until(world, lambda: len(elements(world.members["n2"])) == SIZE)
    receiver = world.members["n3"]
    world.heal("n1", "n3")
    step_until(world, lambda: any(len(item) > SIZE // 3 for item in receiver.store.staged.values()))
    world.heal("n2", "n3")
    step_until(world, lambda: len(elements(receiver)) == SIZE)
    assert receiver.store.staged
    for _ in range(200):
        world.step()
        assert receiver.store.observed is None
    assert not receiver.store.staged


@pytest.mark.parametrize("crashing", ["n1", "n2"], ids=["sender", "receiver"])
def test_a_replay_drops_the_chunks_of_abandoned_transfers(crashing):
    world = behind("set")
    for _ in range(4):
        step_until(world, lambda: any(len(item) > 5 for item in world.members["n2"].store.staged.values()))
        for name in crashing, "n1":  # a restarted sender has a new replica ID
            world.crash(name, [0])
    replayed = store.Store(bytes(6), world.wall, None)
    for entry in world.members["n2"].entries:
        replay(replayed, entry)
        assert sum(len(chunks) > 1 for chunks in replayed.staged.values()) <= 1
    step_until(world, lambda: len(elements(world.members["n2"])) == SIZE)


def partitioned_with_one_large_set(monkeypatch, writers):
    """Return three members that have just reconnected, after ``writers`` have added to the same set."""
    monkeypatch.setattr(replication, "RIVAL_BYTES", 500)
    world = EventualSimulation(1, drain_threshold=3, chunk_cells=2)
    for a, b in list(world.links):
        world.sever(a, b)
    for number in range(3 * SIZE):
        world.members[writers[number % len(writers)]].run("SADD", "k", number)
    for a, b in list(world.links):
        world.heal(a, b)
    return world


@pytest.mark.parametrize("writers", [("n1", "n2"), ("n1", "n2", "n3")], ids=len)
def test_a_member_stages_only_one_large_copy_of_a_stripe(monkeypatch, writers):
    world = partitioned_with_one_large_set(monkeypatch, writers)

    def has_converged():
        for member in world.members.values():
            assert sum(len(chunks) > 30 for chunks in member.store.staged.values()) <= 1
        return all(len(elements(member)) == 3 * SIZE for member in world.members.values())

    step_until(world, has_converged, 5000)


def test_a_stalled_transfer_does_not_hold_up_another_sender(monkeypatch):
    world = partitioned_with_one_large_set(monkeypatch, ("n1", "n2"))
    stalled, _, receiver = world.members.values()
    step_until(world, lambda: len(receiver.store.staged.get(stalled.store.clock.replica, ())) > 30)
    monkeypatch.setattr(stalled.exchange, "_send_stripe", lambda *_: False)
    for _ in range(20):
        world.step(0.5)
    step_until(world, lambda: len(elements(receiver)) >= SIZE, 2000)


def test_queued_full_sync_includes_the_writes_that_were_skipped_for_it():
    world = EventualSimulation(1, drain_threshold=3, chunk_cells=1, check_s=1000)
    first, _, third = world.members.values()
    for a, b in list(world.links):
        world.sever(a, b)
    early, late = sorted((b"a", b"b"), key=stripe_of)
    begin = first.store.clock.replica[-1]
    if stripe_of(early) < begin <= stripe_of(late):
        early, late = late, early
    first.run("SADD", early, *range(2 * SIZE))
    for number in range(5):
        first.run("SADD", late, number)
        third.run("SADD", late, 5 + number)
    world.heal("n1", "n2")
    world.heal("n1", "n3")
    peer = first.exchange.peers["n2"]
    step_until(world, lambda: peer.held_back)
    step_until(world, lambda: not peer.held_back)
    world.heal("n2", "n3")
    world.settle(8)
    assert [elements(member, late) for member in world.members.values()] == [list(range(10))] * 3


def test_received_operations_do_not_enlarge_a_step_of_expiry():
    world = EventualSimulation(1, nodes=2)
    node, other = world.members.values()
    for number in range(3 * EXPIRED_PER_STEP):
        node.run("SET", number, "v", "PX", 1000)
    world.settle(0.1)
    world.wall.ms += 2000
    node.exchange.peers["n2"].clock_ms = world.wall.ms
    assert node.exchange.collect_garbage(world.now)
    for number in range(50):
        other.run("SET", f"other{number}", "v")
    other.exchange.step(world.now)
    for _, data in world.links["n2", "n1"]:
        node.exchange.receive("n2", data, world.now)
    node.exchange.step(world.now)  # without the C extension, the operations take more than the budget of one step
    assert node.run("GET", "other49") == b"v"
    node.run("SET", "local", "v")
    head = node.exchange.backlog.head
    node.exchange.collect_garbage(world.now)
    assert node.exchange.backlog.head - head == EXPIRED_PER_STEP + 3


def test_a_transfer_continues_after_the_link_refused_a_chunk(monkeypatch):
    world, turns = behind("set"), count(1)
    send = world.send
    monkeypatch.setattr(world, "send", lambda a, b, data: (a != "n1" or next(turns) % 4 > 0) and send(a, b, data))
    step_until(world, lambda: len(elements(world.members["n2"])) == SIZE)


def test_replication_keeps_up_when_every_member_writes_more_than_the_budget_of_a_step():
    world = EventualSimulation(1, nodes=2)
    world.settle(0.1)
    batch = 2 * APPLY_BUDGET
    for _ in range(10):
        for name, member in world.members.items():
            for _ in range(batch):
                member.run("INCR", name)
        world.step()
    assert int(world.members["n2"].run("GET", "n1")) >= 8 * batch


@pytest.mark.parametrize("apply_strings", [fast.apply_strings, plain.apply_strings], ids=["installed", "python"])
def test_expiry_keeps_up_when_every_member_writes_between_two_steps(monkeypatch, apply_strings):
    monkeypatch.setattr(store, "apply_strings", apply_strings)
    monkeypatch.setattr(retention, "EXPIRED_PER_STEP", 5)
    world, batch = EventualSimulation(1), 20
    world.settle(0.1)
    for member in world.members.values():  # one step per iteration, as on a node whose clients never pause
        monkeypatch.setattr(
            member.exchange, "collect_garbage", lambda now, step=member.exchange.collect_garbage: step(now) and False
        )
    for turn in range(40):
        for name, member in world.members.items():
            for number in range(batch):
                member.run("SET", f"{name}:{turn}:{number}", "v", "PX", 10)
        world.step()
    assert world.members["n1"].run("DBSIZE") <= 8 * 3 * batch
