"""METRICS.HISTORY: this node's recent throughput, latency and events."""

from __future__ import annotations

from raftkv.commands.args import parse_int, syntax_error
from raftkv.commands.registry import Argv, command
from raftkv.protocol.replies import Reply
from raftkv.server.context import ServerContext
from raftkv.server.telemetry import LATENCY_BOUNDS_S


@command(
    "METRICS.HISTORY",
    arity=-1,
    flags="noscript stale",
    group="server",
    since="raftkv 0.1.0",
    scope="server",
    syntax="[unix-time-milliseconds]",
    summary="Return this node's throughput and latency per second, and its elections, snapshots and faults, for the "
    "last 15 minutes or since the given time.",
    complexity="O(N) with N the number of seconds returned",
)
def metrics_history(context: ServerContext, argv: Argv) -> Reply:
    if len(argv) > 2:
        raise syntax_error()
    from_ms = parse_int(argv[1], "the time must be a Unix time in milliseconds", low=0) if len(argv) == 2 else 0
    history = context.node.history
    samples, events = history.since(from_ms)
    return {
        b"started_ms": history.started_ms,
        b"until_ms": history.until_ms,
        b"latency_bounds_us": [round(bound * 1e6) for bound in LATENCY_BOUNDS_S],
        b"samples": [
            [time_ms, reads, writes, errors, list(latency)] for time_ms, reads, writes, errors, latency in samples
        ],
        b"events": [[time_ms, kind.encode(), member.encode(), number] for time_ms, kind, member, number in events],
    }
