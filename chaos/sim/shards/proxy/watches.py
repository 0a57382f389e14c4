"""Checks WATCH and EXEC as commands of a batch (:mod:`raftkv.machine.nested_groups`).

Each client watches a list, reads it, and appends to it. If the append runs, nothing may have come in between.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any, Final

from chaos.sim.checkers.invariants import Violation
from chaos.sim.shards.proxy.host import ProxyProcess
from chaos.sim.shards.proxy.workloads import ProxyClient
from chaos.sim.shards.workloads import World
from raftkv.machine.batch import TXN, WATCH, Group, WatchedKey
from raftkv.machine.nested_groups import nest
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.protocol.parser import parse_commands
from raftkv.server.proxy import Router
from raftkv.store.slots import key_slot

KEY: Final = b"watched"
WATCHED_SLOTS: Final = (key_slot(KEY),)
PAUSES_S: Final = (0.0, 0.0, 0.0, 0.4)
"""The longest gives the slot time to move."""


class Watcher(ProxyClient):
    """Appends the length that it has read. A refusal or an abort only ends its turn."""

    def __init__(self, world: World, number: int, proxies: dict[str, ProxyProcess]) -> None:
        super().__init__(world, f"watcher-{number}", proxies)

    def next(self) -> None:
        self.request(self._append, 1, lambda _replies: None)

    async def _append(self, router: Router) -> bytes:
        send = partial(self._ask, router)
        watch = await send(nest(Group(WATCH, 0, 1, encode([KEY], 2)), KEY, None))
        length = await send(encode([b"LLEN", KEY], 2))
        if isinstance(watch, str | bytes) and watch[:1].isdigit() and isinstance(length, int):
            await asyncio.sleep(self.rng.choice(PAUSES_S))
            index, shard = map(int, watch.split())
            push = encode_commands([[b"RPUSH", KEY, b"%d" % length]])
            reply = await send(nest(Group(TXN, 0, 1, push, (WatchedKey(0, KEY, index),)), KEY, shard))
            if isinstance(reply, list):
                self.world.groups[0].guards["watched_appends"] += 1
                if reply != [length + 1]:
                    raise Violation("not serializable", f"{self.name} saw {length} elements, but RPUSH gave {reply}")
        return encode(None, 2)

    async def _ask(self, router: Router, command: bytes) -> Any:
        (reply,) = ReplyParser().feed(await self.pipeline(parse_commands(command), router))
        return self._checked(reply)
