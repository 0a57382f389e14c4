"""The simulator finds bugs that are injected into time series.

test_simulation.py shows that the profile `series` passes without them.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from chaos.sim.profiles import PROFILES
from raftkv.store.keyspace import Database
from raftkv.store.loader import _FrameLoader
from raftkv.store.timeseries.series import TimeSeries
from tests.simulation.engines import Simulator


def loads_series_without_labels(load_keys, loader, *columns):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Database, "index_labels", lambda *_: None)
        load_keys(loader, *columns)


def forgets_rules_in_snapshots(pack, series):
    return pack(series if not series.rules else TimeSeries(series.settings, series.samples))


def trims_samples_that_a_rule_needs(trim, series):
    series.samples.delete(0, series.oldest_visible - 1)
    trim(series)


BUGS = (
    (_FrameLoader, "_index_and_spill", loads_series_without_labels, "sample not found"),
    (TimeSeries, "pack", forgets_rules_in_snapshots, "wrong samples"),
    (TimeSeries, "trim", trims_samples_that_a_rule_needs, "wrong samples"),
)


@pytest.mark.parametrize("case", BUGS, ids=lambda case: case[2].__name__)
def test_an_injected_bug_is_found(finds, monkeypatch, case):
    owner, name, bug, kind = case
    method = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args: bug(method, *args))
    short = replace(PROFILES["series"], storm_s=3.0, calm_s=0.5, sketches=0)
    finds(Simulator(short), kind)
