"""The young generation stays small while as many objects are freed as are created."""

from __future__ import annotations

import gc
import weakref
from itertools import count

import pytest

from raftkv.server.memory import young_generation
from raftkv.server.memory.young_generation import INCREMENTAL, MAX_YOUNG_OBJECTS, YoungGenerationLimit

THRESHOLD = MAX_YOUNG_OBJECTS
ROUNDS = 40
PER_ROUND = 3000


@pytest.fixture(autouse=True)
def thresholds():
    before = gc.get_threshold()
    gc.set_threshold(THRESHOLD, 1, 3)
    yield
    gc.set_threshold(*before)


def largest_young_generation(step):
    """Replace old objects by new ones, so that the collector's own count stays near zero."""
    objects = [set() for _ in range(ROUNDS * PER_ROUND)]
    gc.collect()
    largest = 0
    for start in range(0, len(objects), PER_ROUND):
        for index in range(start, start + PER_ROUND):
            objects[index] = set()
        largest = max(largest, len(gc.get_objects(0)))
        step()
    return largest


def test_the_young_generation_outgrows_its_threshold_without_the_limit():
    assert largest_young_generation(lambda: None) >= ROUNDS * PER_ROUND


def test_the_limit_keeps_the_young_generation_near_its_threshold():
    limit = YoungGenerationLimit(count().__next__)
    assert largest_young_generation(limit.step) < THRESHOLD + 2 * PER_ROUND


@pytest.mark.skipif(INCREMENTAL, reason="the incremental collector has no third generation")
def test_extra_collections_do_not_bring_a_full_collection_closer():
    limit = YoungGenerationLimit(count().__next__)
    largest_young_generation(limit.step)
    assert gc.get_count()[2] > 3
    assert gc.get_threshold()[2] - gc.get_count()[2] == 3


def test_an_incremental_collector_runs_only_young_and_rare_full_collections(monkeypatch):
    monkeypatch.setattr(young_generation, "INCREMENTAL", True)
    monkeypatch.setattr(young_generation, "FULL_COLLECTION_OBJECTS", 5 * MAX_YOUNG_OBJECTS)
    gc.set_threshold(0)
    gc.collect()
    limit, kept, generations = YoungGenerationLimit(count().__next__), [], []
    gc.callbacks.append(lambda phase, info: phase == "start" and generations.append(info["generation"]))
    try:
        for _ in range(6):
            kept += [set() for _ in range(MAX_YOUNG_OBJECTS + 1000)]
            limit.step()
    finally:
        gc.callbacks.pop()
    assert generations == [0, 0, 0, 0, 2, 0]


def test_an_idle_process_does_not_count_its_objects(monkeypatch):
    limit = YoungGenerationLimit(lambda: 1.0)
    monkeypatch.setattr(gc, "get_objects", lambda _: pytest.fail("counted"))
    limit.step()


def test_a_few_objects_are_collected_once_the_process_grows():
    gc.collect()
    limit = YoungGenerationLimit(count().__next__, iter([0, young_generation.GROWTH_BYTES]).__next__)
    cycle = [set()]
    cycle.append(cycle)
    held = weakref.ref(cycle[0])
    del cycle
    limit.step()
    assert held() is not None
    limit.step()
    assert held() is None
