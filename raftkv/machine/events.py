"""Redis keyspace notifications, derived from the commands in the log.

Each node notifies its own clients while it applies the log, so nothing is sent between nodes. The events of a command
follow from its declaration (:mod:`raftkv.commands.events`) and from the keys that it changed. While notifications are
unused, they cost nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from raftkv.commands.effects import Effect
from raftkv.commands.events import EVICTED, EXPIRED, GENERIC, HASH, NEW, default_event, emits
from raftkv.commands.registry import TABLE, Argv, Context
from raftkv.commands.traits import Event, EventRule, KeyRef, Write
from raftkv.store.keyspace import EVERY_KEY, Keyspace

Notify: TypeAlias = Callable[[str, bytes, int, bytes], None]
"""Called with (class, event, database, key)."""

_DEFAULT_RULE: Final = emits()
_RECREATING: Final = frozenset({b"rename_to", b"copy_to", b"restore"})
"""The events whose key counts as new even if it existed, because Redis deletes it first."""


@dataclass(eq=False)
class KeyspaceNotifier:
    """Emits keyspace notifications on one node. Implements :class:`raftkv.machine.runner.Observer`."""

    keyspace: Callable[[], Keyspace]
    notify: Notify
    reports_new_keys: bool = False
    """Whether to emit ``new`` events."""
    _sizes: list[int] = field(default_factory=list)
    """The number of keys in each database before the latest change. A change that raises it has created a key."""
    _created: dict[KeyRef, None] = field(default_factory=dict)
    _changed: dict[KeyRef, None] = field(default_factory=dict)
    _running: bool = False
    _rules: dict[bytes, tuple[EventRule, str, bytes]] = field(default_factory=dict)
    """Caches the rule, default class and default event name of each command that has no subcommands."""

    def changed(self, database: int, key: bytes) -> None:
        if self._running:
            self._changed[database, key] = None
            if self.reports_new_keys:
                size = self.keyspace().databases[database].size
                if size > self._sizes[database]:
                    self._created[database, key] = None
                self._sizes[database] = size
        elif self.keyspace().removes_fields:
            self.notify(HASH, b"hexpired", database, key)
            if not self._exists((database, key)):
                self.notify(GENERIC, b"del", database, key)
        else:  # any other change between commands is an expiry
            self.notify(EXPIRED, b"expired", database, key)

    def all_changed(self, _database: int, _keys: Iterable[bytes]) -> None:
        """Do nothing: like SWAPDB, creating or dropping a branch emits no events."""

    def replaced(self) -> None:
        """Do nothing: installing a snapshot emits no events."""

    def prefixes(self) -> Mapping[int, Iterable[bytes]]:
        return EVERY_KEY

    def begin(self) -> None:
        """Start collecting the keys that the next command changes."""
        self._running = True
        self._changed.clear()
        if self.reports_new_keys:
            self._sizes = [database.size for database in self.keyspace().databases]
            self._created.clear()

    def end(self, context: Context, argv: Argv) -> None:
        """Emit the events for the command that has just run."""
        self._running = False
        if not self._changed:
            return
        events: Iterable[Event]
        if type(argv) is Effect and argv.cause.events is not None:
            events = [(kind, name, key) for key in self._changed for kind, name in argv.cause.events]
        else:
            rule, default_class, default_name = self._rules.get(argv[0].upper()) or self._find_rule(argv)
            changed = list(self._changed)
            events = rule(
                Write(argv, context.db_index, changed, self._exists, default_class, default_name, context.now_ms)
            )
        for event_class, event, (database, key) in self._with_new_keys([*events]) if self.reports_new_keys else events:
            context.keyspace.after_commit(self.notify, event_class, event, database, key)

    def _with_new_keys(self, events: list[Event]) -> Iterator[Event]:
        """Insert ``new`` before the first event of each created key, or before both events of a renamed or moved key."""
        created = self._created
        created.update((key, None) for _, name, key in events if name in _RECREATING)
        for event in events:
            _, name, key = event
            for new in [*created] if name.endswith(b"_from") else [key] * (key in created):
                del created[new]
                yield NEW, b"new", new
            yield event

    def _exists(self, key: KeyRef) -> bool:
        return self.keyspace().databases[key[0]].stored(key[1]) is not None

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
