"""No acknowledged write to an eventual database is lost while it is spread and its slots move amid faults."""

from dataclasses import replace

import pytest

from chaos.sim.profiles import PROFILES
from chaos.sim.shards.eventual import simulate_eventual_shards
from raftkv.eventual.held_slots import HeldSlots

SOAK = [(name, seed) for name in ("crashes", "blackout", "storm", "members", "snapshots", "tiering") for seed in (1, 2)]


@pytest.mark.parametrize(
    ("name", "seed"), [("partitions", 1), *(pytest.param(*run, marks=pytest.mark.soak) for run in SOAK)]
)
def test_no_write_is_lost_or_repeated(name, seed):
    result = simulate_eventual_shards(seed, replace(PROFILES[name], storm_s=6.0), 3)
    assert not result.violation, "\n".join([result.violation, *result.notes])
    assert result.guards["eventual_writes"]
    assert result.guards["moves_given"]


def test_a_move_that_does_not_wait_for_the_members_writes_is_found(monkeypatch):
    monkeypatch.setattr(HeldSlots, "has_all", lambda *_: True)
    results = (simulate_eventual_shards(seed, replace(PROFILES["calm"], storm_s=3.0), 3) for seed in range(2, 12))
    assert any(result.violation.startswith("eventual write lost") for result in results)
