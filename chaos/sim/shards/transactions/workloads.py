"""Transactions on keys without hash tags, mixed with single-slot commands on the same keys."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Final, TypeAlias

from chaos.checkers.transactions import check_transactions
from chaos.history import NEVER, Operation, Outcome
from chaos.sim.checkers.invariants import Violation
from chaos.sim.shards.ballast import DEADLINE_MS
from chaos.sim.shards.transactions.client import RETRIES, Finish, Retry, TransactionClient
from chaos.sim.shards.workloads import REFUSED, UNKNOWN, World
from raftkv.commands.registry import Argv
from raftkv.errors import RaftKVError
from raftkv.machine.batch import PLAIN, Group, encode_group
from raftkv.protocol.encoder import encode_commands
from raftkv.server.shards import SMALL_BYTES_MAX, Transaction, Watch
from raftkv.store.slots import key_slot

LISTS: Final = (b"a", b"b", b"c", b"d")
ACCOUNTS: Final = (b"alice", b"bob", b"carol")
PURSES: Final = (b"left", b"right")
LEDGERS: Final = (b"ledger-1", b"ledger-2")
"""Hashes with a balance, which are too large to be copied for a script."""
COINS: Final = (b"coin-1", b"coin-2", b"coin-3")
NAMES: Final = (b"here", b"there")
"""One key, which has a deadline, is renamed back and forth between these."""
LEASE, RENEWALS = b"lease", b"renewals"
TRANSACTION_SLOTS: Final = tuple(map(key_slot, (*LISTS, *ACCOUNTS, *PURSES, *LEDGERS, *NAMES, LEASE, RENEWALS)))
THINK_S: Final = 0.08

APPEND_SCRIPT: Final = b"""
local replies = {}
for at, key in ipairs(KEYS) do
    replies[at] = ARGV[at] == '' and redis.call('LRANGE', key, 0, -1) or redis.call('RPUSH', key, ARGV[at])
end
return replies
"""
UNDECLARED_SCRIPT: Final = b"local KEYS = {unpack(ARGV, #ARGV / 2 + 1)}" + APPEND_SCRIPT
"""The same, with the keys after the elements."""
DEPOSIT_SCRIPT: Final = b"""
local ledger = 'ledger-' .. (redis.call('DECRBY', KEYS[1], ARGV[1]) % 2 + 1)
return redis.call('HSET', ledger, 'balance', (redis.call('HGET', ledger, 'balance') or 0) + ARGV[1])
"""
TRANSFER_SCRIPT: Final = b"""
redis.call('SET', KEYS[1], (redis.call('GET', KEYS[1]) or 0) - ARGV[1])
redis.call('SET', KEYS[2], (redis.call('GET', KEYS[2]) or 0) + ARGV[1])
return 1
"""
RENEW_SCRIPT: Final = b"""
if redis.call('EXISTS', KEYS[1]) == 0 then return false end
return {redis.call('INCR', KEYS[1]), redis.call('INCR', KEYS[2])}
"""

Access: TypeAlias = tuple[bytes, bytes]
"""A list and the element to append to it, which is empty for a read."""


def multi(commands: Sequence[Argv], watches: tuple[Watch, ...] = ()) -> Transaction:
    return Transaction(0, [*commands], is_multi=True, watches=watches)


def single(*argv: bytes) -> Transaction:
    return Transaction(0, [[*argv]])


def script(source: bytes, keys: Sequence[bytes], *args: bytes) -> Transaction:
    return single(b"EVAL", source, b"%d" % len(keys), *keys, *args)


def _check_no_error(client: TransactionClient, reply: Any) -> None:
    if any(isinstance(item, RaftKVError) for item in (reply if isinstance(reply, list) else [reply])):
        raise Violation("reply", f"a transaction of {client.name} was answered {reply!r}")


# -- list-append
def command_of(access: Access) -> Argv:
    key, element = access
    return [b"RPUSH", key, element] if element else [b"LRANGE", key, b"0", b"-1"]


class AppendHistory:
    """Reads and appends, which must be strictly serializable. That also shows that none is lost or applied twice."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._operations: list[Operation] = []
        self._lengths: list[tuple[Access, int]] = []
        """The acknowledged appends, with their replies."""

    def record(self, process: int, accesses: Sequence[Access], invoked: float, replies: Any) -> None:
        """Add a transaction that has just ended. ``replies`` is None if a watched key had changed."""
        outcome: Outcome = "info" if replies is UNKNOWN else "ok" if isinstance(replies, list) else "fail"
        request = [["append" if element else "r", key.decode(), element.decode() or None] for key, element in accesses]
        result: list[list[Any]] = [[*step] for step in request]
        for access, step, reply in zip(accesses, result, replies, strict=True) if outcome == "ok" else ():
            if access[1] and isinstance(reply, int):
                self._lengths.append((access, reply))
            elif not access[1] and isinstance(reply, list):
                step[2] = [element.decode() for element in reply]
            else:
                raise Violation("reply", f"{command_of(access)} was answered {reply!r}")
        completed = NEVER if outcome == "info" else self._world.scheduler.now
        self._operations.append(Operation(process, "txn", "txn", "", request, outcome, result, invoked, completed))

    def check(self, keys: Sequence[bytes]) -> None:
        """Check the history, followed by a read of the settled lists."""
        final = {key: self._world.query(0, key, command_of((key, b""))) for key in keys}
        self.record(-1, [(key, b"") for key in keys], self._world.scheduler.now, [*final.values()])
        for found in check_transactions("", sorted(self._operations, key=lambda operation: operation.invoked)):
            witnesses = "; ".join(map(str, found.operations))
            raise Violation("not serializable", f"{found.anomaly}: {found.reason}: {witnesses}")
        for (key, element), length in self._lengths:
            if final[key][length - 1 : length] != [element]:
                raise Violation("reply", f"{command_of((key, element))} was answered {length}, but left {final[key]}")


class Appender(TransactionClient):
    """Reads and appends to several lists with MULTI, WATCH and scripts, and to one with single-slot commands."""

    def __init__(self, world: World, number: int, history: AppendHistory) -> None:
        super().__init__(world, f"t{number}")
        self._number = number
        self._history = history
        self._count = 0

    def next(self) -> None:
        rng, choice = self.rng, self.rng.random()
        keys = rng.choices(LISTS, k=rng.randint(2, 4))
        accesses = [self.append_to(key) if rng.random() < 0.6 else (key, b"") for key in keys]
        pause = partial(self._pause_after, THINK_S)
        if choice < 0.3:
            self.run_alone(accesses[0], pause)
        elif choice < 0.4:
            self.run_multi([(key, b"") for key in LISTS], "never", pause)
        elif choice < 0.55:
            self.run_watched(keys[0], accesses[1:], rng.choice(RETRIES), pause)
        elif choice < 0.62:
            self.run_undeclared(accesses, rng.choice(RETRIES), pause)
        else:
            (self.run_multi if choice < 0.8 else self.run_script)(accesses, rng.choice(RETRIES), pause)

    def _pause_after(self, mean_s: float, _reply: Any) -> None:
        self.pause(mean_s)

    def append_to(self, key: bytes) -> Access:
        self._count += 1
        return key, b"%d-%d" % (self._number, self._count)

    def _recorder(self, accesses: Sequence[Access], done: Finish) -> Finish:
        invoked = self.world.scheduler.now

        def record(replies: Any) -> None:
            _check_no_error(self, replies)
            self._history.record(self._number, accesses, invoked, replies)
            done(replies)

        return record

    def run_alone(self, access: Access, done: Finish) -> None:
        record = self._recorder([access], done)
        if access[1]:
            self.write([command_of(access)], lambda reply: record([reply]))
        else:
            self.read(command_of(access), lambda reply: record([reply]))

    def run_multi(self, accesses: Sequence[Access], retry: Retry, done: Finish) -> None:
        self.transact(multi([*map(command_of, accesses)]), retry, self._recorder(accesses, done))

    def run_script(self, accesses: Sequence[Access], retry: Retry, done: Finish) -> None:
        keys, elements = zip(*accesses, strict=True)
        self.transact(script(APPEND_SCRIPT, keys, *elements), retry, self._recorder(accesses, done))

    def run_undeclared(self, accesses: Sequence[Access], retry: Retry, done: Finish) -> None:
        keys, elements = zip(*accesses, strict=True)
        self.transact(script(UNDECLARED_SCRIPT, keys[:1], *elements, *keys), retry, self._recorder(accesses, done))

    def run_watched(self, key: bytes, accesses: Sequence[Access], retry: Retry, done: Finish) -> None:
        """Read ``key`` under WATCH. If EXEC succeeds, the read counts as a part of its transaction."""
        record = self._recorder([(key, b""), *accesses], done)

        def on_read(watches: tuple[Watch, ...], elements: list[bytes]) -> None:
            def on_exec(replies: Any) -> None:
                record([elements, *replies] if isinstance(replies, list) else replies)

            self.transact(multi([*map(command_of, accesses)], watches), retry, on_exec)

        self.watch_keys([key], lambda watches: self.read(command_of((key, b"")), partial(on_read, watches)))


# -- transfers
AUDIT: Final[list[Argv]] = [
    *([b"GET", key] for key in ACCOUNTS),
    *([b"HGET", key, b"balance"] for key in LEDGERS),
    *([b"LRANGE", key, b"0", b"-1"] for key in PURSES),
    *([b"PEXPIRETIME", key] for key in NAMES),
]


def opening_entry() -> bytes:
    """Return the groups that give the bank its coins and its named key. They may be applied more than once."""
    commands = [
        [b"DEL", PURSES[0]],
        [b"RPUSH", PURSES[0], *COINS],
        *([b"HSET", key, b"ballast", bytes(SMALL_BYTES_MAX)] for key in LEDGERS),
        [b"SET", NAMES[0], b"1", b"PXAT", b"%d" % DEADLINE_MS],
    ]
    return encode_group(Group(PLAIN, 0, len(commands), encode_commands(commands)))


def check_audit(replies: Sequence[Any]) -> None:
    """Check the replies to AUDIT: the balances add up to 0, and each coin and the named key exist exactly once."""
    count = len(ACCOUNTS) + len(LEDGERS)
    balances, purses, deadlines = replies[:count], replies[count : -len(NAMES)], replies[-len(NAMES) :]
    coins = sorted(coin for purse in purses for coin in purse)
    if sum(int(item or 0) for item in balances) or coins != [*COINS] or sorted(deadlines) != [-2, DEADLINE_MS]:
        raise Violation("wrong total", f"an audit finds the balances {balances}, {purses} and deadlines {deadlines}")


class Teller(TransactionClient):
    """Transfers money, moves coins between lists, and audits the bank."""

    def next(self) -> None:
        rng, choice = self.rng, self.rng.random()
        source, target = rng.sample(ACCOUNTS, 2)
        amount, retry = b"%d" % rng.randint(1, 99), rng.choice(RETRIES)
        if choice < 0.3:
            self.transact(multi(AUDIT), "never", self._on_audit)
        elif choice < 0.45:
            self.transact(multi([[b"DECRBY", source, amount], [b"INCRBY", target, amount]]), retry, self._on_reply)
        elif choice < 0.53:
            self.transact(script(DEPOSIT_SCRIPT, [source], amount), retry, self._on_reply)
        elif choice < 0.6:
            self.transact(script(TRANSFER_SCRIPT, [source, target], amount), retry, self._on_reply)
        elif choice < 0.75:
            self.watch_keys([source, target], partial(self._read_balances, source, target))
        else:
            self.transact(single(b"LMOVE", *rng.sample(PURSES, 2), b"LEFT", b"RIGHT"), retry, self._on_reply)

    def _read_balances(self, source: bytes, target: bytes, watches: tuple[Watch, ...]) -> None:
        def swap(balances: Any) -> None:
            if isinstance(balances, list):
                first, second = (item or b"0" for item in balances)
                self.transact(multi([[b"MSET", source, second, target, first]], watches), "never", self._on_reply)
            else:
                self._on_reply(balances)

        self.transact(single(b"MGET", source, target), "never", swap)

    def _on_audit(self, replies: Any) -> None:
        self._on_reply(replies)
        if isinstance(replies, list):
            check_audit(replies)

    def _on_reply(self, reply: Any) -> None:
        _check_no_error(self, reply)
        self.pause(THINK_S)


class Renamer(TransactionClient):
    """Renames one key back and forth. A retry must get the first attempt's OK, although its source is gone by then."""

    def __init__(self, world: World) -> None:
        super().__init__(world, "renamer")
        self._names = NAMES

    def next(self) -> None:
        self.transact(single(b"RENAME", *self._names), self.rng.choice(RETRIES[1:]), self._on_reply)

    def _on_reply(self, reply: Any) -> None:
        if reply not in {"OK", b"OK"}:
            raise Violation("applied twice or lost", f"RENAME {self._names} was answered {reply!r}")
        self._names = self._names[1], self._names[0]
        self.pause(3 * THINK_S)


# -- expiry
class LeaseHolder(TransactionClient):
    """Increments a key with a short TTL in transactions that first check that it exists, by a script or under WATCH.

    If the key expired between the check and the commit, INCR would create it anew, without a TTL.
    """

    def next(self) -> None:
        self.read([b"PTTL", LEASE], self._on_ttl)

    def _on_ttl(self, ttl_ms: int) -> None:
        check_lease(ttl_ms)
        if ttl_ms < 0:
            self.write([[b"SET", LEASE, b"0", b"PX", b"%d" % self.rng.randrange(20, 150)]], self._on_reply)
        elif self.rng.random() < 0.5:
            self.transact(script(RENEW_SCRIPT, [LEASE, RENEWALS]), "never", self._on_reply)
        else:
            self.watch_keys([LEASE], lambda watches: self.read([b"EXISTS", LEASE], partial(self._renew, watches)))

    def _renew(self, watches: tuple[Watch, ...], exists: int) -> None:
        if exists:
            self.transact(multi([[b"INCR", LEASE], [b"INCR", RENEWALS]], watches), "never", self._on_reply)
        else:
            self._on_reply(REFUSED)

    def _on_reply(self, reply: Any) -> None:
        _check_no_error(self, reply)
        self.pause(THINK_S / 2)


def check_lease(ttl_ms: int) -> None:
    if ttl_ms == -1:
        raise Violation("lost TTL", "a key expired in the middle of a transaction, which created it anew")


class TransactionWorkloads:
    """The clients of a run that use transactions across shards."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._history = AppendHistory(world)
        self.clients: list[TransactionClient] = [Appender(world, number, self._history) for number in range(3)]
        self.clients += [Teller(world, f"teller{number}") for number in range(2)]
        self.clients += [Renamer(world), LeaseHolder(world, "lease-holder")]

    def check_final_state(self) -> None:
        """Check the settled cluster against what the clients have seen."""
        query = self._world.query
        self._history.check(LISTS)
        check_audit([query(0, argv[1], argv) for argv in AUDIT])
        check_lease(query(0, LEASE, [b"PTTL", LEASE]))
