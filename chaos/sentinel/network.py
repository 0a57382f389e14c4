"""Routes every connection between Redis nodes through the proxy of its link.

Sentinel tells all nodes and clients the same address for a server, so they cannot be given different proxies. But
Linux delivers a connection to 0.0.0.0 to the address that it comes from. So every node announces 0.0.0.0 and its port,
and connects from a loopback address of its own. On that address, its own ports are its real processes, and the ports of
the other nodes are its proxies to them. Clients connect from 127.0.0.1, which has only proxies.

A node's server and Sentinel share an address, so they are always on the same side of a partition.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from typing import Final, NamedTuple

from toxiproxy import Proxy

from chaos.toxiproxy.mesh import CLIENTS, Mesh
from raftkv.admin.topology import LOOPBACK
from raftkv.errors import ConfigError

OWN_ADDRESS: Final = "0.0.0.0"  # noqa: S104 -- only a destination; nothing listens on it


class Host(NamedTuple):
    """Where the processes of a node listen."""

    name: str
    ip: str
    port: int
    sentinel_port: int


def own_ip(node: int) -> str:
    """Return the loopback address of a node whose links go through proxies."""
    return f"127.0.0.{node + 2}"


def check_routing() -> None:
    """Raise ConfigError unless this system routes connections as the module describes."""
    try:
        with socket.create_server((own_ip(0), 0)) as listener:
            socket.create_connection((OWN_ADDRESS, listener.getsockname()[1]), 5.0, (own_ip(0), 0)).close()
    except OSError as error:
        raise ConfigError(
            f"network faults against Redis need the loopback addresses of Linux ({error}); use --nemesis kill,pause"
        ) from error


class SentinelMesh(Mesh):
    """A mesh with two proxies per link, one to the server and one to the Sentinel."""

    def __init__(self, url: str, hosts: Sequence[Host]) -> None:
        super().__init__(url, {}, {})
        self._peers = [host.name for host in hosts]
        sources = {CLIENTS: LOOPBACK} | {host.name: host.ip for host in hosts}
        try:
            for source, ip in sources.items():
                for host in (host for host in hosts if host.name != source):
                    link = f"{source}-to-{host.name}"
                    for name, port in ((link, host.port), (f"{link}-sentinel", host.sentinel_port)):
                        self._proxies[name] = self._create(name, f"{host.ip}:{port}", f"{ip}:{port}")
        except BaseException:
            self.close()
            raise

    def _link(self, source: str, target: str) -> list[Proxy]:
        return super()._link(source, target) + super()._link(source, f"{target}-sentinel")

    def _streams(self, source: str, target: str) -> list[tuple[Proxy, str]]:
        """Unlike raftkv, Redis also sends on connections that it accepted, as a primary does to its replicas."""
        accepted = [] if source == CLIENTS else self._link(target, source)
        return super()._streams(source, target) + [(proxy, "downstream") for proxy in accepted]
