"""The messages of the link handshake (:mod:`raftkv.consensus.links`), and the ways in which it fails."""

from __future__ import annotations

import asyncio
import json
import struct
from typing import Any, Final

from raftkv.errors import RaftKVError
from raftkv.versions import V1, V3

HANDSHAKE_BYTES_MAX: Final = 4096
REPAIRING: Final = "repairing"
"""The refusal of a damaged node, until the leader takes it back."""
V3_FLAGS: Final = ("analytics", "channels", "parting", "users", "memory")
"""Releases before cluster version 4 announce no version. Those that support version 3 send these flags, and look for them."""

_LENGTH: Final = struct.Struct("!I")


class HandshakeError(RaftKVError):
    """The other side is not of this cluster, or says that we are not; ``refusal``: why this node has no place in it."""

    def __init__(self, message: str, refusal: str = "") -> None:
        super().__init__(message)
        self.refusal = refusal

    @property
    def passes(self) -> bool:
        """Whether nobody has to do anything: a damaged member is about to be taken back."""
        return self.refusal == REPAIRING


class NotAdmittedError(HandshakeError):
    """The other side has no place in the cluster any more; ``verdict``: why."""

    def __init__(self, peer: str, verdict: str) -> None:
        says = "has no place in the cluster" if verdict != REPAIRING else "takes the place of a damaged one"
        super().__init__(f"node {peer!r} comes with a disk that {says}: {verdict}")
        self.verdict = verdict

    @property
    def passes(self) -> bool:
        return self.verdict == REPAIRING


def versions_of(hello: dict[str, Any]) -> tuple[int, int]:
    """The cluster version that a peer supports, and the one that it lets the cluster rise to."""
    version, limit, flags = map(hello.get, ("supports", "limit", "speaks"))
    if isinstance(version, int) and isinstance(limit, int) and V1 <= limit <= version:
        return version, limit
    version = V3 if flags == list(V3_FLAGS) else V1
    return version, version


def pack_message(value: dict[str, Any]) -> bytes:
    """One message: its length, then JSON."""
    body = json.dumps(value).encode()
    return _LENGTH.pack(len(body)) + body


async def read_message(
    reader: asyncio.StreamReader, *, proven: bool = False, with_proof: bool = False
) -> dict[str, Any]:
    """A message of the handshake. Raises HandshakeError for one that says why not, unless it comes ``with_proof``.

    Only who has proven to know the secret may say that this node has no place in the group, at which it stops.
    """
    (length,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
    if length > HANDSHAKE_BYTES_MAX:
        msg = f"handshake message of {length} bytes, allowed are {HANDSHAKE_BYTES_MAX}"
        raise HandshakeError(msg)
    try:
        value = json.loads(await reader.readexactly(length))
    except RecursionError as error:
        msg = "handshake message is nested too deep"
        raise HandshakeError(msg) from error
    if not isinstance(value, dict):
        msg = "handshake message is not an object"
        raise HandshakeError(msg)
    if "error" in value and not (with_proof and "proof" in value):
        raise HandshakeError(str(value["error"]), str(value.get("refusal", "")) if proven else "")
    return value
