"""Runs every row of the comparison of two checkouts, with this checkout on both sides."""

import sys
from pathlib import Path
from statistics import median

from benchmarks import checkouts
from benchmarks.systems import OtherRaftKV


def test_every_row_succeeds_on_all_four_nodes(monkeypatch, tmp_path):
    monkeypatch.setattr(OtherRaftKV, "python", staticmethod(lambda _checkout: Path(sys.executable)))
    monkeypatch.setattr(checkouts, "TURN_S", 0)
    monkeypatch.setattr(checkouts, "KEYS", 2)
    rows = [*checkouts.UNCHECKED, *checkouts.CHECKED]
    costs = dict(checkouts.measure(tmp_path, Path(checkouts.__file__).parents[1], rows, turns=1))
    assert [*costs] == rows
    # The kernel updates a running process's CPU time only at a tick, so a turn of one request can show none.
    for node in zip(*(cost for (cost,) in costs.values()), strict=True):
        assert min(node) >= 0
        assert median(node) > 0
