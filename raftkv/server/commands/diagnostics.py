"""SLOWLOG, MONITOR, LATENCY and MEMORY: commands for diagnosing latency and memory use.

Formats: https://redis.io/docs/latest/commands/slowlog-get/, latency-histogram, memory-stats (7.0).
"""

from __future__ import annotations

from functools import partial

from raftkv.commands.args import parse_int, printable_arg
from raftkv.commands.registry import Argv, command
from raftkv.commands.routing import CLIENT_PORT_ONLY
from raftkv.errors import CommandError
from raftkv.protocol.replies import OK, Reply
from raftkv.server.commands.common import check_max_one_argument, declare_help, text
from raftkv.server.context import Node, ServerContext
from raftkv.server.telemetry import CommandStatistics

_LOG = "admin loading stale"
_LATENCY = "admin noscript loading stale"
_SLOWLOG_DEFAULT = 10
_diagnostic_command = partial(command, group="server", scope="server")


# ---------------------------------------------------------------- SLOWLOG
@_diagnostic_command(
    "SLOWLOG GET",
    arity=-2,
    flags=_LOG,
    since="2.2.12",
    syntax="[count]",
    summary="Return this node's most recent slow log entries; -1 returns all.",
    complexity="O(N) with N the number of entries returned",
)
def slowlog_get(context: ServerContext, argv: Argv) -> Reply:
    check_max_one_argument(argv)
    count = _SLOWLOG_DEFAULT
    if len(argv) > 2:
        count = parse_int(argv[2], "count should be greater than or equal to -1", low=-1)
    return [
        [entry.id, entry.wall_s, entry.micros, list(entry.argv), entry.address.encode(), entry.name.encode()]
        for entry in context.node.slowlog.get(count)
    ]


@_diagnostic_command(
    "SLOWLOG LEN",
    arity=2,
    flags=_LOG,
    since="2.2.12",
    summary="Return the number of slow log entries.",
)
def slowlog_len(context: ServerContext, _argv: Argv) -> Reply:
    return len(context.node.slowlog)


@_diagnostic_command(
    "SLOWLOG RESET",
    arity=2,
    flags=_LOG,
    since="2.2.12",
    summary="Clear the slow log.",
    complexity="O(N) with N the number of entries",
)
def slowlog_reset(context: ServerContext, _argv: Argv) -> Reply:
    context.node.slowlog.reset()
    return OK


@_diagnostic_command(
    "MONITOR",
    arity=1,
    flags="admin noscript loading stale",
    since="1.0.0",
    summary="Stream the commands that this node's clients send, until RESET. Passwords are redacted.",
    routing=CLIENT_PORT_ONLY,
)
def monitor(context: ServerContext, _argv: Argv) -> Reply:
    context.node.account.monitors.add(context.client)
    return OK


declare_help("SLOWLOG", "server", "6.2.0")


# ---------------------------------------------------------------- LATENCY
@_diagnostic_command(
    "LATENCY LATEST",
    arity=2,
    flags=_LATENCY,
    since="2.8.13",
    summary="List latency events. Always empty; use the metrics or LATENCY HISTOGRAM.",
)
def latency_latest(_context: ServerContext, _argv: Argv) -> Reply:
    return []


@_diagnostic_command(
    "LATENCY HISTORY",
    arity=3,
    flags=_LATENCY,
    since="2.8.13",
    syntax="event",
    summary="List the samples of a latency event. Always empty.",
)
def latency_history(_context: ServerContext, _argv: Argv) -> Reply:
    return []


@_diagnostic_command(
    "LATENCY RESET",
    arity=-2,
    flags=_LATENCY,
    since="2.8.13",
    syntax="[event [event ...]]",
    summary="Reset latency events. Always returns 0.",
)
def latency_reset(_context: ServerContext, _argv: Argv) -> Reply:
    return 0


@_diagnostic_command(
    "LATENCY DOCTOR",
    arity=2,
    flags=_LATENCY,
    since="2.8.13",
    summary="Summarize the slow log and suggest where to investigate latency.",
)
def latency_doctor(context: ServerContext, _argv: Argv) -> Reply:
    entries = context.node.slowlog.get()
    slowest = max((entry.micros for entry in entries), default=0)
    return text(
        "raftkv keeps no latency events. See LATENCY HISTOGRAM for command latency, /metrics for fsync latency, and "
        f"SLOWLOG GET for slow commands: {len(entries)} recorded, the slowest took {slowest} microseconds.\n"
    )


def _histogram(statistics: CommandStatistics) -> Reply:
    return {b"calls": statistics.calls, b"histogram_usec": dict(statistics.histogram)}


@_diagnostic_command(
    "LATENCY HISTOGRAM",
    arity=-2,
    flags=_LATENCY,
    since="7.0.0",
    syntax="[command [command ...]]",
    summary="Return the cumulative distribution of command latencies, in microseconds.",
    complexity="O(N) with N the number of commands",
)
def latency_histogram(context: ServerContext, argv: Argv) -> Reply:
    known = {
        name: statistics for name, statistics in sorted(context.node.statistics().commands.items()) if statistics.calls
    }
    asked = [word.decode("utf-8", "replace").lower() for word in argv[2:]] or list(known)
    chosen: dict[str, CommandStatistics] = {}
    for name in asked:
        # A container's name selects all of its sub-commands, as in Redis.
        chosen.update({item: found for item, found in known.items() if item == name or item.startswith(name + "|")})
    return {name.encode(): _histogram(statistics) for name, statistics in chosen.items()}


@_diagnostic_command(
    "LATENCY GRAPH",
    arity=3,
    flags=_LATENCY,
    since="2.8.13",
    syntax="event",
    summary="Always fails, because raftkv records no latency events.",
)
def latency_graph(_context: ServerContext, argv: Argv) -> Reply:
    raise CommandError(f"No samples available for event '{printable_arg(argv[2])}'")


declare_help("LATENCY", "server", "2.8.13")


# ---------------------------------------------------------------- MEMORY
@_diagnostic_command(
    "MEMORY DOCTOR",
    arity=2,
    flags="",
    since="4.0.0",
    summary="Report this process's memory use and the machine's total memory.",
)
def memory_doctor(context: ServerContext, _argv: Argv) -> Reply:
    usage = context.node.process_usage()
    keys = sum(database.size for database in context.node.machine.keyspace.databases)
    return text(
        f"{keys} keys; the process uses {usage.rss_bytes} bytes (peak {usage.rss_peak_bytes}), and the machine has "
        f"{usage.system_memory_bytes}.\n{_tiering_advice(context.node)}"
    )


def _tiering_advice(node: Node) -> str:
    node.memory.refresh(int(1000 * node.clock.monotonic()))
    stats = node.tier.stats()
    if not stats.enabled:
        return ""
    advice = (
        "Writes fail when that reaches maxmemory: raise maxmemory, delete keys or add a shard."
        if node.memory.above_warning
        else "With tiering, memory use at maxmemory is normal."
    )
    return (
        f"{stats.cold_keys} values ({stats.cold_bytes} bytes) are on disk. {stats.pinned_bytes} of the "
        f"{node.memory.limit} bytes of maxmemory cannot be spilled. {advice}\n"
    )


@_diagnostic_command(
    "MEMORY STATS",
    arity=2,
    flags="",
    since="4.0.0",
    summary="Return the memory use of this process and its connections, in bytes.",
    complexity="O(N) with N the number of connections",
)
def memory_stats(context: ServerContext, _argv: Argv) -> Reply:
    node = context.node
    usage = node.process_usage()
    keys = sum(database.size for database in node.machine.keyspace.databases)
    buffers = sum(sum(client.buffers()) for client in node.clients)
    return {
        b"peak.allocated": usage.rss_peak_bytes,
        b"total.allocated": usage.rss_bytes,
        b"clients.normal": buffers,
        b"keys.count": keys,
        b"peak.percentage": 100.0 * usage.rss_bytes / usage.rss_peak_bytes if usage.rss_peak_bytes else 0.0,
    }


@_diagnostic_command(
    "MEMORY MALLOC-STATS",
    arity=2,
    flags="",
    since="4.0.0",
    summary="Report that allocator statistics are unavailable, as Redis does without jemalloc. See MEMORY STATS.",
)
def memory_malloc_stats(_context: ServerContext, _argv: Argv) -> Reply:
    return b"Stats not supported for the current allocator"


@_diagnostic_command(
    "MEMORY PURGE",
    arity=2,
    flags="",
    since="4.0.0",
    summary="Has no effect: free memory is returned to the operating system automatically.",
)
def memory_purge(_context: ServerContext, _argv: Argv) -> Reply:
    return OK


declare_help("MEMORY", "server", "4.0.0")
