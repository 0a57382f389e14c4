"""Talks to a cluster's nodes over the client protocol. It uses pod IPs, so that it depends on no DNS cache."""

from __future__ import annotations

import json
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

from raftkv.admin import autopilot
from raftkv.admin.connection import ReplyError, TlsTarget
from raftkv.admin.endpoint import Endpoint
from raftkv.client.conversion import report
from raftkv.errors import AuthError, ConfigError, RaftKVError
from raftkv.operator.names import CLIENT_PORT, mounted_secret
from raftkv.operator.observation import Nodes, Observation, Pod, secret_of_volume, secret_values
from raftkv.operator.spec import Json
from raftkv.tls.files import Pem, load_identity, trust

TIMEOUT_S: Final = 5.0
PLAN_TIMEOUT_S: Final = 10.0
FAILURES: Final = (OSError, RaftKVError)
UNSHARDED: Final[Json] = {"phase": "idle", "errors": [], "shards": []}


def endpoints(seen: Observation, index: int) -> dict[str, Endpoint]:
    """Return the endpoints of a shard's running pods."""
    own = secret_values(seen.secret(seen.spec.secret_name))
    user, password = own.get("operator-user", ""), own.get("operator-password", "")
    # The primary password is accepted in every stage of a rotation.
    password = password or secret_values(seen.secret(mounted_secret(seen.name))).get("password", "")
    return {
        name: Endpoint(pod.ip, CLIENT_PORT, user, password, TIMEOUT_S, tls_target=_tls_target(seen, pod))
        for name, pod in sorted(seen.shard(index).pods.items())
        if pod.running and pod.ip
    }


def _tls_target(seen: Observation, pod: Pod) -> TlsTarget | None:
    if pod.tls_mode("clients") == "no":
        return None
    name = secret_of_volume(pod.raw["spec"], "tls")
    files, context = secret_values(seen.secret(name)), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    authority, chain, key = (
        Pem(f"{file} of the Secret {name}", files.get(file, "").encode()) for file in ("ca.crt", "tls.crt", "tls.key")
    )
    with suppress(ConfigError):  # the handshake then fails, which the status reports
        trust(context, authority)
        load_identity(context, chain, key)
    return TlsTarget(context, f"{pod.name}.{seen.names(0).peer_domain}")


def ask(nodes: dict[str, Endpoint]) -> Nodes:
    """Return what the nodes of one shard answer."""
    if not nodes:
        return Nodes()
    with ThreadPoolExecutor(len(nodes)) as pool:
        replies = pool.map(_secrets, nodes.values())
        state = None
        with suppress(*FAILURES):
            state = autopilot.observe(list(nodes.values()))
        answers = dict(zip(nodes, replies, strict=True))
    return Nodes(
        state,
        {pod: answer for pod, answer in answers.items() if isinstance(answer, dict)},
        {pod: answer for pod, answer in answers.items() if isinstance(answer, str)},
    )


def _secrets(node: Endpoint) -> dict[str, list[str]] | str:
    """Return a node's fingerprints, or why it does not give them."""
    try:
        with node.connect(TIMEOUT_S) as connection:
            return report(connection.request("RAFT.SECRETS"))
    except AuthError:
        return "it rejects the operator's password"
    except FAILURES as error:
        if isinstance(error, ReplyError) and error.message.startswith("unknown command"):
            return "its release cannot reload secrets"
        return str(error.__cause__ or error)


def set_members(nodes: dict[str, Endpoint], members: dict[str, str]) -> None:
    """Set the desired members. Clients of the other nodes must reconnect first, or they would get only errors."""
    for pod in sorted(nodes.keys() - members.keys()):
        with suppress(*FAILURES), nodes[pod].connect(TIMEOUT_S) as connection:  # a broken member must be removable
            connection.request("CLIENT", "KILL", "SKIPME", "YES")
    autopilot.set_members(list(nodes.values()), members)


def directory(leader: Endpoint) -> Json | None:
    """Return the status of the shards, or None if the node does not answer."""
    try:
        return shards_command(leader, "STATUS")
    except FAILURES as error:
        return UNSHARDED if "is not sharded" in str(error) else None


def change_shards(leader: Endpoint, words: tuple[str | int, ...]) -> None:
    """Start a plan. Raises RaftKVError if it has a warning, because it might then never finish."""
    if warnings := shards_command(leader, *words, "DRYRUN")["warnings"]:
        raise RaftKVError(f"the shards are not changed: {warnings[0]}")
    shards_command(leader, *words)


def shards_command(node: Endpoint, *words: str | int) -> Json:
    with node.connect(PLAN_TIMEOUT_S) as connection:
        reply = connection.request("RAFT.SHARDS", *words)
    assert isinstance(reply, bytes)
    return dict(json.loads(reply))
