"""The rows that pass through a pipeline."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from msgspec import Struct

from raftkv.indexes.expressions.values import Value, format_number, size_of, sort_key
from raftkv.protocol.replies import Reply
from raftkv.work import WorkBudget

ROW_STEPS: Final = 3
"""The cost of creating a row."""
_ARRAY_BYTES_PER_STEP: Final = 16


class Row(Struct, array_like=True, gc=False):
    """A document or a group. Shards send rows to the proxy, so a change of this layout needs a new protocol name."""

    key: bytes
    """The document's key, or the group's position. It breaks ties."""
    values: dict[bytes, Any] = {}
    """What the steps can read. A missing property has no entry."""
    texts: dict[bytes, bytes | None] = {}
    """What the reply shows instead of the value of the same name, or in addition to the values."""
    score: float | None = None
    distance: float | None = None
    rank: Any = None
    """The value by which the command orders the rows of all shards before the first step."""
    payload: bytes | None = None

    def fields(self, columns: Iterable[bytes]) -> dict[bytes, Reply]:
        """Return the row's part of the reply: the ``columns`` that it has, and then its other texts."""
        values, texts = self.values, self.texts
        found = {name: _reply(values.get(name)) for name in columns if name in values or name in texts}
        return found | texts


class Batch(NamedTuple):
    """All rows at one point of a pipeline."""

    total: int
    """The number of results, which includes those that LIMIT leaves out."""
    rows: list[Row]
    is_page: bool = False
    """Whether SORTBY or LIMIT has fixed the total."""


def _reply(value: Value) -> Reply:
    if isinstance(value, float):
        return format_number(value)
    return [*map(_reply, value)] if isinstance(value, list) else value


def key_of(value: Value, work: WorkBudget) -> tuple[Any, ...]:
    """Return the key by which a value is sorted and grouped, and charge for that of an array."""
    if isinstance(value, list):
        work.spend(size_of(value) // _ARRAY_BYTES_PER_STEP)
    return sort_key(value)
