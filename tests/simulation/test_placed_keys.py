"""Keys are placed and unplaced, slots move and the last shard leaves amid faults, while pipelines keep their order."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from chaos.sim.profiles import PROFILES
from chaos.sim.shards.placement import KEYS, PREFIX, PlacedClient, PlacedOwnership, PlacedProxyClient
from chaos.sim.shards.proxy.order import ORDERED_SLOTS, OrderedReader, OrderedWriter
from chaos.sim.shards.simulation import ShardedSimulation, scaled_down
from chaos.sim.simulation import run_checked
from raftkv.machine import runner
from raftkv.server.proxy import pipelines
from raftkv.server.shards import Place, Unplace
from raftkv.server.shards.placer import Placer
from raftkv.store.slots import key_slot
from tests.simulation.engines import Simulator
from tests.simulation.test_unsharding import Remover, Unsharding

CALM = replace(PROFILES["calm"], storm_s=3.0)
ELECTIONS = replace(PROFILES["elections"], storm_s=3.0)
CRASHES = replace(PROFILES["crashes"], storm_s=3.0)


class Placing(Remover):
    """Changes the rules with most of its requests, and keeps one group for after the cluster has been unsharded."""

    def choose(self):
        world = self._world
        if not world.storming or self._rng.random() < 0.4:
            return super().choose()
        if world.ownership.has_rule and self._rng.random() < 0.7:
            return Unplace((PREFIX,), ())
        return Place(
            (PREFIX,), (), self._rng.choice([0, *(item.number for item in world.ownership.directory.live_shards)])
        )

    def _spares(self, directory):
        return [] if directory.live_shards[1:] else super()._spares(directory)


class PlacedKeys(Unsharding):
    is_shrinking = False
    ownership_type = PlacedOwnership

    def __init__(self, *args):
        ShardedSimulation.__init__(self, *args, proxies=True)
        self.administrator = Placing(self, (0, *map(key_slot, KEYS)))
        self.ownership.allows_cancelling = True
        self.clients = [PlacedClient(self), PlacedProxyClient(self, self.proxies.latest)]

    def _heal(self):
        self.is_shrinking = True
        super()._heal()


def simulate_placing(seed, profile, nodes):
    return run_checked(partial(PlacedKeys, seed, profile, nodes, 3), 60, scaled_down(seed, profile, nodes))


def simulate_order(seed, profile, nodes):
    def make():
        world = ShardedSimulation(seed, profile, nodes, 2, proxies=True)
        world.administrator._slots = ORDERED_SLOTS
        proxies = world.proxies.latest
        world.clients = [OrderedWriter(world, proxies), *(OrderedReader(world, at, proxies) for at in range(2))]
        return world

    return run_checked(make, 60, scaled_down(seed, profile, nodes))


RUNS = [
    pytest.param(ELECTIONS, 3, 1, id="elections-1"),
    *(
        pytest.param(profile, nodes, seed, id=f"{profile.name}-{seed}", marks=pytest.mark.soak)
        for profile, nodes in ((CALM, 1), (ELECTIONS, 3), (CRASHES, 3))
        for seed in range(2, 6)
    ),
]


@pytest.mark.parametrize(("profile", "nodes", "seed"), RUNS)
def test_placed_keys_have_one_owner_and_stay(profile, nodes, seed):
    result = simulate_placing(seed, profile, nodes)
    assert not result.violation, "\n".join([result.violation, *result.notes])
    assert result.guards["moves_rules_adopted"] > 2 or seed > 1


@pytest.mark.parametrize(("profile", "nodes", "seed"), RUNS)
def test_pipelines_take_effect_in_order(profile, nodes, seed):
    result = simulate_order(seed, profile, nodes)
    assert not result.violation, "\n".join([result.violation, *result.notes])
    assert result.guards["proxied_replies"] > 50


def the_gainer_adopts_the_rules_first(monkeypatch):
    have_adopt = Placer._have_adopt

    def everywhere(placer, _shards, order):
        return have_adopt(placer, [shard.number for shard in placer._replica.state.directory.live_shards], order)

    monkeypatch.setattr(Placer, "_have_adopt", everywhere)


def keys_are_looked_for_only_before_the_change(monkeypatch):
    find = Placer._find_stranded

    async def early(placer, rules):
        return "" if rules == placer._replica.machine.keyspace.placement.rules else await find(placer, rules)

    monkeypatch.setattr(Placer, "_find_stranded", early)


def the_shards_of_a_pipeline_work_concurrently(monkeypatch):
    monkeypatch.setattr(pipelines, "keeps_order", lambda *_args, **_options: False)


def a_shard_goes_on_behind_a_refused_command(monkeypatch):
    monkeypatch.setattr(runner, "runs_again", lambda _reply: False)


BUGS = {
    the_gainer_adopts_the_rules_first: (simulate_placing, "two owners"),
    keys_are_looked_for_only_before_the_change: (simulate_placing, "lost key"),
    the_shards_of_a_pipeline_work_concurrently: (simulate_order, "reordered"),
    a_shard_goes_on_behind_a_refused_command: (simulate_order, "reordered"),
}


@pytest.mark.parametrize("bug", BUGS)
def test_an_injected_bug_is_detected(finds, monkeypatch, bug):
    simulate, expected = BUGS[bug]
    bug(monkeypatch)
    finds(Simulator(CALM, range(1, 31), 1, simulate), expected)
