"""Redis keyspace notifications, derived from the commands in the log.

Each node notifies its own clients while it applies the log, so nothing is sent between nodes. The events of a command
follow from its declaration (:mod:`raftkv.commands.events`) and from the keys that it changed. While notifications are
unused, they cost nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from raftkv.commands.events import EVICTED, EXPIRED, default_event, emits
from raftkv.commands.registry import TABLE, Argv, Context
from raftkv.commands.traits import Event, KeyRef, Write
from raftkv.store.keyspace import Keyspace

Notify: TypeAlias = Callable[[str, bytes, int, bytes], None]
"""Called with (class, event, database, key)."""

_DEFAULT_RULE: Final = emits()


@dataclass
class KeyspaceNotifier:
    """Emits keyspace notifications on one node. Implements :class:`raftkv.machine.runner.Observer`."""

    keyspace: Callable[[], Keyspace]
    notify: Notify
    _changed: dict[KeyRef, None] = field(default_factory=dict)
    _running: bool = False

    def changed(self, database: int, key: bytes) -> None:
        if self._running:
            self._changed[database, key] = None
        else:  # a change between commands is an expiry
            self.notify(EXPIRED, b"expired", database, key)

    def replaced(self) -> None:
        """Do nothing: installing a snapshot emits no events."""

    def concerns(self, _raw: object) -> bool:
        return True

    def begin(self) -> None:
        """Start collecting the keys that the next command changes."""
        self._running = True
        self._changed.clear()

    def end(self, context: Context, argv: Argv) -> None:
        """Emit the events for the command that has just run."""
        self._running = False
        if self._changed:
            for event_class, event, (database, key) in self._events_for(argv, list(self._changed), context.db_index):
                self.notify(event_class, event, database, key)

    def _exists(self, key: KeyRef) -> bool:
        return self.keyspace().databases[key[0]].raw(key[1]) is not None

    def _events_for(self, argv: Argv, changed: list[KeyRef], db_index: int) -> Iterable[Event]:
        name = argv[0].upper()
        if name == b"EVICTED":  # not a command: see raftkv.machine.memory
            return [(EVICTED, b"evicted", key) for key in changed]
        command = TABLE[name]
        if command.subcommands:
            command = command.subcommands[argv[1].upper()]
        rule = command.events or _DEFAULT_RULE
        return rule(Write(argv, db_index, changed, self._exists, *default_event(command)))
