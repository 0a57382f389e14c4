"""ANALYZE, HOTKEYS, SUGGEST-TTL and ANOMALIES: key access analytics, aggregated over all members. The commands come
from the kvlite key-value store.
"""

from __future__ import annotations

from collections import defaultdict
from functools import partial
from itertools import chain
from math import inf
from typing import Any, Final

from raftkv.commands.args import parse_int, syntax_error
from raftkv.commands.registry import Argv, command
from raftkv.commands.routing import Route, Routing, add_up
from raftkv.commands.traits import always, has_option
from raftkv.errors import CommandError
from raftkv.protocol.replies import Reply
from raftkv.server.analytics import RANKED_MAX, AnalyticsQuery, Estimate, Ranking, Report, Usage, suggest_ttl
from raftkv.server.context import ServerContext

_HOTKEYS_DEFAULT: Final = 10
_REDIS_SUBCOMMANDS: Final = (b"START", b"STOP", b"GET", b"RESET", b"HELP")
"""The subcommands of Redis' own HOTKEYS, which is a different command."""
_analytics_command = partial(
    command,
    flags="readonly noscript stale no_multi",
    group="server",
    since="raftkv 0.1.0",
    scope="server",
    complexity="O(N) with N the number of members",
)


async def _query_members(
    context: ServerContext, question: AnalyticsQuery, *, local: bool = False
) -> tuple[dict[str, Report], dict[bytes, Reply]]:
    """Send an analytics query to all members. Return their reports, and the reply fields that give the sampling rate
    and list which nodes did and did not answer.
    """
    answers = sorted((await context.node.analytics.collect(question, local=local)).items())
    reports = {node: report for node, report in answers if report is not None}
    if not reports:
        raise CommandError("analytics are off on every node that replied: run CONFIG SET analytics yes on each node")
    weight = max(report.weight for report in reports.values())
    return reports, {
        b"observed": b"every command" if weight == 1 else b"a sample, at times as low as 1 command in %d" % weight,
        b"nodes": [node.encode() for node in reports],
        b"nodes_missing": [node.encode() for node, report in answers if report is None],
    }


async def _usage(context: ServerContext, key: bytes) -> tuple[Usage, dict[bytes, Reply]]:
    reports, coverage = await _query_members(context, AnalyticsQuery("usage", context.client.db, key))
    return Usage.of([report.usage for report in reports.values() if report.usage is not None]), coverage


def _counts(count: Estimate) -> dict[bytes, Reply]:
    return {
        b"uses": count.uses,
        b"reads": count.reads,
        b"writes": count.writes,
        b"uses_at_least": count.at_least,
        b"uses_at_most": count.at_most,
    }


def _ago(seconds: float) -> int | None:
    return None if seconds == inf else round(seconds)


def _window_s(reports: dict[str, Report]) -> int:
    return round(max(report.window_s for report in reports.values()))


@_analytics_command(
    "ANALYZE",
    arity=2,
    keys=(1, 1, 1),
    syntax="key",
    summary="Report how often and when a key was read and written, across all nodes.",
)
async def analyze(context: ServerContext, argv: Argv) -> Reply:
    usage, coverage = await _usage(context, argv[1])
    return {
        **_counts(usage.count),
        b"first_seen_s_ago": _ago(usage.first_s) if usage.count.samples else None,
        b"last_read_s_ago": _ago(usage.read_s),
        b"last_write_s_ago": _ago(usage.written_s),
        b"history": b"complete" if usage.complete else b"earlier accesses may not be included",
        **coverage,
    }


@_analytics_command(
    "SUGGEST-TTL",
    arity=2,
    keys=(1, 1, 1),
    syntax="key",
    summary="Suggest a TTL for a key from its access pattern, with the reason. Does not modify the key.",
)
async def suggest(context: ServerContext, argv: Argv) -> Reply:
    usage, coverage = await _usage(context, argv[1])
    ttl_s, confidence, reason = suggest_ttl(usage)
    return {b"ttl_s": ttl_s, b"reason": reason.encode(), b"confidence": confidence.encode(), **coverage}


def _merge_reports(replies: list[Any]) -> dict[bytes, Any]:
    """Join the lists of the shards' reports. The window and the sampling rate are those of the worst case."""
    merged = {
        name: [*chain.from_iterable(reply[name] for reply in replies)] if isinstance(value, list) else value
        for name, value in replies[0].items()
    }
    merged[b"window_s"] = max(reply[b"window_s"] for reply in replies)
    merged[b"observed"] = max((reply[b"observed"] for reply in replies), key=lambda text: (len(text), text))
    return merged


def _merge_hotkeys(argv: Argv, replies: list[Any]) -> Reply:
    """Rank the keys of all shards. One that has moved was used on several."""
    merged, by_key = _merge_reports(replies), defaultdict(list)
    for item in merged[b"keys"]:
        by_key[item[b"key"]].append(item)
    ranked = sorted(map(add_up, by_key.values()), key=lambda item: -item[b"uses"])
    return merged | {b"keys": ranked[: int(argv[1]) if argv[1:] else _HOTKEYS_DEFAULT]}


@_analytics_command(
    "HOTKEYS",
    arity=-1,
    reads_any_key=always,
    syntax="[count] [LOCAL]",
    summary="List this database's most accessed keys in the last five minutes, across all nodes or on this one.",
    routing=Routing(Route.REPORT, _merge_hotkeys, is_local=has_option(b"LOCAL", -1)),
)
async def hotkeys(context: ServerContext, argv: Argv) -> Reply:
    if len(argv) > 1 and argv[1].upper() in _REDIS_SUBCOMMANDS:
        raise CommandError(
            f"unknown subcommand '{argv[1].decode()}': raftkv always tracks hot keys; use HOTKEYS [count]"
        )
    local = argv[-1].upper() == b"LOCAL"
    if len(argv) - local > 2:
        raise syntax_error()
    count = _HOTKEYS_DEFAULT
    if len(argv) - local == 2:
        count = parse_int(argv[1], f"the count must be an integer from 1 to {RANKED_MAX}", low=1, high=RANKED_MAX)
    reports, coverage = await _query_members(context, AnalyticsQuery("ranking", context.client.db), local=local)
    ranking = Ranking.of(report.ranking for report in reports.values() if report.ranking is not None)
    keys = [{b"key": key, **_counts(estimate)} for key, estimate in list(ranking.keys.items())[:count]]
    return {b"keys": keys, b"window_s": _window_s(reports), **coverage}


def _merge_anomalies(_argv: Argv, replies: list[Any]) -> Reply:
    merged = _merge_reports(replies)
    return merged | {b"anomalies": sorted(merged[b"anomalies"], key=lambda item: -item[b"deviations"])}


@_analytics_command(
    "ANOMALIES",
    arity=1,
    reads_any_key=always,
    summary="List key bursts, traffic spikes and traffic drops in this database during the last minute, per node.",
    routing=Routing(Route.REPORT, _merge_anomalies),
)
async def anomalies(context: ServerContext, _argv: Argv) -> Reply:
    reports, coverage = await _query_members(context, AnalyticsQuery("anomalies", context.client.db))
    found = [(node, anomaly) for node, report in reports.items() for anomaly in report.anomalies or ()]
    return {
        b"anomalies": [
            {
                b"kind": anomaly.kind.encode(),
                b"key": anomaly.key,
                b"node": node.encode(),
                b"s_ago": round(anomaly.ago_s),
                b"uses": anomaly.seen,
                b"usual": anomaly.usual,
                b"deviations": int(anomaly.deviations),
            }
            for node, anomaly in sorted(found, key=lambda pair: -pair[1].deviations)
        ],
        b"window_s": _window_s(reports),
        b"nodes_learning": [node.encode() for node, report in reports.items() if report.anomalies is None],
        **coverage,
    }
