"""Python clients of a raftkv cluster, blocking and asyncio, with the same methods.

with RaftKV(["127.0.0.1:7379"], decode_responses=True) as client:
    client.set("greeting", "hello", ex=60)

This package must import no third-party module other than hiredis, so that it works in an install without dependencies.
"""

from raftkv.client.asyncio_client import AsyncPipeline, AsyncRaftKV, AsyncTransaction
from raftkv.client.blocking import Pipeline, RaftKV, Transaction
from raftkv.client.bolt import AsyncBoltClient, BoltClient
from raftkv.client.change_subscription import Change
from raftkv.client.changes import AsyncChanges, AsyncMessages, Changes, Messages
from raftkv.client.channel_subscription import Message
from raftkv.client.diskdb import DiskDB, DiskDBError, TypeMismatchError, UnreachableError
from raftkv.client.errors import (
    ClosedError,
    ConnectionLostError,
    CrossSlotError,
    LockError,
    LockNotOwnedError,
    NoAnswerError,
    ResponseError,
    SessionExpiredError,
    TlsError,
    WatchError,
)
from raftkv.client.lock import AsyncLock, Lock
from raftkv.client.pubsub import AsyncPubSub, PubSub
from raftkv.client.scripts import AsyncScript, Script
from raftkv.client.volt import VoltClient
from raftkv.errors import (
    AuthError,
    BusyError,
    CommandError,
    ConfigError,
    NodeStoppedError,
    NoLeaderError,
    PartialError,
    ProtocolError,
    RaftKVError,
    UnknownOutcomeError,
)

__all__ = [
    "AsyncBoltClient",
    "AsyncChanges",
    "AsyncLock",
    "AsyncMessages",
    "AsyncPipeline",
    "AsyncPubSub",
    "AsyncRaftKV",
    "AsyncScript",
    "AsyncTransaction",
    "AuthError",
    "BoltClient",
    "BusyError",
    "Change",
    "Changes",
    "ClosedError",
    "CommandError",
    "ConfigError",
    "ConnectionLostError",
    "CrossSlotError",
    "DiskDB",
    "DiskDBError",
    "Lock",
    "LockError",
    "LockNotOwnedError",
    "Message",
    "Messages",
    "NoAnswerError",
    "NoLeaderError",
    "NodeStoppedError",
    "PartialError",
    "Pipeline",
    "ProtocolError",
    "PubSub",
    "RaftKV",
    "RaftKVError",
    "ResponseError",
    "Script",
    "SessionExpiredError",
    "TlsError",
    "Transaction",
    "TypeMismatchError",
    "UnknownOutcomeError",
    "UnreachableError",
    "VoltClient",
    "WatchError",
]
