"""The expiry workload: an expired key must never reappear, and no key may expire much too early or too late.

Each key has one writer, which sets a short TTL and often tries to extend it at the last moment. Readers read all keys
on all nodes. Each SET starts a numbered generation of the key, so every observation maps to an increasing number: 2n
while generation n exists, and 2n + 1 once it has expired.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final

from chaos.sim.checks import Violation
from chaos.sim.clients import resp
from chaos.sim.member import Member
from chaos.sim.scene import Scene
from raftkv.errors import RaftKVError
from raftkv.machine.batch import PLAIN, Group, encode_group

LIVES_MS: Final = (30, 100, 300)
PROLONGED_MS: Final = 200
EARLY_S: Final = 0.1
"""How early a key may expire, which is the accuracy with which a new leader knows the previous leader's clock."""
LATE_S: Final = 1.5
"""How late a key may expire, because cluster time stands still while there is no leader."""
DATED_S: Final = max(PROLONGED_MS, *LIVES_MS) / 1000
"""Keys that were set before a leader fell back to its own wall clock may expire early. This is the longest TTL."""
LOOKERS_PER_KEEPER: Final = 2


@dataclass(slots=True)
class Mortal:
    """The known state of one expiring key."""

    name: bytes
    asked: int = 0
    """The newest generation that has been requested."""
    known: int = 0
    """The highest acknowledged or observed state: 2n while generation n exists, 2n + 1 once it has expired."""
    kept: bool = False
    """Whether the newest generation has no TTL and no further generation has been requested."""
    spans: dict[int, tuple[float, float]] = field(default_factory=dict)
    """The earliest and latest allowed expiry time of each generation."""

    def learn(self, state: int) -> None:
        """Record an acknowledged or observed state."""
        self.known = max(self.known, state)


class Mortals:
    """The expiring keys that are in use."""

    def __init__(self) -> None:
        self.keys: list[Mortal] = []
        self.made = 0

    def add(self) -> Mortal:
        """Create a new key."""
        self.made += 1
        self.keys.append(Mortal(b"mortal-%d" % self.made))
        return self.keys[-1]


class Asking:
    """Base class of workload clients that run one operation at a time, with random pauses between."""

    def __init__(self, world: Scene, name: str) -> None:
        self.world = world
        self.name = name
        self.rng = Random(f"{world.label}/{name}")  # noqa: S311 -- seeded on purpose
        self.busy = False

    def start(self) -> None:
        """Schedule the first operation after a random delay."""
        self.world.scheduler.after(0.5 * self.rng.random(), self.next)

    def next(self) -> None:
        """Start the next operation."""
        raise NotImplementedError

    def pause(self, mean_s: float) -> None:
        """Schedule the next operation after a random pause."""
        self.busy = False
        self.world.scheduler.after(mean_s * self.rng.expovariate(1.0), self._go_on)

    def _go_on(self) -> None:
        if not self.world.draining:
            self.next()

    def member(self) -> Member | None:
        """Pick a random node, and return it if it is serving clients."""
        member = self.world.members[self.rng.choice(self.world.ids)]
        return member if member.up and not member.replica.core.halted and member.belongs else None


class Looker(Asking):
    """Reads random keys on random nodes, and checks their expiry."""

    def __init__(self, world: Scene, name: str, mortals: Mortals) -> None:
        super().__init__(world, name)
        self.mortals = mortals

    def next(self) -> None:
        member = self.member()
        if member is None or not self.mortals.keys:
            self.pause(0.02)
            return
        self.busy = True
        key = self.rng.choice(self.mortals.keys)
        known, kept, asked, began = key.known, key.kept, key.asked, self.world.scheduler.now

        def done(value: Any, error: RaftKVError | None) -> None:
            if error is None:
                if value is None:
                    self._gone(key, member, known, kept=kept and key.kept and key.asked == asked)
                else:
                    self._there(key, member, known, int(value), began)
                self.world.history.reads += 1
            self.pause(0.004)

        member.read([b"GET", key.name], done)

    def _there(self, key: Mortal, member: Member, known: int, life: int, began: float) -> None:
        if 2 * life < known:
            what = "was seen gone" if known == 2 * life + 1 else f"was followed by {known // 2}"
            raise Violation(
                "came back", f"{self.name} at {member.id}: {key.name.decode()} has life {life}, which {what}"
            )
        latest = key.spans.get(life, (0.0, began))[1]
        if began > latest + LATE_S:
            raise Violation("late", f"{member.id} shows {key.name.decode()} {began - latest:.3f} s after its time")
        key.learn(2 * life)

    def _gone(self, key: Mortal, member: Member, known: int, *, kept: bool) -> None:
        now = self.world.scheduler.now
        if kept:
            raise Violation("early", f"{key.name.decode()} is gone at {member.id}, and was to live for ever")
        if known and known % 2 == 0 and key.asked == known // 2:
            earliest = key.spans[key.asked][0]
            if now < earliest - EARLY_S and self.world.dated_s < earliest - DATED_S:
                raise Violation("early", f"{key.name.decode()} is gone at {member.id} {earliest - now:.3f} s too early")
        key.learn(known | 1)


class Keeper(Asking):
    """Writes one key, and switches to a new key after a write of unknown outcome."""

    def __init__(self, world: Scene, name: str, mortals: Mortals) -> None:
        super().__init__(world, name)
        self.mortals = mortals
        self.key = mortals.add()

    def next(self) -> None:
        key, life_ms = self.key, self.rng.choice(LIVES_MS)
        key.asked += 1
        key.kept = False
        life, now = key.asked, self.world.scheduler.now
        key.spans[life] = now + life_ms / 1000, float("inf")

        def born(_reply: object, _known: int) -> None:
            end = self.world.scheduler.now + life_ms / 1000
            key.spans[life] = key.spans[life][0], end
            key.learn(2 * life)
            delay = max(0.0, life_ms / 1000 + self.rng.uniform(-0.012, 0.002))
            self.world.scheduler.after(delay, self.rng.choice((self._persist, self._prolong, self._replace, self.next)))

        self._write([b"SET", key.name, b"%d" % life, b"PX", b"%d" % life_ms], born)

    def _persist(self) -> None:
        key, life = self.key, self.key.asked
        key.spans[life] = key.spans[life][0], float("inf")

        def done(reply: object, known: int) -> None:
            self._kept(life, known, was_there=reply == 1)
            key.kept = reply == 1
            self.pause(0.05)

        self._write([b"PERSIST", key.name], done)

    def _prolong(self) -> None:
        key, life, now = self.key, self.key.asked, self.world.scheduler.now
        earliest = key.spans[life][0]
        key.spans[life] = earliest, float("inf")

        def done(reply: object, known: int) -> None:
            self._kept(life, known, was_there=reply == 1)
            if reply == 1:
                length_s = PROLONGED_MS / 1000
                key.spans[life] = now + length_s, self.world.scheduler.now + length_s
            self.pause(0.2)

        self._write([b"PEXPIRE", key.name, b"%d" % PROLONGED_MS], done)

    def _replace(self) -> None:
        key, life = self.key, self.key.asked
        key.asked += 1

        def done(reply: object, known: int) -> None:
            there = reply is not None
            if there and key.known == 2 * life + 1:
                raise Violation("came back", f"{key.name.decode()} was seen gone in life {life}, and SET XX found it")
            self._kept(life, known, was_there=there)
            if there:
                key.learn(2 * life + 2)
            key.kept = there
            self.pause(0.05)

        self._write([b"SET", key.name, b"%d" % (life + 1), b"XX"], done)

    def _kept(self, life: int, known: int, *, was_there: bool) -> None:
        """Check and record whether a write found the key. ``known`` is the key's known state when the write
        was sent.
        """
        if was_there and known > 2 * life:
            raise Violation("came back", f"{self.key.name.decode()} was seen gone in life {life}, and a write found it")
        if not was_there:
            self.key.learn(2 * life + 1)

    def _write(self, words: list[bytes], done: Callable[[Any, int], None]) -> None:
        """Retry until the write succeeds. ``done`` gets the reply and the key's known state when the write was sent."""
        asked = self.member()
        member = asked and self.world.members.get(asked.replica.core.engine.leader_id)
        if self.world.draining or member is None or not member.up:
            self._try_again(words, done)
            return
        self.busy = True
        known = self.key.known

        def answered(result: Any, error: RaftKVError | None) -> None:
            self.busy = False
            if error is None:
                self.world.history.acknowledged += 1
                self.world.history.last_acknowledged_s = self.world.scheduler.now
                done(result[0], known)
            elif error.definite:
                self._try_again(words, done)
            else:
                self.world.history.unknown += 1
                self.mortals.keys.remove(self.key)
                self.key = self.mortals.add()
                self.pause(0.02)

        member.propose(encode_group(Group(PLAIN, 0, 1, resp(*words))), answered)

    def _try_again(self, words: list[bytes], done: Callable[[Any, int], None]) -> None:
        if not self.world.draining:
            self.world.scheduler.after(0.005 + 0.01 * self.rng.random(), self._write, words, done)


def expiring_clients(world: Scene, keepers: int) -> list[Asking]:
    """Return the given number of writers, and several readers for each."""
    mortals = Mortals()
    found: list[Asking] = [Keeper(world, f"keeper-{number}", mortals) for number in range(keepers)]
    return found + [Looker(world, f"looker-{number}", mortals) for number in range(LOOKERS_PER_KEEPER * keepers)]
