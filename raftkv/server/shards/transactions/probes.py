"""Finds out that a blocking command with keys on any shards has nothing to return, without a lock or a log entry.

Each leader looks at its keys after a read barrier. If they are empty, it answers with a *mark*, which stays the same until
one of them is written. If every shard gives the same mark in two rounds, all keys were empty at any instant between the
rounds. The keys of one shard need only one round.
"""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from random import Random
from typing import Final, NamedTuple, TypeAlias

from msgspec import Struct

from raftkv.commands.registry import Argv, Context, lookup
from raftkv.commands.streams.reads import idle_since_ms
from raftkv.errors import BusyError, NoLeaderError, RaftKVError
from raftkv.machine.modes import RemoteDatabase
from raftkv.machine.shards.directory import Natural
from raftkv.machine.shards.locks import Claim
from raftkv.protocol.replies import NIL_ARRAY
from raftkv.rules import versioned
from raftkv.server.shards.messages import Method
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.rpc import Rpc, is_unsupported
from raftkv.server.shards.tasks import Done, Operation, Task, gather
from raftkv.server.shards.transactions.messages import CALL_S
from raftkv.server.shards.transactions.participant import Participant
from raftkv.server.shards.transactions.request import Caller
from raftkv.server.shards.view import ClusterView
from raftkv.store.keyspace import type_name
from raftkv.store.slots import FOREIGN, FROZEN

MARK_S: Final = 3.0
"""A leader drops the mark of a key that has not been probed for this long."""
SEEN_MS: Final = 10_000
"""XREADGROUP on empty streams runs this often all the same, because applications delete consumers that seem idle."""
QUESTIONS_MAX: Final = 256
"""How many questions share a call."""

_Key: TypeAlias = tuple[int, bytes]


class Question(Struct, frozen=True, array_like=True):
    """Asks about the keys that a blocking command has on one shard."""

    database: Natural
    commands: tuple[tuple[bytes, tuple[bytes, ...]], ...]
    """Each key, and the command narrowed to it."""
    caller: Caller | None = None


class Answer(Struct, frozen=True, array_like=True):
    """It has only defaults if the keys are empty, but a transaction that may fill them has locked them."""

    mark: bytes = b""
    elements: Natural = 0
    must_run: bool = False
    """Whether only running the command gives its reply, which may be an error."""
    is_moving: bool = False
    filled: tuple[bytes, ...] = ()
    """The keys that have the elements."""


PROBE: Final = Method[list[Question], list[Answer]]("blocking.probe", list[Question], list[Answer], leader_only=True)


class Finding(NamedTuple):
    """What a probe has found. It has only defaults if the keys seem empty, but were locked or have changed meanwhile."""

    is_empty: bool = False
    """Whether the command would have returned nil at some instant during the probe."""
    elements: int = 0
    must_run: bool = False
    filled: tuple[bytes, ...] = ()


class Prober:
    """Probes for this node's clients. Their questions share calls, of which each shard has one in flight."""

    def __init__(self, replica: Replica, view: ClusterView, rpc: Rpc) -> None:
        self._replica, self._view, self._rpc = replica, view, rpc
        self._unsent: dict[int, dict[Question, list[Done]]] = {}
        """Has an item for each shard with a call in flight."""

    async def probe(self, database: int, argv: Argv, caller: Caller | None) -> Finding:
        """Raises NoLeaderError or BusyError."""
        if not (questions := self._questions(database, argv, caller)):
            return Finding(must_run=True)
        answers = first = await self._ask_all(questions)
        if len(questions) > 1 and all(answer.mark for answer in first):
            answers = await self._ask_all(questions)
        if any(answer.must_run for answer in answers):
            return Finding(must_run=True)
        elements = sum(answer.elements for answer in answers)
        if not elements and any(answer.is_moving for answer in answers):
            raise BusyError("a slot of the keys is moving between shards; nothing was done, try again")
        filled = tuple(key for answer in answers for key in answer.filled)
        return Finding(answers == first and all(answer.mark for answer in answers), elements, filled=filled)

    def _questions(self, database: int, argv: Argv, caller: Caller | None) -> dict[int, Question]:
        """Return the question for each shard, or none if the command must run whatever its keys hold."""
        blocking = lookup(argv).blocking
        assert blocking is not None
        keys = blocking.keys(argv)
        if blocking.value_type == "stream" and len({*keys}) < len(keys):  # it may be refused for that
            return {}
        narrowed: dict[int, list[tuple[bytes, tuple[bytes, ...]]]] = {}
        slot_of = self._replica.machine.keyspace.placement[database]
        for key in dict.fromkeys(keys):
            narrowed.setdefault(self._view.owner(slot_of(key)), []).append((key, (*blocking.for_key(argv, key),)))
        return {shard: Question(database, (*commands,), caller) for shard, commands in narrowed.items()}

    async def _ask_all(self, questions: dict[int, Question]) -> list[Answer]:
        answers = []
        for result in await gather(self._replica.call_later, (self._ask(*item) for item in questions.items())):
            if not isinstance(result, RaftKVError):
                answers.append(result)
            elif is_unsupported(result):
                answers.append(Answer(must_run=True))
            else:
                error = BusyError if result.code == BusyError.code else NoLeaderError
                raise error(f"{result.message}; nothing was done")
        return answers

    async def _ask(self, shard: int, question: Question) -> Answer:
        def enqueue(done: Done) -> None:
            if shard not in self._unsent:
                self._replica.call_later(0, partial(self._send, shard))
            self._unsent.setdefault(shard, {}).setdefault(question, []).append(done)

        answer: Answer = await Operation(enqueue)
        return answer

    def _send(self, shard: int) -> None:
        if not (unsent := self._unsent[shard]):
            del self._unsent[shard]
            return
        sent = {question: unsent.pop(question) for question in [*islice(unsent, QUESTIONS_MAX)]}

        def answered(answers: list[Answer], error: RaftKVError | None) -> None:
            for at, waiting in enumerate(sent.values()):
                for done in waiting:
                    done(None if error else answers[at], error)
            self._send(shard)

        Task(self._replica.call_later, self._rpc.request(shard, PROBE, [*sent], CALL_S, math.inf), answered)


@dataclass(slots=True)
class _Mark:
    number: int
    asked_s: float = 0.0


class EmptyKeys:
    """Answers probes on a leader, and keeps the marks of the keys that it has found empty."""

    def __init__(self, replica: Replica, rpc: Rpc, participant: Participant) -> None:
        self._replica, self._participant = replica, participant
        self._marks: dict[_Key, _Mark] = {}
        self._last_number = 0
        self._is_sweeping = False
        self._rng = Random(0)  # noqa: S311 -- a read context needs one, and no blocking command draws from it
        replica.state.listeners.append(self._marks.clear)  # a move or a snapshot brings keys without reporting them
        rpc.register_steps(PROBE, self._on_probe)

    async def _on_probe(self, questions: list[Question]) -> list[Answer]:
        now_ms, last_number = await self._replica.barrier(), self._last_number
        version = self._replica.machine.cluster_version
        answers = [self._answer(question, now_ms, version) for question in questions]
        if self._last_number != last_number:
            self._select_keys()
        return answers

    @versioned
    def _answer(self, question: Question, now_ms: int, _version: int) -> Answer:
        machine, keys = self._replica.machine, frozenset(key for key, _ in question.commands)
        context, claim = (
            machine.read_context(now_ms, self._rng),
            Claim(frozenset(map(machine.keyspace.placement[question.database], keys)), keys, False),
        )
        keyspace, context.db_index = context.keyspace, question.database
        if not machine.shards.is_valid or machine.refusal is not None:
            return Answer(must_run=True)
        if FOREIGN in (states := {keyspace.slot_states[slot] for slot in claim.slots if keyspace.slot_states}):
            return Answer(must_run=True)  # a transaction finds the new owner
        counts = self._count_elements(context, question)
        if counts is None or keyspace.observed_expiry_ms > machine.stamp_ms:
            return Answer(must_run=True)
        if counts or FROZEN in states or machine.transactions.locks.refuses(keyspace, claim):
            return Answer(elements=sum(counts.values()), is_moving=FROZEN in states, filled=(*counts,))
        number = max(self._mark((question.database, key)) for key, _ in question.commands)
        return Answer(b"%b%d" % (self._replica.run_id, number))

    def _count_elements(self, context: Context, question: Question) -> dict[bytes, int] | None:
        """Count them for each key that has any. Return None if the command would fail, or is a read with a result."""
        with suppress(RaftKVError):
            if question.caller is not None:
                self._participant.check_caller(question.caller)
            if not isinstance(context.keyspace[question.database], RemoteDatabase):
                counts = {key: _elements_at(context, key, [*argv]) for key, argv in question.commands}
                return None if None in counts.values() else {key: count for key, count in counts.items() if count}
        return None

    def _mark(self, key: _Key) -> int:
        if key not in self._marks:
            self._last_number += 1
            self._marks[key] = _Mark(self._last_number)
        self._marks[key].asked_s = self._replica.clock.monotonic()
        return self._marks[key].number

    def _on_write(self, database: int, key: bytes) -> None:
        self._marks.pop((database, key), None)

    def _select_keys(self) -> None:
        prefixes: dict[int, list[bytes]] = {}
        for database, name in self._marks:
            prefixes.setdefault(database, []).append(name)
        self._replica.machine.keyspace.filter_keys(self, prefixes, self._on_write)
        if self._marks and not self._is_sweeping:
            self._is_sweeping = True
            self._replica.call_later(MARK_S, self._sweep)

    def _sweep(self) -> None:
        self._is_sweeping, oldest_s = False, self._replica.clock.monotonic() - MARK_S
        for key in [key for key, mark in self._marks.items() if mark.asked_s <= oldest_s]:
            del self._marks[key]
        self._select_keys()


def _elements_at(context: Context, key: bytes, argv: Argv) -> int | None:
    command = lookup(argv)
    if command.blocking is None:
        return None
    if command.name == "XREADGROUP":
        seen_ms = idle_since_ms(context, argv)
        return None if seen_ms is None or seen_ms + SEEN_MS <= context.now_ms else 0
    if command.write and (value := context.db.get_or_stub(key)) is not None:
        return len(value) if type_name(value) == command.blocking.value_type else None
    reply = command.function(context, argv)  # without its key, a pop only checks its arguments
    return 0 if reply is None or reply is NIL_ARRAY else None
