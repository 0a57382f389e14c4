"""Clients lose and repeat nothing while a cluster gets a shard, becomes unsharded amid faults, and gets another."""

from dataclasses import replace
from functools import partial

import pytest

from chaos.sim.profiles import PROFILES
from chaos.sim.shards.administrator import Administrator
from chaos.sim.shards.simulation import REBALANCE_S, ShardedSimulation, scaled_down
from chaos.sim.simulation import run_checked
from raftkv.server.shards import Rebalance, Remove
from tests.repetition import soak_after

STORM_S_MAX = 20.0


class Remover(Administrator):
    def choose(self):
        """A shard that is retired by force keeps running, and answers the retries of its sessions."""
        directory = self._world.ownership.directory
        if not (self._world.is_shrinking and directory.shards):
            return super().choose()
        return Remove(1, force=True) if directory.live_shards[1:] else Rebalance()


class Unsharding(ShardedSimulation):
    ballast_keys = 10
    is_shrinking = True

    def __init__(self, *args):
        super().__init__(*args, transactions=True, proxies=True)
        self.administrator = Remover(self, self.administrator._slots)
        self.ownership.allows_cancelling = False

    def is_unsharded(self):
        states = [node.machine.shards for node in self.groups[0].nodes if node.up]
        return any(state.number != state.directory_number for state in states)

    def _heal(self):
        """Let the faults go on until the cluster has been unsharded for a second, unless they keep it from that."""
        end = self.scheduler.now + STORM_S_MAX
        while self.scheduler.now < end and not self.is_unsharded():
            self.run_for(0.1)
        self.run_for(1.0)
        super()._heal()

        def sharded():
            if not self.is_unsharded():
                if not self.administrator.is_busy:
                    self.administrator.request(self.administrator.choose())
                yield self.administrator.last_error

        self._await(REBALANCE_S, "not unsharded", sharded)
        self.is_shrinking = False


@pytest.mark.parametrize("seed", soak_after(1, range(1, 6)))
@pytest.mark.parametrize(("name", "nodes"), [("calm", 1), pytest.param("crashes", 3, marks=pytest.mark.soak)])
def test_a_shard_comes_and_goes(name, nodes, seed):
    profile = replace(PROFILES[name], storm_s=2.0)
    result = run_checked(partial(Unsharding, seed, profile, nodes, 3), 60, scaled_down(seed, profile, nodes))
    assert not result.violation, "\n".join([result.violation, *result.notes])
