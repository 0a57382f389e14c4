"""The rules that decide whether a member, a Raft group or a sharded cluster is healthy. No I/O.

Commands, probes, metrics, the console, autopilot and the operator only collect the inputs and present the result.
"""

from raftkv.health.cluster import DEGRADED, FAILED, HEALTHY, UNAVAILABLE, Health, Report, assess, best_view
from raftkv.health.member import KINDS, Effect, Problem, find_problems, is_healthy, most_serious, why_not_serving
from raftkv.health.restarts import has_recovered, restart_refusal
from raftkv.health.shards import assess_shards

__all__ = [
    "DEGRADED",
    "FAILED",
    "HEALTHY",
    "KINDS",
    "UNAVAILABLE",
    "Effect",
    "Health",
    "Problem",
    "Report",
    "assess",
    "assess_shards",
    "best_view",
    "find_problems",
    "has_recovered",
    "is_healthy",
    "most_serious",
    "restart_refusal",
    "why_not_serving",
]
