"""SORT: the elements of a list, set or sorted set in order, and what other keys say about them.

https://redis.io/docs/latest/commands/sort/, version 7.0. Texts are compared byte by byte, which is Redis' order with the
locale C: a node's own locale must not decide what is stored. Where Redis leaves the order of equals open, theirs is that
of the elements.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import count, islice
from typing import Any, Final

from raftkv.commands.args import STRING_BYTES_MAX, parse_float, parse_int, syntax_error
from raftkv.commands.registry import Argv, Context, command
from raftkv.errors import CommandError, WrongTypeError
from raftkv.protocol.replies import Reply
from raftkv.steps import in_order
from raftkv.store.keyspace import Database, type_name
from raftkv.versions import V4

LOOKUPS_MAX: Final = 1 << 23
"""The most elements times GET patterns. With several patterns, a short command could otherwise fill memory."""
_WORDS: Final = {b"ASC": 0, b"DESC": 0, b"ALPHA": 0, b"LIMIT": 2, b"BY": 1, b"GET": 1, b"STORE": 1}
"""What follows each option."""
_ITSELF: Final = b"#"
_NOT_A_NUMBER: Final = "One or more scores can't be converted into double"
_SPACES: Final = b" \t\n\v\f\r"

Lookup = Callable[[bytes], bytes | None]
"""From an element to what a pattern finds for it."""


@dataclass(slots=True)
class _Options:
    descending: bool = False
    alpha: bool = False
    start: int = 0
    count: int = -1
    by: bytes | None = None
    as_it_is: bool = False
    """A pattern without ``*`` was given: there is nothing to sort by."""
    get: list[bytes] = field(default_factory=list)
    target: bytes | None = None

    def span(self, length: int) -> tuple[int, int]:
        """What of ``length`` elements is wanted."""
        start = min(max(self.start, 0), length)
        return start, length if self.count < 0 else min(start + self.count, length)


def _parse(words: Argv, *, may_store: bool) -> _Options:
    found = _Options()
    at = 0
    while at < len(words):
        word = words[at].upper()
        args = words[at + 1 : at + 1 + _WORDS.get(word, 0)]
        if word not in _WORDS or len(args) < _WORDS[word] or (word == b"STORE" and not may_store):
            raise syntax_error()
        at += 1 + len(args)
        if word == b"ALPHA":
            found.alpha = True
        elif word == b"LIMIT":
            found.start, found.count = map(parse_int, args)
        elif word == b"BY":
            found.by = args[0]
            found.as_it_is |= b"*" not in args[0].partition(b"\0")[0]
        elif word == b"GET":
            found.get.append(args[0])
        elif word == b"STORE":
            found.target = args[0]
        else:
            found.descending = word == b"DESC"
    return found


def keys_of_sort(argv: Argv) -> list[bytes]:
    """What is sorted, and where it is stored. What BY and GET find is known only from the elements."""
    return argv[1:2] + [value for word, value in _given(argv) if word == b"STORE"][-1:]


def looks_at_other_keys(argv: Argv) -> bool:
    """Whether BY or GET make keys of the elements."""
    return any(word in {b"BY", b"GET"} and b"*" in value for word, value in _given(argv))


def _given(argv: Argv) -> Iterator[tuple[bytes, bytes]]:
    """Each option with the word behind it."""
    at = 2
    while at < len(argv) - 1:
        word = argv[at].upper()
        yield word, argv[at + 1]
        at += 1 + _WORDS.get(word, 0)


def _lookup(db: Database, pattern: bytes) -> Lookup:
    """``weight_*``: a string whose key has the element for the star; ``person_*->name``: a field of a hash."""
    if pattern == _ITSELF:
        return lambda element: element
    read = pattern.partition(b"\0")[0]  # as far as C reads it
    star = read.find(b"*")
    if star < 0:
        return lambda _: None
    arrow = read.find(b"->", star + 1)
    is_field = 0 <= arrow < len(read) - 2
    before, after = pattern[:star], pattern[star + 1 : arrow if is_field else None]
    name, kind = pattern[arrow + 2 :], "hash" if is_field else "string"

    def find(element: bytes) -> bytes | None:
        value: Any = db.get(before + element + after)
        if value is None or type_name(value) != kind:
            return None
        found: bytes | None = value.get(name) if is_field else value
        return found

    return find


def _number(text: bytes) -> float:
    """As C's strtod reads it, which also takes space in front, and nothing for 0. Raises CommandError."""
    text = text.partition(b"\0")[0]
    if not text:
        return 0.0
    number = parse_float(text.lstrip(_SPACES), _NOT_A_NUMBER)
    if 0 < abs(number) < sys.float_info.min:
        raise CommandError(_NOT_A_NUMBER)
    return number


def _weighed(elements: Iterable[bytes], by: Lookup | None, *, alpha: bool) -> Iterator[tuple[Any, ...]]:
    """Each with what goes before it in the order, and a number that makes all different."""
    if alpha:
        if by is None:
            return zip(elements, count(), strict=False)
        # Who has no text comes first.
        return ((text is not None, text or b"", one, at) for at, one in enumerate(elements) for text in (by(one),))
    if by is None:
        return ((_number(one), one, at) for at, one in enumerate(elements))
    return ((_number(by(one) or b""), one, at) for at, one in enumerate(elements))


def _elements(db: Database, value: Any, options: _Options) -> Sequence[bytes]:
    """Those that are wanted, in order."""
    kind, (start, stop) = type_name(value), options.span(len(value))
    by, alpha = options.by, options.alpha
    if options.as_it_is:
        if kind == "zset":
            span = (len(value) - stop, len(value) - start) if options.descending else (start, stop)
            return [member for member, _ in value.slice(*span, reverse=options.descending)]
        if kind == "list" or options.target is None:
            backwards = options.descending and kind == "list"
            return list(islice(reversed(value) if backwards else iter(value), start, stop))
        by, alpha = None, True  # as Redis does, where sets have no order that all replicas share
    ordered = in_order(_weighed(value, None if by is None else _lookup(db, by), alpha=alpha))
    if options.descending:
        ordered.reverse()
    place = 0 if alpha and by is None else -2
    return [one[place] for one in islice(ordered, start, stop)]


def _sorted(ctx: Context, argv: Argv, *, may_store: bool) -> Reply:
    options = _parse(argv[2:], may_store=may_store)
    value = ctx.db.get(argv[1])
    if value is not None and type_name(value) not in ("list", "set", "zset"):
        raise WrongTypeError
    found: Sequence[bytes | None] = [] if value is None else _elements(ctx.db, value, options)
    is_bounded = bool(options.get) and ctx.version >= V4
    if is_bounded and len(options.get) > 1 and len(found) * len(options.get) > LOOKUPS_MAX:
        raise CommandError(f"SORT would return more than {LOOKUPS_MAX} values and was not run; use LIMIT or fewer GETs")
    if options.get:
        lookups = [_lookup(ctx.db, pattern) for pattern in options.get]
        found = [find(element) for element in found for find in lookups]  # type: ignore[arg-type]  # no None yet
    if options.target is None:
        return list(found)
    if is_bounded and sum(map(len, filter(None, found))) > STRING_BYTES_MAX:  # GET may find one value many times
        raise CommandError(f"SORT with GET would store more than {STRING_BYTES_MAX} bytes and was not run; use LIMIT")
    ctx.db.store(options.target, deque(one or b"" for one in found))
    return len(found)


@command(
    "SORT", arity=-2, flags="write denyoom dangerous", keys=(1, 1, 1), key_finder=keys_of_sort, group="generic", since="1.0.0", version=2,
    syntax="key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA] [STORE destination]",
    complexity="O(N log N) for N elements",
    summary="A list, set or sorted set in order, or what other keys say about its elements; texts byte by byte. Without "
    "STORE, SORT_RO does the same and needs no log entry.",
)  # fmt: skip
def sort(ctx: Context, argv: Argv) -> Reply:
    return _sorted(ctx, argv, may_store=True)


@command(
    "SORT_RO", arity=-2, flags="readonly dangerous", keys=(1, 1, 1), key_finder=keys_of_sort, group="generic", since="7.0.0", version=2,
    syntax="key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA]",
    complexity="O(N log N) for N elements", summary="SORT without STORE, as a read.",
)  # fmt: skip
def sort_ro(ctx: Context, argv: Argv) -> Reply:
    return _sorted(ctx, argv, may_store=False)
