"""The excess of an overload waits on its own node, and takes nothing from the transactions that can run."""

from __future__ import annotations

from collections import Counter
from itertools import count

import pytest

from raftkv.errors import RaftKVError
from raftkv.machine.shards.transaction_orders import Part, Prepare, TransactionId, transaction_group
from raftkv.server.shards import Pop, Transaction
from raftkv.server.shards.tasks import Task
from raftkv.server.shards.transactions.evaluation import Evaluation
from tests.unit.server.shards import harness
from tests.unit.server.shards.harness import World
from tests.unit.server.shards.test_groups import COUNT, entries, replies, submit
from tests.unit.server.shards.twin_world import direct, encoded, key_on

ALONE = {"outcome_timeout_s": 1.0}
"""Keeps a transaction out of groups, as watched keys or a session do."""


@pytest.fixture
def world():
    world = World(3)
    world.wait(2)
    return world


def limit_capacity(world, entry_s):
    """Let each shard take 5 ms of CPU time for a request, and ``entry_s`` more to commit it."""
    for group in world.groups:

        def when_led(done, work, free_at=[0.0]):  # noqa: B006 -- one for each shard
            free_at[0] = max(free_at[0], world.now) + 0.005
            world.later(free_at[0] + entry_s - world.now, lambda: done(work(), None))

        group.when_led = when_led


def load(world, clients, seconds, command_of, **fields):
    """Return how many requests got each outcome in time, and how many succeeded at all."""
    outcomes, succeeded, active, end = Counter(), count(), {*range(clients)}, world.now + seconds

    def send(client):
        def done(_reply, error):
            if error is None:
                next(succeeded)
            if world.now < end:
                outcomes[error.code if error else "OK"] += 1
                world.later(0.001, lambda: send(client))
            else:
                active.remove(client)

        world.node(client % 3).control.groups.submit(Transaction(0, [encoded(command_of(client))], **fields), done)

    for client in range(clients):
        send(client)
    world.until(lambda: not active, seconds + 10)
    return outcomes, next(succeeded)


@pytest.mark.parametrize(
    ("is_hot", "entry_s", "fields"), [(True, 0.15, {}), (False, 0.02, {}), (True, 0.02, ALONE), (False, 0.02, ALONE)]
)
def test_ten_times_the_clients_keep_the_goodput(world, is_hot, entry_s, fields):
    keys = [[key_on(world, shard, f"k{at}-") for shard in (0, 1)] for at in range(1 if is_hot else 450)]
    limit_capacity(world, entry_s)

    def script(client):
        return ["EVAL", COUNT, 2, *keys[client % len(keys)]]

    (saturated, first), (overloaded, second) = (load(world, clients, 12, script, **fields) for clients in (45, 450))
    assert overloaded["OK"] >= 0.8 * saturated["OK"] > 50
    assert overloaded.keys() <= {"OK", "TRYAGAIN"}
    world.wait(5)
    assert [sum(int(direct(world, "GET", pair[at]) or 0) for pair in keys) for at in (0, 1)] == [first + second] * 2


def test_distant_shards_are_not_taken_for_congested_ones(world, monkeypatch):
    monkeypatch.setattr(harness, "DELAY_S", 0.04)
    keys = [[key_on(world, shard, f"k{at}-") for shard in (0, 1)] for at in range(240)]
    few, many = (load(world, clients, 8, lambda at: ["DEL", *keys[at]], **ALONE)[0]["OK"] for clients in (3, 240))
    assert many > 0.8 * 80 * few


def lock(world, key):
    holder = TransactionId(b"slow", 1, world[0].wall_ms())
    part = Part(0, [encoded(["SET", key, 1])])
    world[0].apply(transaction_group(Prepare(holder, 0, part, 2, 1, 60_000, revision=1)))


def test_a_group_is_divided_once_by_a_lock_that_stays(world):
    stuck, free, other = key_on(world, 0, "stuck"), key_on(world, 0), key_on(world, 1)
    lock(world, stuck)
    began, before = world.now, entries(world)
    outcomes = [submit(world, ["MSET", key, 1, other, 1]) for key in [stuck, free] * 30]
    assert replies(world, outcomes[1::2]) == [b"OK"] * 30
    assert world.now - began < 1
    assert entries(world) - before <= 4
    assert {reply.code for reply in replies(world, outcomes[::2])} == {"TRYAGAIN"}
    assert world.now - began < 7


@pytest.mark.parametrize("fields", [{}, ALONE])
@pytest.mark.parametrize("locked_keys", [1, 200])
def test_many_that_wait_for_a_lock_do_not_crowd_out_the_others(world, locked_keys, fields):
    stuck, began = key_on(world, 0, "stuck"), world.now
    lock(world, stuck)
    for at in range(400):  # a script needs the whole slot
        keys = f"{{{stuck}}}{at % locked_keys}", key_on(world, 1, f"k{at}-")
        submit(world, ["EVAL", COUNT, 2, *keys], **fields)
    assert replies(world, [submit(world, ["EVAL", COUNT, 2, key_on(world, 0), key_on(world, 1)], **fields)]) == [1]
    assert world.now - began < 2.5


def test_slow_scripts_form_small_groups(world, monkeypatch):
    run_call, sizes = Evaluation.run, Counter()

    def slowly(evaluation, call):
        world.stall(0.03)
        sizes[evaluation] += 1
        return run_call(evaluation, call)

    monkeypatch.setattr(Evaluation, "run", slowly)
    script = ["EVAL", COUNT, 2, key_on(world, 0), key_on(world, 1)]
    assert not any(isinstance(item, RaftKVError) for item in replies(world, [submit(world, script) for _ in range(80)]))
    assert max([*sizes.values()][1:]) <= 8


def test_scripts_that_outlast_the_locks_together_run_apart(world, monkeypatch):
    run_call = Evaluation.run

    def slowly(evaluation, call):
        world.stall(1.1)
        return run_call(evaluation, call)

    monkeypatch.setattr(Evaluation, "run", slowly)
    script, began = ["EVAL", COUNT, 2, key_on(world, 0), key_on(world, 1)], world.now
    assert replies(world, [submit(world, script) for _ in range(20)])[:2] == [1, 2]
    assert world.now - began < 8


def time_of_bystander(world):
    began = world.now
    assert replies(world, [submit(world, ["DEL", key_on(world, 0, "own"), key_on(world, 1, "own")], **ALONE)]) == [0]
    return world.now - began


def test_a_hot_key_does_not_fill_the_queue_that_others_share(world):
    limit_capacity(world, 0.02)
    for prefix in [*"abcdefghij", *["hot"] * 200]:
        submit(world, ["DEL", key_on(world, 0, prefix), key_on(world, 1, prefix)], **ALONE)
    assert time_of_bystander(world) < 1


def test_a_silent_shard_does_not_fill_it_either(world):
    world[2].when_led = lambda _done, _work: None
    outcomes = [submit(world, ["DEL", key_on(world, 2, f"k{at}-")], **ALONE) for at in range(400)]
    assert time_of_bystander(world) < 1.6
    assert replies(world, outcomes)[-1].code in {"CLUSTERDOWN", "UNKNOWN"}


def test_costly_refusals_leave_time_for_others_and_end_within_twice_the_timeout(world):
    stuck, began, refused_at = key_on(world, 0, "stuck"), world.now, []
    lock(world, stuck)

    def refused(_reply, error):
        assert error.code == "TRYAGAIN"
        world.stall(0.002)
        refused_at.append(world.now)

    transaction = Transaction(0, [encoded(["MSET", stuck, 1, key_on(world, 1), 1])])
    for _ in range(800):
        world.node(0).control.groups.submit(transaction, refused)
    world.until(lambda: len(refused_at) > 10)
    assert time_of_bystander(world) < 0.3
    world.until(lambda: len(refused_at) == 800)
    assert refused_at[-1] - began < 2 * transaction.timeout_s


def watch(world, key, errors):
    steps = world.node(0).control.groups.watch(0, encoded([key]), 5.0, None)
    return Task(world.later, steps, lambda _watches, error: errors.append(error))


def test_a_flood_of_watch_commands_waits_on_its_node(world):
    limit_capacity(world, 0.02)
    key, errors = key_on(world, 1), []
    for _ in range(600):
        watch(world, key, errors)
    assert time_of_bystander(world) < 0.5
    world.until(lambda: len(errors) == 600)
    assert not any(errors)


@pytest.mark.parametrize("is_silent", [False, True])
def test_watch_commands_for_a_failed_shard_do_not_delay_others(world, is_silent):
    if is_silent:
        world[2].when_led = lambda _done, _work: None
    else:
        world[2].kill_leader()
    key, errors, own = key_on(world, 2), [], []
    for _ in range(600):
        watch(world, key, errors)
    watch(world, key_on(world, 1), own)
    world.until(lambda: own, 1.5)
    world.until(lambda: len(errors) == 600, 8)
    assert own == [None]
    assert all(error.definite for error in errors)


def test_watch_commands_of_clients_that_have_left_are_dropped(world):
    limit_capacity(world, 0.02)
    key, errors = key_on(world, 1), []
    for _ in range(600):
        watch(world, key, []).cancel()
    watch(world, key, errors)
    world.until(lambda: errors, 0.3)
    assert errors == [None]


def test_pops_wait_for_their_locks_on_their_node(world):
    pop = Pop(encoded([key_on(world, 0), key_on(world, 1)]), None)
    outcomes, queue = [], world.node(0).control.participant.queue
    for _ in range(200):
        world.node(2).control.groups.submit(Transaction(0, [], pop=pop), lambda *outcome: outcomes.append(outcome))
    world.until(lambda: outcomes)
    assert queue.waits < 20
    world.until(lambda: len(outcomes) == 200)
    assert {*outcomes} == {(b"", None)}
