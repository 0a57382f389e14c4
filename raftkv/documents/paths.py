"""Parsing of path arguments: JSONPath, which starts with ``$``, and the legacy RedisJSON syntax, which does not."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Any, Final, NamedTuple

from raftkv.documents.evaluator import Expression, Location, Operation, PathEvaluator, Query, Segment, Segments
from raftkv.documents.patterns import COMPILE_STEPS
from raftkv.errors import CommandError, LimitError
from raftkv.rules import versioned
from raftkv.work import WorkBudget

PATH_BYTES_MAX: Final = 4096
_CACHED_BYTES_MAX: Final = 256
_STEP: Final = re.compile(r"\.([A-Za-z0-9_-]+)|\[(0|-?[1-9][0-9]{0,9})\]")
_SIMPLE: Final = re.compile(rf"\$(?:{_STEP.pattern})*")
"""Matches paths that consist only of member names and array indexes. These skip the full parser, because they are the
most common and many of them, like ``$.items[1234]``, miss the cache of parsed paths.
"""


class Path(NamedTuple):
    """A parsed path."""

    given: str
    text: str
    """The path in JSONPath syntax."""
    legacy: bool
    """Whether the path uses legacy syntax, for which commands return one value or an error rather than an array of
    matches.
    """
    segments: Segments
    steps: int
    """The work charged for parsing the path."""

    def find(self, box: list[Any], work: WorkBudget) -> list[Location]:
        """Return the locations that the path matches in a document. ``box`` is a one-element list that holds the root.

        Raises CommandError if the work budget runs out.
        """
        return PathEvaluator(box, work).find(self.segments)


def _decoded(raw: bytes) -> str:
    if len(raw) > PATH_BYTES_MAX:
        raise LimitError(f"a path or query of {len(raw)} bytes; {PATH_BYTES_MAX} are the most")
    try:
        return raw.decode()
    except UnicodeDecodeError:
        raise CommandError("a path or query must be UTF-8") from None


def _parse(text: str, given: str, *, strict: bool) -> Segments:
    from raftkv.documents import syntax  # the library takes a while to import

    return syntax.parse(text, given, strict=strict)


def _path(raw: bytes, *, strict: bool) -> Path:
    text = given = _decoded(raw)
    legacy = given[:2] not in ("$", "$.", "$[")
    if strict and given[:2] in ("$\t", "$\n", "$\r"):
        legacy = False  # RedisJSON reads "$ " as a legacy path, and rejects these
    if legacy:
        text = "$" if given == "." else f"${given}" if given.startswith(".") else f"$.{given}"
    if _SIMPLE.fullmatch(text):
        segments = tuple([Segment((name or int(index),)) for name, index in _STEP.findall(text)])
        return Path(given, text, legacy, segments, len(segments))
    expressions = text.count("=~") + text.count("match(") + text.count("search(")
    return Path(given, text, legacy, _parse(text, given, strict=strict), 4 * len(text) + COMPILE_STEPS * expressions)


@versioned
def _is_strict(_version: int) -> bool:
    """Return whether commands refuse the paths that RedisJSON refuses."""
    return True


@lru_cache(maxsize=1024)
def _cached_path(raw: bytes, version: int) -> Path:
    return _path(raw, strict=_is_strict(version))


def parse_path(raw: bytes, version: int) -> Path:
    """Parse a path argument in a cluster version, caching short paths. Raises CommandError."""
    return _cached_path(raw, version) if len(raw) <= _CACHED_BYTES_MAX else _path(raw, strict=_is_strict(version))


@lru_cache(maxsize=128)
def parse_index_path(raw: bytes, *, strict: bool = False) -> Path:
    """Parse a path of an index or a search, whose meaning is the same in every version. Raises CommandError."""
    return _path(raw, strict=strict)


def parse_paths(args: list[bytes], work: WorkBudget, version: int) -> list[Path]:
    """Parse several paths and charge the parsing to ``work``. Raises CommandError."""
    paths = []
    for word in args:
        paths.append(parse_path(word, version))
        work.spend(paths[-1].steps)
    return paths


@lru_cache(maxsize=128)
def parse_condition(raw: bytes, version: int) -> Expression:
    """Parse a JSONPath filter expression that is tested against a whole document. Raises CommandError."""
    given = _decoded(raw)
    match _parse(f"$[?{given}]", given, strict=_is_strict(version)):
        case (Segment((Query() | Operation() as test,)),):
            return test
    raise CommandError(f"invalid query '{given[:128]}': expected one condition, such as $.age > 30")
