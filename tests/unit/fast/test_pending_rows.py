"""Pending entries are added and described in bulk as they are one by one."""

from __future__ import annotations

from random import Random

import pytest

from raftkv.fast import plain_pending
from raftkv.store import consumers
from raftkv.store.consumers import Group
from raftkv.store.stream import ID_MIN, id_of, id_text


@pytest.mark.parametrize("describe", [consumers.describe_pending, plain_pending.describe_pending])
@pytest.mark.parametrize("seed", range(3))
def test_bulk_operations_match_single_ones(describe, seed, monkeypatch):
    monkeypatch.setattr(consumers, "describe_pending", describe)
    rng, group, model, known, end = Random(seed), Group(ID_MIN, 0), Group(ID_MIN, 0), set(), 100
    for now_ms in range(25):
        name, start = rng.choice([b"a", b"b"]), end - rng.choice([0, 0, 1, 9])
        end = start + rng.choice([1, 30, 600])
        ids = [id_of(2**64 - 1, number) for number in range(start, end)]
        group.deliver_new(ids, group.consumer(name, now_ms), now_ms)
        for entry_id in ids:
            model.deliver(entry_id, model.consumer(name, now_ms), now_ms, 1)
        for each in (group, model) if now_ms % 7 == 6 else ():
            each.release(ids[0], 2**63 + 5)
        assert group.pack() == model.pack()

        known.update(ids)
        low, high = rng.choices(sorted(known), k=2)
        consumer, idle_ms = rng.choice([None, group.consumers[name]]), rng.choice([-1, 0, 1, 8])
        found = [row for run in group.runs(low, high, consumer) for row in group.describe(run, 999, 20, idle_ms, 2**63)]
        assert found == [
            [
                id_text(one.entry_id),
                one.owner,
                max(20 - one.delivered_ms, 0) if one.consumer else -1,
                min(one.delivery_count, 2**63),
            ]
            for one in map(group.find, sorted(known))
            if low <= one.entry_id <= high and consumer in {None, one.consumer} and one.claimable_at_ms(idle_ms) <= 20
        ]
