"""Checks an operator's change, plans it, and logs it in the directory. Runs on the leader of shard 0.

Logging the plan is all that a command does. The coordinator and the movers carry it out.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import groupby
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from raftkv.consensus.transport.tunnels import TunnelTarget
from raftkv.errors import BusyError, CommandError, RaftKVError
from raftkv.machine.shards.directory import SHARDS_MAX, Autopilot, Directory, Shard, Transfer
from raftkv.machine.shards.orders import AdvanceTime, Enlist, SetDirectory
from raftkv.machine.shards.placing import Adopt
from raftkv.machine.shards.state import veto_as_shard
from raftkv.server.shards.clocks import find_shift, read_clocks
from raftkv.server.shards.coordinator import GIVING_UP, listed_members, with_shard
from raftkv.server.shards.eventual_moves import EventualMoves
from raftkv.server.shards.gossip import Gossip, name_shard
from raftkv.server.shards.messages import (
    CHANGE,
    CHECK_UNUSED,
    INSPECT,
    MEASURE,
    MEMORY,
    ORDER,
    Add,
    Cancel,
    Candidate,
    Change,
    MakeEventual,
    MoveSlots,
    PinLeader,
    Place,
    Plan,
    PlannedTransfer,
    RangeSizes,
    Rebalance,
    Remove,
    SetAutopilot,
    Unplace,
)
from raftkv.server.shards.placer import Placer, rule_named
from raftkv.server.shards.planner import balance
from raftkv.server.shards.preflight import broken_by_sharding, lack_of_room, memory_of, overfilled, shortened_history
from raftkv.server.shards.replica import Memory, Replica
from raftkv.server.shards.rpc import Rpc
from raftkv.server.shards.sizes import SLOT_BYTES_MAX, measure, too_large
from raftkv.server.shards.tasks import gather
from raftkv.store.extensions import check_may_shard
from raftkv.store.slots import SLOTS
from raftkv.versions import BALANCING, PLACED_KEYS, SHARDING, SPREAD_EVENTUAL

MEASURE_S: Final = 20.0
ATTEMPTS: Final = 3
"""How often a change is planned if the directory keeps changing meanwhile."""
_NOBODY: Final = -1
_PAUSES_AUTOPILOT: Final[dict[type, str]] = {MoveSlots: "move", Rebalance: "rebalance", Cancel: "cancel"}
"""The changes that autopilot might undo."""


@dataclass(slots=True)
class Layout:
    """The owner and size of each slot."""

    owners: list[int] = field(default_factory=lambda: [_NOBODY] * SLOTS)
    keys: list[int] = field(default_factory=lambda: [0] * SLOTS)
    sizes: list[int] = field(default_factory=lambda: [0] * SLOTS)

    def add(self, shard: int, ranges: list[RangeSizes]) -> None:
        for item in ranges:
            span = slice(item.first, item.first + len(item.keys))
            self.owners[span], self.keys[span], self.sizes[span] = [shard] * len(item.keys), item.keys, item.bytes

    def large_slots(self) -> set[int]:
        return {slot for slot, size in enumerate(self.sizes) if size > SLOT_BYTES_MAX}

    def transfers(self, planned: list[int]) -> tuple[PlannedTransfer, ...]:
        found, first = [], 0
        for (source, target), run in groupby(zip(self.owners, planned, strict=True)):
            end = first + len([*run])
            if source != target:
                keys, size = sum(self.keys[first:end]), sum(self.sizes[first:end])
                found.append(PlannedTransfer(first, end - 1, source, target, end - first, keys, size))
            first = end
        return tuple(found)


class Administration:
    """Serves the changes of ``RAFT.SHARDS``, and answers the questions that planning asks of every shard."""

    def __init__(self, replica: Replica, rpc: Rpc, gossip: Gossip, placer: Placer, eventual: EventualMoves) -> None:
        self._replica = replica
        self._rpc = rpc
        self._gossip = gossip
        self._placer = placer
        self._eventual = eventual
        self._planning = False
        self.veto: str | None = None
        """Why this node's settings rule out shards."""
        rpc.register_steps(CHANGE, self._serve_change)
        rpc.register_steps(INSPECT, lambda _request: self._serve_inspect())
        rpc.register_steps(MEASURE, lambda _request: self._serve_measure())
        rpc.register_steps(MEMORY, lambda _request: self._serve_memory())

    async def _serve_change(self, change: Change) -> Plan:
        if self._planning:
            raise BusyError("another change of the shards is being planned; nothing was done, try again")
        self._planning = True
        try:
            for _ in range(ATTEMPTS):
                if (plan := await self._attempt(change)) is not None:
                    return plan
        finally:
            self._planning = False
        raise BusyError("the directory of shards kept changing; nothing was done, try again")

    async def _attempt(self, change: Change) -> Plan | None:
        """Plan and log a change. Return None if the directory has changed meanwhile."""
        replica = self._replica
        now_ms = await replica.barrier()
        if replica.state.number:
            raise BusyError(f"this cluster has just become shard {replica.state.number}; nothing was done, try again")
        if replica.state.number is None:
            if isinstance(change, Place | Unplace):
                return await self._place_unsharded(change)
            if not isinstance(change, Add):
                raise CommandError("this cluster is not sharded; add a shard first")
            check_may_shard(self.veto or veto_as_shard(replica.machine, 0, replica.machine.cluster_version))
        is_first = replica.state.directory_number is None
        before = self._first_directory(now_ms) if is_first else replica.state.directory
        if replica.state.number is None:
            before = replace(before, placement=replica.machine.keyspace.placement.rules or UNSET, autopilot=UNSET)
        after, plan = await self._plan(change, before)
        plan = replace(plan, warnings=(*plan.warnings, *await self._preflight(change, plan)))
        if change.dry_run or after == before:
            return replace(plan, dry_run=change.dry_run)
        if (settings := after.autopilot) is not UNSET:
            paused_by = _PAUSES_AUTOPILOT.get(type(change), settings.paused_by)
            after = replace(after, autopilot=replace(settings, paused_by=paused_by, owns_plan=before.is_automatic))
            plan = replace(plan, autopilot_paused_by=paused_by)
        after = replace(after, revision=before.revision + 1)
        if not await replica.commit(Enlist(0, after) if is_first else SetDirectory(after)):
            return None
        if not isinstance(change, PinLeader):
            name = type(change).__name__.lower()
            replica.log.info("shards changed", change=name, shard=plan.shard, slots=plan.slots, revision=after.revision)
        return replace(plan, revision=after.revision)

    async def _preflight(self, change: Change, plan: Plan) -> list[str]:
        new = {}
        if isinstance(change, Add) and plan.shard is not None:
            new[plan.shard] = TunnelTarget(change.cluster_id, change.node_id, change.peer_address)
        warnings = await lack_of_room(self._rpc, plan.plan, new)
        if warnings and isinstance(change, Remove) and not (change.dry_run or change.force):
            raise CommandError(f"{warnings[0]}; nothing was done", code="OOM")
        if isinstance(change, Add | Remove) and not warnings:
            warnings = await overfilled(self._replica, self._rpc, plan.plan, new)
        if self._replica.state.number is None:
            warnings += await broken_by_sharding(self._replica)
        else:
            warnings += await shortened_history(self._replica, self._rpc, plan.plan, new)
        return warnings

    def _first_directory(self, now_ms: int) -> Directory:
        status = self._replica.status()
        own = Shard(0, status.cluster_id, listed_members(status.members))
        return Directory(shards=(own,), id=f"{status.cluster_id}-{now_ms:x}")

    async def _plan(self, change: Change, directory: Directory) -> tuple[Directory, Plan]:
        unchanged = Plan(directory.revision)
        match change:
            case Add():
                return await self._add(change, directory)
            case Remove():
                return await self._remove(change, directory)
            case Rebalance() if directory.plan and change.force and not (directory.cancelled or directory.is_automatic):
                return replace(directory, force=True), unchanged
            case Rebalance():
                _require_idle(directory)
                return _balanced(directory, await self.measure(directory), change)
            case MoveSlots():
                return await self._move(change, directory)
            case Place() | Unplace():
                return await self._place(change, directory)
            case MakeEventual():
                return await self._make_eventual(change, directory), unchanged
            case Cancel():
                return cancelled(directory), unchanged
            case SetAutopilot():
                return await self._set_autopilot(change, directory), unchanged
            case PinLeader():
                shard = _listed(directory, change.number)
                return with_shard(directory, replace(shard, pinned_leader=change.node_id)), unchanged

    # ------------------------------------------------------------ changes
    async def _add(self, change: Add, directory: Directory) -> tuple[Directory, Plan]:
        for shard in directory.live_shards:
            if shard.cluster_id == change.cluster_id:
                raise CommandError(
                    f"cluster '{change.cluster_id}' is already shard {shard.number}; a new shard needs its own "
                    "cluster_id and node ids"
                )
        _require_idle(directory)
        number = directory.shards[-1].number + 1
        if number >= SHARDS_MAX:
            raise CommandError(f"all {SHARDS_MAX} shard numbers have been used")
        target = TunnelTarget(change.cluster_id, change.node_id, change.peer_address)
        before = read_clocks(self._replica)
        try:
            candidate = await self._rpc.request_group([target], INSPECT, None)
        except RaftKVError as error:
            raise CommandError(f"{error.message}; nothing was done") from None
        name = f"cluster '{change.cluster_id}'"
        _check_candidate(name, candidate, directory)
        if veto_as_shard(self._replica.machine, 0, candidate.cluster_version):
            raise CommandError(
                f"plugins and branches need cluster version 11 on every shard; upgrade and start all members of {name}"
            )
        if directory.placement:
            _check_may_place(name, candidate.cluster_version)
        if directory.spread:
            _check_may_spread(name, candidate.cluster_version)
        if (shift_ms := find_shift(self._replica, name, before, candidate)) > 0:
            raise CommandError(f"the clocks of {name} were ahead earlier; start it again with empty directories")
        if shift_ms and not change.dry_run:  # transactions across shards compare deadlines without a shift
            await self._rpc.request_group([target], ORDER, AdvanceTime(self._replica.clock.wall_ms()))
        layout = await self.measure(directory)
        added = Shard(number, change.cluster_id, listed_members(candidate.members), "joining")
        after, plan = _balanced(replace(directory, shards=(*directory.shards, added)), layout, change, number)
        if candidate.cluster_version < (version := self._replica.machine.cluster_version):
            warning = (
                f"{name} is at cluster version {candidate.cluster_version} and shard 0 at {version}, so it would refuse "
                "newer commands and values; upgrade and start all its members"
            )
            plan = replace(plan, warnings=(*plan.warnings, warning))
        return after, plan

    async def _remove(self, change: Remove, directory: Directory) -> tuple[Directory, Plan]:
        if change.number == 0:
            raise CommandError("shard 0 cannot be removed, because it holds the directory of shards")
        shard = _listed(directory, change.number)
        if change.force and (directory.cancelled or not directory.is_busy):
            retired = with_shard(directory, replace(shard, state="retired"))
            if directory.cancelled:
                await self._require_no_move_to(shard.number, retired)
            if _NOBODY not in (await self.measure(retired, whole=False)).owners:
                return retired, Plan(directory.revision, shard.number)
        _require_idle(directory)
        layout = await self.measure(directory)
        return _balanced(with_shard(directory, replace(shard, state="draining")), layout, change, shard.number)

    async def _move(self, change: MoveSlots, directory: Directory) -> tuple[Directory, Plan]:
        if change.first > change.last:
            raise CommandError(f"the first slot, {change.first}, is above the last, {change.last}")
        target = _listed(directory, change.target)
        _require_idle(directory)
        if target.state != "active":
            raise CommandError(f"shard {target.number} is {target.state} and cannot receive slots")
        layout = await self.measure(directory)
        planned = list(layout.owners)
        planned[change.first : change.last + 1] = [target.number] * (change.last + 1 - change.first)
        return with_plan(directory, layout, planned, change, None)

    async def _place(self, change: Place | Unplace, directory: Directory) -> tuple[Directory, Plan]:
        if isinstance(change, Place) and (rule := rule_named(directory.placement or (), change)) is not None:
            return await self._move(MoveSlots(rule.slot, rule.slot, change.target, force=change.force), directory)
        _require_idle(directory)
        for number in (shard.number for shard in directory.live_shards):
            _check_may_place(f"shard {number}", (await self._gossip.describe(number)).report.status.cluster_version)
        rules = await self._placer.plan(change, (await self.measure(directory)).owners)
        return replace(directory, placing=rules), Plan(directory.revision)

    async def _make_eventual(self, change: MakeEventual, directory: Directory) -> Directory:
        number, machine = change.database, self._replica.machine
        if number == directory.spreading or number in (directory.eventual if change.only_new else directory.by_slot):
            return directory
        if number >= machine.database_count:
            raise CommandError(f"there is no database {number}; the databases are 0 to {machine.database_count - 1}")
        if number in machine.keyspace.placement.databases:
            raise CommandError(f"database {number} is placed on one shard; remove that rule first")
        try:
            _require_idle(directory)
        except CommandError as error:  # a node that was started with the database tries again
            raise BusyError(error.message) from None
        await self._replica.version_barrier(SPREAD_EVENTUAL.start)
        for shard in directory.live_shards:
            report = (await self._gossip.describe(shard.number)).report
            _check_may_spread(f"shard {shard.number}", report.status.cluster_version)
            if report.rebalancing:
                raise BusyError(f"shard {shard.number} is finishing a plan; nothing was done, try again")
            if number not in directory.eventual:
                await self._rpc.request(shard.number, CHECK_UNUSED, number)
        return replace(directory, spreading=number)

    async def _set_autopilot(self, change: SetAutopilot, directory: Directory) -> Directory:
        if not change.enabled:
            return replace(cancelled(directory) if directory.is_automatic else directory, autopilot=UNSET)
        await self._replica.version_barrier(BALANCING.start)
        if self._replica.machine.cluster_version not in BALANCING:
            raise CommandError(f"balancing needs cluster version {BALANCING.start}; upgrade and start all nodes")
        old = directory.autopilot or Autopilot()
        interval_s, bytes_max = change.interval_s or old.interval_s, change.bytes_max or old.bytes_max
        return replace(directory, autopilot=replace(old, interval_s=interval_s, bytes_max=bytes_max, paused_by=""))

    async def _place_unsharded(self, change: Place | Unplace) -> Plan:
        """Log the rules at once, since this group owns all keys."""
        if isinstance(change, Place) and change.target:
            raise CommandError(
                "this cluster is not sharded; place the keys on shard 0, and elsewhere after adding a shard"
            )
        if isinstance(change, Place) and rule_named(self._replica.machine.keyspace.placement.rules, change):
            return Plan(0, dry_run=change.dry_run)
        await self._replica.version_barrier(PLACED_KEYS.start)
        _check_may_place("this cluster", self._replica.machine.cluster_version)
        rules = await self._placer.plan(change, [0] * SLOTS)
        if not change.dry_run:
            await self._placer.adopt(Adopt(0, rules))
        return Plan(0, dry_run=change.dry_run)

    # ------------------------------------------------------------ asking the shards
    async def _require_no_move_to(self, target: int, directory: Directory) -> None:
        """Raise an error if one of the shards could still give slots to ``target`` under the cancelled plan."""
        for shard in directory.live_shards:
            report = (await self._gossip.describe(shard.number)).report
            move = report.move
            if report.revision < directory.revision or (move and (move.target, move.phase) == (target, "frozen")):
                raise BusyError(f"shard {shard.number} has not stopped moving slots yet; nothing was done, try again")

    async def measure(self, directory: Directory, *, whole: bool = True) -> Layout:
        """Ask every shard for its slots. With ``whole``, raise an error unless each slot has an owner."""
        layout, call_later = Layout(), self._replica.call_later
        if self._replica.state.number is None:
            layout.add(0, await self._serve_measure())
            return layout
        numbers = [shard.number for shard in directory.live_shards]
        for number, ranges in zip(numbers, await gather(call_later, map(self._measure_shard, numbers)), strict=True):
            if isinstance(ranges, RaftKVError):
                error = name_shard(number, ranges)
                raise RaftKVError(f"{error.message}; nothing was done", code=error.code)
            layout.add(number, ranges)
        if whole and _NOBODY in layout.owners:
            raise BusyError(f"no shard has taken slot {layout.owners.index(_NOBODY)} yet; nothing was done, try again")
        return layout

    async def _measure_shard(self, number: int) -> list[RangeSizes]:
        await self._gossip.describe(number)  # fails sooner if the shard does not answer
        return await self._rpc.request(number, MEASURE, None, MEASURE_S)

    async def _serve_measure(self) -> list[RangeSizes]:
        return await self._eventual.add_sizes(await measure(self._replica))

    async def _serve_memory(self) -> Memory:
        await self._replica.barrier()
        return memory_of(self._replica)

    async def _serve_inspect(self) -> Candidate:
        now_ms = await self._replica.version_barrier()
        machine = self._replica.machine
        is_empty = not (machine.eventual or any(database.size for database in machine.keyspace.databases))
        members = self._replica.status().members
        veto = self.veto or veto_as_shard(machine, 1, machine.cluster_version)
        number, host_ms = machine.shards.directory_number, self._replica.host_ms() or now_ms
        return Candidate(members, machine.cluster_version, number, is_empty, now_ms, veto, host_ms)


def _listed(directory: Directory, number: int) -> Shard:
    shard = directory.shard(number)
    if shard is None or shard.state == "retired":
        known = ", ".join(str(shard.number) for shard in directory.live_shards)
        raise CommandError(f"there is no shard {number}; the shards are: {known}")
    return shard


def _require_idle(directory: Directory) -> None:
    if directory.cancelled:
        raise CommandError(
            f"the cancelled rebalance ends when every shard has confirmed it; nothing was done. {GIVING_UP}"
        )
    if directory.placing is not UNSET:
        raise CommandError("the placement rules are changing; wait for that, or stop it with RAFT.SHARDS CANCEL")
    if directory.spreading is not UNSET:
        raise CommandError(f"database {directory.spreading} is being spread over the shards; wait for that")
    if directory.is_automatic:
        raise BusyError("autopilot is moving slots; nothing was done. Try again, or stop it with RAFT.SHARDS CANCEL")
    if directory.is_busy:
        raise CommandError("a rebalance is in progress; wait for it, or stop it with RAFT.SHARDS CANCEL")


def check_version(name: str, version: int) -> None:
    """Raise CommandError if a group's cluster version is too low for sharding."""
    if version not in SHARDING:
        raise CommandError(
            f"sharding needs cluster version {SHARDING.start}, and {name} is at version {version}. Upgrade and start all its "
            "members, and raise their max_cluster_version if it is set"
        )


def _check_may_place(name: str, version: int) -> None:
    if version not in PLACED_KEYS:
        raise CommandError(
            f"placed keys need cluster version {PLACED_KEYS.start} on every shard; upgrade and start all members of {name}"
        )


def _check_may_spread(name: str, version: int) -> None:
    if version not in SPREAD_EVENTUAL:
        raise CommandError(
            f"eventual databases on all shards need cluster version {SPREAD_EVENTUAL.start}; upgrade and start all members "
            f"of {name}"
        )


def _check_candidate(name: str, candidate: Candidate, directory: Directory) -> None:
    check_version(name, candidate.cluster_version)
    if candidate.number is not None:
        raise CommandError(
            f"{name} is or was shard {candidate.number} of a sharded cluster; start it with empty directories"
        )
    if not candidate.is_empty:
        raise CommandError(f"{name} has keys or eventual databases; a new shard must start with empty directories")
    if candidate.veto is not None:
        raise CommandError(f"{name} cannot become a shard: {candidate.veto}")
    taken = {member.node_id: shard.number for shard in directory.live_shards for member in shard.members}
    for member in candidate.members:
        if member.node_id in taken:
            raise CommandError(
                f"shard {taken[member.node_id]} already has a node '{member.node_id}'; node ids must be unique across "
                f"shards, so start {name} anew with other ids"
            )


def _balanced(directory: Directory, layout: Layout, change: Change, shard: int | None = None) -> tuple[Directory, Plan]:
    receivers = [item.number for item in directory.shards if item.state in ("joining", "active")]
    fixed = {rule.slot for rule in directory.placement or ()}.union(() if change.force else layout.large_slots())
    planned = balance(layout.owners, layout.sizes, receivers, fixed)
    return with_plan(directory, layout, planned, change, shard)


def with_plan(
    directory: Directory, layout: Layout, planned: list[int], change: Change, shard: int | None
) -> tuple[Directory, Plan]:
    transfers = layout.transfers(planned)
    blocked = [] if change.force else [slot for slot in layout.large_slots() if planned[slot] != layout.owners[slot]]
    warnings = tuple(too_large(slot, layout.sizes[slot]) for slot in sorted(blocked))
    if transfers:
        steps = tuple(Transfer(item.first, item.last, item.target) for item in transfers)
        directory = replace(directory, plan=steps, force=change.force)
    slots, keys, size = (sum(getattr(item, name) for item in transfers) for name in ("slots", "keys", "bytes"))
    return directory, Plan(directory.revision, shard, transfers, slots, keys, size, warnings)


def cancelled(directory: Directory) -> Directory:
    """Stop the plan, and give up on a shard that has not joined. The coordinator waits for the open moves."""
    if directory.placing is not UNSET:
        return replace(directory, placing=directory.placement or ())
    if directory.spreads_keys:
        raise CommandError(f"the keys of database {directory.spreading} are being spread, which cannot be undone")
    if directory.spreading is not UNSET:
        return replace(directory, spreading=UNSET)
    if not directory.is_busy:
        raise CommandError("no rebalance is in progress")
    if directory.is_automatic and (settings := directory.autopilot) is not UNSET:
        plans = (*settings.plans[:-1], replace(settings.plans[-1], cancelled=True))
        directory = replace(directory, autopilot=replace(settings, plans=plans))
    if directory.running or directory.cancelled:
        return replace(directory, running=False, cancelled=True)
    # No move has begun, so nothing needs to be confirmed by shards that may be down.
    for shard in directory.shards:
        if shard.state == "joining":
            directory = with_shard(directory, replace(shard, state="retired"))
    return replace(directory, plan=(), force=False)
