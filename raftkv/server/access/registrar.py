"""Replicates ACL changes and keeps this node's users in sync with the cluster's.

A node that has just started or has lost its leader may have missed a change, so its users are not *up to date* until it
passes a read barrier. Meanwhile it checks local commands against the users it knows. Commands that need the cluster
wait and are checked afterwards.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TypeAlias, TypeVar

from raftkv.access.users import User
from raftkv.consensus.node import RaftNode
from raftkv.errors import AuthError, PartialError, RaftKVError
from raftkv.machine.users import Roster, Users, change_group
from raftkv.server.access.beginning import ADMIN, Beginning
from raftkv.server.access.files import COPY, write_copy
from raftkv.server.access.guard import Guard
from raftkv.server.clients import Client, GroupTicket, Ticket, completed
from raftkv.server.telemetry import Logger
from raftkv.server.writes import PeerCalls
from raftkv.versions import V3

AGAIN_S: Final = 1.0
"""The delay between retries of background work that must eventually succeed."""
LINK_S: Final = 2.0
"""How long to wait for a peer connection. A cluster starts serving before its followers connect to each other."""

T = TypeVar("T")
Edit: TypeAlias = Callable[[Mapping[str, User]], Mapping[str, User]]
"""Maps the current users to the desired ones. It runs on a thread, and is retried if another change commits first."""
Done: TypeAlias = Callable[[RaftKVError | None], None]


class Registrar:
    """Proposes ACL changes through Raft and waits until every member has applied them."""

    def __init__(
        self, guard: Guard, beginning: Beginning, part: Users, raft: RaftNode, calls: PeerCalls,
        submit: Callable[[Ticket], None], log: Logger,
    ) -> None:  # fmt: skip
        self._guard = guard
        self._part = part
        self._raft = raft
        self._calls = calls
        self._submit = submit
        self._log = log
        self._known = self._saved = beginning.known
        self._founders = beginning.founders
        self._one_change = asyncio.Lock()
        self._thread = ThreadPoolExecutor(1, "users")
        self._chores: asyncio.Task[None] | None = None
        self._asking = False
        self._complaint = ""
        self._linked = asyncio.Event()
        raft.on_link.append(lambda _peer, _up: self._linked.set())
        part.on_change = self._on_change
        guard.catch_up = self._try_to_catch_up
        calls.enforce = self._enforce
        self._on_change()

    def stop(self) -> None:
        """Cancel background work at shutdown."""
        if self._chores is not None:
            self._chores.cancel()

    # ------------------------------------------------------------ synchronization
    def step(self) -> None:
        """Start a catch-up or pending background work if needed. Called periodically."""
        if not (self._guard.sure or self._asking):
            self._asking = True
            self.catch_up(self._asked)
        due = self._saved is not self._known or (self._founders and self._guard.sure)
        if due and (self._chores is None or self._chores.done()):
            self._chores = asyncio.ensure_future(self._do_chores())

    def _asked(self, _error: RaftKVError | None) -> None:
        self._asking = False

    def on_leader_change(self, _leader: str) -> None:
        """Mark the users as possibly stale. A cluster that has never had users skips this cost at elections."""
        if self._known.revision:
            self._guard.set_sure(False)

    def catch_up(self, done: Done) -> None:
        """Bring the users up to date with a read barrier. ``done`` is called on the event loop with the
        error, if any.
        """
        loop = asyncio.get_running_loop()

        def passed(error: RaftKVError | None) -> None:
            if error is None:
                self._adopt(self._part.roster)  # even an older roster: recovery can rewrite history
                self._guard.set_sure(True)
            done(error)

        def answered(_now_ms: int, error: RaftKVError | None) -> None:
            loop.call_soon(passed, error)

        self._raft.read_barrier(answered)

    async def _try_to_catch_up(self) -> None:
        with suppress(RaftKVError):
            await _ended(self.catch_up)

    def _on_change(self) -> None:
        if self._part.roster.revision > self._known.revision:  # otherwise this is log replay
            self._adopt(self._part.roster)

    def _adopt(self, roster: Roster) -> None:
        if roster == self._known:
            return
        self._known, founders = roster, self._founders
        # Each node hashed the initial users' passwords with its own salt. The first node to commit them wins.
        same = [name for name in founders if roster.revision == 1 and _alike(founders[name], roster.users.get(name))]
        admin = founders.get(ADMIN) if self._guard.settings.reset_admin else None
        self._founders = {} if admin is None or admin == roster.users.get(ADMIN) else {ADMIN: admin}
        self._guard.adopt(roster.users | self._founders, same=same)

    async def _do_chores(self) -> None:
        try:
            if self._founders and self._guard.sure and await self._order("(settings)", None):
                self._guard.trail.changed("(settings)", "", "users of admin_password and aclfile", "OK")
            await self._save()
        except RaftKVError as error:
            if error.message != self._complaint:
                self._complaint = error.message
                self._log.warning("users are not stored yet", reason=error.message)
            await asyncio.sleep(AGAIN_S)

    async def writing(self, write: Callable[[Path, T], None], file: Path, content: T) -> None:
        """Write a file on the worker thread, so that writes run one at a time."""
        await asyncio.get_running_loop().run_in_executor(self._thread, write, file, content)

    async def _save(self) -> None:
        known, file = self._known, self._guard.settings.data_dir / COPY
        if known is not self._saved:
            try:
                await self.writing(write_copy, file, known)
            except OSError as error:
                raise RaftKVError(f"{file} cannot be written: {error.strerror}") from None
            self._saved = known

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

        self._guard.proposed[client.id] = proposed
        try:
            if index := await self._order(f"{client.user}@{client.address}", if_still_allowed):
                await self._enforced_by_all(index)
        finally:
            del self._guard.proposed[client.id]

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

    async def _order(self, actor: str, edit: Edit | None) -> int:
        """Commit a change and return its log index.

        Without ``edit``, commit only the initial users, and return 0 if another node has already done so.
        """
        async with self._one_change:
            while True:
                await _ended(self.catch_up)
                if edit is None and not self._founders:
                    return 0
                seen = self._known
                users = await asyncio.to_thread(edit or dict, seen.users | self._founders)
                if not (users or seen.revision):  # nothing to store, so stay compatible with older formats
                    return 0
                index = await self._ordered(seen, actor, users)
                if index:
                    return index

    async def _ordered(self, seen: Roster, actor: str, users: Mapping[str, User]) -> int:
        group = change_group(seen, actor, users)
        result: Any = await completed(lambda done: self._submit(GroupTicket(group, [], 2, done)))
        if isinstance(result, RaftKVError):
            raise result
        return int(result)

    async def _confirmed(self, peer: str, index: int) -> None:
        async with asyncio.timeout(LINK_S):
            while not self._raft.supports(peer, V3):
                self._linked.clear()
                await self._linked.wait()
        await _ended(lambda done: self._calls.ask(peer, "users", index, lambda _, error: done(error)))

    async def _enforced(self, index: int) -> None:
        """Wait until the entry is applied on this node and saved, so that it also holds after a crash."""
        await _ended(lambda done: self._raft.await_applied(index, done))
        await self._save()

    def _enforce(self, index: int, done: Done) -> None:
        def ended(task: asyncio.Future[None]) -> None:
            error = RaftKVError("this node is shutting down") if task.cancelled() else task.exception()
            done(None if error is None else RaftKVError(str(error)))

        asyncio.ensure_future(self._enforced(index)).add_done_callback(ended)


async def _ended(start: Callable[[Done], None]) -> None:
    def begin(done: Callable[[None, RaftKVError | None], None]) -> None:
        start(lambda error: done(None, error))

    await completed(begin)


def _alike(one: User, other: User | None) -> bool:
    """Return whether two users are equal apart from their passwords."""
    return other is not None and (one.enabled, one.nopass, one.selectors) == (
        other.enabled,
        other.nopass,
        other.selectors,
    )
