"""Splits the label queries on time series among the shards, and merges their RESP3 replies."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain
from typing import Any

from raftkv.commands.registry import Argv
from raftkv.commands.timeseries.selection import LOCAL, Found, build_reply, is_local, parse_selection
from raftkv.protocol.replies import Reply, SetReply


def shard_query(argv: Argv) -> Argv:
    """Return the command for each shard. Groups are formed only afterwards, because a group may span shards."""
    if argv[0].upper() == b"TS.QUERYINDEX":
        return [argv[0], LOCAL, *argv[1 + is_local(argv) :]]
    return [argv[0], LOCAL, *parse_selection(argv).ungrouped]


def merge_replies(argv: Argv, replies: Iterable[Any]) -> Reply:
    """Return the reply that an unsharded cluster would give."""
    if argv[0].upper() == b"TS.QUERYINDEX":
        return SetReply(sorted(chain.from_iterable(replies)))
    selection = parse_selection(argv)
    found = [
        Found(key, [*entry[0].items()], [entry[-1]] if selection.query is None else entry[-1])
        for reply in replies
        for key, entry in reply.items()
    ]
    return build_reply(selection, sorted(found, key=lambda item: item.key))
