"""The proxy, which shows the keys of all shards as one keyspace: on the port ``proxy_listen``, and to the HTTP API."""

from raftkv.server.proxy.service import ONE_KEYSPACE, Proxy

__all__ = ["ONE_KEYSPACE", "Proxy"]
