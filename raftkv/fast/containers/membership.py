"""The intersection and difference of sets and sorted sets, in Python. ``membership.c`` has them in C."""

from __future__ import annotations

from typing import Any

from raftkv.util.chunking import unique


def select_members(first: Any, others: list[Any], is_common: bool, /) -> bytes:
    """Return a byte for each member of ``first``, in insertion order: 1 if it is selected, and otherwise 0.

    With ``is_common``, the members that all ``others`` have are selected. Without it, those that none has.
    """
    members = getattr(first, "scores", first)
    if is_common:  # this needs little memory, as counting an intersection asks no budget
        marks = b"\1" * len(members)
        for other in others:
            if 1 in marks:
                marks = bytes(mark and member in other for mark, member in zip(marks, members, strict=True))
        return marks
    rest = unique(members)
    for other in others:
        if len(other) >= len(rest):
            rest = {member: None for member in rest if member not in other}
        else:
            for member in getattr(other, "scores", other):
                rest.pop(member, None)
    return bytes(member in rest for member in members)
