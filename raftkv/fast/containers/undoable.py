"""How the containers in Python return to a savepoint. ``journal.h`` does the same in C."""

from __future__ import annotations

from collections.abc import Sized
from typing import TYPE_CHECKING, Any, Final, cast

from raftkv.util.undo import UndoLog, merges, undo

COPIED_MAX: Final = 64
"""Up to this length, a container is copied when it is saved."""
SPARE_CHANGES: Final = 64
"""A container that has logged this many changes more than it has elements logs one copy instead of further changes."""
UNDO_SLOTS: Final = ("_is_stopped", "_log", "_logged")


class Undoable:
    """The base class of a container that can restore its contents in place.

    While ``_log`` is set, every mutator calls :meth:`_note` before each change. Steps bypass the mutators, which would
    log again, and which the containers of eventual databases override.
    """

    if not TYPE_CHECKING:  # each subclass declares UNDO_SLOTS, because a dict or deque allows no second base with slots
        __slots__ = ()

    _log: UndoLog | None
    """The steps since the latest :meth:`save`. It is None once a copy makes further steps unnecessary."""
    _logged: int
    _is_stopped: bool

    def save(self, log: UndoLog, /) -> bool:
        """See :meth:`raftkv.store.value_types.base.ValueType.save`. Every savepoint must call this before its first
        change, also if the container is already logging. A rollback may follow :meth:`stop_logging`, but only before
        any further change.
        """
        if self._log is None:
            if len(cast("Sized", self)) <= COPIED_MAX:
                log.append((self._restore, self._snapshot()))
                return False
            self._logged = 0
        earlier, self._log, self._is_stopped = self._log, [], False
        log.append((Undoable._undo, self, self._log, earlier))
        return True

    def stop_logging(self) -> None:
        """Stop adding steps to the log of :meth:`save`, if any are being added."""
        self._log, self._is_stopped = None, True

    def _note(self, *step: Any) -> None:
        if self._log is not None:
            self._logged += 1
            if self._logged > len(cast("Sized", self)) + SPARE_CHANGES:
                self._note_copy()
            else:
                self._log.append(step)

    def _note_copy(self) -> None:
        if self._log is not None:
            self._log.append((self._restore, self._snapshot()))
            self._log = None

    def _undo(self, steps: UndoLog, earlier: UndoLog | None) -> None:
        undo(steps, 0)
        self._log = None if self._is_stopped else earlier
        self._finish_undo()

    @merges(_undo)
    def _merge(self, steps: UndoLog, earlier: UndoLog | None) -> None:
        if earlier is not None:
            earlier += steps
        if self._log is not None:
            self._log = earlier

    def _finish_undo(self) -> None:
        """Do what a rollback needs once, after its steps."""

    def _snapshot(self) -> Any:
        raise NotImplementedError

    def _restore(self, snapshot: Any, /) -> None:
        raise NotImplementedError
