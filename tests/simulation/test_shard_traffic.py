"""Up to 64 shards, the traffic between them grows linearly with their number while they are idle and when one is added.

Spreading one shard's slots over all others is quadratic: there is a move for each shard, and each shard learns of each.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import NamedTuple

import pytest

from chaos.sim.profiles import PROFILES
from chaos.sim.shards.simulation import ShardedSimulation
from chaos.sim.simulation import run_checked
from raftkv.machine.batch import encode_group
from raftkv.machine.shards.directory import Directory, Shard, ShardMember
from raftkv.machine.shards.orders import Enlist, order_group
from raftkv.server.shards import Change, Rebalance, gossip
from tests.repetition import in_soak

IDLE_S = 2.0


class Traffic(NamedTuple):
    """The traffic of one phase, divided by the number of shards."""

    messages: float
    bytes: float
    seconds: float


class Growth(ShardedSimulation):
    """Spreads the slots of shard 0 over all single-node shards but one, idles, and then adds the last one."""

    ballast_keys = 0

    def __init__(self, shards: int) -> None:
        super().__init__(1, PROFILES["calm"], 1, shards)
        self.traffic: dict[str, Traffic] = {}

    def run(self) -> None:
        self.start()
        self._enlist_all_but_the_last()
        self._measure("spread", lambda: self._carry_out(Rebalance()))
        self._measure("idle", lambda: self.run_for(IDLE_S))
        self._measure("add", lambda: self._carry_out(self.administrator.add(self.groups[-1])))
        self.drain()
        slots = [shard.owned.bit_count() for shard in self.ownership.shards.values()]
        assert len(slots) == self.size
        assert min(slots) > 0.8 * max(slots)

    def _enlist_all_but_the_last(self) -> None:
        nodes = [group.nodes[0] for group in self.groups[:-1]]
        shards = (
            Shard(number, node.cluster_id, (ShardMember(node.id, node.address, f"{node.id}:6379"),))
            for number, node in enumerate(nodes)
        )
        directory = Directory(1, tuple(shards), id="grown")
        for number, node in enumerate(nodes):
            node.propose(encode_group(order_group(Enlist(number, directory))), lambda _result, _error: None)
        self.run_for(1.0)

    def _carry_out(self, change: Change) -> None:
        self.administrator.request(change)
        self.await_rebalance()
        assert not self.administrator.last_error
        self.run_for(0.3)  # the last slots that moved are still being announced

    def _measure(self, phase: str, work: Callable[[], None]) -> None:
        tunnels = self.tunnels
        messages, size, began = tunnels.messages, tunnels.bytes, self.scheduler.now
        work()
        self.traffic[phase] = Traffic(
            (tunnels.messages - messages) / self.size, (tunnels.bytes - size) / self.size, self.scheduler.now - began
        )


@cache
def traffic(shards: int) -> dict[str, Traffic]:
    world = Growth(shards)
    assert not run_checked(lambda: world, 0).violation
    print(shards, world.traffic)
    return world.traffic


@pytest.mark.parametrize("shards", [16, in_soak(32), in_soak(64)])
def test_the_traffic_per_shard_does_not_grow_with_the_number_of_shards(shards):
    few, many = traffic(8), traffic(shards)
    assert many["idle"].messages < 1.5 * few["idle"].messages
    assert many["idle"].bytes < 1.5 * few["idle"].bytes
    assert many["add"].messages < 1.5 * few["add"].messages
    assert many["add"].bytes < 1.5 * few["add"].bytes
    # One source makes its moves one at a time, so spreading takes longer with more targets, and shards poll meanwhile.
    polls = many["spread"].seconds / gossip.PAUSE_S
    assert many["spread"].messages - 2 * polls < few["spread"].messages
    assert many["spread"].bytes / shards < few["spread"].bytes / 8
