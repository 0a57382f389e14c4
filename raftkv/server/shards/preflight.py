"""Finds what a change of the shards would break, before its plan is logged. Each finding is a warning of the plan."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, Final

from raftkv.commands.args import printable_arg
from raftkv.consensus.transport.tunnels import TunnelTarget
from raftkv.errors import RaftKVError
from raftkv.fast import ColdValue
from raftkv.hooks.table import HookTable
from raftkv.server.shards.messages import MEMORY, PREPARE, PlannedTransfer
from raftkv.server.shards.replica import Memory, Replica
from raftkv.server.shards.rpc import Rpc
from raftkv.server.shards.sizes import KEYS_PER_STEP
from raftkv.store.keyspace import Keyspace
from raftkv.store.slots import key_slot
from raftkv.store.value_types.registry import known_type_of
from raftkv.store.value_types.timeseries import TIME_SERIES

_CALL: Final = re.compile(rb"call\b")
_COLD_READ_WORK: Final = 128
"""Reading a cold series counts as looking at this many keys."""


async def lack_of_room(rpc: Rpc, plan: Sequence[PlannedTransfer], new: dict[int, TunnelTarget]) -> list[str]:
    """Ask each shard that would grow whether all of that fits. ``new`` has the shards that are not listed yet."""
    growth, found = Counter[int](), []
    for item in plan:
        growth[item.target] += item.bytes
        growth[item.source] -= item.bytes
    for number, size in sorted((+growth).items()):
        try:
            if number in new:
                await rpc.request_group([new[number]], PREPARE, size)
            else:
                await rpc.request(number, PREPARE, size)
        except RaftKVError as error:
            if error.code not in {"OOM", "NOSPACE"}:
                raise RaftKVError(f"{error.message}; nothing was done", code=error.code) from None
            remedy = "raise its maxmemory" if error.code == "OOM" else "free disk space on its members"
            found.append(
                f"shard {number} would receive about {size / 2**20:.1f} MiB, which does not fit, so the plan would stop "
                f"with that shard refusing writes; {remedy}, or delete keys"
            )
    return found


async def overfilled_by_removal(rpc: Rpc, plan: Sequence[PlannedTransfer], removed: int) -> list[str]:
    """Find the shards that would accept the keys, but then evict others or have no room for their index entries."""
    shares, found = Counter[int](), []
    for item in plan:
        if item.source == removed:
            shares[item.target] += item.bytes
    if not (total := shares.total()):
        return []
    leaving = max(total, (await _memory(rpc, removed)).used)
    for number, share in sorted((+shares).items()):
        memory = await _memory(rpc, number)
        needed = memory.used + leaving * share // total
        if 0 < memory.limit < needed and not memory.tiers:
            found.append(
                f"shard {number} would need about {needed / 2**20:.1f} MiB, so it would evict keys or refuse writes; "
                "raise its maxmemory, or delete keys"
            )
    return found


async def _memory(rpc: Rpc, number: int) -> Memory:
    try:
        return await rpc.request(number, MEMORY, None)
    except RaftKVError as error:
        if error.code != "ERR":
            raise RaftKVError(f"{error.message}; nothing was done", code=error.code) from None
        return Memory()  # an older release does not know the call


async def broken_by_sharding(replica: Replica) -> list[str]:
    """Return what relies on using several hash slots at once, in a cluster that is not sharded yet."""
    return [*_functions(replica.machine.keyspace), *await _compaction_rules(replica)]


def _functions(keyspace: Keyspace) -> Iterator[str]:
    """The keys that a function uses are known only when it runs, so this goes by the text of its library."""
    libraries, table = keyspace.library.functions, HookTable.find(keyspace)
    for (database, _, _), hook in () if table is None else table.hooks.items():
        if hook.library is not None and _CALL.search(libraries.get(hook.library, b"")):
            yield (
                f"the {hook} of database {database} will fail whenever it uses a key outside the hash slot of the "
                "written key; check that all its keys share that key's hash tag"
            )
    for name, code in sorted(libraries.items()):
        for flag in ("no-cluster", "allow-cross-slot-keys"):
            if flag.encode() in code:
                yield (
                    f"library '{printable_arg(name)}' uses the flag {flag}, which does not work with shards; keep its "
                    "functions to one hash slot, and remove the flag"
                )


async def _compaction_rules(replica: Replica) -> list[str]:
    """Name the first rule between two slots. Other work runs between the steps."""
    keyspace, work = replica.machine.keyspace, 0
    for number, database in enumerate(keyspace.databases if keyspace.may_hold(TIME_SERIES) else ()):
        for slot in database.used_slots():
            for key in [*database.bucket(slot)]:
                if (work := work + 1) >= KEYS_PER_STEP:
                    work = 0
                    await replica.sleep(0)
                value: Any = database.bucket(slot).get(key)
                if known_type_of(value) is not TIME_SERIES:
                    continue
                if type(value) is ColdValue:
                    work += _COLD_READ_WORK
                    (value,) = value.store.load([value])
                if others := [rule.destination for rule in value.rules if key_slot(rule.destination) != slot]:
                    pair = f"'{printable_arg(key)}' to '{printable_arg(others[0])}' in database {number}"
                    return [f"compaction rules between two slots will end, such as {pair}; give both keys one hash tag"]
    return []
