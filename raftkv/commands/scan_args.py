"""Cursor and option parsing for SSCAN, HSCAN and ZSCAN, and for BRANCH.DIFF and SCHEMA.SCAN.

Source: https://redis.io/docs/latest/commands/scan/
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftkv.commands.args import parse_int, syntax_error
from raftkv.commands.glob import compile_glob, literal_prefix
from raftkv.commands.registry import Context
from raftkv.commands.traits import KeyPrefix
from raftkv.errors import CommandError
from raftkv.rules import versioned

CURSOR_MAX: Final = 2**64 - 1
COUNT_DEFAULT: Final = 10

# Forty digits fit any 64-bit number plus leading zeros, and keep int() from parsing megabytes of digits.
_CURSOR: Final = re.compile(rb"(?:[+-]?[0-9]{1,40})?\Z")


@dataclass(slots=True)
class ScanOptions:
    """The MATCH and COUNT options of a scan."""

    count: int = COUNT_DEFAULT
    """The number of elements that one call visits, at least 1."""
    match: Callable[[bytes], bool] | None = None
    """The filter applied to visited elements, or None to return all of them."""
    names_only: bool = False
    """Whether the reply omits the values or scores."""


def parse_cursor(raw: bytes) -> int:
    """Parse a cursor in ``0..CURSOR_MAX`` like C's strtoul in Redis: a sign is allowed and an empty string means 0.

    Raises CommandError("invalid cursor").
    """
    if len(raw) < 20 and raw.isdigit():
        return int(raw)
    if _CURSOR.match(raw) is None:
        raise CommandError("invalid cursor")
    value = int(raw or b"0")
    if abs(value) > CURSOR_MAX:
        raise CommandError("invalid cursor")
    return value & CURSOR_MAX


@versioned
def parse_scan_options(_ctx: Context, args: list[bytes], flag: bytes | None = None) -> ScanOptions:
    """Parse ``[MATCH pattern] [COUNT count]`` in any order. The last occurrence of an option wins. ``flag`` is
    the command's option for ``names_only``, such as NOSCORES.

    Raises CommandError for a syntax error or an invalid count.
    """
    count, match, names_only = COUNT_DEFAULT, None, False
    words = iter(args)
    for name in words:
        option = name.upper()
        if option == flag:
            names_only = True
            continue
        raw = next(words, None)
        if raw is None:
            raise syntax_error()
        if option == b"COUNT":
            count = parse_int(raw)
            if count < 1:
                raise syntax_error()
        elif option == b"MATCH":
            match = None if raw == b"*" else compile_glob(raw)
        else:
            raise syntax_error()
    return ScanOptions(count, match, names_only)


def scan_option_names(argv: list[bytes]) -> list[bytes]:
    """Return the options of ``COMMAND key cursor ...`` without the arguments of MATCH and COUNT."""
    names, words = [], iter(argv[3:])
    for word in words:
        names.append(word)
        if word.upper() in (b"MATCH", b"COUNT"):
            next(words, None)
    return names


class PageOptions(NamedTuple):
    """The options of BRANCH.DIFF and SCHEMA.SCAN. Unlike those of SCAN, they cannot be repeated."""

    cursor: int
    keys_max: int
    pattern: bytes


def parse_page_options(args: list[bytes], *, takes_cursor: bool = False) -> PageOptions:
    """Parse ``[MATCH pattern] [COUNT count]``, and ``[CURSOR cursor]`` if ``takes_cursor``. Raises CommandError."""
    names = {b"COUNT", b"MATCH", b"CURSOR"} if takes_cursor else {b"COUNT", b"MATCH"}
    options = dict(zip(map(bytes.upper, args[::2]), args[1::2], strict=False))
    if len(args) != 2 * len(options) or not options.keys() <= names:
        raise syntax_error()
    count = parse_int(options.get(b"COUNT", b"100"), "COUNT must be a positive integer", low=1)
    return PageOptions(parse_cursor(options.get(b"CURSOR", b"0")), count, options.get(b"MATCH", b"*"))


def page_access(args: list[bytes], *, takes_cursor: bool = False) -> list[KeyPrefix]:
    """Return the prefix of the keys that a call with these options can reveal."""
    try:
        return [KeyPrefix(literal_prefix(parse_page_options(args, takes_cursor=takes_cursor).pattern), "access")]
    except CommandError:
        return []  # the command fails in the same way before it looks at any key
