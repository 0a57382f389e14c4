"""Runs the sharing of the catalog in a server, and presents it to the rest of the node as ``node.catalog``."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from raftkv.access.users import User
from raftkv.commands.registry import Argv
from raftkv.errors import RaftKVError
from raftkv.machine.batch import SessionRequest
from raftkv.machine.catalog import ChangePlugins, request_name
from raftkv.machine.sessions import ANONYMOUS, UNKNOWN_SESSION, SessionError
from raftkv.machine.settings import Changes
from raftkv.machine.users import UserTable
from raftkv.protocol.replies import Raw, Reply
from raftkv.server.access import AclReplicator
from raftkv.server.catalog.control import CatalogControl
from raftkv.server.catalog.scripts import ScriptSharing
from raftkv.server.client_state import completed
from raftkv.server.runtime import Component
from raftkv.server.shards import Done, ShardService


class CatalogService(Component):
    """Makes changes cluster-wide. Implements :class:`raftkv.server.access.acl_replicator.ClusterUsers`."""

    def __init__(self, shards: ShardService, acl: AclReplicator) -> None:
        self._shards = shards
        self._acl = acl
        self._control = CatalogControl(shards.control, self._confirm_users)
        self._scripts = ScriptSharing(shards.control, self._control)
        self._confirmations: set[asyncio.Task[None]] = set()
        acl.cluster = self

    @property
    def enabled(self) -> bool:
        return self._shards.enabled

    async def run(self, database: int, argv: Argv, *, is_strict: bool, session: SessionRequest | None) -> Reply:
        """Run a cluster-wide command, and return its reply once every shard has its effect. Raises RaftKVError.

        ``is_strict`` is as in :class:`raftkv.machine.catalog.Run`. SCRIPT LOAD does not need the shards that are down.
        """
        if [*map(bytes.upper, argv[:2])] == [b"SCRIPT", b"LOAD"]:
            return Raw(await self._shards.spawn(self._scripts.load(database, argv)))
        request = await self._name_of(session)
        return Raw(await self._shards.spawn(self._control.run(database, argv, is_strict=is_strict, request=request)))

    async def change_plugins(self, args: Argv, session: SessionRequest | None, refusal: bytes = b"") -> int:
        """See :meth:`CatalogControl.change_plugins`."""
        order = ChangePlugins(args, await self._name_of(session), refusal)
        return await self._shards.spawn(self._control.change_plugins(order))

    async def _name_of(self, request: SessionRequest | None) -> bytes:
        """The session must exist, because a made-up ID could make shard 0 take all real ones for too old."""
        if request is None or request.session == ANONYMOUS:
            return b""
        replica = self._shards.control.replica
        if request.session not in replica.machine.sessions.by_id:
            await completed(replica.read_barrier)
            if request.session not in replica.machine.sessions.by_id:
                raise SessionError(UNKNOWN_SESSION)
        number = self._shards.number
        return request_name(number, request, replica.state.directory.recoveries(number))

    async def share_scripts(self, digests: list[bytes], texts: Mapping[bytes, bytes]) -> set[bytes]:
        """See :meth:`ScriptSharing.share`."""
        return await self._shards.spawn(self._scripts.share(digests, texts))

    async def read_users(self) -> UserTable:
        return await self._shards.spawn(self._control.read_users())

    async def change_users(self, seen: UserTable, actor: str, users: Mapping[str, User]) -> int:
        return await self._shards.spawn(self._control.change_users(seen, actor, users))

    async def configure(self, changes: Changes) -> bool:
        """See :meth:`CatalogControl.configure`."""
        return await self._shards.spawn(self._control.configure(changes))

    async def publish(self, *, users: bool) -> None:
        await self._shards.spawn(self._control.publish(users=users))

    def step(self) -> None:
        self._control.step()

    async def drain(self) -> None:
        for task in self._confirmations:
            task.cancel()

    def _confirm_users(self, done: Done) -> None:
        async def confirm() -> None:
            try:
                await self._acl.confirm()
            except RaftKVError as error:
                done(None, error)
            else:
                done(None, None)

        task = asyncio.ensure_future(confirm())
        self._confirmations.add(task)
        task.add_done_callback(self._confirmations.discard)
