# ruff: noqa: INP001 -- a standalone script in the image
"""What the Helm chart runs in its Jobs and pods besides the server: see docs/operations/kubernetes.md.

Nothing here uses the Kubernetes API. A shard is named like its StatefulSet, and its pods are found through DNS.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import socket
import ssl
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import lru_cache, partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any, Final

from raftkv.admin import probe
from raftkv.admin.autopilot import ShardState, observe, request_restart, set_members
from raftkv.admin.connection import TlsTarget
from raftkv.admin.endpoint import Endpoint
from raftkv.admin.shards import ShardAdmin
from raftkv.client.conversion import report
from raftkv.errors import BusyError, RaftKVError
from raftkv.health import restart_refusal
from raftkv.util.secret_files import fingerprint, read_secret_files
from raftkv.versions import V10

CLIENT_PORT, PEER_PORT, HTTP_PORT = 7379, 17379, 8379
SECRETS: Final = Path("/etc/raftkv")
CERTIFICATES: Final = Path("/etc/raftkv-tls")
REMOVED: Final = Path("/var/lib/raftkv/removed")
"""Tells the pod's start script that the data directory can never rejoin."""
POLL_S: Final = 1.0
DRAIN_S: Final = 5.0
"""How long the Service may need to send new clients elsewhere."""
PATIENCE_S: Final = 30.0
"""How long a pod that is restarting, or an election, may hold up a decision."""


@lru_cache(maxsize=1)
def say(line: str) -> None:
    """Print a line, unless it repeats the last one."""
    print(line, flush=True)  # noqa: T201 -- the pod's log


def wait_for(problem: Callable[[], str], within_s: float = float("inf")) -> str:
    """Call ``problem`` until it returns an empty string or the time is up, and return its last result."""
    deadline = time.monotonic() + within_s
    while True:
        try:
            found = problem()
        except (OSError, RaftKVError) as error:
            found = str(error)
        if not found or time.monotonic() >= deadline:
            return found
        say(f"waiting: {found}")
        time.sleep(POLL_S)


# ---------------------------------------------------------------- reaching the nodes
def domain(service: str) -> str:
    return f"{service}.{os.environ['POD_NAMESPACE']}.svc"


def shard_of(pod: str) -> str:
    return pod.rpartition("-")[0]


def host(pod: str) -> str:
    return f"{pod}.{domain(shard_of(pod) + '-nodes')}"


def pods_of(shard: str, replicas: int) -> list[str]:
    return [f"{shard}-{number}" for number in range(replicas)]


def secret(key: str) -> str:
    file = SECRETS / key
    return read_secret_files(file).primary.reveal() if file.exists() else ""


def reach(pods: Iterable[str]) -> tuple[list[Endpoint], ShardState]:
    """Return the endpoints of some pods of one shard, and the shard's state."""
    user = secret("admin-user")
    nodes = [Endpoint(host(pod), CLIENT_PORT, user, secret("admin-password" if user else "password")) for pod in pods]
    # While TLS is optional, a rollout may already have made it required, or removed it, on other pods.
    if os.environ.get("RAFTKV_TLS_CLIENTS") == "optional":
        context = ssl.create_default_context(cafile=CERTIFICATES / "ca.crt")
        context.load_cert_chain(CERTIFICATES / "tls.crt", CERTIFICATES / "tls.key")
        encrypted = [replace(node, tls_target=TlsTarget(context, node.host)) for node in nodes]
        if (state := observe(encrypted)).leader:
            return encrypted, state
    return nodes, observe(nodes)


def readiness(address: str) -> dict[str, Any]:
    """Return a pod's answer to the readiness probe, whether or not that port has TLS."""
    return probe.readiness((address, HTTP_PORT), tls=True) or probe.readiness((address, HTTP_PORT), tls=False)


def desire(pods: Sequence[str]) -> str:
    set_members(reach(pods)[0], {pod: f"{host(pod)}:{PEER_PORT}" for pod in pods})
    return ""


def unsettled(pods: Sequence[str]) -> str:
    state = reach(pods)[1]
    return "" if state.settled else state.waiting or "; ".join(state.errors.values()) or "the members are changing"


# ---------------------------------------------------------------- before an upgrade
def rollout_problem(pods: Sequence[str], voters: Sequence[str], ready: Iterable[str]) -> str:
    """Return why a rolling update would lose the quorum, or an empty string.

    A StatefulSet replaces its pods from the highest ordinal down, and waits only for those that it has replaced.
    """
    healthy = dict.fromkeys(ready, "")
    if not healthy:
        return ""
    for pod in reversed(pods):
        if pod in healthy and pod in voters and (refusal := restart_refusal(pod, voters, healthy, is_growing=False)):
            return f"{pod} must not restart: {refusal}. Repair or delete those pods first"
        healthy[pod] = ""
    return ""


def upgrade_problem(pods: Sequence[str], *, autopilot: bool) -> str:
    state = reach(pods)[1]
    voters = state.voters or pods
    ready = [pod for pod in voters if pod not in pods or readiness(host(pod)).get("status") == "ready"]
    if autopilot and (surplus := ", ".join(pod for pod in voters if pod not in pods)):
        if not state.leader:
            return f"{surplus} cannot be removed without a leader"
        if state.cluster_version < V10:
            return f"{surplus} cannot be removed below cluster version {V10}. Upgrade first, with unchanged replicas"
        if unready := ", ".join(pod for pod in voters if pod not in ready):
            return f"{surplus} cannot be removed while these are not ready: {unready}"
        return ""
    return rollout_problem(pods, voters, ready if state.leader or not state.nodes else ())


def dropped_shard_problem(shards: Sequence[str], replicas: int) -> str:
    """Return which shard of the release holds slots, but is not among ``shards``."""
    nodes, state = reach(pods_of(shards[0], replicas))
    if not state.leader:
        return ""
    with closing(ShardAdmin(replace(nodes[0], host=host(state.leader)))) as admin:
        try:
            status = admin.status()
        except RaftKVError:  # the cluster is not sharded
            return ""
    for shard in status["shards"]:
        for pod, _, rest in (member["client_address"].partition(".") for member in shard["members"]):
            name = shard_of(pod)
            if shard["slots"] and name not in shards and f"{pod}.{rest}" == f"{host(pod)}:{CLIENT_PORT}":
                return f"{name} still holds keys. First run: raftkv shards remove {shard['number']}"
    return ""


def prepare(shards: Sequence[str], replicas: int, *, autopilot: bool) -> None:
    """Refuse an unsafe upgrade, and remove the members whose pods it will delete."""
    groups = [pods_of(shard, replicas) for shard in shards]

    def problem() -> str:
        problems = (upgrade_problem(pods, autopilot=autopilot) for pods in groups)
        return next(filter(None, problems), "") or dropped_shard_problem(shards, replicas)

    if found := wait_for(problem, PATIENCE_S):
        sys.exit(f"The upgrade is refused, and nothing was changed: {found}. --no-hooks skips this check.")
    for pods in groups:
        if autopilot and set(reach(pods)[1].voters) - set(pods):
            wait_for(partial(desire, pods))
            wait_for(partial(unsettled, pods))


# ---------------------------------------------------------------- after an installation or upgrade
def stale_secrets(pods: Sequence[str]) -> str:
    """Return which pod does not use the current Secret yet. The kubelet may take a minute to update its files."""
    for node in reach(pods)[0]:
        with node.connect(node.timeout_s) as connection:
            used = report(connection.request("RAFT.SECRETS"))
        for name in ("password", "peer_secret"):
            primary, extra = read_secret_files(SECRETS / name.replace("_", "-"))
            wanted = [fingerprint(value) for value in (primary, *(extra or ()))]
            if used[name][:1] != wanted[:1] or set(used[name]) != set(wanted):
                return f"{node.host} has not loaded the current Secret"
    return ""


def settle(shards: Sequence[str], replicas: int, *, autopilot: bool) -> None:
    """Make the pods the desired members, and wait until they are voters and use the current Secret."""
    for pods in (pods_of(shard, replicas) for shard in shards):
        if autopilot:
            wait_for(partial(desire, pods))
            wait_for(partial(unsettled, pods))
        wait_for(partial(stale_secrets, pods))
        say(f"ready: {', '.join(pods)}")


# ---------------------------------------------------------------- in a node's pod
def resolves(name: str) -> bool:
    with suppress(OSError):
        return bool(socket.getaddrinfo(name, None))
    return False


def is_shutdown(shard: str) -> bool:
    """Return whether every pod of the shard is terminating or not ready. A failure of DNS itself does not count."""
    return not resolves(domain(f"{shard}-ready")) and resolves("kubernetes.default.svc")


def pre_stop() -> None:
    """Return when this pod may stop without a loss of the quorum, or when waiting cannot help."""
    pod = os.environ["RAFTKV_NODE_ID"]
    own = readiness("127.0.0.1")
    if "removed from the cluster" in own.get("reason", ""):
        REMOVED.touch()
    if REMOVED.exists() or own.get("status") == "maintenance":
        return
    time.sleep(DRAIN_S)
    pods = {pod, *(founder.partition("=")[0] for founder in os.environ["RAFTKV_PEERS"].split(","))}
    refused_at = time.monotonic()
    while True:
        try:
            nodes, state = reach(pods)
            if not state.leader or pod in state.voters:
                request_restart(nodes, pod)
        except (OSError, RaftKVError) as error:
            if isinstance(error, RaftKVError) and error.code == BusyError.code:
                refused_at = time.monotonic()
            say(f"preStop: waiting for the restart permit: {error}")
        else:
            return
        if is_shutdown(shard_of(pod)) or time.monotonic() > refused_at + PATIENCE_S:
            return
        time.sleep(POLL_S)


class _MaintenanceProbes(BaseHTTPRequestHandler):
    timeout = 2

    def do_GET(self) -> None:
        self.send_response(200 if self.path == "/health" else 503)
        self.end_headers()
        self.wfile.write(json.dumps({"status": "maintenance"}).encode())

    def log_message(self, *_arguments: object) -> None:
        pass


def idle() -> None:
    """Pass the liveness probe without opening the data directory."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    server = HTTPServer(("", HTTP_PORT), _MaintenanceProbes)
    if os.environ.get("RAFTKV_TLS_HTTP") == "yes":
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(CERTIFICATES / "tls.crt", CERTIFICATES / "tls.key")
        server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    say("maintenance: the server is not running. To start it, delete the maintenance ConfigMap and then this pod")
    server.serve_forever()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(required=True)
    for run in (prepare, settle, pre_stop, idle):
        command = commands.add_parser(run.__name__.replace("_", "-"), description=run.__doc__)
        command.set_defaults(run=run)
        if run in {prepare, settle}:
            command.add_argument("shards", nargs="+")
            command.add_argument("--replicas", type=int, required=True)
            command.add_argument("--autopilot", action="store_true")
    arguments = vars(parser.parse_args())
    arguments.pop("run")(**arguments)


if __name__ == "__main__":
    main()
