"""Parses the queries that select time series by label, and builds their replies. The proxy shares this code."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftkv.commands.registry import Argv
from raftkv.commands.timeseries.args import RANGE_OPTIONS, RangeParser, Words, error
from raftkv.errors import LimitError
from raftkv.protocol.replies import ByProtocol, NamedPairs, Reply
from raftkv.store.timeseries.aggregation import REDUCERS, reduce_values
from raftkv.store.timeseries.labels import Matcher
from raftkv.store.timeseries.ranges import RangeQuery, Row
from raftkv.store.timeseries.series import LABELS_MAX, Labels

MATCHERS_MAX: Final = 128
LOCAL: Final = b"LOCAL"
"""As the first argument, asks one shard for its own series only."""

_KEYWORDS: Final = RANGE_OPTIONS | {b"WITHLABELS", b"SELECTED_LABELS", b"FILTER", b"GROUPBY", b"EXCLUDEEMPTY"}
_GROUP_REDUCERS: Final = REDUCERS.keys() - {"first", "last"} | {"countnan", "countall"}


class Found(NamedTuple):
    """The result for one series."""

    key: bytes
    labels: list[tuple[bytes, bytes | None]]
    rows: list[Row]
    """For TS.MGET, exactly one row, which is empty if the series is."""


@dataclass(slots=True)
class Selection:
    """The arguments of TS.MGET, TS.MRANGE or TS.MREVRANGE."""

    matchers: list[Matcher] = field(default_factory=list)
    query: RangeQuery | None = None
    """None for TS.MGET."""
    latest: bool = False
    with_labels: bool = False
    selected_labels: list[bytes] = field(default_factory=list)
    group_label: bytes | None = None
    reducer: str = ""
    ungrouped: Argv = field(default_factory=list)
    """The arguments of the query that returns what :func:`build_reply` needs of each series."""

    def labels_of(self, labels: Labels) -> list[tuple[bytes, bytes | None]]:
        """Return the labels that a :class:`Found` must have."""
        if self.with_labels and self.group_label is None:
            return [*labels]
        names = self.selected_labels if self.group_label is None else [self.group_label]
        values = dict(labels) if names else {}
        return [(name, values.get(name)) for name in names]


def is_local(argv: Argv) -> bool:
    """Return whether a label query has the LOCAL option."""
    return argv[1].upper() == LOCAL


def parse_matchers(filters: list[bytes]) -> list[Matcher]:
    """Parse conditions such as ``a=1``, ``a!=(1,2)``, ``a=`` (no such label) and ``a!=`` (any value)."""
    if len(filters) > MATCHERS_MAX:
        raise error(f"a query can have at most {MATCHERS_MAX} filters", LimitError)
    matchers = [*map(_parse_matcher, filters)]
    if not any(matcher.is_selective for matcher in matchers):
        raise error("please provide at least one matcher")
    return matchers


def _parse_matcher(text: bytes) -> Matcher:
    name, equals, value = text.partition(b"=")
    is_list = value.startswith(b"(")
    if not equals or name in {b"", b"!"} or (is_list and not value.endswith(b")")):
        raise error("failed parsing labels")
    values = value[1:-1].split(b",") if is_list else [value]
    return Matcher(name.removesuffix(b"!"), frozenset(map(_unquoted, values)), name.endswith(b"!"))


def _unquoted(value: bytes) -> bytes:
    return value[1:-1] if len(value) > 1 and value[0] == value[-1] and value[0] in b"\"'" else value


def parse_selection(argv: Argv) -> Selection:
    """Parse a call of TS.MGET, TS.MRANGE or TS.MREVRANGE."""
    name, words, selection = argv[0].upper(), Words(argv, 1 + is_local(argv)), Selection()
    start = words.at
    parser = None if name == b"TS.MGET" else RangeParser(words, _KEYWORDS, reverse=name == b"TS.MREVRANGE")
    shared = argv[start : words.at]
    while words:
        at, option = words.at, words.take().upper()
        if _parse_reply_option(selection, option, words):
            continue
        if option == b"FILTER":
            selection.matchers = parse_matchers(words.take_until(_KEYWORDS))
        elif parser is not None:
            parser.parse_option(option)
        elif option == b"LATEST":
            selection.latest = True
        else:
            raise words.unknown()
        shared += argv[at : words.at]
    selection.query = None if parser is None else parser.finish()
    _validate(selection)
    if selection.group_label is None:
        selection.ungrouped = argv[start:]
    else:
        selection.ungrouped = [*shared, b"WITHLABELS"]
    return selection


def _parse_reply_option(selection: Selection, option: bytes, words: Words) -> bool:
    if option == b"WITHLABELS":
        selection.with_labels = True
    elif option == b"SELECTED_LABELS":
        selection.selected_labels = [*dict.fromkeys(words.take_until(_KEYWORDS))]
        if not 0 < len(selection.selected_labels) <= LABELS_MAX:
            raise error(f"SELECTED_LABELS takes 1 to {LABELS_MAX} labels")
    elif option == b"GROUPBY":
        selection.group_label = words.take()
        if words.take().upper() != b"REDUCE":
            raise error("GROUPBY takes a label, REDUCE and a reducer")
        selection.reducer = words.take().lower().decode("latin-1")
        if selection.reducer not in _GROUP_REDUCERS:
            raise error("Invalid reducer type")
    else:
        return False
    return True


def _validate(selection: Selection) -> None:
    if not selection.matchers:
        raise error("missing FILTER argument")
    if selection.with_labels and selection.selected_labels:
        raise error("cannot accept WITHLABELS and SELECT_LABELS together")
    if selection.group_label is not None and (selection.query is None or len(selection.query.aggregators) > 1):
        raise error("GROUPBY needs a range query with at most one aggregator")


# ------------------------------------------------------------------ replies
def build_reply(selection: Selection, found: list[Found]) -> Reply:
    """Return the reply of a query, given the results of its series in key order."""
    query = selection.query
    if query is None:
        entries = {key: [NamedPairs(labels), rows[0]] for key, labels, rows in found}
        return ByProtocol([[key, *entry] for key, entry in entries.items()], entries)
    if selection.group_label is not None:
        return _grouped_reply(selection, selection.group_label, query, found)
    aggregators = {b"aggregators": [name.encode() for name in query.aggregators]}
    return ByProtocol(
        [[key, NamedPairs(labels), rows] for key, labels, rows in found],
        {key: [NamedPairs(labels), aggregators, rows] for key, labels, rows in found},
    )


def _grouped_reply(selection: Selection, label: bytes, query: RangeQuery, found: list[Found]) -> Reply:
    groups: dict[bytes, list[Found]] = {}
    for item in found:
        if (value := dict(item.labels).get(label)) is not None:
            groups.setdefault(value, []).append(item)
    resp2, resp3, reducer = [], {}, selection.reducer.encode()
    for value, members in sorted(groups.items()):
        name, sources = b"%b=%b" % (label, value), [member.key for member in members]
        rows = _reduce(selection.reducer, query, members)
        own = {label: value}
        described = {**own, b"__reducer__": reducer, b"__source__": b",".join(sources)}
        resp2.append([name, _shown(selection, described), rows])
        resp3[name] = [_shown(selection, own), {b"reducers": [reducer]}, {b"sources": sources}, rows]
    return ByProtocol(resp2, resp3)


def _shown(selection: Selection, labels: dict[bytes, bytes]) -> NamedPairs:
    names = labels if selection.with_labels else selection.selected_labels
    return NamedPairs((name, labels.get(name)) for name in names)


def _reduce(reducer: str, query: RangeQuery, members: list[Found]) -> list[Row]:
    columns: dict[int, list[float]] = {}
    for member in members:
        for timestamp, value in member.rows:
            columns.setdefault(timestamp, []).append(value)
    rows: list[Row] = []
    for timestamp in sorted(columns, reverse=query.reverse)[: query.count]:
        result = reduce_values(reducer, columns[timestamp])
        rows.append((timestamp, (0.0 if reducer.startswith("count") else math.nan) if result is None else result))
    return rows
