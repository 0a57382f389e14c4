"""The arguments of FT.SEARCH, and those that all query commands share."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from raftkv.commands.args import printable_arg
from raftkv.commands.search.query_scanner import TERMS_MAX, Syntax
from raftkv.commands.search.query_syntax import parse_query
from raftkv.commands.search.query_tree import Clause, Query, Scope, Selection
from raftkv.commands.search.query_values import parse_integer, parse_radius, parse_range, unsupported
from raftkv.errors import CommandError, LimitError, RefusedError, module_error
from raftkv.indexes.schema import Schema
from raftkv.indexes.stemming import LANGUAGES
from raftkv.rules import versioned

LIMIT_MAX: Final = 1_000_000
"""The largest offset and the largest count of LIMIT. The work budget bounds the reply itself."""
RETURNED_MAX: Final = 1024
ARGUMENTS_MAX: Final = 100_000

_SCORERS: Final = frozenset(
    b"BM25STD BM25STD.NORM BM25STD.TANH BM25 TFIDF TFIDF.DOCNORM DISMAX DOCSCORE HAMMING".split()
)
_EXPANDERS: Final = (b"DEFAULT", b"SBSTEM", b"SYNONYM")
_SWITCHES: Final = {b"VERBATIM": "verbatim", b"NOSTOPWORDS": "keeps_stopwords", b"INORDER": "in_order"}
_FLAGS: Final = frozenset({b"NOCONTENT", b"WITHSCORES", b"WITHSORTKEYS", b"WITHPAYLOADS"})
_UNSUPPORTED: Final = frozenset({b"EXPLAINSCORE", b"WITHRAWIDS", b"WITHCURSOR", b"ADDSCORES"})


class Arguments:
    """The arguments of a query command that remain to be parsed. The methods raise CommandError with Redis' texts."""

    def __init__(self, words: Sequence[bytes]) -> None:
        if len(words) > ARGUMENTS_MAX:
            raise LimitError(f"a query command takes at most {ARGUMENTS_MAX} arguments; split it into several")
        self._words, self._at = words, 0

    def __bool__(self) -> bool:
        return self._at < len(self._words)

    def keyword(self) -> bytes:
        """Take the next argument in upper case, or nothing at the end."""
        return self.take(b"")[0].upper() if self else b""

    def skip(self, keyword: bytes) -> bool:
        """Take the next argument if it is ``keyword`` in any case."""
        found = bool(self) and self._words[self._at].upper() == keyword
        self._at += found
        return found

    def take(self, option: bytes, count: int = 1) -> list[bytes]:
        """Take ``count`` arguments of ``option``."""
        if self._at + count > len(self._words):
            raise module_error(f"Bad arguments for {option.decode()}: Expected an argument, but none provided")
        self._at += count
        return list(self._words[self._at - count : self._at])

    def integer(self, option: bytes, low: int = 0, high: int = (1 << 63) - 1) -> int:
        """Take a whole number."""
        name, (word,) = option.decode(), self.take(option)
        number = parse_integer(word, f"Bad arguments for {name}: Could not convert argument to expected type")
        if not low <= number <= high:
            raise module_error(f"Bad arguments for {name}: Value is outside acceptable bounds, {low} to {high}")
        return number

    def counted(self, option: bytes, most: int = ARGUMENTS_MAX) -> list[bytes]:
        """Take a count, and that many arguments."""
        return self.take(option, self.integer(option, 0, most))

    def limit(self) -> tuple[int, int]:
        """Take the offset and the count of LIMIT."""
        if self._at + 2 > len(self._words):
            raise module_error("LIMIT requires two arguments")
        offset, count = [
            parse_integer(word, "LIMIT needs two numeric arguments", low=0) for word in self.take(b"LIMIT", 2)
        ]
        if max(offset, count) > LIMIT_MAX:
            raise module_error(f"{'LIMIT' if count > LIMIT_MAX else 'OFFSET'} exceeds maximum of {LIMIT_MAX}")
        return offset, count

    def unknown(self) -> CommandError:
        """Return the error for the argument that was taken last. Redis counts the query as position 0."""
        word = printable_arg(self._words[self._at - 1])
        return module_error(f"Unknown argument `{word}` at position {self._at} for <main>")


@dataclass(slots=True)
class QueryOptions:
    """The options that all query commands share."""

    selection: Selection = field(default_factory=Selection)
    params: dict[bytes, bytes] = field(default_factory=dict)
    scope: Scope = None
    timeout_ms: int = 0
    """TIMEOUT, where 0 means none."""

    @property
    def dialect(self) -> int:
        """The dialect, from 1 to 4."""
        return self.selection.dialect

    @versioned
    def read(self, option: bytes, words: Arguments, _version: int) -> bool:
        """Take the arguments of ``option``, which is in upper case. Return False if it is no shared option."""
        match option:
            case b"PARAMS":
                if self.params:
                    raise module_error("Multiple PARAMS are not allowed. Parameters can be defined only once")
                self.params = _params(words.counted(option, 2 * TERMS_MAX))
            case b"INFIELDS":
                self.scope = tuple(words.counted(option, RETURNED_MAX)) or None
            case b"TIMEOUT":
                self.timeout_ms = parse_integer(words.keyword(), "TIMEOUT requires a non negative integer", low=0)
            case b"FORMAT":
                if (name := words.take(option)[0]).upper() != b"STRING":
                    raise RefusedError(
                        f"{printable_arg(name)} is not supported; the only format is STRING", code="FORMAT"
                    )
            case b"WITHCOUNT" | b"WITHOUTCOUNT":
                pass  # WITHOUTCOUNT permits an inexact total, and ours is always exact
            case _:
                change = _selection_change(option, words)
                self.selection = self.selection._replace(**change)
                return bool(change)
        return True

    def query(self, text: bytes, schema: Schema, *, is_strict: bool = False) -> Query:
        """Parse a query for an index, once all options are read. Raises CommandError."""
        stopwords = frozenset() if self.selection.keeps_stopwords else schema.stopwords
        kinds = {field.name: field.kind for field in schema.fields}
        syntax = Syntax(self.dialect, stopwords, kinds, schema.format == 1, is_strict)
        return parse_query(text, self.params, syntax, self.scope)


def _params(words: list[bytes]) -> dict[bytes, bytes]:
    if len(words) % 2:
        raise module_error("Parameters must be specified in PARAM VALUE pairs")
    params: dict[bytes, bytes] = {}
    for name, value in zip(words[::2], words[1::2], strict=True):
        if name in params:
            raise module_error(f"Duplicate parameter `{printable_arg(name)}`")
        params[name] = value
    return params


def _selection_change(option: bytes, words: Arguments) -> dict[str, Any]:
    """Return the members of :class:`Selection` that ``option`` sets."""
    match option:
        case b"DIALECT":
            message = "DIALECT requires a non negative integer >=1 and <= 4"
            return {"dialect": parse_integer(words.keyword(), message, low=1, high=4)}
        case b"INKEYS":
            return {"keys": tuple(words.counted(option))}
        case b"LANGUAGE":
            if (language := words.take(option)[0].lower().decode("latin-1")) not in LANGUAGES:
                raise module_error("No such language")
            return {"language": language}
        case b"SCORER":
            if (name := words.take(option)[0]).upper() not in _SCORERS:
                raise module_error(f"No such scorer {printable_arg(name)}")
            return {"scorer": name.upper().decode()}
        case b"BM25STD_TANH_FACTOR":
            return {"tanh_factor": words.integer(option, 1, 10_000)}
        case b"EXPANDER":
            if (name := words.take(option)[0]).upper() not in _EXPANDERS:
                raise unsupported(f"EXPANDER {printable_arg(name)}; use SBSTEM or SYNONYM")
            return {"expander": name.upper().decode()}
        case b"PAYLOAD":
            return {"payload": words.take(option)[0]}
        case b"SLOP":
            slop = words.integer(option, -(1 << 31), (1 << 31) - 1)
            return {"slop": None if slop < 0 else slop}
    return {_SWITCHES[option]: True} if option in _SWITCHES else {}


class Highlight(NamedTuple):
    """The settings of a HIGHLIGHT option."""

    opening: bytes = b"<b>"
    closing: bytes = b"</b>"


class Summary(NamedTuple):
    """The settings of a SUMMARIZE option."""

    fragments: int = 3
    words: int = 20
    separator: bytes = b"... "


@dataclass(slots=True)
class Options(QueryOptions):
    """Everything after the query of FT.SEARCH."""

    flags: set[bytes] = field(default_factory=set)
    offset: int = 0
    count: int = 10
    sort_by: bytes | None = None
    descending: bool = False
    returned: dict[bytes, bytes] | None = None
    """The attribute, hash field or path to return under each name, or None for the whole document."""
    highlights: dict[bytes | None, Highlight] = field(default_factory=dict)
    """The settings by attribute, and under None those of the others."""
    summaries: dict[bytes | None, Summary] = field(default_factory=dict)
    leading: list[bytes] = field(default_factory=list)
    """The fields that HIGHLIGHT and SUMMARIZE name. Redis puts them first in a result."""

    @property
    def has_content(self) -> bool:
        """Whether the reply has fields for each document."""
        return b"NOCONTENT" not in self.flags and self.returned != {}


def _returned(words: list[bytes]) -> dict[bytes, bytes]:
    returned: dict[bytes, bytes] = {}
    at = 0
    while at < len(words):
        renamed = at + 1 < len(words) and words[at + 1].upper() == b"AS"
        if renamed and at + 2 == len(words):
            raise module_error("RETURN path AS name - must be accompanied with NAME")
        returned.setdefault(words[at + 2 * renamed], words[at])
        at += 3 if renamed else 1
    return returned


def _fields(option: bytes, words: Arguments) -> list[bytes]:
    return words.counted(option, RETURNED_MAX) if words.skip(b"FIELDS") else []


def _highlight(words: Arguments) -> Highlight:
    highlight = Highlight()
    while words.skip(b"TAGS"):
        highlight = Highlight(*words.take(b"HIGHLIGHT", 2))
    return highlight


def _summary(words: Arguments) -> Summary:
    option, summary = b"SUMMARIZE", Summary()
    while True:
        if words.skip(b"FRAGS"):
            summary = summary._replace(fragments=words.integer(option, 0, (1 << 32) - 1))
        elif words.skip(b"LEN"):
            summary = summary._replace(words=words.integer(option, 0, (1 << 32) - 1))
        elif words.skip(b"SEPARATOR"):
            summary = summary._replace(separator=words.take(option)[0])
        else:
            return summary


def _read_order(options: Options, words: Arguments) -> None:
    if options.sort_by is not None:
        raise module_error("Multiple SORTBY steps are not allowed")
    options.sort_by = words.take(b"SORTBY")[0].removeprefix(b"@")
    options.descending = not words.skip(b"ASC") and words.skip(b"DESC")


@versioned
def _read_output(options: Options, option: bytes, words: Arguments, _version: int) -> None:
    """Take the arguments of LIMIT, RETURN, HIGHLIGHT or SUMMARIZE. Each can be repeated, with Redis' effect."""
    if option == b"LIMIT":
        page = words.limit()
        if options.count:  # nothing undoes LIMIT 0 0
            options.offset, options.count = page
    elif option == b"RETURN":
        options.returned = _returned(words.counted(option, RETURNED_MAX))
    else:
        fields = _fields(option, words)
        if option == b"HIGHLIGHT":
            options.highlights |= dict.fromkeys(fields or (None,), _highlight(words))
        else:
            options.summaries |= dict.fromkeys(fields or (None,), _summary(words))
        options.leading += fields


def parse_options(words: Arguments, version: int) -> Options:
    """Parse the options of FT.SEARCH. Raises CommandError."""
    options = Options()
    filters: list[Clause] = []
    while words:
        match option := words.keyword():
            case b"LIMIT" | b"RETURN" | b"HIGHLIGHT" | b"SUMMARIZE":
                _read_output(options, option, words, version)
            case b"SORTBY":
                _read_order(options, words)
            case b"FILTER":
                filters.append(parse_range(*words.take(option, 3)))
            case b"GEOFILTER":
                filters.append(parse_radius(*words.take(option, 5)))
            case _ if option in _FLAGS:
                options.flags.add(option)
            case _ if not options.read(option, words, version):
                raise unsupported(f"{option.decode()} in FT.SEARCH") if option in _UNSUPPORTED else words.unknown()
    if len(filters) > TERMS_MAX:
        raise LimitError(f"a query has at most {TERMS_MAX} filters; split it into several")
    options.selection = options.selection._replace(filters=tuple(filters))
    return options
