"""Connects the parts that control sharding on one node, and runs those that its role calls for. It does no I/O."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeAlias

from msgspec import UNSET

from raftkv.consensus.transport.tunnels import TunnelTarget
from raftkv.errors import RaftKVError
from raftkv.health import Health
from raftkv.server.shards.administration import MEASURE_S, Administration, check_version
from raftkv.server.shards.autopilot import Balancer
from raftkv.server.shards.coordinator import Coordinator
from raftkv.server.shards.eventual_databases import EventualSpreader
from raftkv.server.shards.eventual_moves import EventualMoves
from raftkv.server.shards.gossip import Gossip
from raftkv.server.shards.load import LoadMeter
from raftkv.server.shards.messages import (
    CHANGE,
    DESCRIBE,
    VERSION,
    Change,
    Description,
    Place,
    Plan,
    ShardReport,
    ShardStatus,
    Unplace,
)
from raftkv.server.shards.mover import Mover, outstanding
from raftkv.server.shards.placer import Placer
from raftkv.server.shards.replacement import Replacement
from raftkv.server.shards.replica import GroupStatus, Replica
from raftkv.server.shards.rpc import TIMEOUT_S, Rpc
from raftkv.server.shards.sizes import total_size
from raftkv.server.shards.spreading import LeaderSpreader
from raftkv.server.shards.status import cluster_status
from raftkv.server.shards.tasks import Done, Steps, Task
from raftkv.server.shards.transactions.completion import Completion
from raftkv.server.shards.transactions.coordinator import TransactionCoordinator
from raftkv.server.shards.transactions.delegation import DELEGATE, Delegator
from raftkv.server.shards.transactions.groups import Groups
from raftkv.server.shards.transactions.loss_check import LossCheck
from raftkv.server.shards.transactions.optimistic_reads import OptimisticReader, ReadValidator
from raftkv.server.shards.transactions.participant import Participant
from raftkv.server.shards.transactions.probes import EmptyKeys, Prober
from raftkv.server.shards.transactions.readiness import Readiness
from raftkv.server.shards.transactions.recovery import Recovery
from raftkv.server.shards.transactions.turns import Turns
from raftkv.server.shards.transactions.waiters import Waiters
from raftkv.server.shards.view import ClusterView

ELECTION_S: Final = 3.0
"""How long a change waits for shard 0 to have a leader."""
RETRY_S: Final = 0.1
ERRORS_MAX: Final = 16
"""The maximum number of errors in one shard's report."""

_Loop: TypeAlias = Callable[[], Steps[None]]


class ShardControl:
    """One node's part in a sharded cluster. Until the first shard is added, it only answers requests.

    Call :meth:`step` about ten times a second and after a change of leader, and pass requests to ``rpc.serve``.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.view = view = ClusterView(replica)
        self.rpc = rpc = Rpc(replica, view)
        self.gossip = Gossip(replica, view, rpc, self._report)
        completion = Completion(replica, view, rpc)
        self.recovery = Recovery(replica, completion)
        self.loss_check = LossCheck(replica, view, rpc)
        self.participant = Participant(replica, rpc, self.recovery.is_in_doubt)
        self.turns = Turns(replica, rpc, self.participant.queue)
        self.transactions = TransactionCoordinator(replica, view, rpc, self.gossip, completion)
        delegator = Delegator(replica, rpc, self.transactions, completion)
        self.groups = Groups(replica, view, self.transactions, OptimisticReader(replica, view, rpc), delegator)
        rpc.register(DELEGATE, self.groups.submit_delegated)
        self.read_validator = ReadValidator(replica, rpc, self.participant)
        self.waiters = Waiters(replica, view, rpc)
        self.readiness = Readiness(replica, rpc)
        self.prober = Prober(replica, view, rpc)
        self.empty_keys = EmptyKeys(replica, rpc, self.participant)
        self.eventual_moves = EventualMoves(replica, view, rpc)
        self.eventual_spreader = EventualSpreader(replica, view, rpc, self.participant.queue)
        self.mover = Mover(replica, view, rpc, self.participant.queue, self.eventual_moves)
        self.coordinator = Coordinator(replica, view, rpc, self.participant.queue)
        self.placer = Placer(replica, view, rpc, self.gossip, self.participant.queue)
        self.administration = Administration(replica, rpc, self.gossip, self.placer, self.eventual_moves)
        self.replacement = Replacement(replica, view, rpc)
        self.load = LoadMeter(replica, rpc, self.mover)
        self.balancer = Balancer(replica, view, rpc, self.administration)
        self.spreader = LeaderSpreader(replica, view, rpc)
        self.health: Callable[[], Health] = Health
        """Returns the health of this node's Raft group."""
        self._role: tuple[int, int, str] | None = None
        self._tasks: dict[_Loop, Task] = {}
        self._stopped = False
        rpc.register_steps(DESCRIBE, lambda _request: self._describe())
        rpc.register_steps(VERSION, self._read_version)
        replica.state.listeners.append(self._on_state_change)
        if replica.state.directory_number is not None:
            view.on_state_change()

    @property
    def replica(self) -> Replica:
        return self._replica

    def _on_state_change(self) -> None:
        self.view.on_state_change()
        if self._role is None:
            self._replica.call_later(0, self.step)

    def step(self) -> None:
        """Start the loops that this node's role calls for, or restart one that a bug has ended."""
        number = self._replica.state.directory_number
        if number is None or self._stopped:
            self._cancel()
            return
        status = self._replica.status()
        self.view.learn_status(_shard_status(number, status, self._replica.machine.cluster_version))
        if self._role != (role := (number, status.term, status.leader_id)):
            self._cancel()
            self._role = role
        loops: list[_Loop] = [self.gossip.poll, self.gossip.check_updates, self.recovery.run]
        directory = self._replica.state.directory
        loops += [self.eventual_moves.run] if directory.by_slot else []
        if status.is_leader:
            loops += [self.eventual_spreader.run] if number == 0 and directory.spreading is not UNSET else []
            loops += [self.gossip.log_updates, self.mover.run, self.gossip.report, self.loss_check.run]
            loops += [self.coordinator.run, self.spreader.run, self.placer.run] if number == 0 else []
            loops += [self.balancer.run] if number == 0 and directory.autopilot else []
        for loop in loops:
            if loop not in self._tasks or not self._tasks[loop].running:
                self._tasks[loop] = Task(self._replica.call_later, loop())

    def stop(self) -> None:
        self._stopped = True
        self._cancel()

    def _cancel(self) -> None:
        self._role = None
        while self._tasks:
            self._tasks.popitem()[1].cancel()

    # ------------------------------------------------------------ administration
    def status(self, done: Done) -> None:
        """Pass ``done`` the status of all shards, as a value for JSON."""
        Task(
            self._replica.call_later,
            cluster_status(self._replica, self.view, self.gossip, self.rpc.unreachable, self.health),
            done,
        )

    def administer(self, change: Change, done: Done) -> None:
        """Have shard 0 plan and log a change. ``done`` gets the :class:`Plan`."""
        Task(self._replica.call_later, self._administer(change), done)

    async def _administer(self, change: Change) -> Plan:
        replica, timeout_s = self._replica, MEASURE_S + 3 * TIMEOUT_S
        deadline = replica.clock.monotonic() + ELECTION_S
        while True:
            try:
                if replica.state.number is None:
                    await replica.version_barrier()
                    check_version("this cluster", replica.machine.cluster_version)
                    status = replica.status()
                    own = [TunnelTarget(status.cluster_id, status.node_id, "")]
                    plan = await self.rpc.request_group(own, CHANGE, change, timeout_s)
                    if isinstance(change, Place | Unplace):  # a follower's status shows the rules of its own replica
                        with suppress(RaftKVError):
                            await replica.barrier()
                    return plan
                await self.gossip.describe(0)  # finds the leader with a short timeout
                return await self.rpc.request(0, CHANGE, change, timeout_s)
            except RaftKVError as error:
                if error.code != "CLUSTERDOWN" or replica.clock.monotonic() >= deadline:
                    raise
            await replica.sleep(RETRY_S)

    # ------------------------------------------------------------ describing this shard
    @property
    def errors(self) -> tuple[str, ...]:
        """What is holding up the plan, as far as this node knows as a leader."""
        state = self._replica.state
        if not (state.rebalancing or state.directory.is_busy):
            return tuple(self.placer.errors) if state.directory.placing is not UNSET else ()
        return (*self.coordinator.errors, *self.mover.errors, *self.eventual_spreader.errors)[:ERRORS_MAX]

    def _report(self) -> ShardReport:
        replica, state = self._replica, self._replica.state
        number, sessions, status = state.number or 0, 0, replica.status()
        if (listed := state.directory.shard(number)) is not None and listed.state == "draining":
            now_ms = replica.clock.wall_ms()
            sessions = sum(item.used_ms + item.ttl_ms > now_ms for item in replica.machine.sessions.by_id.values())
        return ShardReport(
            status=_shard_status(number, status, replica.machine.cluster_version),
            ranges=tuple(item for item in state.map.ranges() if item.shard == number),
            revision=state.directory.revision,
            rebalancing=state.rebalancing,
            remaining=sum(item.last + 1 - item.first for item in outstanding(state)),
            move=state.outgoing,
            sessions=sessions,
            errors=self.errors,
            last_error=self.mover.last_error,
            incarnation=status.incarnation,
        )

    async def _read_version(self, _request: None) -> int:
        await self._replica.barrier()
        return self._replica.machine.cluster_version

    async def _describe(self) -> Description:
        await self._replica.barrier()
        state = self._replica.state
        keys, size = total_size(self._replica.machine.keyspace)
        if (held := self.eventual_moves.held) is not None:
            more = total_size(held.store.keyspace)
            keys, size = keys + more[0], size + more[1]
        directory, health = None if state.number else state.directory, self.health()
        return Description(
            self._report(),
            keys,
            size,
            directory,
            self.recovery.in_doubt(),
            health.verdict,
            health.reasons,
            is_sharded=state.number is not None,
            autopilot=self.balancer.verdict,
        )


def _shard_status(number: int, status: GroupStatus, cluster_version: int) -> ShardStatus:
    return ShardStatus(number, status.term, status.leader_id, status.members, cluster_version)
