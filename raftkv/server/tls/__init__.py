"""The certificates of a node: checked, kept up to date, and put before its ports."""

from raftkv.server.tls.service import NodeTls, certified_user

__all__ = ["NodeTls", "certified_user"]
