"""Client-side caching: sends invalidation messages when keys that a client has read change.

Each node notifies its own clients as it applies the log. The keys that a request has read are registered when its
replies leave. A script or a transaction that goes through the log may have read a key before or after a change that this
node has applied meanwhile, so such a key is invalidated right after the reply. Where a change could be missed, the node
invalidates too much rather than too little. It invalidates all keys when it loses its leader.

With NOLOOP, a client is not told of its own changes (:mod:`raftkv.machine.authors`). Unlike in Redis the key stays
tracked, because the client caches what it wrote, and a follower may apply that write after the client's next read.

Source: https://redis.io/docs/latest/develop/reference/client-side-caching/
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from typing import Any, Final, Protocol
from weakref import WeakSet

from raftkv.errors import CommandError
from raftkv.machine.authors import NO_AUTHOR
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import Push, Reply
from raftkv.server.client_state import CHANNEL, Client, ClientRegistry, Flight, PendingRequest, TrackingOptions
from raftkv.server.runtime import GroupEvents
from raftkv.server.telemetry import contain, containment
from raftkv.store.slots import key_slot

INVALIDATE: Final = b"__redis__:invalidate"
"""The channel on which a RESP2 connection receives redirected invalidation messages."""
RECENT_CHANGES_MAX: Final = 20_000
"""The number of changed keys that are remembered for the requests in flight. An older request has only stale keys."""
KEY_BYTES, READER_BYTES = 300, 40
MAX_INVALIDATIONS: Final = 10_000
"""A client with more pending invalidations than this is told to flush its whole cache."""
SEARCHED_KEYS_MAX: Final = 10_000
"""With more tracked keys than this, giving slots away flushes all caches instead of searching for the slots' keys."""


class Changes(Protocol):
    """Reports every key that the log changes to the registered listeners."""

    def listen(self, listener: Any, *, wanted: bool) -> None: ...
    def find_authors(self, of_request: Callable[[PendingRequest], int] | None) -> None: ...
    def author(self) -> int: ...


class Tracking:
    """A node's tracking table for client-side caching."""

    def __init__(self, changes: Changes, clients: ClientRegistry, soon: Callable[[Callable[[], None]], object]) -> None:
        self._changes = changes
        self._registry = clients
        self._soon = soon
        self.clients: dict[int, Client] = {}
        """The clients with tracking enabled."""
        self._readers: dict[bytes, dict[int, None]] = {}
        """The clients that have read each key. Keys are ordered by their first read."""
        self._bytes = 0
        self._broadcast: dict[int, tuple[bytes, ...]] = {}
        self._no_loop: set[int] = set()
        self._pending: dict[int, dict[bytes, None] | None] = {}
        """The keys to invalidate for each client at the end of this loop iteration; None means all keys."""
        self._flights = WeakSet[Flight]()  # weak, because a request whose client has gone never ends
        self._change_count = 0
        self._recent: dict[int, tuple[int, int]] = {}
        """The number and author of each key's last change during a flight, oldest first. Keys can be long, so they are
        hashed. A collision costs only a needless invalidation.
        """
        self._forgotten = 0
        """The number of the last change that may be missing there."""

    # ------------------------------------------------------------ registration
    def start(self, client: Client, options: TrackingOptions) -> None:
        """Enable tracking, or add prefixes. Raises CommandError if the options conflict with the current mode."""
        if client.tracking is not None:
            _check_change(client.tracking, options)
            options.prefixes = [*client.tracking.prefixes, *options.prefixes]
        elif options.broadcast and not options.prefixes:
            options.prefixes = [b""]
        client.tracking = options
        self.clients[client.id] = client
        client.on_close(self, self.stop, on_reset=True)
        if options.broadcast:
            self._broadcast[client.id] = tuple(options.prefixes)
        self._set_no_loop(client, wanted=options.no_loop)
        self._changes.listen(self, wanted=True)

    def stop(self, client: Client) -> None:
        """Disable tracking for a client. Its table entries are removed lazily, as the keys change."""
        client.tracking = None
        for table in (self.clients, self._broadcast, self._pending):
            table.pop(client.id, None)
        self._set_no_loop(client, wanted=False)
        if not self.clients:
            self._readers, self._bytes = {}, 0
            self._changes.listen(self, wanted=False)

    def _set_no_loop(self, client: Client, *, wanted: bool) -> None:
        if wanted != (client.id in self._no_loop):
            self._no_loop ^= {client.id}
            self._changes.find_authors(self._author_of if self._no_loop else None)

    def _author_of(self, request: PendingRequest) -> int:
        client = request.client
        return client.id if client is not None and client.id in self._no_loop else NO_AUTHOR

    # ------------------------------------------------------------ reads
    def begin(self, _client: Client) -> Flight:
        """Start to remember changes for a request whose keys are not known yet."""
        if not self._flights:
            self._recent.clear()
        self._flights.add(flight := Flight(self._change_count))
        return flight

    def end(self, client: Client, flight: Flight | None, keys: Iterable[bytes]) -> None:
        """Track the keys of a request whose replies are being sent, and invalidate those that may be stale already.

        Without a ``flight``, the age of the replies is unknown.
        """
        if flight is not None:
            self._flights.discard(flight)
        if client.id not in self.clients:
            return
        is_unknown = flight is None or flight.changes < self._forgotten or client.eventual
        for key in keys:
            number, author = self._recent.get(hash(key), (0, NO_AUTHOR))
            if is_unknown or (flight is not None and number > flight.changes and author != client.id):
                self._invalidate(client.id, key)
            elif client.id not in self._broadcast:
                self.read(client, (key,))

    def caches_unasked(self, _client: Client, _key: bytes, *, is_written: bool) -> bool:  # noqa: ARG002 -- the proxy needs it
        """Return False. Keys that are not tracked for a read need no care here, unlike in the proxy's table."""
        return False

    def _remember(self, key: bytes, author: int) -> None:
        self._change_count += 1
        _, earlier_author = self._recent.pop(hash(key), (0, author))
        self._recent[hash(key)] = self._change_count, author if author == earlier_author else NO_AUTHOR
        if len(self._recent) > RECENT_CHANGES_MAX:
            for oldest in [*islice(self._recent, RECENT_CHANGES_MAX // 2)]:
                self._forgotten = max(self._forgotten, self._recent.pop(oldest)[0])

    def _forget_recent(self) -> None:
        self._forgotten = self._change_count = self._change_count + 1

    def read(self, client: Client, keys: Iterable[bytes]) -> None:
        """Track keys that ``client`` has just read from this node's state."""
        for key in keys:
            self._track(key, client.id)
            self.trim()

    def _track(self, key: bytes, client: int) -> None:
        readers = self._readers.setdefault(key, {})
        if client not in readers:
            self._bytes += READER_BYTES + (0 if readers else KEY_BYTES + len(key))
            readers[client] = None

    def _untrack(self, key: bytes) -> Iterable[int]:
        """Remove a key from the table, and return its readers."""
        if (readers := self._readers.pop(key, None)) is None:
            return ()
        self._bytes -= KEY_BYTES + len(key) + READER_BYTES * len(readers)
        return readers

    def trim(self) -> None:
        """Invalidate the oldest keys until the table is within its limits."""
        limits = self._registry
        while len(self._readers) > limits.tracking_keys_max or self._bytes > limits.tracking_bytes_max:
            # Several at once, because finding the first key of a dict passes over those removed before it.
            for key in [*islice(self._readers, 1 + len(self._readers) // 1000)]:
                for client in self._untrack(key):
                    self._invalidate(client, key)

    def read_elsewhere(self, client: Client, keys: Iterable[bytes]) -> None:
        """Send ``client`` an immediate cache invalidation for ``keys``.

        This is for reads that this node cannot track, such as reads that ran on another node. The keys may already have
        changed since such a read.
        """
        for key in keys:
            self._invalidate(client.id, key)

    def covers(self, client: Client, key: bytes) -> bool:
        """Return whether ``client`` would be told of a change to ``key``."""
        return key.startswith(self._broadcast.get(client.id, ())) or client.id in self._readers.get(key, ())

    # ------------------------------------------------------------ invalidation
    def attach(self, events: GroupEvents) -> None:
        """Subscribe to leader changes and disputes in the Raft group whose keys are tracked."""
        events.leader_changed.subscribe(self._on_leader_change)
        events.disputed.subscribe(self.replaced)

    def _on_leader_change(self, leader: str) -> None:
        if not leader:
            self.replaced()  # a partitioned node may learn of changes much later

    def changed(self, _database: int, key: bytes) -> None:
        """Invalidate a key that a log entry has changed. As in Redis, the database is ignored."""
        try:
            author = self._changes.author() if self._no_loop else NO_AUTHOR
            if author not in self._no_loop:
                author = NO_AUTHOR
            if self._flights:
                self._remember(key, author)
            for client in self._untrack(key):
                if client == author:
                    self._track(key, client)
                else:
                    self._invalidate(client, key)
            for client, prefixes in self._broadcast.items():
                if client != author and key.startswith(prefixes):
                    self._invalidate(client, key)
        except Exception as error:  # noqa: BLE001 -- must not reach apply, and no cache may miss the change
            containment.handle("listener", error)
            self.replaced()

    def all_changed(self, _database: int, _keys: Iterable[bytes]) -> None:
        """Invalidate all caches, which may hold any of the keys, or their absence."""
        self.replaced()

    def replaced(self) -> None:
        """Tell every tracking client to invalidate its whole cache, because a snapshot replaced this node's data or
        this node may be missing changes.
        """
        self._readers, self._bytes = {}, 0
        self._forget_recent()
        self._invalidate_all(self.clients)

    def flush(self, client: Client) -> None:
        """Tell one client to invalidate its whole cache, if it is tracking."""
        self._invalidate_all({client.id} & self.clients.keys())

    def slots_given(self, slots: range) -> None:
        """Invalidate the keys of slots that now belong to another shard, whose changes this node will not see."""
        if len(self._readers) > SEARCHED_KEYS_MAX:
            self.replaced()
            return
        self._forget_recent()
        self._invalidate_all(self._broadcast)  # what these clients have cached is unknown
        for key in [key for key in self._readers if key_slot(key) in slots]:
            self.changed(0, key)

    def _invalidate_all(self, clients: Iterable[int]) -> None:
        for client in clients:
            with contain("listener", self.clients[client].close):
                self._schedule(client)
                self._pending[client] = None

    def _invalidate(self, client: int, key: bytes) -> None:
        if client in self.clients:
            self._schedule(client)
            keys = self._pending[client]
            if keys is not None:
                keys[key] = None
                if len(keys) > MAX_INVALIDATIONS:
                    self._pending[client] = None

    def _schedule(self, client: int) -> None:
        if not self._pending:
            self._soon(self._flush)
        self._pending.setdefault(client, {})

    def _flush(self) -> None:
        pending, self._pending = self._pending, {}
        for number, keys in pending.items():
            if number in self._no_loop or self.clients[number].blocked_command is not None:
                # The reply to the write may just have been queued. With NOLOOP, the client will cache its value.
                self._soon(partial(self._deliver, self.clients[number], keys))
            else:
                self._deliver(self.clients[number], keys)

    def _deliver(self, client: Client, keys: dict[bytes, None] | None) -> None:
        if client.tracking is None:
            return
        with contain("listener", client.close):  # a client drops its cache with its connection
            if keys is None:
                self._send(client, None)
            elif client.id in self._broadcast:
                for some in _by_prefix(keys, self._broadcast[client.id]):
                    self._send(client, some)
            else:
                for key in keys:
                    self._send(client, [key])

    def _send(self, client: Client, keys: Reply) -> None:
        redirect = client.tracking.redirect if client.tracking is not None else 0
        target = self._registry.get(redirect) if redirect else client
        if target is None:
            if client.proto == 3:
                client.push(encode(Push([b"tracking-redir-broken", redirect]), 3))
        elif target.proto == 3:
            target.push(encode(Push([b"invalidate", keys]), 3))
        elif redirect and INVALIDATE in target.subscribed(CHANNEL):
            target.push(encode(Push([b"message", INVALIDATE, keys]), 2))

    # ------------------------------------------------------------ statistics
    @property
    def keys(self) -> int:
        """The number of tracked keys."""
        return len(self._readers)

    @property
    def items(self) -> int:
        """The number of tracked (key, client) pairs."""
        return sum(map(len, self._readers.values()))

    @property
    def prefixes(self) -> int:
        """The number of distinct broadcast prefixes."""
        return len({prefix for prefixes in self._broadcast.values() for prefix in prefixes})


def _by_prefix(keys: dict[bytes, None], prefixes: tuple[bytes, ...]) -> list[list[bytes]]:
    """Group keys into one message per prefix, in prefix order as in Redis. A client's prefixes never overlap."""
    if len(prefixes) == 1:
        return [list(keys)]
    ordered = sorted(prefixes)
    groups: dict[int, list[bytes]] = {}
    for key in keys:
        groups.setdefault(bisect_right(ordered, key), []).append(key)
    return [groups[at] for at in sorted(groups)]


def _check_change(current: TrackingOptions, wanted: TrackingOptions) -> None:
    again = "before disabling tracking for this client, and then re-enabling it with a different mode."
    if current.broadcast != wanted.broadcast:
        raise CommandError(f"You can't switch BCAST mode on/off {again}")
    if (current.opt_in and wanted.opt_out) or (current.opt_out and wanted.opt_in):
        raise CommandError(f"You can't switch OPTIN/OPTOUT mode {again}")
