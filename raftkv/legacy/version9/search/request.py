"""The arguments of FT.SEARCH."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from raftkv.commands.args import parse_int, printable_arg
from raftkv.commands.registry import Argv
from raftkv.commands.search.pipeline.execution import PARTIAL
from raftkv.commands.search.query_tree import Clause, Query, Scope
from raftkv.errors import CommandError
from raftkv.legacy.version9.search.query_syntax import RESULTS_MAX, TERMS_MAX, parse_query, parse_range, unsupported

OFFSET_MAX: Final = 1_000_000
RETURNED_MAX: Final = 1024
ARGUMENTS_MAX: Final = 100_000


_FLAGS: Final = frozenset(
    {b"NOCONTENT", b"WITHSCORES", b"WITHSORTKEYS", b"NOSTOPWORDS", b"VERBATIM", b"WITHCOUNT", PARTIAL}
)
"""VERBATIM and WITHCOUNT ask for what always holds: words are not stemmed, and the total is exact."""
_UNSUPPORTED: Final = frozenset(
    b"EXPANDER EXPLAINSCORE FORMAT GEOFILTER HIGHLIGHT INORDER LANGUAGE PAYLOAD SLOP SUMMARIZE TIMEOUT "
    b"WITHOUTCOUNT WITHPAYLOADS".split()
)


@dataclass(slots=True)
class Options:
    """Everything after the query."""

    flags: set[bytes] = field(default_factory=set)
    offset: int = 0
    count: int = 10
    sort_by: bytes | None = None
    descending: bool = False
    returned: dict[bytes, bytes] | None = None
    """The attribute, hash field or path to return under each name, or None for the whole document."""
    keys: list[bytes] | None = None
    scope: Scope = None
    filters: list[Clause] = field(default_factory=list)
    params: dict[bytes, bytes] = field(default_factory=dict)
    dialect: int = 1

    @property
    def has_content(self) -> bool:
        """Whether the reply has fields for each document."""
        return b"NOCONTENT" not in self.flags and self.returned != {}


def _take(words: Iterator[bytes], count: int, option: bytes) -> list[bytes]:
    taken = list(islice(words, count))
    if len(taken) < count:
        raise CommandError(f"Bad arguments for {option.decode()}: expected {count}, but got {len(taken)}")
    return taken


def _counted(words: Iterator[bytes], option: bytes, most: int) -> list[bytes]:
    message = f"Bad arguments for {option.decode()}: expected a count from 0 to {most}"
    return _take(words, parse_int(next(words, b""), message, low=0, high=most), option)


def _returned(words: list[bytes]) -> dict[bytes, bytes]:
    returned, at = {}, 0
    while at < len(words):
        renamed = at + 1 < len(words) and words[at + 1].upper() == b"AS"
        if renamed and at + 2 == len(words):
            raise CommandError("Bad arguments for RETURN: AS needs a name, and both count as arguments")
        returned[words[at + 2 * renamed]] = words[at]
        at += 3 if renamed else 1
    return returned


def _params(words: list[bytes]) -> dict[bytes, bytes]:
    params = dict(zip(words[::2], words[1::2], strict=False))
    if 2 * len(params) != len(words):
        raise CommandError("Bad arguments for PARAMS: expected pairs of a unique name and a value")
    return params


def _parse_selection(options: Options, option: bytes, words: Iterator[bytes]) -> None:
    """Parse an option that affects which documents match, or how they score."""
    match option:
        case b"PARAMS":
            options.params = _params(_counted(words, option, 2 * TERMS_MAX))
        case b"DIALECT":
            options.dialect = parse_int(next(words, b""), "FT.SEARCH supports only DIALECT 1 and 2", low=1, high=2)
        case b"INKEYS":
            options.keys = _counted(words, option, ARGUMENTS_MAX)
        case b"INFIELDS":
            options.scope = tuple(_counted(words, option, RETURNED_MAX)) or None
        case b"FILTER":
            options.filters.append(parse_range(*_take(words, 3, option)))
        case b"SCORER":
            (scorer,) = _take(words, 1, option)
            if scorer.upper() != b"BM25STD":
                raise unsupported(f"SCORER {printable_arg(scorer)}; the only scorer is BM25STD")
        case _ if option in _UNSUPPORTED:
            raise unsupported(option.decode())
        case _:
            raise CommandError(f"Unknown argument '{printable_arg(option)}' for FT.SEARCH")


def parse_request(argv: Argv) -> tuple[Query, Options]:
    """Parse the query and the options of an FT.SEARCH command. Raises CommandError."""
    if len(argv) > ARGUMENTS_MAX:
        raise CommandError(f"FT.SEARCH takes at most {ARGUMENTS_MAX} arguments; split it into several")
    options, words, previous = Options(), iter(argv[3:]), b""
    for option in map(bytes.upper, words):
        if option in _FLAGS:
            options.flags.add(option)
        elif option == b"LIMIT":
            offset, count = _take(words, 2, option)
            message = f"LIMIT takes an offset from 0 to {OFFSET_MAX} and a count from 0 to {RESULTS_MAX}"
            options.offset = parse_int(offset, message, low=0, high=OFFSET_MAX)
            options.count = parse_int(count, message, low=0, high=RESULTS_MAX)
        elif option == b"SORTBY":
            if options.sort_by is not None:
                raise unsupported("more than one SORTBY")
            options.sort_by = _take(words, 1, option)[0].removeprefix(b"@")
        elif option in (b"ASC", b"DESC") and previous == b"SORTBY":
            options.descending = option == b"DESC"
        elif option == b"RETURN":
            options.returned = (options.returned or {}) | _returned(_counted(words, option, RETURNED_MAX))
        else:
            _parse_selection(options, option, words)
        previous = option
    return parse_query(argv[2], options.params, options.dialect, options.scope), options
