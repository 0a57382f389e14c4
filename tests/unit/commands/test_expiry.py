"""Active expiry keeps up with writes and does bounded work per log entry. The tests count work rather than time it."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace

import pytest

from raftkv import fast
from raftkv.errors import NoLeaderError
from raftkv.fast import plain_expiry_index
from raftkv.machine.batch import PLAIN, Group, encode_group, header
from raftkv.machine.events import KeyspaceNotifier
from raftkv.machine.expiry import WORK_PER_ENTRY
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_commands
from raftkv.server.writes import Ticker
from raftkv.store.value_types.base import ELEMENTS_PER_UNIT
from raftkv.versions import V3, V4

START_MS = 1_700_000_000_000
INDEXES = pytest.mark.parametrize("make", [fast.ExpiryIndex, plain_expiry_index.ExpiryIndex], ids=["fast", "plain"])


def apply(machine, at_ms, commands=(), *, version=V4, database=0):
    argvs = [command.encode().split() if isinstance(command, str) else command for command in commands]
    group = encode_group(Group(PLAIN, database, len(argvs), encode_commands(argvs)))
    return machine.apply(machine.index + 1, header(START_MS + at_ms, version) + group)[0]


def expiring(count, prefix="key", ttl_ms=10):
    return [f"SET {prefix}{n} v PX {ttl_ms}" for n in range(count)]


# ------------------------------------------------------------------ the index
@INDEXES
@pytest.mark.parametrize("deadlines", [1, 40, 100_000])
def test_the_index_is_a_sorted_set(make, deadlines):
    rng, index, model = Random(deadlines), make(), {}
    for step in range(9000):
        key = b"%x" % rng.randrange(2000) + b"\0\xff"[: rng.randrange(3)]
        index.discard(model.pop(key, 7), key)
        if rng.random() < (0.9 if step < 4000 else 0.05):
            model[key] = 1 + rng.randrange(deadlines)
            index.add(model[key], key)
            index.add(model[key], key)
        if step % 300 == 0 and model:
            ordered, now_ms = sorted((at_ms, key) for key, at_ms in model.items()), rng.randrange(deadlines + 1)
            assert (len(index), index.first_ms()) == (len(model), ordered[0][0])
            assert index.due(1 << 64, 1 << 20) == [key for _, key in ordered]
            assert index.due(now_ms, 150) == [key for at_ms, key in ordered if at_ms <= now_ms][:150]
    first = index.due(1 << 64, 3)
    index.truncate(3)
    assert index.due(1 << 64, 9) == first
    index.truncate(0)
    assert (len(index), index.first_ms(), index.due(1 << 64, 9)) == (0, None, [])


@INDEXES
def test_any_key_of_the_index_can_be_drawn(make):
    index, keys = make(), {b"%d" % n for n in range(500)}
    with pytest.raises(IndexError):
        index.key_at(0.5)
    for key in keys:
        index.add(int(key), key)
    assert {index.key_at(n / 2000) for n in range(2000)} == keys


@pytest.mark.parametrize("answers_all", [True, False], ids=["python", "fast"])
@pytest.mark.parametrize("change", ["PEXPIRE {} 9000", "SET {} v PX 9000", "SET {} v", "PERSIST {}", "DEL {}"])
def test_changed_deadline_leaves_no_stale_index_entry(answers_all, change):
    machine = StateMachine(collect_replies=answers_all)
    apply(machine, 0, [*expiring(40), "SET last v PX 9000"])
    apply(machine, 0, [change.format(f"key{n}") for n in range(40)])
    assert machine.next_expiry_ms == START_MS + 9000


# ------------------------------------------------------------------ keeping up
SCRIPT = b"for n = 1, 1500 do redis.call('SET', ARGV[1] .. n, 'v', 'PX', 10) end"
WRITERS = {
    "pipeline": lambda turn: expiring(1500, f"{turn}:"),
    "script": lambda turn: [[b"EVAL", SCRIPT, b"0", b"%d:" % turn]],
    "hashes": lambda turn: [item for n in range(1500) for item in (f"HSET {turn}:{n} f v", f"PEXPIRE {turn}:{n} 10")],
}


@pytest.mark.parametrize("writer", WRITERS)
def test_expiry_keeps_up_without_any_tick(writer):
    machine = StateMachine(collect_replies=False)
    for turn in range(6):
        apply(machine, 10 * turn, WRITERS[writer](turn), database=turn % 2)
        assert sum(database.size for database in machine.keyspace.databases) == 1500


@pytest.mark.parametrize("databases", [1, 4])
def test_an_entry_removes_a_bounded_number_of_keys_in_all_databases(databases):
    machine, count = StateMachine(collect_replies=False), 3 * WORK_PER_ENTRY // databases
    for number in range(databases):
        apply(machine, 0, expiring(count), database=number)
    for entries in (1, 2, 3):
        apply(machine, 10)
        assert machine.expired_keys == entries * WORK_PER_ENTRY
    assert machine.next_expiry_ms is None


def test_large_values_are_freed_a_few_at_a_time():
    machine, elements = StateMachine(), " x" * (WORK_PER_ENTRY * ELEMENTS_PER_UNIT // 2)
    apply(machine, 0, [f"RPUSH list{elements}", "PEXPIRE list 10", *(f"COPY list copy{n}" for n in range(5))])
    assert [apply(machine, 10, ["DBSIZE"]) for _ in range(3)] == [[4], [2], [0]]


def test_version_3_entries_expire_keys_by_the_old_rule():
    machine = StateMachine()
    for number in (0, 1):
        apply(machine, 0, expiring(700), version=V3, database=number)
    assert apply(machine, 10, [*expiring(300, "new"), "DBSIZE"], version=V3)[-1] == 800
    assert [machine.keyspace[number].size for number in (0, 1)] == [800, 500]


@pytest.mark.parametrize(("version", "ends"), [(V3, True), (V4, False)])
def test_scan_does_not_walk_through_the_whole_backlog(version, ends):
    machine = StateMachine()
    apply(machine, 0, expiring(2 * WORK_PER_ENTRY), version=version)
    ((cursor, keys),) = apply(machine, 10, ["SCAN 0 COUNT 10"], version=version)
    assert (cursor == b"0", keys) == (ends, [])


@pytest.mark.extended
def test_replicas_with_different_histories_expire_the_same_keys_and_report_each_once():
    rng, events = Random(1), []
    machines = [StateMachine(), StateMachine(collect_replies=False), StateMachine()]
    machines[0].observe(
        KeyspaceNotifier(lambda: machines[0].keyspace, lambda *event: events.append(event)), wanted=True
    )
    forms = ("SET {} v PX {}", "SET {} v PX {}", "PEXPIRE {} {}", "SET {} {} KEEPTTL", "DEL {} {}")
    for turn in range(8):
        commands = [rng.choice(forms).format(rng.randrange(9000), rng.choice((5, 5, 25))) for _ in range(3000)]
        machines[2].load(list(machines[1].dump()))
        for machine in machines:
            apply(machine, 10 * turn, commands)
        assert len({machine.digest() for machine in machines}) == 1
    assert sum(event == b"expired" for _, event, _, _ in events) == machines[0].expired_keys > 8 * WORK_PER_ENTRY


# ------------------------------------------------------------------ ticks
def leader(machine, requests):
    return Ticker(SimpleNamespace(is_leader=True), machine, SimpleNamespace(wall_ms=lambda: 1 << 60), requests.append)


def test_the_leader_ticks_back_to_back_only_while_there_is_a_backlog():
    machine, requests, ticks = StateMachine(collect_replies=False), [], 0
    apply(machine, 0, [*expiring(4 * WORK_PER_ENTRY), "SET later v PX 11"])
    leader(machine, requests).step()
    while requests:
        ticks += 1
        apply(machine, 10)
        requests.pop().complete([machine.index])
    assert (ticks, machine.keyspace[0].size) == (4, 1)


def test_a_tick_that_fails_is_repeated_at_the_next_step():
    machine, requests = StateMachine(collect_replies=False), []
    apply(machine, 0, expiring(2 * WORK_PER_ENTRY))
    apply(machine, 10)
    ticker = leader(machine, requests)
    ticker.step()
    requests.pop().fail(NoLeaderError("no leader"))
    assert not requests
    ticker.step()
    assert len(requests) == 1
