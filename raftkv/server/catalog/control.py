"""Sends cluster-wide changes to shard 0, and waits until every shard has them. It does no I/O.

A change takes two requests to shard 0: one commits it, and one publishes it. So an error of the first says whether the
change happened, and any error of the second is PARTIAL. The leader of shard 0 also publishes by itself, until every
shard has caught up.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from raftkv.access.scripts import unwrap_script, with_creator
from raftkv.access.users import User
from raftkv.commands.registry import Argv
from raftkv.errors import BusyError, CommandError, NoLeaderError, PartialError, RaftKVError
from raftkv.machine.catalog import LOCKS_HELD, AddScripts, AnyCopy, ChangePlugins, Order, Run, catalog_group
from raftkv.machine.settings import Changes, configure_group
from raftkv.machine.shards.directory import Shard
from raftkv.machine.shards.locks import EVERYTHING
from raftkv.machine.users import UserTable, change_group
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode
from raftkv.rules import versioned
from raftkv.server.catalog.publisher import Publisher
from raftkv.server.shards import DESCRIBE, ELECTION_S, Done, Method, ShardControl, ShardIdentity, Task, gather
from raftkv.versions import V11

CALL_S: Final = 10.0
"""The timeout of a request to another shard."""
PUBLISH_S: Final = 5.0
"""How long a client waits for a shard before it gets PARTIAL."""
RETRY_S: Final = 0.1
BACKGROUND_RETRY_S: Final = 1.0
RETIRED_RETRY_S: Final = 60.0
"""A retired shard that does not answer has probably been shut down."""
TURNS_MAX: Final = 8
"""How often a change waits for its turn among transactions across shards."""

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
    order: AddScripts | AnyCopy | None


_RUN: Final = Method[Run, bytes]("catalog.run", Run, bytes, repeatable=False)
_CHANGE_PLUGINS: Final = Method[ChangePlugins, bytes]("catalog.plugins", ChangePlugins, bytes, repeatable=False)
_READ_USERS: Final = Method[bool, UserTable]("catalog.read_users", bool, UserTable)
_CHANGE_USERS: Final = Method[_UserChange, int]("catalog.change_users", _UserChange, int, repeatable=False)
_CONFIGURE: Final = Method[Changes, int]("catalog.configure", Changes, int, repeatable=False)
_PUBLISH: Final = Method[_Publish, bool]("catalog.publish", _Publish, bool)
_INSTALL: Final = Method[_Install, int]("catalog.install", _Install, int)
_CONFIRM: Final = Method[bool, None]("catalog.confirm", bool, None)


@versioned
def _has_settings(_version: int) -> bool:
    """Return whether a shard of this cluster version can copy the settings of the keyspace, plugins and hooks' users."""
    return True


class CatalogControl:
    """One node's part in sharing the catalog. Call :meth:`step` about ten times a second.

    Its coroutines run as tasks (:mod:`raftkv.server.shards.tasks`), and raise RaftKVError.
    """

    def __init__(self, shards: ShardControl, confirm_users: Callable[[Done], object]) -> None:
        """``confirm_users`` calls back once every member of this shard enforces the users committed so far."""
        self._replica = replica = shards.replica
        self._rpc = rpc = shards.rpc
        self._view = shards.view
        self._begin_turn = shards.turns.begin
        self._catalog = replica.machine.catalog
        self._publisher = Publisher(
            replica, lambda shard, order, timeout_s: rpc.request(shard, _INSTALL, _Install(order), timeout_s)
        )
        self._prepared: dict[ShardIdentity, int] = {}
        """For each target of a move, a revision that it is known to have."""
        rpc.register_steps(_RUN, self._serve_run)
        rpc.register_steps(_CHANGE_PLUGINS, self._serve_change_plugins)
        rpc.register_steps(_READ_USERS, self._serve_read_users)
        rpc.register_steps(_CHANGE_USERS, self._serve_change_users)
        rpc.register_steps(_CONFIGURE, self._serve_configure)
        rpc.register_steps(_PUBLISH, self._serve_publish)
        rpc.register_steps(_INSTALL, self._serve_install)
        rpc.register(_CONFIRM, lambda _request, done: confirm_users(done))
        shards.transactions.publish_catalog = partial(self.publish, users=False)
        shards.mover.before_move.append(lambda target, done: Task(replica.call_later, self._prepare(target), done))

    # ------------------------------------------------------------ on the client's node
    async def run(self, database: int, argv: Argv, *, is_strict: bool = False, request: bytes = b"") -> bytes:
        """Run a cluster-wide command, and return its encoded reply once every shard has its effect."""
        reply = await self._call(0, _RUN, Run(database, argv, is_strict=is_strict, request=request))
        await self.publish(users=False)
        return reply

    async def commit(self, database: int, argv: Argv, timeout_s: float = CALL_S) -> bytes:
        """Run a cluster-wide command on shard 0 alone, and return its encoded reply."""
        return await self._call(0, _RUN, Run(database, argv), timeout_s)

    async def publish_to(self, shard: int, timeout_s: float) -> None:
        """Wait until one shard has the changes so far."""
        await self._rpc.request(0, _PUBLISH, _Publish(only=shard), timeout_s)

    async def read_users(self) -> UserTable:
        """Return the current users of shard 0."""
        if not self._catalog.revision:  # the first copy drops this node's bootstrap users, which must not spread
            await self._call(0, _PUBLISH, _Publish(only=self._replica.state.number))
            await self._replica.barrier()
        return await self._call(0, _READ_USERS, True)

    async def change_users(self, seen: UserTable, actor: str, users: Mapping[str, User]) -> int:
        """Commit a change on shard 0. The arguments and the result are those of :func:`change_group`."""
        return await self._call(0, _CHANGE_USERS, _UserChange(seen, actor, dict(users)))

    async def configure(self, changes: Changes) -> bool:
        """Commit settings of the keyspace, also in an unsharded cluster. Return False, without doing so, if a shard could
        not copy them: that would hold back all later changes there.
        """
        replica = self._replica
        await replica.version_barrier(V11)
        if not _has_settings(replica.machine.cluster_version):
            return False
        if replica.state.number is None:
            await self._serve_configure(changes)
            return True
        if not await self._can_copy(item for item in replica.state.directory.live_shards if item.state != "joining"):
            return False
        await self._call(0, _CONFIGURE, changes)
        return True

    async def change_plugins(self, order: ChangePlugins) -> int:
        """Load or delete a plugin, and return the result once every shard has the change."""
        if not await self._can_copy(self._replica.state.directory.live_shards):
            raise CommandError("plugins need cluster version 11 on every shard; upgrade or start their nodes")
        (result,) = ReplyParser().feed(await self._call(0, _CHANGE_PLUGINS, order))
        if isinstance(result, RaftKVError):
            raise result
        await self.publish(users=False)
        return int(result)

    async def _can_copy(self, shards: Iterable[Shard]) -> bool:
        for shard in shards:
            if not ((known := self._view.cluster_version(shard.number)) and _has_settings(known)):
                description = await self._call(shard.number, DESCRIBE, None)
                if not _has_settings(description.report.status.cluster_version):
                    return False
        return True

    async def publish(self, *, users: bool) -> None:
        """Wait until every shard has the changes so far and, with ``users``, every node enforces them."""
        try:
            await self._call(0, _PUBLISH, _Publish(users))
        except RaftKVError as error:
            raise PartialError(
                f"the change is committed and will reach every shard, but not all have confirmed it: {error.message}"
            ) from None

    async def _prepare(self, target: int) -> None:
        """Make sure that keys never move to a shard whose catalog is older than this shard's."""
        revision, identity = self._catalog.revision, self._view.identity(target)
        if target and self._prepared.get(identity, -1) < revision:
            await self.publish_to(target, CALL_S)
            self._prepared[identity] = revision

    async def _call(self, shard: int, method: Method[Q, R], request: Q, timeout_s: float = CALL_S) -> R:
        """Call a shard, and wait for an election if it has no leader."""
        attempts = self._replica.attempts(RETRY_S, self._replica.clock.monotonic() + min(ELECTION_S, timeout_s))
        while True:
            try:
                return await self._rpc.request(shard, method, request, timeout_s)
            except RaftKVError as error:
                if error.code != NoLeaderError.code or not await attempts.again():
                    raise

    # ------------------------------------------------------------ on shard 0
    def step(self) -> None:
        """On the leader of shard 0, update the shards that are behind. A retired shard still accepts logins."""
        state = self._replica.state
        if state.directory_number == 0 and self._replica.status().is_leader:
            for shard in state.directory.shards:
                if shard.number and shard.state != "joining":
                    self._publisher.start(
                        shard.number, RETIRED_RETRY_S if shard.state == "retired" else BACKGROUND_RETRY_S
                    )

    async def _serve_run(self, order: Run) -> bytes:
        # A definition that a shard cannot copy would hold back all later changes there, including those of users.
        name = unwrap_script(order.argv or [b""])[0].upper()
        if name.startswith((b"SCHEMA.SET", b"FT.")) and not await self._others_have_version_10():
            order = replace(order, as_version_9=True)
        if name == b"HISTORY.KEEP" and not await self._may_keep_history(self._replica.machine.cluster_version):
            raise CommandError("history needs cluster version 10 on every shard; upgrade or start their nodes")
        if name == b"HOOK.ADD" and len(unwrap_script(order.argv)) < len(order.argv):
            shards = (item for item in self._replica.state.directory.live_shards if item.state != "joining")
            if not await self._can_copy(shards):  # an older shard would drop the user, and so have other hooks
                order = replace(order, argv=with_creator(order.argv, ""))
        reply = await self._commit(order)
        return bytes(encode(reply, 2))  # on a follower it is a Raw, which msgspec cannot encode

    async def _serve_change_plugins(self, order: ChangePlugins) -> bytes:
        return bytes(encode(await self._commit(order), 2))

    @versioned
    async def _may_keep_history(self, _version: int) -> bool:
        return await self._others_have_version_10()

    async def _others_have_version_10(self) -> bool:
        """Return whether every other shard is known to have an incarnation, which it gets with that version."""
        for shard in self._replica.state.directory.live_shards:
            if shard.number and shard.state != "joining" and not shard.incarnation:
                try:
                    description = await self._rpc.request(shard.number, DESCRIBE, None)
                except RaftKVError:
                    return False
                if not description.report.incarnation:
                    return False
        return True

    async def _serve_read_users(self, _request: bool) -> UserTable:
        await self._replica.barrier()
        return self._replica.machine.users.table

    async def _serve_change_users(self, change: _UserChange) -> int:
        return int(await self._replica.commit_group(change_group(change.seen, change.actor, change.users)))

    async def _serve_configure(self, changes: Changes) -> int:
        return int(await self._replica.commit_group(configure_group(changes)))

    async def _serve_publish(self, request: _Publish) -> bool:
        replica = self._replica
        await replica.barrier()
        numbers = [shard.number for shard in replica.state.directory.shards if shard.state != "retired"]
        numbers = numbers if request.only is None else [request.only]
        outcomes: list[Any] = await gather(
            replica.call_later, (self._publish_to(number, users=request.users) for number in numbers)
        )
        failures = [f"shard {shard} ({error.message})" for shard, error in zip(numbers, outcomes, strict=True) if error]
        if failures:
            raise BusyError("; ".join(failures))
        return True

    async def _publish_to(self, shard: int, *, users: bool) -> None:
        if shard:
            await self._publisher.wait(shard, PUBLISH_S)
        if users:
            await self._call(shard, _CONFIRM, True, CALL_S - PUBLISH_S)

    # ------------------------------------------------------------ on the other shards
    async def _serve_install(self, request: _Install) -> int:
        if request.order is None:
            return self._catalog.revision
        return int(await self._commit(request.order))

    async def _commit(self, order: Order) -> Any:
        """Commit an order to this shard's log, between transactions if they are in its way."""
        group = catalog_group(order)
        for attempt in range(TURNS_MAX + 1):
            end_turn = await self._begin_turn(EVERYTHING) if attempt else None
            try:
                return await self._replica.commit_group(group)
            except RaftKVError as error:
                if error.message != LOCKS_HELD:
                    raise
            finally:
                if end_turn is not None:
                    end_turn()
        raise BusyError(LOCKS_HELD)
