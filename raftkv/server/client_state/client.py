"""The state of a client connection, as seen by commands and CLIENT LIST."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final, TypeAlias

from raftkv.access.permissions import Rights
from raftkv.access.users import DEFAULT, DEFAULT_NAME, User
from raftkv.commands.registry import Argv
from raftkv.errors import NO_DATABASE, RESENT, CommandError, RaftKVError
from raftkv.fast import ClientSocket
from raftkv.server.client_state.consistency import LINEARIZABLE, Consistency
from raftkv.server.client_state.memory import Recipient
from raftkv.server.client_state.resolved import ResolvedCommand
from raftkv.server.telemetry import contain

CONSOLE_CLIENT_NAME: Final = "raftkv-console"
"""The name of the web console's connections. It polls, so it would fill the slow log and make keys hot by itself."""

Cleanup: TypeAlias = Callable[["Client"], object]
"""Releases what one feature holds for a client. It must do nothing if the client has already left the feature."""


class SubscriptionType(IntEnum):
    """The type of a pub/sub subscription."""

    CHANNEL = 0
    PATTERN = 1
    SHARD = 2
    """A shard channel. Shard channels have their own namespace, separate from ordinary channels."""


CHANNEL: Final = SubscriptionType.CHANNEL
PATTERN: Final = SubscriptionType.PATTERN
SHARD: Final = SubscriptionType.SHARD
_NO_SUBSCRIPTIONS: Final[dict[bytes, None]] = {}
WINDOW_BYTES: Final = 4 * 1024 * 1024
"""Output buffer size above which :meth:`Client.wait_drained` pauses a producer of bulk output."""


@dataclass(slots=True)
class ReplicaOptions:
    """The options that a Redis replica (or a tool acting as one) has announced with REPLCONF."""

    port: int = 0
    """The replica's listening port."""
    eof: bool = False
    """Whether the replica accepts an RDB transfer delimited by an EOF marker instead of a length."""
    rdb_only: bool = False
    """Whether the replica wants only the RDB, without the replication stream."""
    empty: bool = False
    """Whether the replica asked for functions only. raftkv has none, so the RDB is empty."""
    offset: int = 0
    """The replication offset that the replica has acknowledged."""


@dataclass(slots=True)
class TrackingOptions:
    """A client's CLIENT TRACKING options (see :mod:`raftkv.server.tracking`)."""

    redirect: int = 0
    """The id of the client that receives the invalidation messages; 0 means this client."""
    broadcast: bool = False
    """BCAST mode: invalidate every key that matches a prefix, whether or not the client has read it."""
    prefixes: list[bytes] = field(default_factory=list)
    opt_in: bool = False
    opt_out: bool = False
    no_loop: bool = False
    caching: bool | None = None
    """The CLIENT CACHING choice for the next command."""

    def should_track_next(self) -> bool:
        """Return whether to track the keys that the next command reads. Call this once per command, because it clears
        any CLIENT CACHING YES or NO, which applies to one command only.
        """
        choice, self.caching = self.caching, None
        return not self.broadcast and (choice is True if self.opt_in else choice is not False)


@dataclass(frozen=True, slots=True, eq=False, weakref_slot=True)
class Flight:
    """The time from the start of a tracking client's request to its replies."""

    changes: int
    """The number of changes that the tracking table had counted before it."""


@dataclass(slots=True)
class NestedInput:
    """A client's transaction or WATCH, while it is in flight as one command (:mod:`raftkv.machine.nested_groups`)."""

    data: bytes
    count: int
    """The number of commands between MULTI and EXEC."""
    watched: list[bytes]
    """The keys of WATCH. Empty for a transaction."""
    started: float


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
    """Send a pub/sub message. A client that leaves too many unread is disconnected."""
    withhold_output: Callable[[], Callable[[], None]] = lambda: lambda: None
    """Keep back all further output until the result is called. Meanwhile the client can only change its subscriptions."""
    has_pending_replies: Callable[[], bool] = lambda: False
    """Return whether the client has a command that has not been replied to yet."""
    socket_state: ClientSocket = field(default_factory=ClientSocket)
    """The state shared with the fast path: command count, last activity, and what is needed to read the socket."""
    name: str = ""
    refresh_dispatch: Callable[[], None] = lambda: None
    """Re-evaluate how the connection dispatches commands, after its permissions have changed."""
    user: str = DEFAULT_NAME
    authenticated: bool = False
    certificate_user: str = ""
    """The user named by the client's TLS certificate, or by the node that relays the connection."""
    account: User = DEFAULT
    rights: Rights | None = None
    """The client's ACL permissions; None means unrestricted."""
    is_internal: bool = False
    """Whether the commands are a proxy's own, and not those of its clients."""
    script_wrapper: tuple[Rights, Callable[[bytes], bytes]] | None = None
    """The cached function that attaches rights to this client's encoded scripts, and the rights that it attaches."""
    provisional: bool = False
    """Whether the client was authenticated while this node's copy of the ACL may have been stale."""
    acl_change_pending: bool = False
    """Whether the client is waiting for the reply to an ACL change of its own."""
    blocked_command: Argv | None = None
    """The blocking command that the client is blocked in."""
    watch_command: Argv | None = None
    """The client's most recent RAFT.WATCH command."""
    proto: int = 2
    db: int = 0
    deselected: str = ""
    """Why the client may not use ``db`` until its next SELECT: the branch that it chose does not exist. Usually empty."""
    branch: int = 0
    """The ID of the branch in ``db``, which other shards check. It stays while the client is deselected."""
    eventual: bool = False
    """Whether the selected database is an eventual (CRDT) database."""
    lib_name: str = ""
    lib_ver: str = ""
    no_evict: bool = False
    recipient: Recipient | None = None
    """The connection, for :mod:`raftkv.server.client_state.spool`."""
    is_relayed: bool = False
    """Whether this is a proxy or another node, which acts for its own clients."""
    is_transient: bool = False
    """Whether the user's next command may come on another connection, as it may through a relay, HTTP or gRPC."""
    unread: tuple[int, float] = (0, 0.0)
    """The unsent output when it was last looked at, and when the client was last seen to read."""
    consistency: Consistency = LINEARIZABLE
    """The read consistency level, set with READ."""
    standalone: bool = False
    """Whether the client came through the proxy port, where the node appears as a master without cluster mode. Any node
    accepts writes there, and a client that saw a cluster or a replica would look for another address.
    """
    strict_scripts: bool = False
    """Set by RAFT.KEYSPACE STRICT."""
    assumes_unsharded: bool = False
    """Set by RAFT.KEYSPACE UNSHARDED, which also asks that no command overtake one that the client will send again."""
    is_stopped: bool = False
    """Whether such a command has failed since. The later ones are refused until the client sets the mode again."""
    whole_keyspace: bool = False
    """Whether the client has sent RAFT.KEYSPACE ALL on the client port."""
    is_first_attempt: bool | None = None
    """Whether it has sent FIRST or RETRY in place of ALL, and which."""
    readonly: bool = False
    """READONLY was sent by a cluster client."""
    asking: bool = False
    redirect: bool = False
    """A cluster client: redirect it to the leader with MOVED instead of forwarding (set by CLUSTER SLOTS/SHARDS/NODES)."""
    reply_on: bool = True
    reply_skip: int = 0
    """CLIENT REPLY SKIP: the number of replies still to suppress, including the current one."""
    closing: bool = False
    subscriptions: tuple[dict[bytes, None], ...] | None = None
    """The client's subscriptions, indexed by :class:`SubscriptionType`, oldest first; None until it subscribes."""
    published_index: int = 0
    """The log index of the client's last transaction that published a message."""
    has_direct_messages: bool = False
    """Whether it has published outside the log since its last other command, which a log entry could overtake."""
    tracking: TrackingOptions | None = None
    """The client-side caching options; None when CLIENT TRACKING is off."""
    is_monitor: bool = False
    """Whether the client is in MONITOR mode."""
    script_debug: bool = False
    """Whether the client has sent SCRIPT DEBUG, and so expects the writes of its scripts to be rolled back."""
    is_watcher: bool = False
    """Whether the client receives change events (RAFT.WATCH)."""
    blocked: bool = False
    """Whether the client is blocked, in WAIT, WAITAOF or a blocking command."""
    replica: ReplicaOptions | None = None
    """Set after REPLCONF or PSYNC: the client is a Redis replica that treats this node as its master."""
    is_cluster_manager: bool = False
    """Whether the client has sent CLUSTER NODES, as redis-cli's cluster manager does before it requests an RDB."""
    transaction: list[ResolvedCommand] | None = None
    """Queued commands after MULTI; None outside."""
    transaction_bytes: int = 0
    transaction_objects: int = 0
    """The size of the queued arguments, and the number of objects that hold them, if there are any."""
    transaction_failed: bool = False
    """Whether a command was rejected while queueing, so that EXEC replies EXECABORT."""
    nested: NestedInput | None = None
    watch_bytes: int = 0
    """About the memory of ``watches``, including those that are being registered."""
    watch_shards: dict[tuple[int, bytes], int] = field(default_factory=dict)
    """The shard of each of the ``watches`` that the transaction coordinator has registered."""
    watches: dict[tuple[int, bytes], int] = field(default_factory=dict)
    """(database, key) to the log index at which the watch was registered."""
    _cleanups: dict[Hashable, tuple[Cleanup, bool]] = field(default_factory=dict, init=False, repr=False)
    """Each feature's clean-up and whether RESET runs it, in registration order."""

    def unwatch(self) -> None:
        """Discard the watched keys."""
        self.watch_bytes = 0
        self.watches.clear()
        self.watch_shards.clear()

    def on_close(self, feature: Hashable, cleanup: Cleanup, *, on_reset: bool = False) -> None:
        """Run ``cleanup`` when the connection closes, or at the next RESET if ``on_reset`` is set.

        A feature such as pub/sub or tracking calls this whenever it attaches state to the client. A later call with the
        same ``feature`` replaces the earlier clean-up.
        """
        self._cleanups[feature] = cleanup, on_reset

    def run_reset_cleanups(self) -> None:
        """Handle RESET by running the clean-up callbacks that were registered with ``on_reset``. A callback that raises
        stays registered, and runs again when the connection closes.
        """
        for feature, (cleanup, on_reset) in list(self._cleanups.items()):
            if on_reset:
                cleanup(self)
                del self._cleanups[feature]

    def run_close_cleanups(self) -> None:
        """Run all clean-up callbacks of a closed connection, in registration order. If a callback raises, the rest
        still run.
        """
        cleanups, self._cleanups = self._cleanups, {}
        for cleanup, _ in cleanups.values():
            with contain("connection"):
                cleanup(self)

    def subscribed(self, kind: SubscriptionType) -> dict[bytes, None]:
        """Return the channels, patterns or shard channels (as ``kind`` selects) that the client is subscribed to. The
        caller must not modify the result.
        """
        return _NO_SUBSCRIPTIONS if self.subscriptions is None else self.subscriptions[kind]

    @property
    def in_subscribed_mode(self) -> bool:
        """Whether the client is in RESP2 subscribed mode, where few commands are allowed because messages look like
        replies.
        """
        return self.proto == 2 and self.subscriptions is not None and any(self.subscriptions)

    @property
    def awaits_output(self) -> bool:
        """Whether the client is waiting for output from the server, and so does not count as idle."""
        return self.has_pending_replies() or self.is_monitor or self.is_watcher or any(self.subscriptions or ())

    @property
    def is_drained(self) -> bool:
        return self.buffers()[1] <= WINDOW_BYTES

    async def wait_drained(self, monotonic: Callable[[], float], stuck_s: float) -> bool:
        """Wait until the output buffer has drained below WINDOW_BYTES.

        Return False if the client has disconnected, or was closed after reading nothing for ``stuck_s`` seconds.
        """
        waiting, since = self.buffers()[1], monotonic()
        while waiting > WINDOW_BYTES and not self.closing:
            await asyncio.sleep(0.002)
            left = self.buffers()[1]
            if left < waiting:
                waiting, since = left, monotonic()
            elif monotonic() - since > stuck_s:
                self.close()
        return not self.closing

    def no_database_error(self) -> CommandError:
        """Return the reply to a data command while :attr:`deselected` is set."""
        return CommandError(f"{self.deselected}, {NO_DATABASE}")

    def note_error(self, error: RaftKVError) -> None:
        """Stop the pipeline if ``error`` has its command sent again. That never happens after WATCH."""
        if self.assumes_unsharded and error.code in RESENT and not (self.is_stopped or self.watches):
            self.is_stopped = True
            self.refresh_dispatch()

    def copy_handshake(self, source: Client) -> None:
        """Copy the handshake state (name, user, protocol, database, library) from ``source``."""
        self.name, self.user, self.authenticated = source.name, source.user, source.authenticated
        self.account, self.rights, self.provisional = source.account, source.rights, source.provisional
        self.socket_state.permit = source.socket_state.permit
        self.proto, self.db, self.deselected = source.proto, source.db, source.deselected
        self.lib_name, self.lib_ver = source.lib_name, source.lib_ver
