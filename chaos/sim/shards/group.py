"""One simulated shard: an ordinary simulated cluster whose nodes also run the production sharding control."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from itertools import count
from random import Random
from typing import Any, Final, Protocol, cast

from chaos.sim.checkers.invariants import InvariantChecker
from chaos.sim.cluster.event_loop import VirtualLoop
from chaos.sim.cluster.member import SimMember
from chaos.sim.cluster.node import Done, Node
from chaos.sim.cluster.sim_cluster import Timeline
from chaos.sim.faults.basic import InjectedFault
from chaos.sim.profiles import Profile
from chaos.sim.shards.agreement import CatalogAgreement
from chaos.sim.shards.checkers import Ownership
from chaos.sim.shards.transactions.checkers import Atomicity
from chaos.sim.shards.tunnels import Tunnels
from chaos.sim.simulation import Simulation
from persistence.directory import DataDirectory
from raftkv.config import Settings
from raftkv.consensus.outcomes import Cause
from raftkv.errors import RaftKVError, UnknownOutcomeError
from raftkv.machine.batch import ORDER, Group, commands_in, encode_group
from raftkv.machine.shards.transaction_orders import TRANSACTIONS, decode_order
from raftkv.server.catalog import CatalogControl
from raftkv.server.connections import Redirector
from raftkv.server.shards import GroupStatus, MemberView, Replica, ShardControl, Shards, Steps, Task
from raftkv.server.telemetry import Metrics
from raftkv.util.callbacks import ignore

STEP_S: Final = 0.1
RETRY_S: Final = 0.02
"""The delay before an order that no leader accepted is submitted again."""
UNCONFIRMED_SHARE: Final = 0.08
"""The share of orders that fail with an unknown outcome as soon as they are sent, as when a connection breaks."""
SESSION_TTL_S: Final = 2
"""Scaled down, so that proxies renew their sessions, and lose some."""


@cache
def _settings(request_s: float) -> Settings:
    return Settings(request_timeout_ms=round(1000 * request_s), session_ttl_s=SESSION_TTL_S)


def client_address(node_id: str) -> str:
    return f"{node_id}:6379"


class Surroundings(Protocol):
    """What the shards of a run share."""

    seed: int
    timeline: Timeline
    tunnels: Tunnels
    ownership: Ownership
    agreement: CatalogAgreement
    atomicity: Atomicity
    only_faults: frozenset[int] | None
    size: int
    """The number of shards."""

    def inject(self, group: ShardGroup, kind: str, rng: Random) -> InjectedFault | None: ...
    def on_boot(self, node: ShardNode) -> None: ...


class _TracedLog:
    """Adds a node's log messages to the trace."""

    def __init__(self, member: SimMember) -> None:
        self._member = member

    def info(self, event: str, /, **fields: object) -> None:
        self._member.world.note(event, self._member.id, " ".join(f"{name}={value}" for name, value in fields.items()))

    def warning(self, event: str, /, **fields: object) -> None:
        self.info(event, **fields)
        if "lost an element" in event and "session has expired" in str(fields.get("cause")):
            self._member.world.guards["expired_pops"] += 1

    def error(self, event: str, /, **fields: object) -> None:
        self.info(event, **fields)
        self._member.world.guards[event] += 1


class ShardNode(SimMember):
    """A node of a shard."""

    def __init__(self, group: ShardGroup, node_id: str) -> None:
        super().__init__(group, node_id, group.ids)
        self.group = group
        self.cluster_id = group.cluster_id
        self.connection_ids = count(1)
        self.settings = _settings(self.timing.request_s)
        self.loop: VirtualLoop
        self.control: ShardControl
        self.shards: Shards
        self.catalog: CatalogControl
        self.redirector: Redirector
        self._last_task: tuple[Task, Done]

    def start_task(self, steps: Callable[[], Steps[Any]], done: Done) -> None:
        """Run a coroutine for a client. If the node crashes first, ``done`` gets an unknown outcome."""

        def start() -> None:
            task = Task(self.later, steps(), reply)
            self._last_task = task, reply

        reply = self._track_request(done)
        self.later(0.0, start)

    def cancel_task(self) -> None:
        """Abandon the last coroutine of :meth:`start_task`, as a node does that is shutting down."""
        task, reply = self._last_task
        if task.running:
            task.cancel()
            reply(None, UnknownOutcomeError("the request was abandoned"))

    def configure(self, directory: DataDirectory) -> None:  # noqa: ARG002 -- overrides a method
        self.group.atomicity.attach(self)

    def _boot(self) -> None:
        super()._boot()
        later = self._while_alive(self.later)
        self.loop = loop = VirtualLoop(later, self.monotonic)
        self.control = ShardControl(
            Replica(
                machine=self.machine,
                clock=self.serving.time,
                host_ms=lambda: self.wall_ms() if self.group.shifts_deadlines else None,
                call_later=lambda delay_s, callback: later(delay_s, loop.run_inside, callback),
                submit=self._while_alive(self._submit),
                read_barrier=self.read_barrier,
                status=self._status,
                send=self._while_alive(partial(self.group.tunnels.request, self)),
                log=_TracedLog(self),
                run_id=f"{self.id}/{self.incarnation}".encode(),
            )
        )
        self.catalog = CatalogControl(self.control, lambda done: done(None, None))  # no node has connections to close
        self.shards = Shards(self.control, self.settings, self.loop)
        call_soon = partial(self.later, 0.0)
        self.redirector = Redirector(self.machine, self.shards, self.read_barrier, self.monotonic, call_soon, Metrics())
        self.redirector.apply_settings(self.settings)
        others = self.replica.on_leader_change

        def on_leader_change(*args: Any) -> None:
            if others is not None:
                others(*args)
            self.later(0.0, self.control.step)

        self.replica.on_leader_change = on_leader_change
        self.later(STEP_S * self.rng.random(), self._step)
        self.group.on_boot(self)

    def _while_alive(self, act: Callable[..., None]) -> Callable[..., None]:
        """Bind an action to this process. After a crash, Python still runs the ``finally`` blocks of its coroutines."""
        incarnation = self.incarnation
        return lambda *args: act(*args) if self.incarnation == incarnation else None

    def _step(self) -> None:
        self.later(STEP_S, self._step)
        if not self.replica.core.halted:
            self.control.step()
            self.catalog.step()
            self.redirector.step()

    def serve(self, data: bytes, reply: Callable[[bytes], None]) -> None:
        """Handle a request from another shard."""
        if not self.replica.core.halted:
            self.control.rpc.serve(data, reply)

    def _status(self) -> GroupStatus:
        replica, reaches = self.replica, self.group.network.reaches
        members = tuple(
            MemberView(
                peer.node_id,
                peer.address,
                client_address(peer.node_id),
                peer.voter,
                peer.node_id == self.id or reaches(self.id, peer.node_id),
            )
            for peer in replica.membership.latest.members
        )
        return GroupStatus(self.cluster_id, self.id, replica.leader_id, replica.core.term, members)

    def _submit(self, order: Group, done: Done) -> None:
        """Stand in for the forwarder: send ``order`` to the leader, and retry after definite failures until it times out.

        Orders claim to be safe when they are repeated or late, so they suffer the faults of messages between shards.
        """
        waiting, incarnation = [done], self.incarnation
        tunnels, step = self.group.tunnels, _transaction_step(order)

        def end(result: Any, error: RaftKVError | None) -> None:
            if waiting:
                waiting.pop()(result, error)

        def on_reply(result: Any, error: RaftKVError | None) -> None:
            if waiting and self.incarnation == incarnation:
                if error is not None and error.definite:
                    self.later(RETRY_S, send, on_reply)
                else:
                    self.later(0.0, end, result, error)

        def send(reply: Done) -> None:
            leader = self.others.get(self.replica.leader_id)
            if leader is not None and leader.up and (leader is self or self.group.network.reaches(self.id, leader.id)):
                self.scheduler.after(0.0, propose, leader, reply)
            else:
                reply(None, Cause.WAIT_HOPELESS.error())

        def propose(leader: SimMember, reply: Done) -> None:
            if leader.up:
                leader.propose(encode_group(order), reply)
            if leader.up and step:
                tunnels.on_step(leader, f"appends {step}", can_wait=False)

        first_s, *copies_s = tunnels.delays_s() or [0.0]
        first_s += tunnels.on_step(self, f"submits {step}", can_wait=True) if step else 0.0
        self.later(first_s, send, on_reply)
        for delay_s in copies_s:
            self.later(delay_s, send, ignore)
        is_cut_short = self.group.storming and self.rng.random() < UNCONFIRMED_SHARE
        patience_s = first_s if is_cut_short else self.timing.request_s
        self.later(patience_s, end, None, UnknownOutcomeError("the order was not confirmed"))


def _transaction_step(record: Group) -> str:
    """Return the name of the order about a transaction that a record holds, if any."""
    match commands_in(record) if record.kind == ORDER else []:
        case [[component, order]] if component == TRANSACTIONS:
            return type(decode_order(order)).__name__
    return ""


class _ShardChecker(InvariantChecker):
    """Also reports each step to the checkers of slot ownership, of the catalog and of transactions."""

    def __init__(self, group: ShardGroup, world: Surroundings) -> None:
        super().__init__(group.on_leader, everysec=group.profile.everysec)
        self._observe = partial(world.ownership.observe, group.cluster_id)
        self._agreement = world.agreement
        self._atomicity = world.atomicity

    def after_step(self, member: Node) -> None:
        super().after_step(member)
        self._observe(member)
        self._agreement.observe(member)
        self._atomicity.observe(member)


class ShardGroup(Simulation):
    """The Raft group at ``position`` among the groups of a run, with its own network, operator and nemesis."""

    shifts_deadlines = False
    """Whether moves may shift deadlines. Most runs check that these stay exactly as they were written."""

    def __init__(self, world: Surroundings, position: int, profile: Profile, nodes: int) -> None:
        self._surroundings = world
        self._position = position
        self.cluster_id = f"g{position}"
        self.tunnels, self.atomicity, self.on_boot = world.tunnels, world.atomicity, world.on_boot
        super().__init__(world.seed, profile, nodes, world.only_faults, world.timeline, f"{self.cluster_id}-")
        self.clients.clear()  # the clients of a sharded cluster belong to no shard

    def make_checks(self) -> InvariantChecker:
        return _ShardChecker(self, self._surroundings)

    def make_member(self, node_id: str) -> ShardNode:
        node = self.tunnels.nodes[node_id] = ShardNode(self, node_id)
        return node

    @property
    def nodes(self) -> list[ShardNode]:
        """The nodes in use."""
        return [cast("ShardNode", self.members[node_id]) for node_id in self.ids]

    def check_workloads(self, leader: SimMember) -> None:
        """The sharded simulation checks the workloads, since their keys may be in any shard."""

    def next_fault_number(self) -> int:
        """Interleave the numbers of the groups, so that each names one fault of the run."""
        return (super().next_fault_number() - 1) * self._surroundings.size + self._position + 1

    def owns_fault(self, number: int, /) -> bool:
        return (number - 1) % self._surroundings.size == self._position

    def inject(self, kind: str, rng: Random) -> InjectedFault | None:
        return self._surroundings.inject(self, kind, rng)
