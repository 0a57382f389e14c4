"""The proxy, which shows the keys of all shards as one keyspace: on the port ``proxy_listen``, and to the HTTP API."""

from raftkv.server.proxy import context
from raftkv.server.proxy.blocking import BlockedCommand
from raftkv.server.proxy.blocking_across_slots import BlockedAcrossSlots
from raftkv.server.proxy.pipelines import Scatter
from raftkv.server.proxy.pool import Pool
from raftkv.server.proxy.receipts import ProxyId
from raftkv.server.proxy.router import Router, first_slot, keys_in
from raftkv.server.proxy.service import Proxy, ProxyHost
from raftkv.server.proxy.transactions import Transactions

__all__ = [
    "BlockedAcrossSlots",
    "BlockedCommand",
    "Pool",
    "Proxy",
    "ProxyHost",
    "ProxyId",
    "Router",
    "Scatter",
    "Transactions",
    "context",
    "first_slot",
    "keys_in",
]
