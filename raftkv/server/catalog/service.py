"""Sends cluster-wide changes to shard 0, and waits until every shard has them.

A change takes two requests to shard 0: one commits it, and one publishes it. So an error of the first says whether the
change happened, and any error of the second is PARTIAL. The leader of shard 0 also publishes by itself, until every
shard has caught up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from functools import partial
from typing import Any, Final, TypeVar

from msgspec import Struct

from raftkv.access.users import User
from raftkv.commands.registry import Argv
from raftkv.consensus.node import RaftNode
from raftkv.errors import BusyError, CommandError, PartialError, RaftKVError
from raftkv.machine.batch import Group
from raftkv.machine.catalog import AddScripts, Copy, Run, catalog_group
from raftkv.machine.machine import StateMachine
from raftkv.machine.users import UserTable, change_group
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import Raw, Reply
from raftkv.server.access import AclReplicator
from raftkv.server.catalog.publisher import Publisher
from raftkv.server.client_state import PendingGroup, PendingRequest, completed
from raftkv.server.runtime import Component
from raftkv.server.shards import Method, ShardService

CALL_S: Final = 10.0
"""The timeout of a request to another shard, which may include an election."""
PUBLISH_S: Final = 5.0
"""How long a client waits for a shard before it gets PARTIAL."""
RETRY_S: Final = 0.25
BACKGROUND_RETRY_S: Final = 1.0
RETIRED_RETRY_S: Final = 60.0
"""A retired shard that does not answer has probably been shut down."""

Q = TypeVar("Q")
R = TypeVar("R")


class _UserChange(Struct):
    seen: UserTable
    actor: str
    users: dict[str, User]


class _Publish(Struct):
    users: bool = False
    """Whether to wait until every node enforces the users."""
    only: int | None = None
    """The one shard to bring up to date."""


class _Install(Struct):
    order: AddScripts | Copy | None


_RUN: Final = Method[Run, bytes]("catalog.run", Run, bytes, repeatable=False)
_READ_USERS: Final = Method[bool, UserTable]("catalog.read_users", bool, UserTable)
_CHANGE_USERS: Final = Method[_UserChange, int]("catalog.change_users", _UserChange, int, repeatable=False)
_PUBLISH: Final = Method[_Publish, bool]("catalog.publish", _Publish, bool)
_INSTALL: Final = Method[_Install, int]("catalog.install", _Install, int)
_CONFIRM: Final = Method[bool, bool]("catalog.confirm", bool, bool)


class CatalogService(Component):
    """Makes changes cluster-wide. Implements :class:`raftkv.server.access.acl_replicator.ClusterUsers`."""

    def __init__(
        self,
        shards: ShardService,
        machine: StateMachine,
        raft: RaftNode,
        submit: Callable[[PendingRequest], None],
        acl: AclReplicator,
    ) -> None:
        self._shards = shards
        self._state, self._catalog, self._users = machine.shards, machine.catalog, machine.users
        self._raft = raft
        self._submit = submit
        self._acl = acl
        self._publisher = Publisher(machine.catalog, lambda shard, order: self._call(shard, _INSTALL, _Install(order)))
        self._tasks: set[asyncio.Task[Any]] = set()
        self._updating: set[int] = set()
        self._prepared: dict[int, int] = {}
        """For each target of a move, a revision that it is known to have."""
        self._handlers: dict[Any, Callable[[Any], Coroutine[Any, Any, Any]]] = {
            _RUN: self._serve_run,
            _READ_USERS: self._serve_read_users,
            _CHANGE_USERS: lambda change: self._commit(change_group(change.seen, change.actor, change.users)),
            _PUBLISH: self._serve_publish,
            _INSTALL: self._serve_install,
            _CONFIRM: self._serve_confirm,
        }
        for method, handler in self._handlers.items():
            shards.register(method, partial(self._answer, handler))
        shards.before_move.append(self._prepare_target)
        acl.cluster = self

    @property
    def enabled(self) -> bool:
        return self._state.number is not None

    # ------------------------------------------------------------ on the client's node
    async def run(self, database: int, argv: Argv) -> Reply:
        """Run a cluster-wide command, and return its reply once every shard has its effect. Raises RaftKVError."""
        reply = await self._call(0, _RUN, Run(database, argv))
        await self.publish(users=False)
        return Raw(reply)

    async def read_users(self) -> UserTable:
        if not self._catalog.revision:  # the first copy drops this node's bootstrap users, which must not spread
            await self._call(0, _PUBLISH, _Publish(only=self._state.number))
            await completed(self._raft.read_barrier)
        return await self._call(0, _READ_USERS, True)

    async def change_users(self, seen: UserTable, actor: str, users: Mapping[str, User]) -> int:
        return await self._call(0, _CHANGE_USERS, _UserChange(seen, actor, dict(users)))

    async def publish(self, *, users: bool) -> None:
        try:
            await self._call(0, _PUBLISH, _Publish(users))
        except RaftKVError as error:
            raise PartialError(
                f"the change is committed and will reach every shard, but not all have confirmed it: {error.message}"
            ) from None

    def _prepare_target(self, target: int, done: Callable[[Any, RaftKVError | None], None]) -> None:
        """Make sure that keys never move to a shard whose catalog is older than this shard's."""
        revision = self._catalog.revision
        if target == 0 or self._prepared.get(target, -1) >= revision:
            done(None, None)
            return

        async def prepare(shard: int) -> None:
            await self._call(0, _PUBLISH, _Publish(only=shard))
            self._prepared[shard] = revision

        self._answer(prepare, target, done)

    # ------------------------------------------------------------ on shard 0
    async def _serve_run(self, order: Run) -> bytes:
        return encode(await self._commit(catalog_group(order)), 2)

    async def _serve_read_users(self, _request: bool) -> UserTable:
        await completed(self._raft.read_barrier)
        return self._users.table

    async def _serve_publish(self, request: _Publish) -> bool:
        await completed(self._raft.read_barrier)
        numbers = [shard.number for shard in self._state.directory.shards if shard.state != "retired"]
        numbers = numbers if request.only is None else [request.only]
        failures = await asyncio.gather(*(self._publish_to(number, users=request.users) for number in numbers))
        if any(failures):
            raise BusyError("; ".join(filter(None, failures)))
        return True

    async def _publish_to(self, shard: int, *, users: bool) -> str:
        """Bring a shard up to date. Return why that was not confirmed, or an empty string."""
        reason = f"no answer within {PUBLISH_S:g} s"
        try:
            async with asyncio.timeout(PUBLISH_S):
                while shard:
                    try:
                        await self._publisher.update(shard)
                        break
                    except RaftKVError as error:
                        reason = error.message
                        await asyncio.sleep(RETRY_S)
                if users:
                    await self._call(shard, _CONFIRM, True)
                return ""
        except RaftKVError as error:
            reason = error.message
        except TimeoutError:
            pass
        return f"shard {shard} ({reason})"

    def step(self) -> None:
        """On the leader of shard 0, update the shards that are behind. A retired shard still accepts logins."""
        if self._state.number != 0 or not self._raft.is_leader:
            return
        revision = self._catalog.revision
        for shard in self._state.directory.shards:
            if shard.number and shard.number not in self._updating and not self._publisher.has(shard.number, revision):
                self._updating.add(shard.number)
                self._start(self._update_in_background(shard.number, retired=shard.state == "retired"))

    async def _update_in_background(self, shard: int, *, retired: bool) -> None:
        try:
            await self._publisher.update(shard)
        except RaftKVError:  # RAFT.SHARDS STATUS reports unreachable shards
            await asyncio.sleep(RETIRED_RETRY_S if retired else BACKGROUND_RETRY_S)
        finally:
            self._updating.remove(shard)

    # ------------------------------------------------------------ on every shard
    async def _serve_install(self, request: _Install) -> int:
        if request.order is None:
            return self._catalog.revision
        return int(await self._commit(catalog_group(request.order)))

    async def _serve_confirm(self, _request: bool) -> bool:
        await self._acl.confirm()
        return True

    async def _commit(self, group: Group) -> Any:
        result: Any = await completed(lambda done: self._submit(PendingGroup(group, [], 2, done)))
        if isinstance(result, RaftKVError):
            raise result
        if isinstance(result, Raw) and (reply := encode(result, 2)).startswith(b"-"):  # the leader's, as forwarded
            code, _, message = reply[1:-2].decode(errors="replace").partition(" ")
            raise CommandError(message, code=code)
        return result

    # ------------------------------------------------------------ requests and tasks
    def _call(self, shard: int, method: Method[Q, R], request: Q) -> Awaitable[R]:
        if shard == self._state.number:
            return self._handlers[method](request)
        return completed(lambda done: self._shards.call(shard, method, request, done, timeout_s=CALL_S))

    def _answer(
        self,
        handler: Callable[[Q], Coroutine[Any, Any, R]],
        request: Q,
        done: Callable[[Any, RaftKVError | None], None],
    ) -> None:
        async def answer() -> None:
            try:
                value = await handler(request)
            except RaftKVError as error:
                done(None, error)
            else:
                done(value, None)

        self._start(answer())

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def drain(self) -> None:
        for task in self._tasks:
            task.cancel()
