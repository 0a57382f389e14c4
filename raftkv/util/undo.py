"""The undo log of a savepoint (:mod:`raftkv.store.savepoints`), to which values append the inverse of their changes."""

from __future__ import annotations

from typing import Any, TypeAlias

UndoLog: TypeAlias = list[tuple[Any, ...]]
"""Each step is a function, followed by its arguments."""


def undo(log: UndoLog, length: int) -> None:
    """Take the steps beyond ``length``, newest first. A step may use ordinary mutators: what they log is dropped."""
    while (last := len(log) - 1) >= length:
        function, *args = log[last]
        function(*args)
        del log[last:]


def take_attributes(value: object, saved: object) -> None:
    """Give ``value`` the attributes of ``saved``, an object of the same class that is not used afterwards."""
    for kind in type(value).__mro__:
        for name in getattr(kind, "__slots__", ()):
            if not name.startswith("__"):
                setattr(value, name, getattr(saved, name))
    if hasattr(value, "__dict__"):
        value.__dict__ = saved.__dict__
