"""Runs a :class:`chaos.cluster.Cluster` with default timeouts on the emulated network."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

from chaos.cluster import RELAXED_TIMEOUTS, Cluster
from chaos.wan.link import Shape
from chaos.wan.network import client_host, emulate, peer_host
from raftkv.admin.children import RAFTKV
from raftkv.admin.topology import Member

CLIENT_PORT: Final = 6379
PEER_PORT: Final = 16379
HTTP_PORT: Final = 7379


class DistantMember(Member):
    """A member in a network namespace of its own."""

    __slots__ = ()

    @property
    def client(self) -> tuple[str, int]:
        return client_host(self.number - 1), self.client_port


class DistantCluster(Cluster):
    """A cluster whose members each run in a network namespace. ``prefixes`` are the commands that enter them."""

    def __init__(self, directory: Path, prefixes: list[list[str]], spares: int, **settings: object) -> None:
        numbers = range(1, len(prefixes) + 1)
        members = [DistantMember(n, CLIENT_PORT, PEER_PORT, HTTP_PORT, directory / f"node{n}") for n in numbers]
        super().__init__(members, spares, peer_secret=secrets.token_hex(), requirepass=secrets.token_hex(), **settings)
        for name in RELAXED_TIMEOUTS.keys() - {f"RAFTKV_{name.upper()}" for name in settings}:
            del self.env[name]
        self.programs = {node: [*prefix, *RAFTKV] for node, prefix in enumerate(prefixes)}

    def peer_address(self, node: int) -> str:
        return f"{peer_host(node)}:{PEER_PORT}"

    def start(self, node: int) -> None:
        usual = self.extra_args.get(node, [])
        addresses = ["--listen", self.addresses[node], "--peer-listen", self.peer_address(node)]
        if "--join" not in usual:
            founders = (f"{member.node_id}={self.peer_address(at)}" for at, member in enumerate(self.founders))
            addresses += ["--peers", ",".join(founders)]
        self.extra_args[node] = usual + addresses  # the last value of an option counts
        super().start(node)
        self.extra_args[node] = usual


@contextmanager
def distant_cluster(
    directory: Path, nodes: int, spares: int, shape: Callable[[int, int], Shape], congestion: str, **settings: object
) -> Iterator[DistantCluster]:
    """Start a cluster, and yield it once it serves. See :func:`chaos.wan.network.emulate` for the network."""
    with (
        emulate(nodes + spares, shape, congestion) as prefixes,
        closing(DistantCluster(directory, prefixes, spares, **settings)) as cluster,
    ):
        cluster.start_all()
        cluster.wait_ready()
        yield cluster
