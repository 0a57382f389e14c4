"""Blocking pops that are retried on other nodes, in the simulator. The tests over all profiles show that they pass."""

from __future__ import annotations

from dataclasses import replace

from chaos.sim.profiles import PROFILES
from raftkv.machine import blocked_clients
from tests.simulation.engines import Simulator

SHORT = replace(PROFILES["retries"], storm_s=3.0, calm_s=0.5)


def test_the_rules_of_version_4_deliver_an_element_twice(finds, monkeypatch):
    monkeypatch.setattr(blocked_clients, "EXACTLY_ONCE_POPS", ())
    finds(Simulator(SHORT, range(1, 7)), "given twice")
