"""Injected bugs in expiry, in the disk tier, and in the moves of slots between shards."""

from __future__ import annotations

import time
from typing import Any, Final

from chaos.run.injected_bugs.bug import InjectedBug
from raftkv.machine import machine
from raftkv.machine.shards import state as shard_state
from raftkv.store.cold import ColdStore
from raftkv.store.keyspace import Database
from raftkv.store.slots import key_slot

_install, _spill = Database.install, Database.spill
_loaded_from: dict[bytes, Any] = {}


def _remember_stub(self: Database, key: bytes, stub: Any, value: Any) -> bool:
    _loaded_from[key] = stub
    return _install(self, key, stub, value)


def _reuse_stub(self: Database, cold: ColdStore, keys: Any) -> int:
    keys = list(keys)
    spilled = _spill(self, cold, keys)
    for key in keys:
        if key in _loaded_from and self.stored(key) is not None:
            self.bucket(key_slot(key)).put(key, _loaded_from.pop(key))
    return spilled


BUGS: Final[dict[str, InjectedBug]] = {
    "expires-by-own-clock": InjectedBug(
        "each node lets keys expire by its own clock, not by the log's",
        "folklore",
        [(machine, "timestamp_of", lambda _entry: time.time_ns() // 1_000_000)],
        "expiry",
        "clock",
        "expiring",
    ),
    "reuses-stale-record": InjectedBug(
        "a value that was loaded and then changed is spilled to its old record",
        "folklore",
        [(Database, "install", _remember_stub), (Database, "spill", _reuse_stub)],
        "register",
        "none",
        "register",
        seconds=12.0,
        tier=True,
    ),
    "take-drops-keys": InjectedBug(
        "a shard takes slots over without their keys",
        "folklore",
        [(shard_state, "install_part", lambda _machine, _data, _given_ms, _index: None)],
        "queue",
        "rebalance",
        "queue",
        shards=2,
    ),
    "give-keeps-keys": InjectedBug(
        "a shard keeps the keys of slots that it has given away",
        "folklore",
        [(shard_state, "drop_slots", lambda _machine, _slots: None)],
        "append",
        "rebalance",
        "ownership",
        shards=2,
    ),
}
