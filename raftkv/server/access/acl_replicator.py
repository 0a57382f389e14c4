"""Replicates ACL changes and keeps this node's users in sync with the cluster's.

A node that has just started or has lost its leader may have missed a change, so its users are not *up to date* until it
passes a read barrier. Until then, commands that this node can serve alone are checked against its possibly stale users.
Commands that need a leader anyway wait for the read barrier and are checked afterwards.

A node that started without data has no users to fall back on, and those in a partly received log may be arbitrarily old.
Nearly all commands wait for its first read barrier (:mod:`raftkv.server.access.without_users`), even if it restarts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, Protocol, TypeAlias, TypeVar

from persistence.directory import write_file
from persistence.files import OsFiles
from raftkv.access.users import User
from raftkv.consensus.node import RaftNode
from raftkv.errors import AuthError, PartialError, RaftKVError
from raftkv.machine.users import Users, UserTable, change_group
from raftkv.server.access.access_control import AccessControl
from raftkv.server.access.bootstrap import ADMIN, BootstrapUsers
from raftkv.server.access.files import USER_CACHE_FILE, USERS_PENDING_FILE, write_user_cache
from raftkv.server.client_state import Client, PendingGroup, PendingRequest, completed, succeeded
from raftkv.server.runtime import Component, GroupEvents
from raftkv.server.telemetry import Logger
from raftkv.server.writes import PeerCalls

RETRY_DELAY_S: Final = 1.0
"""The delay between retries of background work that must eventually succeed."""
PEER_CONNECT_TIMEOUT_S: Final = 2.0
"""How long to wait for a peer connection. A cluster starts serving before its followers connect to each other."""

T = TypeVar("T")
Edit: TypeAlias = Callable[[Mapping[str, User]], Mapping[str, User]]
"""Maps the current users to the desired ones. It runs on a thread, and is retried if another change commits first."""
Done: TypeAlias = Callable[[RaftKVError | None], None]


class ClusterUsers(Protocol):
    """The users of a sharded cluster, which shard 0 keeps. Methods raise RaftKVError."""

    @property
    def enabled(self) -> bool:
        """Whether the cluster is sharded."""
        ...

    async def read_users(self) -> UserTable:
        """Return the current users of shard 0."""
        ...

    async def change_users(self, seen: UserTable, actor: str, users: Mapping[str, User]) -> int:
        """Commit a change on shard 0. The arguments and the result are those of :func:`change_group`."""
        ...

    async def publish(self, *, users: bool) -> None:
        """Wait until every shard has the changes so far and, with ``users``, every node enforces them."""
        ...


class AclReplicator(Component):
    """Proposes ACL changes through Raft and waits until every member has applied them."""

    def __init__(
        self,
        access: AccessControl,
        bootstrap: BootstrapUsers,
        users: Users,
        raft: RaftNode,
        calls: PeerCalls,
        submit: Callable[[PendingRequest], None],
        log: Logger,
    ) -> None:
        self._access = access
        self._users = users
        self._raft = raft
        self._calls = calls
        self._submit = submit
        self._log = log
        self._known = self._saved = bootstrap.cached
        self._initial_users = bootstrap.initial_users
        self._change_lock = asyncio.Lock()
        self._thread = ThreadPoolExecutor(1, "users")
        self._background: asyncio.Task[None] | None = None
        self._catching_up = False
        self._last_error = ""
        self._linked = asyncio.Event()
        self.cluster: ClusterUsers | None = None
        self.when_may_serve: Callable[[Callable[[], None]], object] | None = None
        """Delays the end of :meth:`catch_up`, for which ordered commands wait after a start."""
        users.on_change = self._on_change
        self._pending_file = access.settings.data_dir / USERS_PENDING_FILE
        self._is_pending = self._pending_file.exists()
        membership = raft.replica.membership
        if self._is_pending or raft.replica.core.log.last_index <= 1 or membership.repairing:
            self._await_users()
        # A second incarnation never had the users of the real cluster.
        membership.on_superseded = access.withhold
        if membership.superseded:
            access.withhold(membership.superseded)
        access.catch_up = self._try_to_catch_up
        calls.enforce = self._enforce
        self._on_change()

    def _await_users(self) -> None:
        self._access.withhold("this node has not received its cluster's users yet: retry, or use another member")
        try:
            write_file(str(self._pending_file.parent), USERS_PENDING_FILE, b"", OsFiles())
            self._is_pending = True
        except OSError as error:
            self._log.error("a restart will not wait for the users", file=str(self._pending_file), reason=str(error))

    def _end_pending(self) -> None:
        if self._is_pending and not self._access.lacks_users and self._saved is self._known:
            self._is_pending = False
            with suppress(OSError):  # if the file stays or reappears, the next start only waits for a leader again
                self._pending_file.unlink()

    def attach(self, events: GroupEvents) -> None:
        events.link_changed.subscribe(lambda _peer, _up: self._linked.set())
        events.leader_changed.subscribe(self._on_leader_change)

    async def drain(self) -> None:
        """Cancel background work at shutdown."""
        if self._background is not None:
            self._background.cancel()

    # ------------------------------------------------------------ synchronization
    def step(self) -> None:
        """Do the periodic work: refresh this node's ACL users if they may be stale, and start saving changed users or
        committing the initial users in the background.
        """
        if not (self._access.up_to_date or self._catching_up):
            self._catching_up = True
            self.catch_up(self._on_caught_up)
        due = self._saved is not self._known or (self._initial_users and self._access.up_to_date)
        if due and (self._background is None or self._background.done()):
            self._background = asyncio.ensure_future(self._run_background())

    def _on_caught_up(self, _error: RaftKVError | None) -> None:
        self._catching_up = False

    def _on_leader_change(self, _leader: str) -> None:
        """Mark this node's copy of the ACL users as possibly stale after a leader change.

        This is skipped if the cluster has never stored users, so that such a cluster need not catch up after each
        election.
        """
        if self._known.revision:
            self._access.set_up_to_date(False)

    def catch_up(self, done: Done) -> None:
        """Bring the users up to date with a read barrier. ``done`` is called on the event loop with the
        error, if any.
        """
        loop = asyncio.get_running_loop()

        def passed(error: RaftKVError | None) -> None:
            if error is None and not self._raft.replica.membership.superseded:
                self._adopt(self._users.table)  # even an older table: recovery can rewrite history
                self._access.set_up_to_date(True)
                self._end_pending()
            done(error)

        def answered(_now_ms: int, error: RaftKVError | None) -> None:
            if error is None and self.when_may_serve is not None:
                self.when_may_serve(lambda: passed(None))
            else:
                loop.call_soon(passed, error)

        self._raft.read_barrier(answered)

    async def _try_to_catch_up(self) -> None:
        with suppress(RaftKVError):
            await succeeded(self.catch_up)

    def _on_change(self) -> None:
        if self._users.table.revision > self._known.revision:  # otherwise this is log replay
            self._adopt(self._users.table)

    def _adopt(self, table: UserTable) -> None:
        if table == self._known:
            return
        self._known, initial_users = table, self._initial_users
        # Each node hashed the initial users' passwords with its own salt. The first node to commit them wins.
        same = [
            name
            for name in initial_users
            if table.revision == 1 and _equal_except_passwords(initial_users[name], table.users.get(name))
        ]
        admin = initial_users.get(ADMIN) if self._access.settings.reset_admin else None
        self._initial_users = {} if admin is None or admin == table.users.get(ADMIN) else {ADMIN: admin}
        self._access.replace_users(table.users | self._initial_users, same=same)

    async def _run_background(self) -> None:
        try:
            if self._initial_users and self._access.up_to_date and await self._commit("(settings)", None):
                self._access.audit_log.record_change("(settings)", "", "users of admin_password and aclfile", "OK")
            await self._save()
        except RaftKVError as error:
            if error.message != self._last_error:
                self._last_error = error.message
                self._log.warning("users are not stored yet", reason=error.message)
            await asyncio.sleep(RETRY_DELAY_S)

    async def write_on_thread(self, write: Callable[[Path, T], None], file: Path, content: T) -> None:
        """Write a file on the worker thread, so that writes run one at a time."""
        await asyncio.get_running_loop().run_in_executor(self._thread, write, file, content)

    async def _save(self) -> None:
        known, file = self._known, self._access.settings.data_dir / USER_CACHE_FILE
        if known is not self._saved:
            try:
                await self.write_on_thread(write_user_cache, file, known)
            except OSError as error:
                raise RaftKVError(f"{file} cannot be written: {error.strerror}") from None
            self._saved = known
            self._end_pending()

    # ------------------------------------------------------------ changes
    async def change(self, client: Client, edit: Edit) -> None:
        """Commit an ACL change and wait until every member enforces it. Raises PartialError if some do not confirm."""
        rights = client.account.selectors
        proposed: dict[str, User] = {}

        def if_still_allowed(users: Mapping[str, User]) -> Mapping[str, User]:
            # Otherwise an admin who is being removed could restore their access with a change that was already queued.
            if client.closing or client.account.selectors != rights:
                raise AuthError("this user was changed while the command waited; nothing was done", code="NOPERM")
            edited = edit(users)
            proposed.update(edited)
            return edited

        self._access.proposed[client.id] = proposed
        try:
            index = await self._commit(f"{client.user}@{client.address}", if_still_allowed)
            if self.cluster is not None and self.cluster.enabled:
                await self.cluster.publish(users=True)
            elif index:
                await self._enforced_by_all(index)
        finally:
            del self._access.proposed[client.id]

    async def confirm(self) -> None:
        """Wait until every member enforces the changes committed so far. Raises PartialError if some do not confirm."""
        await succeeded(self.catch_up)
        await self._enforced_by_all(self._raft.status().applied_index)

    async def _enforced_by_all(self, index: int) -> None:
        status = self._raft.status()
        works = {status.node_id: self._enforced(index)} | {peer: self._confirmed(peer, index) for peer in status.peers}
        answers = await asyncio.gather(*works.values(), return_exceptions=True)
        missing = sorted(name for name, answer in zip(works, answers, strict=True) if answer is not None)
        if missing:
            raise PartialError(
                f"the change is committed, but not confirmed by {', '.join(missing)}; it takes effect there once they have "
                "caught up with the leader"
            )

    async def _commit(self, actor: str, edit: Edit | None) -> int:
        """Commit the ACL change that ``edit`` computes, and return its log index, or 0 if there was nothing to commit.

        If ``edit`` is None, commit only the initial users from this node's settings. That is skipped if another node
        has already committed the initial users.
        """
        async with self._change_lock:
            while True:
                await succeeded(self.catch_up)
                if edit is None and not self._initial_users:
                    return 0
                remote = self.cluster if self._users.is_copy() else None
                seen = self._known if remote is None else await remote.read_users()
                users = await asyncio.to_thread(edit or dict, seen.users | self._initial_users)
                if not (users or seen.revision):  # nothing to store, so stay compatible with older formats
                    return 0
                if remote is not None and users == seen.users:  # only the copy is missing
                    return 0
                index = await (self._propose if remote is None else remote.change_users)(seen, actor, users)
                if index:
                    return index

    async def _propose(self, seen: UserTable, actor: str, users: Mapping[str, User]) -> int:
        group = change_group(seen, actor, users)
        result: Any = await completed(lambda done: self._submit(PendingGroup(group, [], 2, done)))
        if isinstance(result, RaftKVError):
            raise result
        return int(result)

    async def _confirmed(self, peer: str, index: int) -> None:
        async with asyncio.timeout(PEER_CONNECT_TIMEOUT_S):
            while not self._raft.can_call(peer):
                self._linked.clear()
                await self._linked.wait()
        await completed(partial(self._calls.call, peer, "users", index))

    async def _enforced(self, index: int) -> None:
        """Wait until the ACL change at ``index`` is applied on this node and saved to disk, so that it also holds after
        a crash.
        """
        await succeeded(partial(self._raft.await_applied, index))
        await self._save()

    def _enforce(self, index: int, done: Done) -> None:
        def ended(task: asyncio.Future[None]) -> None:
            error = RaftKVError("this node is shutting down") if task.cancelled() else task.exception()
            done(None if error is None else RaftKVError(str(error)))

        asyncio.ensure_future(self._enforced(index)).add_done_callback(ended)


def _equal_except_passwords(one: User, other: User | None) -> bool:
    """Return whether two users are equal apart from their passwords."""
    return other is not None and (one.enabled, one.nopass, one.selectors) == (
        other.enabled,
        other.nopass,
        other.selectors,
    )
