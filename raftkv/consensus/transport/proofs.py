"""How the two ends of a peer link or tunnel prove that they share a value of the peer secret.

A proof is an HMAC-SHA256 over a text with both nonces. During a rotation a node accepts several values, so the acceptor
sends a proof for each: one as ``proof``, and the rest as ``other_proofs``. The dialler answers with a value that it found
among them. Two nodes therefore connect if they have any value in common.

Releases before cluster version 10 have one value and read only ``proof``. For that field the acceptor uses the value
that the peer last proved, or else its own from startup, and tries the next one if the peer hangs up.
"""

from __future__ import annotations

import asyncio
import hmac
from typing import Any, Final, NamedTuple

from raftkv.consensus.transport.handshake import HandshakeError, pack_message, read_message
from raftkv.util.secret_files import RotatingSecret

PEERS_MAX: Final = 4096
"""Bounds the remembered choices, because a dialler can claim any node id."""


class Transcript(NamedTuple):
    """The text that each side of one handshake signs."""

    acceptor: str
    dialler: str


class Proofs:
    """Makes and checks the proofs of one node."""

    def __init__(self, secret: RotatingSecret) -> None:
        self._secret = secret
        self._expected: dict[str, bytes] = {}
        """The value that each peer is thought to have."""
        self._at_startup = self._keys()[0]

    def answer(self, peer: str, reply: dict[str, Any], transcript: Transcript) -> str:
        """Check the proofs in the acceptor's ``reply``, and return the dialler's proof. Raises HandshakeError."""
        others = reply.get("other_proofs")
        given = [reply.get("proof"), *(others if isinstance(others, list) else ())]
        return _sign(self._shared_key(peer, given, transcript.acceptor), transcript.dialler)

    async def challenge(
        self,
        peer: str,
        fields: dict[str, Any],
        transcript: Transcript,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> dict[str, Any]:
        """Send ``fields`` with the acceptor's proofs, and return the dialler's reply, which may report an error.
        Raises HandshakeError unless it has a valid proof.
        """
        keys = self._keys()
        if (expected := self._expected.get(peer, self._at_startup)) in keys:
            first = keys.index(expected)
            keys = keys[first:] + keys[:first]
        proof, *others = (_sign(key, transcript.acceptor) for key in keys)
        writer.write(pack_message(fields | {"proof": proof, "other_proofs": others}))
        try:
            reply = await read_message(reader, with_proof=True)
        except (asyncio.IncompleteReadError, ConnectionError):
            if others:
                self._expect(peer, keys[1])
            raise
        self._shared_key(peer, [reply.get("proof")], transcript.dialler)
        return reply

    def _keys(self) -> list[bytes]:
        return [value.encode() for value in self._secret.values] or [b""]

    def _shared_key(self, peer: str, proofs: list[object], text: str) -> bytes:
        given = [str(proof).encode(errors="backslashreplace") for proof in proofs]
        for key in self._keys():
            own = _sign(key, text).encode()
            if any(hmac.compare_digest(proof, own) for proof in given):
                self._expect(peer, key)
                return key
        raise HandshakeError("the peer secret differs: set the same peer_secret on every node")

    def _expect(self, peer: str, key: bytes) -> None:
        if peer not in self._expected and len(self._expected) >= PEERS_MAX:
            del self._expected[next(iter(self._expected))]
        self._expected[peer] = key


def _sign(key: bytes, text: str) -> str:
    return hmac.new(key, text.encode(errors="backslashreplace"), "sha256").hexdigest()
