"""Messages and errors of the peer handshake (:mod:`raftkv.consensus.transport.links`)."""

from __future__ import annotations

import asyncio
import json
import struct
from typing import Any, Final

from raftkv.consensus.membership.incarnation import FOREIGN_INCARNATION, describe_conflict
from raftkv.errors import RaftKVError
from raftkv.versions import V1, V3

HANDSHAKE_S: Final = 2.0
HANDSHAKE_BYTES_MAX: Final = 4096
REPAIRING: Final = "repairing"
"""The refusal that a node with a corrupted disk gets until the leader readmits it."""
V3_FLAGS: Final = ("analytics", "channels", "parting", "users", "memory")
"""Releases before cluster version 4 announce no version. Those that support version 3 send and expect these flags."""

_LENGTH: Final = struct.Struct("!I")


class HandshakeError(RaftKVError):
    """The peer handshake failed. ``refusal`` is the peer's reason for not admitting this node, if it gave one."""

    def __init__(self, message: str, refusal: str = "") -> None:
        super().__init__(message)
        self.refusal = refusal

    @property
    def is_transient(self) -> bool:
        """Whether the handshake was refused only temporarily: a member's disk was corrupted, and the member is about to
        be readmitted.
        """
        return self.refusal == REPAIRING


class NotAdmittedError(HandshakeError):
    """The peer is no longer admitted to the cluster. ``verdict`` is the reason."""

    def __init__(self, peer: str, verdict: str) -> None:
        problem = "is not part of the cluster" if verdict != REPAIRING else "replaces a damaged one"
        message = f"node {peer!r} connected with a disk that {problem}: {verdict}"
        super().__init__(describe_conflict([peer]) if verdict.startswith(FOREIGN_INCARNATION) else message)
        self.verdict = verdict

    @property
    def is_transient(self) -> bool:
        return self.verdict == REPAIRING


class PeerLoadingError(ConnectionRefusedError):
    """The peer has started again, and accepts no connections until it has loaded its data."""


def versions_of(hello: dict[str, Any]) -> tuple[int, int]:
    """Return the highest cluster version that a peer supports, and the highest that it allows the cluster to use."""
    version, limit, flags = map(hello.get, ("supports", "limit", "speaks"))
    if isinstance(version, int) and isinstance(limit, int) and V1 <= limit <= version:
        return version, limit
    version = V3 if flags == list(V3_FLAGS) else V1
    return version, version


def pack_message(value: dict[str, Any]) -> bytes:
    """Encode a handshake message as length-prefixed JSON."""
    body = json.dumps(value).encode()
    return _LENGTH.pack(len(body)) + body


async def read_message(
    reader: asyncio.StreamReader, *, proven: bool = False, with_proof: bool = False
) -> dict[str, Any]:
    """Read one JSON handshake message. Raises HandshakeError or PeerLoadingError if the message reports an error.

    If ``with_proof`` is set and the error message includes a proof of the shared secret, return the message instead, so
    that the caller can verify the proof.

    ``proven`` means that the peer has already proved that it knows the secret. Only then does the exception carry the
    peer's reason for refusing this node, because such a refusal can make this node halt.
    """
    (length,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
    if length > HANDSHAKE_BYTES_MAX:
        msg = f"handshake message of {length} bytes exceeds the limit of {HANDSHAKE_BYTES_MAX}"
        raise HandshakeError(msg)
    try:
        value = json.loads(await reader.readexactly(length))
    except RecursionError as error:
        msg = "handshake message is nested too deep"
        raise HandshakeError(msg) from error
    if not isinstance(value, dict):
        msg = "handshake message is not an object"
        raise HandshakeError(msg)
    if value.get("loading") is True:
        raise PeerLoadingError(str(value.get("error")))
    if "error" in value and not (with_proof and "proof" in value):
        raise HandshakeError(str(value["error"]), str(value.get("refusal", "")) if proven else "")
    return value
