"""Lists the available workloads, and defines how each kind of key is read at the end of a test."""

from __future__ import annotations

from typing import Final

from chaos.clients import text_of
from chaos.history import Model
from chaos.workloads.base import EVENTUAL_DATABASE, FinalRead, Session, Workload, members, number, texts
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
from chaos.workloads.records import value_of
from chaos.workloads.tiering import Backlog, Jobs
from chaos.workloads.transactions import FINAL_READ, Transactions

WORKLOADS: Final[dict[str, type[Workload]]] = {
    item.name: item
    for item in (
        Register,
        Append,
        Transactions,
        Set,
        Counter,
        Queue,
        Backlog,
        Jobs,
        Bank,
        Lock,
        Ids,
        Expiry,
        Retries,
        Pipelines,
        Blocks,
        Mixed,
        Tally,
        Cart,
        Latest,
        EventualTtl,
        EventualList,
        EventualHash,
    )
}

FINAL_READS: Final[dict[Model, FinalRead]] = {
    "register": FinalRead(lambda key: ("GET", key), text_of),
    "expiring": FinalRead(lambda key: ("GET", key), text_of),
    "counter": FinalRead(lambda key: ("GET", key), number),
    "list": FinalRead(lambda key: ("LRANGE", key, "0", "-1"), texts),
    "set": FinalRead(lambda key: ("SMEMBERS", key), members),
    "queue": FinalRead(lambda key: ("LRANGE", key, "0", "-1"), texts),
    "bank": FinalRead(
        lambda key: ("MGET", *Bank.accounts(key)), lambda reply: [int(item or 0) for item in reply], keys=Bank.accounts
    ),
    "fenced": FinalRead(lambda key: ("LRANGE", key, "0", "-1"), lambda reply: [int(item) for item in reply]),
    "ids": FinalRead(lambda key: ("GET", key), number),
    "block": FinalRead(lambda key: ("MGET", *Blocks.keys(key)), distinct, keys=Blocks.keys),
    "txn": FINAL_READ,
    "record": FinalRead(lambda key: ("HGET", key, "value"), value_of),
    "tally": FinalRead(lambda key: ("GET", key), number, eventual=True),
    "cart": FinalRead(lambda key: ("SMEMBERS", key), members, eventual=True),
    "latest": FinalRead(lambda key: ("GET", key), text_of, eventual=True),
    "eventual-ttl": FinalRead(lambda key: ("PEXPIRETIME", key), deadline, eventual=True, transient=(SHORT,)),
    "eventual-list": FinalRead(lambda key: ("LRANGE", key, "0", "-1"), texts, eventual=True),
    "eventual-hash": FinalRead(lambda key: ("HGETALL", key), fields, eventual=True),
}
"""The final read of each model."""

__all__ = [
    "ACCOUNTS",
    "EVENTUAL_DATABASE",
    "FINAL_READS",
    "FUNDS",
    "WORKLOADS",
    "Mixed",
    "Session",
    "Workload",
]
