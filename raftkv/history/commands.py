"""The commands that manage history rules and list versions."""

from __future__ import annotations

from bisect import bisect_left
from functools import partial
from itertools import chain, islice
from operator import attrgetter
from typing import Any, Final

from raftkv.commands import costs
from raftkv.commands.args import INT64_MAX, parse_int, syntax_error
from raftkv.commands.events import no_events
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import CATALOG, all_shards
from raftkv.commands.traits import KeyPrefix, always
from raftkv.errors import OutOfMemoryError
from raftkv.history.lookup import covering_rule, find_history, refuse_log_index
from raftkv.history.rule import DEFAULT_AGE_MS, DEFAULT_BYTES, Rule
from raftkv.history.state import AGE_MS_MAX, BYTES_MAX, BYTES_MIN, History
from raftkv.history.versions import Point, Version, commit_times_of
from raftkv.protocol.replies import OK, Reply
from raftkv.versions import V9

LIST_COUNT_DEFAULT: Final = 100
LIST_COUNT_MAX: Final = 10_000
_STATES_BY_SEVERITY: Final = (b"recording", b"baseline", b"paused", b"overflow")
_history_command = partial(command, group="history", since="raftkv 0.1.0", version=V9)


def _parse_numbers(words: Argv, ranges: dict[bytes, tuple[int, int]]) -> dict[bytes, int]:
    """Parse options that each take a number. ``ranges`` holds the lowest and highest value of each option."""
    if len(words) % 2:
        raise syntax_error()
    options = {}
    for name, word in zip(map(bytes.upper, words[::2]), words[1::2], strict=True):
        if name not in ranges or name in options:
            raise syntax_error()
        low, high = ranges[name]
        options[name] = parse_int(word, f"{name.decode()} must be between {low} and {high}", low=low, high=high)
    return options


def _keep_access(argv: Argv) -> list[KeyPrefix]:
    """A call with a limit may lower it, which discards versions."""
    return [KeyPrefix(argv[1], "access delete" if len(argv) > 2 else "access")]


@_history_command(
    "HISTORY.KEEP",
    arity=-2,
    flags="logged admin noscript",
    syntax="prefix [AGE seconds] [BYTES limit]",
    complexity="O(N) for N existing keys, spread over several log entries",
    summary="Record the versions of the keys with a prefix, for at most AGE (default 1 day) and within BYTES (default "
    "64 MiB). For an existing rule, change the given limits.",
    acl_categories="admin",
    key_prefixes=_keep_access,
    events=no_events,
    routing=CATALOG,
)
def keep(ctx: Context, argv: Argv) -> Reply:
    history, prefix = find_history(ctx), argv[1]
    options = _parse_numbers(argv[2:], {b"AGE": (1, AGE_MS_MAX // 1000), b"BYTES": (BYTES_MIN, BYTES_MAX)})
    rule = None if history is None else history.rule_for(ctx.db_index, prefix)
    # Only a baseline needs memory. Lowering the limits of a rule is a way to free some.
    if ctx.out_of_memory and (rule is None or rule.state == "overflow"):
        raise OutOfMemoryError
    age_ms, max_bytes = (DEFAULT_AGE_MS, DEFAULT_BYTES) if rule is None else (rule.age_ms, rule.max_bytes)
    if b"AGE" in options:
        age_ms = 1000 * options[b"AGE"]
    History.keep(ctx.keyspace, ctx.db_index, prefix, age_ms, options.get(b"BYTES", max_bytes))
    return OK


@_history_command(
    "HISTORY.DROP",
    arity=2,
    flags="logged admin noscript",
    syntax="prefix",
    complexity="O(N) for N versions",
    summary="Remove a history rule and its versions. Returns 1 if the rule existed.",
    acl_categories="admin",
    key_prefixes=lambda argv: [KeyPrefix(argv[1], "access delete")],
    events=no_events,
    routing=CATALOG,
)
def drop(ctx: Context, argv: Argv) -> Reply:
    history = find_history(ctx)
    return int(history is not None and history.drop(ctx.db_index, argv[1]))


def _describe_rule(rule: Rule) -> Reply:
    is_readable = rule.state == "recording"
    return {
        b"prefix": rule.prefix,
        b"age": rule.age_ms // 1000,
        b"max_bytes": rule.max_bytes,
        b"bytes": rule.bytes,
        b"versions": rule.versions,
        b"state": rule.state.encode(),
        b"oldest_index": rule.oldest_point[0] if is_readable else None,
        b"oldest_time": rule.oldest_point[1] if is_readable else None,
    }


def _merge_rules(_argv: Argv, replies: list[list[dict[bytes, Any]]]) -> Reply:
    """Return each rule with its size on all shards, its worst state, and the oldest point that all can read."""
    by_prefix: dict[bytes, list[dict[bytes, Any]]] = {}
    for rule in chain.from_iterable(replies):
        by_prefix.setdefault(rule[b"prefix"], []).append(rule)
    merged = []
    for _, rules in sorted(by_prefix.items()):
        state = max((rule[b"state"] for rule in rules), key=_STATES_BY_SEVERITY.index)
        totals = {name: sum(rule[name] for rule in rules) for name in (b"bytes", b"versions")}
        oldest = {
            name: max(rule[name] for rule in rules) if state == b"recording" else None
            for name in (b"oldest_index", b"oldest_time")
        }
        merged.append(rules[0] | totals | oldest | {b"state": state})
    return merged


@_history_command(
    "HISTORY.INFO",
    arity=1,
    flags="readonly",
    complexity="O(N) for N rules",
    summary="List the history rules of the database, each with its size and the oldest point that can be read.",
    reads_any_key=always,
    script_cost=costs.fixed(500, per_item=300),
    routing=all_shards(_merge_rules),
)
def info(ctx: Context, _argv: Argv) -> Reply:
    history = find_history(ctx)
    return [] if history is None else [_describe_rule(rule) for rule in history.rules(ctx.db_index)]


def _describe_version(version: Version) -> Reply:
    return {
        b"index": version.index,
        b"time": max(time_ms for _, time_ms in commit_times_of(version)),
        b"cause": version.cause,
        b"type": version.type_name.encode(),
        b"bytes": len(version.packed),
        b"expires_at": version.expires_ms,
        b"gap": int(version.is_gap),
    }


@_history_command(
    "HISTORY.LIST",
    arity=-2,
    flags="readonly",
    keys=(1, 1, 1),
    syntax="key [COUNT count] [BEFORE index]",
    complexity="O(log N + M) for N versions of the key and M returned",
    summary="List the versions of a key, newest first: at most COUNT (default 100), and only those before an index.",
    ignores_values=always,
    script_cost=costs.fixed(1000, per_item=300),
)
def list_versions(ctx: Context, argv: Argv) -> Reply:
    options = _parse_numbers(argv[2:], {b"COUNT": (1, LIST_COUNT_MAX), b"BEFORE": (1, INT64_MAX)})
    rule = covering_rule(ctx, argv[1])
    rule.check(Point(by_time=False, at=INT64_MAX))  # without a baseline, an empty list would not mean "no versions"
    before = options.get(b"BEFORE", INT64_MAX)
    refuse_log_index(ctx, before)
    versions = rule.versions_of(argv[1])
    end = bisect_left(versions, before, key=attrgetter("index"))
    newer = len(versions) - end
    page = islice(reversed(versions), newer, newer + options.get(b"COUNT", LIST_COUNT_DEFAULT))
    return [*map(_describe_version, page)]
