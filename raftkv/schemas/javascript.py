r"""Translates JavaScript's regular expressions (ECMA-262, with the ``u`` flag) into those of the validator.

The validator uses Rust's syntax, in which the same text can mean something else: ``\<`` is the start of a word,
``[a&&b]`` is an intersection, and ``.`` matches a carriage return. So no token is passed on unless it is known, and
characters are written as code points.

Real schemas also rely on what JavaScript allows only without the flag. Escaped punctuation, a lone ``]`` or ``}``, and
the dash in ``[\w-.]`` therefore stand for themselves.
"""

from __future__ import annotations

import re
from itertools import pairwise
from typing import Final

from raftkv.errors import CommandError
from raftkv.schemas.wording import quote

_CHARACTER: Final = r"""
    \\u[dD][89abAB][0-9a-fA-F]{2}\\u[dD][c-fC-F][0-9a-fA-F]{2}
    | \\u[0-9a-fA-F]{4} | \\u\{[0-9a-fA-F]+\} | \\x[0-9a-fA-F]{2}
    | \\[pP]\{\w+(?:=\w+)?\} | \\c[A-Za-z] | \\[0-9]+ | \\. | .
"""
_FLAGS: Final = re.VERBOSE | re.DOTALL | re.ASCII
_CLASS_MEMBER: Final = re.compile(_CHARACTER, _FLAGS)
_TOKEN: Final = re.compile(
    r"""
    \[(?:\\.|[^\]\\])*\]
    | \((?:\?(?:[:=!]|P?<[A-Za-z_$][\w$]*>|<[=!])?)?
    | (?:[*+?]|\{[0-9]{1,9}(?:,[0-9]{0,9})?\})\?? |
    """
    + _CHARACTER,
    _FLAGS,
)
_NOTHING: Final = r"\P{Any}"
_CLASS_ESCAPES: Final = {  # the validator has no nested classes, so the complements are spelled out
    r"\d": "0-9",
    r"\D": r"\x{0}-\x{2f}\x{3a}-\x{10ffff}",
    r"\w": "0-9A-Za-z_",
    r"\W": r"\x{0}-\x{2f}\x{3a}-\x{40}\x{5b}-\x{5e}\x{60}\x{7b}-\x{10ffff}",
    r"\s": r"\x{9}-\x{d}\x{20}\x{a0}\x{1680}\x{2000}-\x{200a}\x{2028}\x{2029}\x{202f}\x{205f}\x{3000}\x{feff}",
    r"\S": r"\x{0}-\x{8}\x{e}-\x{1f}\x{21}-\x{9f}\x{a1}-\x{167f}\x{1681}-\x{1fff}\x{200b}-\x{2027}\x{202a}-\x{202e}"
    r"\x{2030}-\x{205e}\x{2060}-\x{2fff}\x{3001}-\x{fefe}\x{ff00}-\x{10ffff}",
}
_CONTROLS: Final = {r"\0": 0, r"\b": 8, r"\t": 9, r"\n": 10, r"\v": 11, r"\f": 12, r"\r": 13}
_FIXED: Final = {
    ".": r"[^\x{a}\x{d}\x{2028}\x{2029}]",
    r"\b": r"(?-u:\b)",
    r"\B": r"(?-u:\B)",
    "[]": _NOTHING,
    "[^]": r"(?s:.)",
}
_INCOMPLETE: Final = {
    "[": "an unclosed [",
    "{": r"a { that begins no repetition; write {0,n} to repeat, or \{ for the character",
    "(?": "an invalid group, or a flag other than a leading (?i)",
    "\\": "a backslash at its end",
}
_SURROGATES: Final = range(0xD800, 0xE000)


def tokenize(pattern: str) -> list[str]:
    """Split a pattern into characters, classes, quantifiers and other operators. Raises CommandError."""
    tokens = _TOKEN.findall(pattern)
    for previous, current in zip(["(", *tokens], tokens, strict=False):
        if current in _INCOMPLETE:
            raise CommandError(f"the pattern has {_INCOMPLETE[current]}")
        if current[0] in "*+?{" and (previous[0] in "(|^$*+?{" or previous in {r"\b", r"\B"}):
            raise CommandError(f"the pattern has nothing to repeat before {quote(current)}")
    return tokens


def to_rust(token: str) -> str:
    """Translate one token. Raises CommandError."""
    if token in _FIXED:
        return _FIXED[token]
    if token[0] == "[":
        return _class(token)
    if token[0] == "(" and token[-1] == ">":
        return "("
    if token[0] in "()|^$*+?{":
        return token
    spelled = _spell(_member(token))
    return f"[{spelled}]" if token in _CLASS_ESCAPES else spelled


def _member(text: str) -> int | str:
    """Return the code point of a character or escape, or the members of the class that an escape stands for."""
    if text in _CLASS_ESCAPES:
        return _CLASS_ESCAPES[text]
    if text in _CONTROLS:
        return _CONTROLS[text]
    if len(text) == 1 or not (text[1].isascii() and text[1].isalnum()):
        return ord(text[-1])
    letter, argument = text[1], text[2:]
    if letter in "k0123456789":
        raise CommandError("the pattern has a backreference or an octal escape, which are not supported")
    if not argument:
        raise CommandError(
            rf"the pattern has an escape {text} that is invalid in JavaScript; use forms such as ^, $, \u00e9 and \p{{L}}"
        )
    if letter in "pP":
        return text
    return ord(argument) % 32 if letter == "c" else _code_point(argument)


def _code_point(digits: str) -> int:
    if "\\" in digits:
        return ord(bytes.fromhex(digits.replace("\\u", "")).decode("utf-16-be"))
    return int(digits.strip("{}"), 16)


def _spell(member: int | str) -> str:
    if isinstance(member, str):
        return member
    return _NOTHING if member in _SURROGATES else rf"\x{{{member:x}}}"  # no value has half a surrogate pair


def _range(low: int | str, high: int | str) -> str:
    if isinstance(low, str) or isinstance(high, str):
        return "".join(map(_spell, (low, ord("-"), high)))
    if low > high:
        raise CommandError("the pattern has a range that ends before it begins; put a literal - last in its class")
    first = _SURROGATES.stop if low in _SURROGATES else low
    last = _SURROGATES.start - 1 if high in _SURROGATES else high
    return f"{_spell(first)}-{_spell(last)}" if first <= last else _NOTHING


def _class(token: str) -> str:
    opening = "[^" if token[1] == "^" else "["
    members = _CLASS_MEMBER.findall(token[len(opening) : -1])
    if ("[", ":") in pairwise(members):
        raise CommandError(r"JavaScript has no POSIX classes such as [:alpha:]; list the characters, and write [ as \[")
    parts, at = [], 0
    while at < len(members):
        if at + 2 < len(members) and members[at + 1] == "-":
            parts.append(_range(_member(members[at]), _member(members[at + 2])))
            at += 3
        else:
            parts.append(_spell(_member(members[at])))
            at += 1
    return f"{opening}{''.join(parts)}]"
