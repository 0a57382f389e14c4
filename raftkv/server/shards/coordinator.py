"""Takes the directory through the stages of a plan. Runs on the leader of shard 0.

1. A joining shard is enlisted, and becomes active.
2. Once every shard has logged the plan, and so refuses flushes, the plan is marked as running. The movers start.
3. Once no shard has a slot left to give or a move open, the plan is removed.
4. A draining shard retires once it has no slots and its client sessions have expired.
5. Once all other shards have retired, shard 0 becomes an unsharded cluster again.

Each decision follows from the directory and the shards' reports on its current revision, so a new leader simply goes on.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from raftkv.errors import RaftKVError
from raftkv.machine.shards.directory import Directory, Shard, ShardMember
from raftkv.machine.shards.locks import EVERYTHING
from raftkv.machine.shards.orders import Enlist, SetDirectory, Unshard
from raftkv.rules import versioned
from raftkv.server.shards.identity import LostMove
from raftkv.server.shards.messages import ORDER, ShardReport
from raftkv.server.shards.replica import MemberView, Replica
from raftkv.server.shards.rpc import Rpc
from raftkv.server.shards.transactions.lock_queue import LockQueue
from raftkv.server.shards.view import ClusterView

RETRY_S: Final = 0.25
IDLE_S: Final = 1.0
CONFIRM_S: Final = 5.0
"""A shard that has not confirmed a revision of a plan for this long is reported."""
TURN_S: Final = 0.5
"""How long the last shard holds back new transactions for those in progress to end, and then for their confirmation."""
POLL_S: Final = 0.01
GIVING_UP: Final = (
    "A shard that is gone for good can be removed with FORCE if it has no slots; otherwise recover it from its disks or "
    "a backup"
)
_UNCONFIRMED_PLAN: Final = "the plan; check that its leader can reach shard 0's peer ports"


def listed_members(members: Iterable[MemberView]) -> tuple[ShardMember, ...]:
    """Return the directory's entries for the members of a shard."""
    return tuple(ShardMember(member.node_id, member.peer_address, member.client_address) for member in members)


def with_shard(directory: Directory, shard: Shard) -> Directory:
    """Return the directory with one shard's entry replaced."""
    return replace(directory, shards=tuple(shard if item.number == shard.number else item for item in directory.shards))


@versioned
def can_unshard(_version: int) -> bool:
    """Return whether shard 0 becomes an unsharded cluster once it is the last shard."""
    return True


class Coordinator:
    """Advances the directory as the shards report their progress."""

    def __init__(self, replica: Replica, view: ClusterView, rpc: Rpc, queue: LockQueue) -> None:
        self._replica = replica
        self._view = view
        self._rpc = rpc
        self._queue = queue
        self._join_error = ""
        self._revision_since = (0, 0.0)
        """The current revision, and when this leader first saw it."""
        self._foreign_revision = 0
        """The highest revision that a shard has and that shard 0 has lost, by being restored from an earlier point."""

    @property
    def errors(self) -> list[str]:
        """What keeps the plan from its next stage."""
        if self._join_error:
            return [self._join_error]
        directory, (revision, since) = self._replica.state.directory, self._revision_since
        if revision != directory.revision or self._replica.clock.monotonic() < since + CONFIRM_S:
            return []
        problem = "the cancellation. " + GIVING_UP if directory.cancelled else _UNCONFIRMED_PLAN
        return [
            f"shard {shard.number} has not confirmed {problem}"
            for shard in directory.live_shards
            if self._current_report(shard, revision) is None
        ]

    async def run(self) -> None:
        replica, view = self._replica, self._view
        self._join_error, self._revision_since = "", (0, 0.0)
        while True:
            try:
                await replica.barrier()
                while True:
                    seen = view.changed.count
                    await self._advance(replica.state.directory)
                    await view.changed.wait(IDLE_S, seen)
            except RaftKVError:
                await replica.sleep(RETRY_S)

    async def _advance(self, before: Directory) -> None:
        await self._rpc.identity.check_moves(self._view.hints())
        if isinstance(self._rpc.identity.replaced, LostMove):
            return  # this directory may lack shards, and must not overwrite the copies of the others
        if self._replica.state.number is None and (own := self._with_own_identity(before)) != before:
            await self._replica.commit(SetDirectory(replace(own, revision=before.revision + 1)))
            return
        if before.revision != self._revision_since[0]:
            self._revision_since = (before.revision, self._replica.clock.monotonic())
        newest = max((report.revision for report in self._view.reports.values()), default=0)
        if newest > before.revision:
            self._foreign_revision = newest
        after = self._with_incarnations(self._with_members(before), self._replica.machine.cluster_version)
        if after == before:
            after = await self._with_enlisted(before)
        if after == before and before.revision > self._foreign_revision:
            after = self._with_drained(self._with_progress(before), before.revision)
        if after != before or before.revision <= self._foreign_revision:
            after = replace(after, revision=before.revision + 1)
            if await self._replica.commit(SetDirectory(after)):
                self._log(before, after)
        elif self._replica.state.is_last and can_unshard(self._replica.machine.cluster_version):
            await self._unshard()

    async def _unshard(self) -> None:
        replica = self._replica
        end_turn = await self._queue.turn(EVERYTHING, TURN_S)
        try:
            async for _ in replica.attempts(POLL_S, replica.clock.monotonic() + TURN_S):
                if not replica.machine.transactions.decisions:
                    if await replica.commit(Unshard()):
                        replica.log.info("cluster unsharded")
                    return
        finally:
            end_turn()

    def _with_own_identity(self, directory: Directory) -> Directory:
        """An unsharded cluster is restored or recovered alone, with the directory of its original. It must not answer for
        that one, nor call its retired shards.
        """
        status, (own, *retired) = self._replica.status(), directory.shards
        is_copy = bool(own.incarnation and status.incarnation) and own.incarnation != status.incarnation
        if own.cluster_id == status.cluster_id and not is_copy:
            return directory
        shards = Shard(0, status.cluster_id, listed_members(status.members)), *(replace(s, members=()) for s in retired)
        return replace(directory, shards=shards, id=f"{status.cluster_id}-{self._replica.clock.wall_ms():x}")

    def _with_members(self, directory: Directory) -> Directory:
        for shard in directory.live_shards:
            seen = self._view.shard(shard.number)
            if seen is not None and seen.leader and (members := listed_members(seen.members)) != shard.members:
                directory = with_shard(directory, replace(shard, members=members))
        return directory

    @versioned
    def _with_incarnations(self, directory: Directory, _version: int) -> Directory:
        for shard in directory.live_shards:
            report = self._view.reports.get(shard.number)
            if shard.state != "joining" and not shard.incarnation and report is not None and report.incarnation:
                directory = with_shard(directory, replace(shard, incarnation=report.incarnation))
        return directory

    async def _with_enlisted(self, directory: Directory) -> Directory:
        shard = next((shard for shard in directory.shards if shard.state == "joining"), None)
        if shard is not None:
            try:
                await self._rpc.request_group(self._view.targets(shard.number), ORDER, Enlist(shard.number, directory))
            except RaftKVError as error:
                message = f"shard {shard.number} cannot join: {error.message}"
                if not self._join_error:
                    self._replica.log.warning("shard cannot join", shard=shard.number, reason=error.message)
                self._join_error = message
                raise
            directory = with_shard(directory, replace(shard, state="active"))
        self._join_error = ""
        return directory

    def _current_report(self, shard: Shard, revision: int) -> ShardReport | None:
        report = self._view.reports.get(shard.number)
        return report if report is not None and report.revision == revision else None

    def _with_progress(self, directory: Directory) -> Directory:
        if not directory.plan:
            return directory
        reports = [self._current_report(shard, directory.revision) for shard in directory.live_shards]
        if None in reports:
            return directory
        if not (directory.running or directory.cancelled):
            return replace(directory, running=True)
        if any(report.move or (directory.running and report.remaining) for report in reports if report is not None):
            return directory
        return replace(directory, plan=(), force=False, running=False, cancelled=False)

    def _with_drained(self, directory: Directory, revision: int) -> Directory:
        """Retire the draining shards that are done, and reactivate those whose plan was cancelled."""
        for shard in () if directory.plan else directory.shards:
            if shard.state == "draining" and (report := self._current_report(shard, revision)) is not None:
                if report.ranges:
                    directory = with_shard(directory, replace(shard, state="active"))
                elif not (report.sessions or report.move):
                    directory = with_shard(directory, replace(shard, state="retired"))
        return directory

    def _log(self, before: Directory, after: Directory) -> None:
        log = self._replica.log
        if after.running and not before.running:
            log.info("rebalance started", slots=sum(item.last + 1 - item.first for item in after.plan))
        if before.plan and not after.plan:
            log.info("rebalance cancelled" if before.cancelled else "rebalance finished")
        for old, new in zip(before.shards, after.shards, strict=True):
            if old.state != new.state:
                log.info("shard state changed", shard=new.number, state=new.state)
            if old.members != new.members:
                log.info("shard members changed", shard=new.number, members=",".join(m.node_id for m in new.members))
