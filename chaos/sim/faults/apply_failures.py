"""A deliberately buggy command, and the fault that sends it.

``SIM.BUG key when how attempts member ...`` sets two keys, but fails on the named members. ``when`` says whether it
fails before, between or after the two writes. ``how`` selects an exception, running out of memory or a process kill.
Each named member fails its first ``attempts`` attempts to apply the command, or all of them if that is 0. With ``slow``,
it stands for a script that takes ``attempts`` times 12 seconds there, or never ends. The command exists only during a
simulation.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import count
from random import Random
from typing import Any, Final
from unittest import mock

from chaos.disk import Killed
from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.member import SimMember
from chaos.sim.cluster.sim_cluster import SimCluster
from chaos.sim.faults.basic import InjectedFault
from raftkv.commands.registry import TABLE, Argv, Context
from raftkv.consensus.repair import slow_scripts
from raftkv.errors import RaftKVError
from raftkv.machine.batch import PLAIN, TXN, Group, encode_group
from raftkv.machine.quarantine import clear_group
from raftkv.machine.shards.guard import SlotError
from raftkv.protocol.encoder import encode_command
from raftkv.protocol.replies import Reply

NAME: Final = b"SIM.BUG"
WHEN: Final = ("before", "during", "after")
HOW: Final = ("exception", "memory", "kill", "slow")
WEIGHTS: Final = (3, 1, 1, 0)
"""How often each is drawn. tests/simulation/test_slow_scripts.py changes that."""
RESTART_S: Final = 0.2
SLOW_S: Final = 12
TIME_LIMIT_S: Final = 60
LISTEN_S: Final = 0.05
OPERATOR_S: Final = 0.2


@contextmanager
def buggy_command() -> Iterator[None]:
    """Add SIM.BUG to the command table."""
    attempts: Counter[tuple[str, bytes]] = Counter()

    def run(context: Context, argv: Argv) -> Reply:
        member, (_, key, when, how, limit, *victims) = SimMember.running, argv
        assert member is not None
        attempts[member.id, key] += 1
        is_victim = _is_victim(member, victims)
        fails = is_victim and (not int(limit) or attempts[member.id, key] <= int(limit))
        for moment, suffix in zip(WHEN, (b":1", b":2", None), strict=True):
            if how == b"slow":
                if is_victim and when == moment.encode() and context.keyspace is member.machine.keyspace:
                    _run_for(member, int(limit) * SLOW_S or TIME_LIMIT_S)
            elif fails and when == moment.encode():
                raise _failure(member, how.decode())
            if suffix is not None:
                context.db.set(key + suffix, b"1")
        return 1

    try:
        with (
            mock.patch.dict(TABLE, {NAME: replace(TABLE[b"APPEND"], name=NAME.decode(), function=run, arity=-5)}),
            mock.patch.object(slow_scripts, "LISTEN_S", LISTEN_S),
        ):
            yield
    finally:
        SimMember.running = None  # otherwise this reference keeps the whole run in memory


def _is_victim(member: SimMember, victims: Sequence[bytes]) -> bool:
    return member.id.encode() in victims


def _run_for(member: SimMember, seconds: int) -> None:
    """Call the member's watchdog as a script does. Raises ScriptInterruptedError."""
    scripts = member.replica.apply_recovery.scripts
    scripts.cpu_s, scripts.limit_s = count().__next__, TIME_LIMIT_S
    check = scripts.watch_logged()
    for _ in range(seconds):
        check(0)


def kill_script(member: SimMember) -> None:
    """Send SCRIPT KILL to a member."""
    if member.up:
        member.call(member.replica.apply_recovery.kill_script)


def _follow_runbook(world: SimCluster) -> None:
    """From now on, abort an entry that all members have given up on, if one has lost its record in a power cut."""
    world.scheduler.after(OPERATOR_S, _follow_runbook, world)
    leader, members = world.leader(), [world.members[node_id] for node_id in world.ids]
    reasons = [member.replica.core.apply_paused if member.up else "" for member in members]
    if leader is not None and any("an earlier process" in reason for reason in reasons):
        recovery = leader.replica.apply_recovery
        if all(f"entry {recovery.paused_at}: it failed at" in reason for reason in reasons):
            leader.call(recovery.force_abort, recovery.paused_at, lambda _result, _error: None)


def _failure(member: SimMember, how: str) -> BaseException:
    if how == "kill":
        member.world.scheduler.after(0.0, member.world.plan_restart, member, RESTART_S)
        return Killed()
    return MemoryError() if how == "memory" else ValueError("injected bug")


@dataclass
class BuggyRequest:
    """A request of three commands: INCR, the deliberately failing command SIM.BUG, and another INCR.

    It is sent as a transaction if ``atomic`` is set, and otherwise as a pipeline.
    """

    key: bytes
    when: str
    how: str
    victims: Sequence[str]
    attempts: int = 0
    atomic: bool = False
    outcome: list[Any] = field(default_factory=list)
    """Receives the replies or the error."""

    def send(self, leader: SimMember) -> None:
        args = (self.when, self.how, str(self.attempts), *self.victims)
        bug = encode_command([NAME, self.key, *(word.encode() for word in args)])
        data = encode_command([b"INCR", self.key + b":first"]) + bug + encode_command([b"INCR", self.key + b":last"])
        group = encode_group(Group(TXN if self.atomic else PLAIN, 0, 3, data))
        leader.propose(group, lambda result, error: self.outcome.append(error or result))

    def check(self, member: SimMember) -> None:
        """Raise Violation unless the keys on ``member`` agree with the reply to this request. No command or transaction
        may be partly applied.
        """
        keys = [self.key + suffix for suffix in (b":first", b":1", b":2", b":last")]
        found = member.query([b"MGET", *keys], member.machine.stamp_ms)
        whole, nothing, skipped = [b"1"] * 4, [None] * 4, [b"1", None, None, b"1"]
        outcome = self.outcome[0] if self.outcome else None
        allowed: list[Any]
        if isinstance(outcome, list) and isinstance(outcome[0], SlotError):
            allowed = [nothing]
        elif isinstance(outcome, list):
            allowed = [skipped] if isinstance(outcome[1], RaftKVError) else [whole]
        elif outcome is not None and outcome.definite:
            allowed = [nothing]
        else:
            allowed = [whole, nothing] if self.atomic else [whole, nothing, skipped]
        if found not in allowed:
            raise Violation("failed apply", f"{self} left {found} on {member.id}")


def bad_command(
    world: SimCluster, rng: Random, tag: bytes = b"", holder: Callable[[], SimMember] | None = None
) -> InjectedFault | None:
    """Send a command that fails on one replica, on several or on all.

    In a sharded cluster, its keys begin with the hash tag ``tag``, and ``holder`` returns a node that has them at the end.
    """
    leader = world.leader()
    if leader is None:
        return None
    everywhere = rng.random() < 0.5
    victims = world.ids if everywhere else rng.sample(world.ids, rng.randrange(1, len(world.ids)))
    request = BuggyRequest(
        b"%sbug%d" % (tag, len(world.final_checks)),
        rng.choice(WHEN),
        rng.choices(HOW, WEIGHTS)[0],
        victims,
        attempts=rng.choice((0, 0, 0, 1, 2)),
        atomic=rng.random() < 0.3,
    )
    if rng.random() < 0.8:  # otherwise the third abort would quarantine the command for the rest of the run
        leader.propose(encode_group(clear_group()), lambda _result, _error: None)
    request.send(leader)
    _follow_runbook(world)
    if request.how == "slow" and rng.random() < 0.5:
        world.scheduler.after(rng.uniform(0.0, 3 * LISTEN_S), kill_script, world.members[rng.choice(world.ids)])
    world.final_checks.append(lambda last_leader: request.check(last_leader if holder is None else holder()))
    return InjectedFault(f"{request.how} {request.when} the write on {', '.join(victims)}", tuple(victims))
