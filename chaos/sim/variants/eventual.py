"""Simulates eventual database replicas under link failures and crashes, in virtual time.

All replication logic is production code (:mod:`raftkv.eventual`). This module simulates the links, the wall clocks and
log loss on power failure. At the end, all replicas must have converged, no increment may be lost, and all tombstones
must have been collected.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Iterable, Sequence
from random import Random
from typing import Any, Final, cast

import raftkv.commands  # noqa: F401 -- fills the table
from chaos.sim.checkers.invariants import Violation
from chaos.sim.profiles import Profile
from chaos.sim.simulation import Result
from raftkv.commands.registry import Argv, Context
from raftkv.eventual.disk_format import VERSION, encode_entry, replay
from raftkv.eventual.operations import EncodedOperation
from raftkv.eventual.recent_keys import LIMIT_MIN, RecentKeys
from raftkv.eventual.replication import EventualReplicator, Limits
from raftkv.eventual.runner import EventualRunner
from raftkv.eventual.store import Store
from raftkv.eventual.stripes import STRIPES
from raftkv.protocol.replies import Reply
from raftkv.store.keyspace import type_name

DATABASE: Final = 1
JUMP_MS: Final = 70_000
"""A clock jump beyond the skew that peers tolerate."""
STEP_S: Final = 0.005
BEGAN_MS: Final = 1_700_000_000_000
KILLS: Final = frozenset({"kill", "kill_leader"})
POWER_CUTS: Final = frozenset({"power", "power_all", "power_at_operation"})
"""Fault kinds that may lose the tail of a log. Kinds other than these, kills and clock jumps break or heal a link."""
PACKING_CHANCE: Final = 0.3
"""The probability that a member packs a random container in a step."""
TAIL: Final = (0, 0, 1, 5)
"""The possible numbers of entries lost in a power cut."""
DRAIN_S: Final = 20.0
KEYS: Final = "abcdefgh"
MEMBERS: Final = "xyz"
REFUSED_EVERY: Final = 8
"""One in this many rounds of writes includes a transaction that is rolled back."""
UNPACKED_LIMITS: Final = (2, 0, LIMIT_MIN)
"""The limit on unpacked containers, by node number. With 0, they are packed after every capture."""


class WallClock:
    """The shared wall clock. Each node adds its own skew."""

    def __init__(self) -> None:
        self.ms = BEGAN_MS


class Node:
    """A simulated node that runs commands on eventually consistent data but does not replicate them (:class:`Member`
    adds that). A restart creates a new instance.
    """

    incarnations = 0

    def __init__(
        self, wall: WallClock, name: int = 0, skew_ms: int = 0, *, strict: bool = False, form: int = VERSION
    ) -> None:
        self.name = name
        self.wall = wall
        self.skew_ms = skew_ms
        replica = bytes([name]) + self.next_incarnation().to_bytes(5, "big")
        self.store = Store(replica, lambda: wall.ms + self.skew_ms)
        self.store.format = form
        self.store.open(DATABASE).recent = RecentKeys(UNPACKED_LIMITS[name % len(UNPACKED_LIMITS)])
        self.runner = EventualRunner(self.store, self.on_operations, strict=strict)
        self.commands = 0

    def next_incarnation(self) -> int:
        """Return a number that no earlier start of any node has used. It is part of the CRDT replica id, which must be
        new after each restart.
        """
        Node.incarnations += 1
        return Node.incarnations

    def on_operations(self, records: list[EncodedOperation]) -> None:
        """Receive the operations that local commands produced."""
        raise NotImplementedError

    def run(self, *args: Any) -> Reply:
        """Run one command and return its reply."""
        return self.transaction([args])[0]

    def transaction(self, commands: Iterable[Sequence[Any]]) -> list[Reply]:
        """Run the commands and return their replies. Their changes become CRDT operations for replication only after
        the last command, all together.
        """
        replies = self.runner.run(self.context(), encoded(commands))
        self.runner.finish(DATABASE)
        return replies

    def multi(self, commands: Iterable[Sequence[Any]]) -> Reply:
        """Run the commands as MULTI/EXEC does, and return its reply."""
        reply = self.runner.run_transaction(self.context(), encoded(commands))
        self.runner.finish(DATABASE)
        return reply

    def context(self) -> Context:
        """Return the context for the next request."""
        keyspace = self.store.keyspace
        keyspace.now_ms = self.store.clock.now_ms
        self.commands += 1
        rng = Random(self.commands)  # noqa: S311 -- seeded on purpose
        return Context(keyspace, DATABASE, self.commands, rng, self.runner)

    # ---------------------------------------------------------------- inspection
    def content(self) -> dict[bytes, Any]:
        """Return each key's value and expiry time, as clients see them."""
        view = self.store.views[DATABASE]
        self.store.keyspace.now_ms = self.store.clock.now_ms
        return {key: (plain(view.raw(key)), view.expire_at(key)) for key in list(view.keys())}

    def digests(self) -> list[bytes | None]:
        """Return the digest of each stripe (a range of hash slots) that has ever held data."""
        return [self.store.digest(stripe) for stripe in range(STRIPES) if self.store.seen[stripe]]


def encoded(commands: Iterable[Sequence[Any]]) -> list[Argv]:
    """Return the commands with every word as bytes."""
    return [[word if isinstance(word, bytes) else str(word).encode() for word in args] for args in commands]


def plain(value: Any) -> tuple[str, Any]:
    """Return (type, content) in canonical form. The order of sets and hashes is not part of the converged state."""
    kind = type_name(value)
    if kind == "hash":
        return kind, sorted(value.items())
    if kind == "zset":
        return kind, list(value.items())
    return kind, value if kind == "string" else sorted(value) if kind == "set" else list(value)


class Member(Node):
    """A simulated node that also replicates with its peers. After a restart, it restores its state from ``entries``,
    the log that it wrote before.
    """

    def __init__(self, world: EventualSimulation, name: str, entries: Sequence[bytes] = ()) -> None:
        super().__init__(world.wall, world.names.index(name), form=world.form)
        self.world = world
        self.id = name
        self.entries: list[bytes] = []
        for entry in entries:
            replay(self.store, entry)
            self.entries.append(entry)
        self.exchange = EventualReplicator(self.store, self._send, self._write, world.limits)
        self.exchange.set_members([item for item in world.names if item != name], world.now)

    def on_operations(self, records: list[EncodedOperation]) -> None:
        self.exchange.publish(records)

    def _write(self, records: list[bytes]) -> None:
        self.entries.append(encode_entry(records, self.store.format))

    def _send(self, peer: str, data: bytes) -> bool:
        return self.world.send(self.id, peer, data)


class EventualSimulation:
    """A simulated cluster of eventual replicas in virtual time. Each link delivers in order until it breaks."""

    def __init__(
        self, seed: object, nodes: int = 3, latency_s: float = 0.002, form: int = VERSION, **limits: Any
    ) -> None:
        self.form = form
        """The format that members write when they start."""
        self.random = Random(str(seed))  # noqa: S311 -- seeded on purpose
        self._packing = Random(f"{seed}/packing")  # noqa: S311 -- seeded on purpose
        self.wall = WallClock()
        self.now = 0.0
        self.latency_s = latency_s
        self.messages = 0
        self.names = tuple(f"n{number}" for number in range(1, nodes + 1))
        self.limits = Limits(**{"check_s": 0.5, "chunk_cells": 4} | limits)
        self.links: dict[tuple[str, str], deque[tuple[float, bytes]]] = {
            (a, b): deque() for a in self.names for b in self.names if a != b
        }
        self.cut = set(self.links)
        self.members = {name: Member(self, name) for name in self.names}
        for a, b in list(self.links):
            self.heal(a, b)

    # ---------------------------------------------------------------- links
    def send(self, a: str, b: str, data: bytes) -> bool:
        """Queue ``data`` from ``a`` to ``b``. Return False if the link is down."""
        if (a, b) in self.cut:
            return False
        self.links[a, b].append((self.now + self.latency_s, data))
        return True

    def sever(self, a: str, b: str) -> None:
        """Cut the link in both directions, losing the messages in flight."""
        for one, other in ((a, b), (b, a)):
            if (one, other) not in self.cut:
                self.cut.add((one, other))
                self.links[one, other].clear()
                self.members[one].exchange.link(other, False, self.now)

    def heal(self, a: str, b: str) -> None:
        """Restore the link in both directions."""
        if (a, b) in self.cut or (b, a) in self.cut:
            self.cut -= {(a, b), (b, a)}
            for one, other in ((a, b), (b, a)):
                self.members[one].exchange.link(other, True, self.now)

    def crash(self, name: str, lost: Iterable[int] = TAIL) -> None:
        """Restart a node, dropping entries from the end of its log. Their number is picked at random from ``lost``."""
        old = self.members[name]
        others = [item for item in self.names if item != name]
        up = [other for other in others if (name, other) not in self.cut]
        for item in others:
            self.sever(name, item)
        kept = len(old.entries) - self.random.choice(list(lost))
        self.members[name] = Member(self, name, old.entries[: max(kept, 0)])
        self.members[name].skew_ms = old.skew_ms
        for item in up:
            self.heal(name, item)

    def replace(self, name: str) -> None:
        """Remove a member from the cluster and add one with an empty disk in its place, not yet connected."""
        others = [item for item in self.names if item != name]
        for other in others:
            self.sever(name, other)
            exchange = self.members[other].exchange
            staying = [peer for peer in exchange.peers if peer != name]
            exchange.set_members(staying, self.now)
            exchange.set_members([*staying, name], self.now)
        self.members[name] = Member(self, name)

    # ---------------------------------------------------------------- time
    def step(self, seconds: float = STEP_S) -> None:
        """Advance time, deliver due messages and step every member."""
        self.now += seconds
        self.wall.ms += int(seconds * 1000)
        for (a, b), waiting in self.links.items():
            while waiting and waiting[0][0] <= self.now:
                self.messages += 1
                self.members[b].exchange.receive(a, waiting.popleft()[1], self.now)
        for member in self.members.values():
            member.exchange.step(self.now)
            while member.exchange.collect_garbage(self.now):
                pass
            view = member.store.views[DATABASE]
            if view.recent and self._packing.random() < PACKING_CHANCE:  # also during a full sync
                view.pack(self._packing.choice(list(view.recent)))

    def settle(self, seconds: float = 8.0) -> None:
        """Heal all links and run for ``seconds``."""
        for a, b in self.links:
            self.heal(a, b)
        until = self.now + seconds
        while self.now < until:
            self.step()


def command(random: Random) -> tuple[Any, ...]:
    """Return a random write command."""
    key, member, number = random.choice(KEYS), random.choice(MEMBERS), random.randint(-3, 9)
    return random.choice(
        (
            ("SET", key, number),
            ("SET", key, member, "PX", random.choice((50, 2000))),
            ("INCRBY", key, number),
            ("DEL", key),
            ("RPUSH", key, member),
            ("LPUSH", key, member),
            ("LPOP", key),
            ("LSET", key, 0, member),
            ("LREM", key, 0, member),
            ("SADD", key, member),
            ("SREM", key, member),
            ("HSET", key, member, number),
            ("HINCRBY", key, member, number),
            ("HDEL", key, member),
            ("ZADD", key, number, member),
            ("ZINCRBY", key, number, member),
            ("ZREM", key, member),
            ("PEXPIRE", key, 1000),
            ("PERSIST", key),
            ("RENAME", key, random.choice(KEYS)),
            ("FLUSHDB",),
        )
    )


# ------------------------------------------------------------------ raftkv sim --engine eventual
class _Run:
    """One simulation run of eventually consistent replication, determined by a seed and a :class:`Profile`.

    The profile supplies the kinds and rate of faults, the latency, the clock skew, the number of clients and their
    think time.
    """

    def __init__(self, seed: int, profile: Profile, nodes: int, only: frozenset[int] | None) -> None:
        self.profile = profile
        self.only = only
        self.world = EventualSimulation(
            f"{profile.name}/{seed}",
            nodes,
            max(profile.latency_s, 0.001),
            drain_threshold=(3, 50, 10_000)[seed % 3],
            drain_delay_s=0.01,
            chunk_cells=(8, 32)[seed // 2 % 2],
            grace_s=0.3,
            retained_bytes=(64 << 20, 2000)[seed % 2],
        )
        self.fault_rng = Random(f"{profile.name}/{seed}/faults")  # noqa: S311 -- seeded on purpose
        for member in self.world.members.values():
            member.skew_ms = self.fault_rng.randint(-profile.skew_ms, profile.skew_ms)
        self.result = Result(seed, profile.name, nodes)
        self.counted = 0
        self.complete = True
        """Whether no power cut has happened, so that no write may have been lost."""

    def _note(self, text: str) -> None:
        self.result.notes.append(f"{self.world.now:9.3f} {text}")

    def _write(self) -> None:
        world, random = self.world, self.world.random
        member = world.members[random.choice(world.names)]
        args = command(random)
        if args != ("FLUSHDB",):
            member.run(*args)
        if self.counted % REFUSED_EVERY == 0:  # if it left a trace, the final check would count too much
            member.multi([args, ("INCRBY", "{counted}", 1), ("SADD", "{counted}in", "refused"), ("MOVE", "a", 0)])
        self.counted += 1
        member.run("INCRBY", "{counted}", 1)
        member.run("SADD", "{counted}in", self.counted)
        self.result.acknowledged += 3

    def _inject_fault(self, number: int) -> None:
        """Inject fault ``number``, unless the run is restricted to other faults, as it is during shrinking. A skipped
        fault still draws its random numbers, so that the later faults stay the same.
        """
        world, faults = self.world, self.profile.faults
        kind = self.fault_rng.choices(list(faults), list(faults.values()))[0]
        a, b = self.fault_rng.sample(world.names, 2)
        heals = self.fault_rng.random() < 0.4
        jump_ms = self.fault_rng.choice((-JUMP_MS, JUMP_MS))
        if self.only is not None and number not in self.only:
            return
        self.result.faults[kind] += 1
        self.result.done[number] = world.now
        if kind in KILLS or kind in POWER_CUTS:
            self.complete = self.complete and kind in KILLS
            self._note(f"fault {number}: {kind} {a}")
            world.crash(a, TAIL if kind in POWER_CUTS else (0,))
        elif kind == "clock_jump":
            world.members[a].skew_ms = 0 if heals else jump_ms
            self._note(f"fault {number}: {kind} {a} {world.members[a].skew_ms} ms")
        else:
            self._note(f"fault {number}: {'link back' if heals else kind} {a}-{b}")
            (world.heal if heals else world.sever)(a, b)

    def play(self) -> None:
        """Run the fault phase, heal everything, and check convergence. Raises Violation."""
        world, profile = self.world, self.profile
        pace_s = profile.think_s / max(profile.clients, 1)
        write_at = fault_at = 0.0
        number = 0
        while world.now < profile.storm_s:
            while write_at <= world.now:
                write_at += pace_s
                self._write()
            while profile.faults and fault_at <= world.now:
                fault_at += profile.fault_gap_s * self.fault_rng.expovariate(1.0)
                number += 1
                self._inject_fault(number)
            world.step()
        self._note("healed")
        healed = world.now
        for member in world.members.values():
            member.skew_ms = 0
        world.wall.ms += (
            2 * JUMP_MS
        )  # later than any skewed clock, so no timestamp is refused and all nodes see the same keys as expired
        # A full sync sends one tiny chunk per step, and each member may have to merge one from each of the others.
        full_sync_s = self.counted / world.limits.chunk_cells * STEP_S
        abandoned: set[tuple[str, str]] = set()
        while not self._has_converged():
            # The return of an abandoned member forces another full sync, which is sent and then merged. Each pair of
            # members gets that time only once, so members that keep abandoning each other still miss the deadline.
            for name, other in sorted(self._abandoned() - abandoned):
                abandoned.add((name, other))
                self._note(f"{name} has abandoned {other}")
            within_s = DRAIN_S + (len(world.names) ** 2 + 2 * len(abandoned)) * full_sync_s
            if world.now - healed > within_s:
                raise Violation("differ", f"members differ {within_s:.0f} s after all links were healed")
            world.settle(0.5)
        self.result.recovery_s = world.now - healed
        self._final_check()

    def _abandoned(self) -> set[tuple[str, str]]:
        """Return the pairs of members of which the first has stopped keeping tombstones for the second."""
        return {
            (name, other)
            for name, member in self.world.members.items()
            for other, presence in member.exchange.retention.members.items()
            if presence.stage == "abandoned"
        }

    def _has_converged(self) -> bool:
        members = self.world.members.values()
        return (
            len({tuple(member.digests()) for member in members}) == 1
            and not any(member.store.tombstones for member in members)
            and all(member.exchange.pending(peer) == 0 for member in members for peer in member.exchange.peers.values())
        )

    def _final_check(self) -> None:
        contents = [member.content() for member in self.world.members.values()]
        if any(content != contents[0] for content in contents):
            raise Violation("shown", "members have the same digests, but different keys")
        repaired = sum(member.exchange.counters.repaired for member in self.world.members.values())
        if repaired:
            raise Violation(
                "repaired", f"{repaired} stripes differed although both sides had received the same operations"
            )
        member = next(iter(self.world.members.values()))
        total, added = (
            int(cast("Any", member.run(*args)) or 0) for args in (("GET", "{counted}"), ("SCARD", "{counted}in"))
        )
        if self.complete and not total == added == self.counted:
            raise Violation(
                "lost", f"{self.counted} increments were made: the counter is {total}, and the set has {added} elements"
            )


def simulate_eventual(seed: int, profile: Profile, nodes: int, only_faults: frozenset[int] | None) -> Result:
    """Run one deterministic simulation of eventual replication."""
    Node.incarnations = 0
    run = _Run(seed, profile, nodes, only_faults)
    result = run.result
    try:
        run.play()
    except Violation as violation:
        result.violation = str(violation)
    except Exception as error:  # noqa: BLE001 -- any exception in the code under test is a finding
        result.violation = f"exception: {type(error).__name__}: {error}"
    world = run.world
    result.virtual_s, result.messages = world.now, world.messages
    result.steps = int(world.now / STEP_S)
    contents = repr([sorted(member.content().items()) for member in world.members.values()])
    result.trace_hash = hashlib.blake2b(f"{contents}{result.notes}".encode(), digest_size=16).hexdigest()
    return result
