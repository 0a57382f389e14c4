"""Client connections: the listener, command dispatch and reply ordering."""

from raftkv.server.connections.across_slots import (
    check_caller,
    exec_across_slots,
    spans_slots,
    transact,
    watch_across_slots,
)
from raftkv.server.connections.admission import ends_transaction
from raftkv.server.connections.batch_reader import BatchReader
from raftkv.server.connections.blocking import blocking_timeout_ms, has_hung_up, run_blocking
from raftkv.server.connections.cluster_wide import is_cluster_wide
from raftkv.server.connections.connection import Connection
from raftkv.server.connections.host import ConnectionHost, ReadPath, SocketReader, WritePath
from raftkv.server.connections.listener import ClientListener
from raftkv.server.connections.once import exec_once, exec_once_across_slots
from raftkv.server.connections.redirector import Redirector
from raftkv.server.connections.relayed import RelayedConnection, connect_as, identity_of
from raftkv.server.connections.reply_sequencer import PendingPipeline, ReplySequencer, Resolution
from raftkv.server.connections.routing import MovedError, Routing, moved_to
from raftkv.server.connections.sessions import parse_run
from raftkv.server.connections.state import SUSPENDED, ConnectionState
from raftkv.server.connections.transactions import exec_

__all__ = [
    "SUSPENDED",
    "BatchReader",
    "ClientListener",
    "Connection",
    "ConnectionHost",
    "ConnectionState",
    "MovedError",
    "PendingPipeline",
    "ReadPath",
    "Redirector",
    "RelayedConnection",
    "ReplySequencer",
    "Resolution",
    "Routing",
    "SocketReader",
    "WritePath",
    "blocking_timeout_ms",
    "check_caller",
    "connect_as",
    "ends_transaction",
    "exec_",
    "exec_across_slots",
    "exec_once",
    "exec_once_across_slots",
    "has_hung_up",
    "identity_of",
    "is_cluster_wide",
    "moved_to",
    "parse_run",
    "run_blocking",
    "spans_slots",
    "transact",
    "watch_across_slots",
]
