"""Our clients for programs that were written for Bolt's: ``from raftkv.client import BoltClient``.

Only what contradicts :class:`~raftkv.client.RaftKV` is here. Above all that is the order of ``setex``, which cannot be
guessed from a call: ``setex(key, "1", 60)`` is valid in both.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final, Unpack

from raftkv.client.asyncio_client import AsyncRaftKV
from raftkv.client.base import ClientOptions
from raftkv.client.blocking import RaftKV
from raftkv.client.commands import Caller
from raftkv.client.words import Span, Word, done, in_seconds, info, report

STATS: Final = ("INFO", "server", "clients", "stats", "commandstats", "keyspace")
"""The command whose reply :func:`stats_of` reads."""


def stats_of(reply: Any) -> dict[str, int]:
    """A node's counters under Bolt's names."""
    fields = info(reply)

    def total(names: str) -> int:  # of values such as calls=3,usec=... and keys=2,expires=...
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
    nodes = [{"node_id": one["node"], **one} for one in map(report, reply)]
    own = next((one for one in nodes if one["self"]), {})
    return own | {"peers": [one for one in nodes if one is not own]}


class _BoltCalls(Caller[str]):
    """The results are ``Any``, because the asyncio client's are awaited."""

    def setex(self, key: Word, value: Word, seconds: Span) -> Any:
        """Store ``value`` for some seconds."""
        return self._call("SETEX", key, in_seconds(seconds), value, shape=done)

    def exists(self, key: Word) -> Any:
        """Whether there is such a key."""
        return self._call("EXISTS", key, shape=bool)

    def smembers(self, key: Word) -> Any:
        """The members, as a list."""
        return self._call("SMEMBERS", key)

    def stats(self) -> Any:
        """Counters of the node that answers: see :func:`stats_of`."""
        return self._call(*STATS, shape=stats_of)

    def cluster_status(self) -> Any:
        """``node_id``, ``role`` and addresses of the node that answers, and the same of its ``peers``."""
        return self._call("RAFT.NODES", shape=_status_of)


class BoltClient(_BoltCalls, RaftKV[str]):  # type: ignore[misc]  # other signatures are its purpose
    """:class:`~raftkv.client.RaftKV` that answers with text, and takes Bolt's calls."""

    def __init__(self, nodes: Sequence[str] | None = None, **options: Unpack[ClientOptions]) -> None:
        super().__init__(nodes, decode_responses=True, **options)


class AsyncBoltClient(_BoltCalls, AsyncRaftKV[str]):  # type: ignore[misc]  # as above
    """:class:`BoltClient` for asyncio."""

    def __init__(self, nodes: Sequence[str] | None = None, **options: Unpack[ClientOptions]) -> None:
        super().__init__(nodes, decode_responses=True, **options)
