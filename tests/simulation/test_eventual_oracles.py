"""Eventual databases keep acknowledged writes and TTLs. Convergence cannot show that: all nodes may agree on a loss."""

from __future__ import annotations

from functools import partial

import pytest

from chaos.sim.variants.eventual import DATABASE, EventualSimulation
from raftkv.commands.registry import all_commands
from raftkv.eventual.capture import Capture
from raftkv.eventual.contents import CrdtList
from raftkv.eventual.disk_format import dump
from raftkv.eventual.entries import Entry
from raftkv.eventual.operations import FOREVER, WHOLE_KEY, TtlChange
from raftkv.eventual.retention import EXPIRED_PER_STEP
from raftkv.server.eventual.fence import WriteFence
from raftkv.store.value_types.registry import NOT_EVENTUAL_GROUPS
from tests.repetition import in_soak, scaled
from tests.simulation.engines import Oracle
from tests.simulation.eventual_model import check_against_model, model_history
from tests.simulation.eventual_single_writer import COMMANDS, READS, check_single_writer, single_writer_history

FORMATS = pytest.mark.parametrize("form", [1, 3])


@FORMATS
@pytest.mark.parametrize("seeds", [range(3), in_soak(range(3, 3 + scaled(20)))], ids=str)
def test_one_writer_sees_a_linearizable_database(seeds, form):
    for seed in seeds:
        check_single_writer(single_writer_history(2 * seed + form, form))


@pytest.mark.parametrize("seeds", [range(6), in_soak(range(6, 6 + scaled(60)))], ids=str)
def test_several_writers_follow_the_documented_rules(seeds):
    for seed in seeds:
        check_against_model(model_history(seed))


def test_the_single_writer_sends_every_supported_write():
    sent = {words[0] for group in COMMANDS.values() for words in group}
    supported = {
        command.full_name
        for command in all_commands()
        if command.scope == "data"
        and command.write
        and command.blocking is None
        and command.group
        not in {*NOT_EVENTUAL_GROUPS, "search", "scripting", "eventual", "history", "branches", "hooks", "schemas"}
    }
    # MOVE and SWAPDB are refused, a script calls RESTORE, and only nodes send the others.
    refused = {"MOVE", "SWAPDB", "HEXPIRE", "HPEXPIRE", "HEXPIREAT", "HPEXPIREAT"}
    assert supported - sent == refused | {"RESTORE", "RAFT.AS", "RAFT.PUTBACK", "RAFT.GROUP"}


def test_the_single_writer_sends_every_supported_read():
    sent = {words[0] for group in COMMANDS.values() for words in group}
    sent |= {part.split()[0] for part in ";".join(READS.values()).split(";")}
    supported = {
        command.full_name
        for command in all_commands()
        if command.scope == "data"
        and not command.write
        and command.group
        not in {*NOT_EVENTUAL_GROUPS, "search", "scripting", "eventual", "history", "branches", "hooks", "schemas"}
    }
    # A script calls DUMP. The others depend on the node: its memory, its order of keys, expired keys it has not removed.
    assert supported - sent == {"DUMP", "DBSIZE", "MEMORY", "OBJECT", "RANDOMKEY", "SCAN", "PFSELFTEST"}


# ------------------------------------------------------------------ the oracles find injected bugs
def lrem_forgets_earlier_pushes(monkeypatch):
    delete_at = CrdtList.delete_at

    def forgetful(self, offsets):
        delete_at(self, offsets)
        for place in self.places:
            self.touched.pop(place, None)

    monkeypatch.setattr(CrdtList, "delete_at", forgetful)


def a_ttl_goes_with_an_overwritten_element(monkeypatch):
    life = Capture._ttl_change

    def anchored(self, operation):
        found = life(self, operation)
        if found is not None and WHOLE_KEY in found.anchors:
            found.anchors = self._anchors(operation)
        return found

    monkeypatch.setattr(Capture, "_ttl_change", anchored)


def a_cut_counter_takes_no_ttl(monkeypatch):
    def identity(self):
        text = self.contents.get(0)
        return [*self.births, *(() if text is None else text.cell(b"").held)]

    monkeypatch.setattr(Entry, "identity", property(identity))


def a_new_container_inherits_a_concurrent_ttl(monkeypatch):
    monkeypatch.setattr(Entry, "_applies", lambda _self, _over: True)


def an_edit_drops_the_ttl(monkeypatch):
    life = Capture._ttl_change

    def dropped(self, operation):
        if self.content is not None and self.content.touched and self.entry.deadlines:
            return TtlChange(list(self.entry.deadlines))
        return life(self, operation)

    monkeypatch.setattr(Capture, "_ttl_change", dropped)


def the_fence_is_lifted_by_time(monkeypatch):
    monkeypatch.setattr(WriteFence, "step", lambda self, _now: setattr(self, "_fenced", self.removal_pending))


def the_fence_is_lifted_by_a_restart(monkeypatch):
    monkeypatch.setattr(WriteFence, "_fence", lambda self: setattr(self, "_fenced", True))


SINGLE_WRITER = Oracle(partial(single_writer_history, form=2), check_single_writer)
MODEL = Oracle(model_history, check_against_model)
BUGS = {
    lrem_forgets_earlier_pushes: SINGLE_WRITER,
    a_ttl_goes_with_an_overwritten_element: MODEL,
    a_cut_counter_takes_no_ttl: MODEL,
    a_new_container_inherits_a_concurrent_ttl: MODEL,
    an_edit_drops_the_ttl: SINGLE_WRITER,
    the_fence_is_lifted_by_time: SINGLE_WRITER,
    the_fence_is_lifted_by_a_restart: MODEL,
}


@pytest.mark.parametrize("bug", BUGS)
def test_an_injected_bug_is_found(finds, monkeypatch, bug):
    bug(monkeypatch)
    finds(BUGS[bug], {"a reply differs", "a value differs", "a read differs"})


# ------------------------------------------------------------------ known cases
def concurrently(before, here, there, form=2):
    """Replicate ``before`` to all nodes, run ``here`` on n1 concurrently with ``there`` on n3, and converge."""
    world = EventualSimulation(1, form=form)
    for name, commands in (("n2", before), ("n1", here), ("n3", there)):
        for words in commands.split(";"):
            world.members[name].run(*words.split())
        if name != "n1":
            world.settle(0.1)
    return world


def ttls(world):
    return {member.run("TTL", "k") for member in world.members.values()}


@FORMATS
def test_push_and_remove_in_one_transaction(form):
    world = EventualSimulation(1, form=form)
    world.members["n1"].run("RPUSH", "k", "done", "first", "done")
    world.members["n1"].transaction([("RPUSH", "k", "second"), ("LREM", "k", 0, "done")])
    world.settle(0.1)
    world.crash("n1", lost=(0,))
    assert [member.run("LRANGE", "k", 0, -1) for member in world.members.values()] == [[b"first", b"second"]] * 3


@pytest.mark.parametrize(
    ("before", "here", "there", "ttl"),
    [
        ("HSET k a 1 b 1; EXPIRE k 1000", "HSET k a 2", "HSET k b 2", 1000),
        ("HSET k a 1; EXPIRE k 1000", "HDEL k a", "HSET k b 2", 1000),
        ("HSET k a 1; EXPIRE k 60", "EXPIRE k 1000", "HSET k a 2", 1000),
        ("HSET k a 1; EXPIRE k 1000", "EXPIRE k 60", "HSET k a 2", 60),
        ("HSET k a 1; EXPIRE k 60", "PERSIST k", "HSET k a 2; EXPIRE k 90", -1),
        ("RPUSH k a", "EXPIRE k 60", "RPUSH k b; LPOP k", 60),
        ("SET k a EX 60", "EXPIRE k 1000", "APPEND k b", 1000),
        ("SET k a", "EXPIRE k 60", "SET k b", -1),
        ("SADD k a", "DEL k", "SADD k b; EXPIRE k 60", 60),
        ("SADD k a", "DEL k; SADD k b", "EXPIRE k 60", -1),
        ("INCR k", "DEL k; INCR k", "EXPIRE k 60", -1),
        ("PING", "SADD k a; EXPIRE k 60", "SADD k b", 60),
    ],
)
def test_the_ttl_after_concurrent_writes(before, here, there, ttl):
    assert ttls(concurrently(before, here, there)) == {ttl}


@FORMATS
@pytest.mark.parametrize("add", ["INCR k", "HINCRBY k f 1", "ZINCRBY k 1 m"])
def test_expire_works_after_a_delete_concurrent_with_an_increment(add, form):
    world = EventualSimulation(1, form=form)
    world.members["n2"].run(*add.split())
    world.settle(0.1)
    world.members["n1"].run("DEL", "k")
    world.members["n2"].run(*add.split())
    world.settle(0.1)
    value, _ = world.members["n1"].content()[b"k"]
    assert world.members["n1"].run("EXPIRE", "k", 100) == 1
    world.settle(0.1)
    assert ttls(world) == {100}
    assert world.members["n3"].content()[b"k"][0] == value


@pytest.mark.parametrize(
    ("here", "there"), [("DEL k", "EXPIRE k 9000"), ("SREM k a", "SREM k b"), ("SREM k a b", "PING")]
)
def test_the_ttl_of_a_removed_key_is_collected(here, there):
    world = concurrently("SADD k a b; EXPIRE k 1000", here, there)
    world.settle(2)
    for member in world.members.values():
        assert not any(member.store.views[DATABASE].entries)
        assert not member.store.tombstones


def test_the_persist_sentinel_is_usable_as_a_deadline():
    world = concurrently(f"SET k v PXAT {FOREVER}", "PING", "PING")
    assert {member.run("PEXPIRETIME", "k") for member in world.members.values()} == {FOREVER + 1}


def test_keys_that_expire_together_are_removed_in_steps():
    world = EventualSimulation(1, nodes=1)
    node = world.members["n1"]
    node.transaction([("SET", number, "v", "PX", 10) for number in range(EXPIRED_PER_STEP + 5)])
    world.wall.ms += 20
    assert node.exchange.collect_garbage(world.now)
    assert node.store.views[DATABASE].size == 5
    assert not node.exchange.collect_garbage(world.now)
    assert node.store.views[DATABASE].size == 0


def test_expiry_keeps_up_with_more_writes_than_a_step_removes():
    world = EventualSimulation(1, nodes=1)
    node, batch = world.members["n1"], 3 * EXPIRED_PER_STEP
    for turn in range(6):
        node.transaction([("SET", f"{turn}:{number}", "v", "PX", 10) for number in range(batch)])
        world.wall.ms += 20
        node.exchange.collect_garbage(world.now)
        assert node.store.views[DATABASE].size < batch, "the backlog grows"


# ------------------------------------------------------------------ upgrades
def test_format_2_is_written_only_once_a_member_has_seen_cluster_version_4():
    world = concurrently("HSET k a 1 b 1; EXPIRE k 1000", "HSET k a 2", "DEL other", form=1)
    for member in world.members.values():
        assert {entry[0] for entry in member.entries} == {next(dump(member.store))[0]} == {1}
    world.members["n1"].store.format = 2
    world.members["n1"].run("HSET", "k", "c", 1)  # converts the TTL
    world.settle(0.1)
    assert world.members["n2"].entries[-1][0] == 2
    world.members["n2"].run("HDEL", "k", "a", "c")
    world.members["n3"].run("HSET", "k", "b", 2)
    world.settle(0.1)
    world.crash("n2", lost=(0,))
    assert world.members["n2"].store.format == 2
    assert ttls(world) == {1000}
