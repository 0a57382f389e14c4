"""Keyspace notifications: publishes the changes that this node applies to its local subscribers."""

from __future__ import annotations

from typing import Final

from raftkv.commands.events import EVICTED, EXPIRED, NEW
from raftkv.config import Settings
from raftkv.machine.events import KeyspaceNotifier
from raftkv.machine.machine import StateMachine
from raftkv.machine.settings import NOTIFICATIONS
from raftkv.server.client_state import ContainedObserver
from raftkv.server.pubsub.service import PubSub
from raftkv.server.runtime import Component

_REMOVALS: Final = frozenset({EXPIRED, EVICTED})
"""The event classes that no command emits."""
_ALL: Final = frozenset("g$lshztd") | _REMOVALS
"""The event classes of ``A``. Events of the class ``m`` (key miss) are never emitted."""


class Notifications(Component):
    """Turns state machine events into ``__keyspace@`` and ``__keyevent@`` messages."""

    def __init__(self, machine: StateMachine, pubsub: PubSub) -> None:
        self._machine = machine
        self._pubsub = pubsub
        self._enabled = frozenset[str]()
        self._notifier = KeyspaceNotifier(lambda: machine.keyspace, self._publish)
        self._events = ContainedObserver(self._notifier)
        self._own = ""
        machine.settings.on_change = self._enable

    def apply_settings(self, settings: Settings) -> None:
        self._own = settings.notify_keyspace_events
        self._enable()

    def _enable(self) -> None:
        """Enable the event classes given in ``notify-keyspace-events``."""
        chosen = frozenset(self._machine.settings.get(NOTIFICATIONS, self._own))
        self._enabled = chosen | _ALL if "A" in chosen else chosen
        classes = self._enabled & {*_ALL, NEW}
        wanted = bool(classes and self._enabled & {"K", "E"})
        self._notifier.reports_new_keys = NEW in chosen
        self._machine.observe(self._events, wanted=wanted, removals_only=classes <= _REMOVALS)

    def _publish(self, kind: str, event: bytes, database: int, key: bytes) -> None:
        if kind in self._enabled:
            if "K" in self._enabled:
                self._pubsub.publish_from_entry(
                    b"PUBLISH", b"__keyspace@%d__:%b" % (database, key), event, relayed=False
                )
            if "E" in self._enabled:
                self._pubsub.publish_from_entry(
                    b"PUBLISH", b"__keyevent@%d__:%b" % (database, event), key, relayed=False
                )
