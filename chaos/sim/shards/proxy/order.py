"""Checks that the commands of a pipeline take effect in the order sent.

One client adds each number to several sets in turn, and others read the sets in the opposite order. So each set that a
reader gets must hold all that it has just seen.
"""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from typing import Any, Final

from chaos.sim.checkers.invariants import Violation
from chaos.sim.shards.proxy.host import ProxyProcess
from chaos.sim.shards.proxy.workloads import ProxyClient
from chaos.sim.shards.workloads import World
from raftkv.store.slots import key_slot

SETS: Final = tuple(b"ordered-%d" % number for number in range(8))
ORDERED_SLOTS: Final = tuple(map(key_slot, SETS))


class OrderedWriter(ProxyClient):
    """Writes to the first few sets. Short pipelines run as stretches, and long ones as transactions."""

    def __init__(self, world: World, proxies: dict[str, ProxyProcess]) -> None:
        super().__init__(world, "ordered-writer", proxies)
        self._count = 0

    def next(self) -> None:
        self._count += 1
        commands = [[b"SADD", key, b"%d" % self._count] for key in SETS[: self.rng.randint(2, len(SETS))]]
        self.request(partial(self.pipeline, commands), len(commands), lambda _replies: None)


class OrderedReader(ProxyClient):
    """Reads some of the sets in one pipeline, the last one first."""

    def __init__(self, world: World, number: int, proxies: dict[str, ProxyProcess]) -> None:
        super().__init__(world, f"ordered-reader-{number}", proxies)

    def next(self) -> None:
        keys = sorted(self.rng.sample(SETS, self.rng.randint(2, len(SETS))), reverse=True)
        self.request(partial(self.pipeline, [[b"SMEMBERS", key] for key in keys]), len(keys), partial(_check, keys))


def _check(keys: list[bytes], replies: list[Any]) -> None:
    found = [(key, {*reply}) for key, reply in zip(keys, replies, strict=True) if isinstance(reply, list)]
    for (later, seen), (earlier, members) in pairwise(found):
        if missing := seen - members:
            raise Violation("reordered", f"{later.decode()} had {sorted(missing)} before {earlier.decode()}")
