"""Finds the leaders of a sharded cluster, and keeps its slots in place while a tool copies the shards."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Final, Protocol, Self

from raftkv.admin.connection import Connection, ReplyError
from raftkv.admin.endpoint import Endpoint
from raftkv.errors import RaftKVError
from raftkv.protocol.typed import ErrorText

LEASE_MS: Final = 30_000
RENEW_S: Final = 5.0
PAUSE_MS: Final = 2000
REPLY_S: Final = 60.0


class Connectable(Protocol):
    """A way to reach one node, such as an :class:`Endpoint`."""

    def connect(self, reply_timeout_s: float | None = None, /) -> Connection: ...


def is_sharded(endpoint: Endpoint) -> bool:
    """Return whether the node belongs to a sharded cluster. Raises RaftKVError or OSError."""
    with endpoint.connect(REPLY_S) as connection:
        reply: Any = connection.call("RAFT.SLOTS")  # open to every user
    if isinstance(reply, ErrorText):
        if "unknown command" in reply:  # a release without sharding
            return False
        raise ReplyError(reply)
    return says_sharded(reply)


def says_sharded(reply: list[Any]) -> bool:
    """Return whether a reply to RAFT.SLOTS, in RESP2, is that of a sharded cluster."""
    return bool(reply[reply.index(b"sharded" if b"sharded" in reply else b"shards") + 1])  # 0.2.0 has only the list


def shard_endpoints(endpoint: Endpoint) -> dict[int, Endpoint]:
    """Return a node of each shard: its leader, if it has one. Raises RaftKVError or OSError.

    A shard that is joining or leaving is left out while it has no slots, because it need not be running.
    """
    with endpoint.connect(REPLY_S) as connection:
        reply = connection.request("RAFT.SHARDS", "STATUS")
    assert isinstance(reply, bytes)
    found = {}
    for shard in json.loads(reply)["shards"]:
        if shard["state"] != "active" and not shard["slots"]:
            continue
        members = [member for member in shard["members"] if member["client_address"]]
        if not members:
            raise RaftKVError(f"shard {shard['number']} has no known client address; see raftkv shards status")
        best = max(members, key=lambda member: (member["node_id"] == shard["leader"], member["reachable"]))
        found[shard["number"]] = endpoint.at(best["client_address"])
    return found


@contextmanager
def naming_shard(number: int) -> Iterator[None]:
    """Turn a failure into a RaftKVError that says which shard it concerns."""
    try:
        yield
    except (RaftKVError, OSError) as error:
        raise RaftKVError(f"shard {number}: {getattr(error, 'message', error)}") from error


class ShardHold:
    """A context manager inside which no shard starts a move. Entering it waits for the open moves.

    The hold is a lease in the memory of each leader, so it ends with this process, but also with a change of leader.
    Callers therefore verify what they have copied. Methods raise RaftKVError.
    """

    def __init__(self, shards: Mapping[int, Connectable]) -> None:
        self._shards = dict(sorted(shards.items()))
        self._connections: list[Connection] = []
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            for number, endpoint in self._shards.items():
                with naming_shard(number):
                    self._connections.append(stack.enter_context(endpoint.connect(REPLY_S)))
            self.ownership()
            thread = threading.Thread(target=self._renew, daemon=True)
            thread.start()
            stack.callback(thread.join)
            stack.callback(self._stopped.set)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def ownership(self) -> list[Any]:
        """Renew the hold, and return the ranges of each shard as [first, last, epoch]."""
        found = []
        with self._lock:
            for number, connection in zip(self._shards, self._connections, strict=True):
                with naming_shard(number):
                    found.append(connection.request("RAFT.BACKUP", "HOLD", LEASE_MS))
        return found

    def pause_transactions(self, pause_ms: int = PAUSE_MS) -> list[Any]:
        """Wait for the prepared transactions, and hold back new ones until each shard starts a snapshot, for at most
        ``pause_ms``. The shards are taken in order, like a transaction's, so that neither waits for the other.

        Return each shard's count of transactions, or its refusal.
        """
        found = []
        with self._lock:
            for number, connection in zip(self._shards, self._connections, strict=True):
                with naming_shard(number):
                    reply = connection.call("RAFT.BACKUP", "PAUSE", pause_ms)
                is_older_release = isinstance(reply, ErrorText) and "unknown subcommand" in reply
                found.append(0 if is_older_release else reply)
        return found

    def _renew(self) -> None:
        while not self._stopped.wait(RENEW_S):
            with suppress(RaftKVError):
                self.ownership()
