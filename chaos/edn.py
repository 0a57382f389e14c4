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

from chaos.signatures import excerpt

DEPTH_MAX: Final = 200

_STRING: Final = r'"(?:[^"\\]++|\\.)*+"'
_LINE: Final = re.compile(rf'(?:[^"\\;\n]++|{_STRING}|\\[^\n]?|;[^\n]*+)*+(?:\n|(?P<unterminated>")|\Z)', re.DOTALL)
"""A line, and as many more as a string in it spans."""
_TOKEN: Final = re.compile(
    rf"""[\[\](){{}}] | \#[{{_] | {_STRING} | ;[^\n]*+ | (?:\\\S|[^\s"\[\](){{}},;])[^\s"\[\](){{}},;\\]*+""",
    re.VERBOSE | re.DOTALL,
)
_CLOSING: Final = {"[": "]", "(": ")", "{": "}", "#{": "}"}
_CONSTANTS: Final = {"nil": None, "true": True, "false": False}
_INTEGER: Final = re.compile(r"([+-]?[0-9]+)N?")
_DECIMAL: Final = re.compile(r"([+-]?[0-9]+(?:\.[0-9]*)?(?:[eE][+-]?[0-9]+)?)M?")
_ATOMS_MAX: Final = 10_000
"""Atoms that are remembered. Most tokens of a history are the same few keywords and small numbers."""
_MISSING: Final = object()
_DISCARD: Final = object()
"""Stands among the items of a collection for ``#_``, which drops the next one."""


class Keyword(str):
    """A keyword, without its colon."""

    __slots__ = ()

    def __repr__(self) -> str:
        return ":" + super().__repr__()[1:-1]


class Symbol(str):
    """A symbol or a character."""

    __slots__ = ()


class Set(list[Any]):
    """The elements of a set, sorted so that equal sets are equal lists."""

    __slots__ = ()


def values(text: str) -> Iterator[Any]:
    """Yield the top-level values. Raises ValueError, with the line, if the text is not EDN."""
    return (value for _, value in entries(text, unwrap=False))


def entries(text: str, *, unwrap: bool = True) -> Iterator[tuple[int, Any]]:
    """Yield each top-level value with the line on which it begins; with ``unwrap``, the items of a top-level vector or
    list instead. Raises ValueError, with the line, if the text is not EDN.
    """
    atoms: dict[str, Any] = dict(_CONSTANTS)
    items: list[Any] = []
    stack: list[tuple[str, int, list[Any]]] = []  # the open brackets, with their lines and the items before them
    outer = 0  # the depth of what is yielded
    discards = 0
    for line, words in _lines(text):
        for word in words:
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
                    raise ValueError(f"line {line}: {word!r} closes nothing")
                opened, began, before = stack.pop()
                if discards and items and items[-1] is _DISCARD:
                    raise ValueError(f"line {line}: #_ is not followed by a value")
                value, items = items if word != "}" else _collect(opened, items, line), before
                if len(stack) < outer:
                    outer = 0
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
                if len(atoms) < _ATOMS_MAX:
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


def _lines(text: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the number and the tokens of each line."""
    number = 1
    for match in _LINE.finditer(text):
        line = match[0]
        if match["unterminated"]:
            number += line.count("\n")
            raise ValueError(f"line {number}: this string has no end")
        yield number, _TOKEN.findall(line)
        number += line.count("\n")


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
