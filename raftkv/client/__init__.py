"""Python clients of a raftkv cluster, blocking and asyncio, with the same methods.

with RaftKV(["127.0.0.1:7379"], decode_responses=True) as client:
    client.set("greeting", "hello", ex=60)
"""

from raftkv.client.asyncio_client import AsyncPipeline, AsyncRaftKV, AsyncTransaction
from raftkv.client.blocking import Pipeline, RaftKV, Transaction
from raftkv.client.bolt import AsyncBoltClient, BoltClient
from raftkv.client.change_subscription import Change
from raftkv.client.changes import AsyncChanges, AsyncMessages, Changes, Messages
from raftkv.client.channel_subscription import Message
from raftkv.client.diskdb import DiskDB, DiskDBError, TypeMismatchError
from raftkv.client.errors import (
    ClosedError,
    ConnectionLostError,
    ResponseError,
    SessionExpiredError,
    TlsError,
    WatchError,
)

__all__ = [
    "AsyncBoltClient",
    "AsyncChanges",
    "AsyncMessages",
    "AsyncPipeline",
    "AsyncRaftKV",
    "AsyncTransaction",
    "BoltClient",
    "Change",
    "Changes",
    "ClosedError",
    "ConnectionLostError",
    "DiskDB",
    "DiskDBError",
    "Message",
    "Messages",
    "Pipeline",
    "RaftKV",
    "ResponseError",
    "SessionExpiredError",
    "TlsError",
    "Transaction",
    "TypeMismatchError",
    "WatchError",
]
