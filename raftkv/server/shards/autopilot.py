"""Reads the shards' memory and load, and logs the plans that :mod:`.balancing` chooses. Runs on the leader of shard 0.

A reading is taken once the directory has not changed for an interval, so that much time separates two plans, whoever
leads. A plan is logged by compare-and-set on that directory, so it never follows an operator's change that it has not seen.
"""

from __future__ import annotations

from array import array
from collections import deque
from math import inf
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from raftkv.errors import RaftKVError
from raftkv.machine.shards.directory import Autopilot, AutopilotPlan, Directory
from raftkv.machine.shards.orders import SetDirectory
from raftkv.server.shards.administration import Administration, Layout, cancelled, with_plan
from raftkv.server.shards.balancing import READINGS_KEPT, Assessment, Limits, Proposal, Reading
from raftkv.server.shards.messages import LOAD, Rebalance
from raftkv.server.shards.preflight import ask_memory, lack_of_room, overfilled, shortened_history
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.rpc import Rpc
from raftkv.server.shards.tasks import gather
from raftkv.server.shards.view import ClusterView
from raftkv.store.memory import ACCOUNTING_BYTES
from raftkv.store.slots import SLOTS

FILL_MAX: Final = 0.8
"""No plan fills a shard beyond this share of its ``maxmemory``. Sizes are estimates, and clients keep writing."""
STALL_S: Final = 15.0
"""A plan that moves no slot for this long is cancelled, because it keeps flushes and operators waiting."""
AVOID_INTERVALS: Final = 20
"""For how long the remaining slots of such a plan are left alone."""
STALE_S: Final = 60.0
"""A node's counts are discarded if they are fetched this much later than due."""
PLANS_KEPT: Final = 5
POLL_S: Final = 0.25


class Balancer:
    """Balances the shards while the directory has autopilot on."""

    def __init__(self, replica: Replica, view: ClusterView, rpc: Rpc, administration: Administration) -> None:
        self._replica, self._view, self._rpc, self._administration = replica, view, rpc, administration
        self._readings = deque[Reading](maxlen=READINGS_KEPT)
        self._avoided_until: dict[int, float] = {}
        self.verdict = ""
        """What the last reading led to."""

    async def run(self) -> None:
        replica, clock = self._replica, self._replica.clock
        self._start_over("measuring")
        while (directory := replica.state.directory).autopilot is not UNSET and replica.state.number == 0:
            settings, remaining = directory.autopilot, self._remaining(directory)
            is_changing = directory.is_busy or directory.placing is not UNSET
            if gives_way := settings.paused_by or (is_changing and not directory.is_automatic):
                self._start_over("waiting for an operator's change")
            due = clock.monotonic() + (STALL_S if directory.is_automatic else settings.interval_s)
            while replica.state.directory is directory and clock.monotonic() < due:
                await replica.sleep(POLL_S)
            if gives_way or directory.cancelled or replica.state.directory is not directory:
                continue
            try:
                if not directory.plan:
                    await self._balance(directory, settings)
                elif remaining and remaining == self._remaining(directory) and await self._commit(cancelled(directory)):
                    self._avoided_until |= dict.fromkeys(remaining, due + AVOID_INTERVALS * settings.interval_s)
                    replica.log.warning("autopilot cancels a plan that makes no progress", slots=len(remaining))
            except RaftKVError as error:
                self._start_over(f"waiting: {error.message}")

    def _start_over(self, verdict: str) -> None:
        self._readings.clear()
        self.verdict = verdict

    def _remaining(self, directory: Directory) -> list[int]:
        owners = self._view.owners()
        return [s for item in directory.plan for s in range(item.first, item.last + 1) if owners[s] != item.target]

    async def _commit(self, directory: Directory) -> bool:
        return bool(await self._replica.commit(SetDirectory(replace(directory, revision=directory.revision + 1))))

    async def _balance(self, directory: Directory, settings: Autopilot) -> None:
        active = [shard.number for shard in directory.shards if shard.state == "active"]
        rates, samples = await self._load(active, settings.interval_s)
        layout = await self._administration.measure(directory)
        if not set(layout.owners).issubset(active):
            raise RaftKVError("a shard is being removed")
        self._readings.append(Reading(array("q", layout.sizes), array("f", rates), samples))
        limits = await self._limits(directory, settings, layout, active)
        assessment, best = Assessment(layout.owners, self._readings, limits), Proposal(0.0, {})
        for proposal in assessment.proposals():
            best = proposal if proposal.gain > best.gain else best
            await self._replica.sleep(0)
        finding = "even" if assessment.is_even else "uneven"
        if best.moves:
            finding = "uneven, so slots are moved"
            await self._start(directory, settings, layout, best.moves, assessment.reason)
        elif assessment.stays_uneven:
            finding = "uneven, but no slot that may move and fits elsewhere would help"
        self.verdict = f"{finding} ({assessment.shares})"

    async def _load(self, shards: list[int], interval_s: float) -> tuple[list[float], int]:
        """Return the rate of each slot and the number of samples. The rates are 0 unless all members take samples."""
        targets = [target for shard in shards for target in self._view.targets(shard)]
        calls = (self._rpc.request_group([target], LOAD, interval_s + STALE_S) for target in targets)
        rates, samples, is_complete = [0.0] * SLOTS, 0, True
        for target, load in zip(targets, await gather(self._replica.call_later, calls), strict=True):
            if isinstance(load, RaftKVError):
                raise RaftKVError(f"{target.node_id} does not report its load; start, upgrade or remove it")
            if load.is_held:
                raise RaftKVError("a backup or an export keeps the slots in place")
            if load.seconds < interval_s / 2:
                raise RaftKVError(f"{target.node_id} has only begun to measure its load")
            samples += load.samples
            is_complete &= load.counts is not None
            for slot, count in (load.counts or {}).items():
                rates[slot] += count / load.seconds
        return rates if is_complete else [0.0] * SLOTS, samples

    async def _limits(self, directory: Directory, settings: Autopilot, layout: Layout, shards: list[int]) -> Limits:
        memories = {shard: await ask_memory(self._rpc, {}, shard) for shard in shards}
        room = {shard: FILL_MAX * m.limit - m.used if m.limit and not m.tiers else inf for shard, m in memories.items()}
        per_key = ACCOUNTING_BYTES + max(memory.index_bytes_per_key for memory in memories.values())
        needs = [size + keys * per_key for size, keys in zip(layout.sizes, layout.keys, strict=True)]
        now, placed = self._replica.clock.monotonic(), (rule.slot for rule in directory.placement or ())
        avoided = (slot for slot, until in self._avoided_until.items() if now < until)
        return Limits(settings.bytes_max, room, needs, {*placed, *avoided, *layout.large_slots()})

    async def _start(
        self, directory: Directory, settings: Autopilot, layout: Layout, moves: dict[int, int], reason: str
    ) -> None:
        replica, rpc = self._replica, self._rpc
        planned = [moves.get(slot, owner) for slot, owner in enumerate(layout.owners)]
        directory, plan = with_plan(directory, layout, planned, Rebalance(), None)
        warnings = await lack_of_room(rpc, plan.plan, {}) or await overfilled(replica, rpc, plan.plan, {})
        # The busier shard usually has the shorter history, so waiting for equal horizons would prevent all moves.
        if warnings := warnings or await shortened_history(replica, rpc, plan.plan, {}, only_lost=True):
            raise RaftKVError(warnings[0])
        routes = tuple(sorted({(item.source, item.target) for item in plan.plan}))
        record = AutopilotPlan(replica.clock.wall_ms(), plan.slots, plan.bytes, routes, reason)
        settings = replace(settings, owns_plan=True, plans=(*settings.plans, record)[-PLANS_KEPT:])
        if await self._commit(replace(directory, autopilot=settings)):
            ranges = ", ".join(f"{item.first}-{item.last} from {item.source} to {item.target}" for item in plan.plan)
            replica.log.info("autopilot moves slots", reason=reason, bytes=plan.bytes, slots=ranges)
