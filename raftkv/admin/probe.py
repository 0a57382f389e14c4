"""Probes nodes for their status, the current leader and readiness. Used by ``raftkv dev``, tests and benchmarks."""

from __future__ import annotations

import json
import ssl
import time
from collections.abc import Sequence
from contextlib import closing
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Any, Final

from raftkv.admin.connection import Connection, as_fields
from raftkv.admin.topology import LOOPBACK
from raftkv.errors import QuarantinedError, RaftKVError
from raftkv.protocol.typed import ErrorText

Address = tuple[str, int]
REQUEST_TIMEOUT_S: Final = 1.0
POLL_S: Final = 0.05
"""Polling interval while waiting for a leader."""


def status(
    address: Address, *fields: str, password: str = "", user: str = "", timeout_s: float = REQUEST_TIMEOUT_S
) -> dict[str, str] | None:
    """Return a node's RAFT.STATUS (only ``fields``, if given) as strings, or None if the request fails."""
    try:
        with Connection(*address, timeout_s=timeout_s) as connection:
            connection.handshake(password=password, user=user)
            return as_fields(connection.call("RAFT.STATUS", *fields))
    except (OSError, RaftKVError, ValueError):
        return None


def serves(address: Address, *, password: str = "", user: str = "", timeout_s: float = REQUEST_TIMEOUT_S) -> bool:
    """Return whether a node can serve a linearizable read."""
    try:
        with Connection(*address, timeout_s=timeout_s) as connection:
            connection.handshake(password=password, user=user)
            reply = connection.call("DBSIZE")
            return not isinstance(reply, ErrorText) or reply.split()[0] == QuarantinedError.code  # the rest is served
    except (OSError, RaftKVError):
        return False


def leader(
    addresses: Sequence[Address], *, password: str = "", user: str = "", timeout_s: float = REQUEST_TIMEOUT_S
) -> int | None:
    """Return the index in ``addresses`` of the node that claims leadership in the highest term, or None."""
    best: tuple[int, int] | None = None
    for index, address in enumerate(addresses):
        found = status(address, password=password, user=user, timeout_s=timeout_s)
        if found is not None and found.get("role") == "leader":
            best = max(best or (-1, -1), (int(found.get("term", "0")), index))
    return None if best is None else best[1]


def wait_leader(
    addresses: Sequence[Address],
    *,
    password: str = "",
    user: str = "",
    within_s: float = 30.0,
    timeout_s: float = REQUEST_TIMEOUT_S,
) -> int:
    """Wait for a leader that serves a linearizable read, and return its index. Raises TimeoutError after
    ``within_s``.
    """
    deadline = time.monotonic() + within_s
    while True:
        index = leader(addresses, password=password, user=user, timeout_s=timeout_s)
        if index is not None and serves(addresses[index], password=password, user=user, timeout_s=timeout_s):
            return index
        if time.monotonic() > deadline:
            raise TimeoutError(f"no leader was available within {within_s:g} s")
        time.sleep(POLL_S)


def role_if_ready(http_port: int, *, tls: bool) -> str | None:
    """Return the role of a local node if it is ready, otherwise None."""
    report = readiness((LOOPBACK, http_port), tls=tls)
    return str(report["role"]) if report.get("status") == "ready" else None


def readiness(address: Address, *, tls: bool) -> dict[str, Any]:
    """Return a local node's answer to ``/ready``, which needs no password. It is empty if the request fails."""
    connection = HTTPConnection(*address, timeout=REQUEST_TIMEOUT_S)
    if tls:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # its certificate may have any name
        connection = HTTPSConnection(*address, timeout=REQUEST_TIMEOUT_S, context=context)
    try:
        with closing(connection):
            connection.request("GET", "/ready")
            return dict(json.load(connection.getresponse()))
    except (OSError, HTTPException, ValueError):
        return {}
