"""Plans, moves and the view, on shards in memory. The simulator adds Raft and random faults."""

import json

import pytest
from msgspec.structs import replace

from raftkv.errors import RaftKVError
from raftkv.machine.shards import orders
from raftkv.server.shards import Add, Cancel, MoveSlots, Rebalance, Remove, mover, sizes, spreading
from raftkv.server.shards.messages import PinLeader
from raftkv.server.shards.replica import MemberView, Memory
from raftkv.server.shards.view import ShardView
from raftkv.store.slots import SLOTS, key_slot
from raftkv.versions import V6
from tests.unit.server.shards.harness import Node, World

SLOT = key_slot(b"a")
assert SLOT > SLOTS // 2  # so the first shard that is added gets it


def fill(group, keys, size=10):
    group.run(*(["SET", f"k{number}", b"x" * size] for number in range(keys)))


def watch(world):
    """Return a list that collects (shard, order) as orders are applied."""
    seen = []
    for group in world.groups:
        group.after_order = lambda order, index=group.index: seen.append((index, order))
    return seen


def once_after(group, kind, action):
    def hook(order):
        if isinstance(order, kind):
            group.after_order = lambda _order: None
            action()

    group.after_order = hook


class TestPlans:
    def test_an_unsharded_cluster_runs_nothing(self):
        world = World(size=3)
        world.wait(5)
        assert (world.messages, world.status()["enabled"], world.status()["shards"][0]["slots"]) == (0, False, SLOTS)
        with pytest.raises(RaftKVError, match="not sharded"):
            world.change(Rebalance())

    def test_a_dry_run_changes_nothing(self):
        world = World(spares=1)
        plan = world.add(1, dry_run=True)
        assert (plan.slots, plan.dry_run, world[0].state.number, world[1].state.number) == (8192, True, None, None)

    def test_empty_slots_move_at_once_and_only_after_all_shards_refuse_flushes(self):
        world = World(shards=2, spares=1, size=3)
        seen = watch(world)
        world.add(2)
        world.until(lambda: any(isinstance(order, orders.Freeze) for _, order in seen))
        assert all(group.state.rebalancing for group in world.groups)
        world.finish()
        assert not any(group.state.rebalancing for group in world.groups)
        assert sum(isinstance(order, orders.Freeze) for _, order in seen) == 2
        assert all(abs(slots - SLOTS / 3) < 2 for slots in world.slots())

    def test_keys_move_in_small_batches(self):
        world = World(spares=1)
        fill(world[0], 10_000, 200)
        seen = watch(world)
        world.add(1)
        world.finish()
        sizes = [len(order.data) for _, order in seen if isinstance(order, orders.Stage)]
        assert 3 <= len(sizes) <= 8
        assert max(sizes) < 300_000
        assert world[0].keys() + world[1].keys() == 10_000
        assert abs(world[0].keys() - 5000) < 200
        assert world.change(Rebalance()).plan == ()

    def test_a_drained_shard_retires_when_its_sessions_have_expired(self):
        world = World(shards=3)
        world[1].machine.sessions.open(1, 0, 10_000, world[1].wall_ms())
        world.change(Remove(1), via=1)
        shard = world.finish()["shards"][1]
        assert (shard["state"], shard["slots"], shard["sessions"]) == ("draining", 0, 1)
        world.wait(12)
        assert world.status()["shards"][1]["state"] == "retired"
        assert world.slots() == [8192, 0, 8192]

    def test_force_retires_a_dead_shard_only_if_it_has_no_slots(self):
        world = World(shards=3)
        world.change(MoveSlots(0, SLOTS - 1, 1))
        world.finish()
        world[2].kill_leader()
        world.change(Remove(2, force=True))
        assert [shard["state"] for shard in world.finish()["shards"]] == ["active", "active", "retired"]
        world[1].kill_leader()
        with pytest.raises(RaftKVError, match=r"shard 1 has no reachable leader.*nothing was done"):
            world.change(Remove(1, force=True))

    def test_cancel_keeps_what_has_moved_and_reactivates_the_shard(self):
        world = World(spares=1)
        fill(world[0], 10_000, 200)
        world.add(1)
        world.finish()
        once_after(world[1], orders.Done, lambda: setattr(world[0], "free_bytes", 0))
        world.change(Remove(1))
        world.wait(1)
        world.change(Cancel())
        assert [shard["state"] for shard in world.finish()["shards"]] == ["active", "active"]
        assert 0 < world.slots()[1] < 8000
        assert "rebalance cancelled" in world.events

    @pytest.mark.parametrize("step", [orders.Freeze, orders.Give])
    def test_a_cancelled_plan_can_give_up_on_a_dead_target_unless_it_was_given_slots(self, step):
        world = World(spares=1)
        once_after(world[0], step, world[1].kill_leader)
        world.add(1)
        world.wait(3)
        with pytest.raises(RaftKVError, match="a rebalance is in progress"):
            world.change(Remove(1, force=True))
        world.change(Cancel())
        world.wait(6)
        assert any("can be removed with FORCE" in error for error in world.status()["errors"])
        if step is orders.Give:
            with pytest.raises(RaftKVError, match="recover it from its disks"):
                world.change(Remove(1, force=True))
            return
        world.change(Remove(1, force=True))
        assert [shard["state"] for shard in world.finish()["shards"]] == ["active", "retired"]
        assert (world.slots(), world[0].run(["FLUSHALL"])) == ([SLOTS, 0], ["OK"])

    def test_no_shard_retires_while_a_source_that_missed_the_cancellation_may_give_it_slots(self):
        world = World(shards=3)
        world.change(MoveSlots(0, SLOTS - 1, 1))
        world.finish()
        world[2].free_bytes = 0
        world[1].run(["SET", "a", "1"])
        world.change(MoveSlots(SLOT, SLOT, 2))
        world.wait(1)
        world.unreachable.add("c0")
        world.wait(2)
        world.change(Cancel())
        with pytest.raises(RaftKVError, match="shard 1 has not stopped moving slots"):
            world.change(Remove(2, force=True))

    def test_a_shard_that_got_keys_before_it_joined_is_reported_and_can_be_given_up(self):
        world = World(spares=1)
        once_after(world[0], orders.Enlist, lambda: fill(world[1], 1))
        world.add(1)
        world.wait(1)
        assert "shard 1 cannot join: a new shard must have no keys" in world.status()["last_error"]
        world.change(Cancel())
        world.finish()
        world[1].run(["FLUSHALL"])
        assert world.add(1).shard == 2
        world.finish()
        assert world.slots() == [8192, 8192]

    def test_refusals(self):
        world = World(shards=2)
        fill(world.start(), 1)
        world.start(prefix="s1")
        world.start(version=V6)
        world.start().skew_ms = -1500
        refused = {
            1: "already shard 1",
            2: "has keys",
            3: "node ids must be unique",
            4: "needs cluster version 7",
            5: r"1\.5 s behind",
        }
        for index, message in refused.items():
            with pytest.raises(RaftKVError, match=message):
                world.add(index)
        for change, message in [
            (Add("c9", "n9", "host:1"), "cannot reach n9"),
            (Remove(0), "shard 0 cannot be removed"),
            (Remove(7), "there is no shard 7; the shards are: 0, 1"),
            (MoveSlots(5, 4, 1), "above the last"),
            (Cancel(), "no rebalance"),
        ]:
            with pytest.raises(RaftKVError, match=message):
                world.change(change)
        world.change(MoveSlots(0, 5, 1))
        with pytest.raises(RaftKVError, match="in progress"):
            world.change(Rebalance())

    def test_plans_work_after_shard_0_was_restored_to_an_earlier_revision(self):
        world = World(shards=2)
        directory = world[1].state.directory
        world[1].apply(orders.order_group(orders.SetDirectory(replace(directory, revision=directory.revision + 3))))
        world.wait(1)
        assert world[0].state.directory == world[1].state.directory
        world.change(MoveSlots(0, 9, 1))
        world.finish()
        assert world.slots() == [8182, 8202]


class TestFailures:
    @pytest.mark.parametrize("victim", [0, 1])
    @pytest.mark.parametrize("step", [orders.Enlist, orders.Freeze, orders.Stage, orders.Give, orders.Take])
    def test_the_plan_survives_the_loss_of_a_leader_after_any_step(self, step, victim):
        world = World(spares=1, size=3)
        fill(world[0], 100)
        at = 0 if step in (orders.Freeze, orders.Give) else 1
        once_after(world[at], step, world[victim].kill_leader)
        world.add(1)
        world.finish()
        assert world[victim].term == 2
        assert min(world.slots()) > 8000
        assert world[0].keys() + world[1].keys() == 100
        assert ("move aborted" in world.events) == (step is orders.Stage or (step is orders.Freeze and victim == 0))

    def test_keys_are_not_packed_from_a_state_that_lags_behind_the_freeze(self):
        world = World(shards=2)
        source = world[1]
        source.run(["SET", "a", "old"])

        def lag():
            """A deposed leader gets the result of Freeze from its successor, before it has applied the log."""
            move, source.state.outgoing = source.state.outgoing, None
            world.later(0.002, lambda: catch_up(move))

        def catch_up(move):
            source.machine.keyspace.databases[0].set(b"a", b"new")
            source.state.outgoing = move

        once_after(source, orders.Freeze, lag)
        world.change(MoveSlots(SLOT, SLOT, 0))
        world.finish()
        assert world[0].run(["GET", "a"]) == [b"new"]

    def test_a_give_whose_apply_failed_is_not_followed_by_take(self):
        world = World(shards=2)
        source, before = world[0], []

        def fail_in_give():
            before.extend(source.machine.dump())
            source.apply(orders.order_group(orders.Give(source.state.outgoing.id, 1)))
            source.machine.discard()

        once_after(world[1], orders.Stage, fail_in_give)
        world.change(MoveSlots(0, 9, 1))
        world.wait(2)
        source.machine.load(before)  # rebuilt without the aborted entry
        assert world.slots() == [8192, 8192]
        world.finish()
        assert world.slots() == [8182, 8202]

    def test_clocks_that_drift_apart_stop_the_moves_before_any_slot_is_frozen(self):
        world = World(shards=2)
        seen, world[1].skew_ms = watch(world), 1500
        world.change(MoveSlots(0, 9, 1))
        world.wait(5)
        assert "the clock of shard 1 is 1.5 s ahead" in world.status()["last_error"]
        assert "Synchronize the clocks of all hosts" in world.status()["last_error"]
        assert not any(isinstance(order, orders.Freeze) for _, order in seen)
        assert world.slots() == [8192, 8192]
        world[0].skew_ms = 1500
        assert not world.finish()["last_error"]

    def test_a_target_that_fails_does_not_hold_up_the_others(self):
        world = World(shards=3)
        world.change(MoveSlots(0, SLOTS - 1, 1))
        world.finish()
        fill(world[1], 100)
        world[0].free_bytes = 0
        world.change(Rebalance())
        world.wait(2)
        assert "shard 0 is full" in world.status()["last_error"]
        assert world.slots()[0] == 0
        assert world.slots()[2] > 5000

    def test_a_large_slot_that_the_samples_miss_is_left_and_not_tried_over_and_over(self, monkeypatch):
        monkeypatch.setattr(mover, "SLOT_BYTES_MAX", 100_000)
        monkeypatch.setattr(mover, "BATCH_KEYS", 64)
        world = World(shards=2)
        world[1].run(["MSET", *(word for number in range(500) for word in (f"{{a}}{number}", 1))])
        world[1].run(["SET", "a", b"x" * 1_000_000])
        world.change(MoveSlots(0, SLOTS - 1, 0))
        world.wait(20)
        assert f"slot {SLOT} holds about" in world.status()["last_error"]
        assert (world.slots(), world.events.count("move aborted")) == ([SLOTS - 1, 1], 1)
        world.change(Rebalance(force=True))
        world.finish()
        assert world[0].run(["STRLEN", "a"]) == [1_000_000]

    @pytest.mark.parametrize("small", [0, 1], ids=["target", "source"])
    def test_a_slot_that_needs_too_much_ram_is_never_frozen_even_by_force(self, small):
        world = World(shards=2)
        world[1].run(["SET", "a", b"x" * 1_000_000])
        world[small].memory = Memory(1, 1, spare=4 << 20)
        world.change(MoveSlots(0, SLOTS - 1, 0, force=True))
        world.wait(20)
        assert f"MiB of RAM on shard {small}" in world.status()["last_error"]
        assert (world.slots(), world.events.count("move aborted")) == ([SLOTS - 1, 1], 0)
        world[small].memory = Memory(1, 1, spare=8 << 20)
        world.wait(mover.LARGE_RETRY_S)
        assert world[0].run(["STRLEN", "a"]) == [1_000_000]

    @pytest.mark.parametrize(
        ("documents", "name"), [(1, "n" * 50_000), (10, "n" * 5000), (1, "\1" * 5000)], ids=["long", "many", "escaped"]
    )
    def test_the_text_of_documents_counts_towards_the_ram_of_a_move(self, documents, name):
        world, text = World(shards=2), json.dumps([{name: 1}] * 40)
        world[1].run(*(["JSON.SET", f"{{a}}{number}", "$", text] for number in range(documents)))
        world[0].memory = Memory(1, 1, spare=4 << 20)
        world.change(MoveSlots(SLOT, SLOT, 0))
        world.wait(5)
        assert "MiB of RAM on shard 0" in world.status()["last_error"]

    def test_other_work_runs_while_a_slot_of_many_keys_is_measured(self, monkeypatch):
        monkeypatch.setattr(sizes, "KEYS_PER_STEP", 100)
        monkeypatch.setattr(mover, "BATCH_KEYS", 64)
        world, turns, measure = World(shards=2), [0], sizes._measure
        world[1].run(*(["HSET", f"{{a}}{number}", "f", 1] for number in range(1000)), ["SET", "a", b"x" * 1_000_000])
        world[0].memory = Memory(1, 1, spare=4 << 20)

        def other_work():
            world[1].run(["DEL", f"{{a}}{1000 - len(turns)}"])
            turns.append(0)

        def counted(value, elements):
            if not elements:
                turns[-1] += 1
                if turns[-1] == 1:
                    world.later(0, other_work)
            return measure(value, elements)

        monkeypatch.setattr(sizes, "_measure", counted)
        world.change(MoveSlots(SLOT, SLOT, 0))
        world.wait(5)
        assert "MiB of RAM on shard 0" in world.status()["last_error"]
        assert 0 < max(turns) <= 100

    def test_a_shard_that_cannot_reach_shard_0_is_named(self):
        world = World(shards=2)
        world.unreachable.add("c0")
        world.wait(2)
        world.change(MoveSlots(0, 9, 1))
        world.wait(6)
        assert "shard 1 has not confirmed the plan" in world.status()["last_error"]
        world.unreachable.clear()
        world.finish()

    def test_a_hook_can_postpone_a_move(self):
        world, problems = World(shards=2), [RaftKVError("its users are not current")]
        world[0].nodes[0].control.mover.before_move.append(lambda _target, done: done(None, problems[-1]))
        world.change(MoveSlots(0, 9, 1))
        world.wait(1)
        assert world.status()["errors"] == ["shard 0 cannot move slots to shard 1: its users are not current"]
        problems.append(None)
        world.finish()

    def test_a_group_that_replaced_a_shard_at_its_address_gets_no_slots(self):
        world = World(shards=2)
        world[1].kill_leader()
        world.start(prefix="s1").cluster_id = "c1"
        assert "s1-n0 is not in shard 1 of this cluster" in world.status()["last_error"]


class TestView:
    def test_the_source_advertises_a_slot_until_the_move_is_closed(self):
        world = World(shards=2)
        view = world[0].nodes[0].view
        world.change(MoveSlots(3, 3, 1))
        world.until(lambda: world[1].state.map.owner(3) == 1)
        assert (view.owner(3), view.ranges()[0].last) == (0, 8191)
        world.until(lambda: world[0].state.outgoing is None)
        assert (view.owner(3), view.ranges()[0].last) == (1, 2)

    @pytest.mark.parametrize("without_shard_0", [False, True])
    def test_every_node_soon_learns_of_a_new_leader(self, without_shard_0):
        world = World(shards=4, size=3)
        if without_shard_0:
            world[0].kill_leader()
            world[0].kill_leader()
            world.wait(7)
            assert world.node(3).view.shard(0).leader == ""
            assert "shard 0 has no reachable leader" in world.status(via=2)["last_error"]
        world[2].kill_leader()
        nodes = [node for group in world.groups for node in group.nodes if node.up]
        world.until(lambda: all(node.view.shard(2).leader == "s2-n1" for node in nodes), within_s=1.5)

    def test_members_and_owners_reach_every_log(self):
        world = World(shards=3)
        world[1].nodes.append(Node(world[1], "new", "elsewhere"))
        world.wait(2)
        for group in world.groups:
            assert [member.node_id for member in group.state.directory.shard(1).members] == ["s1-n0", "new"]
            assert group.state.map.owners == world[0].state.map.owners

    @pytest.mark.parametrize("replaced", [0, 1])
    def test_a_shard_finds_one_whose_members_were_all_replaced_while_it_was_cut_off(self, replaced):
        world = World(shards=2)
        world.unreachable.update(("c0", "c1"))
        world[replaced].kill_leader()
        world[replaced].nodes[:] = [Node(world[replaced], "new", "elsewhere")]
        world[replaced].elect("new")
        world.wait(5)
        world.unreachable.clear()
        world.until(lambda: world.node(1 - replaced).view.shard(replaced).leader == "new", within_s=6)
        world.change(MoveSlots(0, 9, 1), via=1)
        world.finish()

    def test_idle_traffic_is_linear(self):
        def per_shard(shards):
            world = World(shards=shards)
            world.wait(3)
            world.messages = world.bytes = 0
            world.wait(10)
            return world.messages / (shards - 1), world.bytes / (shards - 1)

        few, many = per_shard(3), per_shard(6)
        assert many[0] < 1.2 * few[0] < 30
        assert many[1] < 1.3 * few[1]


class TestSpreading:
    def test_leaders_spread_once_and_then_stay(self):
        world = World(shards=3, size=3)
        world.wait(4 * spreading.SETTLED_S)
        assert sorted(group.leader[-1] for group in world.groups) == ["0", "1", "2"]
        assert world.events.count("spreading leaders") == 2

    @pytest.mark.parametrize(
        ("priorities", "chosen"), [((1, 0, 0), None), ((0, 1, 1), None), ((1, 0, 1), (1, "s1-n2"))]
    )
    def test_leadership_moves_only_between_equal_priorities(self, priorities, chosen):
        def members(shard):
            return tuple(
                MemberView(f"s{shard}-n{at}", f"host{at}:1", "", leader_priority=priority)
                for at, priority in enumerate(priorities)
            )

        shards = [ShardView(shard, "active", f"c{shard}", f"s{shard}-n0", members(shard)) for shard in (0, 1)]
        assert spreading.choose_transfer(shards, {0, 1}) == chosen

    def test_a_member_with_a_slow_disk_is_not_made_the_leader(self):
        world = World(shards=2, size=3)
        for group in world.groups:
            group.stalled = {node.node_id for node in group.nodes[1:]}
        world.wait(2 * spreading.SETTLED_S)
        assert [group.term for group in world.groups] == [1, 1]

    def test_a_leader_that_an_operator_chose_stays(self):
        world = World(shards=2, size=3)
        for number in (0, 1):
            world.change(PinLeader(number, f"s{number}-n0"))
        world.wait(2 * spreading.SETTLED_S)
        assert [group.term for group in world.groups] == [1, 1]
