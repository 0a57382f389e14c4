"""The expiry workload: an expired key must never reappear, and no key may expire much too early or too late.

Each key has one writer, which sets a short TTL and often tries to extend it at the last moment. Readers read all keys
on all nodes. Each SET starts a numbered generation of the key, so every observation maps to an increasing number: 2n
while generation n exists, and 2n + 1 once it has expired.

Every other key is a hash whose field has the TTL. Half of those hashes have a second field, which never expires.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.member import SimMember
from chaos.sim.cluster.sim_cluster import SimCluster
from chaos.sim.workloads.sequential import SequentialClient
from raftkv.errors import RaftKVError
from raftkv.machine.batch import PLAIN, Group, encode_group
from raftkv.protocol.encoder import encode_commands

TTLS_MS: Final = (30, 100, 300)
PROLONGED_MS: Final = 200
EARLY_S: Final = 0.1
"""How early a key may expire, which is the accuracy with which a new leader knows the previous leader's clock."""
LATE_S: Final = 1.5
"""How late a key may expire, because cluster time stands still while there is no leader."""
TTL_MAX_S: Final = max(PROLONGED_MS, *TTLS_MS) / 1000
"""The longest TTL that a writer sets. For this long after a leader falls back to its own wall clock, keys may expire
early.
"""
READERS_PER_WRITER: Final = 2
FIELD: Final = b"field"


@dataclass(slots=True)
class ExpiringKey:
    """The known state of one expiring key."""

    name: bytes
    is_field: bool = False
    """Whether the TTL is on a field of the hash at this key."""
    has_permanent_field: bool = False
    requested: int = 0
    """The newest generation that has been requested."""
    known: int = 0
    """The highest acknowledged or observed state: 2n while generation n exists, 2n + 1 once it has expired."""
    is_persistent: bool = False
    """Whether the newest generation has no TTL and no further generation has been requested."""
    spans: dict[int, tuple[float, float]] = field(default_factory=dict)
    """The earliest and latest allowed expiry time of each generation."""

    def learn(self, state: int) -> None:
        """Record that the key has reached ``state``: 2n while its n-th SET is live, and 2n + 1 once that has
        expired.
        """
        self.known = max(self.known, state)

    def get(self) -> list[bytes]:
        """Return the command that reads the generation."""
        return [b"HGET", self.name, FIELD] if self.is_field else [b"GET", self.name]

    def create(self, generation: int, ttl_ms: int) -> list[list[bytes]]:
        """Return the commands that start a generation with a TTL."""
        value, ttl = b"%d" % generation, [b"PX", b"%d" % ttl_ms]
        if not self.is_field:
            return [[b"SET", self.name, value, *ttl]]
        permanent = [[b"HSET", self.name, b"permanent", b""]] if self.has_permanent_field else []
        return [[b"HSETEX", self.name, *ttl, b"FIELDS", b"1", FIELD, value], *permanent]

    def replace(self, generation: int) -> list[bytes]:
        """Return the command that starts a generation without a TTL, if the previous one still exists."""
        if self.is_field:
            return [b"HSETEX", self.name, b"FXX", b"FIELDS", b"1", FIELD, b"%d" % generation]
        return [b"SET", self.name, b"%d" % generation, b"XX"]

    def change_ttl(self, name: bytes, *args: bytes) -> list[bytes]:
        """Return the command ``name``, such as PERSIST, or its counterpart for the field."""
        return [b"H" + name, self.name, *args, b"FIELDS", b"1", FIELD] if self.is_field else [name, self.name, *args]


class ExpiringKeys:
    """The expiring keys that are in use."""

    def __init__(self) -> None:
        self.keys: list[ExpiringKey] = []
        self.created = 0

    def add(self) -> ExpiringKey:
        """Create a new key."""
        self.created += 1
        self.keys.append(ExpiringKey(b"mortal-%d" % self.created, self.created % 2 == 0, self.created % 4 == 0))
        return self.keys[-1]


class ExpiryReader(SequentialClient):
    """Reads random keys on random nodes, and checks their expiry."""

    def __init__(self, world: SimCluster, name: str, expiring: ExpiringKeys) -> None:
        super().__init__(world, name)
        self.expiring = expiring

    def next(self) -> None:
        member = self.member()
        if member is None or not self.expiring.keys:
            self.pause(0.02)
            return
        self.busy = True
        key = self.rng.choice(self.expiring.keys)
        known, kept, asked, began = key.known, key.is_persistent, key.requested, self.world.scheduler.now

        def done(value: Any, error: RaftKVError | None) -> None:
            if error is None:
                if value is None:
                    self._check_absent(key, member, known, kept=kept and key.is_persistent and key.requested == asked)
                else:
                    self._check_present(key, member, known, int(value), began)
                self.world.history.reads += 1
            self.pause(0.004)

        member.read(key.get(), done)

    def _check_present(self, key: ExpiringKey, member: SimMember, known: int, generation: int, began: float) -> None:
        if 2 * generation < known:
            what = (
                "had already been seen as expired"
                if known == 2 * generation + 1
                else f"had been replaced by generation {known // 2}"
            )
            raise Violation(
                "came back",
                f"{self.name} at {member.id}: {key.name.decode()} has generation {generation}, which {what}",
            )
        latest = key.spans.get(generation, (0.0, began))[1]
        if began > latest + LATE_S:
            raise Violation(
                "late", f"{member.id} returns {key.name.decode()} {began - latest:.3f} s after its deadline"
            )
        key.learn(2 * generation)

    def _check_absent(self, key: ExpiringKey, member: SimMember, known: int, *, kept: bool) -> None:
        now = self.world.scheduler.now
        if kept:
            raise Violation("early", f"{key.name.decode()} is missing at {member.id}, but had no TTL")
        if known and known % 2 == 0 and key.requested == known // 2:
            earliest = key.spans[key.requested][0]
            if now < earliest - EARLY_S and self.world.clock_reset_s < earliest - TTL_MAX_S:
                raise Violation("early", f"{key.name.decode()} expired at {member.id} {earliest - now:.3f} s too early")
        key.learn(known | 1)


class ExpiryWriter(SequentialClient):
    """Writes one key, and switches to a new key after a write of unknown outcome."""

    def __init__(self, world: SimCluster, name: str, expiring: ExpiringKeys) -> None:
        super().__init__(world, name)
        self.expiring = expiring
        self.key = expiring.add()

    def next(self) -> None:
        key, ttl_ms = self.key, self.rng.choice(TTLS_MS)
        key.requested += 1
        key.is_persistent = False
        generation, now = key.requested, self.world.scheduler.now
        key.spans[generation] = now + ttl_ms / 1000, float("inf")

        def born(_reply: object, _known: int) -> None:
            end = self.world.scheduler.now + ttl_ms / 1000
            key.spans[generation] = key.spans[generation][0], end
            key.learn(2 * generation)
            delay = max(0.0, ttl_ms / 1000 + self.rng.uniform(-0.012, 0.002))
            self.world.scheduler.after(delay, self.rng.choice((self._persist, self._prolong, self._replace, self.next)))

        self._write(key.create(generation, ttl_ms), born)

    def _persist(self) -> None:
        key, generation = self.key, self.key.requested
        key.spans[generation] = key.spans[generation][0], float("inf")

        def done(reply: object, known: int) -> None:
            self._check_write(generation, known, was_there=reply == 1)
            key.is_persistent = reply == 1
            self.pause(0.05)

        self._write([key.change_ttl(b"PERSIST")], done)

    def _prolong(self) -> None:
        key, generation, now = self.key, self.key.requested, self.world.scheduler.now
        earliest = key.spans[generation][0]
        key.spans[generation] = earliest, float("inf")

        def done(reply: object, known: int) -> None:
            self._check_write(generation, known, was_there=reply == 1)
            if reply == 1:
                length_s = PROLONGED_MS / 1000
                key.spans[generation] = now + length_s, self.world.scheduler.now + length_s
            self.pause(0.2)

        self._write([key.change_ttl(b"PEXPIRE", b"%d" % PROLONGED_MS)], done)

    def _replace(self) -> None:
        key, generation = self.key, self.key.requested
        key.requested += 1

        def done(reply: object, known: int) -> None:
            there = bool(reply)
            if there and key.known == 2 * generation + 1:
                raise Violation(
                    "came back",
                    f"{key.name.decode()} was seen as expired in generation {generation}, but a conditional write found it",
                )
            self._check_write(generation, known, was_there=there)
            if there:
                key.learn(2 * generation + 2)
            key.is_persistent = there
            self.pause(0.05)

        self._write([key.replace(generation + 1)], done)

    def _check_write(self, generation: int, known: int, *, was_there: bool) -> None:
        """Check the reply to a write that tells whether the key still existed (``was_there``) after SET number
        ``generation``.

        Raise Violation if the key existed although a client had already seen it expired. If the key was gone, record
        that it has expired. ``known`` is what clients had seen of the key when the write was sent
        (:attr:`ExpiringKey.known`).
        """
        if was_there and known > 2 * generation:
            raise Violation(
                "came back",
                f"{self.key.name.decode()} was seen as expired in generation {generation}, but a write found it",
            )
        if not was_there:
            self.key.learn(2 * generation + 1)

    def _write(self, commands: list[list[bytes]], done: Callable[[Any, int], None]) -> None:
        """Send a write, and retry it after each definite failure. If the outcome is unknown, switch to a new key.

        On success, ``done`` gets the reply and what clients had seen of the key when the write was sent
        (:attr:`ExpiringKey.known`).
        """
        asked = self.member()
        member = asked and self.world.members.get(asked.replica.core.engine.leader_id)
        if self.world.draining or member is None or not member.up:
            self._try_again(commands, done)
            return
        self.busy = True
        known = self.key.known

        def on_reply(result: Any, error: RaftKVError | None) -> None:
            self.busy = False
            if error is None:
                self.world.history.acknowledged += 1
                self.world.history.last_acknowledged_s = self.world.scheduler.now
                done(result[0][0] if isinstance(result[0], list) else result[0], known)
            elif error.definite:
                self._try_again(commands, done)
            else:
                self.world.history.unknown += 1
                self.expiring.keys.remove(self.key)
                self.key = self.expiring.add()
                self.pause(0.02)

        member.propose(encode_group(Group(PLAIN, 0, len(commands), encode_commands(commands))), on_reply)

    def _try_again(self, commands: list[list[bytes]], done: Callable[[Any, int], None]) -> None:
        if not self.world.draining:
            self.world.scheduler.after(0.005 + 0.01 * self.rng.random(), self._write, commands, done)


def expiring_clients(world: SimCluster, writers: int) -> list[SequentialClient]:
    """Return the given number of writers, and several readers for each."""
    expiring = ExpiringKeys()
    found: list[SequentialClient] = [ExpiryWriter(world, f"keeper-{number}", expiring) for number in range(writers)]
    return found + [ExpiryReader(world, f"looker-{number}", expiring) for number in range(READERS_PER_WRITER * writers)]
