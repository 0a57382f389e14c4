"""The regular expressions of a schema, and what they cost.

Matching does not backtrack. At worst it advances every position of the pattern for every byte of the text, where
``[a-z]{20}`` has 20 positions. Positions are counted here, from the pattern's text, so that limits do not depend on the
internals of the library.
"""

from __future__ import annotations

import re
from typing import Any, Final, NamedTuple

from raftkv.errors import CommandError
from raftkv.schemas import javascript
from raftkv.schemas.dialects import Dialect

PATTERN_CHARS_MAX: Final = 2048
_POSITIONS_MAX: Final = 20_000
_STEPS_PER_POSITION: Final = 3

_V9_CLASSES: Final = {
    # Early releases of Python 3.11 mismatch this possessive quantifier, and so accept a class that ends in "[:]". The
    # log does not record the verdict, so only the same expression replays an entry as it was acknowledged.
    Dialect.V9_ENTRY: r"\[\^?+(?:\\.|\[(?!:)|[^\[\]\\])++\]",
    Dialect.V9: r"\[(?:\^|(?!\^))(?:\\.|\[(?!:)|[^\[\]\\])+(?:\[:)?\]",
}
_V9_OTHER_TOKENS: Final = r"""
    | \\[pPxu]\{[^}]*\} | \\.
    | \((?:\?(?:[:=!]|P?<\w+>|<[=!]))?
    | \{[0-9]{1,9}(?:,[0-9]{0,9})?\}
    | .
"""
_UNICODE_CLASS: Final = re.compile(r"\\[pP]")
_WIDE: Final = re.compile(r"^\.|^\[\^|\\[sSWDxu]|[^\x00-\x7f]")
_SLOW_TO_FOLD: Final = re.compile(r"\\[pPSWDxu]|[^\x00-\x7f]")
_IGNORE_CASE: Final = "(?i)"
_LOOKAHEADS: Final = ("(?=", "(?!")


class Pattern(NamedTuple):
    """A regular expression, translated to a schema that needs no lookahead."""

    schema: dict[str, Any]
    compile_steps: int
    steps_per_byte: int


def _atom_steps(token: str) -> int:
    """Return the cost of compiling one position. A class beyond ASCII becomes many states, one per UTF-8 sequence."""
    return 100 * len(token) + 100_000 * len(_UNICODE_CLASS.findall(token)) + 1500 * len(_WIDE.findall(token))


def _measure(tokens: list[str]) -> tuple[int, int]:
    """Return the number of positions and the steps to compile them. Raises CommandError."""
    groups: list[list[tuple[int, int]]] = [[]]
    for previous, token in zip(["", *tokens], tokens, strict=False):
        if token in {"[", "{"} or (previous, token) == ("(", "?"):
            raise CommandError("the pattern is invalid, or has a POSIX class or a flag other than a leading (?i)")
        if token[0] == "(":
            groups.append([(1, 100)])
        elif token == ")" and len(groups) > 1:  # noqa: S105 -- a token of the pattern, not a secret
            group = _total(groups.pop())
            groups[-1].append(group)
        elif token[0] in "{*+?" and groups[-1]:
            times = max(map(int, ["1", *re.findall("[0-9]+", token)]))
            positions, steps = groups[-1].pop()
            groups[-1].append(_total([(positions * times + 1, steps * times)]))
        else:
            groups[-1].append((1, _atom_steps(token)))
    if len(groups) > 1:
        raise CommandError("the pattern has an unclosed group")
    return _total(groups[0])


def _total(parts: list[tuple[int, int]]) -> tuple[int, int]:
    positions = sum(part[0] for part in parts)
    if positions > _POSITIONS_MAX:
        raise CommandError("the pattern repeats too often; limit lengths with minLength and maxLength")
    return positions, sum(part[1] for part in parts)


def _top_level(tokens: list[str]) -> list[list[str]]:
    """Split tokens into whole groups and single tokens."""
    parts: list[list[str]] = []
    depth = 0
    for token in tokens:
        if depth <= 0:
            parts.append([])
        parts[-1].append(token)
        depth += (token[0] == "(") - (token[0] == ")")
    return parts


def _tokenize(text: str, dialect: Dialect) -> list[str]:
    if dialect is Dialect.V10:
        return javascript.tokenize(text)
    return re.findall(_V9_CLASSES[dialect] + _V9_OTHER_TOKENS, text, re.VERBOSE | re.DOTALL | re.ASCII)


def _join(tokens: list[str], dialect: Dialect) -> str:
    return "".join(map(javascript.to_rust, tokens) if dialect is Dialect.V10 else tokens)


def translate(text: str, dialect: Dialect) -> Pattern:
    """Check a pattern's size and syntax, as far as that is possible without compiling it. Raises CommandError.

    Generators and password rules often start with lookaheads: ``^(?=A)(?!B)C``. That matches exactly if ``^A`` and
    ``^C`` do and ``^B`` does not, so it needs no backtracking.
    """
    if len(text) > PATTERN_CHARS_MAX:
        raise CommandError(f"a pattern has at most {PATTERN_CHARS_MAX} characters")
    flags = _IGNORE_CASE if text.startswith(_IGNORE_CASE) else ""
    if flags and _SLOW_TO_FOLD.search(text):
        raise CommandError("(?i) works only with ASCII characters and classes; list both cases instead")
    tokens = _tokenize(text.removeprefix(flags), dialect)
    positions, steps = _measure(tokens)

    parts, conditions = _top_level(tokens), []
    while parts[:1] == [["^"]] and ["|"] not in parts and parts[1:] and parts[1][0] in _LOOKAHEADS:
        opening, *inside = parts.pop(1)
        ahead = {"pattern": f"{flags}^(?:{_join(inside, dialect)}"}
        conditions.append(ahead if opening == "(?=" else {"not": {"type": "string", **ahead}})
    if conditions and parts[1:] and parts[1][0][0] in "{*+?":
        raise CommandError("the pattern repeats a lookahead")
    rest = {"pattern": flags + _join([token for part in parts for token in part], dialect)}
    schema = {"allOf": [*conditions, rest]} if conditions else rest
    return Pattern(schema, steps + 20_000 * (1 + len(conditions)), 1 + _STEPS_PER_POSITION * positions)
