"""Key access analytics. Each node samples the commands of its own clients, and none of this state is replicated."""

from raftkv.server.analytics.collector import ANALYTICS_MARK, AnalyticsCollector, AnalyticsQuery, Report
from raftkv.server.analytics.estimates import Estimate
from raftkv.server.analytics.histories import Usage, suggest_ttl
from raftkv.server.analytics.sampler import Sampler
from raftkv.server.analytics.slot_spans import merged
from raftkv.server.analytics.windows import RANKED_MAX, Ranking

__all__ = [
    "ANALYTICS_MARK",
    "RANKED_MAX",
    "AnalyticsCollector",
    "AnalyticsQuery",
    "Estimate",
    "Ranking",
    "Report",
    "Sampler",
    "Usage",
    "merged",
    "suggest_ttl",
]
