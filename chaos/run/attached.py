"""Targets for existing clusters: nodes at given addresses, or Docker Compose containers on this machine."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from chaos.cluster import POLL_S, DeadlineError, wait_until
from chaos.run.targets import CONVERGED_WITHIN_S, PROBE_TIMEOUT_S, Ability, Target
from chaos.run.tier_probe import TierProbe
from chaos.toxiproxy.mesh import Mesh
from raftkv.admin import probe
from raftkv.admin.connection import Connection
from raftkv.errors import ConfigError
from raftkv.util.setting_types import split_address

NODE: Final = re.compile(r"n\d+")
"""The pattern of the service names of nodes in a compose file."""
CLIENT_PORT: Final = "7379/tcp"
TOXIPROXY_PORT: Final = "8474/tcp"

T = TypeVar("T")


class AttachedCluster(Target):
    """An existing cluster at given addresses. It supports command faults, and link faults if its links go through a
    toxiproxy.
    """

    kind: str = "attached"

    def __init__(
        self,
        addresses: Sequence[str],
        password: str = "",
        toxiproxy: str = "",
        user: str = "",
        node_log: str = "",
        wait_s: float = 0.0,
    ) -> None:
        """Wait until all nodes serve. Raise ConfigError if none replies within ``wait_s``, or else DeadlineError.

        ``node_log`` is the path of the log files, with ``{node}`` as a placeholder for the node id.
        """
        self._node_log = node_log
        self.tiers: Sequence[TierProbe] = ()
        self.abilities: frozenset[Ability] = frozenset({"commands", "links"} if toxiproxy else {"commands"})
        self.mesh = _find_mesh(toxiproxy, wait_s) if toxiproxy else None
        self.addresses: Sequence[str] = list(addresses)
        self.user, self.password = user, password
        try:
            self._endpoints = [split_address(address) for address in self.addresses]
        except ValueError as error:
            raise ConfigError(f"--cluster {error}; use dev, redis, valkey, compose or HOST:PORT,...") from error
        try:
            wait_until(lambda: any(self._fields(node, "node") for node in self.present), "a node", wait_s)
        except DeadlineError:
            raise ConfigError(
                f"no raftkv node answers at {', '.join(self.addresses)}; check that it is running, and check the user, the password, --tls and the certificates"
            ) from None
        found = self._wait_each(lambda node: self._fields(node, "node"), "answers", wait_s)
        self.names: Sequence[str] = [item["node"] for item in found]
        self._wait_each(self._serves, "serves", wait_s)

    def _fields(self, node: int, *fields: str, timeout_s: float = PROBE_TIMEOUT_S) -> dict[str, str] | None:
        return probe.status(self._endpoints[node], *fields, password=self.password, user=self.user, timeout_s=timeout_s)

    def _serves(self, node: int) -> bool:
        return probe.serves(self._endpoints[node], password=self.password, user=self.user, timeout_s=PROBE_TIMEOUT_S)

    def _wait_each(self, condition: Callable[[int], T | None], what: str, at_least_s: float = 0.0) -> list[T]:
        """Wait for one node after the other, so that a missed probe does not undo those of the nodes before it."""
        within_s = max(at_least_s, CONVERGED_WITHIN_S)
        return [
            wait_until(partial(condition, node), f"{self.addresses[node]} {what}", within_s) for node in self.present
        ]

    @property
    def present(self) -> list[int]:
        return list(range(len(self.addresses)))

    def kill(self, *indexes: int) -> None:
        raise NotImplementedError

    def stop(self, node: int) -> None:
        raise NotImplementedError

    def start(self, node: int) -> None:
        raise NotImplementedError

    def pause(self, node: int) -> None:
        raise NotImplementedError

    def resume(self, node: int) -> None:
        raise NotImplementedError

    def leader(self) -> int:
        return probe.wait_leader(
            self._endpoints,
            password=self.password,
            user=self.user,
            within_s=CONVERGED_WITHIN_S,
            timeout_s=PROBE_TIMEOUT_S,
        )

    def status(self, node: int) -> dict[str, str] | None:
        return self._fields(node, "role", "term", timeout_s=probe.REQUEST_TIMEOUT_S)

    def execute(self, node: int, *args: str) -> Any:
        with Connection(*self._endpoints[node], timeout_s=10.0) as connection:
            connection.handshake(password=self.password, user=self.user)
            return connection.request(*args)

    def heal(self) -> None:
        if self.mesh is not None:
            self.mesh.heal()
        self._wait_each(self._serves, "serves")

    def settle(self) -> None:
        """Wait for the entries that are committed now. Other clients may keep adding more."""
        found = self._wait_each(lambda node: self._fields(node, "commit_index"), "answers")
        index = max(int(item["commit_index"]) for item in found)
        self._wait_each(
            lambda node: int((self._fields(node, "applied_index") or {}).get("applied_index", -1)) >= index,
            f"has applied entry {index}",
        )

    def _log_of(self, name: str) -> Path:
        return Path(self._node_log.replace("{node}", name))

    def save_logs(self, folder: Path) -> list[str]:
        saved = []
        for name in self.names if self._node_log else ():
            try:
                shutil.copyfile(self._log_of(name), folder / f"{name}.log")
            except OSError as error:  # a missing log must not cost the verdict
                print(f"raftkv chaos: --node-log: no log of {name}: {error}", file=sys.stderr)
            else:
                saved.append(name)
        return saved

    def close(self) -> None:
        """Do nothing: the run did not start this cluster, so it does not stop it."""


class ComposeCluster(AttachedCluster):
    """The local containers of a compose project whose services are named n1, n2, ..., and its toxiproxy if it
    has one.
    """

    def __init__(self, project: str, password: str = "", user: str = "", wait_s: float = 0.0) -> None:
        """Find the containers of ``project``, or of the only project if the name is empty. Raise ConfigError on
        failure.
        """
        services = _services(project)
        nodes = sorted((name for name in services if NODE.fullmatch(name)), key=lambda name: int(name[1:]))
        self._containers = [services[name] for name in nodes]
        toxiproxy = ""
        if "toxiproxy" in services:
            toxiproxy = f"http://{_published(services['toxiproxy'], TOXIPROXY_PORT)}"
            clients = _find_mesh(toxiproxy, wait_s).clients
            addresses = [_published(services["toxiproxy"], f"{split_address(clients[name])[1]}/tcp") for name in nodes]
        else:
            addresses = [_published(container, CLIENT_PORT) for container in self._containers]
        self._down: set[int] = set()
        self._paused: set[int] = set()
        super().__init__(addresses, password, toxiproxy, user, wait_s=wait_s)
        self.kind = "compose"
        self.abilities |= {"processes"}

    @property
    def present(self) -> list[int]:
        return [node for node in super().present if node not in self._down | self._paused]

    def kill(self, *indexes: int) -> None:
        self._down |= set(indexes)
        _docker("kill", *(self._containers[index] for index in indexes))

    def stop(self, node: int) -> None:
        self._down.add(node)
        _docker("stop", self._containers[node])

    def start(self, node: int) -> None:
        _docker("start", self._containers[node])
        self._down.discard(node)

    def pause(self, node: int) -> None:
        self._paused.add(node)
        _docker("pause", self._containers[node])

    def resume(self, node: int) -> None:
        _docker("unpause", self._containers[node])
        self._paused.discard(node)

    def heal(self) -> None:
        for node in sorted(self._paused):
            self.resume(node)
        for node in sorted(self._down):
            self.start(node)
        super().heal()

    def save_logs(self, folder: Path) -> list[str]:
        for name, container in zip(self.names, self._containers, strict=True):
            log = folder / f"{name}.log"
            log.write_bytes(b"")
            variables = json.loads(_docker("inspect", "--format", "{{json .Config.Env}}", container))
            if logfile := dict(variable.partition("=")[::2] for variable in variables).get("RAFTKV_LOGFILE"):
                try:
                    _docker("cp", f"{container}:{logfile}", str(log.resolve()))
                except ConfigError as error:  # a missing log must not cost the verdict
                    print(f"raftkv chaos: {error}", file=sys.stderr)
            with log.open("a", encoding="utf-8") as file:
                file.write(_docker("logs", container, include_stderr=True))
        return list(self.names)


def _find_mesh(url: str, wait_s: float) -> Mesh:
    """Attach to a toxiproxy that may still be starting. Raise ConfigError after ``wait_s``."""
    deadline = time.monotonic() + wait_s
    while True:
        try:
            return Mesh.found(url)
        except ConfigError:
            if time.monotonic() >= deadline:
                raise
        time.sleep(POLL_S)


def _docker(*args: str, include_stderr: bool = False) -> str:
    """Run docker and return its output. Raise ConfigError if it fails."""
    try:
        done = subprocess.run(["docker", *args], capture_output=True, text=True, check=False)
    except OSError as error:
        raise ConfigError(f"docker cannot be run: {error}") from error
    if done.returncode:
        raise ConfigError(f"docker {' '.join(args)}: {done.stderr.strip()}")
    return done.stdout + (done.stderr if include_stderr else "")


def _services(project: str) -> dict[str, str]:
    """Return the container id of each service of a compose project that runs nodes."""
    lines = _docker(
        "ps", "--format", '{{.ID}} {{.Label "com.docker.compose.project"}} {{.Label "com.docker.compose.service"}}'
    )
    projects: dict[str, dict[str, str]] = {}
    for line in lines.splitlines():
        container, *labels = line.split(" ")
        if all(labels):
            projects.setdefault(labels[0], {})[labels[1]] = container
    running = {name: services for name, services in projects.items() if any(map(NODE.fullmatch, services))}
    if project in running:
        return running[project]
    if project or len(running) != 1:
        which = ", ".join(sorted(running)) or "none"
        raise ConfigError(
            f"--cluster compose[:PROJECT]: specify one of the running projects with services n1, n2, ...: {which}"
        )
    return next(iter(running.values()))


def _published(container: str, port: str) -> str:
    """Return the host:port at which a container's port is published on this machine."""
    ports = json.loads(_docker("inspect", "--format", "{{json .NetworkSettings.Ports}}", container))
    found = (ports.get(port) or [None])[0]
    if found is None:
        raise ConfigError(f"port {port} of container {container} is not published on this machine")
    host = found["HostIp"]
    return f"{'127.0.0.1' if host in {'', '0.0.0.0'} else host}:{found['HostPort']}"  # noqa: S104 -- compared, not bound
