"""Client-side caching: a client that keeps what it has read is told when that changes.

Each node tells its own clients, from the log that it applies: what a client has read here is registered in the same turn of
the event loop, so no change can slip through between. Where that cannot be known, a client is told to forget too much
rather than too little: all keys, when this node loses its leader; at once, what a transaction that writes has read.

Source: https://redis.io/docs/latest/develop/reference/client-side-caching/
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol

from raftkv.errors import CommandError
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import Push, Reply
from raftkv.server.clients import CHANNEL, Caching, Client, ClientRegistry
from raftkv.server.telemetry import contain, containment

INVALIDATE: Final = b"__redis__:invalidate"
"""The channel on which a connection of RESP2 hears what another one shall forget."""
KEYS_MAX: Final = 1_000_000
"""Keys that are remembered for clients; for one more, whoever has read the oldest is told to forget it."""
TOLD_MAX: Final = 10_000
"""A client that would have to forget more than so many keys at once is told to forget all."""


class Changes(Protocol):
    """Tells of every key that the log changes, while somebody listens."""

    def listen(self, listener: Any, *, wanted: bool) -> None: ...


class Tracking:
    """Of one node."""

    def __init__(self, changes: Changes, clients: ClientRegistry, soon: Callable[[Callable[[], None]], object]) -> None:
        self._changes = changes
        self._registry = clients
        self._soon = soon
        self.clients: dict[int, Client] = {}
        """Those who track."""
        self._readers: dict[bytes, dict[int, None]] = {}
        """Clients that have read a key, which stands here in the order of its first reading."""
        self._broadcast: dict[int, tuple[bytes, ...]] = {}
        self._pending: dict[int, dict[bytes, None] | None] = {}
        """What each client is to forget at the end of this turn; None: everything."""

    # ------------------------------------------------------------ who
    def start(self, client: Client, options: Caching) -> None:
        """Switch it on, or add prefixes. Raises CommandError where that contradicts how it is on already."""
        if client.tracking is not None:
            _check_change(client.tracking, options)
            options.prefixes = [*client.tracking.prefixes, *options.prefixes]
        elif options.broadcast and not options.prefixes:
            options.prefixes = [b""]
        client.tracking = options
        self.clients[client.id] = client
        if options.broadcast:
            self._broadcast[client.id] = tuple(options.prefixes)
        self._changes.listen(self, wanted=True)

    def stop(self, client: Client) -> None:
        """It is off, or the client is gone. What it has read is forgotten when it changes."""
        client.tracking = None
        for mine in (self.clients, self._broadcast, self._pending):
            mine.pop(client.id, None)
        if not self.clients:
            self._readers.clear()
            self._changes.listen(self, wanted=False)

    # ------------------------------------------------------------ what they read
    def read(self, client: Client, keys: Iterable[bytes]) -> None:
        """``client`` has just read these on the state of this node, and will keep them."""
        for key in keys:
            self._readers.setdefault(key, {})[client.id] = None
        while len(self._readers) > KEYS_MAX:
            self.changed(0, next(iter(self._readers)))

    def read_elsewhere(self, client: Client, keys: Iterable[bytes]) -> None:
        """The same, but changes to what it has read may have passed already."""
        for key in keys:
            self._forget(client.id, key)

    # ------------------------------------------------------------ what changes
    def changed(self, _database: int, key: bytes) -> None:
        """An entry of the log has changed ``key``. Databases are not told apart, as in Redis."""
        try:
            for client in self._readers.pop(key, ()):
                self._forget(client, key)
            for client, prefixes in self._broadcast.items():
                if key.startswith(prefixes):
                    self._forget(client, key)
        except Exception as error:  # noqa: BLE001 -- must not reach apply, and no cache may miss the change
            containment.handle("listener", error)
            self.replaced()

    def replaced(self) -> None:
        """All data is another, or this node does not hear of changes any more."""
        self._readers.clear()
        for client in self.clients:
            with contain("listener", self.clients[client].close):
                self._plan(client)
                self._pending[client] = None

    def _forget(self, client: int, key: bytes) -> None:
        if client in self.clients:
            self._plan(client)
            keys = self._pending[client]
            if keys is not None:
                keys[key] = None
                if len(keys) > TOLD_MAX:
                    self._pending[client] = None

    def _plan(self, client: int) -> None:
        if not self._pending:
            self._soon(self._tell)
        self._pending.setdefault(client, {})

    def _tell(self) -> None:
        pending, self._pending = self._pending, {}
        for number, keys in pending.items():
            client = self.clients[number]
            with contain("listener", client.close):  # a client drops its cache with its connection
                self._send(client, None if keys is None else list(keys))

    def _send(self, client: Client, keys: Reply) -> None:
        redirect = client.tracking.redirect if client.tracking is not None else 0
        target = self._registry.get(redirect) if redirect else client
        if target is None:
            if client.proto == 3:
                client.push(encode(Push([b"tracking-redir-broken", redirect]), 3))
        elif target.proto == 3:
            target.push(encode(Push([b"invalidate", keys]), 3))
        elif redirect and INVALIDATE in target.listens(CHANNEL):
            target.push(encode(Push([b"message", INVALIDATE, keys]), 2))

    # ------------------------------------------------------------ figures
    @property
    def keys(self) -> int:
        """Keys that somebody has read and keeps."""
        return len(self._readers)

    @property
    def items(self) -> int:
        """The same, counted for each client."""
        return sum(map(len, self._readers.values()))

    @property
    def prefixes(self) -> int:
        """Prefixes that somebody wants to hear of."""
        return len({prefix for prefixes in self._broadcast.values() for prefix in prefixes})


def _check_change(now: Caching, wanted: Caching) -> None:
    again = "before disabling tracking for this client, and then re-enabling it with a different mode."
    if now.broadcast != wanted.broadcast:
        raise CommandError(f"You can't switch BCAST mode on/off {again}")
    if (now.opt_in, now.opt_out) != (wanted.opt_in, wanted.opt_out) and (wanted.opt_in or wanted.opt_out):
        raise CommandError(f"You can't switch OPTIN/OPTOUT mode {again}")
