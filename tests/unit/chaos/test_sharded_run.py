"""The checks and options of sharded chaos runs."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace

import pytest

from chaos.history import Recorder
from chaos.run.nemeses import select_nemeses
from chaos.run.rebalancer import Move, Rebalancer
from chaos.run.sharded_run import ShardedRun, keys_in_use
from chaos.run.start import select_workloads
from chaos.shards import slot_of, sole_owners
from raftkv.errors import ConfigError
from raftkv.store.slots import SLOTS


def test_a_slot_with_two_owners_or_none_is_found():
    assert sole_owners({0: set(range(1, SLOTS)), 2: {0}})[:2] == [2, 0]
    with pytest.raises(AssertionError, match=r"slot 7 is claimed by shards \[0, 1\]"):
        sole_owners({0: set(range(SLOTS)), 1: {7}})
    with pytest.raises(AssertionError, match=r"slot 0 is claimed by shards \[\]"):
        sole_owners({0: set(range(1, SLOTS))})


def test_moves_are_derived_from_the_ownership_and_not_from_the_plans():
    def status(*ranges):
        return {"shards": [{"number": number, "ranges": own} for number, own in enumerate(ranges)]}

    rebalancer = Rebalancer(None, Recorder(), Random(1))
    for _ in range(2):
        rebalancer.observe(status([[0, SLOTS - 1]]))
    assert rebalancer.moves == []
    rebalancer.observe(status([[10, SLOTS - 1]], [[0, 4]], [[5, 9]]))
    assert [move[3:] for move in rebalancer.moves] == [(0, 4, 0, 1), (5, 9, 0, 2)]


def test_a_key_is_in_use_only_if_it_was_written_before_the_move_and_used_after_it():
    now = [0.0]
    recorder = Recorder(monotonic=lambda: now[0])
    for now[0], action, keys in [
        (1.0, "write", ["{a}both", "{a}before", "elsewhere"]),
        (1.5, "read", ["{a}never-written"]),
        (4.0, "write", ["{a}after"]),
        (4.5, "read", ["{a}both", "{a}never-written", "elsewhere"]),
    ]:
        for key in keys:
            recorder.invoke(0, "register", action, key).ok(None)
    move = Move("move", 2.0, 3.0, slot_of("a"), slot_of("a"), 0, 1)
    assert keys_in_use([move], recorder.operations()) == [["{a}both"]]


def test_a_group_of_keys_is_in_use_if_one_of_its_keys_moves():
    now = [0.0]
    recorder = Recorder(monotonic=lambda: now[0])
    for now[0] in (1.0, 4.0):
        recorder.invoke(0, "bank", "transfer", "bank").ok(None)
    moves = [Move("move", 2.0, 3.0, slot_of(key), slot_of(key), 0, 1) for key in ("bank:1", "bank")]
    assert keys_in_use(moves, recorder.operations()) == [["bank"], []]


def test_what_needs_shards_or_excludes_them_is_refused():
    with pytest.raises(ConfigError, match="--nemesis rebalance needs a sharded cluster"):
        select_nemeses("kill,rebalance")
    with pytest.raises(ConfigError, match="earlier releases do not shard eventual"):
        select_workloads("append,eventual-list", eventual=False)
    assert not any(workload.eventual for workload in select_workloads("all", eventual=False))
    assert len(select_nemeses("partition", sharded=True)) == len(select_nemeses("partition")) + 1


@pytest.mark.parametrize(("moves_at", "ends_at"), [(5, 6), (99, 30)])
def test_a_run_continues_for_a_limited_time_until_a_key_has_moved_while_in_use(moves_at, ends_at):
    now, moves = [0], []
    recorder = Recorder(monotonic=lambda: now[0])

    def write():
        now[0] += 1
        recorder.invoke(0, "register", "write", "a").ok(None)
        if now[0] == moves_at:
            moves.append(Move("move", moves_at, moves_at + 0.5, slot_of("a"), slot_of("a"), 0, 1))

    run = SimpleNamespace(
        load=SimpleNamespace(now=recorder.now, recorder=recorder),
        failures=[],
        inconclusive=[],
        _rebalancer=SimpleNamespace(moves=moves),
        _await_writes=write,
    )
    ShardedRun._await_move_in_use(run)
    assert now[0] == ends_at
