"""SORT and SORT_RO, which sort a list, set or sorted set, optionally using the values of other keys.

https://redis.io/docs/latest/commands/sort/, version 7.0. Strings are compared bytewise, as Redis does in the C locale,
because a node's locale must not affect stored data. Where Redis leaves the order of ties unspecified, they are ordered
by element.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from raftkv.commands.args import STRING_BYTES_MAX, parse_float, parse_int, syntax_error
from raftkv.commands.events import LIST, emits_or_deletes
from raftkv.commands.held_values import held_bytes_max
from raftkv.commands.lists import require_range
from raftkv.commands.paged_reads import in_steps, require_span, require_strings
from raftkv.commands.registry import Argv, Command, Context, command
from raftkv.commands.request_memory import ELEMENT_BYTES, PAIR_BYTES
from raftkv.commands.slots import check_pattern, leaves_slot
from raftkv.commands.traits import ExecutedCommand, Growth, KeywordKeys
from raftkv.commands.write_sets import KeyWrite, check_writes
from raftkv.errors import CommandError, LimitError, WrongTypeError
from raftkv.fast import ListValue, sort_strings
from raftkv.protocol.replies import Reply
from raftkv.protocol.slots import PlacedPrefixes
from raftkv.rules import versioned
from raftkv.store.cold import is_cold
from raftkv.store.keyspace import type_name
from raftkv.store.read_ahead import ReadAhead
from raftkv.store.value_types.hashes import HASH
from raftkv.store.value_types.strings import STRING

LOOKUPS_MAX: Final = 1 << 23
"""The maximum of elements times GET patterns. With several patterns, a short command could otherwise exhaust memory."""
_ARG_COUNTS: Final = {b"ASC": 0, b"DESC": 0, b"ALPHA": 0, b"LIMIT": 2, b"BY": 1, b"GET": 1, b"STORE": 1}
"""The number of arguments that each option takes."""
SORTS: Final = frozenset({"SORT", "SORT_RO"})
_ITSELF: Final = b"#"
_SORTABLE: Final = ("list", "set", "zset")
_NOT_A_NUMBER: Final = "One or more scores can't be converted into double"
_SPACES: Final = b" \t\n\v\f\r"

Lookup = Callable[[bytes], bytes | None]
"""A function that returns the value that a BY or GET pattern selects for an element."""


@dataclass(slots=True)
class _Options:
    descending: bool = False
    alpha: bool = False
    start: int = 0
    count: int = -1
    by: bytes | None = None
    unsorted: bool = False
    """Whether BY was given a pattern without ``*``, which disables sorting."""
    get: list[bytes] = field(default_factory=list)
    target: bytes | None = None

    def span(self, length: int) -> tuple[int, int]:
        """Return the half-open range that LIMIT selects from ``length`` elements."""
        start = min(max(self.start, 0), length)
        return start, length if self.count < 0 else min(start + self.count, length)


def _parse(tokens: Argv, *, may_store: bool) -> _Options:
    found = _Options()
    at = 0
    while at < len(tokens):
        word = tokens[at].upper()
        args = tokens[at + 1 : at + 1 + _ARG_COUNTS.get(word, 0)]
        if word not in _ARG_COUNTS or len(args) < _ARG_COUNTS[word] or (word == b"STORE" and not may_store):
            raise syntax_error()
        at += 1 + len(args)
        if word == b"ALPHA":
            found.alpha = True
        elif word == b"LIMIT":
            found.start, found.count = map(parse_int, args)
        elif word == b"BY":
            found.by = args[0]
            found.unsorted |= b"*" not in args[0].partition(b"\0")[0]
        elif word == b"GET":
            found.get.append(args[0])
        elif word == b"STORE":
            found.target = args[0]
        else:
            found.descending = word == b"DESC"
    return found


def sort_keys(argv: Argv) -> list[bytes]:
    """Return the source key and the STORE destination. Keys read by BY and GET depend on the data and are not
    included.
    """
    return argv[1:2] + [value for word, value in _option_pairs(argv) if word == b"STORE"][-1:]


def _reads_other_keys(argv: Argv) -> bool:
    """Return whether a BY or GET pattern derives key names from the elements."""
    return any(word in {b"BY", b"GET"} and b"*" in value for word, value in _option_pairs(argv))


def reads_other_slots(called: Command | None, argv: Argv, placed: PlacedPrefixes) -> bool:
    """Return whether a call is a SORT whose patterns can form keys outside the slot of the sorted key."""
    if called is None or called.name not in SORTS:
        return False
    return any(word in {b"BY", b"GET"} and leaves_slot(value, argv[1], placed) for word, value in _option_pairs(argv))


def pattern_keys(ctx: Context, argv: Argv) -> Iterator[bytes]:
    """Yield the keys that the patterns of a SORT form from the present values, up to the point at which it would fail."""

    def formed(pattern: bytes | None, elements: Iterable[bytes]) -> Iterator[bytes]:
        if pattern is not None and (parts := _split_pattern(pattern)) is not None:
            yield from (parts[0] + element + parts[1] for element in elements)

    with suppress(CommandError):
        options, value = _parse(argv[2:], may_store=True), ctx.db.get(argv[1])
        if value is not None and type_name(value) in _SORTABLE:
            orders_sets = options.target is not None or ctx.in_script
            yield from formed(None if options.unsorted else options.by, value)
            elements = _elements(ctx, value, options, orders_sets=orders_sets) if options.get else ()
            _check_lookups(ctx, len(elements), len(options.get))
            for pattern in options.get:
                yield from formed(pattern, elements)


def _split_pattern(pattern: bytes) -> tuple[bytes, bytes, bytes] | None:
    """Return what precedes and follows the element in a pattern's keys, and any hash field. None if it has no ``*``."""
    read = pattern.partition(b"\0")[0]  # Redis stops at the first NUL
    if (star := read.find(b"*")) < 0:
        return None
    arrow = read.find(b"->", star + 1)
    if 0 <= arrow < len(read) - 2:
        return pattern[:star], pattern[star + 1 : arrow], pattern[arrow + 2 :]
    return pattern[:star], pattern[star + 1 :], b""


def _option_pairs(argv: Argv) -> Iterator[tuple[bytes, bytes]]:
    """Yield each option together with the argument that follows it."""
    at = 2
    while at < len(argv) - 1:
        word = argv[at].upper()
        yield word, argv[at + 1]
        at += 1 + _ARG_COUNTS.get(word, 0)


def _lookup(ctx: Context, pattern: bytes, elements: Iterable[bytes]) -> Lookup:
    """Return a function that looks up the value that a BY or GET pattern of SORT gives for an element.

    ``*`` in the pattern stands for the element: ``weight_*`` reads a string, and ``person_*->name`` reads a hash field.
    The function will be called for ``elements``, in order.
    """
    if pattern == _ITSELF:
        return lambda element: element
    if (parts := _split_pattern(pattern)) is None:
        return lambda _: None
    before, after, name = parts
    is_field = bool(name)
    db, kind = ctx.db, HASH if is_field else STRING
    cold = ReadAhead(db, kind, lambda: (before + element + after for element in dict.fromkeys(elements)))
    from_disk: dict[bytes, bytes | None] = {}  # so that the repeats of an element share one read and one result

    def find(element: bytes) -> bytes | None:
        key = before + element + after
        value: Any = db.get_or_stub(key)
        if value is None or type_name(value) != kind.name:
            return None
        if is_cold(value):
            if element not in from_disk:
                value = cold.load(key, value)
                from_disk[element] = value.get(name) if is_field else value
            return from_disk[element]
        found: bytes | None = db.live_fields(value).get(name) if is_field else value
        return found

    return _limited(ctx, find) if held_bytes_max(ctx) else find


def _limited(ctx: Context, find: Lookup) -> Lookup:
    """Wrap a lookup, so that it raises LimitError once its distinct results exceed the budget."""
    seen: set[bytes] = set()
    size = 0

    def counted(element: bytes) -> bytes | None:
        nonlocal size
        if (found := find(element)) and element not in seen:
            seen.add(element)
            _check_found_bytes(ctx, size := size + len(found))
        return found

    return counted


@versioned
def _check_found_bytes(ctx: Context, size: int) -> None:
    ctx.require_memory(size)


def _number(text: bytes) -> float:
    """Parse a number like C's strtod, which allows leading whitespace and reads empty text as 0. Raises
    CommandError.
    """
    text = text.partition(b"\0")[0]
    if not text:
        return 0.0
    number = parse_float(text.lstrip(_SPACES), _NOT_A_NUMBER)
    if 0 < abs(number) < sys.float_info.min:
        raise CommandError(_NOT_A_NUMBER)
    return number


@versioned
def _elements(ctx: Context, value: Any, options: _Options, *, orders_sets: bool) -> list[bytes]:
    """Return the elements that LIMIT selects, in sorted order. ``orders_sets`` sorts a set even under BY nosort."""
    kind, (start, stop) = type_name(value), options.span(len(value))
    by, alpha = options.by, options.alpha
    span = (len(value) - stop, len(value) - start) if options.descending else (start, stop)
    if options.unsorted and kind == "list":
        require_range(ctx, value, *span)
        elements: list[bytes] = value.slice(*span) if start < stop else []
        return elements[::-1] if options.descending else elements
    if options.unsorted:
        ctx.require_elements(stop - start, PAIR_BYTES if kind == "zset" else ELEMENT_BYTES, of=(value,))
        if kind == "zset":
            require_span(ctx, value, *span)
            members: list[bytes] = value.members(*span)
            return members[::-1] if options.descending else members
        if not orders_sets:
            require_strings(ctx, in_steps(value.slice, start, stop))
            return [*value.slice(start, stop)]
        by, alpha = None, True  # like Redis, which sorts here because its sets have no replicated order
    if kind == "list":
        require_range(ctx, value, 0, len(value), PAIR_BYTES + ELEMENT_BYTES)
    else:
        ctx.require_elements(len(value), PAIR_BYTES + ELEMENT_BYTES, of=(value,))
        require_strings(ctx, value)
    keys = None if by is None else map(_lookup(ctx, by, value), value)
    ordered = sort_strings(value, stop, keys, None if alpha else _number, options.descending)
    del ordered[:start]
    return ordered


@versioned
def _check_lookups(_ctx: Context, elements: int, patterns: int) -> None:
    if patterns > 1 and elements * patterns > LOOKUPS_MAX:
        raise LimitError(f"SORT would return more than {LOOKUPS_MAX} values and was not run; use LIMIT or fewer GETs")


@versioned
def _check_stored_bytes(_ctx: Context, found: Sequence[bytes | None]) -> None:
    if sum(map(len, filter(None, found))) > STRING_BYTES_MAX:
        raise LimitError(f"SORT with GET would store more than {STRING_BYTES_MAX} bytes and was not run; use LIMIT")


def _sorted(ctx: Context, argv: Argv, *, may_store: bool) -> Reply:
    options = _parse(argv[2:], may_store=may_store)
    if ctx.keyspace.slot_states is not None:
        check_pattern("BY", options.by or b"", argv[1], ctx.db.placed)
        for pattern in options.get:
            check_pattern("GET", pattern, argv[1], ctx.db.placed)
    value = ctx.db.get(argv[1])
    if value is not None and type_name(value) not in _SORTABLE:
        raise WrongTypeError
    orders_sets = options.target is not None or ctx.in_script
    elements = [] if value is None else _elements(ctx, value, options, orders_sets=orders_sets)
    found: Sequence[bytes | None] = elements
    if options.get:
        _check_lookups(ctx, len(elements), len(options.get))
        ctx.require_elements(len(elements) * len(options.get))
        lookups = [_lookup(ctx, pattern, elements) for pattern in options.get]
        found = [find(element) for element in elements for find in lookups]
    if options.target is None:
        return found
    if options.get:  # it may find one value many times
        _check_stored_bytes(ctx, found)
        ctx.require_memory(sum(map(len, filter(None, found))))
    result = ListValue((item or b"" for item in found) if options.get else elements)
    check_writes(ctx, ctx.db_index, [KeyWrite(options.target, result or None)])
    ctx.db.store(options.target, result)
    return len(found)


def _sort_cost(run: ExecutedCommand) -> int:
    patterns = sum(word.upper() in {b"BY", b"GET"} for word in run.argv[2:])
    return 1000 + run.size_before * (180 + 150 * patterns)


@command(
    "SORT",
    arity=-2,
    flags="write denyoom dangerous",
    keys=(1, 1, 1),
    key_finder=sort_keys,
    group="generic",
    since="1.0.0",
    version=2,
    syntax="key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA] [STORE destination]",
    complexity="O(N log N) for N elements",
    summary="Sort a list, set or sorted set, optionally by the values of other keys. ALPHA compares bytewise. Without "
    "STORE, prefer SORT_RO, which needs no log entry.",
    key_flags=("RO access", "OW update"),
    keyword_keys=(KeywordKeys("RO access"), KeywordKeys("OW update")),
    acl_categories="list set sortedset",
    reads_any_key=_reads_other_keys,
    checks_writes=True,
    events=emits_or_deletes(b"sortstore", LIST),
    script_cost=_sort_cost,
    growth=Growth.AMPLIFYING,
)
def sort(ctx: Context, argv: Argv) -> Reply:
    return _sorted(ctx, argv, may_store=True)


@command(
    "SORT_RO",
    arity=-2,
    flags="readonly dangerous",
    keys=(1, 1, 1),
    key_finder=sort_keys,
    group="generic",
    since="7.0.0",
    version=2,
    syntax="key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA]",
    complexity="O(N log N) for N elements",
    summary="Read-only variant of SORT, without STORE.",
    keyword_keys=(KeywordKeys("RO access"),),
    acl_categories="list set sortedset",
    reads_any_key=_reads_other_keys,
    script_cost=_sort_cost,
)
def sort_ro(ctx: Context, argv: Argv) -> Reply:
    return _sorted(ctx, argv, may_store=False)
