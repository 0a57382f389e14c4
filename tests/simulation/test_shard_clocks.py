"""The clocks of one shard jump an hour ahead and are corrected. Slots then move amid faults, and keep their lifetimes."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from chaos.sim.checkers.invariants import Violation
from chaos.sim.profiles import PROFILES
from chaos.sim.shards.simulation import ShardedSimulation, scaled_down
from chaos.sim.shards.workloads import HOT_SLOTS
from chaos.sim.simulation import run_checked
from raftkv.machine.batch import PLAIN, Group, encode_group
from raftkv.protocol.encoder import encode_commands
from raftkv.server.shards import mover
from raftkv.server.writes.leader_time import SLEW
from raftkv.store.expiring_hash import ExpiringHash
from raftkv.store.slots import key_slot
from raftkv.util.callbacks import ignore

HOUR_MS = 3_600_000
TTL_MS = 600_000
KEYS = [key for number in range(50_000) if key_slot(key := b"lease-%d" % number) in HOT_SLOTS or number < 20]


class ClockJump(ShardedSimulation):
    ballast_keys = 0

    def start(self):
        super().start()
        self._rebalance_again()  # adds the second shard
        jumping = self.groups[self.seed % 2]
        for jump_ms in HOUR_MS, -HOUR_MS:
            for node in jumping.nodes:
                node.wall_offset_ms += jump_ms
            self.run_for(2)
            self._written_at = self.scheduler.now
            for group in self.groups:
                self._write(group)
            self.run_for(0.5)
        for group in self.groups:
            group.shifts_deadlines = True

    def _write(self, group):
        ttl, commands = b"%d" % TTL_MS, []
        for key in KEYS:
            if self._holder(key) in group.nodes:
                commands += [[b"HSETEX", key, b"PX", ttl, b"FIELDS", b"1", b"f", b"1"], [b"PEXPIRE", key, ttl]]
        group.leader().propose(encode_group(Group(PLAIN, 0, len(commands), encode_commands(commands))), ignore)

    def _set_clocks(self, members):
        """Leave the shards an hour apart."""

    def drain(self):
        super().drain()
        passed_ms = 1000 * (self.scheduler.now - self._written_at)
        for key in KEYS:
            node = self._holder(key).group.leader()
            reads = [[b"PTTL", key], [b"HPTTL", key, b"FIELDS", b"1", b"f"]]
            key_ms, (field_ms,) = node.machine.read(0, reads, node.serving.time.wall_ms(), node.rng)
            if not TTL_MS - (1 + 2 * SLEW) * passed_ms <= key_ms == field_ms <= TTL_MS:
                raise Violation("wrong TTL", f"{key} has {key_ms} and {field_ms} ms left after {passed_ms:.0f} ms")
        first, second = (group.nodes[0].machine.stamp_ms for group in self.groups)
        assert abs(first - second) > 0.9 * HOUR_MS


def simulate(name, nodes, seed):
    profile = replace(PROFILES[name], storm_s=3.0)
    return run_checked(partial(ClockJump, seed, profile, nodes, 2), 60, scaled_down(seed, profile, nodes))


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 8))])
@pytest.mark.parametrize(("name", "nodes"), [("elections", 3), ("crashes", 1)])
def test_slots_move_after_a_clock_jump(name, nodes, seed):
    result = simulate(name, nodes, seed)
    assert not result.violation, "\n".join([result.violation, *result.notes])


@pytest.mark.parametrize("bug", [(mover, "find_shift", lambda *_: 0), (ExpiringHash, "shifted", lambda self, _: self)])
def test_a_deadline_that_is_not_shifted_is_detected(monkeypatch, bug):
    monkeypatch.setattr(*bug)
    assert simulate("calm", 1, 1).kind == "wrong TTL"
