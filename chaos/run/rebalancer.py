"""The ``rebalance`` nemesis: keeps slots moving for a whole run, so that the other faults strike in mid-migration.

It adds the last shard, then mostly moves the slots of keys that the clients are using. With three shards or more, it
removes one near the end. The ``balance`` nemesis leaves most plans to autopilot instead.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import groupby
from random import Random
from typing import Final, NamedTuple

from chaos.history import Recorder
from chaos.shards import ShardedCluster, slot_of
from chaos.workloads import FINAL_READS
from raftkv.admin.endpoint import Endpoint
from raftkv.admin.shards import Candidate, Json, ShardAdmin, is_running, slots_of
from raftkv.errors import RaftKVError
from raftkv.store.slots import SLOTS

POLL_S: Final = 0.1
REQUEST_S: Final = 20.0
REMOVE_AFTER: Final = 0.7
"""The fraction of the run after which a shard is removed."""
REBALANCE_SHARE: Final = 0.1
WIDTHS: Final = (0, 0, 50, 1500)
"""How many slots on each side of a key's slot move with it."""
RECENT_EVENTS: Final = 200


class Move(NamedTuple):
    """Adjacent slots that changed their owner between two observations."""

    plan: str
    begin: float
    end: float
    first: int
    last: int
    source: int
    target: int


class Rebalancer:
    """Starts one plan after another from its own thread, and records the changes of ownership that follow."""

    def __init__(self, cluster: ShardedCluster, recorder: Recorder, rng: Random) -> None:
        self._cluster = cluster
        self._recorder = recorder
        self._rng = rng
        self._stopped = threading.Event()
        self._owners: dict[int, int] = {}
        self._plan, self._began = "", 0.0
        self.moves: list[Move] = []
        self.obstacle = ""
        """The last reason why a plan could not start or proceed."""
        self.errors: list[str] = []
        """Unexpected exceptions in the thread."""

    @contextmanager
    def running(self, until: float) -> Iterator[None]:
        """Start plans during the block, which is expected to end at ``until``. The last plan may outlast it."""
        now = self._recorder.now()
        thread = threading.Thread(target=self._work, args=(now + (until - now) * REMOVE_AFTER,), name="rebalancer")
        thread.start()
        try:
            yield
        finally:
            self._stopped.set()
            thread.join()

    def has_moved(self) -> bool:
        """Return whether a plan of the kind under test has finished."""
        return bool(self.moves)

    def observe(self, status: Json) -> None:
        """Record the slots that have changed their owner since the last call. No plan may be running."""
        owners = {slot: shard["number"] for shard in status["shards"] for slot in slots_of(shard["ranges"])}
        before, now = self._owners or owners, self._recorder.now()
        for (source, target), group in groupby(range(SLOTS), lambda slot: (before.get(slot), owners.get(slot))):
            if source != target and source is not None and target is not None:
                slots = list(group)
                self.moves.append(Move(self._plan, self._began, now, slots[0], slots[-1], source, target))
        self._owners = owners

    def _work(self, remove_at: float) -> None:
        try:
            with closing(ShardAdmin(Endpoint(*self._cluster[0].members[0].client, timeout_s=REQUEST_S))) as admin:
                while not self._stopped.wait(POLL_S):
                    try:
                        self._step(admin, remove_at)
                    except (OSError, RaftKVError) as error:  # during a fault, a plan may be refused or its reply lost
                        self.obstacle = str(error)
        except Exception as error:  # noqa: BLE001 -- any error must reach the report
            self.errors.append(f"the rebalance nemesis failed: {error!r}")

    def _step(self, admin: ShardAdmin, remove_at: float) -> None:
        status = admin.status()
        if is_running(status):
            self.obstacle = next(iter(status["errors"]), self.obstacle)
            return
        self.observe(status)
        words = self._choose(status, may_remove=self._recorder.now() >= remove_at)
        self._plan, self._began = str(words[0]).lower(), self._recorder.now()
        admin.change(*words)

    def _choose(self, status: Json, *, may_remove: bool) -> tuple[str | int, ...]:
        rng, shards = self._rng, self._cluster.shards
        if len(status["shards"]) < len(shards):
            member = shards[-1].members[rng.choice(shards[-1].running or [0])]
            return Candidate.at(Endpoint(*member.client, timeout_s=REQUEST_S)).words
        active = [shard["number"] for shard in status["shards"] if shard["state"] == "active"]
        if may_remove and len(active) == len(shards) > 2:
            return "REMOVE", rng.choice(active[1:])
        keys = self._recorder.recent_keys(RECENT_EVENTS)
        if not keys or rng.random() < REBALANCE_SHARE:
            return ("REBALANCE",)
        model, key = rng.choice(keys)
        slot, width = slot_of(rng.choice(FINAL_READS[model].keys(key))), rng.choice(WIDTHS)
        target = rng.choice([number for number in active if number != self._owners.get(slot)] or active)
        return "MOVE", max(0, slot - width), min(SLOTS - 1, slot + width), target


class Unbalancer(Rebalancer):
    """Gathers all slots on one shard and turns autopilot on, and does so again whenever that has settled."""

    def has_moved(self) -> bool:
        return any(move.plan == "autopilot" for move in self.moves)

    def stop_autopilot(self) -> None:
        """Keep the slots in place for the final checks."""
        with closing(ShardAdmin(Endpoint(*self._cluster[0].members[0].client, timeout_s=REQUEST_S))) as admin:
            admin.change("AUTOPILOT", "OFF")

    def _step(self, admin: ShardAdmin, remove_at: float) -> None:
        status = admin.status()
        if is_running(status):
            return
        if len(status["shards"]) < len(self._cluster.shards):
            super()._step(admin, remove_at)
            return
        self.observe(status)
        state, self._began = status["autopilot"], self._recorder.now()
        is_on = state and not state["paused_by"]
        is_gathered = any(shard["slots"] == SLOTS for shard in status["shards"])
        self.obstacle = state["verdict"] if is_on else ""
        self._plan = "autopilot"
        if is_gathered and not is_on:
            admin.change("AUTOPILOT", "ON", "INTERVAL", 1)
        elif not is_gathered and (not is_on or self.obstacle.startswith(("even", "uneven, but"))):
            self._plan = "move"
            admin.change("MOVE", 0, SLOTS - 1, self._rng.randrange(len(status["shards"])))
