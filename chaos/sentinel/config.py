"""Finds the Redis or Valkey program, and chooses its settings.

The defaults are the safest that Redis offers, so that a lost write is due to asynchronous replication and not to a
careless configuration.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftkv.errors import ConfigError

KINDS: Final = ("redis", "valkey")
"""The values of ``--cluster`` that select this package."""
SERVICE: Final = "chaos"
"""The name under which the Sentinels monitor the primary."""
MAJOR_MIN: Final = 7
"""Earlier versions cannot choose the source address of their connections."""
VERSION_WITHIN_S: Final = 30.0

_DURABILITY: Final = {
    "appendonly": "yes",
    "appendfsync": "always",
    "save": '""',
    "auto-aof-rewrite-min-size": "4mb",  # like the log of the raftkv nodes, the file is compacted during a run
}
_REPLICATION: Final = {
    "min-replicas-max-lag": "1",  # the shortest: replicas acknowledge once a second
    "replica-serve-stale-data": "no",
    "repl-diskless-sync-delay": "0",
}
_SENTINEL: Final = {
    # A Sentinel reconnects at most once a second. With less time, it may depose a new primary before it has connected.
    "down-after-milliseconds": "1500",
    "failover-timeout": "3000",
    "parallel-syncs": "1",
}
_RESERVED: Final = frozenset(
    {"bind", "bind-source-addr", "port", "dir", "daemonize", "logfile", "include", "enable-debug-command", "sentinel"}
    | {"replicaof", "slaveof", "replica-announce-ip", "replica-announce-port", "requirepass", "masterauth"}
    | {"appenddirname", "primaryauth", "cluster-enabled", "rename-command", "user", "aclfile"}
)
_OVERRIDE: Final = re.compile(r"([a-z][a-z0-9-]*)=([^\r\n]*)", re.IGNORECASE)
_VERSION: Final = re.compile(r"(\w+) (?:server )?v=((\d+)\.\S+)")


@dataclass(frozen=True, slots=True)
class Deployment:
    """A primary with replicas and a Sentinel beside each, or a single server without Sentinel."""

    kind: str
    program: str
    product: str
    """The name that the program gives itself, such as Redis."""
    version: str
    nodes: int
    server: dict[str, str]
    sentinel: dict[str, str]
    wait_replicas: int
    """How many replicas the clients wait for after each operation."""

    @property
    def settings(self) -> dict[str, str]:
        """The configuration, as the report states it."""
        found = {"program": self.program, **self.server}
        found |= {f"sentinel {name}": value for name, value in self.sentinel.items()}
        if self.sentinel:
            found["WAIT"] = f"{self.wait_replicas}, after each operation" if self.wait_replicas else "not used"
        return found


def plan_deployment(
    kind: str, program: str, nodes: int, overrides: Sequence[str] = (), *, wait: bool = False
) -> Deployment:
    """Return the deployment to start. ``overrides`` are ``NAME=VALUE``. Raise ConfigError if it is impossible."""
    server, sentinel = dict(_DURABILITY), {}
    if nodes > 1:
        server |= {"min-replicas-to-write": str(nodes // 2)} | _REPLICATION
        sentinel = {"quorum": str(nodes // 2 + 1)} | _SENTINEL
    elif wait:
        raise ConfigError("--redis-wait needs replicas; use --nodes 3")
    for override in overrides:
        if not (match := _OVERRIDE.fullmatch(override)):
            raise ConfigError(f"--redis-config needs NAME=VALUE on one line, such as appendfsync=no; got {override!r}")
        name = match[1].lower()
        if name in _RESERVED:
            raise ConfigError(f"--redis-config cannot change {name}, which the run depends on; leave it out")
        for_sentinel = name in {"quorum", *_SENTINEL}
        if for_sentinel and not sentinel:
            raise ConfigError(f"--redis-config {name} is for Sentinel, which a single node lacks; use --nodes 3")
        (sentinel if for_sentinel else server)[name] = match[2] or '""'
    path = shutil.which(program or f"{kind}-server")
    if path is None:
        raise ConfigError(
            f"--cluster {kind} cannot find the program {program or f'{kind}-server'}; install it, or give its path "
            "with --redis-server"
        )
    path = str(Path(path).absolute())  # not resolved: Debian's redis-server is a link, and its name selects the mode
    return Deployment(kind, path, *_identify(path), nodes, server, sentinel, nodes // 2 if wait else 0)


def _identify(program: str) -> tuple[str, str]:
    """Return the product name and the version of a program."""
    try:
        done = subprocess.run(
            [program, "--version"], stdin=subprocess.DEVNULL, capture_output=True, check=False, timeout=VERSION_WITHIN_S
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ConfigError(f"{program} cannot be run: {error}") from error
    match = _VERSION.match(done.stdout.decode(errors="replace"))
    if match is None:
        raise ConfigError(f"{program} is not a Redis or Valkey server; give the path of one with --redis-server")
    if int(match[3]) < MAJOR_MIN:
        raise ConfigError(f"{program} has version {match[2]}; give one of {MAJOR_MIN}.0 or later with --redis-server")
    return match[1], match[2]
