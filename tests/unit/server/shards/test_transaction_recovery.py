"""Transactions whose coordinator or decider fails, and what waits for their locks meanwhile."""

from __future__ import annotations

import asyncio
import json
from types import SimpleNamespace

import pytest

from raftkv.access.permissions import Rights
from raftkv.access.rules import extend_selector
from raftkv.access.users import Selector
from raftkv.commands.scripts.runtime import digest_of
from raftkv.errors import RaftKVError
from raftkv.health import assess_shards
from raftkv.machine.catalog import Run, catalog_group
from raftkv.machine.shards.guard import SlotError
from raftkv.machine.shards.locks import Claim
from raftkv.server.catalog.control import CatalogControl
from raftkv.server.catalog.publisher import Publisher
from raftkv.server.commands.shards import shards_status
from raftkv.server.shards import MoveSlots, Task, Transaction
from raftkv.server.shards.transactions import loss_check
from raftkv.store.slots import key_slot
from raftkv.versions import V10, V11
from tests.unit.server.shards.harness import World


@pytest.fixture
def world():
    world = World(3)
    world.tasks = []
    return world


def key_in(world, shard, prefix="k"):
    names = (f"{prefix}{number}".encode() for number in range(100))
    return next(name for name in names if world[0].nodes[0].view.owner(key_slot(name)) == shard)


def start(world, via, *commands, **options):
    """Start a transaction, and return the list that gets its reply or error."""
    control, results = world.node(via).control, []
    steps = control.transactions.run(Transaction(0, [*map(list, commands)], is_multi=True, **options))
    # A dead node's task must not be freed, because closing its coroutine would abort the transaction.
    world.tasks.append(Task(control.replica.call_later, steps, lambda reply, error: results.append(error or reply)))
    return results


def run(world, via, *commands):
    results = start(world, via, *commands)
    world.until(lambda: results)
    return results[0]


def leave_prepared(world):
    """Kill the coordinator, which is shard 2, once shard 0 has prepared a transaction that shard 1 was to decide."""
    keys = key_in(world, 0), key_in(world, 1)
    start(world, 2, *([b"INCR", key] for key in keys))
    world.until(lambda: world[0].machine.transactions.prepared)
    world[2].kill_leader()
    return keys


@pytest.mark.parametrize("old", [None, 0, 1])
def test_a_shard_that_went_back_is_reported_and_transactions_in_flight_are_not(world, monkeypatch, old):
    monkeypatch.setattr(loss_check, "INTERVAL_S", 0.001)
    world.wait(2)
    commands = [[b"INCR", key_in(world, shard)] for shard in (0, 1)]
    run(world, 2, *commands)
    if old is not None:
        world[old].machine.transactions.restore(b"", world[old].machine.keyspace)
    for _ in range(20):
        run(world, 2, *commands)
    problems = [world.node(shard).control.loss_check.problem for shard in range(3)]
    assert [f"at least 1 on shard {old}" in text for text in problems] == [old == 1, old == 0, False]
    assert world.events.count("shard has lost transactions") == (old is not None)


def lose_a_part(world, shard, other):
    """Run a transaction on two shards, of which the first then forgets it."""
    machine = world[shard].machine
    before = machine.transactions.packed()
    run(world, 2, *([b"INCR", key_in(world, number)] for number in (shard, other)))
    world.wait(0.1)
    machine.transactions.restore(before, machine.keyspace)


@pytest.mark.parametrize("upgrades", [(0, 1), (1, 0)])
def test_equal_losses_are_reported_and_an_upgrade_under_load_is_not(monkeypatch, upgrades):
    monkeypatch.setattr(loss_check, "INTERVAL_S", 0.003)
    world = World(0)
    world.tasks = []
    for _ in range(3):
        world.start(version=V10)
    for shard in (1, 2):
        world.add(shard)
        world.finish()
    world.wait(1)
    commands = [[b"INCR", key_in(world, shard)] for shard in (0, 1)]
    for shard in upgrades:
        results = [start(world, at % 3, *commands) for at in range(20)]
        world.until(lambda: world[0].machine.transactions.prepared)
        world[shard].version = V11
        world.until(lambda results=results: all(results))
        world.wait(1)
    assert "shard has lost transactions" not in world.events

    lose_a_part(world, 0, 1)
    lose_a_part(world, 1, 0)
    world.wait(0.1)
    for _ in range(20):
        run(world, 2, *commands)
        assert "at least 1 on shard 1" in world.node(0).control.loss_check.problem


def test_a_new_leader_reports_all_losses_at_once():
    world = World(3, size=3)
    world.tasks = []
    lose_a_part(world, 1, 0)
    lose_a_part(world, 2, 0)
    world[0].kill_leader()
    check = world[0].nodes[1].control.loss_check
    world.until(lambda: "1 on shard 1, at least 1 on shard 2" in check.problem, within_s=0.2)


def test_the_locks_of_a_dead_coordinator_are_released(world):
    keys = leave_prepared(world)
    assert isinstance(world[0].run(["GET", keys[0]])[0], SlotError)
    world.until(lambda: not world[0].machine.transactions.prepared, within_s=3)
    world.until(lambda: world.node(0).control.recovery.resolved == 1)
    assert run(world, 0, [b"MGET", *keys]) == b"*1\r\n*2\r\n$-1\r\n$-1\r\n"


def test_a_transaction_in_doubt_is_listed_and_blocks_only_its_keys(world):
    locked, _ = leave_prepared(world)
    world[1].elect("")
    world.wait(3)
    status = world.status()
    (listed,) = status["shards"][0]["in_doubt"]
    assert (listed["keys"], listed["decider"]) == ([locked.decode()], 1)
    assert any(f"has locked {locked.decode()}" in reason for reason in assess_shards(status).reasons)

    neighbor, other, began = b"{%b}neighbor" % locked, key_in(world, 0, "other"), world.now
    waiting = start(world, 0, [b"INCR", locked], [b"INCR", other])
    assert run(world, 0, [b"INCR", neighbor], [b"INCR", other]) == b"*2\r\n:1\r\n:1\r\n"
    assert world.now - began < 0.1
    world[1].elect(world[1].nodes[0].node_id)
    world.until(lambda: waiting)
    assert waiting == [b"*2\r\n:1\r\n:2\r\n"]


@pytest.mark.parametrize(("pattern", "count"), [(b"~k*", 1), (b"~other*", 0)])
def test_the_status_names_only_the_locked_keys_that_its_user_may_read(world, pattern, count):
    leave_prepared(world)
    world[1].elect("")
    world.wait(3)
    status, rights = world.status(), Rights((extend_selector(Selector(), [b"+@all", pattern]),))
    node = SimpleNamespace(shards=SimpleNamespace(control=SimpleNamespace(status=lambda done: done(status, None))))
    reply = asyncio.run(shards_status(SimpleNamespace(node=node, client=SimpleNamespace(rights=rights)), []))
    assert len(json.loads(reply)["shards"][0]["in_doubt"][0]["keys"]) == count


def test_waiting_for_a_shard_without_a_leader_holds_no_locks(world):
    keys = key_in(world, 0), key_in(world, 1)
    world[1].elect("")
    results = start(world, 0, [b"MSET", keys[0], b"1", keys[1], b"1"])
    world.wait(0.5)
    assert not world[0].machine.transactions.prepared
    world.until(lambda: results)
    assert (results[0].code, results[0].definite) == ("CLUSTERDOWN", True)


def test_a_flush_leaves_nothing_in_doubt_if_its_decider_has_fallen_silent(world):
    world[2].nodes[0].control.rpc.serve = lambda _data, _reply: None
    results = start(world, 0, [b"FLUSHALL"])
    world.until(lambda: results)
    assert results[0].definite
    world.until(lambda: not any(world[shard].machine.transactions.prepared for shard in (0, 1)), within_s=1)


def test_a_move_waits_for_the_locks_on_its_slots(world):
    locked, _ = leave_prepared(world)
    world[2].nodes[0].up = True
    world[2].elect(world[2].nodes[0].node_id)
    world.change(MoveSlots(key_slot(locked), key_slot(locked), 1))
    world.finish()
    assert world[1].state.map.owner(key_slot(locked)) == 1
    assert run(world, 0, [b"EXISTS", locked, key_in(world, 1)]) in {b"*1\r\n:0\r\n", b"*1\r\n:2\r\n"}


def test_a_schema_waits_for_the_writes_that_were_prepared_without_it(world):
    control = world.node(0).control
    catalog = CatalogControl(control, lambda done: done(None, None))
    leave_prepared(world)
    argv = [b"SCHEMA.SET", b"rule", b"k*", b'{"type":"object"}']
    refusal = world[0].apply(catalog_group(Run(0, argv)))
    assert isinstance(refusal, RaftKVError)
    assert refusal.code == "TRYAGAIN"
    assert world.call(lambda done: Task(control.replica.call_later, catalog.commit(0, argv), done)) == b"+OK\r\n"
    assert not world[0].machine.transactions.prepared


def test_a_queue_longer_than_one_wait_serves_transactions_in_order_and_turns_between_them(world):
    keys, waiting = (key_in(world, 0), key_in(world, 1)), []
    for _ in range(200):
        waiting.append(start(world, 2, *([b"INCR", key] for key in keys)))
        world.wait(0.002)
    began, claim = world.now, Claim(frozenset({key_slot(keys[0])}), frozenset(keys[:1]))
    world.call(lambda done: world.node(0).control.turns.take(claim, lambda: done(None, None)))
    assert world.now - began < 0.05
    world.until(lambda: all(waiting))
    assert max(abs(int(results[0].split()[1][1:]) - place) for place, results in enumerate(waiting)) < 10


@pytest.mark.parametrize("is_function", [True, False])
def test_a_coordinator_that_lags_runs_the_code_that_has_been_loaded(world, is_function):
    library = b"#!lua name=l\nredis.register_function('f', function() return %d end)"
    lagging, keys, missed = world[2], (key_in(world, 0), key_in(world, 1)), []
    for number in (1, 2):
        load = [b"FUNCTION", b"LOAD", b"REPLACE", library % number]
        world[0].apply(catalog_group(Run(0, load if is_function else [b"SCRIPT", b"LOAD", b"return %d" % number])))
        while missed:
            lagging.apply(missed.pop(0))
        for order in world[0].machine.catalog.content().orders_after(None):
            world[1].apply(catalog_group(order))
            missed.append(catalog_group(order))
    when_led = lagging.when_led

    def after_catching_up(done, work):
        while missed:
            lagging.apply(missed.pop(0))
        when_led(done, work)

    lagging.when_led = after_catching_up
    call = [b"FCALL", b"f"] if is_function else [b"EVALSHA", digest_of(b"return 2")]
    assert run(world, 2, [*call, b"2", *keys]) == b"*1\r\n:2\r\n"


@pytest.mark.parametrize("busy", [0, 1], ids=["prepared", "deciding"])
@pytest.mark.parametrize(("ending", "expected"), [(b"return 7", b":7"), (b"redis.call('INFO')", b"-EXECABORT")])
def test_a_script_may_keep_its_shard_busy_for_seconds(world, busy, ending, expected):
    submit = world.node(busy).control.replica.submit

    def submit_slowly(group, done):
        delay_s = 3 * (ending in bytes(group.data))
        submit(group, lambda *result: world.later(delay_s, lambda: done(*result)))

    object.__setattr__(world.node(busy).control.replica, "submit", submit_slowly)
    script = [b"EVAL", b"redis.call('INCR', KEYS[1]) " + ending, b"1", key_in(world, busy)]
    assert expected in run(world, 2, [b"INCR", key_in(world, 1 - busy)], script)
    assert world[0].keys() == world[1].keys() == (expected == b":7")


def test_a_trial_that_ends_within_the_time_limit_is_repeated_only_once(world):
    replica, trials = world.node(0).control.replica, []
    submit = replica.submit

    def submit_slowly(group, done):
        if b"return 7" in bytes(group.data):
            trials.append(world.now + 20)
        world.later(max([world.now, *trials]) - world.now, lambda: submit(group, done))

    object.__setattr__(replica, "submit", submit_slowly)
    script = [b"EVAL", b"return 7", b"1", key_in(world, 0)]
    results = start(world, 2, [b"INCR", key_in(world, 1)], script, script_limit_s=60)
    world.wait(45)
    assert (results, len(trials)) == ([b"*2\r\n:1\r\n:7\r\n"], 2)


def discard_with_a_function(group):
    """Return a function that ends the rebuild."""
    library = b"#!lua name=l\nredis.register_function('f', function() return 1 end)"
    group.apply(catalog_group(Run(0, [b"FUNCTION", b"LOAD", library])))
    snapshot = list(group.machine.dump())
    group.machine.discard()
    return lambda: group.machine.load(snapshot)


def test_a_coordinator_that_rebuilds_its_state_waits_for_its_functions(world):
    keys, when_led = (key_in(world, 1), key_in(world, 2)), world[0].when_led
    restore = discard_with_a_function(world[0])
    world[0].when_led = lambda done, work: (restore(), when_led(done, work))
    assert run(world, 0, [b"FCALL", b"f", b"2", *keys]) == b"*1\r\n:1\r\n"


def test_the_catalog_of_a_discarded_state_is_not_published(world):
    async def install(_shard, order, _timeout_s):
        if order is not None:
            world[1].apply(catalog_group(order))
        return world[1].machine.catalog.revision

    publisher = Publisher(world.node(0).control.replica, install)
    restore = discard_with_a_function(world[0])
    publisher.start(1, 0)
    world.wait(0.01)
    restore()
    publisher.start(1, 0)
    world.wait(0.01)
    assert world[1].machine.keyspace.library.functions
