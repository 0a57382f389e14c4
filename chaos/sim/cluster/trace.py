"""The event trace of a run. Events are stored and hashed as values, and formatted only on demand."""

from __future__ import annotations

import hashlib
import marshal
from collections import deque
from collections.abc import Callable
from itertools import islice
from operator import attrgetter
from typing import Any, Final

from raftkv.consensus.transport.messages import AppendEntries, Message, SnapshotAck, SnapshotChunk

EVENTS_MAX: Final = 100_000
"""How many of the newest events are kept for printing."""
HASHED_TOGETHER: Final = 256
MARSHAL_VERSION: Final = 2
"""The last marshal version whose output depends only on values. Later versions also encode object identity."""


class Trace:
    """Records the events of a simulation run.

    A delivered message is stored as (time, source, target, message), and any other event as (time, where, kind, text).
    """

    def __init__(self) -> None:
        self._events: deque[tuple[float, str, str, Any]] = deque(maxlen=EVENTS_MAX)
        self._unhashed: list[bytes] = []
        self._hash = hashlib.blake2b(digest_size=16)
        self._values: dict[type[Any], Callable[[Any], Any]] = {}

    def note(self, now_s: float, kind: str, where: str, text: str) -> None:
        """Record an event that is not a message."""
        self._events.append((now_s, where, kind, text))
        self._unhashed.append(marshal.dumps((now_s, where, kind, text), MARSHAL_VERSION))

    def message(self, now_s: float, source: str, target: str, message: Message) -> None:
        """Record the delivery of a message."""
        self._events.append((now_s, source, target, message))
        kind = type(message)
        values = self._values.get(kind)
        if values is None:
            values = self._values[kind] = _values_of(kind)
        event = (now_s, source, target, kind.__name__, values(message))
        self._unhashed.append(marshal.dumps(event, MARSHAL_VERSION))
        if len(self._unhashed) >= HASHED_TOGETHER:
            self._hash.update(b"".join(self._unhashed))
            self._unhashed.clear()

    def digest(self) -> str:
        """Return a 32-digit hex hash of all events so far. The same run has the same hash in any process."""
        self._hash.update(b"".join(self._unhashed))
        self._unhashed.clear()
        return self._hash.hexdigest()

    def lines(self, count: int) -> list[str]:
        """Format the newest ``count`` events."""
        return [line(*event) for event in islice(self._events, max(0, len(self._events) - count), None)]

    def forget(self) -> None:
        """Free the stored events."""
        self._events.clear()


def _values_of(kind: Any) -> Callable[[Any], Any]:
    """Return a function that extracts the fields to hash from a message of class ``kind``.

    Fields derived from compressed snapshot bytes are left out, because they vary with the compression library's
    version.
    """
    unstable = {SnapshotChunk: ("data", "total_bytes", "seal"), SnapshotAck: ("seal",)}.get(kind, ())
    return attrgetter(*(name for name in kind.__struct_fields__ if name not in unstable))


def line(now_s: float, where: str, kind: str, what: str | Message) -> str:
    """Format one event, without payloads."""
    if isinstance(what, str):
        return f"{now_s:10.6f} {where:>9} {kind}: {what}"
    return f"{now_s:10.6f} {where} > {kind}  {describe(what)}"


def describe(message: Message) -> str:
    """Format a message as one line of the trace. Leave out payloads, and fields that vary with the compression
    library's version.
    """
    if type(message) is AppendEntries:
        m = message
        return f"append t{m.term} #{m.sequence} after {m.prev_index}/t{m.prev_term} +{len(m.entries)} commit {m.commit}"
    if type(message) is SnapshotChunk:
        return f"snapshot t{message.term} {message.index}/t{message.last_term} at {message.offset}"
    if type(message) is SnapshotAck:
        verdict = "installed" if message.installed else "damaged" if message.damaged else "here"
        return f"snapshot t{message.term} {message.index} to {message.offset} {verdict}"
    return repr(message)
