"""Parses a command's one-line syntax, in Redis' notation, into the argument tree that COMMAND DOCS returns.

The table declares ``key value [NX | XX] [EX seconds | KEEPTTL]``; redis-cli builds its hints from::

    [{name: key, type: key}, {name: value, type: string}, {name: condition, type: oneof, flags: optional,
      arguments: [{name: nx, type: pure-token, token: NX}, ...]}, ...]

Grammar (upper-case words are tokens, others are values)::

    choice   = sequence { "|" sequence }
    sequence = { word | "[" choice "]" | "<" choice ">" | "..." }

Three rules make the tree match Redis' documentation: a token takes the values that follow it in its sequence;
``key [key ...]`` is one repeatable argument, and likewise for a group; a bracket with one element is that element,
made optional. Types are guessed from names, and affect only hints, never behaviour.
Source: https://redis.io/docs/latest/commands/command-docs/.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Final

_WORDS: Final = re.compile(r"\.\.\.|[\[\]<>|]|[^\s\[\]<>|]+")
_TOKEN: Final = re.compile(r"[A-Z][A-Z0-9_.-]*\Z|[=~*#$-]\Z")
_KEYS: Final = frozenset({"key", "source", "destination", "newkey", "key1", "key2"})
_INTEGERS: Final = frozenset({
    "bit", "bytes", "client-id", "count", "db", "decrement", "element-count", "index", "len", "length", "limit",
    "maxlen", "milliseconds", "num-matches", "numkeys", "numreplicas", "offset", "protover", "rank", "seconds", "slot",
    "start", "stop", "end", "timeout", "cursor",
})  # fmt: skip
_DOUBLES: Final = frozenset({"increment", "max", "min", "score", "weight"})


@dataclass(frozen=True, slots=True)
class Argument:
    """One argument, or a group of them."""

    name: str
    type: str
    """One of string, integer, double, key, pattern, unix-time, pure-token, oneof and block."""
    token: str = ""
    """The keyword that introduces the argument."""
    optional: bool = False
    multiple: bool = False
    arguments: tuple[Argument, ...] = ()


class _Reader:
    """A cursor over the tokens of a syntax string."""

    def __init__(self, syntax: str) -> None:
        self._words = _WORDS.findall(syntax)
        self._at = 0

    def peek(self) -> str:
        return self._words[self._at] if self._at < len(self._words) else ""

    def take(self) -> str:
        word = self.peek()
        self._at += 1
        return word

    def expect(self, word: str, syntax: str) -> None:
        if self.take() != word:
            msg = f"'{word}' is missing in the syntax '{syntax}'"
            raise ValueError(msg)


def parse_syntax(syntax: str) -> tuple[Argument, ...]:
    """Parse a syntax string into its arguments. Raises ValueError if the brackets do not match."""
    reader = _Reader(syntax)
    alternatives, _ = _choice(reader, syntax)
    if reader.peek():
        msg = f"'{reader.peek()}' is unexpected in the syntax '{syntax}'"
        raise ValueError(msg)
    return alternatives[0] if len(alternatives) == 1 else (_one_of(alternatives),)


def _choice(reader: _Reader, syntax: str) -> tuple[list[tuple[Argument, ...]], bool]:
    """Parse alternatives up to a closing bracket. Also return whether the last one ended with ``...``."""
    alternatives: list[tuple[Argument, ...]] = []
    while True:
        sequence, repeated = _sequence(reader, syntax)
        alternatives.append(sequence)
        if reader.peek() != "|":
            return alternatives, repeated
        reader.take()


def _sequence(reader: _Reader, syntax: str) -> tuple[tuple[Argument, ...], bool]:
    found: list[Argument] = []
    while (word := reader.peek()) and word not in {"]", ">", "|"}:
        reader.take()
        if word == "...":
            return _with_tokens(found), True
        if word == "<":
            alternatives, _ = _choice(reader, syntax)
            reader.expect(">", syntax)
            found.append(_group(alternatives))
        elif word == "[":
            alternatives, repeated = _choice(reader, syntax)
            reader.expect("]", syntax)
            _append_optional(found, alternatives, repeated=repeated)
        elif _TOKEN.match(word):
            found.append(Argument(word.lower(), "pure-token", token=word))
        else:
            found.append(Argument(word, _type_of(word)))
    return _with_tokens(found), False


def _append_optional(found: list[Argument], alternatives: list[tuple[Argument, ...]], *, repeated: bool) -> None:
    """Append a bracketed, optional part of a command's syntax to the arguments ``found`` so far.

    If that part only repeats the preceding arguments, as in ``key [key ...]``, mark the preceding arguments as
    repeatable instead.
    """
    group = alternatives[0]
    if repeated and len(alternatives) == 1 and found and tuple(found[-len(group) :]) == group:
        del found[-len(group) :]
        found.append(replace(_group(alternatives), multiple=True))
    else:
        argument = _group(alternatives)
        found.append(replace(argument, optional=True, multiple=argument.multiple or repeated))


def _with_tokens(found: list[Argument]) -> tuple[Argument, ...]:
    """Merge each keyword with the values that follow it, so that ``EX seconds`` becomes one argument with the token
    ``EX``.
    """
    merged: list[Argument] = []
    at = 0
    while at < len(found):
        argument = found[at]
        at += 1
        if argument.type == "pure-token" and not argument.optional:
            values = []
            while at < len(found) and found[at].type != "pure-token" and not found[at].optional:
                values.append(found[at])
                at += 1
            if len(values) == 1 and not values[0].token:
                argument = replace(values[0], token=argument.token)
            elif values:
                argument = Argument(argument.name, "block", token=argument.token, arguments=tuple(values))
        merged.append(argument)
    return tuple(merged)


def _group(alternatives: list[tuple[Argument, ...]]) -> Argument:
    if len(alternatives) > 1:
        return _one_of(alternatives)
    return _block(alternatives[0])


def _block(sequence: tuple[Argument, ...]) -> Argument:
    if len(sequence) == 1:
        return sequence[0]
    return Argument("-".join(argument.name for argument in sequence[:2]), "block", arguments=sequence)


def _one_of(alternatives: list[tuple[Argument, ...]]) -> Argument:
    choices = tuple(_block(sequence) for sequence in alternatives)
    return Argument("-or-".join(argument.name for argument in choices[:2]), "oneof", arguments=choices)


def _type_of(name: str) -> str:
    if name in _KEYS:
        return "key"
    if name.startswith("unix-time"):
        return "unix-time"
    if name == "pattern":
        return "pattern"
    if name in _INTEGERS:
        return "integer"
    return "double" if name in _DOUBLES else "string"
