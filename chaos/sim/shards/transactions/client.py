"""Sends transactions to coordinators, and retries them under an idempotency key or in a session."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from typing import Any, Final, Literal, TypeAlias

from chaos.sim.checkers.invariants import Violation
from chaos.sim.shards.group import ShardNode
from chaos.sim.shards.workloads import REFUSED, UNKNOWN, ShardClient, World
from chaos.sim.workloads.clients import SESSION_TTL_MS
from raftkv.commands.slots import data_command, slot_keys
from raftkv.errors import RaftKVError
from raftkv.machine.batch import OPEN, Group, SessionRequest
from raftkv.machine.idempotency import AGE_MS_MAX, DIGEST_BYTES
from raftkv.machine.shards.transaction_orders import Once
from raftkv.protocol.decoder import ReplyParser
from raftkv.server.shards import Steps, Transaction, Watch
from raftkv.store.slots import key_slot

Retry: TypeAlias = Literal["never", "once", "session"]
RETRIES: Final[tuple[Retry, ...]] = ("never", "once", "session")
RETRY_S: Final = 0.05
PATIENCE_S: Final = (0.005, 0.02, 0.5, 6.0)
"""How long a client that can retry waits for an attempt while faults are injected. The attempt runs on."""
TRANSIENT: Final = frozenset({"TRYAGAIN", "CLUSTERDOWN", "UNKNOWN", "NOSPACE", "MISCONF"})
"""The codes of the errors that faults may cause."""

Finish: TypeAlias = Callable[[Any], None]
"""Receives a decoded reply, REFUSED or UNKNOWN."""


def keys_of(transaction: Transaction) -> list[bytes]:
    return [key for argv in transaction.commands for key in slot_keys(data_command(argv), argv)]


def is_transient(error: RaftKVError) -> bool:
    return error.code in TRANSIENT or (error.code == "EXECABORT" and "NOSPACE" in error.message)


class TransactionClient(ShardClient):
    """A client that has any node coordinate its transactions. Its single-slot commands go through the shipped client."""

    joins_groups = True
    """Otherwise each of its transactions runs alone and with locks, as one does whose group has failed."""

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self._sessions: dict[str, bytes] = {}
        """By cluster id."""
        self._sequence = 0

    def coordinator(self, cluster_id: str | None = None) -> ShardNode | None:
        """Choose a node of the given shard, or of any."""
        nodes = [
            node
            for group in self.world.groups
            if cluster_id in {None, group.cluster_id}
            for node in group.nodes
            if node.is_serving and node.machine.shards.number is not None and not node.machine.shards.is_retired
        ]
        return self.rng.choice(nodes) if nodes else None

    def home_slot(self, transaction: Transaction) -> int:
        """Choose the slot whose shard shall recognize retries."""
        return key_slot(self.rng.choice(keys_of(transaction)))

    def patience_s(self) -> float:
        return self.rng.choice(PATIENCE_S) if self.world.storming else PATIENCE_S[-1]

    def watch_keys(self, keys: list[bytes], done: Callable[[tuple[Watch, ...]], None]) -> None:
        """Register watches, and retry until that succeeds."""
        retry = partial(self.world.scheduler.after, RETRY_S, self.watch_keys, keys, done)
        if (node := self.coordinator()) is None:
            retry()
        else:
            node.start_task(
                lambda: node.control.groups.watch(0, keys, 5.0, None),
                lambda watches, error: done(tuple(watches)) if error is None else retry(),
            )

    def transact(self, transaction: Transaction, retry: Retry, done: Finish) -> None:
        """Run a transaction. One that may be retried is sent until it has a reply, each time to any coordinator."""

        def finish(reply: Any) -> None:
            self.world.history.unknown += reply is UNKNOWN
            self.world.history.acknowledged += reply is not UNKNOWN and reply is not REFUSED
            done(reply)

        if retry == "session":
            self._start_request(transaction, finish)
        elif retry == "once":
            self._sequence += 1
            name = blake2b(f"{self.name}-{self._sequence}".encode(), digest_size=DIGEST_BYTES).digest()
            once = Once(name, name, AGE_MS_MAX, 1 << 30, self.home_slot(transaction))
            self._insist(transaction._replace(once=once), None, lambda reply: finish(_result_of(reply)))
        else:
            self._attempt(transaction, self.coordinator(), finish)

    def _attempt(self, transaction: Transaction, node: ShardNode | None, done: Finish) -> None:
        def on_reply(encoded: bytes | None, error: RaftKVError | None) -> None:
            (reply,) = ReplyParser().feed(encoded or b"") if error is None else (error,)
            if isinstance(reply, RaftKVError) and is_transient(reply):
                is_stored = error is None and transaction.session is not None
                reply = reply if is_stored else REFUSED if reply.definite else UNKNOWN
            elif error is not None and not error.definite:
                raise Violation("reply", f"{transaction.commands} was answered {error!r}")
            done(reply)

        if node is None:
            self.world.scheduler.after(RETRY_S, done, REFUSED)
        else:
            node.start_task(lambda: self._run_on(node, transaction), on_reply)

    def _run_on(self, node: ShardNode, transaction: Transaction) -> Steps[bytes]:
        return (node.control.groups if self.joins_groups else node.control.transactions).run(transaction)

    def _insist(self, transaction: Transaction, cluster_id: str | None, done: Finish) -> None:
        waiting = [done]

        def end(reply: Any) -> None:
            if not waiting:
                return
            waiting.clear()
            if reply is UNKNOWN or reply is REFUSED:
                self.world.scheduler.after(RETRY_S * self.rng.random(), self._insist, transaction, cluster_id, done)
            else:
                done(reply)

        self.world.scheduler.after(self.patience_s(), end, UNKNOWN)
        self._attempt(transaction, self.coordinator(cluster_id), end)

    def _start_request(self, transaction: Transaction, done: Finish) -> None:
        """Send a new request in the session of a shard that has one of the keys. Only a stored refusal ends it early."""
        anew = partial(self.world.scheduler.after, RETRY_S, self._start_request, transaction, done)
        cluster_id = self.world.ownership.owner(self.home_slot(transaction))
        if cluster_id is None or (node := self.coordinator(cluster_id)) is None:
            anew()
            return

        def on_opened(session: bytes, error: RaftKVError | None) -> None:
            if error is None:
                self._sessions[cluster_id] = bytes.fromhex(session.decode())
            anew()

        def on_reply(reply: Any) -> None:
            if isinstance(reply, RaftKVError) and (reply.code == "WRONGSHARD" or is_transient(reply)):
                anew()
            else:
                done(reply)

        if cluster_id in self._sessions:
            self._sequence += 1
            request = SessionRequest(self._sessions[cluster_id], self._sequence, self._sequence - 1)
            self._insist(transaction._replace(session=request), cluster_id, on_reply)
        else:
            opening = Group(OPEN, 0, 0, b"", numbers=(SESSION_TTL_MS,))
            node.start_task(lambda: node.control.replica.commit_group(opening), on_opened)


def _result_of(reply: Any) -> Any:
    """Unwrap the reply of RAFT.ONCE."""
    match reply:
        case [int(index), 0 | 1, result] if index > 0:
            return result
        case RaftKVError() | None:
            return reply
    raise Violation("reply", f"a request with an idempotency key was answered {reply!r}")
