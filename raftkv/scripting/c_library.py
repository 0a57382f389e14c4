"""Stands in for the parts of the C library that would give Lua different results on different machines."""

from __future__ import annotations

import locale
import math
import re
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any, Final

_NEGATIVE_NAN: Final = math.copysign(math.nan, -1)
_POSITIVE_NANS: Final = frozenset({b"acos", b"asin", b"log", b"log10"})
"""The functions for which glibc on x86-64 returns ``nan`` outside their domain. The others return ``-nan``."""
_INT64: Final = 1 << 63


@cache
def _function(name: bytes) -> Callable[..., Any]:
    import gmpy2

    function: Callable[..., Any] = getattr(gmpy2.ieee(64), name.decode())
    return function


def evaluate(name: bytes, *arguments: float) -> float:
    """Return the correctly rounded result of a C function such as ``exp`` or ``pow``.

    The C library's last bit differs between processors and versions.
    """
    result = float(_function(name)(*map(float, arguments)))
    if not math.isnan(result):
        return result
    return next(filter(math.isnan, arguments), math.nan if name in _POSITIVE_NANS else _NEGATIVE_NAN)


def format_unsigned(flags: bytes, width: int, precision: bytes, kind: bytes, number: float) -> bytes:
    """Return what ``%o``, ``%u``, ``%x`` or ``%X`` gives on x86-64 for a number that no unsigned long holds."""
    whole = 0 if number >= 2 * _INT64 else int(number) % (2 * _INT64) if number >= -_INT64 else _INT64
    digits = (b"%" + kind) % whole if whole else b""
    digits = digits.rjust(int(precision[1:] or 0) if precision else 1, b"0")
    prefix = b""
    if b"#" in flags and kind == b"o":
        prefix = b"" if digits.startswith(b"0") else b"0"
    elif b"#" in flags and kind != b"u" and whole:
        prefix = b"0" + kind
    if b"-" in flags:
        return (prefix + digits).ljust(width)
    if b"0" in flags and not precision:
        digits = digits.rjust(width - len(prefix), b"0")
    return (prefix + digits).rjust(width)


def use_c_locale() -> None:
    """Keep the user's locale from changing Lua's letters, string order and decimal point, for the whole process."""
    locale.setlocale(locale.LC_COLLATE, "C")
    locale.setlocale(locale.LC_NUMERIC, "C")
    for name in ("C.UTF-8", "C"):  # Python opens text files in this category's encoding
        if re.search(rb"(?L)\w", bytes(range(128, 256))) or not re.match(rb"(?iL)i", b"I"):  # as in Latin-1 or Turkish
            with suppress(locale.Error):
                locale.setlocale(locale.LC_CTYPE, name)
