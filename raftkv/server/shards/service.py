"""Runs the control of shards in a server, and presents it to the rest of the node as ``node.shards``."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec

from persistence.directory import write_file
from persistence.files import OsFiles
from raftkv.commands.registry import Argv
from raftkv.config import Settings
from raftkv.consensus.node import RaftNode
from raftkv.consensus.transport.tunnels import TunnelTarget
from raftkv.errors import RaftKVError
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards.locks import Claim
from raftkv.machine.shards.slot_map import SlotRange
from raftkv.serialization import encode_json
from raftkv.server.client_state import ClientRegistry, PendingGroup, PendingRequest
from raftkv.server.runtime import Component, Event, GroupEvents
from raftkv.server.shards.control import ShardControl
from raftkv.server.shards.identity import LostMove, ShardIdentity
from raftkv.server.shards.messages import Method, PinLeader, Q
from raftkv.server.shards.replica import GroupStatus, MemberView, Memory, Replica
from raftkv.server.shards.rpc import TIMEOUT_S, Handler
from raftkv.server.shards.statistics import ShardStatistics, read_statistics
from raftkv.server.shards.tasks import Done, Steps, T, Task
from raftkv.server.shards.transactions.probes import Finding
from raftkv.server.shards.transactions.request import Caller, Transaction, Watch
from raftkv.server.shards.transport import TunnelTransport
from raftkv.server.shards.view import ShardView
from raftkv.server.telemetry import Logger, contain
from raftkv.server.writes import LeaderTime

REPLACED_FILE: Final = "replaced-shard"
"""The file in the data directory that keeps :attr:`IdentityCheck.replaced` across restarts."""
_NOT_ADDED: Final = (
    "this node has shard_only set and is not in a shard; use a node of the sharded cluster, or run 'raftkv shards add'"
)


class Shards:
    """This node's view of the shards, and its means to call them. On an unsharded cluster, shard 0 owns every slot."""

    def __init__(self, control: ShardControl, settings: Settings, loop: asyncio.AbstractEventLoop) -> None:
        self.control, self._settings, self._loop = control, settings, loop
        self._view, self._machine, self._log = control.view, control.replica.machine, control.replica.log

    # ------------------------------------------------------------ the view
    @property
    def enabled(self) -> bool:
        """Whether this node's group is a shard."""
        return self._machine.shards.number is not None

    @property
    def has_directory(self) -> bool:
        """Whether this node's group is a shard, or is unsharded again. It then still answers as shard 0."""
        return self._machine.shards.directory_number is not None

    @property
    def number(self) -> int:
        """The number of this node's shard."""
        return self._machine.shards.number or 0

    def owner(self, slot: int) -> int:
        """Return the shard to send a slot's requests to. That is the source of a move until the move is closed."""
        return self._view.owner(slot)

    def ranges(self) -> list[SlotRange]:
        """Return the owners of all slots, in order. The caller must not modify the list."""
        return self._view.ranges()

    def shards(self) -> list[ShardView]:
        """Return the shards that are not retired, by number. The list is empty without a directory."""
        return self._view.shards()

    def client_address(self, shard: int) -> str:
        """Return the client address of a shard's leader, or else of another member. It is empty if none is known."""
        return next((member.client_address for member in self._view.members(shard) if member.client_address), "")

    def targets(self, shard: int) -> list[TunnelTarget]:
        """Return where to open tunnels to a shard's members, the leader first."""
        return [self._routed(target) for target in self._view.targets(shard)]

    def refresh(self, shard: int | None = None) -> None:
        """Ask a shard, or all of them, for its leader and slots, for example after a connection to it has failed."""
        for number in [item.number for item in self.shards()] if shard is None else [shard]:
            self.control.gossip.refresh(number)

    # ------------------------------------------------------------ identity
    def identity(self, shard: int) -> ShardIdentity:
        """Return what a node must be in order to answer for a shard."""
        return self._view.identity(shard)

    @property
    def sender(self) -> tuple[int, str]:
        """See :attr:`Rpc.sender`."""
        return self.control.rpc.sender

    def check_identity(self, expected: ShardIdentity | None) -> None:
        """Raise RaftKVError unless this node is in the ``expected`` shard, or in any shard if that is None."""
        if expected is None:
            if not self.has_directory:
                raise RaftKVError("it is not in a shard; check that it has its original data directory")
        elif refusal := self.control.rpc.identity.refusal(expected):
            raise RaftKVError(f"it {refusal}")

    @property
    def data_loss(self) -> str:
        """What to do if this node's group lacks the data that the other shards expect of it; otherwise empty."""
        return self.control.rpc.identity.loss

    @property
    def lost_transactions(self) -> str:
        """What to do if this node leads its shard, and another has lost its parts of their transactions; otherwise empty."""
        return self.control.loss_check.problem

    def data_refusal(self) -> str:
        """Return why this node must not serve data to its own clients, or an empty string."""
        return self.data_loss or (_NOT_ADDED if self._settings.shard_only and not self.has_directory else "")

    # ------------------------------------------------------------ calls
    def register(self, method: Method[Q, Any], handler: Handler[Q]) -> None:
        """Serve a method with a function that takes the request and a callback."""
        self.control.rpc.register(method, handler)

    def call(self, shard: int, method: Method[Q, Any], request: Q, done: Done, timeout_s: float = TIMEOUT_S) -> None:
        """Call a shard, which may be this node's own. ``done`` gets the response or an error."""
        Task(self.control.replica.call_later, self.control.rpc.request(shard, method, request, timeout_s), done)

    def call_node(self, target: TunnelTarget, method: Method[Q, Any], request: Q, done: Done) -> None:
        """Call one node. ``done`` gets the response or an error."""
        Task(self.control.replica.call_later, self.control.rpc.request_group([target], method, request), done)

    def transact(self, transaction: Transaction) -> asyncio.Future[bytes]:
        """Run a transaction with keys in any slots, and return its encoded reply. Cancelling does not stop it."""
        return self.spawn(self.control.groups.run(transaction))

    def watch(self, database: int, keys: Sequence[bytes], caller: Caller | None = None) -> asyncio.Future[list[Watch]]:
        """Register keys in any slots for a later transaction."""
        timeout_s = self._settings.request_timeout_ms / 1000
        return self.spawn(self.control.groups.watch(database, keys, timeout_s, caller), is_cancellable=True)

    def take_turn(self, claim: Claim, run: Callable[[], None]) -> None:
        """See :meth:`Turns.take`."""
        self.control.turns.take(claim, run)

    def probe(self, database: int, argv: Argv, caller: Caller | None) -> asyncio.Future[Finding]:
        """Look, without locks, at the keys of a blocking command on any shards (:meth:`Prober.probe`)."""
        return self.spawn(self.control.prober.probe(database, argv, caller))

    def wait_until_ready(
        self, database: int, argv: Argv, timeout_s: float | None, waited_s: float = 0.0, branch: int = 0
    ) -> asyncio.Future[bool]:
        """Wait, without consuming, until a key on any shard may serve a blocking command (:meth:`Waiters.wait`)."""
        return self.spawn(self.control.waiters.wait(database, argv, timeout_s, waited_s, branch), is_cancellable=True)

    def spawn(self, steps: Steps[T], *, is_cancellable: bool = False) -> asyncio.Future[T]:
        """Run a coroutine of :mod:`raftkv.server.shards.tasks`, and return its result as a future."""
        future: asyncio.Future[T] = self._loop.create_future()

        def done(result: T, error: RaftKVError | None) -> None:
            if future.cancelled():
                return
            if error is None:
                future.set_result(result)
            else:
                future.set_exception(error)

        task = Task(self.control.replica.call_later, steps, done)
        if is_cancellable:
            future.add_done_callback(lambda _future: task.cancel())
        return future

    def pin_leader(self, node_id: str) -> None:
        """Record that an operator has made ``node_id`` the leader, so that leader spreading leaves it alone."""

        def done(_plan: object, error: RaftKVError | None) -> None:
            if error is not None:
                self._log.warning(
                    "cannot record the chosen leader, so leader balancing may move it again",
                    leader=node_id,
                    reason=error.message,
                )

        if self.enabled:
            self.control.administer(PinLeader(self.number, node_id), done)

    def _routed(self, target: TunnelTarget) -> TunnelTarget:
        route = self._settings.peer_routes.get(target.node_id)
        return target if route is None else target._replace(address=route)


class ShardService(Shards, Component):
    """Connects the control of shards to the node's replica, tunnels and event loop."""

    def __init__(
        self,
        settings: Settings,
        raft: RaftNode,
        machine: StateMachine,
        time: LeaderTime,
        submit: Callable[[PendingRequest], None],
        free_bytes: Callable[[], int | None],
        memory: Callable[[], Memory],
        clients: ClientRegistry,
        log: Logger,
    ) -> None:
        """``time`` is the clock with which the leader stamps entries."""
        self._raft = raft
        self._loop = asyncio.get_running_loop()
        self._announcing: Task | None = None
        self._described: tuple[object, GroupStatus] | None = None
        """A membership and the status under it, which every call needs. It lasts until the next step at most."""
        self.changed: Event[[]] = Event("listener")
        """Emitted soon after a change of this shard's state, or of any shard's slots, members or leader."""
        control = ShardControl(
            Replica(
                machine=machine,
                clock=time,
                call_later=self._call_later,
                submit=lambda group, done: submit(PendingGroup(group, [], 2, done)),
                read_barrier=raft.read_barrier,
                status=self._status,
                send=lambda target, *rest: self.transport.send(self._routed(target), *rest),
                log=log,
                run_id=secrets.token_bytes(16),
                free_bytes=free_bytes,
                memory=memory,
                transfer_leadership=raft.transfer_leadership,
                has_stalled=raft.replica.placement.has_stalled,
                host_ms=time.host_ms,
                round_trip_s=lambda: raft.replica.core.quorum_round_trip_s,
                run_blocking=self._run_blocking,
            )
        )
        super().__init__(control, settings, self._loop)
        self.transport: TunnelTransport = TunnelTransport(raft.links.tunnels, control.rpc.serve)
        with suppress(FileNotFoundError, msgspec.DecodeError):
            saved = (settings.data_dir / REPLACED_FILE).read_bytes()
            control.rpc.identity.replaced = msgspec.json.decode(saved, type=ShardIdentity | LostMove | str | None)
        control.rpc.identity.on_replaced = self._save_replaced
        self._client_memory = control.transactions.allowances.memory = clients.memory
        control.transactions.allowances.when_room = clients.spool.when_room
        control.participant.can_send = self._can_send
        self.apply_settings(settings)

    def _can_send(self, size: int) -> bool:
        unsent, memory = self.transport.unsent_bytes(), self._client_memory
        return unsent <= memory.window or unsent + size <= memory.limit

    def _save_replaced(self) -> None:
        content = encode_json(self.control.rpc.identity.replaced)
        try:
            write_file(str(self._settings.data_dir), REPLACED_FILE, content, OsFiles())
        except OSError as error:
            self._log.warning(
                "cannot record whether this shard has lost its data; a restart will forget it", reason=error.strerror
            )

    def _run_blocking(self, work: Callable[[], object], done: Done) -> None:
        def finished(future: asyncio.Future[object]) -> None:
            if (error := future.exception()) is None:
                done(future.result(), None)
            else:
                done(None, RaftKVError(f"cannot read values from the tier: {error}"))

        self._loop.run_in_executor(None, work).add_done_callback(finished)

    def statistics(self) -> ShardStatistics:
        return read_statistics(self._machine.shards, self.control, is_leader=self._raft.is_leader)

    # ------------------------------------------------------------ lifecycle
    def attach(self, events: GroupEvents) -> None:
        events.leader_changed.subscribe(lambda _leader: self._step_soon())
        self._machine.shards.listeners.append(self._step_soon)

    def apply_settings(self, settings: Settings) -> None:
        self._settings = settings
        self.control.transactions.allowances.reply_bytes_max = settings.client_output_buffer_limit

    def step(self) -> None:
        self._described = None
        if self.has_directory:
            if self._announcing is None:
                self._announcing = Task(self._call_later, self._announce())
            self.control.step()
        self.transport.close_idle()

    async def drain(self) -> None:
        await self.spawn(self.control.groups.drain())

    async def stop(self) -> None:
        self.control.stop()
        if self._announcing is not None:
            self._announcing.cancel()
        self.transport.close()

    def _step_soon(self) -> None:
        if self.has_directory:
            self._call_later(0, self.step)

    async def _announce(self) -> None:
        signal, seen = self._view.changed, -1
        while True:
            await signal.wait(1.0, seen)
            if seen != signal.count:
                seen = signal.count
                self.changed.emit()

    # ------------------------------------------------------------ the replica
    def _call_later(self, delay_s: float, function: Callable[[], object]) -> None:
        if delay_s:
            self._loop.call_later(delay_s, _run, function)
        else:
            self._loop.call_soon(_run, function)

    def _status(self) -> GroupStatus:
        raft = self._raft
        core, membership = raft.replica.core, raft.replica.membership
        me, leader = raft.me, "" if core.halted else raft.leader_id
        if self._described is not None:
            latest, status = self._described
            if (
                latest is membership.latest
                and status.incarnation
                and (status.leader_id, status.term) == (leader, core.term)
            ):
                return status
        status = GroupStatus(
            me.cluster_id, me.node_id, leader, core.term, self._describe_members(), membership.incarnation
        )
        self._described = membership.latest, status
        return status

    def _describe_members(self) -> tuple[MemberView, ...]:
        raft, settings = self._raft, self._settings
        links, placement, members = raft.links, raft.replica.placement, []
        for member in raft.replica.membership.latest.members:
            placed = placement.zone_of(member.node_id), placement.priority_of(member.node_id)
            if member.node_id == raft.me.node_id:
                members.append(
                    MemberView(member.node_id, settings.peer_advertise, settings.advertise, member.voter, True, *placed)
                )
                continue
            info, address = links.info.get(member.node_id), next(iter(links.addresses(member.node_id)), "")
            reachable = links.connected(member.node_id) and (not raft.is_leader or raft.is_alive(member.node_id))
            members.append(
                MemberView(
                    member.node_id, address, info.client_address if info else "", member.voter, reachable, *placed
                )
            )
        return tuple(members)


def _run(function: Callable[[], object]) -> None:
    with contain("callback"):
        function()
