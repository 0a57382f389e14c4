"""Client connections: the listener, command dispatch and reply ordering."""

from raftkv.server.connections.across_slots import (
    as_redirect,
    caller_of,
    can_reach_any_key,
    check_caller,
    exec_across_slots,
    spans_slots,
    transact,
    transaction_of,
    watch_across_slots,
)
from raftkv.server.connections.admission import (
    admit,
    allows_fast_path,
    authorize,
    ends_transaction,
    is_cluster_wide,
    parse_run,
)
from raftkv.server.connections.batch_reader import BatchReader
from raftkv.server.connections.blocking import blocking_timeout_ms, close_if_disconnected, has_hung_up, run_blocking
from raftkv.server.connections.cached_reads import Tracker
from raftkv.server.connections.connection import PENDING, Connection, Resolution
from raftkv.server.connections.dispatcher import Dispatcher, Special
from raftkv.server.connections.host import ConnectionHost, ReadPath, SocketReader, WritePath
from raftkv.server.connections.listener import ClientListener
from raftkv.server.connections.once import exec_once, exec_once_across_slots
from raftkv.server.connections.pop_batches import has_hooks
from raftkv.server.connections.redirector import Redirector
from raftkv.server.connections.relayed import Relay, connect_as, identity_of, relay_of
from raftkv.server.connections.reply_queue import NO_KIND, PendingPipeline
from raftkv.server.connections.reply_writer import address_of
from raftkv.server.connections.routing import MovedError, Routing, moved_to, returns_data
from raftkv.server.connections.state import SUSPENDED
from raftkv.server.connections.transactions import exec_

__all__ = [
    "NO_KIND",
    "PENDING",
    "SUSPENDED",
    "BatchReader",
    "ClientListener",
    "Connection",
    "ConnectionHost",
    "Dispatcher",
    "MovedError",
    "PendingPipeline",
    "ReadPath",
    "Redirector",
    "Relay",
    "Resolution",
    "Routing",
    "SocketReader",
    "Special",
    "Tracker",
    "WritePath",
    "address_of",
    "admit",
    "allows_fast_path",
    "as_redirect",
    "authorize",
    "blocking_timeout_ms",
    "caller_of",
    "can_reach_any_key",
    "check_caller",
    "close_if_disconnected",
    "connect_as",
    "ends_transaction",
    "exec_",
    "exec_across_slots",
    "exec_once",
    "exec_once_across_slots",
    "has_hooks",
    "has_hung_up",
    "identity_of",
    "is_cluster_wide",
    "moved_to",
    "parse_run",
    "relay_of",
    "returns_data",
    "run_blocking",
    "spans_slots",
    "transact",
    "transaction_of",
    "watch_across_slots",
]
