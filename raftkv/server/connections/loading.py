"""Serves connections while the node recovers. As in Redis, most commands get ``-LOADING``.

Handshake commands (HELLO, AUTH, SELECT, CLIENT SETNAME) work, because client libraries give up if they fail. Their
effect carries over when the node starts serving. INFO also works, because some clients poll its ``loading`` field.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Final, Protocol, cast

from raftkv import __version__
from raftkv.commands.registry import Argv, Command, lookup
from raftkv.config import Settings
from raftkv.errors import RaftKVError
from raftkv.protocol.encoder import encode
from raftkv.protocol.parser import Limits, RequestParser
from raftkv.protocol.replies import Reply
from raftkv.replicator import ReplicationStatus
from raftkv.server.access import AccessControl
from raftkv.server.client_state import Client, ResolvedCommand
from raftkv.server.commands.common import text
from raftkv.server.commands.connection import selects_branch
from raftkv.server.connections.admission import authorize
from raftkv.server.connections.host import ConnectionHost
from raftkv.server.connections.reply_writer import address_of
from raftkv.server.context import ServerContext
from raftkv.server.telemetry import Metrics, Progress, internal_errors
from raftkv.server.tls import certified_user
from raftkv.store.keyspace import DATABASES_MAX
from raftkv.versions import V1, redis_version

HANDSHAKE_COMMANDS: Final = frozenset(
    {"HELLO", "AUTH", "SELECT", "CLIENT SETNAME", "CLIENT SETINFO", "CLIENT ID", "QUIT"}
)
"""Commands that affect only the connection, and are served during recovery."""
STATEFUL: Final = frozenset({"connection", "transactions"})
"""Command groups that change the meaning of a connection's later commands."""
STATELESS: Final = frozenset({"PING", "ECHO", "WAIT", "WAITAOF"})
"""The commands in the :data:`STATEFUL` groups that do not change the meaning of later commands."""
CLUSTER_STATE: Final = frozenset({"READONLY", "READWRITE", "ASKING"})
"""Commands outside the :data:`STATEFUL` groups that also change the meaning of a connection's later commands."""


class LoadingError(RaftKVError):
    """The node is still recovering. The command had no effect."""

    code = "LOADING"


class StartingNode:
    """A stand-in for the node during recovery, with just enough for the handshake commands."""

    def __init__(self, settings: Settings, metrics: Metrics, progress: Progress, access: AccessControl) -> None:
        self.access = access
        self.settings = settings
        self.metrics = metrics
        self.progress = progress
        self.replicator = self.machine = self.shards = self
        self.number = None
        """No shard number, because it is not known yet."""
        self.eventual = None
        self.cluster_version = V1
        """The lowest version, because the real one is not known yet."""
        self.database_count = settings.database_count
        """That of the settings, for the same reason."""
        self.created_databases: dict[str, int] = {}

    def status(self) -> ReplicationStatus:
        """Return the status of a follower with no known leader."""
        return ReplicationStatus(
            node_id=self.settings.node_id,
            cluster_id=self.settings.cluster_id,
            role="follower",
            leader_id="",
            term=0,
            commit_index=0,
            applied_index=0,
            last_index=0,
            first_index=0,
            durable_index=0,
            snapshot_index=0,
            pending=0,
            halted="",
        )

    def info(self, client: Client) -> Reply:
        """Return the INFO fields that clients poll to decide when to retry."""
        status = self.progress.status()
        mode = "cluster" if self.settings.cluster_enabled and not client.standalone else "standalone"
        share = 100 * status.done / status.total if status.total else 0.0
        fields = {
            "redis_version": redis_version(self.cluster_version),
            "raftkv_version": __version__,
            "redis_mode": mode,
            "loading": 1,
            "async_loading": 0,
            "loading_total_bytes": status.total,
            "loading_loaded_bytes": status.done,
            "loading_loaded_perc": f"{share:.2f}",
            "loading_eta_seconds": round(status.eta_s or 1),
        }
        return text("".join(f"{name}:{value}\r\n" for name, value in fields.items()))


class LoadingListener(Protocol):
    """The interface that a :class:`LoadingConnection` needs from :class:`raftkv.server.connections.listener.ClientListener`."""

    node: StartingNode
    standalone: bool
    has_database: Callable[[int], bool]

    def register(self, client: LoadingConnection) -> None:
        """Register a new connection."""
        ...

    def unregister(self, client: LoadingConnection) -> None:
        """Unregister a closed connection."""
        ...


class LoadingConnection(asyncio.Protocol):
    """The protocol of a connection until the node is ready to serve."""

    def __init__(self, listener: LoadingListener, limits: Limits, next_id: Callable[[], int]) -> None:
        self._listener = listener
        self._parser = RequestParser(limits)
        self._next_id = next_id
        self._state_rejected = False
        """Whether a command was rejected that later commands may depend on."""
        self._commands: deque[Argv] = deque()
        self._login: asyncio.Task[None] | None = None
        """The password check in progress, if any."""
        self._serve: Callable[[Client | None], Any] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.client = Client(
            id=self._next_id(),
            address=address_of(transport.get_extra_info("peername")),
            local_address="",
            created=0.0,
            close=self.transport.close,
            write=self.transport.write,
            certificate_user=certified_user(self._listener.node.settings, transport) or "",
            standalone=self._listener.standalone,
        )
        self._listener.node.access.init_client(self.client)
        self._listener.register(self)

    def connection_lost(self, _exc: Exception | None) -> None:
        self._listener.unregister(self)
        if self._login is not None:
            self._login.cancel()

    def data_received(self, data: bytes) -> None:
        try:
            self._receive(data)
        except Exception as error:  # noqa: BLE001 -- ends this connection only
            self._abandon(error)

    def _abandon(self, error: Exception) -> None:
        internal_errors.report("connection", error)
        self.transport.close()

    def _receive(self, data: bytes) -> None:
        self._commands += self._parse(data)
        while self._commands and self._login is None and not self.client.closing:
            reply = self._execute(self._commands.popleft())
            if isinstance(reply, Awaitable):
                self.transport.pause_reading()
                self._login = asyncio.ensure_future(self._reply_later(reply))
            else:
                self.transport.write(encode(reply, self.client.proto))
                self._commands += self._parse(b"")
        if self._login is not None:
            return
        if self._parser.error is not None:
            self.transport.write(encode(self._parser.error, 2))
        if self._parser.error is not None or self.client.closing:
            self.transport.close()

    def _parse(self, data: bytes) -> list[Argv]:
        """Parse ``data`` into commands. If the client has just authenticated, first lift the stricter size limits for
        unauthenticated clients, so that input which exceeded those limits is parsed too.
        """
        if self.client.authenticated and self._parser.limits.unauthenticated:
            self._parser.authenticated()
            return self._parser.feed(data)
        return self._parser.feed(data) if data else []

    async def _reply_later(self, work: Awaitable[Reply]) -> None:
        try:
            reply = await work
        except RaftKVError as error:
            reply = error
        except Exception as error:  # noqa: BLE001 -- ends this connection only
            self._abandon(error)
            return
        self._login = None
        if not self.transport.is_closing():
            self.transport.write(encode(reply, self.client.proto))
            self.transport.resume_reading()
            self.data_received(b"")
        if self._serve is not None:
            self.hand_over(self._serve)

    def _execute(self, argv: Argv) -> Reply:
        node = self._listener.node
        host = cast("ConnectionHost", node)
        try:
            command = lookup(argv)
            authorize(host, self.client, ResolvedCommand(command, argv))
            if command.name == "INFO":
                return node.info(self.client)
            if command.full_name in HANDSHAKE_COMMANDS and not _selects_unknown(node, command, argv):
                # A login may wait for its password hash, but SELECT has no log to wait for yet.
                context = ServerContext(host, self.client, may_block=command.name != "SELECT")
                reply: Reply = command.function(context, argv)
                return reply
        except RaftKVError as error:  # the same error that the running node would give
            node.access.record_denial(self.client, error)
            return error
        self._state_rejected = self._state_rejected or _sets_state(command)
        return LoadingError(f"raftkv is loading its data from disk ({node.progress.status()}); nothing was done")

    def pause_writing(self) -> None:
        """Disconnect a client that does not read its replies."""
        self.transport.abort()

    def hand_over(self, serve: Callable[[Client | None], Any]) -> None:
        """Hand the connection over to the node, which has finished recovering.

        Close the connection instead if it is in the middle of a command, or if ``-LOADING`` rejected a command that
        later ones may depend on, such as MULTI, or if the log has yet to add the database that it has selected.
        """
        if self._login is not None:
            self._serve = serve
            return
        lacks_database = not self._listener.has_database(self.client.db)
        if self._parser.buffered or self._state_rejected or lacks_database or self.transport.is_closing():
            self.transport.close()
            return
        protocol = serve(self.client)
        self.transport.set_protocol(protocol)
        protocol.connection_made(self.transport)


def _selects_unknown(node: StartingNode, command: Command, argv: Argv) -> bool:
    """Return whether a call is a SELECT of a branch or database that only the recovered state can know."""
    if command.name == "SELECT" and len(argv[1]) <= 3 and argv[1].isdigit():
        return node.database_count <= int(argv[1]) < DATABASES_MAX
    if command.name == "SELECT" and node.settings.create_databases and argv[1][:1].isalpha():
        return True
    return selects_branch(command, argv)


def _sets_state(command: Command) -> bool:
    return command.name in CLUSTER_STATE or (command.group in STATEFUL and command.name not in STATELESS)
