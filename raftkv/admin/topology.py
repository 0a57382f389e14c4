"""Ports and directories for the members of a single-machine cluster, and helpers to launch them.

``raftkv dev`` uses the fixed port layout; tests and benchmarks choose free ports.
"""

from __future__ import annotations

import os
import secrets
import socket
import subprocess
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import cycle, islice
from pathlib import Path
from typing import Final

from raftkv.admin.children import RAFTKV, search_path
from raftkv.errors import ConfigError

LOOPBACK: Final = "127.0.0.1"
PEER_OFFSET: Final = 10_000
HTTP_OFFSET: Final = 1_000
API_OFFSET: Final = 2_000
PROXY_OFFSET: Final = 3_000
SHARD_STRIDE: Final = 10
"""The distance between the ports of consecutive shards, so that adding a shard changes no port."""
PORT_MAX: Final = 65_535
NODES_MAX: Final = 9
SHARDS_MAX: Final = 16
FREE_PORTS: Final = range(15_000, 32_000)
"""Candidate ports, below Linux's ephemeral range, which starts at 32768 (net.ipv4.ip_local_port_range)."""


@dataclass(frozen=True, slots=True)
class Member:
    """One node of a cluster on this machine."""

    number: int
    """The member's number, starting at 1."""
    client_port: int
    peer_port: int
    http_port: int
    directory: Path
    """The directory that holds ``data``, ``pid`` and ``log``."""
    shard: int = 0

    @property
    def node_id(self) -> str:
        """The id, which is unique across the shards of a cluster."""
        return f"s{self.shard}-n{self.number}" if self.shard else f"n{self.number}"

    @property
    def client(self) -> tuple[str, int]:
        return LOOPBACK, self.client_port

    @property
    def ports(self) -> tuple[int, int, int]:
        return self.client_port, self.peer_port, self.http_port

    @property
    def data(self) -> Path:
        """The node's data directory. It is a subdirectory because a node refuses a directory with foreign files."""
        return self.directory / "data"

    @property
    def log(self) -> Path:
        """The file that the process's standard output and error are appended to."""
        return self.directory / "log"

    @property
    def pid_file(self) -> Path:
        return self.directory / "pid"


def fixed_layout(count: int, port: int, data: Path) -> list[Member]:
    """Return members with consecutive ports. Raises ConfigError if the count or the ports are out of range.

    Node i (1-based) listens for clients at port+i-1, for peers at port+10000+i-1 and for HTTP at port+1000+i-1. Its
    files are in data/node<i>.
    """
    if not 1 <= count <= NODES_MAX:
        raise ConfigError(f"--nodes is {count}; allowed: 1 to {NODES_MAX}")
    if not 1 <= port <= PORT_MAX - PEER_OFFSET - count + 1:
        raise ConfigError(
            f"--port is {port}; allowed: 1 to {PORT_MAX - PEER_OFFSET - count + 1}, because peers listen at port+{PEER_OFFSET}"
        )
    return [
        Member(
            index + 1, port + index, port + PEER_OFFSET + index, port + HTTP_OFFSET + index, data / f"node{index + 1}"
        )
        for index in range(count)
    ]


def in_shard(members: Sequence[Member], shard: int) -> list[Member]:
    """Return ``members`` as the nodes of ``shard``, with the same ports. Shard 0 keeps the ids and directories of an
    unsharded cluster; the others get a subdirectory each.
    """
    if shard == 0:
        return list(members)
    return [
        replace(member, shard=shard, directory=member.directory.parent / f"shard{shard}" / member.directory.name)
        for member in members
    ]


def sharded_layout(shards: int, count: int, port: int, data: Path) -> list[Member]:
    """Return the members of all shards, each like :func:`fixed_layout` but :data:`SHARD_STRIDE` ports further."""
    if not 1 <= shards <= SHARDS_MAX:
        raise ConfigError(f"--shards is {shards}; allowed: 1 to {SHARDS_MAX}")
    return [
        member
        for shard in range(shards)
        for member in in_shard(fixed_layout(count, port + shard * SHARD_STRIDE, data), shard)
    ]


def shards_in(data: Path) -> int:
    """Return the number of shards of the layout that has left its files in ``data``."""
    return 1 + max((shard for shard in range(1, SHARDS_MAX) if (data / f"shard{shard}").is_dir()), default=0)


def api_ports(members: Sequence[Member], first: int | None) -> dict[str, int]:
    """Return the HTTP API ports by node id, starting at ``first``. If ``first`` is 0, the API is off.

    By default the ports are derived from the client ports, and a port in use is omitted. With an explicit ``first``, a
    port in use raises ConfigError.
    """
    if first == 0:
        return {}
    return ports_at(members, API_OFFSET) if first is None else ports_from(members, first, "--api-port")


def ports_from(members: Sequence[Member], first: int, option: str, reserved: Iterable[int] = ()) -> dict[str, int]:
    """Return a port for each member by node id, starting at ``first``. Raises ConfigError if one is not free."""
    offset = first - members[0].client_port
    free = ports_at(members, offset, reserved)
    if len(free) < len(members):
        raise ConfigError(f"{option} is {first}; ports {first} to {members[-1].client_port + offset} must be free")
    return free


def ports_at(members: Sequence[Member], offset: int, reserved: Iterable[int] = ()) -> dict[str, int]:
    """Return each member's client port plus ``offset`` by node id, omitting ports that are in use or ``reserved``."""
    taken = {*reserved, *(port for member in members for port in member.ports)}
    wanted = {member.node_id: member.client_port + offset for member in members}
    return {
        node: port for node, port in wanted.items() if 0 < port <= PORT_MAX and port not in taken and _is_free(port)
    }


def free_ports(count: int, among: Iterable[int] | None = None) -> list[int]:
    """Return distinct free ports outside the ephemeral range.

    An outgoing connection could take an ephemeral port while a node restarts. ``among`` gives distinct candidates in
    order of preference; the default is :func:`next_ports`.
    """
    return list(islice(filter(_is_free, next_ports() if among is None else among), count))


def next_ports() -> Iterator[int]:
    """Return :func:`shuffled_ports`, starting where this process left off.

    So a port is reused as late as possible: one that is free now may belong to a node that has yet to start or restart.
    """
    ports, count = _rotation(os.getpid(), os.environ.get("FREE_PORT_SHARE"))
    return islice(ports, count)


@cache
def _rotation(_pid: int, _share: str | None) -> tuple[Iterator[int], int]:
    """The arguments give a forked process, and another share, an order of their own."""
    ports = shuffled_ports()
    return cycle(ports), len(ports)


def shuffled_ports() -> list[int]:
    """Return :data:`FREE_PORTS` in random order, or only the K-th of N shares if ``FREE_PORT_SHARE`` is ``K/N``.

    A stopped node's port looks free, so parallel test runs need separate shares. K starts at 0. The offsets of a fixed
    layout are multiples of 1000, so all of a node's ports are in the same share.
    """
    share, shares = map(int, os.environ.get("FREE_PORT_SHARE", "0/1").split("/"))
    ports = [port for port in FREE_PORTS if port % 1000 * shares // 1000 == share]
    secrets.SystemRandom().shuffle(ports)
    return ports


def free_layout(count: int, data: Path, among: Iterable[int] | None = None) -> list[Member]:
    """Return members on currently free ports, chosen by :func:`free_ports`."""
    ports = free_ports(3 * count, among)
    triples = zip(ports[::3], ports[1::3], ports[2::3], strict=True)
    return [Member(number, *triple, data / f"node{number}") for number, triple in enumerate(triples, 1)]


def ports_in_use(members: Sequence[Member]) -> list[int]:
    """Return the ports of ``members`` that another process is listening on."""
    return [port for member in members for port in member.ports if not _is_free(port)]


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as the node does: TIME_WAIT does not matter
        try:
            probe.bind((LOOPBACK, port))
        except OSError:
            return False
    return True


def server_command(member: Member, members: Sequence[Member], extra: Sequence[str] = ()) -> list[str]:
    """Return the ``raftkv server`` command line for ``member``. ``members`` is the initial membership, if any."""
    peers = ",".join(f"{member.node_id}={LOOPBACK}:{member.peer_port}" for member in members)
    return [
        *RAFTKV,
        "server",
        "--id",
        member.node_id,
        "--listen",
        f"{LOOPBACK}:{member.client_port}",
        "--peer-listen",
        f"{LOOPBACK}:{member.peer_port}",
        "--http-listen",
        f"{LOOPBACK}:{member.http_port}",
        *(["--peers", peers] if peers else []),
        "--data",
        str(member.data),
        *extra,
    ]


def spawn(
    member: Member,
    members: Sequence[Member],
    extra: Sequence[str] = (),
    env: Mapping[str, str] | None = None,
    pass_fds: Sequence[int] = (),
) -> subprocess.Popen[bytes]:
    """Start ``member``, append its output to its log, and write its pid file.

    The node gets its own process group, so that Ctrl-C reaches only the parent, which can then stop the nodes in order.
    """
    member.directory.mkdir(parents=True, exist_ok=True)
    with member.log.open("ab") as log:
        process = subprocess.Popen(
            server_command(member, members, extra),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            process_group=0,
            pass_fds=pass_fds,
            env={**os.environ, **search_path(), **(env or {})},
        )
    member.pid_file.write_text(f"{process.pid}\n")
    return process


def log_tail(member: Member, *, since: int = 0, lines: int = 15) -> str:
    """Return the last lines of a node's log after byte offset ``since``."""
    try:
        with member.log.open("rb") as log:
            log.seek(since)
            text = log.read().decode("utf-8", "replace")
    except OSError:
        return ""
    return "\n".join(text.splitlines()[-lines:])
