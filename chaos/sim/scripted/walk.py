"""Tests a simulated cluster with random sequences of script commands. A sequence that finds a violation can be saved
and replayed as a golden script (:mod:`chaos.sim.script`).

Unlike ``raftkv sim``, which models realistic timing, such a random walk allows anything at any time: messages arrive in
any order, twice, late or never, one clock runs while another stands still, and syncs complete at arbitrary times. A
failing walk is minimized by hand.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from random import Random
from typing import Final

from chaos.sim.script import Block, play, prepared
from chaos.sim.scripted.cluster import ScriptedMember
from chaos.sim.scripted.verbs import Script, ScriptError

NODES_MAX: Final = 6
DOWN_MAX: Final = 1
IN_FLIGHT_MAX: Final = 120
ROT_ENTRIES: Final = 3
"""The durable entries required after a corrupted first record, so that it cannot be mistaken for a torn tail."""


@dataclass(slots=True)
class Walk:
    """The result of one random simulation run: the script commands that it executed and the violations that
    it found.
    """

    commands: list[str]
    violations: list[str]
    applied: int = 0
    """The highest entry that any node applied."""
    repairs: int = 0
    """How many times a node quarantined corrupt data."""


class Walker:
    """Generates random commands for a simulation script, such as delivering a message or crashing a node.

    The caller skips the commands that are not valid at the moment.
    """

    def __init__(self, script: Script, rng: Random) -> None:
        self.script = script
        self.rng = rng
        self.written = 0
        self.moves: dict[Callable[[], str], int] = {
            self.deliver: 1600,
            self.lose: 20,
            self.repeat: 20,
            self.advance: 90,
            self.write: 80,
            self.read: 30,
            self.crash: 10,
            self.restart: 30,
            self.stall: 20,
            self.sync: 40,
            self.snapshot: 10,
            self.transfer: 8,
            self.partition: 5,
            self.change: 12,
        }
        if script.stage.disks:
            self.moves |= {self.rot: 30, self.bridge: 6}

    def next(self) -> str:
        """Return a random script command, or an empty string if the chosen action has nothing to do."""
        if len(self.script.stage.network.flights) > IN_FLIGHT_MAX:
            return "drop"
        return self.rng.choices(list(self.moves), list(self.moves.values()))[0]()

    def node(self, fits: Callable[[ScriptedMember], bool] = lambda member: member.up) -> str:
        """Return a random node that satisfies ``fits``, or "none"."""
        found = [member.id for member in self.script.stage.members.values() if fits(member)]
        return self.rng.choice(found) if found else "none"

    def leader(self) -> str:
        """Return a node that considers itself the leader, or else any running node."""
        name = self.node(lambda member: member.up and member.replica.core.is_leader)
        return name if name != "none" else self.node()

    def message(self) -> str:
        """Pick a random message in flight, usually the oldest on its link. Return the text that names the message in a
        script command, such as ``n1->n2 nth=1``.
        """
        flights = self.script.stage.network.flights
        if not flights:
            return "none->none"
        flight = self.rng.choice(flights)
        same = [
            other
            for other in flights
            if (other.source, other.target, other.held) == (flight.source, flight.target, flight.held)
        ]
        nth = 1 if self.rng.random() < 0.7 else self.rng.randrange(len(same)) + 1
        return f"{'held ' * flight.held}{flight.source}->{flight.target} nth={nth}"

    def deliver(self) -> str:
        return f"deliver {self.message()}"

    def lose(self) -> str:
        return f"drop {self.message()}"

    def repeat(self) -> str:
        return f"duplicate {self.message()}"

    def advance(self) -> str:
        return f"advance {self.node()} {self.rng.choice((5, 20, 60, 200, 450))}"

    def write(self) -> str:
        self.written += 1
        return f"propose {self.leader()} SET x {self.written}"

    def read(self) -> str:
        return f"read {self.node()} GET y"

    def crash(self) -> str:
        down = sum(not member.up for member in self.script.stage.members.values())
        return f"crash {self.node()}{self.rng.choice((' power', ''))}" if down < DOWN_MAX else ""

    def restart(self) -> str:
        return f"restart {self.node(lambda member: not member.up)}"

    def rot(self) -> str:
        return f"rot {self.node(lambda member: not member.up and member.durable_index() >= member.log.first_index + ROT_ENTRIES)}"

    def bridge(self) -> str:
        """Return a partition in which one node is connected to both sides."""
        names = list(self.script.stage.members)
        self.rng.shuffle(names)
        at = self.rng.randrange(1, len(names) + 1)
        return f"partition {' '.join(names[:at])} | {' '.join([names[0], *names[at:]])}"

    def stall(self) -> str:
        return f"stall {self.node()}"

    def sync(self) -> str:
        return f"sync {self.node()}"

    def snapshot(self) -> str:
        return f"snapshot {self.node()}"

    def transfer(self) -> str:
        return f"transfer {self.leader()} {self.node()}"

    def partition(self) -> str:
        names = list(self.script.stage.members)
        self.rng.shuffle(names)
        at = self.rng.randrange(len(names))
        return f"partition {' '.join(names[:at])} | {' '.join(names[at:])}" if at else "heal"

    def change(self) -> str:
        names = self.script.stage.members
        if self.rng.random() < 0.3 and len(names) < NODES_MAX:
            return f"join n{len(names) + 1}"
        return f"{self.rng.choice(('add', 'promote', 'remove'))} {self.leader()} {self.node(lambda _: True)}"


def walk(seed: int, steps: int, off: str = "", *, disks: bool = False, distant: bool = False) -> Walk:
    """Run ``steps`` random script commands on a simulated cluster, stopping at the first invariant violation.

    ``off`` names a safety mechanism to disable (:mod:`chaos.sim.faults.guards`). With ``disks``, nodes register their
    disk ids and disks get corrupted. ``distant`` nodes overlap read rounds and use follower reads.
    """
    rng = Random(f"walk/{'disks/' * disks}{seed}")  # noqa: S311 -- seeded on purpose
    nodes, batch, chunk = rng.choice((1, 3, 3, 4, 5)), rng.choice((1, 64)), rng.choice((150, 1500))
    walked = Walk([f"off {off}"] if off else [], [])
    walked.commands.append(f"cluster nodes={nodes} {'disks ' * disks}{'distant ' * distant}batch={batch} chunk={chunk}")
    with ExitStack() as stack:
        script = prepared(stack)
        for command in walked.commands:
            play(script, Block([], [command], [], 0))
        walker = Walker(script, rng)
        for _ in range(steps):
            command = walker.next()
            if not command:
                continue
            try:
                outcome = play(script, Block([], [command], [], 0))
            except ScriptError:
                continue
            walked.commands.append(command)
            walked.violations = [line.strip() for line in outcome if "VIOLATION" in line]
            if walked.violations:
                break
        walked.applied = script.stage.checks.highest
        walked.repairs = sum(member.generation - 1 for member in script.stage.members.values())
    return walked
