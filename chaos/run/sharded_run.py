"""A run against a sharded cluster. It also checks where slots and keys end up, and that keys moved while in use."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, Final

from chaos.cluster import wait_until
from chaos.history import Operation
from chaos.run.nemeses import Nemesis
from chaos.run.observer import Observer
from chaos.run.rebalancer import Move, Rebalancer, Unbalancer
from chaos.run.runner import CLUSTER_ERRORS, Plan, ProgressCallback, Run, is_inconclusive, named_check
from chaos.run.sharded_target import ShardedTarget
from chaos.run.targets import CONVERGED_WITHIN_S, LocalCluster, Target
from chaos.shards import slot_of
from chaos.workloads import FINAL_READS
from raftkv.admin.topology import LOOPBACK

MOVE_IN_USE_WITHIN_S: Final = 30.0


class ShardedRun(Run):
    """Applies each fault to a random shard, while the ``rebalance`` nemesis, if selected, moves slots."""

    def __init__(self, plan: Plan, target: ShardedTarget, progress: ProgressCallback) -> None:
        self._sharded = target
        nemeses = [
            item if item.sharded else replace(item, begin=partial(self._in_shard, item)) for item in plan.nemeses
        ]
        super().__init__(replace(plan, nemeses=nemeses), target, progress)
        self.load.addresses, self.load.proxies = target.seeds, target.proxies
        self.load.ballast *= len(target.shards)
        rng = Random(plan.seed + 1)  # noqa: S311 -- reproducible, no secret
        kind = Unbalancer if any(nemesis.name == "balance" for nemesis in plan.nemeses) else Rebalancer
        self._rebalancer = kind(target.cluster, self.load.recorder, rng)
        self._rebalances = any(nemesis.needs == "shards" for nemesis in plan.nemeses)
        self._misplaced: list[str] = []
        self._unchecked: list[str] = []

    @contextmanager
    def _in_shard(self, nemesis: Nemesis, _target: Target, rng: Random) -> Iterator[str]:
        shard = self._choose_shard(nemesis, rng)
        with nemesis.begin(shard, rng) as what:
            yield f"shard {self._sharded.shards.index(shard)}: {what}"

    def _choose_shard(self, nemesis: Nemesis, rng: Random) -> LocalCluster:
        """Return a random shard. Shards are upgraded one after the other, and the one in between gets most faults."""
        shards = self._sharded.shards
        mixed = [shard for shard in shards if 0 < len(shard.on_other) < len(shard.present)]
        if nemesis.needs == "upgrade":
            return rng.choice(mixed or [shard for shard in shards if shard.on_other])
        return rng.choice(shards + mixed * len(shards))

    def _local_clusters(self) -> Sequence[LocalCluster]:
        return self._sharded.shards

    @property
    def _checks_failover(self) -> bool:
        return False  # cluster clients connect to the leaders

    def _inject_faults(self, until: float, observer: Observer) -> None:
        if not self._rebalances:
            super()._inject_faults(until, observer)
            return
        with self._rebalancer.running(until):
            super()._inject_faults(until, observer)
            # However short the run, one plan must finish while the clients are still writing.
            finished = partial(wait_until, self._rebalancer.has_moved, "a plan is finished", CONVERGED_WITHIN_S)
            if not (self.failures or self.inconclusive) and self._attempt("move any slot", finished):
                self._await_move_in_use()
        if isinstance(self._rebalancer, Unbalancer):
            self._attempt("turn autopilot off", self._rebalancer.stop_autopilot)
        self.load.unexpected_errors.extend(self._rebalancer.errors)

    def _await_move_in_use(self) -> None:
        """Keep the clients writing until a key has moved while in use. Faults may have taken up most of the run."""
        deadline = self.load.now() + MOVE_IN_USE_WITHIN_S
        while not (self.failures or self.inconclusive) and self.load.now() < deadline:
            self._await_writes()
            if any(keys_in_use([*self._rebalancer.moves], self.load.recorder.operations())):
                return

    def _final_reads(self) -> None:
        """Check the ownership, then read each key on every node of the shard that owns it. Keys that belong together
        and have several slots are read on every proxy port.
        """
        self.progress("final reads on every node")
        cluster = self._sharded.cluster
        if not self._has_settled:
            self._unchecked.append("the shards did not settle, so slots may still be moving")
            return
        try:
            self._rebalancer.observe(cluster.status())
            owners = cluster.assert_one_owner_per_slot()
            for number in range(len(cluster.shards)):
                with cluster.connect(number) as connection:
                    keys: Any = connection.request("KEYS", "*")
                self._misplaced += [
                    f"shard {number} stores {key!r}, whose slot belongs to shard {owners[slot_of(key)]}"
                    for key in keys
                    if owners[slot_of(key)] != number
                ]
        except CLUSTER_ERRORS as error:
            (self._unchecked if is_inconclusive(error) else self._misplaced).append(str(error))
            return
        for number, shard in enumerate(self._sharded.shards):
            addresses = [shard.addresses[node] for node in shard.present]
            kinds = self._readable_kinds(addresses, partial(_is_owned, owners, number))
            for node in shard.present:
                read = partial(self.load.read_all, process=self.plan.clients + 1 + node)
                is_own = partial(_is_in_shard, owners, number)
                self._attempt("answer a final read", partial(read, shard.addresses[node], only=is_own))
                if True in kinds:
                    self._attempt(
                        "answer a final read", partial(read, shard.addresses[node], only=is_own, eventual=True)
                    )
                if number in owners:  # a removed shard has no proxy ports
                    proxy = f"{LOOPBACK}:{cluster.proxy_ports[number][node]}"
                    self._attempt("answer a final read", partial(read, proxy, only=_has_several_slots))
                    self._final_observations(proxy, node)

    def _more_results(self, operations: Sequence[Operation], ended: float) -> dict[str, Any]:
        about = "every slot has exactly one owner, which alone stores its keys"
        checks = [named_check("ownership", about, self._misplaced, self._unchecked)]
        moves = self._rebalancer.moves
        in_use = keys_in_use(moves, [operation for operation in operations if operation.invoked < ended])
        if self._rebalances:
            count = sum(map(len, in_use))
            note = f"{count:,} moves of keys in use, in {len({move.begin for move in moves}):,} plans"
            if not count and self._rebalancer.obstacle:
                note += f"; last obstacle: {self._rebalancer.obstacle}"
            check = named_check("moves", "slots moved while clients used their keys", [])
            checks.append(check | {"verdict": "ok" if count else "unknown", "note": note})
        found = [move._asdict() | {"keys": keys} for move, keys in zip(moves, in_use, strict=True)]
        return {"checks": checks, "moves": found}


def new_run(plan: Plan, target: Target, progress: ProgressCallback) -> Run:
    """Return the kind of run that suits ``target``."""
    return ShardedRun(plan, target, progress) if isinstance(target, ShardedTarget) else Run(plan, target, progress)


def _is_owned(owners: Sequence[int], shard: int, key: str) -> bool:
    return owners[slot_of(key)] == shard


def _is_in_shard(owners: Sequence[int], shard: int, keys: list[str]) -> bool:
    return _is_owned(owners, shard, keys[0]) and not _has_several_slots(keys)


def _has_several_slots(keys: list[str]) -> bool:
    return len({*map(slot_of, keys)}) > 1


def keys_in_use(moves: Sequence[Move], operations: Sequence[Operation]) -> list[list[str]]:
    """Return for each move the keys of its slots that had an acknowledged write before it began, and an acknowledged
    operation after it ended. Only such keys show whether the move carried the data along. A key of the history
    that stands for several, such as a bank, counts if one of those has moved.
    """
    written: dict[str, float] = {}
    used: dict[str, float] = {}
    slots: dict[str, list[int]] = {}
    for operation in operations:
        if operation.outcome == "ok":
            if operation.key not in slots:
                slots[operation.key] = [*map(slot_of, FINAL_READS[operation.model].keys(operation.key))]
            used[operation.key] = max(used.get(operation.key, 0.0), operation.invoked)
            if operation.action not in {"read", "observe"}:
                written[operation.key] = min(written.get(operation.key, operation.completed), operation.completed)
    return [
        [
            key
            for key in sorted(written)
            if written[key] <= move.begin
            and move.end <= used[key]
            and any(move.first <= slot <= move.last for slot in slots[key])
        ]
        for move in moves
    ]
