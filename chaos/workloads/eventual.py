"""Workloads for eventual databases, where every node accepts writes and the replicas must converge."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from chaos.clients import Arguments, text_of
from chaos.history import Action, Model
from chaos.workloads.base import Session, Workload, ignore_reply, texts

ELEMENTS: Final = 150
"""The number of elements after which a client moves to its next set."""
GENERATION_S: Final = 2.0
"""The interval at which clients move on to new keys, so that later writes cannot hide the damage of a fault."""
MOVE_SHARE: Final = 0.02
"""The fraction of steps in which a client moves to the next node, so that new and removed members also get writes."""
MISSING: Final = -2
NO_TTL: Final = -1
SHORT: Final = 0
"""Recorded in place of the deadline of a key that is about to expire."""
SHORT_MS: Final = 1000
DISTANT_MS: Final = 4_102_444_800_000
"""The year 2100. Deadlines from here on are never reached."""


def deadline(reply: Any) -> int:
    """Convert a PEXPIRETIME reply for the history. A deadline before the year 2100 comes from a short TTL and is
    recorded as ``SHORT``. Any other reply is recorded unchanged.
    """
    return SHORT if 0 <= int(reply) < DISTANT_MS else int(reply)


def fields(reply: Any) -> dict[str | None, str | None]:
    """Return the reply of HGETALL as text."""
    return {text_of(field): text_of(value) for field, value in reply.items()}


class Tally(Workload):
    """Increments shared counters."""

    name = "tally"
    about = "eventual counters: all nodes converge to a sum that includes every acknowledged increment"
    eventual = True
    redis_py_only = True

    def step(self) -> None:
        key, amount = f"{self.prefix}tally:{self.rng.randrange(4)}", self.rng.randint(1, 5)
        self.session.send("tally", "add", key, amount, ("INCRBY", key, str(amount)), ignore_reply)


class Cart(Workload):
    """Adds unique elements to shared sets and removes some of them."""

    name = "cart"
    about = "eventual sets: every element that was added and not removed is on all nodes"
    eventual = True
    redis_py_only = True

    def step(self) -> None:
        value = self.unique_value()
        key = f"{self.prefix}cart:{self.session.number % 3}:{self.steps // ELEMENTS}"
        self.session.send("cart", "add", key, value, ("SADD", key, value), ignore_reply)
        if self.rng.random() < 0.3:
            self.session.send("cart", "remove", key, value, ("SREM", key, value), int)


class Latest(Workload):
    """Writes unique values to shared last-writer-wins strings."""

    name = "latest"
    about = "eventual strings: all nodes converge to one of the written values"
    eventual = True
    redis_py_only = True

    def step(self) -> None:
        key, value = f"{self.prefix}latest:{self.rng.randrange(20)}", self.unique_value()
        self.session.send("latest", "write", key, value, ("SET", key, value), ignore_reply)


class _Contended(Workload):
    """The base of workloads in which clients on different nodes contend for a few keys and move from node to node."""

    eventual = True
    redis_py_only = True
    model: Model

    def step(self) -> None:
        session = self.session
        if self.rng.random() < MOVE_SHARE:
            session.client.close()  # the next step connects to the next node
            return
        generation = max(int(session.recorder.now() / GENERATION_S) - self.rng.randrange(3), 0)
        slot = self.rng.randrange(max(session.clients, 8))
        self.work(f"{self.prefix}{self.name}:{generation}:{slot}", slot)

    def work(self, key: str, slot: int) -> None:
        """Run one random operation on ``key``. ``slot`` is the key's index among the workload's keys, not a hash slot.

        Subclasses use ``slot`` to restrict destructive commands such as DEL to some of the keys. On the remaining keys,
        the checker can detect lost writes more precisely.
        """
        raise NotImplementedError

    def transact(
        self, action: Action, key: str, argument: Any, commands: list[Arguments], convert: Callable[[Any], Any]
    ) -> Any:
        """Run commands in MULTI/EXEC, and record the reply to the first."""
        client = self.session.client
        return self.session.perform(
            self.model, action, key, argument, lambda: convert(client.batch(commands, atomic=True)[0])
        )


class EventualHash(_Contended):
    """Modifies hashes with contended fields, write-once fields and counters."""

    name = model = "eventual-hash"
    about = "eventual hashes: no acknowledged field or increment is lost, and no overwritten value reappears"

    def work(self, key: str, slot: int) -> None:
        choice, value, field = self.rng.random(), self.unique_value(), f"f{self.rng.randrange(4)}"
        if choice < 0.02 and slot % 4 == 0:
            self.transact("clear", key, None, [("HGETALL", key), ("DEL", key)], fields)
        elif choice < 0.35:
            self.transact("write", key, [field, value], [("HGET", key, field), ("HSET", key, field, value)], text_of)
        elif choice < 0.55:
            self.transact("remove", key, field, [("HGET", key, field), ("HDEL", key, field)], text_of)
        elif choice < 0.8:
            self.session.send(self.model, "write", key, [value, value], ("HSET", key, value, value), ignore_reply)
        else:
            amount = self.rng.randint(1, 5)
            self.session.send(
                self.model, "add", key, ["count", amount], ("HINCRBY", key, "count", str(amount)), ignore_reply
            )


class EventualList(_Contended):
    """Pushes and pops at both ends of lists, and removes elements by value."""

    name = model = "eventual-list"
    about = "eventual lists: no acknowledged element is lost, resurrected or reordered"

    def work(self, key: str, slot: int) -> None:
        send, choice = self.session.send, self.rng.random()
        values = [self.unique_value() for _ in range(self.rng.randint(1, 3))]
        action: Action
        action, push, pop, end = ("append", "RPUSH", "RPOP", "-1")
        if self.rng.random() < 0.5:
            action, push, pop, end = ("prepend", "LPUSH", "LPOP", "0")
        if choice < 0.02 and slot % 4 == 0:
            self.transact("clear", key, None, [("LRANGE", key, "0", "-1"), ("DEL", key)], texts)
        elif choice < 0.25:
            self.transact(action, key, values, [("LINDEX", key, end), (push, key, *values)], text_of)
        elif choice < 0.5:
            send(self.model, action, key, values, (push, key, *values), ignore_reply)
        elif choice < 0.85:
            send(self.model, "pop", key, None, (pop, key), text_of)
        elif seen := send(self.model, "observe", key, None, ("LRANGE", key, "0", "19"), texts):
            self._remove(key, self.rng.choice(seen), values[0])

    def _remove(self, key: str, old: str, new: str) -> None:
        remove = ("LREM", key, "0", old)
        if self.rng.random() < 0.5:
            self.session.send(self.model, "remove", key, old, remove, int)
        else:
            batch, commands = self.session.client.batch, [("RPUSH", key, new), remove]
            self.session.perform(self.model, "replace", key, [new, old], lambda: int(batch(commands, atomic=True)[1]))


class EventualTtl(_Contended):
    """Changes TTLs while other nodes edit the value. Some keys expire during the run unless their TTL is extended."""

    name = model = "eventual-ttl"
    about = "eventual TTLs: edits keep a TTL, the longest concurrent one wins, and keys expire"

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._short = ""

    def work(self, key: str, slot: int) -> None:
        choice, kind = self.rng.random(), self.rng.randrange(5)
        key = f"{key}:{kind}"
        if choice < 0.01:
            self._short = key = f"{self.prefix}{self.name}:short:{self.unique_value()}"
            self.transact(
                "write", key, SHORT_MS, [*self._edit(key, kind), ("PEXPIRE", key, str(SHORT_MS))], ignore_reply
            )
        elif choice < 0.02 and self._short:
            self._expire(self._short)
        elif choice < 0.07 and slot % 4 == 0:
            self.transact("persist", key, None, [("PEXPIRETIME", key), ("PERSIST", key)], deadline)
        elif choice < 0.35:
            self._expire(key)
        else:
            self.transact("write", key, 0, self._edit(key, kind), ignore_reply)

    def _expire(self, key: str) -> None:
        at = DISTANT_MS + self.rng.randrange(10**10)
        self.transact("expire", key, at, [("PEXPIRETIME", key), ("PEXPIREAT", key, str(at))], deadline)

    def _edit(self, key: str, kind: int) -> list[Arguments]:
        """Return commands that replace elements without ever emptying the key."""
        new, old = self.rng.sample("abcd", 2)
        edits: list[list[Arguments]] = [
            [("HSET", key, new, "1"), ("HDEL", key, old)],
            [("SADD", key, new), ("SREM", key, old)],
            [("ZADD", key, "1", new), ("ZREM", key, old)],
            [("RPUSH", key, new), ("LTRIM", key, "-2", "-1")],
            [("INCRBY", key, "1")],
        ]
        return edits[kind]
