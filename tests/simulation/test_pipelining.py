"""Features keep their guarantees while the production proposer has many entries in flight."""

from __future__ import annotations

from dataclasses import replace

import pytest

from chaos.sim.profiles import PROFILES
from chaos.sim.simulation import simulate
from raftkv.consensus.pacing import DEPTH_MAX
from raftkv.server.writes import Proposer
from tests.repetition import soak_after

PROFILES_MADE_DISTANT = ("forwarding", "members", "apply_failures", "batches")


@pytest.mark.parametrize("seed", soak_after(1, range(1, 9)))
@pytest.mark.parametrize("name", PROFILES_MADE_DISTANT)
def test_a_profile_passes_with_deep_pipelines(monkeypatch, name, seed):
    depths, propose = [], Proposer._propose
    monkeypatch.setattr(
        Proposer, "_propose", lambda self, *rest: (propose(self, *rest), depths.append(self._in_flight))
    )
    distant = {"latency_s": 0.02, "round_trip_s": 0.04, "pipelines": 6, "think_s": 0.02, "clients": 1}
    # A node that has lost its data knows no cluster version, so its clients may notice a broken link.
    faults = {kind: weight for kind, weight in PROFILES[name].faults.items() if kind not in {"wipe", "replace"}}
    # Writes are forwarded without numbers until the first entry has raised the cluster version, which relies on TCP.
    distant |= {"duplicates": 0.0, "reorder": 0.0}
    result = simulate(seed, replace(PROFILES[name], faults=faults, storm_s=2.0, calm_s=0.5, **distant), 3)
    assert not result.violation, "\n".join([result.violation, *result.tail[-60:]])
    assert 10 <= max(depths) <= DEPTH_MAX
