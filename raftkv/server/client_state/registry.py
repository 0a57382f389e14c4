"""The registry of client connections, and their CLIENT LIST / CLIENT INFO format.

The fields follow https://redis.io/docs/latest/commands/client-list/ (7.0). ``lib-name`` and ``lib-ver`` come at the
end, as in 7.2, followed by ``read``, the connection's consistency level. A field for a feature that raftkv lacks has
the value that Redis reports when the feature is unused.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final

from raftkv.server.client_state.client import CHANNEL, PATTERN, SHARD, Client
from raftkv.server.client_state.memory import ClientMemory
from raftkv.server.client_state.spool import ReplySpool

_FIRST_ID: Final = 1


class ClientRegistry:
    """Open connections by id. The caller enforces ``maxclients`` by checking :attr:`count` before it accepts."""

    __slots__ = (
        "_by_id",
        "_last_id",
        "_received",
        "_rejected",
        "memory",
        "spool",
        "tracking_bytes_max",
        "tracking_keys_max",
    )

    def __init__(self) -> None:
        self._by_id: dict[int, Client] = {}
        self._last_id = _FIRST_ID - 1
        self._received = 0
        self._rejected = 0
        self.memory = ClientMemory()
        self.tracking_bytes_max = self.tracking_keys_max = math.inf
        """The size of a table of tracked keys, above which its oldest keys are invalidated."""
        self.spool = ReplySpool(self.memory)

    def next_id(self) -> int:
        """Return a new client id. Ids are unique within the process and increase, as CLIENT ID promises."""
        self._last_id += 1
        return self._last_id

    def add(self, client: Client) -> None:
        """Register an accepted connection until it closes. Raises ValueError when its id is taken."""
        if client.id in self._by_id:
            msg = f"client id {client.id} is registered twice"
            raise ValueError(msg)
        self._by_id[client.id] = client
        self._received += 1
        client.on_close(self, self.remove)

    def remove(self, client: Client) -> None:
        """Remove a connection, if it is registered."""
        if self._by_id.get(client.id) is client:
            del self._by_id[client.id]

    def reject(self) -> None:
        """Count a connection that was rejected because of ``maxclients``."""
        self._received += 1
        self._rejected += 1

    def get(self, client_id: int) -> Client | None:
        """Return the open connection with this id, or None."""
        return self._by_id.get(client_id)

    def __iter__(self) -> Iterator[Client]:
        """Iterate over a copy of the open connections by ascending id, so the caller may close some meanwhile."""
        return iter([self._by_id[client_id] for client_id in sorted(self._by_id)])

    def __len__(self) -> int:
        return len(self._by_id)

    @property
    def count(self) -> int:
        """Connections open now."""
        return len(self._by_id)

    @property
    def total_received(self) -> int:
        """Connections accepted or rejected since the last :meth:`reset_counters`."""
        return self._received

    @property
    def total_rejected(self) -> int:
        """Connections rejected since the last :meth:`reset_counters`."""
        return self._rejected

    def reset_counters(self) -> None:
        """Reset the connection counters, for CONFIG RESETSTAT."""
        self._received = 0
        self._rejected = 0


def client_flags(client: Client) -> str:
    """Return the ``flags`` field of CLIENT LIST, with the letters that Redis uses.

    ``S`` replica, ``P`` subscriber, ``O`` MONITOR, ``t`` tracking, ``B`` broadcast tracking, ``x`` in MULTI, ``b``
    blocked, ``r`` READONLY, ``e`` NO-EVICT, ``c`` closing, ``N`` none of these.
    """
    found = ""
    if client.replica is not None:
        found += "S"
    if client.subscriptions is not None and any(client.subscriptions):
        found += "P"
    if client.tracking is not None:
        found += "tB" if client.tracking.broadcast else "t"
    if client.is_monitor:
        found += "O"
    if client.transaction is not None:
        found += "x"
    if client.blocked:
        found += "b"
    if client.closing:
        found += "c"
    if client.readonly:
        found += "r"
    if client.no_evict:
        found += "e"
    return found or "N"


def _command(name: bytes | str) -> str:
    """Format a command name as Redis does: ``config|get``, or ``NULL`` before the first command."""
    if isinstance(name, bytes):
        return name.decode("utf-8", "backslashreplace").lower()
    return name if name == "NULL" else name.lower().replace(" ", "|")


def describe_client(client: Client, now: float) -> str:
    """Format one line of CLIENT LIST, without the line feed. ``now`` is ``Clock.monotonic()``, in seconds."""
    query_bytes, output_bytes = client.buffers()
    queued = -1 if client.transaction is None else len(client.transaction)
    queued_bytes = sum(len(word) for item in client.transaction or () for word in item.argv)
    fields: tuple[tuple[str, object], ...] = (
        ("id", client.id),
        ("addr", client.address),
        ("laddr", client.local_address),
        ("fd", -1),  # a file descriptor is meaningless to a remote client
        ("name", client.name),
        ("age", max(0, int(now - client.created))),
        ("idle", max(0, int(now - max(client.socket_state.last_interaction, client.created)))),
        ("flags", client_flags(client)),
        ("db", client.db),
        ("sub", len(client.subscribed(CHANNEL))),
        ("psub", len(client.subscribed(PATTERN))),
        ("ssub", len(client.subscribed(SHARD))),
        ("multi", queued),
        ("qbuf", query_bytes),
        ("qbuf-free", 0),
        ("argv-mem", 0),
        ("multi-mem", queued_bytes),
        ("rbs", 0),
        ("rbp", 0),
        ("obl", 0),
        ("oll", 1 if output_bytes else 0),
        ("omem", output_bytes),
        ("tot-mem", query_bytes + queued_bytes + output_bytes),
        ("events", "rw" if output_bytes else "r"),
        ("cmd", _command(client.socket_state.last_command or "NULL")),
        ("user", client.user),
        ("redir", -1 if client.tracking is None else client.tracking.redirect),
        ("resp", client.proto),
        ("lib-name", client.lib_name),
        ("lib-ver", client.lib_ver),
        ("read", "eventual" if client.eventual else str(client.consistency).replace(" ", "-")),
    )
    return " ".join(f"{name}={value}" for name, value in fields)
