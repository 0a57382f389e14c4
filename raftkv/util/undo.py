"""The undo log of a savepoint (:mod:`raftkv.store.database.savepoint`), to which values append the inverse of their changes."""

from __future__ import annotations

from collections.abc import Callable, Collection
from operator import attrgetter
from typing import Any, ClassVar, Final, TypeAlias, TypeVar

UndoLog: TypeAlias = list[tuple[Any, ...]]
"""Each step is a function, followed by its arguments."""
_F = TypeVar("_F", bound=Callable[..., None])
_MERGES: Final[dict[Callable[..., None], Callable[..., None]]] = {}


def undo(log: UndoLog, length: int) -> None:
    """Take the steps beyond ``length``, newest first. A step may use ordinary mutators: what they log is dropped."""
    while (last := len(log) - 1) >= length:
        function, *args = log[last]
        function(*args)
        del log[last:]


def merge(steps: UndoLog) -> None:
    """Leave a value as if the ``save`` that appended ``steps`` had not been called. The caller then drops them.

    Copies need nothing. The changes that were logged since pass to the previous ``save``, if that was logging.
    """
    for step in reversed(steps):
        if (function := _MERGES.get(step[0])) is not None:
            function(*step[1:])


def merges(step: Callable[..., None]) -> Callable[[_F], _F]:
    """Declare what :func:`merge` calls for a step with which logging begins. It gets the step's arguments."""

    def declare(function: _F) -> _F:
        _MERGES[step] = function
        return function

    return declare


def save_item(log: UndoLog, items: dict[Any, Any], key: object) -> None:
    """Append the step that returns one key of a dict to its present value, or removes it."""
    log.append((items.__setitem__, key, items[key]) if key in items else (items.pop, key, None))


def take_attributes(value: object, saved: object) -> None:
    """Give ``value`` the attributes of ``saved``, an object of the same class that is not used afterwards."""
    for name in _slots(type(value)):
        setattr(value, name, getattr(saved, name))
    if hasattr(value, "__dict__"):
        value.__dict__ = saved.__dict__


def _slots(kind: type) -> list[str]:
    return [name for base in kind.__mro__ for name in getattr(base, "__slots__", ()) if not name.startswith("__")]


class Journaled:
    """The base class of a large value, or a piece of one, that is saved without being copied.

    :meth:`save` remembers what each slot refers to, except for the slots that the subclass declares as ``unsaved``. What
    changes in place is divided into *parts*, such as the elements of a set. Before a subclass changes a part, it enters
    the old state in ``_before``, unless the part is there already. So a loop of edits keeps at most one copy of the value.
    """

    __slots__ = ("_before",)
    _saved_slots: ClassVar[list[str]]
    _read_slots: ClassVar[Callable[[Any], tuple[Any, ...]]]

    def __init_subclass__(cls, unsaved: Collection[str] = ()) -> None:
        cls._saved_slots = [name for name in _slots(cls) if name not in unsaved]
        cls._read_slots = attrgetter(*cls._saved_slots)

    def __init__(self) -> None:
        self._before: dict[Any, Any] | None = None
        """Each changed part as it was at the latest ``save``, with None for a new one. It is None unless logging."""

    def save(self, log: UndoLog) -> bool:
        """See :meth:`raftkv.store.value_types.base.ValueType.save`."""
        before: dict[Any, Any] = {}
        log.append((Journaled._undo, self, before, type(self)._read_slots(self)))
        self._before = before
        return True

    def stop_logging(self) -> None:
        self._before = None

    def _forget_if_new(self, part: object) -> None:
        """Call this after removing a part that is in ``_before``. One that has come and gone needs no undoing."""
        if self._before is not None and self._before[part] is None:
            del self._before[part]

    def _restore(self, before: dict[Any, Any], /) -> None:
        """Put the old parts back. Logging is off meanwhile, and the slots are restored afterwards."""

    def _undo(self, before: dict[Any, Any], slots: tuple[Any, ...]) -> None:
        self._before = None
        self._restore(before)
        for name, content in zip(self._saved_slots, slots, strict=True):
            setattr(self, name, content)

    @merges(_undo)
    def _merge(self, before: dict[Any, Any], slots: tuple[Any, ...]) -> None:
        self._before = slots[self._saved_slots.index("_before")]
        if self._before is not None:
            self._merge_parts(self._before, before)

    def _merge_parts(self, earlier: dict[Any, Any], later: dict[Any, Any], /) -> None:
        for part, old in later.items():
            earlier.setdefault(part, old)
