"""The proxy, which shows the keys of all shards as one keyspace: on the port ``proxy_listen``, and to the HTTP API."""

from raftkv.server.proxy.router import first_slot, keys_in
from raftkv.server.proxy.service import Proxy, ProxyHost

__all__ = ["Proxy", "ProxyHost", "first_slot", "keys_in"]
