"""The crash matrix of transactions: one transaction at a time, interrupted at each of its steps in turn.

A step is a message that is sent or arrives, or an order that is submitted, appended, replicated or applied. A case
combines a kind of transaction with an interruption: a role is killed, paused, cut off or cancelled, or else the step is delayed
while something else happens to the keys. Afterwards all orders are logged again, in reverse. The transaction must be
atomic and serializable, apply once however often it is retried, and release its locks in time.

``raftkv sim --engine transactions`` runs the case that ``--seeds`` numbers, at the steps that ``--faults`` numbers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any, Final, Literal, NamedTuple, cast
from unittest import mock

from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.node import Node
from chaos.sim.faults.basic import cut_off
from chaos.sim.profiles import Profile
from chaos.sim.shards.group import ShardGroup, ShardNode
from chaos.sim.shards.simulation import POLL_S, ShardedSimulation, scaled_down
from chaos.sim.shards.transactions.checkers import unfinished_transactions
from chaos.sim.shards.transactions.client import Retry, keys_of
from chaos.sim.shards.transactions.workloads import (
    RENEW_SCRIPT,
    Appender,
    AppendHistory,
    check_lease,
    multi,
    script,
    single,
)
from chaos.sim.simulation import Result, run_checked
from raftkv.commands.registry import Argv
from raftkv.machine.alarms import NOSPACE, clear_command, raise_command
from raftkv.machine.batch import PLAIN, Group, encode_group, tick_group
from raftkv.machine.memory import evict_group
from raftkv.machine.shards.transaction_orders import TransactionOrder, transaction_group
from raftkv.protocol.encoder import encode_commands
from raftkv.server.disk import alarm_group
from raftkv.server.shards import Change, MoveSlots, Transaction
from raftkv.store.pieces import PIECE_BYTES
from raftkv.store.slots import key_slot
from raftkv.util.callbacks import ignore

SHARDS: Final = 3
RELEASE_S: Final = 3.0
"""Locks must be released this soon after an interruption has ended, and every shard has a leader."""
OUTAGE_S: Final = 2.0
"""Longer than the patience of recovery, and than the timeout of a call."""
DELAY_S: Final = 0.5
"""Shorter than both."""
RESTART_S: Final = 0.1
PATIENCE_S: Final = 0.3
"""After this time, a client that can retry does so at another coordinator."""
LEASE_MS: Final = 300
FINISH_S: Final = 15.0
REPLICATION_POLL_S: Final = 0.0002


class Kind(NamedTuple):
    """A kind of transaction. The last of its ``shards`` decides. Shard 1 coordinates, unless a session prevents that."""

    shards: tuple[int, ...]
    form: Literal[
        "multi",
        "watch",
        "script",
        "rename",
        "large rename",
        "lease",
        "lease script",
        "reads",
        "group",
        "free reads",
        "expiry",
    ]
    retry: Retry = "never"


KINDS: Final = {
    "one shard": Kind((2,), "multi"),
    "two shards": Kind((0, 2), "multi"),
    "three shards": Kind((0, 1, 2), "multi"),
    "watch": Kind((0, 2), "watch"),
    "two rounds": Kind((0, 2), "script"),
    "once": Kind((0, 2), "multi", "once"),
    "once on one shard": Kind((2,), "multi", "once"),
    "once in two rounds": Kind((2, 0), "rename", "once"),
    "session": Kind((2, 0), "multi", "session"),
    "session with watch": Kind((0, 2), "watch", "session"),
    "session in two rounds": Kind((0, 2), "rename", "session"),
    "lease": Kind((0, 2), "lease"),
    "lease in two rounds": Kind((0, 2), "lease script"),
    "reads": Kind((0, 2), "reads"),
    "large value": Kind((2, 0), "large rename", "once"),
    "group": Kind((0, 2), "group"),
    "reads without locks": Kind((0, 2), "free reads"),
    "reads at an expiry": Kind((0, 2), "expiry"),
}
ROLES: Final = ("coordinator", "participant", "decider")
FAULTS: Final = (*(f"{fault} {role}" for fault in ("kill", "pause", "isolate") for role in ROLES), "cancel coordinator")
DELAYS: Final = ("late", "orphan", "move participant", "move decider", "snapshot", "alarm")
INTERRUPTIONS: Final = {
    **dict.fromkeys(("multi", "watch", "script"), (*FAULTS, *DELAYS, "read", "write", "rival")),
    "rename": FAULTS + DELAYS,
    **dict.fromkeys(("lease", "lease script"), ("expire", "evict", "flush")),
    "reads": (*FAULTS, *DELAYS, "write", "rival", "stall"),
    "large rename": (*FAULTS, "late", "orphan", "snapshot", "alarm"),
    "group": (*FAULTS, *DELAYS, "read", "write", "rival", "audit"),
    "free reads": (*FAULTS, *DELAYS, "write", "rival", "sweep"),
    "expiry": ("delete",),
}
"""By form. All but the faults delay a step, and use the time for what their names say. An orphan is a late step whose
coordinator is dead. In a stall, it is paused while the keys are written. A sweep writes them one by one, and an
audit reads them at once.
"""
CASES: Final = tuple(
    (name, interruption)
    for name, kind in KINDS.items()
    for interruption in INTERRUPTIONS[kind.form]
    if len(kind.shards) > 1 or "participant" not in interruption
)


def seed_of(kind: str, interruption: str) -> int:
    return CASES.index((kind, interruption)) + 1


class _Client(Appender):
    """Sends its first attempt to ``first``, and has the shard of its last key recognize the retries."""

    first: ShardNode | None = None

    def coordinator(self, cluster_id: str | None = None) -> ShardNode | None:
        return self.first or super().coordinator(cluster_id)

    def home_slot(self, transaction: Transaction) -> int:
        return key_slot(keys_of(transaction)[-1])

    def patience_s(self) -> float:
        return PATIENCE_S


class CrashMatrix(ShardedSimulation):
    """One case of the matrix. Its runs share a cluster, but no keys."""

    ballast_keys = 0

    def __init__(self, seed: int, profile: Profile, nodes: int, only_steps: frozenset[int] | None) -> None:
        super().__init__(seed, profile, nodes, SHARDS, only_steps)
        self._name, self._interruption = CASES[(seed - 1) % len(CASES)]
        self._kind = KINDS[self._name]
        self._names = (b"key-%d" % number for number in count())
        self._clients = count()
        self._done: dict[int, float] = {}
        self._steps_left = self._pending = 0
        self._logged: list[tuple[ShardGroup, TransactionOrder]] = []
        self._keys: list[bytes] = []
        self._ended_s = 0.0
        self._history = AppendHistory(self)
        self._client = self._new_client()
        self._coordinator: ShardNode
        self.tunnels.on_step, self.atomicity.on_order = self._on_step, self._on_order

    def _new_client(self) -> _Client:
        return _Client(self, next(self._clients), self._history)

    def _shard(self, number: int) -> ShardGroup:
        return self.groups[number]

    def _leader(self, number: int) -> ShardNode:
        return cast("ShardNode", self._shard(number).leader())

    def _expect(self) -> Callable[..., None]:
        """Return a callback that the run must wait for."""
        self._pending += 1

        def done(*_result: object) -> None:
            self._pending -= 1

        return done

    # -- phases
    def run(self) -> None:
        self.note("case", self._name, self._interruption)
        self.start()
        for group in self.groups[1:]:
            self._administer(self.administrator.add(group))
            self._settle()
            self.await_rebalance()
        for step in count(1) if self.only_faults is None else sorted(self.only_faults):
            self._done[step] = 0.0
            if not self._run_once(step):
                del self._done[step]
                break
        self.drain()

    def _run_once(self, step: int) -> bool:
        """Interrupt a new transaction at ``step``. Return False if it has fewer steps."""
        self._keys = [self._new_key(shard) for shard in self._kind.shards]
        self._history, earlier, self._logged = AppendHistory(self), self._logged, []
        self._client = self._new_client()
        self._client.joins_groups = self._kind.form in {"group", "free reads", "expiry"}
        home = self._shard(self._kind.shards[-1] if self._kind.retry == "session" else 1)
        self._coordinator = self._client.first = min(home.nodes, key=lambda node: node is home.leader())
        self._steps_left, self._ended_s = step, self.scheduler.now
        check = self._begin()
        self._settle()
        was_reached, self._steps_left = not self._steps_left, 0
        self._check_release()
        for group, order in reversed([*earlier, *self._logged]):
            self._log(group, transaction_group(order))
        logged, self._logged = self._logged, []
        self._settle()
        self._logged = logged
        check()
        return was_reached

    def _new_key(self, shard: int) -> bytes:
        return next(key for key in self._names if self.ownership.owner(key_slot(key)) == self._shard(shard).cluster_id)

    def _settle(self) -> None:
        def obstacles() -> Iterator[str]:
            if self._pending:
                yield f"{self._pending} operations have not ended"
            yield from unfinished_transactions(self._machines())
            if self.ownership.directory.is_busy:
                yield "a slot is moving"
            yield from (group.describe_nodes() for group in self.groups if not group.is_settled())

        self._await(FINISH_S, "left behind", obstacles)

    def _check_release(self) -> None:
        for attempt, released_s in self.atomicity.released_s.items():
            if (late_s := released_s - max(self._ended_s, self.atomicity.locked_s[attempt])) > RELEASE_S:
                raise Violation("locked too long", f"{attempt} held locks for {late_s:.1f} s after the interruption")

    # -- the transaction
    def _begin(self) -> Callable[[], None]:
        """Start the transaction, and return its check."""
        client, kind, keys = self._client, self._kind, self._keys
        if "rename" in kind.form:
            return self._begin_rename()
        if "lease" in kind.form:
            return self._begin_lease()
        if kind.form == "expiry":
            return self._begin_expiry()
        if kind.form == "group":
            for own in keys, keys[::-1], keys[:1]:
                (member := self._new_client()).first = self._coordinator
                member.run_multi([*map(member.append_to, own), (keys[1], b"")], kind.retry, self._expect())
            return partial(self._history.check, keys)
        if "reads" in kind.form:
            client.run_multi([(key, b"") for key in keys], kind.retry, self._expect())
            return partial(self._history.check, keys)
        keys.insert(0, self._new_key(kind.shards[0]))
        appends = [client.append_to(key) for key in keys[1:]]
        if kind.form == "watch":
            watched = keys[0 if kind.retry == "never" else 1]  # a retry finds that its first attempt has changed it
            client.run_watched(watched, appends, kind.retry, self._expect())
        else:
            run = client.run_script if kind.form == "script" else client.run_multi
            run([(keys[0], b""), *appends], kind.retry, self._expect())
        return partial(self._history.check, keys)

    def _begin_rename(self) -> Callable[[], None]:
        (source, target), replies, done = self._keys, list[Any](), self._expect()
        offset = PIECE_BYTES if self._kind.form == "large rename" else 0  # which makes two Stage orders

        def on_reply(reply: Any) -> None:
            replies.append(reply)
            done()

        def rename(_reply: object) -> None:
            transaction = single(b"RENAME", source, target)
            self._client.transact(transaction, self._kind.retry, on_reply)

        def check() -> None:
            found = [
                *replies,
                *(self.query(0, key, [b"GETRANGE", key, b"%d" % offset, b"-1"]) for key in (source, target)),
            ]
            if found not in (["OK", b"", b"1"], [b"OK", b"", b"1"]):
                raise Violation("applied twice or lost", f"the reply to RENAME, its source and its target are {found}")

        self._client.write([[b"SETRANGE", source, b"%d" % offset, b"1"]], rename)
        return check

    def _begin_lease(self) -> Callable[[], None]:
        client, (lease, renewals), done = self._client, self._keys, self._expect()
        ttl_ms = LEASE_MS if self._interruption == "expire" else 1_000_000

        def renew(_reply: object) -> None:
            if self._kind.form == "lease script":
                client.transact(script(RENEW_SCRIPT, self._keys), "never", done)
            else:
                commands = [[b"INCR", lease], [b"INCR", renewals]]
                client.watch_keys([lease], lambda watches: client.transact(multi(commands, watches), "never", done))

        client.write([[b"SET", lease, b"0", b"PX", b"%d" % ttl_ms]], renew)
        return lambda: check_lease(self.query(0, lease, [b"PTTL", lease]))

    def _begin_expiry(self) -> Callable[[], None]:
        client, (first, second), done, steps = self._client, self._keys, self._expect(), self._steps_left
        replies: list[Any] = []

        def read(_reply: object) -> None:
            client.first, self._steps_left = self._coordinator, steps
            client.transact(single(b"MGET", first, second), "never", on_reply)

        def on_reply(reply: Any) -> None:
            replies.append(reply)
            done()

        def check() -> None:
            if replies == [[b"1", None]]:
                raise Violation("not serializable", "a read saw an expiry, but not an earlier DEL")

        self._steps_left = 0
        client.write(
            [[b"SET", first, b"1"]], lambda _: client.write([[b"SET", second, b"1", b"PX", b"%d" % LEASE_MS]], read)
        )
        return check

    # -- steps
    def _on_order(self, member: Node, order: TransactionOrder) -> None:
        self._logged.append((cast("ShardNode", member).group, order))
        self._on_step(member, f"applies {type(order).__name__}", can_wait=False)

    def _on_step(self, member: Node, event: str, /, *, can_wait: bool) -> float:
        self._client.first = None
        is_fault = self._interruption in FAULTS
        if not self._steps_left or not (can_wait or is_fault):
            return 0.0
        self._steps_left -= 1
        if self._steps_left:
            if event.startswith("appends"):
                self._await_replication(cast("ShardNode", member), member.log.last_index)
            return 0.0
        self.note(self._interruption, member.id, f"which {event}")
        delay_s = 0.0 if is_fault else OUTAGE_S if self._interruption in {"late", "orphan"} else DELAY_S
        self._ended_s = self.scheduler.now + delay_s
        self.scheduler.after(delay_s, self._expect())
        self.scheduler.after(0.0, self._fail if is_fault else self._intrude, *self._interruption.split())
        return delay_s

    def _await_replication(self, leader: ShardNode, index: int) -> None:
        followers = [node for node in leader.group.nodes if node is not leader]
        if any(node.log.last_index >= index for node in followers):
            self._on_step(leader, "has replicated", can_wait=False)
        elif followers and self._steps_left:
            self.scheduler.after(REPLICATION_POLL_S, self._await_replication, leader, index)

    def _log(self, group: ShardGroup, record: Group) -> None:
        if (leader := group.leader()) is not None:
            leader.propose(encode_group(record), self._expect())

    def _administer(self, change: Change) -> None:
        leader = self._leader(0)
        leader.call(leader.control.administer, change, self._expect())

    # -- interruptions
    def _fail(self, fault: str, role: str) -> None:
        shard = self._kind.shards[0 if role == "participant" else -1]
        node = self._coordinator if role == "coordinator" else self._leader(shard)
        group, outage_s = node.group, OUTAGE_S
        if fault == "cancel":
            node.call(node.cancel_task)
            return
        if fault == "kill":
            group.crash(node, power=max(self._done) % 2 == 0)
            outage_s = RESTART_S if len(group.ids) == 1 else RELEASE_S
            group.plan_restart(node, outage_s)
        elif fault == "pause":
            node.charge(outage_s)
        else:
            cut_off(group, [node.id], outage_s)
            self.tunnels.isolated.add(node.id)
            self.scheduler.after(outage_s, self.tunnels.isolated.remove, node.id)
        self.scheduler.after(outage_s, self._expect())
        if group.leader() in {None, node} and (len(group.ids) > 1 or self.groups.index(group) in self._kind.shards):
            self._await_leader(group, node, self.scheduler.now + outage_s)

    def _await_leader(self, group: ShardGroup, failed: ShardNode, back_s: float) -> None:
        """Count the time without a leader as a part of the interruption."""
        self._ended_s, leader = max(self._ended_s, self.scheduler.now), group.leader()
        if leader is None or (leader is failed and self.scheduler.now < back_s):
            self.scheduler.after(POLL_S / 5, self._await_leader, group, failed, back_s)

    def _intrude(self, intrusion: str, role: str = "participant") -> None:
        client, keys, first = self._new_client(), self._keys, self._kind.shards[0]
        reads = [(key, b"") for key in reversed(keys)]
        match intrusion:
            case "orphan":
                self._fail("kill", "coordinator")
            case "stall":
                self._fail("pause", "coordinator")
                self._in_turn(client, [*map(client.append_to, keys)])
            case "sweep":  # once the other steps have run
                self.scheduler.after(DELAY_S / 4, self._in_turn, client, [*map(client.append_to, keys)])
            case "delete":  # and the last key expires, but its leader is too busy to remove it
                (busy := mock.patch.object(self._leader(self._kind.shards[-1]), "keep_time", ignore)).start()
                self.scheduler.after(1.1 * DELAY_S, busy.stop)
                self.scheduler.after(DELAY_S / 4, client.write, [[b"DEL", keys[0]]], self._expect())
            case "audit":
                client.run_multi(reads, "never", self._expect())
            case "read":
                self._in_turn(client, reads)
            case "write":
                self._in_turn(client, [client.append_to(keys[0]), *reads])
                self._in_turn(other := self._new_client(), [*map(other.append_to, keys[1:])])
            case "rival":
                client.run_multi([*map(client.append_to, keys), *reads], "never", self._expect())
            case "move":
                slot = key_slot(keys[0 if role == "participant" else -1])
                self._administer(
                    MoveSlots(slot, slot, 1 if len(self._kind.shards) < SHARDS else (2, 0)[role == "decider"])
                )
            case "snapshot":
                for node in (node for shard in self._kind.shards for node in self._shard(shard).nodes):
                    node.call(node.replica.take_snapshot)
                    node.group.plan_crash(node, DELAY_S / 2)
            case "alarm":
                self._log(self._shard(first), alarm_group(raise_command("n", NOSPACE, "the simulation says so")))
                self.scheduler.after(
                    2 * DELAY_S, self._log, self._shard(first), alarm_group(clear_command("n", NOSPACE))
                )
                self.scheduler.after(2 * DELAY_S, self._expect())
            case "expire":
                self.scheduler.after(0.9 * DELAY_S, self._log, self._shard(first), tick_group())
            case "evict":
                self._log(self._shard(first), evict_group(0, keys[:1], 0, expiring=False))
            case "flush":
                self._log(self._shard(first), _plain([b"FLUSHDB"]))

    def _in_turn(self, client: _Client, accesses: list[tuple[bytes, bytes]]) -> None:
        """Run single-slot commands, one after another."""
        if accesses:
            done = self._expect()

            def resume() -> None:
                self._in_turn(client, accesses[1:])
                done()

            client.run_alone(accesses[0], lambda _reply: self.scheduler.after(0.001, resume))

    def result(self, violation: str, lines: int) -> Result:
        return replace(super().result(violation, lines), done=self._done)


def _plain(argv: Argv) -> Group:
    return Group(PLAIN, 0, 1, encode_commands([argv]))


def simulate_steps(
    seed: int, profile: Profile, nodes: int, only_steps: frozenset[int] | None = None, *, lines: int = 0
) -> Result:
    """Run and check the case ``seed`` of the matrix. See :func:`chaos.sim.simulation.simulate`."""
    return run_checked(partial(CrashMatrix, seed, profile, nodes, only_steps), lines, scaled_down(seed, profile, nodes))
