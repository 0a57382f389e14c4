"""Per-client state: the client registry, pending requests, read consistency levels and command statistics."""

from raftkv.server.clients.accounting import Accounting
from raftkv.server.clients.awaiting import completed
from raftkv.server.clients.client import CHANNEL, PATTERN, SHARD, Caching, Client, Kind, Replica
from raftkv.server.clients.consistency import LINEARIZABLE, LOCAL, Consistency, parse_consistency
from raftkv.server.clients.observers import ContainedObserver
from raftkv.server.clients.registry import ClientRegistry, describe_client
from raftkv.server.clients.singles import Lone, Singles
from raftkv.server.clients.tickets import GroupTicket, Ticket, answer_apart, answer_group, by_group, encode_groups

__all__ = [
    "CHANNEL",
    "LINEARIZABLE",
    "LOCAL",
    "PATTERN",
    "SHARD",
    "Accounting",
    "Caching",
    "Client",
    "ClientRegistry",
    "Consistency",
    "ContainedObserver",
    "GroupTicket",
    "Kind",
    "Lone",
    "Replica",
    "Singles",
    "Ticket",
    "answer_apart",
    "answer_group",
    "by_group",
    "completed",
    "describe_client",
    "encode_groups",
    "parse_consistency",
]
