"""Formats and parses Unix times as ``strftime`` and ``strptime`` do in UTC and the C locale."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

DAY_S: Final = 86_400
_DAYS_PER_ERA: Final = 146_097
"""The calendar repeats every 400 years."""
_EPOCH_DAY: Final = 719_468
"""The number of days from 1 March of the year 0 to 1 January 1970."""
_WEEKDAYS: Final = b"Sunday Monday Tuesday Wednesday Thursday Friday Saturday".split()
_MONTHS: Final = b"January February March April May June July August September October November December".split()
_DIRECTIVE: Final = re.compile(rb"%([-_0^]?)[EO]?(.)", re.DOTALL)
_ABBREVIATIONS: Final = {
    b"c": b"%a %b %e %H:%M:%S %Y",
    b"D": b"%m/%d/%y",
    b"F": b"%Y-%m-%d",
    b"h": b"%b",
    b"n": b"\n",
    b"r": b"%I:%M:%S %p",
    b"R": b"%H:%M",
    b"t": b"\t",
    b"T": b"%H:%M:%S",
    b"x": b"%m/%d/%y",
    b"X": b"%H:%M:%S",
}


class Date(NamedTuple):
    """A day of the Gregorian calendar."""

    year: int
    month: int
    day: int
    weekday: int
    """0 is Sunday."""
    day_of_year: int
    """0 is 1 January."""


def days_since_epoch(year: int, month: int, day: int) -> int:
    """Return the number of a day. Years are counted from March here, so that a leap day comes last."""
    year -= month <= 2
    return (
        365 * year + year // 4 - year // 100 + year // 400 + (153 * ((month + 9) % 12) + 2) // 5 + day - 1 - _EPOCH_DAY
    )


def date_of(seconds: int) -> Date:
    """Return the day of a Unix time."""
    days = seconds // DAY_S
    year = (days + _EPOCH_DAY) * 400 // _DAYS_PER_ERA + 1
    while days_since_epoch(year, 1, 1) > days:
        year -= 1
    day_of_year = days - days_since_epoch(year, 1, 1)
    month = min(day_of_year // 29 + 1, 12)
    if days_since_epoch(year, month, 1) > days:
        month -= 1
    return Date(year, month, days - days_since_epoch(year, month, 1) + 1, (days + 4) % 7, day_of_year)


def _expanded(pattern: bytes) -> bytes:
    return _DIRECTIVE.sub(lambda found: _ABBREVIATIONS.get(found[2], found[0]), pattern)


def format_time(seconds: int, pattern: bytes) -> bytes:
    """Format a Unix time. An unknown directive is copied."""
    date, hour = date_of(seconds), seconds % DAY_S // 3600
    since_monday = (date.weekday + 6) % 7
    thursday = date_of(seconds + (3 - since_monday) * DAY_S)  # an ISO week belongs to the year of its Thursday
    numbers = {
        b"C": (date.year // 100, 2),
        b"G": (thursday.year, 1),
        b"H": (hour, 2),
        b"I": ((hour + 11) % 12 + 1, 2),
        b"M": (seconds % 3600 // 60, 2),
        b"S": (seconds % 60, 2),
        b"U": ((date.day_of_year + 7 - date.weekday) // 7, 2),
        b"V": (thursday.day_of_year // 7 + 1, 2),
        b"W": ((date.day_of_year + 7 - since_monday) // 7, 2),
        b"Y": (date.year, 1),
        b"d": (date.day, 2),
        b"g": (thursday.year % 100, 2),
        b"j": (date.day_of_year + 1, 3),
        b"m": (date.month, 2),
        b"s": (seconds, 1),
        b"u": (since_monday + 1, 1),
        b"w": (date.weekday, 1),
        b"y": (date.year % 100, 2),
    }
    blank_padded = {b"e": numbers[b"d"], b"k": numbers[b"H"], b"l": numbers[b"I"]}
    words = {
        b"%": b"%",
        b"A": _WEEKDAYS[date.weekday],
        b"B": _MONTHS[date.month - 1],
        b"P": b"am" if hour < 12 else b"pm",
        b"Z": b"GMT",
        b"a": _WEEKDAYS[date.weekday][:3],
        b"b": _MONTHS[date.month - 1][:3],
        b"p": b"AM" if hour < 12 else b"PM",
        b"z": b"+0000",
    }

    def replacement(found: re.Match[bytes]) -> bytes:
        flag, letter = found.groups()
        if letter in words:
            return words[letter].upper() if flag == b"^" else words[letter]
        if letter not in numbers and letter not in blank_padded:
            return found[0]
        number, width = numbers.get(letter) or blank_padded[letter]
        has_blanks = flag == b"_" or (letter in blank_padded and flag != b"0")
        return (b"%d" % number).rjust(0 if flag == b"-" else width, b" " if has_blanks else b"0")

    return _DIRECTIVE.sub(replacement, _expanded(pattern))


_RANGES: Final = {
    b"C": (0, 99),
    b"H": (0, 23),
    b"I": (1, 12),
    b"M": (0, 59),
    b"S": (0, 61),
    b"U": (0, 53),
    b"V": (0, 53),
    b"W": (0, 53),
    b"Y": (0, 9999),
    b"d": (1, 31),
    b"j": (1, 366),
    b"m": (1, 12),
    b"s": (0, 10**16 - 1),
    b"u": (1, 7),
    b"w": (0, 6),
    b"y": (0, 99),
}
_SYNONYMS: Final = {b"e": b"d", b"k": b"H", b"l": b"I", b"A": b"a", b"B": b"b"}
_WORDS: Final = {
    b"a": re.compile(b"|".join([b"%b|%b" % (name, name[:3]) for name in _WEEKDAYS]), re.IGNORECASE),
    b"b": re.compile(b"|".join([b"%b|%b" % (name, name[:3]) for name in _MONTHS]), re.IGNORECASE),
    b"p": re.compile(rb"[AP]M", re.IGNORECASE),
    b"z": re.compile(rb"\s*(?:Z|[+-][0-9]{2}(?::?[0-9]{2})?)"),
    b"Z": re.compile(rb"\s*\S*"),
    b"%": re.compile(rb"%"),
}
_DIGITS: Final = {letter: re.compile(rb" *[0-9]{1,%d}" % len(str(high))) for letter, (_, high) in _RANGES.items()}
_PATTERN_ITEM: Final = re.compile(_DIRECTIVE.pattern + rb"|.", re.DOTALL)
_BLANKS: Final = re.compile(rb"\s*")


def parse_time(text: bytes, pattern: bytes) -> int | None:
    """Return the Unix time at the start of ``text``, or None. As in Redis, a time zone is read but not applied."""
    parts: dict[bytes, int] = {}
    at = 0
    for item in _PATTERN_ITEM.finditer(_expanded(pattern)):
        if item[2] is None and not item[0].isspace():
            if not text.startswith(item[0], at):
                return None
            at += 1
            continue
        letter = b"" if item[2] is None else _SYNONYMS.get(item[2], item[2])
        expected = _WORDS.get(letter) or _DIGITS.get(letter) if letter else _BLANKS
        if expected is None or (found := expected.match(text, at)) is None:
            return None
        at = found.end()
        if letter in _RANGES:
            parts[letter] = int(found[0].lstrip())
            if not _RANGES[letter][0] <= parts[letter] <= _RANGES[letter][1]:
                return None
        elif letter == b"b":
            parts[b"m"] = [name[:3] for name in _MONTHS].index(found[0][:3].title()) + 1
        elif letter == b"p":
            parts[letter] = 12 * (found[0].upper() == b"PM")
    return parts[b"s"] if b"s" in parts else _seconds(parts)


def _seconds(parts: dict[bytes, int]) -> int:
    year = parts.get(b"Y", 1900)
    if b"y" in parts or b"C" in parts:
        year = parts.get(b"y", 0) + 100 * parts.get(b"C", 20 if parts.get(b"y", 0) < 69 else 19)
    hour = parts[b"I"] % 12 + parts.get(b"p", 0) if b"I" in parts else parts.get(b"H", 0)
    # Without a day, the C library takes the one before the first of the month.
    day = parts.get(b"d", 0 if b"m" in parts else parts.get(b"j", 0))
    days = days_since_epoch(year, parts.get(b"m", 1), day)
    return days * DAY_S + 3600 * hour + 60 * parts.get(b"M", 0) + parts.get(b"S", 0)
