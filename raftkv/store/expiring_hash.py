"""A hash in which some fields have a TTL.

A hash without field TTLs is a ``HashValue``, which the fast path handles. It becomes an :class:`ExpiringHash` with its
first field TTL, and a plain hash again when it loses the last (:meth:`raftkv.store.keyspace.Database.update_hash`).

Like an expired key, an expired field stays stored until a log entry removes it. :class:`LiveFields` hides it meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import filterfalse
from typing import Any, Final

from raftkv.fast import HashValue, ZSet
from raftkv.fast.containers.hashes import names_at
from raftkv.util.undo import Journaled, UndoLog

DEADLINE_MAX_MS: Final = (1 << 46) - 1
"""The latest field deadline that Redis accepts, in the year 4199."""
_PACKED_MAX: Final = 512
"""The most deadlines that the C extension keeps without an index."""
_SCANNED_MAX: Final = 16
"""Among this many deadlines, the earliest is found too quickly to be worth the memory of an integer."""


def shifted_deadline(at_ms: int, shift_ms: int, latest_ms: int = (1 << 63) - 1) -> int:
    """Return the deadline of a key or field on a shard whose time is ``shift_ms`` ahead."""
    return max(1, min(at_ms + shift_ms, latest_ms))


class _Deadlines(Mapping[bytes, int]):
    """A view of the scores of a sorted set as integers."""

    __slots__ = ("_order",)

    def __init__(self, order: ZSet) -> None:
        self._order = order

    def __getitem__(self, name: bytes) -> int:
        if (score := self._order.score(name)) is None:
            raise KeyError(name)
        return int(score)

    def get(self, name: bytes, default: Any = None) -> Any:
        return default if (score := self._order.score(name)) is None else int(score)

    def __contains__(self, name: object) -> bool:
        return name in self._order

    def __len__(self) -> int:
        return len(self._order)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._order.scores)


class ExpiringHash(Journaled):
    """The fields of a hash and their deadlines. ``len`` includes expired fields.

    Callers may add fields to ``fields`` and change their values. All other changes must go through the methods.
    """

    __slots__ = ("_first_ms", "_order", "fields")

    def __init__(self, fields: HashValue, deadlines: dict[bytes, int]) -> None:
        super().__init__()
        self.fields = fields
        self._order = ZSet.queue(deadlines)
        """The fields that have a deadline, ordered by (deadline, name). A score holds a deadline exactly."""
        self._first_ms = 0
        """The earliest deadline, or 0 if it has to be found. Each read needs it, and a packed set is scanned for it."""

    @property
    def deadlines(self) -> Mapping[bytes, int]:
        """The deadline of each field that has one, in ms since the epoch."""
        return _Deadlines(self._order)

    def deadlines_for_walk(self) -> Mapping[bytes, int]:
        """Like ``deadlines``, for looking up every field. Packed ones are copied, or each lookup would scan them."""
        if len(self._order) > _PACKED_MAX:
            return self.deadlines
        scores = self._order.scores
        return dict(zip(scores, map(int, scores.values()), strict=True))

    def memory(self, samples: int) -> int:
        """Return the bytes of the fields and the deadlines in this process."""
        return self.fields.memory(samples) + self._order.memory(samples)

    def __len__(self) -> int:
        return len(self.fields)

    def copy(self) -> ExpiringHash:
        """Return an independent copy."""
        copied = ExpiringHash(self.fields.copy(), {})
        copied._order = self._order.copy()
        return copied

    def shifted(self, shift_ms: int) -> ExpiringHash:
        """Return a hash that shares these fields, with ``shift_ms`` added to each deadline."""
        deadlines = self.deadlines_for_walk().items()
        shifted = {name: shifted_deadline(at_ms, shift_ms, DEADLINE_MAX_MS) for name, at_ms in deadlines}
        return ExpiringHash(self.fields, shifted)

    def simplified(self) -> ExpiringHash | HashValue:
        """Return this hash, or its ``fields`` if no field has a deadline."""
        return self if self._order else self.fields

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

    def _note_removal(self, name: bytes, at_ms: float) -> None:
        if at_ms == self._first_ms:
            self._first_ms = 0
        if self._before is not None:
            self._before.setdefault(name, int(at_ms))
            self._forget_if_new(name)

    # ---------------------------------------------------------------- expiry
    @property
    def first_ms(self) -> int:
        """The earliest deadline."""
        first_ms = self._first_ms or int(self._order.at(0)[1])
        if len(self._order) > _SCANNED_MAX:
            self._first_ms = first_ms
        return first_ms

    def count_expired(self, now_ms: int) -> int:
        """Return the number of fields that have expired by ``now_ms``."""
        return 0 if 0 <= now_ms < self._first_ms else self._order.count_up_to(now_ms)

    def last_expiry_ms(self, now_ms: int) -> int:
        """Return the latest deadline that is not after ``now_ms``. Some field must have expired."""
        return int(self._order.at(self.count_expired(now_ms) - 1)[1])

    def has_live_fields(self, now_ms: int) -> bool:
        """Return whether any field is left at ``now_ms``."""
        return len(self._order) < len(self.fields) or self.count_expired(now_ms) < len(self.fields)

    def remove_expired(self, now_ms: int, limit: int) -> int:
        """Remove up to ``limit`` expired fields, in order of (deadline, name), and return their number."""
        count = min(self.count_expired(now_ms), limit)
        for name, at_ms in self._order.pop_span(0, count):
            self.fields.pop(name)
            self._note_removal(name, at_ms)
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
            if not self._order.add(name, at_ms) or at_ms < self._first_ms:
                self._first_ms = 0

    def persist(self, names: Iterable[bytes]) -> None:
        """Remove the deadlines of those fields that have one."""
        for name in names:
            if (at_ms := self._order.score(name)) is not None:
                self._order.remove(name)
                self._note_removal(name, at_ms)

    def remove(self, names: Collection[bytes]) -> None:
        """Remove those fields that exist."""
        self.persist(names)
        for name in names:
            self.fields.pop(name, None)


class LiveFields(Mapping[bytes, bytes]):
    """A view of the unexpired fields of a hash that has expired ones. It is valid until the hash changes.

    Whenever a result depends on a field having expired, ``observe`` is called with the deadline.
    """

    __slots__ = ("_deadlines", "_hash", "_now_ms", "_observe")

    def __init__(self, value: ExpiringHash, now_ms: int, observe: Callable[[int], None]) -> None:
        self._hash, self._now_ms, self._observe = value, now_ms, observe
        self._deadlines = value.deadlines

    def __getitem__(self, name: bytes) -> bytes:
        if self._is_expired(name):
            self._observe(self._deadlines[name])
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
        at_ms = self._deadlines.get(name)
        return at_ms is not None and at_ms <= self._now_ms
