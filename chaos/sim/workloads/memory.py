"""The cache workload: eviction, refused writes and mass expiry under ``maxmemory``, during a profile's faults.

The leader chooses the keys to evict with the production :class:`~raftkv.server.memory.MemoryBudget`, which is created
anew at each start of a node. The workload reports these violations:

* ``above maxmemory``: an entry left memory use far above the limit.
* ``expiry behind``: the number of keys with a TTL grew while expired keys awaited removal, or some remain at the end.
* ``memory state``: after an entry, replicas differ in their key count or memory limit state.
* ``wrong victim``: an acknowledged key without a TTL was evicted under a policy other than ``allkeys-*``.
* ``refused write``: a write that was refused with OOM, or rolled back, took effect.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any, Final

from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.member import SimMember
from chaos.sim.cluster.sim_cluster import SimCluster
from chaos.sim.workloads.sequential import SequentialClient
from raftkv.config import Settings
from raftkv.errors import OutOfMemoryError, RaftKVError
from raftkv.machine.batch import PLAIN, TXN, Group, encode_group, header
from raftkv.machine.expiry import WORK_PER_ENTRY
from raftkv.machine.machine import GroupResult, StateMachine
from raftkv.machine.shards.guard import SlotError
from raftkv.protocol.encoder import encode_commands
from raftkv.server.memory import SLACK_BYTES_MIN, MemoryBudget
from raftkv.store.keyspace import Database
from raftkv.versions import LATEST, V4

POLICIES: Final = ("noeviction", "allkeys-lru", "volatile-lru", "allkeys-lfu", "volatile-ttl", "allkeys-random")
"""The eviction policies. The seed selects one per run."""
WIDE_BYTES: Final = 50_000
WIDE_WRITES: Final = 40
"""A pipeline of this many wide values is several times the memory limit."""
BURST_KEYS: Final = 3 * WORK_PER_ENTRY // 2
EXCESS_BYTES_MAX: Final = 3 * SLACK_BYTES_MIN // 2 + 2 * WIDE_BYTES + 2 * 250 * BURST_KEYS
"""The allowed excess: the limit's slack, one transaction, and the ordinary writes of the entries in flight."""
LATE_MS: Final = 1000
REPLY_TIMEOUT_S: Final = 0.5
"""A client sends its next request after this long, even without a reply."""
WIDE_SCRIPT: Final = b"redis.call('SETRANGE', KEYS[1], ARGV[1], 'x') return redis.call('PEXPIRE', KEYS[1], ARGV[2])"
REFUSED_SCRIPT: Final = (
    b"redis.call('SET', KEYS[1], 'v') redis.call('SETRANGE', KEYS[2], 2000, 'x') redis.call('DEL', KEYS[2]) "
    b"redis.call('TDIGEST.CREATE', KEYS[2], 'COMPRESSION', 1000000000)"
)
"""Creates one key, and grows and deletes a protected one, before it exceeds a limit and is rolled back."""
LIBRARY: Final = b"#!lua name=cache\nredis.register_function('keep', function(_, _, size, ttl, idle) %b end)"
WORKING: Final = b"return (ttl >= 0 or size > 1000) and idle"
BROKEN: Final = (b"error('broken')", b"while true do end")


def _draw_keys(database: Database, count: int, rng: Random) -> list[bytes]:
    """Sample eviction candidates independently of PYTHONHASHSEED, so that a seed replays in any process."""
    keys = [key for slot in database.used_slots() for key in database.bucket(slot)]
    return rng.sample(keys, min(count, len(keys)))


class MemoryChecks:
    """Enforces ``maxmemory`` on each simulated node, and checks the node's memory use after every entry it applies."""

    def __init__(self, world: SimCluster) -> None:
        self.world = world
        self.policy = "function:keep" if world.profile.eviction_function else POLICIES[world.seed % len(POLICIES)]
        self.kept: list[bytes] = []
        """Acknowledged keys without a deadline."""
        self.refused: list[bytes] = []
        self._budgets: dict[str, tuple[StateMachine, MemoryBudget]] = {}
        self._states: dict[int, tuple[str, object]] = {}
        """For each index: the node that applied the entry first, and the resulting state."""

    def clients(self) -> list[SequentialClient]:
        """Return the clients that fill the cache, or an empty list if this simulation runs without ``maxmemory``."""
        count = 2 if self.world.profile.maxmemory else 0
        return [CacheClient(self.world, f"cache-{number}", self) for number in range(count)]

    def budget_of(self, member: SimMember) -> MemoryBudget:
        """Return the :class:`MemoryBudget` that enforces ``maxmemory`` on the simulated node ``member``.

        The first call after each start of the node creates the budget. From then on, memory use is checked after every
        entry that the node applies.
        """
        machine, known = member.machine, self._budgets.get(member.id)
        if known is not None and known[0] is machine:
            return known[1]
        settings = Settings(maxmemory=str(self.world.profile.maxmemory), maxmemory_policy=self.policy)
        budget = MemoryBudget(settings, machine, dict, 1 << 30, Random(member.rng.random()))  # noqa: S311 -- seeded on purpose
        budget.draw_keys = _draw_keys
        self._budgets[member.id] = machine, budget
        vars(machine)["apply"] = partial(self._apply, member, budget, machine.apply)
        return budget

    def _apply(
        self,
        member: SimMember,
        budget: MemoryBudget,
        apply: Callable[[int, bytes], list[GroupResult]],
        index: int,
        entry: bytes,
    ) -> list[GroupResult]:
        machine = member.machine
        deadlines = machine.keyspace[0].expires_count
        results = apply(index, entry)
        database = machine.keyspace[0]
        if entry[1] >= V4 and database.due_keys(1) and database.expires_count > deadlines:
            text = f"entry {index} takes {member.id} from {deadlines} to {database.expires_count} deadlines"
            raise Violation("expiry behind", f"{text}, and leaves expired keys")
        state = database.size, machine.memory.packed()
        first, expected = self._states.setdefault(index, (member.id, state))
        if state != expected:
            raise Violation("memory state", f"after entry {index} {member.id} has {state}, {first} had {expected}")
        budget.refresh(int(1000 * member.monotonic()))
        if budget.used > budget.limit + EXCESS_BYTES_MAX:
            raise Violation("above maxmemory", f"{member.id} uses {budget.used} of {budget.limit} after entry {index}")
        return results

    def check_final_state(self, leader: SimMember) -> None:
        """Check expiry, evictions and refused writes at the end of the run."""
        database, due_ms = leader.machine.keyspace[0], leader.machine.next_expiry_ms
        if self.kept and due_ms is not None and due_ms < leader.serving.time.wall_ms() - LATE_MS:
            raise Violation("expiry behind", f"{leader.id} still holds a key that expired at {due_ms}")
        self.check_keys(lambda key: database.raw(key) is not None)

    def check_keys(self, exists: Callable[[bytes], bool]) -> None:
        """Check evictions and refused writes."""
        for key in () if self.policy.startswith("allkeys") else self.kept:
            if not exists(key):
                raise Violation("wrong victim", f"{key.decode()} has no TTL, but was evicted under {self.policy}")
        for key in self.refused:
            if exists(key):
                raise Violation("refused write", f"{key.decode()} exists, although its write was refused")


class CacheClient(SequentialClient):
    """A simulated client that fills a cache limited by ``maxmemory``.

    The client proposes each request directly on the leader, as one log entry. As in production, the leader's eviction
    decisions come before the request.
    """

    def __init__(self, world: SimCluster, name: str, checks: MemoryChecks) -> None:
        super().__init__(world, name)
        self._checks = checks
        self._keys = self._requests = 0
        self._planned: list[Callable[[], tuple[int, list[list[bytes]]]]] = []
        """Requests to send back to back, so that no tick comes between them."""

    def next(self) -> None:
        for member in self.world.members.values():
            if member.up:
                self._checks.budget_of(member)
        self._read()
        leader = self.world.leader()
        if leader is None or leader.log.term_at(leader.replica.core.applied) != leader.replica.core.term:
            self.pause(0.02)
            return
        self.busy = True
        self._requests += 1
        if not self._planned:
            plans = [self._keep], [self._wide], [self._scripts], [self._transaction], [self._burst] * 3
            (self._planned,) = self.rng.choices(plans, (16, 4, 2, 4, 1))
            if self.world.profile.eviction_function and (self._requests == 1 or self.rng.random() < 0.2):
                self._planned.append(self._change_function)
            elif self.world.profile.eviction_function and self._checks.kept and self.rng.random() < 0.2:
                self._planned.append(self._rolled_back)
        self.world.scheduler.after(REPLY_TIMEOUT_S, self._finish, self._requests)
        leader.later(0.0, self._propose, leader, *self._planned.pop()(), self._requests)

    def _read(self) -> None:
        """Read a key on a random node. Only that node records the access, so the nodes' LRU/LFU data differ."""

        def done(_value: object, error: RaftKVError | None) -> None:
            self.world.history.reads += error is None

        member = self.member()
        if member is not None and self._checks.kept:
            member.read([b"GET", self.rng.choice(self._checks.kept)], done)

    # ------------------------------------------------------------ requests
    def _key(self) -> bytes:
        self._keys += 1
        return b"%s:%d" % (self.name.encode(), self._keys)

    def _ttl(self) -> bytes:
        return b"%d" % self.rng.choice((20, 100, 300))

    def _change_function(self) -> tuple[int, list[list[bytes]]]:
        (body,) = self.rng.choices((WORKING, *BROKEN, None), (9, 1, 1, 1))
        return PLAIN, [[b"FUNCTION", b"LOAD", b"REPLACE", LIBRARY % body] if body else [b"FUNCTION", b"FLUSH"]]

    def _rolled_back(self) -> tuple[int, list[list[bytes]]]:
        kept = self.rng.choice(self._checks.kept[-5:])
        return PLAIN, [[b"EVAL", REFUSED_SCRIPT, b"2", b"%b-%d" % (kept, self._requests), kept]]

    def _keep(self) -> tuple[int, list[list[bytes]]]:
        return PLAIN, [[b"SET", self._key(), b"kept"]]

    def _wide(self) -> tuple[int, list[list[bytes]]]:
        """Build a pipeline that creates one large value with a TTL and copies it many times. Copies inherit the TTL, so
        all these keys expire even if some of the writes are refused.
        """
        source = self._key()
        copies = [[b"COPY", source, self._key()] for _ in range(WIDE_WRITES)]
        return PLAIN, [[b"SETRANGE", source, b"%d" % WIDE_BYTES, b"x"], [b"PEXPIRE", source, self._ttl()], *copies]

    def _scripts(self) -> tuple[int, list[list[bytes]]]:
        arguments = b"%d" % WIDE_BYTES, self._ttl()
        return PLAIN, [[b"EVAL", WIDE_SCRIPT, b"1", self._key(), *arguments] for _ in range(WIDE_WRITES)]

    def _transaction(self) -> tuple[int, list[list[bytes]]]:
        key = self._key()
        return TXN, [[b"SETBIT", key, b"%d" % (8 * WIDE_BYTES), b"1"], [b"PEXPIRE", key, self._ttl()]]

    def _burst(self) -> tuple[int, list[list[bytes]]]:
        return PLAIN, [[b"PSETEX", self._key(), b"1", b"v"] for _ in range(BURST_KEYS)]

    # ------------------------------------------------------------ at the leader
    def _propose(self, leader: SimMember, kind: int, commands: list[list[bytes]], number: int) -> None:
        if not leader.replica.core.is_leader:
            return
        data = encode_commands(commands)
        preface = self._checks.budget_of(leader).directives(int(1000 * leader.monotonic()), len(data))
        orders, release = preface or ([], lambda: None)

        def applied(results: Any, error: RaftKVError | None) -> None:
            release()
            if error is None:
                self._note(commands, results[-1])
            self.world.scheduler.after(0.0, self._finish, number)

        groups = [*orders, Group(kind, 0, len(commands), data)]
        entry = header(leader.serving.time.wall_ms(), LATEST) + b"".join(map(encode_group, groups))
        leader.replica.propose(entry, applied)

    def _note(self, commands: list[list[bytes]], replies: Any) -> None:
        history = self.world.history
        history.acknowledged += 1
        history.last_acknowledged_s = self.world.scheduler.now
        for argv, reply in zip(commands, replies, strict=True) if isinstance(replies, list) else ():
            if argv[:2] == [b"EVAL", REFUSED_SCRIPT]:
                self._checks.refused.append(argv[3])
                self.world.guards["rolled_back_scripts"] += "rolled back" in str(reply)
            elif isinstance(reply, OutOfMemoryError):
                self._checks.refused.append(argv[2] if argv[0] == b"COPY" else argv[1])
            elif argv[0] == b"SET" and not isinstance(reply, SlotError):
                self._checks.kept.append(argv[1])

    def _finish(self, number: int) -> None:
        if self.busy and number == self._requests:
            self.pause(0.001 if self._planned else self.world.profile.think_s)
