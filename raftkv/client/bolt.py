"""Compatibility clients for programs written against the client of the Bolt key-value store:
``from raftkv.client import BoltClient``.

This module overrides only the methods that differ from :class:`~raftkv.client.RaftKV`. The main one is ``setex``, which
takes ``(key, value, seconds)`` in Bolt but ``(key, seconds, value)`` in RaftKV. One method cannot accept both orders,
because a call such as ``setex(key, "1", 60)`` is valid in either.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final, Unpack

from raftkv.client.asyncio_client import AsyncRaftKV
from raftkv.client.base import ClientOptions
from raftkv.client.blocking import RaftKV
from raftkv.client.commands import Caller
from raftkv.client.conversion import Duration, Word, in_seconds, info, is_ok, report

STATS: Final = ("INFO", "server", "clients", "stats", "commandstats", "keyspace")
"""The INFO command whose reply :func:`stats_of` parses."""


def stats_of(reply: Any) -> dict[str, int]:
    """Convert an INFO reply to the counters that the Bolt key-value store's ``stats()`` returns, such as
    ``total_puts``.
    """
    fields = info(reply)

    def total(names: str) -> int:  # sums the first number of values such as calls=3,usec=... and keys=2,expires=...
        return sum(int(re.split("[=,]", value)[1]) for name, value in fields.items() if re.fullmatch(names, name))

    return {
        "active_connections": int(fields["connected_clients"]),
        "total_connections": int(fields["total_connections_received"]),
        "total_operations": int(fields["total_commands_processed"]),
        "total_puts": total("cmdstat_(set|setex|mset)"),
        "total_gets": total("cmdstat_(get|mget)"),
        "total_deletes": total("cmdstat_(del|mdel)"),
        "keys_total": total(r"db\d+"),
        "uptime_seconds": int(fields["uptime_in_seconds"]),
    }


def _status_of(reply: list[Any]) -> dict[str, Any]:
    nodes = [{"node_id": item["node"], **item} for item in map(report, reply)]
    own = next((node for node in nodes if node["self"]), {})
    return own | {"peers": [node for node in nodes if node is not own]}


class _BoltCalls(Caller[str]):
    """The methods with Bolt's signatures. They return ``Any`` because the asyncio client returns awaitables."""

    def setex(self, key: Word, value: Word, seconds: Duration) -> Any:
        """Set ``key`` to ``value`` with a TTL in seconds."""
        return self._call("SETEX", key, in_seconds(seconds), value, shape=is_ok)

    def exists(self, key: Word) -> Any:
        """Return whether the key exists."""
        return self._call("EXISTS", key, shape=bool)

    def smembers(self, key: Word) -> Any:
        """Return the members of a set as a list."""
        return self._call("SMEMBERS", key)

    def stats(self) -> Any:
        """Return the counters of the node that serves the request; see :func:`stats_of`."""
        return self._call(*STATS, shape=stats_of)

    def cluster_status(self) -> Any:
        """Return the ``node_id``, ``role`` and addresses of the serving node, and the same for each of its
        ``peers``.
        """
        return self._call("RAFT.NODES", shape=_status_of)


class BoltClient(_BoltCalls, RaftKV[str]):  # type: ignore[misc]  # the signatures differ on purpose
    """A :class:`~raftkv.client.RaftKV` that returns ``str`` and has Bolt's method signatures."""

    def __init__(self, nodes: Sequence[str] | None = None, **options: Unpack[ClientOptions]) -> None:
        super().__init__(nodes, decode_responses=True, **options)


class AsyncBoltClient(_BoltCalls, AsyncRaftKV[str]):  # type: ignore[misc]  # as above
    """:class:`BoltClient` for asyncio."""

    def __init__(self, nodes: Sequence[str] | None = None, **options: Unpack[ClientOptions]) -> None:
        super().__init__(nodes, decode_responses=True, **options)
