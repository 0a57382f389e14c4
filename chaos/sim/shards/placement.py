"""Clients and checks for runs in which a placement rule comes and goes.

A rule can change only while its keys do not exist on the shards that lose them, so the clients keep deleting theirs.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.node import Node
from chaos.sim.shards.checkers import Ownership
from chaos.sim.shards.proxy.host import ProxyProcess
from chaos.sim.shards.proxy.workloads import ProxyClient
from chaos.sim.shards.workloads import ShardClient, World
from raftkv.store.placement import Placement
from raftkv.store.slots import key_slot

PREFIX: Final = b"placed:"
KEYS: Final = tuple(PREFIX + name for name in (b"a", b"b", b"c", b"d"))
ABSENT: Final = (PREFIX + b"absent", PREFIX + b"missing")
KEPT_S: Final = 0.03
GONE_S: Final = 0.03


class PlacedOwnership(Ownership):
    """Also checks that no placed key ever has two owners, each going by its own rules."""

    def __init__(self, note: Callable[[str, str, str], None], tracked_slots: tuple[int, ...]) -> None:
        super().__init__(note, tracked_slots)
        self._rules: dict[str, Placement] = {}

    @property
    def has_rule(self) -> bool:
        """Whether any shard has the rule."""
        return any(placement.rules for placement in self._rules.values())

    def observe(self, cluster_id: str, member: Node) -> None:
        super().observe(cluster_id, member)
        machine = member.machine
        if machine.index < self.shards[cluster_id].index or not machine.shards.is_valid:
            return
        placement = machine.keyspace.placement
        if placement.rules != self._rules.get(cluster_id, placement).rules:
            self.moves["rules_adopted"] += 1
            self._note("rules", member.id, str(placement.rules))
        self._rules[cluster_id] = placement
        for key in KEYS:
            owners = [name for name, rules in self._rules.items() if self.shards[name].owned >> rules[0](key) & 1]
            if owners[1:]:
                raise Violation("two owners", f"{owners} serve {key.decode()}, whose hash slot is {key_slot(key)}")


class PlacedClient(ShardClient):
    """Creates a key, and takes it back a little later."""

    def __init__(self, world: World) -> None:
        super().__init__(world, "placer")

    def next(self) -> None:
        key = self.rng.choice(KEYS)
        take = partial(self.write, [[b"GETDEL", key]], partial(self._check, key))
        self.write([[b"INCR", key]], lambda _count: self.world.scheduler.after(KEPT_S * self.rng.random(), take))

    def _check(self, key: bytes, value: Any) -> None:
        if value != b"1":
            raise Violation("lost key", f"{key.decode()} was incremented once, and then held {value}")
        self.pause(GONE_S)


class PlacedProxyClient(ProxyClient):
    """Uses two keys together, which share a slot only under the rule. CROSSSLOT is a violation."""

    def __init__(self, world: World, proxies: dict[str, ProxyProcess]) -> None:
        super().__init__(world, "proxied-placer", proxies)

    def next(self) -> None:
        self.request(partial(self.pipeline, [[b"DEL", *ABSENT]]), 1, lambda _replies: None)
