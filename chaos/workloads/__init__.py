"""The registry of workloads, and the final read of each model."""

from __future__ import annotations

from typing import Final

from chaos.clients import text_of
from chaos.history import Model
from chaos.workloads.base import EVENTUAL_DATABASE, Reading, Session, Workload, members, number, texts
from chaos.workloads.eventual import (
    SHORT,
    Cart,
    EventualHash,
    EventualList,
    EventualTtl,
    Latest,
    Tally,
    deadline,
    fields,
)
from chaos.workloads.linearizable import (
    ACCOUNTS,
    BLOCK_KEYS,
    FUNDS,
    Append,
    Bank,
    Blocks,
    Counter,
    Expiry,
    Ids,
    Lock,
    Mixed,
    Pipelines,
    Queue,
    Register,
    Retries,
    Set,
    distinct,
)

WORKLOADS: Final[dict[str, type[Workload]]] = {
    one.name: one
    for one in (
        Register, Append, Set, Counter, Queue, Bank, Lock, Ids, Expiry, Retries, Pipelines, Blocks, Mixed, Tally, Cart, Latest,
        EventualTtl, EventualList, EventualHash,
    )
}  # fmt: skip

READS: Final[dict[Model, Reading]] = {
    "register": Reading(lambda key: ("GET", key), text_of),
    "expiring": Reading(lambda key: ("GET", key), text_of),
    "counter": Reading(lambda key: ("GET", key), number),
    "list": Reading(lambda key: ("LRANGE", key, "0", "-1"), texts),
    "set": Reading(lambda key: ("SMEMBERS", key), members),
    "queue": Reading(lambda key: ("LRANGE", key, "0", "-1"), texts),
    "bank": Reading(lambda key: ("MGET", *Bank.accounts(key)), lambda reply: [int(one or 0) for one in reply]),
    "fenced": Reading(lambda key: ("LRANGE", key, "0", "-1"), lambda reply: [int(one) for one in reply]),
    "ids": Reading(lambda key: ("GET", key), number),
    "block": Reading(lambda key: ("MGET", *(f"{key}:{place}" for place in range(BLOCK_KEYS))), distinct),
    "tally": Reading(lambda key: ("GET", key), number, eventual=True),
    "cart": Reading(lambda key: ("SMEMBERS", key), members, eventual=True),
    "latest": Reading(lambda key: ("GET", key), text_of, eventual=True),
    "eventual-ttl": Reading(lambda key: ("PEXPIRETIME", key), deadline, eventual=True, transient=(SHORT,)),
    "eventual-list": Reading(lambda key: ("LRANGE", key, "0", "-1"), texts, eventual=True),
    "eventual-hash": Reading(lambda key: ("HGETALL", key), fields, eventual=True),
}
"""The final read of each model."""

__all__ = [
    "ACCOUNTS", "EVENTUAL_DATABASE", "FUNDS", "READS", "WORKLOADS", "Mixed", "Reading", "Session", "Workload",
]  # fmt: skip
