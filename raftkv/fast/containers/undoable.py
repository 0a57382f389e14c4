"""How the containers in Python return to a savepoint."""

from __future__ import annotations

from typing import Any

from raftkv.util.undo import UndoLog


class Undoable:
    """The base class of a container that can restore its contents in place."""

    __slots__ = ()

    def save(self, log: UndoLog, /) -> bool:
        """See :meth:`raftkv.store.value_types.base.ValueType.save`."""
        log.append((self._restore, self._snapshot()))
        return False

    def stop_logging(self) -> None:
        """Stop adding steps to the log of :meth:`save`, if any are being added."""

    def _snapshot(self) -> Any:
        raise NotImplementedError

    def _restore(self, snapshot: Any, /) -> None:
        raise NotImplementedError
