"""The snapshot format of the state machine, and incremental loading of a snapshot beside the live state.

The stream consists of a u32 length (big-endian), that many bytes of msgpack (:class:`SnapshotHeader`), and the keyspace
(:mod:`raftkv.store.dump_format`).

Loading a million keys takes a second or two. So a node that receives a snapshot builds the new state as the chunks
arrive, in a few milliseconds per chunk. The node serves its old state until
:meth:`raftkv.machine.machine.StateMachine.adopt` swaps in the new one. The cost is that both states are in memory until
then.
"""

from __future__ import annotations

from typing import Final, cast

import msgspec

from raftkv.errors import InvariantError
from raftkv.machine.blocked_clients import PackedCommand, check_packed
from raftkv.machine.components import V3_COMPONENTS
from raftkv.machine.memory import MEMORY, job_limits_in, settings_in
from raftkv.machine.sessions import PackedSession
from raftkv.machine.tier import Tier
from raftkv.machine.watches import PackedWatch
from raftkv.serialization import encode_msgpack_into
from raftkv.store.dump import CHUNK_BYTES
from raftkv.store.extensions import extensions_of
from raftkv.store.keyspace import Keyspace
from raftkv.store.loader import IncrementalLoader
from raftkv.store.value_types.json import JSON
from raftkv.store.value_types.streams import STREAM
from raftkv.versions import LATEST, TIERING, V1, V2, V3

HEADER_BYTES: Final = 4
VERSION: Final = 6
"""The newest header format. Format 2 added alarms, 3 eventual databases, 4 scripts and blocked clients, 5 components,
and 6 the cluster version. Below cluster version 4 an older format is written, which older releases can read.
"""
_FIELDS: Final = {2: 7, 3: 8, 4: 11, 5: 12, 6: 13}
"""The number of header fields in each format."""
_FORMATS: Final = {V1: 2, V2: 4, V3: 5}
"""The header format that implies each cluster version that predates the ``cluster_version`` field."""


class SnapshotHeader(msgspec.Struct, array_like=True):
    """All replicated state in a snapshot other than the keyspace."""

    version: int
    index: int
    stamp_ms: int
    sessions: list[PackedSession]
    watches: list[PackedWatch]
    audit_round: int
    """The number of the digest round that contains ``index``. It is written only because the format has the field."""
    alarms: list[tuple[str, str, str, int]] = []
    eventual: list[int] = []
    """The numbers of the eventual databases."""
    scripts: list[tuple[bytes, bytes, bool]] = []
    """The SHA-1 and source of each script, and whether it was loaded only by EVAL."""
    functions: list[tuple[bytes, bytes]] = []
    """The name and source of each function library."""
    waiting: list[PackedCommand] = []
    parts: dict[bytes, bytes] = {}
    """Component states by name (:mod:`raftkv.machine.components`). Older releases would silently drop an unknown name."""
    cluster_version: int = V1


def encode_header(state: SnapshotHeader) -> bytes:
    """Encode the length-prefixed header with which a snapshot begins."""
    version = max(_FORMATS.get(state.cluster_version, VERSION), _format_of_content(state))
    head = bytearray(HEADER_BYTES)
    encode_msgpack_into((version, *msgspec.structs.astuple(state)[1 : _FIELDS[version]]), head, HEADER_BYTES)
    head[:HEADER_BYTES] = (len(head) - HEADER_BYTES).to_bytes(HEADER_BYTES, "big")
    return bytes(head) if len(head) < CHUNK_BYTES else cast("bytes", head)  # full tables leave no RAM for a copy


def _format_of_content(state: SnapshotHeader) -> int:
    if state.parts:
        return 5 if state.parts.keys() <= V3_COMPONENTS.keys() else VERSION
    return 4 if state.scripts or state.functions or state.waiting else 3 if state.eventual else 2


class StagedSnapshot:
    """A snapshot that is being loaded beside the live state."""

    def __init__(self, tier: Tier | None = None) -> None:
        self._tier = tier
        self._head = bytearray()
        self._loading = IncrementalLoader()
        self.state: SnapshotHeader | None = None
        """The snapshot's header, or None until all its bytes have been fed."""
        self.keyspace = self._loading.keyspace
        """The keyspace, usable after :meth:`finish`. Once the snapshot is adopted, the old keyspace that it replaced."""
        self.uses_tier = False
        """Whether values are loaded into the disk tier, where they stay until the keyspace is released."""

    @property
    def loaded_back_bytes(self) -> int:
        """A lower bound on the memory used so far by a state that was tiered but is loaded without a tier, or else 0."""
        return 0 if self.uses_tier else self._loading.tiered_bytes

    @property
    def waits_for_disk(self) -> bool:
        """Whether the last :meth:`offer` stopped because the disk tier is behind."""
        return self._loading.waits_for_disk

    def feed(self, chunk: bytes) -> None:
        """Consume the next bytes of the stream, which may be split anywhere.

        Raises InvariantError if they are damaged or of an unsupported version.
        """
        rest = self._after_header(chunk)
        self._loading.feed(rest)

    def offer(self, chunk: bytes) -> bool:
        """Consume the next bytes without waiting for the disk tier, as :meth:`IncrementalLoader.offer` describes."""
        rest = self._after_header(chunk)
        return self._loading.offer(rest)

    def _after_header(self, chunk: bytes) -> bytes:
        """Consume the part of ``chunk`` that belongs to the header, and return the rest."""
        if self.state is not None:
            return chunk
        self._head += chunk
        end = HEADER_BYTES + int.from_bytes(self._head[:HEADER_BYTES], "big")
        if len(self._head) >= HEADER_BYTES and len(self._head) >= end:
            self.state = _decode(memoryview(self._head)[HEADER_BYTES:end])
            if self._tier is not None and self.state.cluster_version in TIERING:
                placement = self._tier.placement(settings_in(self.state.parts.get(MEMORY, b"")))
                self._loading = IncrementalLoader(placement)
                self.keyspace, self.uses_tier = self._loading.keyspace, placement is not None
            self.keyspace.job_limits = job_limits_in(self.state.parts.get(MEMORY, b""))
            rest = bytes(self._head[end:])
            self._head = bytearray()
            return rest
        return b""

    def finish(self) -> None:
        """Complete loading at the end of the stream. Raise InvariantError if the stream is truncated."""
        if self.state is None:
            msg = f"snapshot ends inside its header, after {len(self._head)} bytes"
            raise InvariantError(msg)
        self.keyspace = self._loading.finish()
        if self.state.version < VERSION:
            self.state.cluster_version = _implied_cluster_version(self.state, self.keyspace)

    def release(self, units: int) -> bool:
        """Free about ``units`` times 64 keys of the keyspace that this object holds, once that keyspace is no longer in
        use. Return False when nothing is left to free.
        """
        for extension in extensions_of(self.keyspace):
            extension.release()
        return self.keyspace.release(units)


def _implied_cluster_version(state: SnapshotHeader, keyspace: Keyspace) -> int:
    """Infer the cluster version for a snapshot in one of the old formats (1 to 5). Return the lowest version that could
    have produced the snapshot's format and value types.
    """
    if state.version >= _FORMATS[V3] or keyspace.may_hold(JSON):
        return V3
    return V2 if state.version > _FORMATS[V1] or keyspace.may_hold(STREAM) else V1


def _decode(head: memoryview) -> SnapshotHeader:
    try:
        state = msgspec.msgpack.decode(head, type=SnapshotHeader)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:  # the latter for invalid UTF-8
        msg = f"snapshot header is damaged: {error}"
        raise InvariantError(msg) from error
    if not 1 <= state.version <= VERSION:
        msg = f"snapshot of version {state.version}, this node reads 1 to {VERSION}: upgrade it"
        raise InvariantError(msg)
    if state.cluster_version > LATEST:
        msg = f"snapshot of cluster version {state.cluster_version}, this node supports up to {LATEST}: upgrade it"
        raise InvariantError(msg)
    check_packed(state.waiting)
    return state
