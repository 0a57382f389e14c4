"""Adds or removes a placement rule (:mod:`raftkv.store.placement`). Such a change moves no data.

1. The directory proposes the new rules. No plan can start until step 4.
2. The shards that lose keys adopt them, and so stop serving those keys. Each then checks that it holds none.
3. The directory makes the new rules final, or withdraws them if a check has failed.
4. All shards adopt the final rules, and the directory drops the proposal.

A shard gains keys only in step 4, so no key ever has two owners. Each step follows from the directory, so a new leader of
shard 0 simply goes on.
"""

from __future__ import annotations

from itertools import combinations
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from raftkv.branches.table import headers_of
from raftkv.commands.args import printable_arg
from raftkv.errors import BusyError, CommandError, RaftKVError
from raftkv.machine.components import control_group
from raftkv.machine.shards.directory import Directory
from raftkv.machine.shards.locks import EVERYTHING
from raftkv.machine.shards.orders import SetDirectory
from raftkv.machine.shards.placing import PLACEMENT, Adopt
from raftkv.serialization import encode_msgpack
from raftkv.server.shards.gossip import Gossip, name_shard
from raftkv.server.shards.messages import ADOPT, FIND_STRANDED, Place, Unplace
from raftkv.server.shards.mover import TRANSACTIONS_S
from raftkv.server.shards.preflight import find_compaction_rule
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.rpc import Rpc
from raftkv.server.shards.sizes import KEYS_PER_STEP
from raftkv.server.shards.transactions.lock_queue import LockQueue
from raftkv.server.shards.view import ClusterView
from raftkv.store.extensions import extension_slot_bytes
from raftkv.store.placement import Placement, PlacementRule
from raftkv.store.slots import SLOTS

NAMES_MAX: Final = 64
"""The most prefixes and databases in all rules. Every key is compared with each prefix."""
SEARCH_S: Final = 60.0
RETRY_S: Final = 0.1
IDLE_S: Final = 1.0


def rule_named(rules: tuple[PlacementRule, ...], change: Place | Unplace) -> PlacementRule | None:
    """Return the rule that has all the prefixes and databases of a change, if there is one."""
    names = {*change.prefixes, *change.databases}
    return next((rule for rule in rules if names <= {*rule.prefixes, *rule.databases}), None)


def _check_rules(placement: Placement, eventual: tuple[int, ...]) -> None:
    databases = [number for rule in placement.rules for number in rule.databases]
    if len(placement.prefixes) + len(databases) > NAMES_MAX:
        raise CommandError(f"at most {NAMES_MAX} prefixes and databases can be placed")
    for shorter, longer in combinations(sorted(prefix for prefix, _ in placement.prefixes), 2):
        if longer.startswith(shorter):
            raise CommandError(f"the prefixes '{printable_arg(shorter)}' and '{printable_arg(longer)}' overlap")
    for number in databases:
        if databases.count(number) > 1:
            raise CommandError(f"database {number} already has a rule")
        if number in eventual:
            raise CommandError(f"database {number} is eventual, so it cannot be placed")


class Placer:
    """Plans and drives a change of the rules on the leader of shard 0, and takes part in it on every leader."""

    def __init__(self, replica: Replica, view: ClusterView, rpc: Rpc, gossip: Gossip, queue: LockQueue) -> None:
        self._replica, self._view, self._rpc, self._gossip, self._queue = replica, view, rpc, gossip, queue
        self.errors: list[str] = []
        """What is holding up the change."""
        rpc.register_steps(ADOPT, self.adopt)
        rpc.register_steps(FIND_STRANDED, self._find_stranded)

    # ------------------------------------------------------------ shard 0
    async def plan(self, change: Place | Unplace, owners: list[int]) -> tuple[PlacementRule, ...]:
        """Return the rules with one added or removed. Raises CommandError if that is not possible."""
        replica, directory = self._replica, self._replica.state.directory
        rules = replica.machine.keyspace.placement.rules
        if replica.state.number is not None and (branches := headers_of(replica.machine.keyspace)):
            raise CommandError(f"the rules cannot change while {branches[0]} exists; remove it with BRANCH.DROP")
        if isinstance(change, Unplace):
            if (named := rule_named(rules, change)) is None:
                raise CommandError(
                    "no rule has exactly these prefixes and databases; RAFT.SHARDS STATUS lists the rules"
                )
            rules, gatherer = tuple(rule for rule in rules if rule != named), owners[named.slot]
        else:
            taken, gatherer = {rule.slot for rule in rules}, change.target
            if (slot := next((at for at in range(SLOTS) if owners[at] == gatherer and at not in taken), None)) is None:
                raise CommandError(f"shard {gatherer} owns no slot that a rule could use")
            rules = (*rules, PlacementRule(slot, change.prefixes, change.databases))
            _check_rules(Placement(rules), replica.machine.eventual)
        for shard in [] if replica.state.number is None else directory.live_shards:
            if stranded := await self._rpc.request(shard.number, FIND_STRANDED, rules, SEARCH_S):
                raise CommandError(
                    f"shard {shard.number} holds {stranded}, which could belong to another shard, and a rule moves no "
                    f"keys; nothing was done. Remove that data, or move the slots 0-{SLOTS - 1} to shard {gatherer}, "
                    "repeat this command, and rebalance"
                )
        return rules

    async def run(self) -> None:
        """Carry out the proposals of the directory, for as long as this node leads shard 0."""
        replica = self._replica
        while True:
            if replica.state.directory.placing is UNSET:
                self.errors = []
                await self._view.changed.wait(IDLE_S)
                continue
            try:
                await replica.barrier()
                before = replica.state.directory
                if (after := await self._advance(before)) != before:
                    await replica.commit(SetDirectory(replace(after, revision=before.revision + 1)))
            except RaftKVError as error:
                self.errors = [f"the placement rules cannot change yet: {error.message}"]
                await replica.sleep(RETRY_S)

    async def _advance(self, directory: Directory) -> Directory:
        if (proposed := directory.placing) is UNSET:
            return directory
        final, shards = directory.placement or (), [shard.number for shard in directory.live_shards]
        if proposed == final:
            await self._have_adopt(shards, Adopt(directory.revision, final))
            return replace(directory, placing=UNSET)
        (changed,) = {*proposed} ^ {*final}
        holder = await self._owner_of(changed.slot, shards)
        losers = [holder] if changed in final else [number for number in shards if number != holder]
        await self._have_adopt(losers, Adopt(directory.revision, proposed))
        for number in losers:
            if stranded := await self._rpc.request(number, FIND_STRANDED, proposed, SEARCH_S):
                self._replica.log.warning("placement change withdrawn", reason=f"shard {number} holds {stranded}")
                return replace(directory, placing=final)
        self._replica.log.info("placement rules changed", rules=len(proposed))
        return replace(directory, placement=proposed or UNSET)

    async def _owner_of(self, slot: int, shards: list[int]) -> int:
        """Ask the shards, because the view of a new leader may be outdated."""
        for number in shards:
            if any(item.first <= slot <= item.last for item in (await self._gossip.describe(number)).report.ranges):
                return number
        raise BusyError(f"no shard has taken slot {slot} yet")

    async def _have_adopt(self, shards: list[int], order: Adopt) -> None:
        for number in shards:
            try:
                await self._rpc.request(number, ADOPT, order)
            except RaftKVError as error:
                raise name_shard(number, error) from None

    # ------------------------------------------------------------ every shard
    async def adopt(self, order: Adopt) -> None:
        """Log an order, once the transactions across shards have released their locks."""
        is_new = order.rules != self._replica.machine.keyspace.placement.rules
        release = await self._queue.turn(EVERYTHING, TRANSACTIONS_S) if is_new else None
        try:
            await self._replica.commit_group(control_group(PLACEMENT, encode_msgpack(order)))
        finally:
            if release is not None:
                release()

    async def _divided_compaction_rule(self, new: Placement) -> str:
        old = Placement(self._replica.state.directory.placement or ())
        return await find_compaction_rule(
            self._replica, lambda db, one, other: old[db](one) == old[db](other) and new[db](one) != new[db](other)
        )

    async def _find_stranded(self, rules: tuple[PlacementRule, ...]) -> str:
        """Describe any data that this shard holds, but does not own under ``rules``. Other work runs between the steps."""
        now_ms, placement = await self._replica.barrier(), Placement(rules)
        machine, state, work = self._replica.machine, self._replica.state, 0
        if branches := headers_of(machine.keyspace):  # it was created after the plan
            return str(branches[0])
        for slot in range(SLOTS):
            if not state.is_valid:
                raise BusyError("this node's state is being replaced")
            keyspace, owners = machine.keyspace, state.map.owners
            for number, database in enumerate(keyspace.databases):
                for key in database.bucket(slot) if database.size else ():
                    if owners[placement[number](key)] != state.number:
                        return f"the key '{printable_arg(key)}' of database {number}"
                    work += 1
            if keyspace.extensions and owners[slot] != state.number and extension_slot_bytes(keyspace, slot):
                return "the history of a deleted key"
            if (work := work + 1) >= KEYS_PER_STEP:
                work = 0
                await self._replica.sleep(0)
        if pair := await self._divided_compaction_rule(placement):
            if machine.keyspace.placement.rules == rules:  # it was created after the first search
                return f"the compaction rule from {pair}"
            raise CommandError(
                f"the compaction rule from {pair} would end, because its series would be in two slots; nothing was done. "
                "Delete it first, or give both series one hash tag and prefix"
            )
        # A result does not record its key, so a retry is certain to find it only on a shard that has all keys.
        if (
            state.map.owners.count(state.number or 0) < SLOTS
            and (left_ms := machine.idempotency.last_retry_ms() - now_ms) > 0
        ):
            return f"idempotency keys for another {-(-left_ms // 1000)} s"
        return ""
