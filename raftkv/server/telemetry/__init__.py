"""A node's telemetry: logs, counters, the slow log, process usage and startup progress."""

from raftkv.platform.memory import read_resident_bytes
from raftkv.server.telemetry.containment import contain
from raftkv.server.telemetry.counters import (
    LATENCY_BOUNDS_S,
    CommandStat,
    CommandStatistics,
    Histogram,
    Metrics,
    Statistics,
)
from raftkv.server.telemetry.history import EventKind, History
from raftkv.server.telemetry.internal_errors import Where
from raftkv.server.telemetry.log_file import LogFile
from raftkv.server.telemetry.logs import Logger, get_logger
from raftkv.server.telemetry.process import (
    ProcessUsage,
    clients_possible,
    human_bytes,
    read_process_usage,
)
from raftkv.server.telemetry.progress import AbandonedError, Progress, report_progress
from raftkv.server.telemetry.slowlog import Slowlog, redacted
from raftkv.server.telemetry.timing import TimedFiles

__all__ = [
    "LATENCY_BOUNDS_S",
    "AbandonedError",
    "CommandStat",
    "CommandStatistics",
    "EventKind",
    "Histogram",
    "History",
    "LogFile",
    "Logger",
    "Metrics",
    "ProcessUsage",
    "Progress",
    "Slowlog",
    "Statistics",
    "TimedFiles",
    "Where",
    "clients_possible",
    "contain",
    "get_logger",
    "human_bytes",
    "read_process_usage",
    "read_resident_bytes",
    "redacted",
    "report_progress",
]
