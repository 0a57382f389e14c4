"""The HTTP monitoring endpoints: health, readiness and Prometheus metrics."""

from raftkv.server.http.app import make_app, make_starting_app
from raftkv.server.http.exposition import metrics_text
from raftkv.server.http.server import KEEPALIVE_TIMEOUT_S, HttpServer

__all__ = ["KEEPALIVE_TIMEOUT_S", "HttpServer", "make_app", "make_starting_app", "metrics_text"]
