"""Locates a syntax error in JSON. The positions that the ``json`` module reports differ between Python versions."""

from __future__ import annotations

import re
from typing import Final

from raftkv.documents import text
from raftkv.errors import CommandError

_TOKEN: Final = re.compile(rb'"(?:[^"\\\n]|\\.)*"?|[-+.\w]+|[^ \t\r\n]|\Z')
_VALUE: Final = "a value"
_NAME: Final = "a name in double quotes"
_COLON: Final = "a colon"
_COMMA: Final = "a comma or the closing bracket"
_END: Final = "the end of the text"
_CLOSING: Final = {b"{": b"}", b"[": b"]"}


def _is_scalar(word: bytes) -> bool:
    try:
        text.parse(word)
    except CommandError:
        return False
    return True


def _advance(expected: str, previous: bytes, word: bytes, closing: list[bytes]) -> str | None:
    """Return what must follow ``word``, or None if it is wrong here. ``closing`` is the stack of open brackets."""
    if expected == _VALUE and word in _CLOSING:
        closing.append(_CLOSING[word])
        return _NAME if word == b"{" else _VALUE
    if (expected, word) == (_COMMA, b","):
        return _NAME if closing[-1] == b"}" else _VALUE
    if (expected, word) == (_COLON, b":"):
        return _VALUE
    if expected == _NAME and word.startswith(b'"') and _is_scalar(word):
        return _COLON
    if closing[-1:] == [word] and (expected == _COMMA or previous in _CLOSING):
        closing.pop()
    elif expected != _VALUE or not _is_scalar(word):
        return None
    return _COMMA if closing else _END


def syntax_error(source: bytes) -> str | None:
    """Return the place and the cause of the first syntax error, if there is one."""
    expected, previous = _VALUE, b""
    closing: list[bytes] = []
    for match in _TOKEN.finditer(source):
        word = match[0]
        if following := _advance(expected, previous, word, closing):
            expected, previous = following, word
        elif word or expected != _END:
            cause = f"expected {expected}"
            if previous == b"," and word == closing[-1]:
                cause = "remove the comma before this bracket"
            elif word.startswith(b'"') and expected in {_NAME, _VALUE}:
                cause = r"a string must be UTF-8, end on its line and have valid escapes; write a backslash as \\"
            lines = source[: match.start()].decode().split("\n")
            return f"not valid JSON at line {len(lines)}, column {len(lines[-1]) + 1}: {cause}"
    return None
