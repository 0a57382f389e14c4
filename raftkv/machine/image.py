"""A state machine's state as a snapshot holds it, and a second one that is built of it beside the one that serves.

The stream is u32 length (big-endian), so many bytes of msgpack (:class:`State`), and the keyspace
(:mod:`raftkv.store.dump`).

To load a million keys takes a second or two. A node that receives a snapshot builds its state as the pieces come, each
in a few milliseconds, and serves what it had until :meth:`raftkv.machine.machine.StateMachine.adopt` puts one into the
place of the other. Meanwhile it holds both: that is what it costs.
"""

from __future__ import annotations

from typing import Final

import msgspec

from raftkv.errors import InvariantError
from raftkv.machine.parts import V3_PARTS
from raftkv.machine.waiting import Packed, check_packed
from raftkv.store.dump import Loading
from raftkv.store.keyspace import Keyspace
from raftkv.versions import LATEST, V1, V2, V3

HEADER_BYTES: Final = 4
VERSION: Final = 6
"""Of what a snapshot holds besides the keyspace: 1 had no alarms, 2 no eventual databases, 3 neither scripts nor waiting
clients, 4 no parts, 5 no cluster version. Below cluster version 4 an older format is written, which older releases read."""
_FIELDS: Final = {2: 7, 3: 8, 4: 11, 5: 12, 6: 13}
"""How many fields of a state each of those has."""
_FORMATS: Final = {V1: 2, V2: 4, V3: 5}
"""The format that stands for a cluster version that has no field of its own."""


class State(msgspec.Struct, array_like=True):
    """What a snapshot holds besides the keyspace."""

    version: int
    index: int
    stamp_ms: int
    sessions: list[tuple[bytes, int, int, int, list[tuple[int, bytes, bytes]]]]
    watches: list[tuple[int, bytes, int, int, bool]]
    audit_round: int
    """Follows from ``index``; written because these formats have it."""
    alarms: list[tuple[str, str, str, int]] = []
    eventual: list[int] = []
    """Numbers of databases."""
    scripts: list[tuple[bytes, bytes, bool]] = []
    """SHA-1, text, and whether it only came with EVAL."""
    functions: list[tuple[bytes, bytes]] = []
    """Name and text of each library."""
    waiting: list[Packed] = []
    parts: dict[bytes, bytes] = {}
    """By name (:mod:`raftkv.machine.parts`). Older releases would silently drop a name that they do not know."""
    cluster_version: int = V1


def encode_state(state: State) -> bytes:
    """The beginning of the stream."""
    version = max(_FORMATS.get(state.cluster_version, VERSION), _format_of_content(state))
    head = msgspec.msgpack.encode((version, *msgspec.structs.astuple(state)[1 : _FIELDS[version]]))
    return len(head).to_bytes(HEADER_BYTES, "big") + head


def _format_of_content(state: State) -> int:
    if state.parts:
        return 5 if state.parts.keys() <= V3_PARTS.keys() else VERSION
    return 4 if state.scripts or state.functions or state.waiting else 3 if state.eventual else 2


class Staging:
    """A state that is being loaded."""

    def __init__(self) -> None:
        self._head = bytearray()
        self._loading = Loading()
        self.state: State | None = None
        """Known once its bytes were fed."""
        self.keyspace = Keyspace()
        """Complete after :meth:`finish`; the one that was replaced after it was adopted."""

    def feed(self, chunk: bytes) -> None:
        """The next bytes of the stream, cut anywhere.

        Raises InvariantError when they are damaged or of another version.
        """
        if self.state is not None:
            self._loading.feed(chunk)
            return
        self._head += chunk
        end = HEADER_BYTES + int.from_bytes(self._head[:HEADER_BYTES], "big")
        if len(self._head) >= HEADER_BYTES and len(self._head) >= end:
            self.state = _decode(bytes(self._head[HEADER_BYTES:end]))
            self._loading.feed(bytes(self._head[end:]))
            self._head.clear()

    def finish(self) -> None:
        """The stream has ended. Raises InvariantError when it ends too early."""
        if self.state is None:
            msg = f"snapshot ends inside its header, after {len(self._head)} bytes"
            raise InvariantError(msg)
        self.keyspace = self._loading.finish()
        if self.state.version < VERSION:
            self.state.cluster_version = _implied_cluster_version(self.state, self.keyspace)

    def release(self, slots: int) -> bool:
        """Free a part of the keyspace that was replaced; False when nothing is left of it."""
        return self.keyspace.release(slots)


def _implied_cluster_version(state: State, keyspace: Keyspace) -> int:
    """The lowest cluster version under which a snapshot of formats 1 to 5 can have been written."""
    if state.version >= _FORMATS[V3] or keyspace.has_documents:
        return V3
    return V2 if state.version > _FORMATS[V1] or keyspace.has_streams else V1


def _decode(head: bytes) -> State:
    try:
        state = msgspec.msgpack.decode(head, type=State)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:  # the latter for text that is no UTF-8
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
