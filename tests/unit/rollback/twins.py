"""Two state machines with the same data. Only the first gets the requests that are refused, and they must stay equal."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass
from itertools import chain, repeat
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

from chaos.fuzz import arguments, fixtures
from chaos.fuzz.checks import check_equal
from chaos.fuzz.indexes import advance_builds, check_indexes
from chaos.fuzz.spilling import EagerTier
from raftkv.access.scripts import as_unrestricted
from raftkv.commands import atomicity
from raftkv.commands.scripts import runtime
from raftkv.errors import CommandError, RefusedError
from raftkv.fast import FORM, ZSet
from raftkv.machine import blocked_clients, idempotency, memory
from raftkv.machine.batch import PLAIN, TXN, WATCH, Group, encode_group, header
from raftkv.machine.changes import ChangeCollector, Interest, InterestIndex
from raftkv.machine.events import KeyspaceNotifier
from raftkv.machine.full_digest import full_digest
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.store.database.undoing import LONG_STRING_BYTES
from raftkv.store.jobs import JobLimits
from raftkv.store.usage import KeyspaceUsage
from raftkv.store.value_types.registry import value_type_of
from raftkv.versions import LATEST
from tests.unit.commands.json_nodes import to_argv
from tests.unit.hooks.hook_node import library

ALL = 1 << 30
BRANCH = 15
READY_INDEX = 14
"""The last entry of every setup. History has its baseline by then."""
_SLACK_BYTES = 16
"""A read can change the size of a stream by a few bytes."""


def commands(text):
    return [to_argv(command) for command in text.split(";")]


LIMIT = to_argv("TDIGEST.CREATE refused COMPRESSION 1000000000")
"""A command that always meets a limit."""
NOTHING = [b"DEL", b"absent"]
_RUN_ALL = b"""
local at, replies = 1, {}
while at <= #ARGV do
    replies[#replies + 1] = redis.pcall(unpack(ARGV, at + 1, at + ARGV[at]))
    at = at + ARGV[at] + 1
end
return replies"""
_MANY = " ".join(map(str, range(300)))
_LONG = "0123456789" * (LONG_STRING_BYTES // 9)
_KEYS = [*filter(None, arguments.KEYS), b"place", b"long", b"volatile"]
_SMALL = [
    *chain(*fixtures.SMALL, fixtures.TIME_SERIES, fixtures.PROBABILISTIC),
    *commands(
        "TS.CREATE fresh; TS.CREATE unused; RPUSH letters s; RPUSH {t}list a; SADD {t}set a; TS.ADD series 5 1; "
        f"SET long {_LONG} EX 5000; SET volatile v EX 1000; EXPIRE list 2000; EXPIRE zset 3000; EXPIRE json 4000; "
        "SET {t}sketch expired PX 1; SET {t}json expired PX 1; HSETEX {t}vset PX 1 FIELDS 1 a 1; "
        "HSETEX {t}hash PX 1 FIELDS 1 d 4; SADD {t}stream expired; PEXPIRE {t}stream 1; COPY hash hash DB 1"
    ),
    # A key that is restored at the end of its slot would follow this one.
    [b"MSET", *chain.from_iterable((b"{%b}next" % key.removeprefix(b"{").partition(b"}")[0], b"1") for key in _KEYS)],
]
_LARGE = [
    *chain(*fixtures.LARGE),
    *commands(
        f"APPEND string {_LONG}; APPEND bits {_LONG}; HSET {{t}}hash {_MANY}; BF.MADD bloom {_MANY}; "
        f"CF.INSERT cuckoo ITEMS {' '.join(map(str, range(20)))}; TDIGEST.ADD {{t}}digest {_MANY}; "
        f"JSON.SET j2 $.pad '\"{_LONG}\"'; JSON.SET json $.pad '\"{_LONG}\"'"
    ),
    [b"TS.MADD", *chain.from_iterable((b"{t}series", b"%d" % (3 * at), b"1") for at in range(5, 700))],
    *(to_argv(f"VADD vset VALUES 2 {at} 1 v{at}") for at in range(20)),
]
_SEARCH = [argv for argv in fixtures.DEFINITIONS if argv[0].startswith(b"FT.")]
_LOAD = [b"SCRIPT", b"LOAD", _RUN_ALL]
"""As in Redis, EVAL caches a script whatever becomes of the call."""
_CATALOG = [_LOAD, *(argv for argv in fixtures.DEFINITIONS if argv not in _SEARCH)]
_HOOKS = [
    to_argv(
        library(
            "rollback",
            accept="return true",
            veto="if keys[1] ~= 'veto' and redis.call('EXISTS', 'veto') == 1 then redis.call('INFO') end",
            fail="error('failed')",
            count="redis.call('INCR', 'count')",
            retract="redis.call('ECHO', 'begin') redis.call('SET', 'counted', 1) redis.call('ECHO', 'roll back')",
        )
    ),
    *commands("HOOK.ADD unused nothing* CHECK accept; SCHEMA.SET unused nothing* {}"),
]
_BLOCKING = commands("BLPOP {t}bloom awaited 0; BZPOPMIN {t}cuckoo 0; XREAD BLOCK 0 STREAMS stream 99999999999999-0")
_READS = commands(
    "DBSIZE; TS.QUERYINDEX a=x; TS.QUERYINDEX b=y; HISTORY.INFO; BRANCH.LIST; BRANCH.DIFF b; HOOK.ERRORS; FT._LIST"
)


@dataclass(frozen=True)
class Profile:
    """The features that are in use."""

    is_large: bool = False
    has_listeners: bool = True
    """Watches, blocked clients, memory accounting and a limit on growth, with all of which the fast path still runs."""
    is_observed: bool = False
    """Keyspace events, a change stream, MONITOR and history, which leave every command to Python."""
    has_search: bool = False
    has_hooks: bool = False
    is_tiered: bool = False
    page_bytes: int = 0
    has_branch: bool = False
    database: int = 0


def script(calls):
    """Return a command that makes the calls, and catches their errors."""
    return [b"EVAL", _RUN_ALL, b"0", *chain.from_iterable((b"%d" % len(argv), *argv) for argv in calls)]


def is_refusal(reply):
    return isinstance(reply, RefusedError) or (isinstance(reply, CommandError) and reply.code == "EXECABORT")


class Node:
    def __init__(self, profile):
        self.profile, self.machine, self.told = profile, StateMachine(), []
        machine = self.machine
        # As during a backlog, expired keys and fields stay until a command meets them.
        machine._expiry = SimpleNamespace(before=lambda *_: 0, after=lambda _: 0, has_backlog=False)
        machine.publish = self._recorder("message")
        self._usage = KeyspaceUsage(Random(0)) if profile.has_listeners and not profile.is_tiered else None
        self._changes = ChangeCollector(machine, interests := InterestIndex())
        if profile.is_tiered:
            machine.tier = EagerTier(accounts=True, page_bytes=profile.page_bytes)
        self.prepare([*_SMALL, *_LARGE * profile.is_large, *_CATALOG, *_SEARCH * profile.has_search], database=0)
        if profile.has_hooks:
            self.prepare(_HOOKS, database=0)
        if profile.has_branch:
            self.prepare(commands(f"BRANCH.CREATE b DB {BRANCH}"), database=0)
            self.prepare(commands("SADD set c; SET added 1; DEL float"), database=BRANCH)
        if profile.is_observed:
            self.prepare(fixtures.HISTORY[0])
            interests.add(self, [Interest(number, b"", is_prefix=True) for number in range(BRANCH + 1)])
            machine.observe(self._changes, wanted=True)
            notifier = KeyspaceNotifier(lambda: machine.keyspace, self._recorder("event"), reports_new_keys=True)
            machine.observe(notifier, wanted=True)
            machine.monitor = SimpleNamespace(clients=[None], script_called=lambda *_: None)
        if profile.has_listeners:
            self._add_listeners()
        while machine.index < READY_INDEX:
            self.send(PLAIN, [NOTHING])

    def _recorder(self, kind):
        return lambda *args: self.told.append((kind, *args))

    def _add_listeners(self):
        profile, watches = self.profile, self.machine.watches
        watches.listeners = [
            SimpleNamespace(
                changed=self._recorder("changed"),
                all_changed=lambda number, keys: self._recorder("all_changed")(number, [*keys]),
                replaced=self._recorder("replaced"),
            )
        ]
        self.send(WATCH, [_KEYS])
        watches.update_hooks()
        for client, argv in enumerate(_BLOCKING):
            self.apply(blocked_clients.block_group(b"n1", client, 1, ALL, profile.database, argv))
        self.apply(memory.ceiling_group(0, ALL))
        if profile.is_tiered:
            self.apply(memory.jobs_group(JobLimits(False, (), ALL, ALL)))

    def apply(self, group):
        machine = self.machine
        index = machine.index + 1
        (reply,) = machine.apply(index, header(arguments.START_MS + 2 * index, LATEST) + encode_group(group))
        self._between_entries(index)
        return reply

    def _between_entries(self, index):
        keyspace = self.machine.keyspace
        assert keyspace.savepoint is None
        if self._usage is not None:
            self._usage.refresh(keyspace.databases, keyspace.now_ms, ALL)
        if self.profile.is_tiered:
            # An entry finds values cold, or loaded by an earlier one. Some entries spill between any two commands.
            if index % 5 < 3:
                self.machine.tier.spill(keyspace)
            self.machine.tier_turn_bytes = keyspace.loads.allowance = ALL * (index % 3 > 0)

    def send(self, kind, calls, *, database=None):
        database = self.profile.database if database is None else database
        return self.apply(Group(kind, database, len(calls), encode_commands([*map(as_unrestricted, calls)])))

    def prepare(self, calls, *, database=None):
        replies = self.send(PLAIN, calls, database=database)
        assert not (errors := [reply for reply in replies if isinstance(reply, CommandError)]), errors

    def take_told(self):
        told, self.told = self.told, []
        return told, self._changes.take()

    def state(self):
        machine = self.machine
        advance_builds(machine, ALL)
        databases = {number: db for number, db in enumerate(machine.keyspace.databases) if db.size or db.expires_count}
        reads = machine.read(self.profile.database, _READS, machine.stamp_ms, Random(0))
        return {
            "keys": {number: (db.size, db.stored_keys()) for number, db in databases.items()},
            "deadlines": [_deadlines(db) for db in databases.values()],
            "reads": [encode(reply, 3) for reply in reads],
            "watches": machine.watches.by_key,
            "blocked clients": (machine.blocked.packed(), machine.blocked._ready),
            "growth": machine.runner.growth.grown,
            "cached digest": machine.digest(),
            "full digest": full_digest(machine),
            # With tiering, a snapshot names records of the node's own.
            "snapshot": [*map(_packed, databases.values())] if self.profile.is_tiered else b"".join(machine.dump()),
        }

    def check_accounting(self):
        """The twin's figures would not do, because a rollback may leave a container with another capacity."""
        for db in self.machine.keyspace.databases if self._usage is not None else ():
            if db.size and not db.is_copy:
                sizes = {key: db.ledger.row(key)[0] for key in db.stored_keys()}
                wrong = [key for key, value in db.items() if abs(db.weigh(key, value) - sizes[key]) > _SLACK_BYTES]
                if FORM == "python":  # a branch's read builds the index of a shared sorted set, which counts only later
                    wrong = [key for key in wrong if not (isinstance(db.stored(key), ZSet) and db.is_shared(key))]
                check_equal("keys with a wrong size", [], wrong)
                check_equal("accounted memory", (len(sizes), sum(sizes.values())), (len(db.ledger), db.ledger.total))


def _packed(db):
    return [value if type(value) is bytes else value_type_of(value).pack(value) for _, value in db.items()]


def _deadlines(db):
    hashes = dict(db._expiring_hashes.items()), db._expiring_hashes.deadlines()
    return [(key, db.expiries[key]) for key in db.soonest_keys(ALL)], hashes, db.field_expires_count


# ------------------------------------------------------------------ the ways in which a request is refused
def in_script(node, calls):
    return node.send(PLAIN, [script([*calls, LIMIT])])[0]


def in_transaction(node, calls):
    return node.send(TXN, [*calls, LIMIT])


def in_nested_scripts(node, calls):
    """A savepoint in the first script is merged into that of the transaction, and one in the second is rolled back."""
    scripts = script([BEGIN, *calls[-3:-1], COMMIT]), script([BEGIN, *calls[-1:], ROLL_BACK, *calls[-1:], LIMIT])
    with savepoint_commands():
        return node.send(TXN, [*calls[:-3], *scripts])


def by_reply_size(node, calls):
    """Only a transaction without LIMIT can run in C."""
    limits = {"proto": 2, "window_ms": 1000, "capacity": ALL}
    calls = [*calls, *commands("SET reply 1; GET reply")]
    group = idempotency.idempotent_group(b"", b"name", b"", calls, database=node.profile.database, **limits)
    with patch.object(idempotency, "REPLY_BYTES_MAX", -1):
        return node.apply(group)


ROUTES = (in_script, in_transaction, in_nested_scripts, by_reply_size)
BEGIN, COMMIT, ROLL_BACK, RESEED = ([b"ECHO", word] for word in (b"begin", b"commit", b"roll back", b"reseed"))


@contextmanager
def savepoint_commands():
    """Let scripts open and end savepoints, as hooks do. Each call restarts the random values, which are not restored."""
    savepoints = []

    def echo(ctx, argv):
        ctx._rng = None
        if argv == BEGIN:
            savepoints.append(atomicity.begin(ctx))
        elif argv in (COMMIT, ROLL_BACK):
            atomicity.end(savepoints.pop(), is_refused=argv == ROLL_BACK)

    with patch.dict(runtime._SPECIAL, {b"ECHO": echo}):
        yield


def _without_outermost_savepoint():
    """Hooks still need theirs."""
    begins = chain([lambda _ctx: None], repeat(atomicity.begin))
    return patch.object(atomicity, "begin", lambda ctx: next(begins)(ctx))  # noqa: PLW0108 -- next() is for each call


class Twins:
    def __init__(self, profile):
        self.subject, self.twin = self.both = Node(profile), Node(profile)
        self._compare_told("the setup")

    def prepare(self, calls):
        for node in self.both:
            node.prepare(calls)

    def refuse(self, route, calls):
        assert is_refusal(reply := route(self.subject, calls)), reply
        self.twin.send(PLAIN, [NOTHING])
        self._compare_told(calls)

    def refuse_after_each_step(self, calls, routes=ROUTES):
        for count in range(1, len(calls) + 1):
            for route in routes:
                self.refuse(route, calls[:count])

    def commit(self, kind, calls, *, instead=None):
        """Send a request, which the twin runs without a savepoint, so that each command takes effect at once."""
        reply = self.subject.send(kind, calls)
        if is_refusal(reply if kind == TXN else reply[0]):
            self.twin.send(PLAIN, [NOTHING])
        else:
            with _without_outermost_savepoint():
                expected = self.twin.send(kind, calls if instead is None else instead)
            if instead is None:
                check_equal("the replies differ", encode(expected, 3), encode(reply, 3))
        self.prepare([_LOAD])
        self._compare_told(calls)

    def _compare_told(self, calls):
        expected, found = self.twin.take_told(), self.subject.take_told()
        if expected != found:
            check_equal(f"clients are told of something else in {str(calls)[-300:]}", expected, found)

    def compare(self, what=""):
        """Raise CheckError unless the two are equal."""
        expected, found = self.twin.state(), self.subject.state()
        for name in expected:
            check_equal(f"{name} after {what}", expected[name], found[name])
        check_indexes(f"indexes after {what}", self.twin.machine, self.subject.machine)
        self.subject.check_accounting()
        self._compare_told(what)
