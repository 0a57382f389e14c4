"""Puts the group that ``raftkv recover`` is about to found in the place of a shard that has lost its quorum.

1. The survivor's state is compared with that of all other shards (:mod:`raftkv.offline.shard_survivor`).
2. Each of them logs a directory that lists the new group, and from then on refuses the calls of the old one.
3. The comparison is repeated, because old members may have acted in between.

Only then does the survivor's data directory change, so a survivor that is too old never serves. Any node of another shard
can run these steps. It keeps no state, and after a failure they begin again.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from raftkv.errors import BusyError, CommandError, PartialError, RaftKVError
from raftkv.machine.shards.directory import Directory, Shard
from raftkv.machine.shards.orders import Discard, SetDirectory
from raftkv.machine.shards.state import keeps_abandoned
from raftkv.offline.shard_survivor import Approval, ShardSummary, Survivor, disagreements, summarize
from raftkv.server.shards.coordinator import with_shard
from raftkv.server.shards.messages import DESCRIBE, ORDER, Method
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.rpc import Rpc
from raftkv.server.shards.tasks import gather
from raftkv.server.shards.view import ClusterView

REVISIONS_SKIPPED: Final = 1_000_000
"""A new shard 0 skips this many revisions, so that no directory of its old members is ever taken for a newer one."""
_WHOLE_CLUSTER: Final = "recover the whole cluster with raftkv backup combine (docs/runbooks/quorum-loss.md)"
_SUMMARIZE: Final = Method[Directory | None, ShardSummary]("summary", Directory | None, ShardSummary, leader_only=True)
"""Logs the directory first, if there is one."""


def _serving(directory: Directory) -> dict[int, Shard]:
    return {shard.number: shard for shard in directory.live_shards if shard.state != "joining"}


class Replacement:
    """Serves ``RAFT.SHARDS RECOVER``."""

    def __init__(self, replica: Replica, view: ClusterView, rpc: Rpc) -> None:
        self._replica, self._view, self._rpc = replica, view, rpc
        rpc.register_steps(_SUMMARIZE, self._summarize)

    async def run(self, survivor: Survivor, *, dry_run: bool) -> Approval:
        own, number = survivor.summary, survivor.summary.number
        if self._replica.state.number in (None, number) or self._view.directory.id != own.directory.id:
            raise CommandError("this node is not in another shard of the survivor's cluster")
        (answer,) = await gather(self._replica.call_later, [self._rpc.request(number, DESCRIBE, None)])
        if not isinstance(answer, RaftKVError):
            raise CommandError(f"shard {number} has a leader, so it needs no recovery")
        others, before = await self._compare(own)
        approval = Approval(_with_survivor(before, survivor), [])
        if number == 0 and before != own.directory:
            approval.warnings.append("it adopts the other shards' list of shards and plan, which differ from its own")
        if number and own.catalog[0] < others[0].catalog[0]:
            approval.warnings.append("it starts with older users and definitions, until shard 0 has reached it")
        if not dry_run:
            try:
                await self._fence(own, approval.directory)
            except RaftKVError as error:
                raise PartialError(f"the old members may be fenced off already, but {error.message}") from None
            self._replica.log.warning("shard replaced", shard=number, cluster_id=survivor.cluster_id)
        return approval

    async def _fence(self, own: ShardSummary, directory: Directory) -> None:
        for number in sorted(_serving(directory).keys() - {own.number}):  # shard 0 is first, and may refuse
            logged = (await self._ask(number, directory)).directory
            if logged.shard(own.number) != directory.shard(own.number):
                raise BusyError("the directory has changed meanwhile; repeat the command")
        if (move := own.progress.outgoing) is not None and move.phase == "frozen":
            # The survivor will keep these slots, so a Take from an old member must no longer find their keys.
            await self._rpc.request(move.target, ORDER, Discard(own.number, move.id))
        await self._compare(own)
        retired = [
            shard.number for shard in directory.shards if shard.state == "retired"
        ]  # their proxies may be in use
        await gather(self._replica.call_later, (self._ask(number, directory) for number in retired))

    async def _compare(self, own: ShardSummary) -> tuple[list[ShardSummary], Directory]:
        """Return the states of the other shards, by number, and their newest directory. Raises unless ``own`` fits."""
        found: dict[int, ShardSummary] = {}
        while missing := _serving(self._view.directory).keys() - {own.number, *found}:
            found[min(missing)] = summary = await self._ask(min(missing), None)
            self._view.learn_directory(summary.directory)
        others, directory = [*found.values()], self._view.directory
        if not others or own.number not in _serving(directory):
            raise CommandError(f"shard {own.number} is the only shard, has been removed or has yet to join")
        if not all(keeps_abandoned(item.cluster_version) for item in (own, *others)):
            raise CommandError(f"recovering one shard needs cluster version 11 on every shard; {_WHOLE_CLUSTER}")
        if problem := next(disagreements(own, others, directory), ""):
            raise CommandError(
                f"the survivor does not fit the other shards: {problem}. Use a newer survivor, or {_WHOLE_CLUSTER}"
            )
        return others, directory

    async def _ask(self, number: int, directory: Directory | None) -> ShardSummary:
        try:
            return await self._rpc.request(number, _SUMMARIZE, directory)
        except RaftKVError as error:
            raise BusyError(
                f"{error.message}. Repeat the command once shard {number} answers, or {_WHOLE_CLUSTER}"
            ) from None

    async def _summarize(self, directory: Directory | None) -> ShardSummary:
        if directory is not None:
            await self._replica.commit(SetDirectory(directory))
        await self._replica.barrier()
        if not self._replica.state.is_valid:
            raise BusyError("the state of this shard is changing")
        return summarize(self._replica.machine)


def _with_survivor(directory: Directory, survivor: Survivor) -> Directory:
    old, abandoned = _serving(directory)[survivor.summary.number], directory.abandoned or ()
    if (old.number, survivor.cluster_id) in abandoned:
        raise CommandError(f"{survivor.cluster_id} is a former cluster id of shard {old.number}; choose another")
    if old.cluster_id != survivor.cluster_id:  # they are equal if an interrupted recovery is repeated
        abandoned = (*abandoned, (old.number, old.cluster_id))
    members = tuple(member for member in old.members if member.node_id == survivor.node_id)
    new = Shard(old.number, survivor.cluster_id, members, old.state, incarnation=survivor.incarnation)
    revision = directory.revision + (1 if old.number else REVISIONS_SKIPPED)
    return replace(with_shard(directory, new), revision=revision, abandoned=abandoned)
