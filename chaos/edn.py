"""Reads EDN, the notation in which Jepsen saves its histories.

Keywords become :class:`Keyword`, symbols and characters :class:`Symbol`, lists and vectors lists. Tags are dropped.

The parsers on PyPI do not fit: edn_format 0.8 takes about 130 microseconds per event, which is two minutes for a million,
and kim-edn reads a subset without keywords. benchmarks/histories.py measures this one.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

from chaos.checkers.signatures import excerpt
from chaos.json_stream import shared_int

DEPTH_MAX: Final = 200

# Atomic groups, because Python before 3.11.5 (as in Debian 12) mismatches a possessive repeat of a group.
_STRING: Final = r'"(?>(?:[^"\\]++|\\.)*)"'
_LINE: Final = re.compile(rf'(?>(?:[^"\\;\n]++|{_STRING}|\\[^\n]?|;[^\n]*+)*)(?:\n|(?P<unterminated>")|\Z)', re.DOTALL)
"""A line, and as many more as a string in it spans."""
_INTEGERS: Final = r"\[(?>(?:[0-9]{1,18}+[ ])+)[0-9]{1,18}+\]"
"""A vector of integers is one token, because such vectors are most of a list-append history."""
_TOKEN: Final = re.compile(
    rf"""{_INTEGERS} | [\[\](){{}}] | \#[{{_] | {_STRING} | ;[^\n]*+ | (?:\\\S|[^\s"\[\](){{}},;])[^\s"\[\](){{}},;\\]*+""",
    re.VERBOSE | re.DOTALL,
)
_CLOSING: Final = {"[": "]", "(": ")", "{": "}", "#{": "}"}
_CONSTANTS: Final = {"nil": None, "true": True, "false": False}
_INTEGER: Final = re.compile(r"([+-]?[0-9]+)N?")
_DECIMAL: Final = re.compile(r"([+-]?[0-9]+(?:\.[0-9]*)?(?:[eE][+-]?[0-9]+)?)M?")
_CACHED_MAX: Final = 10_000
"""The maximum number of cached atoms and fields. Most of a history is the same few keywords and small numbers."""
_FIELD_CACHED_MAX: Final = 40
"""The maximum length of a cached field, in characters."""
_SIMPLE_MAP: Final = re.compile(r" *+(?:#[a-z][\w.]*+)?\{(:[^\n;\\]*)\} *+\n")
"""A line that begins and ends like a map, without comments and escapes."""
_MISSING: Final = object()
_DISCARD: Final = object()
"""Marks a ``#_`` among the items of a collection, which discards the next item."""


class Keyword(str):
    """A keyword, without its colon."""

    __slots__ = ()

    def __repr__(self) -> str:
        return ":" + super().__repr__()[1:-1]


class Symbol(str):
    """An EDN symbol or character literal."""

    __slots__ = ()


class Set(list[Any]):
    """The elements of a set, sorted so that equal sets are equal lists."""

    __slots__ = ()


class _Fields(dict[str, tuple[Any, Any]]):
    """Maps the text of a field, such as ``:type :ok``, to its key and value. Raises ValueError for any other text.

    Jepsen writes one map per line, with commas between its fields. A cache lookup is several times faster than parsing.
    """

    def __init__(self, atoms: dict[str, Any]) -> None:
        super().__init__()
        self._atoms = atoms

    def __missing__(self, text: str) -> tuple[Any, Any]:
        word, _, rest = text.partition(" ")
        if rest.isdigit() and len(rest) < 20 and rest.isascii() and word in self._atoms:
            field = self._atoms[word], int(rest)
            if len(rest) > 3:  # times and indexes do not repeat
                return field
        else:
            (_, key), (_, value) = _parse(text, self._atoms, None, unwrap=False)
            if type(key) is not Keyword:
                raise ValueError(text)
            field = key, value
        if len(text) <= _FIELD_CACHED_MAX:
            if len(self) >= _CACHED_MAX:
                self.clear()
            self[text] = field
        return field

    def map_of(self, text: str) -> dict[Any, Any] | None:
        """Parse ``text``, the content between the braces of an EDN map, using the cache of fields. Return None if the
        text needs the general parser.
        """
        fields = text.split(", ")
        try:
            found = dict(map(self.__getitem__, fields))
        except ValueError:
            return None
        return found if len(found) == len(fields) else None


def values(text: str) -> Iterator[Any]:
    """Yield the top-level values. Raises ValueError, with the line, if the text is not EDN."""
    return (value for _, value in entries(text, unwrap=False))


def entries(text: str, *, unwrap: bool = True) -> Iterator[tuple[int, Any]]:
    """Yield each top-level value with the line on which it begins; with ``unwrap``, the items of a top-level vector or
    list instead. Raises ValueError, with the line, if the text is not EDN. Equal values may be the same object.
    """
    atoms: dict[str, Any] = dict(_CONSTANTS)
    return _parse(text, atoms, _Fields(atoms), unwrap=unwrap)


def _parse(text: str, atoms: dict[str, Any], fields: _Fields | None, *, unwrap: bool) -> Iterator[tuple[int, Any]]:
    items: list[Any] = []
    stack: list[tuple[str, int, list[Any]]] = []  # the open brackets, with their lines and the items before them
    outer = 0  # the depth of what is yielded
    discards = 0
    for line, source, inside in _lines(text):
        if inside and fields is not None and len(stack) == outer and not discards and (found := fields.map_of(inside)):
            yield line, found
            continue
        for word in _TOKEN.findall(source):
            value, began = atoms.get(word, _MISSING), line
            if value is not _MISSING:
                pass
            elif word in _CLOSING:
                if not stack:
                    outer = int(unwrap and not discards and word in "[(")
                elif len(stack) >= DEPTH_MAX:
                    raise ValueError(f"line {line}: nested too deeply")
                stack.append((word, line, items))
                items = []
                continue
            elif word in "])}":
                if not stack or _CLOSING[stack[-1][0]] != word:
                    raise ValueError(f"line {line}: unmatched {word!r}")
                opened, began, before = stack.pop()
                if discards and items and items[-1] is _DISCARD:
                    raise ValueError(f"line {line}: #_ is not followed by a value")
                value, items = items if word != "}" else _collect(opened, items, line), before
                if len(stack) < outer:
                    outer = 0
                    continue
            elif word[0] == "[":
                value = list(map(shared_int, word[1:-1].split()))
                if unwrap and not stack and not discards:
                    yield from ((line, item) for item in value)
                    continue
            elif word.isdigit() and word.isascii() and len(word) < 20:
                value = int(word)
            elif word[0] in "#;" and word[:2] != "##":
                if word == "#_":
                    items.append(_DISCARD)
                    discards += 1
                continue
            else:
                value = _atom(word, line)
                if len(atoms) < _CACHED_MAX:
                    atoms[word] = value
            if discards and items and items[-1] is _DISCARD:
                items.pop()
                discards -= 1
            elif len(stack) > outer:
                items.append(value)
            else:
                yield began, value
    if stack:
        raise ValueError(f"line {stack[-1][1]}: {stack[-1][0]!r} is not closed: the file ends too early")
    if discards:
        raise ValueError(f"line {line}: #_ is not followed by a value")


def _lines(text: str) -> Iterator[tuple[int, str, str]]:
    """Yield (line number, line, map body) for each line of ``text``.

    If the line looks like a single EDN map, the map body is the text between its braces. Otherwise it is empty.
    """
    number, position = 1, 0
    while position < len(text):
        match = _SIMPLE_MAP.match(text, position)
        if match and not match[1].count('"') % 2:
            yield number, match[0], match[1]
            number += 1
        else:
            match = _LINE.match(text, position)
            assert match is not None, "the pattern matches any text"
            last = number + match[0].count("\n")
            if match["unterminated"]:
                raise ValueError(f"line {last}: unterminated string")
            yield number, match[0], ""
            number = last
        position = match.end()


def _collect(opened: str, items: list[Any], line: int) -> Any:
    if opened == "#{":
        return Set(sorted(items, key=repr))
    if len(items) % 2:
        raise ValueError(f"line {line}: a map has a key without a value")
    keys = items[::2]
    try:
        found = dict(zip(keys, items[1::2], strict=True))
    except TypeError:  # a collection as a key
        keys = [Symbol(repr(key)) if isinstance(key, list | dict) else key for key in keys]
        found = dict(zip(keys, items[1::2], strict=True))
    if len(found) < len(keys):
        twice, times = Counter(map(repr, keys)).most_common(1)[0]
        if times > 1:
            raise ValueError(f"line {line}: field {twice:.40} appears twice")
    return found


def _atom(word: str, line: int) -> Any:
    try:
        if word[0] == '"':
            return json.loads(word, strict=False)
        if word[0] == ":":
            return Keyword(word[1:])
        if number := _INTEGER.fullmatch(word):
            return int(number[1])
        if number := _DECIMAL.fullmatch(word):
            return float(number[1])
    except ValueError:
        problem = "has an unknown escape sequence" if word[0] == '"' else "has too many digits"
        raise ValueError(f"line {line}: {excerpt(word)} {problem}") from None
    return Symbol(word)
