"""Python clients of a raftkv cluster, blocking and asyncio, with the same methods.

with RaftKV(["127.0.0.1:7379"], decode_responses=True) as client:
    client.set("greeting", "hello", ex=60)
"""

from raftkv.client.asyncio_client import AsyncPipeline, AsyncRaftKV, AsyncTransaction
from raftkv.client.blocking import Pipeline, RaftKV, Transaction
from raftkv.client.changes import AsyncChanges, Changes
from raftkv.client.errors import (
    ClosedError,
    ConnectionLostError,
    ResponseError,
    SessionExpiredError,
    TlsError,
    WatchError,
)
from raftkv.client.following import Change

__all__ = [
    "AsyncChanges",
    "AsyncPipeline",
    "AsyncRaftKV",
    "AsyncTransaction",
    "Change",
    "Changes",
    "ClosedError",
    "ConnectionLostError",
    "Pipeline",
    "RaftKV",
    "ResponseError",
    "SessionExpiredError",
    "TlsError",
    "Transaction",
    "WatchError",
]
