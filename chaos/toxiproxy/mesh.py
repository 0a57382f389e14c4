"""Routes every link of a cluster through its own proxy, and injects faults into individual links.

A raftkv node sends on the connections that it opened and receives on those that it accepted. So the proxy from n1 to n2
carries all of n1's messages to n2, and only the handshake in the other direction: a one-way fault affects exactly one
proxy. Nodes use the proxies when they are started with :meth:`Mesh.routes` as their ``peer_routes``.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable, Mapping
from itertools import permutations, product
from typing import Any, Final
from urllib.parse import urlsplit

from toxiproxy import Proxy, Toxiproxy
from toxiproxy.api import APIConsumer
from toxiproxy.exceptions import NotFound, ProxyExists

from raftkv.admin.topology import free_ports
from raftkv.errors import ConfigError
from raftkv.util.setting_types import is_wildcard, join_address, split_address

CLIENTS: Final = "clients"
"""The name that stands for all clients as the source of a link."""
PORT: Final = 8474
DISTANCE: Final = "distance"
"""The prefix of the toxics that give a link its permanent latency."""
_LINK: Final = re.compile(r"[\w-]+-to-[\w-]+")


class Mesh:
    """The proxies of a cluster's links in a running toxiproxy. Faults accumulate until :meth:`heal` is called."""

    def __init__(
        self,
        url: str,
        peers: Mapping[str, str],
        clients: Mapping[str, str],
        listen: str = "127.0.0.1",
        ports: Iterable[int] | None = None,
    ) -> None:
        """Create a proxy for each link. Raise ConfigError if that fails.

        ``peers`` and ``clients`` map node ids to the host:port at which the toxiproxy reaches each node. ``listen`` is
        an address of the toxiproxy's machine. ``ports`` has one port per link, by default free ports of this machine.
        """
        where = urlsplit(url)
        self._url = url
        self._api = where.hostname or "", where.port or PORT
        links = {f"{source}-to-{target}": peers[target] for source, target in permutations(peers, 2)}
        links |= {f"{CLIENTS}-to-{target}": address for target, address in clients.items()}
        reached = self._api[0] if is_wildcard(listen) else listen
        self._proxies: dict[str, Proxy] = {}
        self._addresses: dict[str, str] = {}
        self._peers = list(peers)
        self._owns_proxies = True
        try:
            for (name, upstream), port in zip(links.items(), ports or free_ports(len(links)), strict=True):
                self._proxies[name] = self._create(name, upstream, join_address(listen, port))
                self._addresses[name] = join_address(reached, port)
        except BaseException:
            self.close()
            raise
        self.clients = {target: self._addresses[f"{CLIENTS}-to-{target}"] for target in clients}
        """The proxy address, as host:port, at which clients reach each node."""

    @classmethod
    def found(cls, url: str) -> Mesh:
        """Attach to existing proxies that are named like ``n1-to-n2``. Raise ConfigError if there are none.

        :meth:`close` does not delete these proxies.
        """
        mesh = cls(url, {}, {})
        try:
            shown = mesh._server().proxies()
        except OSError as error:
            raise ConfigError(f"no toxiproxy answers at {url}: {error}") from error
        mesh._proxies = {name: proxy for name, proxy in shown.items() if _LINK.fullmatch(name)}
        if not mesh._proxies:
            raise ConfigError(
                f"the toxiproxy at {url} has no proxy with a name such as n1-to-n2: the cluster's links do not go "
                "through it"
            )
        host = mesh._api[0]
        mesh.clients = {
            name.removeprefix(f"{CLIENTS}-to-"): join_address(host, split_address(proxy.listen)[1])
            for name, proxy in mesh._proxies.items()
            if name.startswith(f"{CLIENTS}-to-")
        }
        mesh._owns_proxies = False
        return mesh

    def _create(self, name: str, upstream: str, listen: str) -> Proxy:
        try:
            return self._server().create(upstream, name, listen)
        except ProxyExists:
            msg = f"the toxiproxy at {self._url} already has a proxy {name}: delete it, unless another run uses it"
        except KeyError:  # the client library parses an error response as a proxy
            msg = (
                f"the toxiproxy at {self._url} cannot listen on {listen}: the port is in use, or the host is not a "
                "local address"
            )
        except OSError as error:
            msg = f"no toxiproxy answers at {self._url}: {error}"
        raise ConfigError(msg)

    def _server(self) -> Toxiproxy:
        """Return a client for this mesh's server. The library has one global server address, so it is set on every
        call.
        """
        server = Toxiproxy()
        server.update_api_consumer(*self._api)
        return server

    def routes(self, node: str) -> str:
        """Return the value of ``peer_routes`` for a node."""
        return ",".join(f"{peer}={self._addresses[f'{node}-to-{peer}']}" for peer in self._peers if peer != node)

    def add_round_trip(self, milliseconds: int) -> None:
        """Add this round-trip time to every link between two nodes. It is no fault, so :meth:`heal` keeps it."""
        for source, target in permutations(self._peers, 2):
            latency_ms = (milliseconds + (source < target)) // 2  # toxiproxy takes whole milliseconds
            for proxy, stream in product(self._link(source, target), ("upstream", "downstream")):
                proxy.add_toxic(
                    name=f"{DISTANCE}-{stream}", type="latency", stream=stream, attributes={"latency": latency_ms}
                )

    # ------------------------------------------------------------------ faults
    def cut(self, source: str, target: str) -> None:
        """Silently drop the traffic from ``source`` to ``target``. The connections stay open."""
        self._set_toxic(source, target, "timeout", timeout=0)

    def reset(self, source: str, target: str) -> None:
        """Close the link's connections and refuse new ones."""
        for proxy in self._link(source, target):
            proxy.disable()

    def slow(self, source: str, target: str, latency_ms: int, jitter_ms: int = 0) -> None:
        """Delay the traffic from ``source`` to ``target``."""
        self._set_toxic(source, target, "latency", latency=latency_ms, jitter=jitter_ms)

    def throttle(self, source: str, target: str, kb_s: int) -> None:
        """Limit each connection from ``source`` to ``target`` to ``kb_s`` thousand bytes per second."""
        self._set_toxic(source, target, "bandwidth", rate=kb_s)

    def flaky(self, source: str, target: str, bytes_: int) -> None:
        """Close each connection after ``bytes_`` bytes. This is how heavy packet loss appears to a TCP application."""
        self._set_toxic(source, target, "limit_data", bytes=bytes_)

    def heal(self) -> None:
        """Remove all faults. Connections that were cut are closed, because the dropped data is missing from their
        streams.
        """
        closed = []
        for name, shown in self._fetch_proxies().items():
            for toxic in shown["toxics"]:
                if not toxic["name"].startswith(DISTANCE):
                    self._proxies[name].destroy_toxic(toxic["name"])
            if not shown["enabled"]:
                self._proxies[name].enable()
                closed.append(name)
        if closed and (still := [name for name, shown in self._fetch_proxies().items() if not shown["enabled"]]):
            msg = f"the toxiproxy at {self._url} can no longer listen for {', '.join(still)}: their ports are in use"
            raise ConfigError(msg)

    def close(self) -> None:
        """Delete the proxies, if this mesh created them."""
        if not self._owns_proxies:
            return
        self._server()
        for proxy in self._proxies.values():
            with contextlib.suppress(NotFound, OSError):  # the proxy was already deleted, or the server has exited
                proxy.destroy()
        self._proxies.clear()

    def _link(self, source: str, target: str) -> list[Proxy]:
        """Return the proxies of the connections that ``source`` opens to ``target``."""
        self._server()
        name = f"{source}-to-{target}"
        if name not in self._proxies:
            msg = f"unknown link {name}; the links are {', '.join(self._proxies)}"
            raise ValueError(msg)
        return [self._proxies[name]]

    def _streams(self, source: str, target: str) -> list[tuple[Proxy, str]]:
        """Return the proxies that carry the traffic from ``source`` to ``target``, each with its direction."""
        return [(proxy, "upstream") for proxy in self._link(source, target)]

    def _set_toxic(self, source: str, target: str, kind: str, **attributes: int) -> None:
        """Add a toxic to the traffic from ``source`` to ``target``, or update the existing toxic of that type."""
        for proxy, stream in self._streams(source, target):
            name = kind if stream == "upstream" else f"{kind}-{stream}"
            if proxy.get_toxic(name) is None:
                proxy.add_toxic(name=name, type=kind, stream=stream, attributes=attributes)
            else:  # the client library has no method for updates
                APIConsumer.post(f"/proxies/{proxy.name}/toxics/{name}", json={"attributes": attributes})

    def _fetch_proxies(self) -> dict[str, dict[str, Any]]:
        """Fetch the current state of this mesh's proxies."""
        self._server()
        shown: dict[str, dict[str, Any]] = APIConsumer.get("/proxies").json()
        return {name: item for name, item in shown.items() if name in self._proxies}
