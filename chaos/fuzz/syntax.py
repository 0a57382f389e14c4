"""A parser for the ``syntax`` of a command declaration, which is in Redis' notation.

``[a]`` is optional, ``(a | b)`` and ``<a | b>`` are choices, and ``[a ...]`` repeats. A word in lower case is a
placeholder; any other word is a literal.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final, NamedTuple, TypeAlias

_TOKEN: Final = re.compile(r"[\[\]()<>|]|[^\s\[\]()<>|]+")
_CLOSING: Final = {"[": "]", "(": ")", "<": ">"}

Node: TypeAlias = "bytes | str | Choice"
"""A literal, the name of a placeholder, or a bracket."""


class Choice(NamedTuple):
    """A bracketed part of a command's syntax, such as ``[NX | XX]``. Each option is a sequence of syntax nodes."""

    options: tuple[tuple[Node, ...], ...]
    optional: bool
    repeated: bool


def parse(syntax: str) -> Choice:
    """Parse a command's syntax string, such as ``key [NX | XX]``, into a tree whose root is a :class:`Choice`.

    Raise ValueError if the brackets do not match.
    """
    return _bracket(iter([*_TOKEN.findall(syntax), ""]), "")


def _bracket(tokens: Iterator[str], closing: str) -> Choice:
    options: list[list[Node]] = [[]]
    repeated = False
    while (token := next(tokens)) != closing:
        if token in _CLOSING:
            options[-1].append(_bracket(tokens, _CLOSING[token]))
        elif token in {"", *_CLOSING.values()}:
            raise ValueError(f"expected {closing or 'the end'}, found {token or 'the end'}")
        elif token == "|":  # noqa: S105 -- a token of the grammar
            options.append([])
        elif token == "...":  # noqa: S105 -- a token of the grammar
            repeated = True
        else:
            options[-1].append(token if token[0].islower() else token.encode())
    return Choice(tuple(map(tuple, options)), closing == "]", repeated)


def leaves(node: Node) -> Iterator[bytes | str]:
    """Yield all literals and placeholders in order."""
    if isinstance(node, Choice):
        for option in node.options:
            for part in option:
                yield from leaves(part)
    else:
        yield node
