"""The authenticated user of a request. It is all that handlers and streams know of the node that they run on."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from raftkv.branches.table import Branches, BranchHeader
from raftkv.commands.registry import Argv, Command, lookup
from raftkv.config import Settings
from raftkv.errors import RaftKVError
from raftkv.server.commands.database_names import database_names
from raftkv.server.connections import connect_as, identity_of
from raftkv.server.http_api.connection import LocalConnection, NodeConnection, RemoteConnection
from raftkv.server.http_api.problems import ProblemError, to_problem

REPLY_TIMEOUT_S: Final = 10.0


class Caller:
    """Opens connections to any member as the request's user, and closes them when the request ends."""

    def __init__(self, login: LocalConnection) -> None:
        """``login`` is the connection that authenticated the request. The node closes it if the user is removed."""
        self._login = login
        self._node = login.node
        self._required: list[Argv] = []
        self._opened: list[NodeConnection] = []
        self._shared: dict[tuple[str, str, str], NodeConnection] = {}

    # ------------------------------------------------------------ the node
    @property
    def node_id(self) -> str:
        """The id of the node that serves the request."""
        return self.settings.node_id

    @property
    def settings(self) -> Settings:
        """The serving node's current settings."""
        return self._node.settings

    def members(self) -> list[str]:
        """Return the sorted ids of this node and of the members that it knows."""
        return sorted({self.node_id, *self._node.replicator.status().peers})

    @property
    def is_sharded(self) -> bool:
        """Whether the cluster has shards, so that this node's log does not show every change."""
        return self._node.shards.enabled

    @property
    def shard(self) -> int | None:
        """The number of the serving node's shard, or None if the cluster has no shards."""
        return self._node.shards.number if self.is_sharded else None

    def slot_of(self, key: bytes) -> int:
        """Return the slot of a key in database 0, which a placement rule may have set."""
        return self._node.machine.keyspace.placement[0](key)

    def owner(self, slot: int) -> int:
        """Return the shard that owns a slot, as far as this node knows."""
        return self._node.shards.owner(slot) if self.is_sharded else 0

    @property
    def database_names(self) -> dict[str, int]:
        return database_names(self._node)

    @property
    def database_count(self) -> int:
        """The number of databases that the serving node has."""
        return self._node.machine.database_count

    def eventual_databases(self) -> tuple[int, ...]:
        """Return the numbers of the eventual databases. Shards other than shard 0 store only the spread ones."""
        machine = self._node.machine
        return machine.shards.directory.eventual if self.shard else machine.eventual

    def branches(self) -> list[BranchHeader]:
        """Return the branches that this node has applied, or none if the user may not list them."""
        table = Branches.find(self._node.machine.keyspace)
        return table.headers() if table is not None and self.allows([b"BRANCH.LIST"]) else []

    def is_eventual(self, db: str) -> bool:
        """Return whether a database, given by name or number, is eventual."""
        return str(self.database_names.get(db, db)) in map(str, self.eventual_databases())

    def check_member(self, node_id: str) -> None:
        """Raise ProblemError unless there is such a member."""
        if node_id not in self.members():
            raise self._no_member(node_id)

    def _no_member(self, node_id: str) -> ProblemError:
        return ProblemError("NONODE", f"{node_id!r} is not a member; the members are {', '.join(self.members())}")

    # ------------------------------------------------------------ permissions
    @property
    def user(self) -> str:
        """The name of the ACL user."""
        return self._login.client.user

    def may_run(self, command: Command) -> bool:
        """Return whether the user may run the command with at least some arguments."""
        rights = self._login.client.rights
        return rights is None or rights.may_run(command)

    def allows(self, argv: Argv) -> bool:
        """Return whether the user may run exactly this command, without recording a denial."""
        rights = self._login.client.rights
        return rights is None or rights.refusal(lookup(argv), argv) is None

    def require(self, *commands: Argv) -> None:
        """Raise ProblemError unless the user may run the commands. A stream ends once that is no longer so."""
        self._required += commands
        self.check()

    def check(self) -> None:
        """Raise ProblemError if the user is no longer logged in, or has lost a required permission."""
        client, access = self._login.client, self._node.access
        if self._login.is_closing():
            raise ProblemError("CLOSED", "the node is stopping, the user was removed, or the client was killed")
        client.socket_state.last_interaction = self._node.now  # a request in progress is not an idle client
        try:
            for argv in self._required:
                access.check(client, lookup(argv), argv)
        except RaftKVError as error:
            access.record_denial(client, error)
            raise to_problem(error) from None

    async def logged_out(self) -> None:
        """Wait until the node ends the login."""
        await self._login.closed.wait()

    # ------------------------------------------------------------ connections
    async def connect(
        self, node_id: str | None = None, db: str = "0", *, timeout_s: float = REPLY_TIMEOUT_S
    ) -> NodeConnection:
        """Open a RESP3 connection to a member, by default this node. Raises ProblemError: NONODE if there is no such
        member, and UNREACHABLE if it is down or refuses.
        """
        self.check()
        node_id = node_id or self.node_id
        connection = self._open_local() if node_id == self.node_id else await self._open_remote(node_id)
        self._opened = [*(other for other in self._opened if not _reap(other)), connection]
        connection.timeout_s = timeout_s
        try:
            await connection.execute([b"HELLO", b"3", b"SETNAME", self._login.client.name.encode()])
        except ProblemError as error:
            connection.close()
            raise ProblemError("UNREACHABLE", f"cannot reach {node_id}: {error.message}") from None
        if db != "0":
            try:
                await connection.select(db)
            except ProblemError:
                connection.close()
                raise
        return connection

    async def shared(self, node_id: str | None = None, db: str = "0", *, lane: str = "") -> NodeConnection:
        """Like :meth:`connect`, but return the same connection for as long as it stays open. A stream calls this in
        every round, and so reconnects to a member that has restarted. Concurrent tasks each name their own ``lane``.
        """
        key = (node_id or self.node_id, db, lane)
        connection = self._shared.get(key)
        if connection is None or connection.is_closing():
            connection = self._shared[key] = await self.connect(node_id, db)
        return connection

    @asynccontextmanager
    async def reading(
        self, node_id: str, db: str = "0", *, within_s: float, lane: str = ""
    ) -> AsyncIterator[NodeConnection]:
        """Yield the :meth:`shared` connection to a member, for reads. Raises UNREACHABLE if connecting and the block
        together take too long, so that a frozen member does not delay a report on the others.
        """
        try:
            async with asyncio.timeout(within_s):
                yield await self.shared(node_id, db, lane=lane)
        except TimeoutError:
            raise ProblemError("UNREACHABLE", f"{node_id} did not reply within {within_s:g} s") from None

    def close(self) -> None:
        """Close all connections."""
        for connection in self._opened:
            connection.close()

    def _open_local(self) -> NodeConnection:
        return LocalConnection(self._node, self._login.outer, self._node.proxy.serve(identity_of(self._login.client)))

    async def _open_remote(self, node_id: str) -> NodeConnection:
        self.check_member(node_id)
        target = self._node.tunnel_target(node_id)
        if target is None:
            raise self._no_member(node_id)
        try:
            return RemoteConnection(*await connect_as(self._node.tunnels, target, self._login.client))
        except RaftKVError as error:
            raise to_problem(error) from None


def _reap(connection: NodeConnection) -> bool:
    """Release a connection that the other side has closed, and return whether it is closed."""
    if connection.is_closing():
        connection.close()
        return True
    return False
