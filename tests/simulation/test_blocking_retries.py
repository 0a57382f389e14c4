"""Blocking pops that are retried on other nodes, in the simulator. The tests over all profiles show that they pass."""

from __future__ import annotations

from dataclasses import replace
from functools import partialmethod

from chaos.sim.profiles import PROFILES
from raftkv.machine.blocked_clients import BlockedClients
from raftkv.rules import rules_of
from raftkv.versions import V4
from tests.simulation.engines import Simulator

SHORT = replace(PROFILES["retries"], storm_s=3.0, calm_s=0.5)


def test_the_rules_of_version_4_deliver_an_element_twice(finds, monkeypatch):
    for name in ("_join_attempts", "_detach_from_session", "_allow_retry"):
        monkeypatch.setattr(BlockedClients, name, partialmethod(rules_of(V4)[getattr(BlockedClients, name)]))
    finds(Simulator(SHORT, range(1, 7)), "given twice")
