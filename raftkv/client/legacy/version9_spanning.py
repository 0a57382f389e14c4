"""Commands for all keys, on shards of a release before cluster version 10: which to ask, and how to merge their replies.

Later releases run such commands for the client (RAFT.KEYSPACE), so no command is added here.

Slots may move between the reads of two shards. Each part therefore reports the slots that its shard owned throughout,
and the commands that return keys take every slot from exactly one part. Sets of slots are the bits of an integer.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from random import Random
from typing import Any, Final

from raftkv.client.effects import Effect, Flow, Outcome, Wait, together
from raftkv.client.requests import Request, RequestKind, pack
from raftkv.client.topology import Shard, Topology
from raftkv.errors import PartialError, RaftKVError
from raftkv.protocol.slots import SLOTS, key_slot
from raftkv.protocol.tokens import format_token, parse_token

_WRITES: Final = frozenset({b"CLEAR", b"FLUSHALL", b"FLUSHDB", b"SWAPDB"})
_REPORTS: Final = frozenset({b"HOOK.ERRORS", b"HOOK.LIST", b"SCHEMA.SCAN"})
MERGED: Final = _WRITES | _REPORTS | {b"DBSIZE", b"JSON.FIND", b"KEYS", b"PUBSUB", b"RAFT.TOKEN", b"RANDOMKEY", b"SCAN"}
_OWNED: Final = pack((b"RAFT.SLOTS", b"OWNED"))


@dataclass(slots=True, eq=False)
class Part(Request):
    """A command for one shard, sent between two requests for the shard's slots."""

    owned_slots: int = 0
    """The slots that the shard owned while the command ran."""
    possible_slots: int = 0
    """Those slots, and the ones that arrived or left around that time."""

    @property
    def replies(self) -> int:
        return 3

    def encode(self) -> bytes:
        return _OWNED + Request.encode(self) + _OWNED

    def reply_among(self, replies: Sequence[Any]) -> Any:
        before, reply, after = replies
        self.owned_slots = self.possible_slots = 0
        if isinstance(before, list) and isinstance(after, list):
            earlier, later = _by_epoch(before), _by_epoch(after)
            self.owned_slots = sum(slots & earlier[epoch] for epoch, slots in later.items())
            self.possible_slots = sum(earlier.values()) | sum(later.values())
        return reply

    def take_over(self, request: Request) -> None:
        """Become the retry of ``request``, which is in doubt."""
        self.session, self.sequence, self.in_doubt = request.session, request.sequence, True
        request.session, request.in_doubt = None, False


def _by_epoch(ranges: list[list[int]]) -> defaultdict[int, int]:
    """Group slots by their epoch, which changes whenever a slot moves."""
    slots: defaultdict[int, int] = defaultdict(int)
    for first, last, epoch in ranges:
        slots[epoch] |= (2 << last) - (1 << first)
    return slots


def _members(slots: int) -> Iterator[int]:
    while slots:
        lowest = slots & -slots
        yield lowest.bit_length() - 1
        slots ^= lowest


class Merger:
    """Asks every shard once, and combines the replies. Slots that move meanwhile may count twice or not at all."""

    def __init__(self, argv: Sequence[bytes], combine: Callable[[list[Any]], Any]) -> None:
        self._argv = argv
        self._combine = combine
        self._replies: list[Any] = []
        self._missing = (1 << SLOTS) - 1
        self.answered: set[Shard] = set()

    @property
    def is_complete(self) -> bool:
        """Whether no further shard needs to be asked."""
        return not self._missing

    def command(self) -> Sequence[bytes]:
        """Return the command for the next shards."""
        return self._argv

    def next_shards(self, topology: Topology) -> list[Shard]:
        """Return the shards to ask next, or none to finish."""
        return [shard for shard in topology.active() if shard not in self.answered]

    def informant(self, topology: Topology) -> Shard:
        """Return the supposed owner of a missing slot, which knows where the slot went."""
        return topology.owner(next(_members(self._missing)))

    def add(self, shard: Shard, part: Part) -> None:
        """Take the reply of one shard."""
        self.answered.add(shard)
        self._replies.append(part.reply)
        self._missing &= ~part.owned_slots

    def result(self) -> Any:
        """Return the reply that an unsharded cluster would give."""
        return self._combine(self._replies)


class _Write(Merger):
    """Runs once on every shard that has slots, and reports the slots that a move made it miss or repeat."""

    def __init__(self, argv: Sequence[bytes]) -> None:
        super().__init__(argv, _first)
        self._repeated = 0

    def next_shards(self, topology: Topology) -> list[Shard]:
        return [shard for shard in super().next_shards(topology) if shard.has_slots or shard is topology.first]

    def add(self, shard: Shard, part: Part) -> None:
        self._repeated |= part.owned_slots & ~self._missing
        super().add(shard, part)

    def result(self) -> Any:
        if self._missing:
            return PartialError("slots moved while the shards ran the command, so it has missed their keys")
        if self._repeated and self._argv[0].upper() == b"SWAPDB":
            return PartialError("slots moved while the shards ran the command, so it has swapped their keys twice")
        return super().result()


class _EverySlot(Merger):
    """Asks again for the slots that were moving, until it has them all."""

    def next_shards(self, topology: Topology) -> list[Shard]:
        if not self.answered:
            return topology.active()
        return list(dict.fromkeys(map(topology.owner, _members(self._missing))))


class _Token(_EverySlot):
    """Collects one log index per shard, and asks again while two shards' answers claim the same slot.

    The source's index would then precede the move and the target's follow it. A change stream that starts there could
    deliver a key's older changes after its newer ones.
    """

    def __init__(self, argv: Sequence[bytes]) -> None:
        super().__init__(argv, lambda tokens: format_token(parse_token(b",".join(tokens))))
        self._claims: dict[Shard, int] = {}

    @property
    def is_complete(self) -> bool:
        return not self._missing and not self._rivals()

    def next_shards(self, topology: Topology) -> list[Shard]:
        return list(dict.fromkeys([*super().next_shards(topology), *self._rivals()]))

    def informant(self, topology: Topology) -> Shard:
        return super().informant(topology) if self._missing else self._rivals()[0]

    def add(self, shard: Shard, part: Part) -> None:
        super().add(shard, part)
        self._claims[shard] = part.possible_slots

    def _rivals(self) -> list[Shard]:
        claimed = contested = 0
        for slots in self._claims.values():
            contested |= claimed & slots
            claimed |= slots
        return [shard for shard, slots in self._claims.items() if slots & contested]


class _Keys(_EverySlot):
    """Merges lists of keys, or of rows that start with a key. With a limit, it keeps the first in key order."""

    def __init__(self, argv: Sequence[bytes], *, is_sorted: bool = False, limit_at: int = 0) -> None:
        super().__init__(argv, lambda replies: list(chain.from_iterable(replies)))
        self._is_sorted = is_sorted
        self._limit_at = limit_at
        self._limit = self._asked = int(argv[limit_at]) if limit_at else 0

    def command(self) -> Sequence[bytes]:
        at = self._limit_at
        return [*self._argv[:at], b"%d" % self._asked, *self._argv[at + 1 :]] if at else self._argv

    def add(self, shard: Shard, part: Part) -> None:
        self.answered.add(shard)
        wanted = f"{part.owned_slots & self._missing:0{SLOTS}b}"[::-1]
        rows = [row for row in part.reply if wanted[key_slot(_key_of(row))] == "1"]
        if len(rows) < self._limit and len(part.reply) == int(part.commands[0][self._limit_at]):
            self._asked *= 2  # rows of other slots have used up the limit
            return
        self._replies.append(rows)
        self._missing &= ~part.owned_slots

    def result(self) -> Any:
        rows = super().result()
        return sorted(rows, key=_key_of)[: self._limit or None] if self._is_sorted else rows


class _ScanStep(Merger):
    """One step of a scan. It goes to the owner of the cursor's slot, and ends where that shard's slots end.

    A cursor is a slot. Any higher bits are a position within that slot.
    """

    def __init__(self, argv: Sequence[bytes], cursor: bytes) -> None:
        super().__init__(argv, _first)
        self._slot = int(cursor) % SLOTS
        self._missing = 1 << self._slot

    def next_shards(self, topology: Topology) -> list[Shard]:
        return [self.informant(topology)]

    def add(self, _shard: Shard, part: Part) -> None:
        if part.owned_slots & self._missing:
            cursor, end = int(part.reply[0]), self._slot + next(_members(~(part.owned_slots >> self._slot)))
            rows = [row for row in part.reply[1] if key_slot(_key_of(row)) < end]
            self._replies.append([b"%d" % (cursor if cursor and cursor % SLOTS < end else end % SLOTS), rows])
            self._missing = 0


def gather(
    request: Request,
    topology: Topology,
    rng: Random,
    send: Callable[[Shard, Sequence[Request]], Flow],
    refresh: Callable[[], Generator[Effect, Outcome, object]],
    backoff_s: Callable[[], float],
) -> Generator[Effect, Outcome, object]:
    """Send parts of ``request`` to the shards until its merger has enough, and return the reply or the error."""

    def complete(shard: Shard, part: Part) -> Flow:
        """Send ``part`` until it is done, or its shard turns out to be retired."""
        while not part.done:
            yield from send(shard, [part])
            yield from refresh()
            if shard.retired and not part.in_doubt:
                return

    merger = merger_of(request.commands[0], rng)
    shards = merger.next_shards(topology)
    while shards:
        parts = {shard: Part([merger.command()], request.kind) for shard in shards}
        if request.session is not None and request.in_doubt:  # it was sent before the cluster was known as sharded
            parts[topology.first].take_over(request)
        try:
            yield from together([complete(shard, part) for shard, part in parts.items()])
        finally:
            for part in parts.values():
                part.release_sequence()
        errors = [part.reply for part in parts.values() if isinstance(part.reply, RaftKVError)]
        for shard, part in parts.items():
            if part.done and not isinstance(part.reply, RaftKVError):
                merger.add(shard, part)
        if errors and request.kind is RequestKind.WRITE and merger.answered:
            return PartialError(f"the command has run on some shards, but not on all: {errors[0]}")
        if errors:
            return next((error for error in errors if not error.definite), errors[0])
        if merger.is_complete:
            break
        topology.doubt(merger.informant(topology), urgent=True)
        yield Wait(backoff_s())
        yield from refresh()
        shards = merger.next_shards(topology)
    return merger.result()


def merger_of(argv: Sequence[bytes], rng: Random) -> Merger:
    """Return the merger for a command in :data:`MERGED`. Malformed arguments are left for the server to report."""
    match [argv[0].upper(), *argv[1:]]:
        case [b"KEYS", *_]:
            return _Keys(argv)
        case [b"SCAN", cursor, *_] if _is_cursor(cursor) and (int(cursor) < SLOTS or int(cursor) // SLOTS >> 32 == 1):
            return _ScanStep(argv, cursor)
        case [b"SCHEMA.SCAN", _, cursor, *_] if _is_cursor(cursor):
            return _ScanStep(argv, cursor)
        case [b"HOOK.LIST", *_]:
            return Merger(argv, _hooks)
        case [b"HOOK.ERRORS", *options]:
            return Merger(argv, lambda replies: _newest_first(replies)[: int(options[-1]) if options else None])
        case [b"JSON.FIND", *_]:
            return _find_merger(argv)
        case [b"RAFT.TOKEN", *_]:
            return _Token(argv)
        case [b"RANDOMKEY", *_]:
            return Merger(argv, lambda keys: rng.choice([key for key in keys if key is not None] or [None]))
        case [b"PUBSUB", name, *_] if name.upper().endswith(b"NUMSUB"):
            return Merger(argv, _subscribers)
        case [b"DBSIZE" | b"PUBSUB", *_]:
            return Merger(argv, _total)
        case [name, *_]:
            return _Write(argv) if name in _WRITES else Merger(argv, _first)
    raise AssertionError


def _find_merger(argv: Sequence[bytes]) -> Merger:
    at, limit_at, form = 3, 0, b""
    while at < len(argv):
        word = argv[at].upper()
        if word in {b"NOCONTENT", b"COUNT", b"EXPLAIN"}:
            form, at = word, at + 1
            continue
        if word == b"LIMIT" and at + 1 < len(argv) and argv[at + 1].isdigit() and len(argv[at + 1]) < 16:
            limit_at = at + 1
        at += 2
    if form == b"COUNT":
        return Merger(argv, lambda counts: min(sum(counts), int(argv[limit_at])) if limit_at else sum(counts))
    return Merger(argv, _total) if form == b"EXPLAIN" else _Keys(argv, is_sorted=True, limit_at=limit_at)


def _is_cursor(word: bytes) -> bool:
    return word.isdigit() and len(word) <= 20


def _key_of(row: Any) -> bytes:
    key: bytes = row if isinstance(row, bytes) else row[b"key" if isinstance(row, dict) else 0]
    return key


def _hooks(replies: list[Any]) -> list[Any]:
    """Return the hooks, which all shards share, with their failures on all shards."""
    failures: Counter[bytes] = Counter()
    for hook in chain.from_iterable(replies):
        failures[hook[b"name"]] += hook[b"failures"]
    return [hook | {b"failures": failures[hook[b"name"]]} for hook in replies[0]]


def _newest_first(replies: list[Any]) -> list[Any]:
    return sorted(chain.from_iterable(replies), key=lambda row: -row[b"time"])


def _first(replies: list[Any]) -> Any:
    return replies[0]


def _total(replies: list[Any]) -> Any:
    """Add up numbers, unite lists, and do the same for each field of maps."""
    if isinstance(replies[0], dict):
        return {name: _total([reply[name] for reply in replies]) for name in replies[0]}
    return list(dict.fromkeys(chain.from_iterable(replies))) if isinstance(replies[0], list) else sum(replies)


def _subscribers(replies: list[Any]) -> list[Any]:
    counts: Counter[bytes] = Counter()
    for reply in replies:
        counts.update(reply if isinstance(reply, dict) else dict(zip(reply[::2], reply[1::2], strict=True)))
    return list(chain.from_iterable(counts.items()))
