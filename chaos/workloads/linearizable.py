"""Workloads for linearizable databases."""

from __future__ import annotations

from functools import partial
from typing import Any, ClassVar, Final

from chaos.clients import Arguments, IndeterminateError, RefusedError, check_and_set, text_of
from chaos.history import Action
from chaos.workloads.base import Session, Workload, ignore_reply, members, number, texts
from chaos.workloads.tiering import KEY_SETS

WRITERS_PER_REGISTER: Final = 4
"""More writers would make a register too expensive to check (see the caveat of the linearizability checker)."""
READERS: Final = 5
"""One in this many clients only reads. A writer blocks while its node is partitioned, so it would never see a stale
read.
"""
VALUES_PER_KEY: Final = 150
"""The number of values after which a client moves to its next list or set, so that reads stay cheap."""
STEPS_PER_EXPIRING_KEY: Final = 100
"""The number of steps after which a client moves to its next expiring key."""
STEPS_PER_REGISTER: Final = 400
"""The number of steps after which a client moves to its next register."""
TTLS_MS: Final = (10, 30, 100)
EXPIRY_ACTIONS: Final[tuple[Action, ...]] = ("read", "read", "read", "read", "write", "replace", "prolong", "keep")
ACCOUNTS: Final = 8
FUNDS: Final = 100
LOCK_MS: Final = 400
BLOCK_KEYS: Final = 200
PIPELINE: Final = 6


class Register(Workload):
    """Reads, writes and compare-and-set operations on shared registers."""

    name = "register"
    about = "linearizable registers: read, write and compare-and-set (WATCH)"
    key_sets = KEY_SETS

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._only_reads = session.number % READERS == READERS - 1
        self._generation = 0
        """The generation of the register that a read-only client currently reads."""

    def step(self) -> None:
        if self._only_reads:
            self._read_newest()
            return
        draw, value = self.rng.random(), self.unique_value()
        key = self._key(self.generation(STEPS_PER_REGISTER))
        if draw < 0.5:
            self.session.send("register", "read", key, None, ("GET", key), text_of)
        elif draw < 0.8:
            self.session.send("register", "write", key, value, ("SET", key, value), ignore_reply)
        else:
            self._compare_and_set(key, value)

    def _key(self, generation: int) -> str:
        return f"{self.prefix}register:{self.session.number // WRITERS_PER_REGISTER}:{generation}"

    def _read_newest(self) -> None:
        """Read the newest register that has been written. Writers move to a new register from time to time, so first
        probe whether the next one exists.
        """
        if self._read(self._key(self._generation + 1)) is not None:
            self._generation += 1
        self._read(self._key(self._generation))

    def _compare_and_set(self, key: str, value: str) -> None:
        """Read the register, then record and run a compare-and-set that expects the value read."""
        found = text_of(self._read(key))
        if found is None:
            return
        commands: list[Arguments] = [("SET", key, value)]

        def run() -> bool:
            return check_and_set(self.session.client, key, lambda now: commands if now == found else [])

        self.session.perform("register", "change", key, [found, value], run)

    def _read(self, key: str) -> Any:
        return self.session.send("register", "read", key, None, ("GET", key), text_of)


class Append(Workload):
    """Appends unique values to shared lists."""

    name = "append"
    about = "unique values appended to shared lists: none lost, repeated or out of order"
    key_sets = KEY_SETS
    key: ClassVar[str] = "list"

    def step(self) -> None:
        value = self.unique_value()
        key = f"{self.prefix}{self.key}:{self.session.number % 4}:{self.generation(VALUES_PER_KEY)}"
        if self.rng.random() < 0.05:
            self.session.send("list", "read", key, None, ("LRANGE", key, "0", "-1"), texts)
        else:
            self.session.send("list", "append", key, value, ("RPUSH", key, value), int)


class Retries(Append):
    """Appends with raftkv's own client, which retries unacknowledged writes."""

    name = "retries"
    about = "values appended by raftkv's client, which retries unacknowledged writes: each is applied exactly once"
    key = "once"
    raftkv_client_only = True


class Set(Workload):
    """Adds unique elements to shared sets."""

    name = "set"
    about = "unique elements added to shared sets: every later read contains them"
    key_sets = KEY_SETS

    def step(self) -> None:
        value = self.unique_value()
        key = f"{self.prefix}set:{self.session.number % 3}:{self.generation(VALUES_PER_KEY)}"
        if self.rng.random() < 0.05:
            self.session.send("set", "read", key, None, ("SMEMBERS", key), members)
        else:
            self.session.send("set", "add", key, value, ("SADD", key, value), ignore_reply)


class Counter(Workload):
    """Increments and reads shared counters."""

    name = "counter"
    about = "shared counters: each increment is applied once, and the replies are linearizable"

    def step(self) -> None:
        key = f"{self.prefix}counter:{self.session.number % 5}"
        if self.rng.random() < 0.2:
            self.session.send("counter", "read", key, None, ("GET", key), number)
        else:
            self.session.send("counter", "add", key, 1, ("INCR", key), int)


class Ids(Workload):
    """Generates unique ids with INCR."""

    name = "ids"
    about = "ids generated by INCR: unique and monotonically increasing"

    def step(self) -> None:
        key = f"{self.prefix}ids"
        self.session.send("ids", "take", key, None, ("INCR", key), int)


class Queue(Workload):
    """Pushes and pops jobs on shared FIFO queues."""

    name = "queue"
    about = "jobs pushed at one end and popped at the other: each to one client, in order"
    key_sets = KEY_SETS

    def step(self) -> None:
        key = f"{self.prefix}queue:{self.session.number % 2}"
        if self.rng.random() < 0.55:
            value = self.unique_value()
            self.session.send("queue", "push", key, value, ("RPUSH", key, value), ignore_reply)
        else:
            self.session.send("queue", "pop", key, None, ("LPOP", key), text_of)


class Bank(Workload):
    """Transfers money between accounts in transactions, and reads all balances."""

    name = "bank"
    about = "transfers between accounts in transactions: the total never changes"
    uses_key_groups = True

    @classmethod
    def prepare(cls, session: Session) -> None:
        session.client.connect()
        accounts = cls.accounts(session.key_group("bank"))
        session.client.call("MSET", *(word for account in accounts for word in (account, str(FUNDS))))

    @staticmethod
    def accounts(bank: str) -> list[str]:
        """Return the keys of a bank's accounts."""
        return [f"{bank}:{index}" for index in range(ACCOUNTS)]

    def step(self) -> None:
        bank = self.session.key_group("bank")
        if self.rng.random() < 0.3:
            args = ("MGET", *self.accounts(bank))
            self.session.send("bank", "read", bank, None, args, lambda reply: list(map(int, reply)))
            return
        source, target = self.rng.sample(self.accounts(bank), 2)
        amount = str(self.rng.randint(1, 20))
        commands = [("DECRBY", source, amount), ("INCRBY", target, amount)]
        run = partial(self.session.client.batch, commands, atomic=True)
        self.session.perform("bank", "transfer", bank, [source, target, int(amount)], lambda: ignore_reply(run()))


class Lock(Workload):
    """A workload in which clients acquire a lock that has a TTL, and then write with a fencing token. A write from a
    stale lock holder must be refused.
    """

    name = "lock"
    about = "a lock that may expire while held, with fencing tokens: no write from a stale holder is accepted"
    uses_key_groups = True

    def step(self) -> None:
        client, owner = self.session.client, self.unique_value()
        lock = self.session.key_group("lock")
        granted: list[Any] = []

        def take() -> int:
            commands = [("SET", lock, owner, "NX", "PX", str(LOCK_MS)), ("INCR", f"{lock}:token")]
            granted[:] = client.batch(commands, atomic=True)
            return int(granted[1])

        token = self.session.perform("ids", "take", f"{lock}:token", None, take)
        if token is None or not granted[0]:
            return
        key = f"{lock}:guarded:{token // VALUES_PER_KEY}"

        def newer(seen: str | None) -> list[Arguments]:
            return [("SET", f"{lock}:seen", str(token)), ("RPUSH", key, str(token))] if token > int(seen or 0) else []

        def own(holder: str | None) -> list[Arguments]:
            return [("DEL", lock)] if holder == owner else []

        self.session.perform("fenced", "enter", key, token, lambda: check_and_set(client, f"{lock}:seen", newer))
        self.session.perform("fenced", "leave", key, token, lambda: check_and_set(client, lock, own))


class Expiry(Workload):
    """A workload on keys with very short TTLs, so that keys often expire between one operation and the next."""

    name = "expiry"
    about = "keys with a TTL: none expires early or late, and none reappears"
    key_sets = KEY_SETS

    def step(self) -> None:
        ttl_ms, value = self.rng.choice(TTLS_MS), self.unique_value()
        key = f"{self.prefix}expiring:{self.session.number % 3}:{self.generation(STEPS_PER_EXPIRING_KEY)}"
        action = self.rng.choice(EXPIRY_ACTIONS)
        argument: Any = {"write": [value, ttl_ms], "replace": [value, ttl_ms], "prolong": ttl_ms}.get(action)
        args = {
            "read": ["GET", key],
            "write": ["SET", key, value, "PX", str(ttl_ms)],
            "replace": ["SET", key, value, "XX", "PX", str(ttl_ms)],
            "prolong": ["PEXPIRE", key, str(ttl_ms)],
            "keep": ["PERSIST", key],
        }[action]
        self.session.send("expiring", action, key, argument, args, text_of if action == "read" else bool)


class Pipelines(Workload):
    """Sends pipelines in which each command accesses a different register that only this client uses."""

    name = "pipelines"
    about = "pipelines through any node, with separate keys per client: no reply goes to the wrong request"
    key_sets = KEY_SETS
    redis_py_only = True

    def step(self) -> None:
        requests: list[tuple[Action, str, str | None, Arguments]] = []
        for index in range(PIPELINE):
            key, value = f"{self.prefix}own:{self.session.number}:{index}", self.unique_value()
            if self.rng.random() < 0.5:
                requests.append(("write", key, value, ("SET", key, value)))
            else:
                requests.append(("read", key, None, ("GET", key)))
        # The commands are concurrent operations, so each is recorded under its own process.
        first = self.session.clients + 100 + self.session.number * PIPELINE
        calls = [
            self.session.recorder.invoke(first + index, "register", action, key, value)
            for index, (action, key, value, _) in enumerate(requests)
        ]
        try:
            replies = self.session.client.batch([args for *_, args in requests], atomic=False)
        except (RefusedError, IndeterminateError) as error:
            replies = [error] * len(requests)
        for call, (action, key, *_), reply in zip(calls, requests, replies, strict=True):
            self.session.complete(call, action, key, lambda reply=reply, action=action: _result_of(action, reply))  # type: ignore[misc]  # default arguments bind the loop variables


def _result_of(action: Action, reply: Any) -> str | None:
    if isinstance(reply, Exception):
        raise reply
    return text_of(reply) if action == "read" else None


class Blocks(Workload):
    """Writes many keys in one transaction, and reads them together to check atomicity."""

    name = "blocks"
    about = f"transactions that write {BLOCK_KEYS} keys at once: no read sees a partial transaction"
    uses_key_groups = True

    @staticmethod
    def keys(block: str) -> list[str]:
        """Return the keys of a block."""
        return [f"{block}:{index}" for index in range(BLOCK_KEYS)]

    def step(self) -> None:
        value = self.unique_value()
        key = self.session.key_group(f"block:{self.session.number % 2}:{self.generation(STEPS_PER_REGISTER)}")
        keys = self.keys(key)
        if self.rng.random() < 0.6:
            self.session.send("block", "read", key, None, ("MGET", *keys), distinct)
        else:
            commands = [("SET", key, value) for key in keys]
            self.session.perform(
                "block", "write", key, value, lambda: ignore_reply(self.session.client.batch(commands, atomic=True))
            )


def distinct(reply: Any) -> Any:
    """Reduce the reply of a multi-key read to a single value if all keys have that value. Otherwise return the list of
    distinct values.
    """
    found = list(dict.fromkeys(texts(reply)))
    return found[0] if len(found) == 1 else found


class Mixed(Workload):
    """Makes each client operate on lists, counters, registers and expiring keys."""

    name = "mixed"
    about = "each client mixes operations on lists, counters, registers and expiring keys"
    key_sets = KEY_SETS

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._append, self._expiry = Append(session), Expiry(session)

    def step(self) -> None:
        session, draw = self.session, self.rng.random()
        if self.rng.random() < session.expiring:
            self._expiry.step()
        elif draw < 0.37:
            self._append.step()
        elif draw < 0.67:
            key = f"{self.prefix}counter:{session.number % 5}"
            session.send("counter", "add", key, 1, ("INCR", key), int)
        else:
            key = f"{self.prefix}register:{session.number % max(1, session.clients // WRITERS_PER_REGISTER)}"
            if draw < 0.87:
                value = self.unique_value()
                session.send("register", "write", key, value, ("SET", key, value), ignore_reply)
            session.send("register", "read", key, None, ("GET", key), text_of)
