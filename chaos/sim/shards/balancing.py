"""A run in which autopilot moves the slots, amid faults, and an administrator keeps making the shards uneven."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final
from unittest import mock

from msgspec import UNSET

from chaos.sim.checkers.invariants import Violation
from chaos.sim.profiles import Profile
from chaos.sim.shards.administrator import Administrator
from chaos.sim.shards.checkers import Ownership
from chaos.sim.shards.simulation import REBALANCE_S, ShardedSimulation, scaled_down
from chaos.sim.shards.workloads import HOT_SLOTS
from chaos.sim.simulation import Result, run_checked
from raftkv.machine.shards.directory import Directory
from raftkv.server.shards import Change, MoveSlots, SetAutopilot, balancing
from raftkv.store.slots import SLOTS

ON: Final = SetAutopilot(enabled=True, interval_s=1, bytes_max=8192)
MEMORY_MIN: Final = 1
READINGS: Final = 1
"""Scaled down, so that plans start between two faults."""
INTERFERING_SHARE: Final = 0.003


class BalancedOwnership(Ownership):
    """Also checks when autopilot starts a plan, and what it may move."""

    def _adopt(self, directory: Directory) -> None:
        before, old, new = self.directory, self.directory.autopilot, directory.autopilot
        is_next = directory.revision == before.revision + 1
        if is_next and new is not UNSET and directory.is_automatic and directory.plan != before.plan:
            self.moves["by_autopilot"] += 1
            active = {shard.number for shard in directory.shards if shard.state == "active"}
            if old is UNSET or old.paused_by or before.is_busy or {item.target for item in directory.plan} - active:
                raise Violation("autopilot", f"{directory.plan} opposes the administrator's {before}")
            if new.plans[-1].bytes > new.bytes_max:
                raise Violation("autopilot", f"{new.plans[-1]} exceeds the limit")
        super()._adopt(directory)


class Unbalancer(Administrator):
    """Gathers all slots on one shard, turns autopilot on, and now and then makes another change."""

    def choose(self) -> Change:
        world, directory = self._world, self._world.ownership.directory
        if spares := self._spares(directory):
            return self.add(spares[0])
        if directory.autopilot is UNSET and world.ownership.shards["g0"].owned.bit_count() < SLOTS:
            return MoveSlots(0, SLOTS - 1, 0)
        return super().choose() if world.storming and self._rng.random() < INTERFERING_SHARE else ON


class BalancingSimulation(ShardedSimulation):
    """The faults begin once autopilot is on. After them, it must reach a layout that it leaves alone."""

    ownership_type = BalancedOwnership

    def __init__(self, seed: int, profile: Profile, nodes: int) -> None:
        super().__init__(seed, profile, nodes, 3, transactions=True, proxies=True)
        self.administrator = Unbalancer(self, HOT_SLOTS)
        self.ownership.allows_cancelling = True

    def start(self) -> None:
        super().start()
        self._await(REBALANCE_S, "autopilot refused", self._turn_on)

    def _turn_on(self) -> Iterator[str]:
        directory = self.ownership.directory
        if directory.autopilot is UNSET or directory.autopilot.paused_by:
            if not (self.administrator.is_busy or directory.is_busy):
                self.administrator.request(self.administrator.choose())
            yield self.administrator.last_error

    def _rebalance_again(self) -> None:
        def unsettled() -> Iterator[str]:
            yield from self._turn_on()
            leader = self.groups[0].leader()
            verdict = next((node.control.balancer.verdict for node in self.groups[0].nodes if node is leader), "")
            if not verdict.startswith(("even", "uneven, but")):
                yield verdict

        def still_on() -> Iterator[str]:
            if self.ownership.directory.autopilot is not UNSET:
                self.administrator.request(SetAutopilot(enabled=False))
                yield self.administrator.last_error

        self._stop_clients()
        self._await(2 * REBALANCE_S, "autopilot never settles", unsettled)
        self._await(REBALANCE_S, "autopilot refused", still_on)
        self.await_rebalance()


def simulate_balancing(seed: int, profile: Profile, nodes: int) -> Result:
    """Run and check one simulation of three shards."""
    with mock.patch.multiple(balancing, MEMORY_MIN=MEMORY_MIN, READINGS=READINGS):
        return run_checked(partial(BalancingSimulation, seed, profile, nodes), 60, scaled_down(seed, profile, nodes))
