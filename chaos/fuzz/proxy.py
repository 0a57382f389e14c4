"""Sends a case to an unsharded node and to the proxy ports of three shards, which must not differ in any result.

After each step, the two must have given the same replies, byte for byte, and the same keyspace notifications for each
key. The keys with notifications must have the same contents, and the hooks the same errors. All keys are compared at the
end. An error is a reply like any other, so a refusal on one side is a difference. :func:`_comparable` holds all that is
normalized.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from itertools import groupby
from multiprocessing.util import Finalize
from operator import itemgetter
from typing import Any, Final

from chaos.fuzz.arguments import START_MS
from chaos.fuzz.cases import Step, format_command
from chaos.fuzz.checks import CheckError, check_equal, check_replies
from chaos.fuzz.contents import Location
from chaos.fuzz.proxy_target import SHARDS, Target, exchange
from raftkv.access.scripts import unwrap_script
from raftkv.admin.connection import Connection
from raftkv.commands.registry import Argv
from raftkv.fast import advance_replies
from raftkv.hooks.failures import FAILURES_MAX
from raftkv.machine import batch
from raftkv.machine.transactions import DISCARDED
from raftkv.protocol.typed import Map, Parser

REPLY: Final = "the proxy replies differently"
EVENTS: Final = "the shards notify differently"
STATE: Final = "the shards have another state"
HOOK_ERRORS: Final = "the shards have other hook errors"
_MARKER_DATABASE: Final = 9
_DURATION: Final = re.compile(rb"execution_time\r\n(\$[0-9]+\r\n|,)[-+.e0-9]+")
_INDEX_SIZES: Final = re.compile(rb"(num_terms|_mb|bytes_per_record_avg)\r\n(\$[0-9]+\r\n|[:,])[-+.e0-9]+")
"""FT.INFO adds up what each shard stores, also in a script."""
_REJECTED: Final = b"-EXECABORT %bREJECTED " % DISCARDED.encode()
_OF_FIRST_KEY: Final = b"-CONFLICT ", b"-REJECTED ", _REJECTED
"""These errors name the first of several keys, which depends on the order of the shards."""
_READS: Final = (b"PEXPIRETIME @".split(), b"XINFO STREAM @ FULL COUNT 0".split(), b"DUMP @".split())
_CHANNEL: Final = b"__keyspace@"


def _decoded(reply: bytes) -> Any:
    parser = Parser()
    parser.feed(reply)
    return _plain(*parser.next_reply() or ())


def _plain(value: Any) -> Any:
    if isinstance(value, Map):
        return {name: _plain(item) for name, item in value.pairs}
    return [*map(_plain, value)] if isinstance(value, list) else value


def _elements(array: bytes) -> Iterator[bytes]:
    at = array.index(b"\n") + 1
    while at < len(array):
        yield array[at : (at := advance_replies(array, at, 1)[0])]


def _comparable(argv: Argv, reply: bytes) -> object:
    """Return a reply without what is random, timed or a measure of memory."""
    name = argv[0].upper()
    if name == b"RANDOMKEY" and reply.startswith(b"$") and not reply.startswith(b"$-"):
        return "a key"
    if name in {b"KEYS", b"TS.QUERYINDEX"} and reply.startswith((b"*", b"~")):  # in the order of a hash table
        return reply[:1], sorted(_elements(reply))
    if name in {b"BRANCH.MERGE", b"PLUGIN.CALL"} and reply.startswith(_OF_FIRST_KEY):
        return reply.split()[: 1 + reply.startswith(_REJECTED)]
    if b"FT.INFO" in map(bytes.upper, argv):
        return _INDEX_SIZES.sub(b"", reply)
    return _DURATION.sub(b"", reply) if name == b"FT.HYBRID" else reply


def _as_sent(argv: Argv) -> Argv:
    """A step holds HOOK.ADD in its logged form. A client sends it bare, and its node adds the user."""
    return inner if (inner := unwrap_script(argv))[0].upper() == b"HOOK.ADD" else argv


def _framed(step: Step) -> Iterator[Argv]:
    for group in step.groups:
        commands = [*map(_as_sent, batch.commands_in(group))]
        yield [b"SELECT", b"%d" % group.database]
        if group.kind == batch.TXN:
            yield from [[b"MULTI"], *commands, [b"EXEC"]]
            continue
        for argv in commands:
            yield argv
            # It can store a hash whose fields have all expired. DBSIZE counts that until its log entry ends, and a
            # pipeline may take any number of entries.
            if b"RESTORE" in map(bytes.upper, argv):
                yield [b"ECHO", b"the entry ends here"]
    yield [b"UNWATCH"]


def _outcomes(commands: Sequence[Argv], replies: Sequence[bytes]) -> Iterator[tuple[Argv, object]]:
    """Yield each command with its reply, and after EXEC each queued command with its element of that reply."""
    queued: list[Argv] = []
    for argv, reply in zip(commands, replies, strict=True):
        check_replies(reply, integers=False)
        if argv == [b"EXEC"] and reply.startswith(b"*%d\r\n" % len(queued)):
            yield argv, len(queued)
            yield from ((call, _comparable(call, item)) for call, item in zip(queued, _elements(reply), strict=True))
        elif argv == [b"EXEC"] and len(queued) > 1 and reply.startswith(_REJECTED):  # hooks may refuse several commands
            yield argv, _REJECTED
        else:
            yield argv, _comparable(argv, reply)
        queued = [*queued, argv] if reply == b"+QUEUED\r\n" else []


class _Side:
    """The connections to the unsharded node or to the proxies."""

    def __init__(self, connections: Sequence[Connection], markers: Sequence[bytes]) -> None:
        """``connections`` go to the shards in turn: one for each to administer it, two as its clients, and a last."""
        self._admins, self._clients, self._subscriber = connections[:SHARDS], connections[SHARDS:-1], connections[-1]
        self._admin, self._markers = self._admins[-1], markers
        self._ids: list[Any] = [client.request("CLIENT", "ID") for client in self._clients]
        for connection in (self._admin, *self._clients[SHARDS:]):
            connection.request("HELLO", 3)
        self._clear()
        self._subscriber.request("PSUBSCRIBE", _CHANNEL + b"*")

    def _ask(self, database: int, *commands: Argv) -> list[bytes]:
        return exchange(self._admin, [[b"SELECT", b"%d" % database], *commands])[1:]

    def _clear(self) -> None:
        """Remove what an earlier case has left."""
        for branch in _decoded(*self._ask(0, [b"BRANCH.LIST"])):
            self._ask(0, [b"BRANCH.DROP", branch[b"name"]])
        listings = [b"HOOK.LIST"], [b"SCHEMA.LIST"], [b"JSON.INDEX", b"LIST"], [b"FT._LIST"]
        for database in (0, 1):
            hooks, schemas, paths, indexes = map(_decoded, self._ask(database, *listings))
            removals = [
                *([b"HOOK.DEL", hook[b"name"]] for hook in hooks),
                *([b"SCHEMA.DEL", schema[b"name"]] for schema in schemas),
                *([b"JSON.INDEX", b"DEL", path[b"collection"]] for path in paths),
                *([b"FT.DROPINDEX", name.encode() if isinstance(name, str) else name] for name in indexes),
            ]
            self._ask(database, *removals)
        replies = self._ask(0, [b"FLUSHALL"], [b"FUNCTION", b"FLUSH"], [b"SCRIPT", b"FLUSH"])
        check_equal("the data of the last case stays", [b"+OK\r\n"] * 3, replies)

    def outcomes(self, step: Step) -> list[tuple[Argv, object]]:
        """Send a step. Its position chooses the proxy and the protocol."""
        commands, at = [*_framed(step)], step.position % len(self._clients)
        time_out = partial(self._admins[at % SHARDS].request, "CLIENT", "UNBLOCK", self._ids[at])  # time stands still
        return [*_outcomes(commands, exchange(self._clients[at], commands, time_out))]

    def events(self) -> dict[Location, list[bytes]]:
        """Return the notifications since the last call. Those of each shard end with that of a write to its marker."""
        self._ask(_MARKER_DATABASE, *([b"SET", marker, b""] for marker in self._markers))
        found, awaited = defaultdict(list), {*self._markers}
        while awaited:
            message: Any = self._subscriber.read()
            database, _, key = message[2].removeprefix(_CHANNEL).partition(b"__:")
            if key not in self._markers:
                found[int(database), key].append(message[3])
            elif message[3] == b"set":
                awaited.discard(key)
        return found

    def keys(self) -> list[Location]:
        found = []
        for database in range(int(_decoded(*self._ask(0, [b"CONFIG", b"GET", b"databases"]))[b"databases"])):
            cursor = None
            while cursor != b"0":
                cursor, keys = _decoded(*self._ask(database, [b"SCAN", cursor or b"0", b"COUNT", b"100000"]))
                found += [(database, key) for key in keys]
        return sorted(found)

    def contents(self, locations: Iterable[Location]) -> Iterator[tuple[Argv, bytes]]:
        """Yield the reads that show all of each key, with their replies. DUMP omits some of a stream's groups."""
        for database, own in groupby(locations, itemgetter(0)):
            reads = [[key if word == b"@" else word for word in read] for _, key in own for read in _READS]
            yield from zip(reads, self._ask(database, *reads), strict=True)

    def hook_errors(self) -> object:
        """Return each hook's number of failures, and the errors unless some were dropped. Each has its time."""
        hooks, errors = map(_decoded, self._ask(0, [b"HOOK.LIST"], [b"HOOK.ERRORS"]))
        is_complete = sum(hook[b"failures"] for hook in hooks) <= FAILURES_MAX
        rows = [row | {b"index": None} for row in errors if is_complete]  # each shard has its own log
        return hooks, sorted(rows, key=repr)


def _check_commands(kind: str, expected: Iterable[tuple[Argv, object]], found: Iterable[tuple[Argv, object]]) -> None:
    for (argv, reply), (_, other) in zip(expected, found, strict=True):
        try:
            check_equal(kind, reply, other)
        except CheckError as error:
            raise CheckError(f"{kind} ({argv[0].upper().decode()})", f"{format_command(argv)}\n{error}") from None


def _check_effects(single: _Side, sharded: _Side) -> None:
    expected, found = single.events(), sharded.events()
    locations = sorted({*expected, *found})
    written = [location for location in locations if {*expected[location], *found[location]} != {b"keymiss"}]
    _check_commands(STATE, single.contents(written), sharded.contents(written))
    for location in locations:
        check_equal(EVENTS, (location, expected[location]), (location, found[location]))
    if (errors := single.hook_errors()) != ([], []):  # asking all shards is slow
        check_equal(HOOK_ERRORS, errors, sharded.hook_errors())


def compare(target: Target, steps: Iterable[Step]) -> None:
    """Empty both sides, and send them the steps. Raises CheckError at the first difference."""
    with ExitStack() as stack:
        pairs = [[*map(stack.enter_context, target.connect(at % SHARDS))] for at in range(3 * SHARDS + 1)]
        single, sharded = (_Side(connections, target.markers) for connections in zip(*pairs, strict=True))
        now_ms = START_MS
        for step in steps:
            try:
                if step.timestamp_ms > now_ms:
                    target.advance(step.timestamp_ms - now_ms)
                    now_ms = step.timestamp_ms
                    _check_effects(single, sharded)
                _check_commands(REPLY, single.outcomes(step), sharded.outcomes(step))
                _check_effects(single, sharded)
            except CheckError as error:
                route = f"shard {step.position % SHARDS} in RESP{2 + step.position // SHARDS % 2}"
                error.args = (f"{error} (unsharded != sharded; entry {step.position}, sent to {route})",)
                raise
        check_equal(STATE, keys := single.keys(), sharded.keys())
        _check_commands(STATE, single.contents(keys), sharded.contents(keys))


@cache
def _shared_target(*, features: bool) -> Target:
    target = Target(features=features)
    Finalize(None, target.close, exitpriority=0)  # worker processes ignore atexit
    return target


@contextmanager
def shared_target(*, features: bool = False) -> Iterator[Target]:
    """Yield nodes that all cases of this process share, because starting them takes seconds."""
    target = _shared_target(features=features)
    try:
        yield target
    except OSError:  # a node hangs or has crashed
        _shared_target.cache_clear()
        target.close()
        raise


def run(steps: Sequence[Step]) -> None:
    """Run a case of :mod:`chaos.fuzz.proxy_cases`. Raises CheckError."""
    with shared_target() as target:
        compare(target, steps)
