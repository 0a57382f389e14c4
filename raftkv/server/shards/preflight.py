"""Finds what a change of the shards would break, before its plan is logged. Each finding is a warning of the plan."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from msgspec.structs import replace

from raftkv.commands.args import printable_arg
from raftkv.commands.registry import TABLE, Context
from raftkv.consensus.transport.tunnels import TunnelTarget
from raftkv.errors import RaftKVError
from raftkv.fast import ColdValue
from raftkv.hooks.table import HookTable
from raftkv.server.shards.messages import MEMORY, PREPARE, Method, PlannedTransfer, Q, R
from raftkv.server.shards.replica import KeptHistory, Memory, Replica
from raftkv.server.shards.rpc import Rpc
from raftkv.server.shards.sizes import KEYS_PER_STEP, used_databases
from raftkv.store.keyspace import Keyspace
from raftkv.store.memory import ACCOUNTING_BYTES, KEY_BYTES
from raftkv.store.value_types.registry import known_type_of
from raftkv.store.value_types.timeseries import TIME_SERIES

_CALL: Final = re.compile(rb"call\b")
_COLD_READ_WORK: Final = 128
"""Reading a cold series counts as looking at this many keys."""
_HISTORY_LOSS_MS: Final = 60_000
"""A rule starts at slightly different times on each shard, which is not worth a warning."""


async def lack_of_room(rpc: Rpc, plan: Sequence[PlannedTransfer], new: dict[int, TunnelTarget]) -> list[str]:
    """Ask each shard that would grow whether all of that fits. ``new`` has the shards that are not listed yet."""
    found = []
    for number, size in _growth(plan, lambda item: item.bytes).items():
        try:
            await _ask(rpc, new, number, PREPARE, size)
        except RaftKVError as error:
            if error.code not in {"OOM", "NOSPACE"}:
                raise RaftKVError(f"{error.message}; nothing was done", code=error.code) from None
            remedy = "raise its maxmemory" if error.code == "OOM" else "free disk space on its members"
            found.append(
                f"shard {number} would receive about {size / 2**20:.1f} MiB, which does not fit, so the plan would stop "
                f"with that shard refusing writes; {remedy}, or delete keys"
            )
    return found


async def overfilled(
    replica: Replica, rpc: Rpc, plan: Sequence[PlannedTransfer], new: dict[int, TunnelTarget]
) -> list[str]:
    """Find the shards that would accept the keys, but then evict others or have no room for their index entries."""
    memories = await _memories(replica, rpc, [item for item in plan if item.keys], new)

    def overhead(item: PlannedTransfer) -> int:
        return item.keys and item.keys * (ACCOUNTING_BYTES + memories[item.source].index_bytes_per_key)

    pinned, found = _growth(plan, lambda item: overhead(item) + item.keys * KEY_BYTES), []
    for number, size in _growth(plan, lambda item: overhead(item) + item.bytes).items():
        memory = memories[number]
        if memory.tiers:  # only values can move to disk
            needed = memory.keys * (KEY_BYTES + ACCOUNTING_BYTES + memory.index_bytes_per_key) + pinned.get(number, 0)
        else:
            needed = memory.used + size
        if 0 < memory.limit < needed:
            found.append(
                f"shard {number} would need about {needed / 2**20:.1f} MiB, so it would evict keys or refuse writes; "
                "raise its maxmemory, or delete keys"
            )
    return found


async def shortened_history(
    replica: Replica,
    rpc: Rpc,
    plan: Sequence[PlannedTransfer],
    new: dict[int, TunnelTarget],
    *,
    only_lost: bool = False,
) -> list[str]:
    """Find the shards whose own keys would lose past versions, because a rule has one horizon and one size for all keys.

    With ``only_lost``, it reports only those that would lose all of them.
    """
    if not (plan and _history_of(replica)):
        return []
    memories, found = await _memories(replica, rpc, plan, new), []
    rules = {(shard, rule.database, rule.prefix): rule for shard, item in memories.items() for rule in item.history}
    for (target, database, prefix), own in rules.items():
        if own.oldest_ms is None or not own.size:
            continue
        oldest_ms, size = max(own.oldest_ms, replica.clock.wall_ms() - own.age_ms), own.size
        causes = []
        for item in plan:
            if item.target != target or (theirs := rules.get((item.source, database, prefix))) is None:
                continue
            size += theirs.size * item.keys // max(memories[item.source].keys, 1)
            if theirs.oldest_ms is None:
                causes.append(
                    f"shard {item.source} is not recording it; wait for that, or raise BYTES if it has overflowed"
                )
            elif not only_lost and (lost_ms := theirs.oldest_ms - oldest_ms) > _HISTORY_LOSS_MS:
                causes.append(f"that of shard {item.source} begins {lost_ms // 1000} s later; raise BYTES and wait")
        if not only_lost and size > max(own.max_bytes, own.size):
            causes.append("the arriving versions would exceed its BYTES; raise that with HISTORY.KEEP")
        if causes:
            found.append(
                f"shard {target} would lose history of its own keys with the prefix '{printable_arg(prefix)}' in "
                f"database {database}, because {causes[0]}"
            )
    return found


async def _memories(
    replica: Replica, rpc: Rpc, plan: Sequence[PlannedTransfer], new: dict[int, TunnelTarget]
) -> dict[int, Memory]:
    others = {number for item in plan for number in (item.source, item.target)} - {0}
    return {0: memory_of(replica)} | {number: await ask_memory(rpc, new, number) for number in sorted(others)}


def _history_of(replica: Replica) -> tuple[KeptHistory, ...]:
    keyspace = replica.machine.keyspace
    watched = [number for number, database in enumerate(keyspace.databases) if database.key_filter is not None]
    info: Callable[..., Any] = TABLE[b"HISTORY.INFO"].function
    return tuple(
        KeptHistory(
            number, rule[b"prefix"], 1000 * rule[b"age"], rule[b"max_bytes"], rule[b"bytes"], rule[b"oldest_time"]
        )
        for number in watched
        for rule in info(Context(keyspace, number, replica.machine.index), [])
    )


def memory_of(replica: Replica) -> Memory:
    """Return this node's memory with the size of its indexes, which is known even while accounting is off."""
    databases = used_databases(replica.machine.keyspace)
    keys = sum(database.size for database in databases)
    indexes = (index for item in databases for index in (item.collections, item.labels) if index is not None)
    return replace(
        replica.memory(),
        keys=keys,
        index_bytes_per_key=sum(index.memory for index in indexes) // (keys or 1),
        history=_history_of(replica),
    )


def _growth(plan: Sequence[PlannedTransfer], size: Callable[[PlannedTransfer], int]) -> dict[int, int]:
    """Return the net growth of each shard that grows, by number."""
    growth = Counter[int]()
    for item in plan:
        growth[item.target] += size(item)
        growth[item.source] -= size(item)
    return dict(sorted((+growth).items()))


async def _ask(rpc: Rpc, new: dict[int, TunnelTarget], number: int, method: Method[Q, R], request: Q) -> R:
    if number in new:
        return await rpc.request_group([new[number]], method, request)
    return await rpc.request(number, method, request)


async def ask_memory(rpc: Rpc, new: dict[int, TunnelTarget], number: int) -> Memory:
    try:
        return await _ask(rpc, new, number, MEMORY, None)
    except RaftKVError as error:
        if error.code != "ERR":
            raise RaftKVError(f"{error.message}; nothing was done", code=error.code) from None
        return Memory()  # an older release does not know the call


async def broken_by_sharding(replica: Replica) -> list[str]:
    """Return what relies on using several hash slots at once, in a cluster that is not sharded yet."""
    found, placement = [*_functions(replica.machine.keyspace)], replica.machine.keyspace.placement
    if pair := await find_compaction_rule(replica, lambda db, one, other: placement[db](one) != placement[db](other)):
        found.append(f"compaction rules between two slots will end, such as {pair}; give both keys one hash tag")
    return found


def _functions(keyspace: Keyspace) -> Iterator[str]:
    """The keys that a function uses are known only when it runs, so this goes by the text of its library."""
    libraries, table = keyspace.library.functions, HookTable.find(keyspace)
    for (database, _, _), hook in () if table is None else table.hooks.items():
        if hook.library is not None and _CALL.search(libraries.get(hook.library, b"")):
            yield (
                f"on the client port, the {hook} of database {database} will fail whenever it uses a key outside the "
                "hash slot of the written key; write through the proxy port, or give all its keys that key's hash tag"
            )
    for name, code in sorted(libraries.items()):
        if b"no-cluster" in code:
            yield f"library '{printable_arg(name)}' uses the flag no-cluster, which shards refuse; remove the flag"
        if b"allow-cross-slot-keys" in code:
            yield (
                f"library '{printable_arg(name)}' uses the flag allow-cross-slot-keys, which has no effect on a shard's "
                "client port; call its functions through the proxy port or the Python client"
            )


async def find_compaction_rule(replica: Replica, matches: Callable[[int, bytes, bytes], bool]) -> str:
    """Name the first rule whose database, source and destination match. Other work runs between the steps."""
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
                for rule in value.rules:
                    if matches(number, key, rule.destination):
                        return f"'{printable_arg(key)}' to '{printable_arg(rule.destination)}' in database {number}"
    return ""
