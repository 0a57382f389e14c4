"""A client for ``RAFT.SHARDS``, used by ``raftkv shards``, ``raftkv dev`` and the chaos runner.

The cluster executes a plan by itself, so this client only starts plans and watches them. It may be killed at any time,
and it goes on through another node if its own node fails.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any, Final

from raftkv.admin.connection import Connection, ReplyError
from raftkv.admin.endpoint import RETRY_S, Endpoint
from raftkv.client.conversion import report
from raftkv.errors import RaftKVError, UnknownOutcomeError

Json = dict[str, Any]
TRANSIENT_CODES: Final = frozenset({"TRYAGAIN", "CLUSTERDOWN", "LOADING"})
"""Errors after which a request has definitely had no effect, and may succeed a little later."""
CONNECT_S: Final = 3.0
"""The timeout for connecting to one node when there are others to try."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """A running cluster that is to become a shard, and the member through which the other shards first reach it."""

    cluster_id: str
    node_id: str
    peer_address: str
    number: int | None = None
    """Its shard number, if it is or was a shard."""

    @classmethod
    def at(cls, endpoint: Endpoint) -> Candidate:
        """Describe the cluster of the node at ``endpoint``, once it has a leader. Raises ConnectError or RaftKVError."""
        deadline = time.monotonic() + endpoint.timeout_s
        with endpoint.connect(endpoint.timeout_s) as connection:
            while time.monotonic() < deadline:
                try:
                    membership = report(connection.request("RAFT.MEMBERS"))
                except ReplyError as error:
                    if error.code not in TRANSIENT_CODES:
                        raise RaftKVError(f"{endpoint.address} does not list its members: {error}") from error
                else:
                    for member in map(report, membership["members"]):
                        if member["node"] == membership["leader_id"]:
                            return cls(
                                membership["cluster"], member["node"], member["peer_address"], membership.get("shard")
                            )
                time.sleep(RETRY_S)
        raise RaftKVError(
            f"{endpoint.address} has no leader; check: raftkv cluster status --address {endpoint.address}"
        )

    @property
    def words(self) -> tuple[str, ...]:
        return "ADD", self.cluster_id, self.node_id, self.peer_address

    def shard_in(self, status: Json) -> Json | None:
        """Return this cluster's entry in ``status``, if it has been added.

        The id alone does not tell: clusters whose nodes have the same ids get the same cluster id by default.
        """
        same_id = (shard for shard in status["shards"] if shard["cluster_id"] == self.cluster_id)
        return next((shard for shard in same_id if shard["number"] == self.number or shard["state"] == "joining"), None)


def is_running(status: Json) -> bool:
    """Return whether the cluster is executing a plan."""
    return bool(status["phase"] != "idle")


def is_removed(shard: Json) -> bool:
    """Return whether a shard has given up all its slots for good. It retires when its client sessions have expired."""
    return shard["state"] in {"draining", "retired"} and not shard["slots"]


def shard_numbered(status: Json, number: int) -> Json | None:
    return next((shard for shard in status["shards"] if shard["number"] == number), None)


def slots_of(ranges: Iterable[Iterable[int]]) -> set[int]:
    """Return the slots in inclusive ranges."""
    return {slot for first, last in ranges for slot in range(first, last + 1)}


class ShardAdmin:
    """Sends requests through ``endpoint``, or through any other node that a status has named."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._connection: Connection | None = None
        self._clusters: dict[str, str] = {}
        """The cluster id that is expected at each known address."""
        self._turn = 0

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def status(self) -> Json:
        """Return the reply to ``RAFT.SHARDS STATUS``. Raises ConnectError or RaftKVError."""
        status = self._request(("STATUS",), repeatable=True)
        self._clusters = {
            member["client_address"]: shard["cluster_id"]
            for shard in status["shards"]
            for member in shard["members"]
            if member["client_address"] and shard["state"] != "retired"
        }
        return status

    def change(self, *words: str | int, dry_run: bool = False, force: bool = False) -> Json:
        """Start a plan and return it. Raises UnknownOutcomeError if the reply is lost; other errors are definite."""
        flags = [flag for flag, wanted in (("DRYRUN", dry_run), ("FORCE", force)) if wanted]
        return self._request((*words, *flags), repeatable=dry_run)

    def _request(self, words: tuple[str | int, ...], *, repeatable: bool) -> Json:
        deadline = time.monotonic() + self._endpoint.timeout_s
        while True:
            try:
                return self._send(words)
            except (ConnectionError, RaftKVError) as error:
                lost = isinstance(error, RaftKVError) and not error.definite
                transient = not isinstance(error, RaftKVError) or error.code in TRANSIENT_CODES
                if not (transient or (lost and repeatable)) or time.monotonic() >= deadline:
                    raise
            self.close()
            self._turn += 1
            time.sleep(RETRY_S)

    def _send(self, words: tuple[str | int, ...]) -> Json:
        if self._connection is None:
            self._connection = self._connect()
        try:
            reply = self._connection.request("RAFT.SHARDS", *words)
        except OSError as error:
            self.close()
            raise UnknownOutcomeError(f"the node did not reply: {error}") from error
        except ReplyError as error:
            if error.message.startswith("unknown command"):
                raise RaftKVError(f"{self._endpoint.address} does not support sharding; upgrade it") from error
            raise
        assert isinstance(reply, bytes)
        return dict(json.loads(reply))

    def _connect(self) -> Connection:
        """Connect to the node whose turn it is. Raises ConnectionError."""
        timeout_s = self._endpoint.timeout_s
        if not self._clusters:
            return self._endpoint.connect(timeout_s)
        addresses = [self._endpoint.address, *self._clusters]
        address = addresses[self._turn % len(addresses)]
        node = replace(self._endpoint.at(address), timeout_s=min(CONNECT_S, timeout_s), retry=False)
        connection = None
        try:
            connection = node.connect(timeout_s)
            # Behind NAT or a port forward, an advertised address may lead to another cluster.
            if address != self._endpoint.address and (
                report(connection.request("RAFT.MEMBERS"))["cluster"] != self._clusters[address]
            ):
                raise RaftKVError("it belongs to another cluster")
        except (OSError, RaftKVError) as error:
            if connection is not None:
                connection.close()
            raise ConnectionError(f"no node of the cluster answers; the last attempt was {address}: {error}") from error
        return connection
