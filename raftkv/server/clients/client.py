"""One client connection, as commands and CLIENT LIST see it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

from raftkv.access.rights import Rights
from raftkv.access.users import DEFAULT, DEFAULT_NAME, User
from raftkv.commands.registry import Argv
from raftkv.fast import Seat
from raftkv.server.clients.consistency import LINEARIZABLE, Consistency


class Kind(IntEnum):
    """Of what a client can subscribe to."""

    CHANNEL = 0
    PATTERN = 1
    SHARD = 2
    """A sharded channel: a name of its own, though a channel may have the same."""


CHANNEL: Final = Kind.CHANNEL
PATTERN: Final = Kind.PATTERN
SHARD: Final = Kind.SHARD
_NOTHING: Final[dict[bytes, None]] = {}
WINDOW_BYTES: Final = 4 * 1024 * 1024
"""So much may wait to be sent, of what can be made as fast as it is taken."""


@dataclass(slots=True)
class Replica:
    """What a Redis server, or a tool that plays one, has said with REPLCONF."""

    port: int = 0
    """Where it listens."""
    eof: bool = False
    """It takes a copy whose length is not announced."""
    rdb_only: bool = False
    """It wants the first copy and nothing after it."""
    empty: bool = False
    """It wants functions only, of which there are none here."""
    offset: int = 0
    """How much of the stream it has taken."""


@dataclass(slots=True)
class Caching:
    """How a client has switched client-side caching on (:mod:`raftkv.server.tracking`)."""

    redirect: int = 0
    """The connection that is told; 0: this one."""
    broadcast: bool = False
    """Tell of every key with one of the prefixes, read or not."""
    prefixes: list[bytes] = field(default_factory=list)
    opt_in: bool = False
    opt_out: bool = False
    no_loop: bool = False
    caching: bool | None = None
    """What CLIENT CACHING said of the next command."""

    def wants(self) -> bool:
        """Whether what the next command reads will be kept; asked once for each."""
        said, self.caching = self.caching, None
        return not self.broadcast and (said is True if self.opt_in else said is not False)


@dataclass(slots=True)
class Client:
    """State of one client connection (CLIENT LIST shows it)."""

    id: int
    address: str
    """host:port of the peer."""
    local_address: str
    created: float
    """Clock.monotonic() at accept."""
    close: Callable[[], None]
    """Flush what is buffered, then close the connection."""
    write: Callable[[bytes], None]
    """Send bytes out of band."""
    buffers: Callable[[], tuple[int, int]] = lambda: (0, 0)
    """(bytes in the query buffer, bytes in the output buffer)."""
    push: Callable[[bytes], None] = lambda _: None
    """Send a message of a channel. A client that leaves too many unread is disconnected."""
    is_owed: Callable[[], bool] = lambda: False
    """Whether it has asked something that is not answered yet."""
    seat: Seat = field(default_factory=Seat)
    """How many commands it has sent, and when; and what reading its socket needs."""
    name: str = ""
    reconsider: Callable[[], None] = lambda: None
    """What it may do has changed."""
    user: str = DEFAULT_NAME
    authenticated: bool = False
    certified: str = ""
    """The user that its certificate names."""
    account: User = DEFAULT
    rights: Rights | None = None
    """None: it may do everything."""
    provisional: bool = False
    """It was let in by a node that may not have known the newest users."""
    changes_users: bool = False
    """It waits for the answer to that."""
    waits_with: Argv | None = None
    """The command with which it waits for an element."""
    watches_with: Argv | None = None
    """Its last RAFT.WATCH."""
    proto: int = 2
    db: int = 0
    eventual: bool = False
    """That database is."""
    lib_name: str = ""
    lib_ver: str = ""
    no_evict: bool = False
    consistency: Consistency = LINEARIZABLE
    """READ: how fresh the reads of this connection have to be."""
    readonly: bool = False
    """READONLY was sent by a cluster client."""
    asking: bool = False
    redirect: bool = False
    """A cluster client: answer MOVED to the leader instead of forwarding (set by CLUSTER SLOTS/SHARDS/NODES)."""
    reply_on: bool = True
    reply_skip: int = 0
    """CLIENT REPLY SKIP: replies still to be swallowed (this one included)."""
    closing: bool = False
    subscriptions: tuple[dict[bytes, None], ...] | None = None
    """What it listens to, by :class:`Kind`, in the order of subscription; None before the first."""
    published_index: int = 0
    """The log entry of its last transaction that published."""
    tracking: Caching | None = None
    """It keeps what it reads, and wants to be told when that changes."""
    monitors: bool = False
    """It sees what all clients of this node ask."""
    debugs: bool = False
    """It has asked for the debugger, and would not expect a script to write for good."""
    follows: bool = False
    """It is told of changes (RAFT.WATCH)."""
    blocked: bool = False
    """In WAIT or WAITAOF."""
    replica: Replica | None = None
    """Said REPLCONF or PSYNC: a Redis server that takes this node for its master."""
    manages: bool = False
    """Asked for CLUSTER NODES, as redis-cli's cluster manager does before it asks for a copy."""
    transaction: list[Argv] | None = None
    """Queued commands after MULTI; None outside."""
    transaction_failed: bool = False
    """A command was refused while queueing: EXEC answers EXECABORT."""
    watches: dict[tuple[int, bytes], int] = field(default_factory=dict)
    """(database, key) to the log index at which the watch was registered."""

    def listens(self, kind: Kind) -> dict[bytes, None]:
        """To these names. Not to be changed."""
        return _NOTHING if self.subscriptions is None else self.subscriptions[kind]

    @property
    def only_listens(self) -> bool:
        """In RESP2 messages cannot be told from replies: a client with subscriptions may ask for little else."""
        return self.proto == 2 and self.subscriptions is not None and any(self.subscriptions)

    @property
    def expects(self) -> bool:
        """It is the node's turn to speak: the client's silence is no idleness."""
        return self.is_owed() or self.monitors or self.follows or any(self.subscriptions or ())

    async def drained(self, monotonic: Callable[[], float], stuck_s: float) -> bool:
        """Wait until it can take more. False: it is gone, or was closed because it took nothing for so long."""
        waiting, since = self.buffers()[1], monotonic()
        while waiting > WINDOW_BYTES and not self.closing:
            await asyncio.sleep(0.002)
            left = self.buffers()[1]
            if left < waiting:
                waiting, since = left, monotonic()
            elif monotonic() - since > stuck_s:
                self.close()
        return not self.closing

    def introduced_as(self, known: Client) -> None:
        """Take over what ``known`` has said of itself."""
        self.name, self.user, self.authenticated = known.name, known.user, known.authenticated
        self.account, self.rights, self.provisional = known.account, known.rights, known.provisional
        self.seat.permit = known.seat.permit
        self.proto, self.db = known.proto, known.db
        self.lib_name, self.lib_ver = known.lib_name, known.lib_ver
