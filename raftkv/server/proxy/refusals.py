"""The commands that cannot work through the proxy of a sharded cluster."""

from __future__ import annotations

from typing import Final

from raftkv.errors import CommandError

_REMEDIES: Final = {
    "connect raftkv's Python client to the client port, where it follows the shards itself": "RAFT.SESSION OPEN, "
    "RAFT.SESSION RUN, RAFT.WATCH",
    "use a cluster client on the client port": "CLIENT TRACKING",
    "it would show only one shard; connect to the client port of each": "MONITOR, PSYNC, SYNC",
}
REFUSED: Final = {name: remedy for remedy, names in _REMEDIES.items() for name in names.split(", ")}


def refusal_of(name: str) -> CommandError:
    """Return the error for a command in :data:`REFUSED`."""
    return CommandError(f"{name} cannot run through the proxy of a sharded cluster: {REFUSED[name]}")
