"""Redis keyspace notifications, derived from the commands in the log.

Each node notifies its own clients while it applies the log, so nothing is sent between nodes. The events of a command
follow from its declaration (:mod:`raftkv.commands.events`) and from the keys that it changed. While notifications are
unused, they cost nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from raftkv.commands.events import EVICTED, EXPIRED, default_event, emits
from raftkv.commands.registry import TABLE, Argv, Context
from raftkv.commands.traits import Event, EventRule, KeyRef, Write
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
    _rules: dict[bytes, tuple[EventRule, str, bytes]] = field(default_factory=dict)
    """Caches the rule, default class and default event name of each command that has no subcommands."""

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
            rule, default_class, default_name = self._rules.get(argv[0].upper()) or self._find_rule(argv)
            write = Write(argv, context.db_index, list(self._changed), self._exists, default_class, default_name)
            for event_class, event, (database, key) in rule(write):
                self.notify(event_class, event, database, key)

    def _exists(self, key: KeyRef) -> bool:
        return self.keyspace().databases[key[0]].raw(key[1]) is not None

    def _find_rule(self, argv: Argv) -> tuple[EventRule, str, bytes]:
        name = argv[0].upper()
        if name == b"EVICTED":  # not a command: see raftkv.machine.memory
            return _eviction_events, EVICTED, b"evicted"
        command = TABLE[name]
        if command.subcommands:
            command = command.subcommands[argv[1].upper()]
        found = (command.events or _DEFAULT_RULE, *default_event(command))
        if not command.parent:
            self._rules[name] = found
        return found


def _eviction_events(write: Write) -> list[Event]:
    return [(write.event_class, write.event_name, key) for key in write.changed]
