"""Generates the cases of :mod:`chaos.fuzz.proxy`. A step is what one connection sends at once."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from itertools import chain
from random import Random
from typing import Final

from chaos.fuzz import arguments, fixtures, lua
from chaos.fuzz.calls import Generator, data_commands
from chaos.fuzz.cases import Step
from raftkv.commands.cluster_wide import deletes_documents
from raftkv.commands.registry import Argv, Command
from raftkv.commands.routing import CATALOG
from raftkv.commands.slots import data_command
from raftkv.machine.batch import PLAIN, TXN, Group
from raftkv.protocol.encoder import encode_commands
from raftkv.versions import LATEST

KNOWN_DIFFERENCES: Final = {
    "definitions in transactions": "MULTI and scripts cannot change functions, indexes, hooks or schemas, or flush scripts",
    "refused queries": "one discards a MULTI that only reads, whose other commands a node still runs",
    "swaps in transactions": "SWAPDB is refused in a script, and in MULTI before a computed command",
    "compaction rules": "a rule cannot link two slots, and its series cannot be used with keys of other shards",
    "MEMORY USAGE": "a value that was sent to another shard can have a slightly different size",
    "hooks of dropped documents": "FT.DROP and FT.DROPINDEX with DD are refused if a hook leaves its slot",
    "branches": "MULTI cannot change or compare them, and the pages of BRANCH.DIFF end at other slots",
}
"""What is not generated, because shards still differ in it. The names are those of :meth:`_Calls._features`."""
_NOT_COMPARABLE: Final = {
    *("cluster", "raft", "eventual"),  # they concern the cluster itself
    *("history", "HOOK.ERRORS"),  # each shard has its own log indexes
    *("SCAN", "SCHEMA.SCAN", "unordered replies in scripts"),  # only a whole iteration has a defined result
    *("TIME", "FT.PROFILE"),  # each node counts microseconds by itself
}
_UNORDERED: Final = frozenset({"KEYS", "RANDOMKEY", "TS.QUERYINDEX"})
"""Their replies cannot be normalized once a script has used them, so only :data:`_DERIVING` calls them."""


def _commands(text: str) -> list[Argv]:
    return [command.encode().split() for command in text.split(";")]


_DATA: Final = (
    *fixtures.SMALL,
    fixtures.PROBABILISTIC,
    fixtures.TIME_SERIES,
    _commands("RPUSH {t}list c d 0; SADD {t}set b c 0; PFADD {t}sketch c d; JSON.SET {t}json $ [1]"),
    _commands("XADD {t}stream * f v; XGROUP CREATE {t}stream g 0; PEXPIRE {t}set 90000; PEXPIRE zset 90000"),
    _commands("MSET weight:a 3 weight:b 1 weight:1 2 weight:2 -1; HSET object:a f 2; HSET object:b f 1"),
    _commands("MSET next:a b next:b 1 next:1 c next:2 a; RPUSH queue:a 1 2; RPUSH queue:b c"),
)
_TRIMMED_PENDING: Final = _commands("XADD stream * f v; XREADGROUP GROUP g d STREAMS stream >; XTRIM stream MAXLEN 1")

_CALL_ALL: Final = b"""local replies, at = {}, 1
while at <= #ARGV do
    local last = at + ARGV[at]
    replies[#replies + 1] = redis.pcall(unpack(ARGV, at + 1, last)) or false
    at = last + 1
end
return replies"""
_DERIVING: Final = (
    (
        b"local at, seen = ARGV[3], {} for i = 1, 4 do at = redis.call('GET', 'next:' .. at) or 'a' "
        b"seen[i] = redis.call('RPUSH', 'queue:' .. at, i) end redis.call('SET', 'next:' .. ARGV[3], at) return seen"
    ),
    (
        b"local id = redis.call('LPOP', ARGV[1]) if not id then return end redis.call('RPUSH', ARGV[2], id) "
        b"redis.call('HINCRBY', 'object:' .. id, 'f', 1) return redis.call('HGETALL', 'object:' .. id)"
    ),
    (
        b"local id = redis.call('INCR', 'ids') redis.call('HSET', 'job:' .. id, 'data', ARGV[3]) "
        b"redis.call('PEXPIRE', 'job:' .. id, 1000) return redis.call('LPUSH', ARGV[1], id)"
    ),
    (
        b"local moved = {} for i = 1, 5 do local id = redis.call('RPOPLPUSH', ARGV[1], 'queue:' .. ARGV[3]) "
        b"if not id then break end moved[i] = redis.pcall('RENAME', 'weight:' .. id, 'weight:' .. i) end return moved"
    ),
    (
        b"for _, id in ipairs(redis.call('LRANGE', ARGV[1], 0, 3)) do redis.call('SADD', 'tags:' .. id, ARGV[3]) "
        b"redis.call('SUNIONSTORE', 'tags', 'tags', 'tags:' .. id) end return redis.call('SPOP', 'tags')"
    ),
    (
        b"local keys = redis.call('KEYS', 'queue:*') table.sort(keys) "
        b"return {keys, keys[1] and redis.call('DEL', keys[1]), redis.call('DBSIZE')}"
    ),
    (
        b"local cursor, keys = '0', {} repeat local page = redis.call('SCAN', cursor, 'COUNT', 1000) cursor = page[1] "
        b"for _, key in ipairs(page[2]) do keys[#keys + 1] = key end until cursor == '0' table.sort(keys) return keys"
    ),
)
"""Scripts that name keys after data. They get two lists and an element."""
_LISTINGS: Final = _commands("DBSIZE; KEYS *; KEYS *s*; RANDOMKEY")
_SORTS: Final = _commands(
    "BY weight:*; BY object:*->f DESC; BY nosort GET next:*; ALPHA GET # GET object:*->f GET weight:*; "
    "BY next:* ALPHA LIMIT 0 3 GET queue:*"
)

_TAG: Final = "if string.find(KEYS[1], '^_') then return end local tag = '{' .. (string.match(KEYS[1], '{(.-)}') or KEYS[1]) .. '}'"
"""Names the slot of a hook's key, unless a hook has written that key."""
_HOOKS: Final = {
    "rewrite": "if ARGV[#ARGV] == 'c' then ARGV[#ARGV] = 'rewritten' return ARGV end",
    "refuse": "if ARGV[#ARGV] == 'd' or #ARGV == 3 then return redis.error_reply('not ' .. ARGV[1]) end",
    "is_small": "return #redis.call('DUMP', KEYS[1]) < 60 or 'a large ' .. ARGV[1]",
    "record": f"{_TAG} redis.call('APPEND', '_log' .. tag, string.sub(table.concat(ARGV, ' '), 1, 80))",
    "fail": f"{_TAG} redis.call('INCR', '_count' .. tag) error(ARGV[1])",
    "guard": "if redis.call('LLEN', 'queue:a') % 3 == 0 then return redis.error_reply('closed') end",
    "audit": "redis.call('XADD', '_audit', '*', 'command', ARGV[1], 'key', KEYS[1])",
    "follow": "redis.call('RPUSH', 'queue:' .. (redis.call('GET', 'next:a') or 'a'), ARGV[1])",
}
_HOOK_LIBRARY: Final = lua.library("comparison", _HOOKS)
_BINDINGS: Final = _commands("BEFORE rewrite; BEFORE refuse; CHECK is_small; AFTER record; AFTER record; AFTER fail")
_BINDINGS_ACROSS_SLOTS: Final = _commands("BEFORE guard; AFTER audit; AFTER audit; AFTER follow")
_HOOK_PATTERNS: Final = b"*list* *set* s* *hash* *stream* weight:* [a-p]* [r-z]* [r-z]*".split()
_HOOKED: Final = _commands("RENAME RENAMENX; LMOVE RPOPLPUSH SMOVE; COPY SORT; SUNIONSTORE ZUNIONSTORE; SET DEL; XADD")

_LARGE: Final = (2000, 72_000)
_HUGE: Final = (51_000, 4_200_000)
"""The elements and the bytes of values that scripts do not copy, and of those that move in pieces."""
HUGE_FROM_LENGTH: Final = 500
"""Shorter cases have no huge values, each of which takes seconds."""
_FILL: Final = (
    b"for first = 1, ARGV[1], 1000 do local words = {} for i = first, first + 999 do "
    b"for _ = 1, ARGV[3] do words[#words + 1] = i end end redis.call(ARGV[2], KEYS[1], unpack(words)) end"
)
_FILLS: Final = {b"list": b"RPUSH 1", b"set": b"SADD 1", b"hash": b"HSET 2", b"zset": b"ZADD 2"}
"""The command that adds to each key, and its arguments for one element."""
_FILL_STREAM: Final = b"for i = 1, 300 do redis.call('XADD', KEYS[1], '*', i, string.rep('v', ARGV[1] / 300)) end"
_MOVES: Final = _commands("RENAME @ moved; COPY @ moved REPLACE; COPY @ moved DB 1; RENAMENX @ {t}list")
_COMPUTED: Final = {
    b"list": _commands("SORT @ ALPHA LIMIT 0 5 STORE {t}list; LMOVE @ {t}list LEFT RIGHT"),
    b"set": _commands("SUNIONSTORE {t}set @ {t}set; SINTER @ {t}set; SMOVE @ {t}set 7"),
    b"zset": _commands("ZUNIONSTORE lex 2 @ set; ZRANGESTORE lex @ 0 -1; ZINTERCARD 2 @ lex"),
    b"string": _commands("BITOP OR bits @ int"),
}


class _Calls(Generator):
    """Generates only the calls that are compared, also inside scripts, and many with several keys."""

    def __init__(self, rng: Random, left_out: Collection[str]) -> None:
        super().__init__(rng, extended=False)
        self.boundary_share /= 3
        self.is_in_transaction = self.has_hooks = False
        self._left_out = {*left_out, *_NOT_COMPARABLE}
        self._with_several_keys = [item for item in data_commands() if item.key_finder or item.keys[0] != item.keys[1]]

    def _features(self, argv: Argv) -> Iterator[str]:
        if (command := data_command(argv)) is None:
            return
        yield from (command.group, command.full_name)
        if self._nested and command.name in _UNORDERED:
            yield "unordered replies in scripts"
        if self.has_hooks and deletes_documents(command, argv):
            yield "hooks of dropped documents"
        if any(b"'TIME'" in word for word in argv):
            yield "TIME"
        if command.name in {"TS.CREATERULE", "TS.DELETERULE"}:
            yield "compaction rules"
        if self._nested or self.is_in_transaction:
            if command.routing is CATALOG and command.full_name != "SCRIPT LOAD":
                yield "definitions in transactions"
            if command.name == "SWAPDB":
                yield "swaps in transactions"

    def is_compared(self, argv: Argv) -> bool:
        return self._left_out.isdisjoint(self._features(argv))

    def commands(self, count: int) -> list[Command]:
        return super().commands(count) if self.random() < 0.6 else self.rng.choices(self._with_several_keys, k=count)

    def call(self, command: Command) -> Argv:
        while not self.is_compared(argv := super().call(command)):
            (command,) = self.commands(1)
        return argv


def _is_query(argv: Argv) -> bool:
    return (
        (command := data_command(argv)) is not None
        and not (command.keys[0] or command.key_finder)
        and argv not in _LISTINGS
    )


class _Case:
    def __init__(self, rng: Random, left_out: Collection[str], huge_share: float) -> None:
        self._rng, self._huge_share, self._left_out = rng, huge_share, left_out
        self._calls = _Calls(rng, left_out)
        self._names = {key: self._placed(key) for key in arguments.KEYS if key.isascii() and key}

    def _placed(self, key: bytes) -> bytes:
        """Return the name of a key in this case, so that each case has other keys together on a shard."""
        keeps_tag = key in {b"{t}series", b"{t}rollup"} or self._rng.random() < 0.2
        return (key if keeps_tag else key.replace(b"{t}", b"t:")) + b":%d" % self._rng.randrange(100)

    def _group(self, kind: int, commands: Sequence[Argv], database: int = 0) -> Group:
        compared = filter(self._calls.is_compared, commands)
        placed = [[argv[0], *(self._names.get(word, word) for word in argv[1:])] for argv in compared]
        return Group(kind, database, len(placed), encode_commands(placed))

    def _script(self) -> Argv:
        rng = self._rng
        if rng.random() < 0.5:
            lists = rng.sample((b"list", b"{t}list", b"queue:a", b"queue:b"), 2)
            script, keys, words = rng.choice(_DERIVING), lists, [*lists, rng.choice((b"a", b"b", b"c", b"1"))]
        else:
            calls = [self._calls.nested_call() for _ in range(rng.randint(1, 4))]
            words = [word for argv in calls for word in (b"%d" % len(argv), *argv)]
            script, keys = _CALL_ALL, [word for word in words if word in self._names]
        keys = keys[: rng.choice((0, 1, len(keys)))]
        return [b"EVAL", script, b"%d" % len(keys), *keys, *words]

    def _command(self) -> Argv:
        rng, draw = self._rng, self._rng.random()
        if draw < 0.2:
            return self._script()
        if draw < 0.24:
            store = rng.choice(([], [b"STORE", b"{t}list"]))
            return [b"SORT", rng.choice((b"list", b"set", b"zset")), *rng.choice(_SORTS), *store]
        if draw < 0.27:
            return rng.choice(_LISTINGS)
        return self._calls.call(*self._calls.commands(1))

    def _transaction(self, database: int) -> Iterator[Group]:
        rng = self._rng
        if rng.random() < 0.2:
            yield self._group(PLAIN, [[b"WATCH", *rng.sample(arguments.KEYS, 3)]], database)
            yield self._group(PLAIN, [self._command()], database)
        self._calls.is_in_transaction = True
        commands = [self._command() for _ in range(rng.randint(1, 5))]
        self._calls.is_in_transaction = False
        if "refused queries" in self._left_out and any(_is_query(argv) for argv in commands):
            commands.append([b"DEL", b"missing"])
        if rng.random() < 0.1:
            commands.insert(rng.randrange(len(commands)), [b"SELECT", rng.choice((b"0", b"1", b"99"))])
        yield self._group(TXN, commands, database)

    def _hook(self) -> Argv:
        rng = self._rng
        binding = rng.choice(_BINDINGS_ACROSS_SLOTS if rng.random() < 0.4 else _BINDINGS)
        commands = [b"ON", *rng.choice(_HOOKED)] if binding[0] != b"CHECK" and rng.random() < 0.4 else []
        return [
            b"HOOK.ADD",
            rng.choice(arguments.HOOK_NAMES),
            rng.choice(_HOOK_PATTERNS),
            *binding,
            b"REPLACE",
            *commands,
        ]

    def _grown(self, elements: int, size: int) -> Iterator[list[Argv]]:
        """Yield the commands that make a value large, and then some that need all of it."""
        rng = self._rng
        key = rng.choice((*_FILLS, b"stream", b"string"))
        if key in _FILLS:
            yield [[b"EVAL", _FILL, b"1", key, b"%d" % elements, *_FILLS[key].split()]]
        elif key == b"stream":
            yield [[b"EVAL", _FILL_STREAM, b"1", key, b"%d" % size]]
        else:
            yield [[b"SETRANGE", key, b"%d" % size, b"end"]]
        for argv in rng.sample([*_MOVES, *_COMPUTED.get(key, ()) * 2], 2):
            yield [[key if word == b"@" else word for word in argv]]
        if (elements, size) == _HUGE:  # they would slow down the rest of the case
            yield [[b"DEL", key, b"moved", *b"{t}list {t}set lex bits".split()], *chain(*_DATA)]

    def requests(self) -> Iterator[list[Group]]:
        """Yield the requests of each step, without end."""
        rng = self._rng
        hook_share, large_share = 0.05 * (rng.random() < 0.6), rng.choice((0, 0.02, 0.1))
        self._calls.has_hooks = hook_share > 0
        yield [self._group(PLAIN, [*fixtures.DEFINITIONS, [b"FUNCTION", b"LOAD", b"REPLACE", _HOOK_LIBRARY]])]
        yield [self._group(PLAIN, [*chain(*_DATA), *(self._hook() for _ in range(3 if hook_share else 0))])]
        while True:
            database, draw = int(rng.random() < 0.05), rng.random()
            if rng.random() < hook_share:
                yield [self._group(PLAIN, [self._hook()])]
            if rng.random() < large_share:
                sizes = _HUGE if rng.random() < self._huge_share else _LARGE
                yield from ([self._group(PLAIN, commands)] for commands in self._grown(*sizes))
            if rng.random() < 0.02:
                yield [self._group(PLAIN, _TRIMMED_PENDING)]
            if draw < 0.15:
                yield [self._group(PLAIN, rng.choice(_DATA))]
            elif draw < 0.45:
                yield [*self._transaction(database)]
            else:
                count = rng.randint(2, 8) if rng.random() < 0.4 else 1
                yield [self._group(PLAIN, [self._command() for _ in range(count)], database)]


def steps_of(rng: Random, length: int, left_out: Collection[str] = KNOWN_DIFFERENCES) -> list[Step]:
    """Generate about ``length`` commands, besides those that populate the keys."""
    steps: list[Step] = []
    now_ms, requests = arguments.START_MS, _Case(rng, left_out, 0.1 * (length >= HUGE_FROM_LENGTH)).requests()
    while length > 0:
        steps.append(Step(len(steps) + 1, now_ms, LATEST, groups := next(requests)))
        length -= sum(group.commands for group in groups) if len(steps) > 2 else 0
        now_ms += rng.choice((1, 60, 1100)) if rng.random() < 0.1 else 0
    return steps
