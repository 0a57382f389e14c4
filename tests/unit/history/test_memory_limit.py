"""Writes cannot make history record more than the free memory that the leader has logged."""

from __future__ import annotations

from raftkv.history import state
from raftkv.machine.memory import jobs_group
from raftkv.store.jobs import JobLimits
from tests.unit.history.command_node import Node

WRITES = [["SET", f"k{number}", "x" * 10_000] for number in range(50)]


def limit(node, *, paused):
    node.apply_group(jobs_group(JobLimits(paused, (), 0)))


def recorded_bytes(node):
    return state.History.find(node.machine.keyspace).memory_bytes


def test_one_entry_records_a_bounded_part_and_the_scan_records_the_rest(monkeypatch):
    monkeypatch.setattr(state, "RECORDING_BYTES_MIN", 30_000)
    node = Node("HISTORY.KEEP k")
    monkeypatch.setattr(state, "SCANNING_WORK", 0)
    limit(node, paused=False)
    node.apply(*WRITES)
    assert 30_000 < recorded_bytes(node) < 100_000
    monkeypatch.undo()
    limit(node, paused=False)
    assert recorded_bytes(node) > 500_000


def test_a_full_node_records_gaps_and_the_values_once_it_has_room():
    node = Node("HISTORY.KEEP k")
    node.apply(*WRITES)
    before = recorded_bytes(node)
    limit(node, paused=True)
    for _, key, _ in WRITES:
        node.write(["EXPIRE", key, 100])
    assert recorded_bytes(node) - before < 50_000
    limit(node, paused=False)
    assert recorded_bytes(node) - before > 500_000


def test_writes_do_not_complete_a_paused_baseline():
    node = Node(*WRITES)
    limit(node, paused=True)
    node.write("HISTORY.KEEP k")
    node.apply(*[["EXPIRE", key, 100] for _, key, _ in WRITES])
    assert recorded_bytes(node) < 50_000
    limit(node, paused=False)
    assert recorded_bytes(node) > 500_000
