"""One run of a sharded cluster, in the phases of :mod:`chaos.sim.simulation`.

The run starts with one shard, which holds all keys, and empty groups for the administrator to add. After the faults, the
rebalance in progress must finish, and so must one more.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, Final
from unittest import mock

from chaos.sim.checkers.history import History
from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.member import SimMember
from chaos.sim.cluster.sim_cluster import Timeline
from chaos.sim.faults.apply_failures import bad_command
from chaos.sim.faults.basic import InjectedFault
from chaos.sim.faults.nemesis import FAULTS
from chaos.sim.profiles import Profile
from chaos.sim.shards.administrator import Administrator
from chaos.sim.shards.agreement import CatalogAgreement, stale_catalogs
from chaos.sim.shards.ballast import ballast_entry, check_ballast
from chaos.sim.shards.catalog import CatalogClient
from chaos.sim.shards.checkers import Ownership, check_placement, unfinished_work
from chaos.sim.shards.faults import SHARD_FAULTS, sharded_profile
from chaos.sim.shards.group import ShardGroup, ShardNode
from chaos.sim.shards.proxy.workloads import ProxyWorkloads
from chaos.sim.shards.transactions.checkers import Atomicity, unfinished_transactions
from chaos.sim.shards.transactions.workloads import TRANSACTION_SLOTS, TransactionWorkloads, opening_entry
from chaos.sim.shards.tunnels import Tunnels
from chaos.sim.shards.workloads import HOT_SLOTS, Workloads
from chaos.sim.simulation import Result, limits_of, run_checked
from raftkv.errors import RaftKVError
from raftkv.machine.batch import encode_group, tick_group
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards import transfer
from raftkv.server.shards import mover
from raftkv.server.writes import JUMP_MS
from raftkv.store.slots import key_slot

POLL_S: Final = 0.1
START_S: Final = 10.0
REBALANCE_S: Final = 40.0
"""After the last fault, a rebalance must finish within this time."""
CLIENTS_S: Final = 10.0
"""After the last fault, the clients stop at this time at the latest, so that a stuck run is cheap."""
CLOCK_SPREAD_MS: Final = 500
"""If the clocks differ by more after the faults, they are set, because moves would not start."""
BALLAST_KEYS: Final = 60
BATCH_KEYS: Final = 8
PART_KEYS: Final = 3
"""Scaled down, so that a plan has several moves, and a move has several parts."""
SUMMED: Final = ("messages", "elections", "snapshots", "installed", "faults", "schedule", "coverage", "guards")
"""The fields of a result that are added up over the shards."""


class ShardedSimulation:
    """``size`` Raft groups of ``nodes`` nodes each, with their clients and their administrator."""

    ballast_keys = BALLAST_KEYS
    ownership_type = Ownership

    def __init__(
        self,
        seed: int,
        profile: Profile,
        nodes: int,
        size: int,
        only_faults: frozenset[int] | None = None,
        *,
        transactions: bool = False,
        proxies: bool = False,
    ) -> None:
        """``transactions`` adds clients whose keys are in several slots, and ``proxies`` adds clients of the proxy."""
        self.seed = seed
        self.size = size
        self.only_faults = only_faults
        self.profile = profile = sharded_profile(profile, size, nodes)
        self.label = f"{seed}/{profile.name}/{nodes}/{size}"
        self.timeline = timeline = Timeline()
        self.scheduler, self.trace = timeline.scheduler, timeline.trace
        self.tunnels = Tunnels(timeline, profile, Random(f"{self.label}/tunnels"))  # noqa: S311 -- seeded on purpose
        self.ownership = self.ownership_type(self.note, HOT_SLOTS)
        self.agreement = CatalogAgreement()
        self.atomicity = Atomicity(timeline)
        self.history = History()
        self.storming = self.draining = False
        self.groups = [ShardGroup(self, position, profile, nodes) for position in range(size)]
        self.administrator = Administrator(self, 2 * HOT_SLOTS + TRANSACTION_SLOTS if transactions else HOT_SLOTS)
        self.catalog_client = CatalogClient(
            self, self.agreement, lambda: [node for group in self.groups for node in group.nodes]
        )
        self.workloads = Workloads(self, has_queue=profile.needs_server_layer)
        self.transactions = TransactionWorkloads(self) if transactions else None
        self.proxies = ProxyWorkloads(self) if proxies else None
        self.clients = [*self.workloads.clients, *(self.transactions.clients if self.transactions else ())]
        self.clients += self.proxies.clients if self.proxies else ()

    def on_boot(self, node: ShardNode) -> None:
        if self.proxies:
            self.proxies.start_proxy(node)

    def note(self, kind: str, where: str, text: str) -> None:
        self.timeline.note(kind, where, text)

    def inject(self, group: ShardGroup, kind: str, rng: Random) -> InjectedFault | None:
        """Inject one fault into ``group``."""
        if kind == "bad_command":
            tags = (b"{%s-%d}" % (group.cluster_id.encode(), number) for number in range(4 * self.size))
            tag = next((tag for tag in tags if self._holder(tag) in group.nodes), None)
            return None if tag is None else bad_command(group, rng, tag, partial(self._holder, tag))
        return SHARD_FAULTS[kind](group, self.groups, rng) if kind in SHARD_FAULTS else FAULTS[kind](group, rng)

    def _group(self, cluster_id: str | None) -> ShardGroup:
        return next((group for group in self.groups if group.cluster_id == cluster_id), self.groups[0])

    def _holder(self, key: bytes) -> SimMember:
        return self._group(self.ownership.owner(key_slot(key))).nodes[0]

    def query(self, database: int, key: bytes, argv: list[bytes]) -> Any:
        """Run a read directly on the settled shard that owns ``key``."""
        node = self._holder(key)
        return node.machine.read(database, [argv], node.machine.stamp_ms, node.rng)[0]

    # -- phases
    def run(self) -> None:
        """Run all phases. Raises Violation."""
        try:
            self._run_phases()
        finally:
            if self.proxies:
                self.proxies.stop()

    def _run_phases(self) -> None:
        self.start()
        for client in self.clients:
            client.pause(0.05)
        self.storming = self.tunnels.is_faulty = True
        for group in self.groups:
            group.begin_storm()
        self.administrator.poll()
        self.catalog_client.poll()
        self.run_for(self.profile.storm_s)
        self._heal()
        self.await_rebalance()
        self._rebalance_again()
        self.run_for(self.profile.calm_s)
        self.drain()
        self.workloads.check_final_state()
        if self.transactions:
            self.transactions.check_final_state()
        if self.proxies:
            self.proxies.check_final_state()
        if any(group.guards["shard has lost transactions"] for group in self.groups):
            raise Violation("lost transaction", "a shard has reported that another lacks its part")

    def start(self) -> None:
        """Start all nodes, and commit an entry in each group. The first group's entry holds the first keys."""
        for group in self.groups:
            for node in group.nodes:
                node.start()
        unwritten = dict.fromkeys(self.groups, encode_group(tick_group()))
        unwritten[self.groups[0]] += ballast_entry(self.ballast_keys) + (opening_entry() if self.transactions else b"")
        proposed: set[ShardGroup] = set()

        def done(group: ShardGroup, _result: object, error: RaftKVError | None) -> None:
            proposed.remove(group)
            if error is None:
                del unwritten[group]

        def write() -> Iterator[str]:
            for group, entry in unwritten.items():
                if group not in proposed and (leader := group.leader()) is not None:
                    proposed.add(group)
                    leader.propose(entry, partial(done, group))
                yield group.describe_nodes()

        self._await(START_S, "no progress", write)

    def _heal(self) -> None:
        self.storming = self.tunnels.is_faulty = False
        for group in self.groups:
            group.heal()
        self.scheduler.after(CLIENTS_S, self._stop_clients)
        self._set_clocks(self._members())

    def _members(self) -> list[SimMember]:
        return [member for group in self.groups for member in group.members.values()]

    def _stop_clients(self) -> None:
        self.draining = True

    def _set_clocks(self, members: list[SimMember]) -> None:
        """End clock drift, and step all clocks to one time if they differ much. Cluster time follows only a large step."""
        times = [member.wall_ms() for member in members]
        times += [member.machine.stamp_ms for member in members if member.up and member.machine.stamp_ms > max(times)]
        if max(times) - min(times) > CLOCK_SPREAD_MS:
            self.note("clocks set", "", f"they differed by {max(times) - min(times)} ms")
            for member in members:
                member.wall_offset_ms += max(times) + 2 * JUMP_MS - member.wall_ms()
        for member in members:
            member.run_clock(1.0)

    def await_rebalance(self) -> None:
        """Run until no shard has a plan, an open move or staged keys."""

        def remaining() -> Iterator[str]:
            leaders = [group.leader() for group in self.groups]
            if self.administrator.is_busy or None in leaders:
                yield "a request or an election is in progress"
            yield from unfinished_work({leader.id: leader.machine for leader in leaders if leader is not None})

        self._await(REBALANCE_S, "rebalance stuck", remaining)

    def _rebalance_again(self) -> None:
        administrator = self.administrator
        before = administrator.accepted

        def refused() -> Iterator[str]:
            if administrator.accepted == before:
                if not administrator.is_busy:
                    administrator.request(administrator.choose())
                yield administrator.last_error

        self._await(REBALANCE_S, "rebalance refused", refused)
        self.await_rebalance()

    def drain(self) -> None:
        """Stop the clients, wait until all replicas have caught up, and check the final state."""
        self._stop_clients()

        def unsettled() -> Iterator[str]:
            yield from (f"{client.name} has no reply" for client in self.clients if client.busy)
            yield from (group.describe_nodes() for group in self.groups if not group.is_settled())
            yield from unfinished_work(self._machines())
            yield from unfinished_transactions(self._machines())
            yield from stale_catalogs(self._machines())

        # A shard waits longer for the coordinator of a script that may be slow.
        parts = (part for machine in self._machines().values() for part in machine.transactions.prepared.values())
        patience_s = max((part.order.patience_ms for part in parts), default=0) / 1000
        self._await(self.profile.drain_s + patience_s, "left behind", unsettled)
        for group in self.groups:
            if len({(node.machine.shards.packed(), node.machine.transactions.packed()) for node in group.nodes}) > 1:
                raise Violation("digest", f"the replicas of {group.cluster_id} differ in their state about shards")
            group.check_final_state()
        check_placement({group.cluster_id: group.nodes[0].machine for group in self.groups})
        check_ballast(self.ballast_keys, self.query)

    def _machines(self) -> dict[str, StateMachine]:
        return {node.id: node.machine for group in self.groups for node in group.nodes if node.up}

    def run_for(self, seconds: float) -> None:
        self.scheduler.run_until(self.scheduler.now + seconds)

    def _await(self, within_s: float, kind: str, obstacles: Callable[[], Iterator[str]]) -> None:
        """Run until ``obstacles`` yields nothing. Raise a violation of ``kind`` if that takes too long."""
        end = self.scheduler.now + within_s
        while remaining := [*obstacles()]:
            if self.scheduler.now >= end:
                raise Violation(kind, "; ".join(remaining))
            self.run_for(POLL_S)
            if self.profile.toil and any(node.busy_until > self.scheduler.now for node in self._members()):
                end += POLL_S  # long commands are still injected after the other faults have healed

    def result(self, violation: str, lines: int) -> Result:
        """Build the run's result, with ``lines`` lines of the trace."""
        first, *others = parts = [group.result(violation, lines) for group in self.groups]
        totals = {name: sum((getattr(part, name) for part in others), getattr(first, name)) for name in SUMMED}
        totals["guards"].update({f"moves_{phase}": count for phase, count in self.ownership.moves.items()})
        totals["guards"]["catalog_changes"] = self.catalog_client.acknowledged
        totals["guards"].update(self.atomicity.counts)
        history = self.history
        done = {number: time_s for part in parts for number, time_s in part.done.items()}
        return replace(
            first, **totals, done=done, acknowledged=history.acknowledged, unknown=history.unknown, reads=history.reads
        )


@contextmanager
def scaled_down(seed: int, profile: Profile, nodes: int) -> Iterator[None]:
    """Patch the globals of :func:`chaos.sim.simulation.pinned`, and the sizes of moves."""
    with (
        limits_of(seed, profile, nodes),
        mock.patch.object(transfer, "PART_KEYS", PART_KEYS),
        mock.patch.object(mover, "BATCH_KEYS", BATCH_KEYS),
    ):
        yield


def simulate_shards(
    seed: int,
    profile: Profile,
    nodes: int,
    shards: int,
    only_faults: frozenset[int] | None = None,
    *,
    lines: int = 0,
    transactions: bool = True,
    proxies: bool = True,
) -> Result:
    """Run and check one simulation of ``shards`` shards. See :func:`chaos.sim.simulation.simulate`."""
    make = partial(
        ShardedSimulation, seed, profile, nodes, shards, only_faults, transactions=transactions, proxies=proxies
    )
    return run_checked(make, lines, scaled_down(seed, profile, nodes))
