"""Catches exceptions in observers, so that a faulty observer cannot fail the log entry being applied.

An observer is a hook that runs while an entry is applied and reports data changes to clients.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from raftkv.commands.registry import Argv, Context
from raftkv.machine.runner import Observer
from raftkv.server.telemetry import containment
from raftkv.store.keyspace import EVERY_KEY


class ContainedObserver:
    """Wraps an :class:`Observer`, a hook that reports data changes to clients, and catches its exceptions.

    An observer may be active on only some replicas. An uncaught exception would fail a log entry on those replicas
    while the entry succeeds on the rest. ``on_failure`` runs in the middle of a command, so it must not touch the state
    machine.
    """

    def __init__(self, observer: Observer, on_failure: Callable[[], None] = lambda: None) -> None:
        self._observer = observer
        self._on_failure = on_failure

    def prefixes(self) -> Mapping[int, Iterable[bytes]]:
        try:
            return self._observer.prefixes()
        except Exception as error:  # noqa: BLE001 -- observing every key is always correct
            containment.handle("listener", error)
            return EVERY_KEY

    def begin(self) -> None:
        self._call(self._observer.begin)

    def changed(self, database: int, key: bytes) -> None:
        self._call(self._observer.changed, database, key)

    def end(self, context: Context, argv: Argv) -> None:
        self._call(self._observer.end, context, argv)

    def all_changed(self, database: int, keys: Iterable[bytes]) -> None:
        self._call(self._observer.all_changed, database, keys)

    def replaced(self) -> None:
        self._call(self._observer.replaced)

    def _call(self, method: Callable[..., None], *arguments: object) -> None:
        try:
            method(*arguments)
        except Exception as error:  # noqa: BLE001 -- must not reach apply
            containment.handle("listener", error)
            self._on_failure()
