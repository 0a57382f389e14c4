"""Per-client state: the client registry, pending requests, read consistency levels and command statistics."""

from raftkv.server.client_state.accounting import Accounting
from raftkv.server.client_state.awaiting import completed, succeeded
from raftkv.server.client_state.client import (
    CHANNEL,
    CONSOLE_CLIENT_NAME,
    PATTERN,
    SHARD,
    Client,
    Flight,
    NestedInput,
    ReplicaOptions,
    SubscriptionType,
    TrackingOptions,
)
from raftkv.server.client_state.consistency import LINEARIZABLE, LOCAL, Consistency, parse_consistency
from raftkv.server.client_state.memory import SMALL_BYTES, SOCKET_BYTES, ClientMemory
from raftkv.server.client_state.observers import ContainedObserver
from raftkv.server.client_state.refusals import has_refusal, is_stored, slot_of_reply, slot_of_result
from raftkv.server.client_state.registry import ClientRegistry, describe_client
from raftkv.server.client_state.requests import (
    SCRIPT_NAME,
    AtomicRead,
    IndirectGroup,
    PendingGroup,
    PendingRequest,
    by_group,
    complete_entry,
    encode_groups,
    error_of,
    may_hold_errors,
    unreadable_response,
)
from raftkv.server.client_state.resolved import (
    SESSION_RUN,
    SESSION_RUN_WORDS,
    ResolvedCommand,
    request_too_large,
    resolve,
)
from raftkv.server.client_state.session_batch import SessionBatch, pipelined_requests
from raftkv.server.client_state.shared_batch import BatchedConnection, SharedBatch
from raftkv.server.client_state.spool import PATIENCE_S, POLL_S, unreadable_error

__all__ = [
    "CHANNEL",
    "CONSOLE_CLIENT_NAME",
    "LINEARIZABLE",
    "LOCAL",
    "PATIENCE_S",
    "PATTERN",
    "POLL_S",
    "SCRIPT_NAME",
    "SESSION_RUN",
    "SESSION_RUN_WORDS",
    "SHARD",
    "SMALL_BYTES",
    "SOCKET_BYTES",
    "Accounting",
    "AtomicRead",
    "BatchedConnection",
    "Client",
    "ClientMemory",
    "ClientRegistry",
    "Consistency",
    "ContainedObserver",
    "Flight",
    "IndirectGroup",
    "NestedInput",
    "PendingGroup",
    "PendingRequest",
    "ReplicaOptions",
    "ResolvedCommand",
    "SessionBatch",
    "SharedBatch",
    "SubscriptionType",
    "TrackingOptions",
    "by_group",
    "complete_entry",
    "completed",
    "describe_client",
    "encode_groups",
    "error_of",
    "has_refusal",
    "is_stored",
    "may_hold_errors",
    "parse_consistency",
    "pipelined_requests",
    "request_too_large",
    "resolve",
    "slot_of_reply",
    "slot_of_result",
    "succeeded",
    "unreadable_error",
    "unreadable_response",
]
