"""Classifies commands as reads, writes, or commands that a pooled connection must not send.

The data commands come from :mod:`raftkv.client.command_table`, which is generated from the server's declarations. A
command that is neither a known read nor a known write, such as one added by a later server, is sent at most once.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftkv.client.block_timeouts import BLOCKING
from raftkv.client.command_table import DATA_READS, DATA_WRITES, FOR_ALL_SHARDS
from raftkv.client.requests import RequestKind
from raftkv.errors import CommandError


def _names(text: str) -> frozenset[bytes]:
    return frozenset(text.encode().split())


_SERVER_READS: Final = _names("""
    ANALYZE ANOMALIES CLUSTER COMMAND ECHO HEALTH HOTKEYS INFO LOLWUT PING PLUGIN.CALL_RO PLUGIN.LIST PUBSUB
    RAFT.MEMBERS RAFT.NODES RAFT.SLOTS RAFT.STATUS RAFT.TOKEN ROLE STATS SUGGEST-TTL TIME
""")
"""The server commands that are safe to repeat on any node."""
READS: Final = DATA_READS | _SERVER_READS
WRITES: Final = DATA_WRITES
BOUND_TO_CONNECTION: Final = _names("""
    ASKING AUTH DISCARD EXEC HELLO MONITOR MULTI PSUBSCRIBE QUIT RAFT.SESSION READ READONLY READWRITE RESET SELECT SUBSCRIBE
    RAFT.KEYSPACE RAFT.ONCE RAFT.UNWATCH RAFT.WATCH SSUBSCRIBE UNSUBSCRIBE UNWATCH WATCH
""")
"""Commands that change the connection's state, which would leak to the next user of a pooled connection."""
_KINDS: Final = dict.fromkeys(WRITES, RequestKind.WRITE) | dict.fromkeys(READS, RequestKind.READ)
SPANNING: Final = FOR_ALL_SHARDS | {b"SCRIPT|LOAD"}
"""The commands that a node runs for all shards. Any node can, so none of them depends on a particular shard."""
_CONTAINERS: Final = frozenset(name.partition(b"|")[0] for name in SPANNING if b"|" in name)
KILLS: Final = frozenset({b"SCRIPT|KILL", b"FUNCTION|KILL"})
"""They count as reads, because the log entry of a session would wait behind the script."""
REVERT: Final = b"HISTORY.REVERT"
"""It needs all shards if it names a prefix instead of a key."""
CHANGE_ALL_SHARDS: Final = _names("FT.DROP FT.DROPINDEX BRANCH.CREATE BRANCH.MERGE BRANCH.DROP")
"""They may change keys on all shards."""
ORDINARY: Final = {
    name: kind
    for name, kind in _KINDS.items()
    if name not in BLOCKING
    and name not in SPANNING
    and name not in _CONTAINERS
    and name not in {REVERT, *CHANGE_ALL_SHARDS}
}
"""The kinds of the commands that neither block nor span shards."""


def full_name(argv: Sequence[bytes]) -> bytes:
    """Return the name of a command as :data:`SPANNING` would list it."""
    name = argv[0].upper()
    return name + b"|" + argv[1].upper() if name in _CONTAINERS and len(argv) > 1 else name


def sets_eviction_policy(argv: Sequence[bytes]) -> bool:
    """Return whether ``argv`` sets ``maxmemory-policy``, which a node on its own would do for one shard."""
    is_config_set = [*map(bytes.upper, argv[:2])] == [b"CONFIG", b"SET"]
    return is_config_set and any(name.lower().replace(b"_", b"-") == b"maxmemory-policy" for name in argv[2::2])


def kind_of(argv: Sequence[bytes]) -> RequestKind:
    """Return the request kind of ``argv``, which determines whether it may be retried.

    Raises CommandError for a command that would change the state of a pooled connection.
    """
    name = argv[0].upper()
    if name in _KINDS:
        return RequestKind.READ if full_name(argv) in KILLS else _KINDS[name]
    if name in BOUND_TO_CONNECTION or (name == b"CLIENT" and argv[1:2] and argv[1].upper() in {b"REPLY", b"SETNAME"}):
        raise CommandError(
            f"{name.decode('ascii', 'replace')} belongs to one connection, and this client has a pool of them; use the "
            "client's arguments (username, password, db, client_name), pipeline(transaction=True), transaction(), "
            "changes() or pubsub()"
        )
    return RequestKind.OTHER
