"""A hash in which some fields have a TTL.

A hash without field TTLs is a ``HashValue``, which the fast path handles. It becomes an :class:`ExpiringHash` with its
first field TTL, and a plain hash again when it loses the last (:meth:`raftkv.store.keyspace.Database.update_hash`).

Like an expired key, an expired field stays stored until a log entry removes it. :class:`LiveFields` hides it meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import filterfalse
from typing import Final

from raftkv.fast import HashValue, ZSet
from raftkv.fast.containers.hashes import names_at
from raftkv.util.undo import Journaled, UndoLog

DEADLINE_MAX_MS: Final = (1 << 46) - 1
"""The latest field deadline that Redis accepts, in the year 4199."""


class ExpiringHash(Journaled):
    """The fields of a hash and their deadlines. ``len`` includes expired fields.

    Callers may add fields to ``fields`` and change their values. All other changes must go through the methods.
    """

    __slots__ = ("_order", "deadlines", "fields")

    def __init__(self, fields: HashValue, deadlines: dict[bytes, int]) -> None:
        super().__init__()
        self.fields = fields
        self.deadlines = deadlines
        """The deadline of each field that has one, in ms since the epoch."""
        self._order = ZSet(deadlines)
        """The same, ordered by (deadline, name). A score holds a deadline exactly."""

    def __len__(self) -> int:
        return len(self.fields)

    def copy(self) -> ExpiringHash:
        """Return an independent copy."""
        copied = ExpiringHash(self.fields.copy(), {})
        copied.deadlines, copied._order = self.deadlines.copy(), self._order.copy()
        return copied

    def simplified(self) -> ExpiringHash | HashValue:
        """Return this hash, or its ``fields`` if no field has a deadline."""
        return self if self.deadlines else self.fields

    # ---------------------------------------------------------------- savepoints
    def save(self, log: UndoLog) -> bool:
        self.fields.save(log)
        return super().save(log)

    def stop_logging(self) -> None:
        self.fields.stop_logging()
        super().stop_logging()

    def _restore(self, before: dict[bytes, int | None], /) -> None:
        for name, at_ms in before.items():
            if at_ms is None:
                self.persist([name])
            else:
                self.set_deadline([name], at_ms)

    def _drop_deadline(self, name: bytes) -> None:
        at_ms = self.deadlines.pop(name)
        if self._before is not None:
            self._before.setdefault(name, at_ms)
            self._forget_if_new(name)

    # ---------------------------------------------------------------- expiry
    @property
    def first_ms(self) -> int:
        """The earliest deadline."""
        return int(self._order.at(0)[1])

    def count_expired(self, now_ms: int) -> int:
        """Return the number of fields that have expired by ``now_ms``."""
        return self._order.count_up_to(now_ms)

    def last_expiry_ms(self, now_ms: int) -> int:
        """Return the latest deadline that is not after ``now_ms``. Some field must have expired."""
        return int(self._order.at(self.count_expired(now_ms) - 1)[1])

    def has_live_fields(self, now_ms: int) -> bool:
        """Return whether any field is left at ``now_ms``."""
        return len(self.deadlines) < len(self.fields) or self.count_expired(now_ms) < len(self.fields)

    def remove_expired(self, now_ms: int, limit: int) -> int:
        """Remove up to ``limit`` expired fields, in order of (deadline, name), and return their number."""
        count = min(self.count_expired(now_ms), limit)
        for name, _ in self._order.pop_span(0, count):
            self.fields.pop(name)
            self._drop_deadline(name)
        return count

    def without_expired(self, now_ms: int) -> ExpiringHash | HashValue:
        """Return the hash as it is at ``now_ms``, which may be empty. The caller must not modify it."""
        if self.first_ms > now_ms:
            return self
        copied = self.copy()
        copied.remove_expired(now_ms, len(self))
        return copied.simplified()

    # ---------------------------------------------------------------- change
    def set_deadline(self, names: Iterable[bytes], at_ms: int) -> None:
        """Set the deadline of existing fields."""
        for name in names:
            if self._before is not None:
                self._before.setdefault(name, self.deadlines.get(name))
            self._order.add(name, at_ms)
            self.deadlines[name] = at_ms

    def persist(self, names: Iterable[bytes]) -> None:
        """Remove the deadlines of those fields that have one."""
        for name in names:
            if self._order.remove(name):
                self._drop_deadline(name)

    def remove(self, names: Collection[bytes]) -> None:
        """Remove those fields that exist."""
        self.persist(names)
        for name in names:
            self.fields.pop(name, None)


class LiveFields(Mapping[bytes, bytes]):
    """A view of the unexpired fields of a hash that has expired ones. It is valid until the hash changes.

    Whenever a result depends on a field having expired, ``observe`` is called with the deadline.
    """

    __slots__ = ("_hash", "_now_ms", "_observe")

    def __init__(self, value: ExpiringHash, now_ms: int, observe: Callable[[int], None]) -> None:
        self._hash, self._now_ms, self._observe = value, now_ms, observe

    def __getitem__(self, name: bytes) -> bytes:
        if self._is_expired(name):
            self._observe(self._hash.deadlines[name])
            raise KeyError(name)
        return self._hash.fields[name]

    def __len__(self) -> int:
        self._observe(self._hash.last_expiry_ms(self._now_ms))
        return len(self._hash) - self._hash.count_expired(self._now_ms)

    def __iter__(self) -> Iterator[bytes]:
        return self._live(self._hash.fields)

    def names_at(self, positions: Sequence[int]) -> list[bytes]:
        """Return the names at positions among the unexpired fields."""
        return names_at(self, positions)

    @property
    def stored(self) -> HashValue:
        """All fields, including the expired ones."""
        return self._hash.fields

    def names_by_crc(self, low: int, high: int) -> list[bytes]:
        """Return the unexpired names whose CRC-32 is at least ``low`` and below ``high``."""
        return list(self._live(self._hash.fields.names_by_crc(low, high)))

    def _live(self, names: Iterable[bytes]) -> Iterator[bytes]:
        self._observe(self._hash.last_expiry_ms(self._now_ms))
        return filterfalse(self._is_expired, names)

    def _is_expired(self, name: bytes) -> bool:
        at_ms = self._hash.deadlines.get(name)
        return at_ms is not None and at_ms <= self._now_ms
