"""The events of one Raft group, which components subscribe to in :meth:`Component.attach`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, ParamSpec

from raftkv.errors import ApplyFailedError
from raftkv.server.runtime.peer_router import PeerRouter
from raftkv.server.telemetry import Where, contain

P = ParamSpec("P")


class Event(Generic[P]):
    """Calls its listeners synchronously, in the order in which they subscribed."""

    def __init__(self, boundary: Where | None = None) -> None:
        """If ``boundary`` is given, a listener's exception is caught and reported under that label
        (:mod:`raftkv.server.telemetry.containment`). Otherwise it propagates to the code that emits the event.
        """
        self._boundary = boundary
        self._listeners: list[Callable[P, object]] = []

    def subscribe(self, listener: Callable[P, object]) -> None:
        self._listeners.append(listener if self._boundary is None else contain(self._boundary)(listener))

    def emit(self, *args: P.args, **kwargs: P.kwargs) -> None:
        for listener in self._listeners:
            listener(*args, **kwargs)


class GroupEvents:
    """The events of one Raft group that components can subscribe to, such as a leader change.

    Listeners are called from inside the replica or the state machine, and must not call back into their caller.
    """

    def __init__(self) -> None:
        self.link_changed: Event[[str, bool]] = Event("peer")
        """A connection to or from a peer opened (True) or closed (False). Messages may be lost on close."""
        self.leader_changed: Event[[str]] = Event("peer")
        """The id of the new leader, or an empty string if none is known."""
        self.snapshot_written: Event[[int, int, float]] = Event()
        """The index, size in bytes and duration in seconds of a snapshot. The size is 0 if writing failed."""
        self.snapshot_received: Event[[]] = Event()
        """A snapshot from another member has been installed."""
        self.apply_failed: Event[[ApplyFailedError]] = Event()
        """An entry could not be applied. It will be applied again, or aborted."""
        self.disputed: Event[[]] = Event()
        """This replica has stopped serving, because its state differs from another's and may be wrong."""
        self.alarms_changed: Event[[]] = Event()
        """An alarm was raised or cleared."""
        self.eventual_opened: Event[[]] = Event()
        """The node has begun to serve eventual databases, which it did not at startup."""
        self.message_failed: Event[[]] = Event()
        """The handler of a peer message raised, so part of the message may be lost although the link is still up."""
        self.messages = PeerRouter(self.message_failed.emit)
        """The messages that the server layers of the members exchange."""
