"""A run in which eventual databases are created, spread and moved amid faults, while any node takes their writes.

Clients send each write to a random node, often of the wrong shard. Whichever node acknowledges it must not lose it.
The exception is a write whose disk is later replaced, because it may have been on no other.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from random import Random
from typing import Any, Final, NamedTuple

from chaos.sim.profiles import Profile
from chaos.sim.shards.administrator import Administrator
from chaos.sim.shards.group import ShardNode
from chaos.sim.shards.simulation import REBALANCE_S, ShardedSimulation, scaled_down
from chaos.sim.simulation import Result, run_checked
from raftkv.commands.registry import Argv, Context
from raftkv.errors import RaftKVError
from raftkv.eventual.disk_format import VERSION, encode_entry, replay
from raftkv.eventual.held_slots import HeldSlots
from raftkv.eventual.replication import EventualReplicator, Limits
from raftkv.eventual.runner import EventualRunner
from raftkv.eventual.store import Store
from raftkv.eventual.timestamps import REPLICA_BYTES
from raftkv.machine.batch import encode_group
from raftkv.machine.modes import modes_group
from raftkv.server.shards import Change, MakeEventual
from raftkv.store.slots import key_slot
from raftkv.util.callbacks import ignore

EXISTING: Final = 9
"""It is eventual before the first shard is added."""
CREATED: Final = 10
TAGS: Final = [b"{e%d}" % number for number in range(3)]
STEP_S: Final = 0.03
WRITE_S: Final = 0.003
LATENCIES_S: Final = (0.001, 0.02, 0.15)
"""Each link picks one, so that eventual writes can be slower than the Raft log."""
SPREADING_SHARE: Final = 0.5
STRAY_SHARE: Final = 0.3
LIMITS: Final = Limits(drain_threshold=20, drain_batch=10, chunk_cells=20)
"""Scaled down, so that full syncs coincide with moves."""


@dataclass
class _Files:
    """What one disk holds of the eventual databases."""

    entries: list[bytes] = field(default_factory=list)
    synced: int = 0
    slots: bytes | None = None


class _Write(NamedTuple):
    disk: str
    name: bytes
    value: bytes


class EventualMember:
    """The eventual databases of one process. Each crash loses what was not synced."""

    def __init__(self, world: EventualShardsSimulation, node: ShardNode) -> None:
        self.node, self._world, self._incarnation = node, world, node.incarnation
        self._files = files = world.files[node.key]
        self.store = Store(world.rng.randbytes(REPLICA_BYTES), node.wall_ms)
        self.store.format = VERSION
        del files.entries[files.synced :]
        for entry in files.entries:
            replay(self.store, entry)
        self.replicator = EventualReplicator(self.store, self._send, self._append, LIMITS)
        self.runner = EventualRunner(self.store, self.replicator.publish, strict=True)
        self.held = node.control.eventual_moves.held = HeldSlots(
            self.runner,
            self.replicator,
            node.machine,
            node.id,
            node.disk_id,
            lambda: {item.node_id: item.disk for item in node.replica.membership.applied.members},
            files.slots,
            partial(setattr, files, "slots"),
            self._sync,
        )
        self.links: dict[str, tuple[EventualMember, float]] = {}
        """Each connected peer, with the latency of the link."""
        node.machine.shards.on_eventual_keys, node.machine.on_modes = self.held.install, self._open
        self._open()
        node.later(STEP_S * world.rng.random(), self._step)

    @property
    def is_running(self) -> bool:
        return self.node.up and self.node.incarnation == self._incarnation

    def _open(self) -> None:
        for number in self.node.machine.eventual:
            self.store.open(number)
        self.held.refresh()

    def _append(self, records: list[bytes]) -> None:
        self._files.entries.append(encode_entry(records))

    def _sync(self) -> None:
        self._files.synced = len(self._files.entries)

    def _step(self) -> None:
        node, now = self.node, self.node.monotonic()
        node.later(STEP_S, self._step)
        self.replicator.set_members({*node.replica.membership.latest.ids} - {node.id}, now)
        for name in sorted({*self.replicator.peers, *self.links}):
            self._update_link(name)
        if self.held.is_behind:
            self.held.refresh()
        self.replicator.collect_garbage(now)
        self.replicator.step(now)

    def _update_link(self, name: str) -> None:
        own, other, reaches = self.node.id, self._world.members.get(name), self.node.group.network.reaches
        is_up = other is not None and other.is_running and reaches(own, name) and reaches(name, own)
        is_up = is_up and other is not None and name in self.replicator.peers and own in other.replicator.peers
        if (link := self.links.get(name)) is not None and not (is_up and link[0] is other):
            for end, peer in (self, name), (link[0], own):
                end.links.pop(peer, None)
                end.replicator.link(peer, False, end.node.monotonic())
        elif link is None and is_up and other is not None and own not in other.links:
            latency_s = self._world.rng.choice(LATENCIES_S)
            self.links[name], other.links[own] = (other, latency_s), (self, latency_s)
            for end, peer in (self, name), (other, own):
                end.replicator.link(peer, True, end.node.monotonic())

    def _send(self, name: str, data: bytes) -> bool:
        if (link := self.links.get(name)) is not None:
            self._world.scheduler.after(link[1], self._deliver, name, link, data)
        return link is not None

    def _deliver(self, name: str, link: tuple[EventualMember, float], data: bytes) -> None:
        if self.links.get(name) is link and (other := link[0]).is_running:
            other.replicator.receive(self.node.id, data, other.node.monotonic())

    def run(self, database: int, argv: Argv, *, writes: bool) -> Any:
        """Run a command as the server does, and return its reply. A write is synced before that."""
        if database not in self.store.views or not self.node.is_serving or self.held.refusal():
            return RaftKVError("it does not serve the database")
        self.held.select(database, writes=writes)
        keyspace = self.store.keyspace
        keyspace.now_ms = self.store.clock.now_ms
        (reply,) = self.runner.run(Context(keyspace, database, 0, self._world.rng, self.runner), [argv])
        self.runner.finish(database)
        if writes and not isinstance(reply, RaftKVError):
            self._sync()
        return reply


class _Spreader(Administrator):
    """Also spreads the two databases."""

    def choose(self) -> Change:
        directory = self._world.ownership.directory
        left = [number for number in (EXISTING, CREATED) if number not in directory.by_slot]
        if left and len(directory.live_shards) > 1 and self._rng.random() < SPREADING_SHARE:
            return MakeEventual(self._rng.choice(left))
        return super().choose()


class EventualShardsSimulation(ShardedSimulation):
    """Three shards with the ordinary clients, and with sets, lists and counters in eventual databases."""

    def __init__(self, seed: int, profile: Profile, nodes: int) -> None:
        self.rng = Random(f"{seed}/{profile.name}/eventual")  # noqa: S311 -- seeded on purpose
        self.files: defaultdict[str, _Files] = defaultdict(_Files)
        self.members: dict[str, EventualMember] = {}
        super().__init__(seed, profile, nodes, 3)
        self.administrator = _Spreader(self, tuple(map(key_slot, TAGS)))
        self._writes: defaultdict[tuple[int, bytes], list[_Write]] = defaultdict(list)
        self._serial = count()

    def on_boot(self, node: ShardNode) -> None:
        self.members[node.id] = EventualMember(self, node)

    def start(self) -> None:
        def linearizable() -> Iterator[str]:
            if (leader := self.groups[0].leader()) is not None:
                leader.propose(encode_group(modes_group([EXISTING])), ignore)
            yield from (node.id for node in self.groups[0].nodes if EXISTING not in node.machine.eventual)

        super().start()
        self._await(REBALANCE_S, "no progress", linearizable)
        self._write()

    def _write(self) -> None:
        if self.draining:
            return
        self.scheduler.after(WRITE_S, self._write)
        rng, value = self.rng, b"%d" % next(self._serial)
        tag = rng.choice(TAGS)
        owner = self._group(self.ownership.owner(key_slot(tag)))
        node = rng.choice((rng.choice(self.groups) if rng.random() < STRAY_SHARE else owner).nodes)
        if (member := self.members.get(node.id)) is None or not member.is_running:
            return
        database, name = rng.choice((EXISTING, CREATED)), rng.choice((b"SADD", b"SADD", b"SREM", b"RPUSH", b"INCRBY"))
        key = tag + (b"SADD" if name == b"SREM" else name)
        if name == b"SREM":
            elements = member.run(database, [b"SRANDMEMBER", key], writes=False)
            value = elements if isinstance(elements, bytes) else value
        if not isinstance(member.run(database, [name, key, value], writes=True), RaftKVError):
            self._writes[database, key].append(_Write(node.key, name, value))
            node.group.guards["eventual_writes"] += 1
            node.group.guards["eventual_writes_without_leader"] += not node.replica.leader_id

    def _rebalance_again(self) -> None:
        def unspread() -> Iterator[str]:
            directory, administrator = self.ownership.directory, self.administrator
            if len(directory.spread or ()) < 2:
                if not (administrator.is_busy or directory.is_busy):
                    administrator.request(administrator.choose())
                yield administrator.last_error

        self._await(2 * REBALANCE_S, "spreading stuck", unspread)
        self.await_rebalance()
        super()._rebalance_again()

    def drain(self) -> None:
        super().drain()
        self._await(self.profile.drain_s, "eventual write lost", self._differences)

    def _differences(self) -> Iterator[str]:
        nodes = [node for group in self.groups for node in group.nodes]
        disks = {node.key for node in nodes}
        for (database, key), writes in sorted(self._writes.items()):
            for node in nodes:
                view = self.members[node.id].store.views.get(database)
                value = None if view is None else view.raw(key)
                if node.cluster_id != self.ownership.owner(key_slot(key)):
                    problem = "" if value is None else "it keeps a copy"
                else:
                    problem = _compare(writes, disks, value)
                if problem:
                    yield f"{key!r} in database {database} of {node.id}: {problem}"
                    return


def _compare(writes: list[_Write], disks: set[str], value: Any) -> str:
    """Return how a value differs from the acknowledged writes, if it does."""
    kept = [write for write in writes if write.disk in disks]
    if writes[0].name == b"INCRBY":
        least, most = (sum(int(write.value) for write in some) for some in (kept, writes))
        return "" if least <= int(value or 0) <= most else f"{value!r} is not from {least} to {most}"
    found = Counter(value or ())
    added = {write.value for write in kept if write.name != b"SREM"}
    missing = added - {write.value for write in writes if write.name == b"SREM"} - found.keys()
    extra = [item for item in found if found[item] > 1] + [
        w.value for w in kept if w.name == b"SREM" and w.value in found
    ]
    return f"it lacks {sorted(missing)[:5]}, and repeats or revives {extra[:5]}" if missing or extra else ""


def simulate_eventual_shards(seed: int, profile: Profile, nodes: int) -> Result:
    """Run and check one simulation."""
    return run_checked(partial(EventualShardsSimulation, seed, profile, nodes), 60, scaled_down(seed, profile, nodes))
