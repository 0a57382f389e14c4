"""A node's TLS certificates: validation, hot reloading, and TLS termination on its ports."""

from raftkv.server.tls.service import NodeTls, certified_user

__all__ = ["NodeTls", "certified_user"]
