"""Search commands, in the form of redis-py's ``ft()`` interface."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from raftkv.client.commands.caller import Caller, T, flags, option
from raftkv.client.conversion import Word, flatten_items, is_ok, named, report, text

Params: TypeAlias = "Mapping[str, Word | Sequence[float]]"
"""The values of a query's parameters. A list of numbers is sent as a FLOAT32 vector."""
_VECTOR: Final = "_hybrid_vector"


class SearchDocument:
    """One search result. A field is an item, and also an attribute unless it is named ``id``, ``score`` or ``fields``.

    ``id`` is the key. ``score`` is None unless scores were requested. A whole JSON document is the text in ``json``.
    """

    def __init__(self, result: Mapping[Any, Any]) -> None:
        parts = named(result)
        self.id: str = text(parts["id"])
        self.score: float | None = parts.get("score")
        returned = named(parts.get("extra_attributes", {}))
        self.fields: dict[str, Any] = {"json" if name == "$" else name: value for name, value in returned.items()}

    def __getitem__(self, name: str) -> Any:
        return self.fields[name]

    def __getattr__(self, name: str) -> Any:
        try:
            return vars(self)["fields"][name]
        except KeyError:
            raise AttributeError(name) from None

    def __repr__(self) -> str:
        return f"SearchDocument({self.id!r}, {self.fields!r})"


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The number of matches, and the requested page of them."""

    total: int
    docs: list[SearchDocument]


@dataclass(frozen=True, slots=True)
class Rows:
    """The rows of an aggregation or a hybrid search, each a dict by property name."""

    rows: list[dict[str, Any]]
    cursor: int = 0
    """The ID to give to ``read_cursor`` for the next rows, or 0 if there are no more."""


def _rows(reply: Any) -> Rows:
    page, cursor = reply if isinstance(reply, list) else (reply, 0)
    return Rows([named(named(row).get("extra_attributes", {})) for row in named(page)["results"]], cursor)


def _hybrid_rows(reply: Mapping[Any, Any]) -> Rows:
    return Rows([*map(named, named(reply)["results"])])


def _result(reply: Mapping[Any, Any]) -> SearchResult:
    parts = named(reply)
    return SearchResult(parts["total_results"], list(map(SearchDocument, parts["results"])))


def _counted(name: str, words: Sequence[Word] | None) -> list[Word]:
    return [] if words is None else [name, len(words), *words]


def _parameter(value: Word | Sequence[float]) -> Word:
    if isinstance(value, bytes | str | int | float | bytearray | memoryview):
        return value
    return struct.pack(f"<{len(value)}f", *value)


def _params(params: Params | None) -> list[Word]:
    return _counted(
        "PARAMS", flatten_items({name: _parameter(value) for name, value in (params or {}).items()}) or None
    )


def _words(parts: Iterable[Any]) -> list[Word]:
    """Join fields or steps, each of which is a string to split at blanks, a list of words, or a ``Field`` of redis-py."""
    given = [part.redis_args() if hasattr(part, "redis_args") else part for part in parts]
    return [word for part in given for word in (part.split() if isinstance(part, str) else part)]


class Search:
    """The commands of one search index. They also accept redis-py's objects, such as ``Field`` and ``Query``.

    Like the client's own methods, each method returns the result, an awaitable or the pipeline.
    """

    def __init__(self, client: Any, index_name: Word) -> None:
        self._client = client
        self._name = index_name

    def create_index(
        self,
        fields: Iterable[Any],
        *,
        prefix: Sequence[Word] | None = None,
        on: str | None = None,
        stopwords: Sequence[Word] | None = None,
        language: str | None = None,
        definition: Any = None,
    ) -> Any:
        """Create the index, ``on`` HASH or JSON. A field is a string such as ``"price NUMERIC"``, or a list of words."""
        words = [*option("ON", on), *_counted("PREFIX", prefix), *(definition.args if definition else ())]
        words += [*option("LANGUAGE", language), *_counted("STOPWORDS", stopwords)]
        return self._client._call("FT.CREATE", self._name, *words, "SCHEMA", *_words(fields), shape=is_ok)

    def alter_schema_add(self, fields: Iterable[Any]) -> Any:
        """Add fields, given as for ``create_index``."""
        return self._client._call("FT.ALTER", self._name, "SCHEMA", "ADD", *_words(fields), shape=is_ok)

    def aliasadd(self, alias: Word) -> Any:
        """Give the index another name."""
        return self._client._call("FT.ALIASADD", alias, self._name, shape=is_ok)

    def aliasupdate(self, alias: Word) -> Any:
        """Point an alias at this index, whether or not it exists."""
        return self._client._call("FT.ALIASUPDATE", alias, self._name, shape=is_ok)

    def aliasdel(self, alias: Word) -> Any:
        """Remove an alias."""
        return self._client._call("FT.ALIASDEL", alias, shape=is_ok)

    def synupdate(self, groupid: Word, skipinitial: bool = False, *terms: Word) -> Any:
        """Add words to a group of synonyms."""
        options = flags(skipinitialscan=skipinitial)
        return self._client._call("FT.SYNUPDATE", self._name, groupid, *options, *terms, shape=is_ok)

    def syndump(self) -> Any:
        """Return the groups of each word that has synonyms."""
        return self._client._call("FT.SYNDUMP", self._name)

    def tagvals(self, tagfield: Word) -> Any:
        """Return the set of tags in a field."""
        return self._client._call("FT.TAGVALS", self._name, tagfield, shape=set)

    def dropindex(self, delete_documents: bool = False) -> Any:
        """Drop the index, and optionally delete its documents."""
        return self._client._call("FT.DROPINDEX", self._name, *flags(dd=delete_documents), shape=is_ok)

    def info(self) -> Any:
        """Return the definition and statistics of the index."""
        return self._client._call("FT.INFO", self._name, shape=report)

    def search(
        self,
        query: Any,
        query_params: Params | None = None,
        *,
        return_fields: Sequence[Word] | None = None,
        sort_by: Word | None = None,
        desc: bool = False,
        offset: int = 0,
        num: int = 10,
        with_scores: bool = False,
    ) -> Any:
        """Run a query in dialect 2, and return a ``SearchResult``. A list of numbers in ``query_params`` is sent as a
        FLOAT32 vector. A ``Query`` object carries its own options, in place of the keyword arguments.
        """
        if isinstance(query, str | bytes):
            words = [query, *_counted("RETURN", return_fields), *option("SORTBY", sort_by, "DESC" if desc else "ASC")]
            words += [*flags(withscores=with_scores), "LIMIT", offset, num, "DIALECT", 2]
        else:
            words = query.get_args()
        return self._client._call("FT.SEARCH", self._name, *words, *_params(query_params), shape=_result)

    def aggregate(
        self, query: Any, query_params: Params | None = None, *, steps: Iterable[Any] = (), count: int | None = None
    ) -> Any:
        """Run a query in dialect 2 and then ``steps``, such as ``"GROUPBY 1 @genre REDUCE COUNT 0 AS books"``, and return
        ``Rows``. A step with blanks inside a word is a list of words. With ``count``, return that many rows and a cursor.
        An ``AggregateRequest`` carries its own steps and cursor.
        """
        if isinstance(query, str | bytes):
            cursor = [] if count is None else ["WITHCURSOR", "COUNT", count]
            words = [query, *_words(steps), *cursor, "DIALECT", 2]
        else:
            words = query.build_args()
        return self._client._call("FT.AGGREGATE", self._name, *words, *_params(query_params), shape=_rows)

    def read_cursor(self, cursor: int, count: int | None = None) -> Any:
        """Return the next ``Rows`` of an aggregation. A cursor is lost if the client moves to another node."""
        return self._client._call("FT.CURSOR", "READ", self._name, cursor, *option("COUNT", count), shape=_rows)

    def delete_cursor(self, cursor: int) -> Any:
        """Free a cursor that has not been read to its end."""
        return self._client._call("FT.CURSOR", "DEL", self._name, cursor, shape=is_ok)

    def hybrid_search(
        self,
        query: Word,
        field: str,
        vector: Word | Sequence[float],
        query_params: Params | None = None,
        *,
        steps: Iterable[Any] = (),
    ) -> Any:
        """Combine the ranks of a text query and of a search for ``vector`` in ``field``, and return ``Rows``. ``steps`` are
        the clauses of FT.HYBRID after the vector, such as ``"KNN 2 K 20"`` and ``"LOAD 1 @title"``.
        """
        words = ["SEARCH", query, "VSIM", f"@{field}", f"${_VECTOR}", *_words(steps)]
        params = _params({**(query_params or {}), _VECTOR: vector})
        return self._client._call("FT.HYBRID", self._name, *words, *params, shape=_hybrid_rows)

    def explain(self, query: Word, query_params: Params | None = None) -> Any:
        """Return how a query is parsed in dialect 2, as text."""
        return self._client._call("FT.EXPLAIN", self._name, query, *_params(query_params), "DIALECT", 2, shape=text)


class HasSearch:
    """Provides ``ft()``, which does no I/O and is therefore the same in all clients and pipelines."""

    def ft(self, index_name: Word = "idx") -> Search:
        """Return the commands of a search index: ``db.ft("books").search("@year:[1990 2000]")``."""
        return Search(self, index_name)


class SearchCommands(HasSearch, Caller[T]):
    """Commands for all search indexes of a database. ``ft()`` returns those for one index."""

    def ft_list(self) -> list[T]:
        """Return the names of the search indexes."""
        names: list[T] = self._call("FT._LIST", shape=list)
        return names
