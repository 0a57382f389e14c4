"""The state of the whole cluster, put together from what each member says about itself."""

from raftkv.server.http_api.cluster.overview import Cluster
from raftkv.server.http_api.cluster.poller import NEEDS, Poller

__all__ = ["NEEDS", "Cluster", "Poller"]
