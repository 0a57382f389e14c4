"""The hash type in Python."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import islice
from sys import getsizeof

from raftkv.fast.containers.rows import Rows
from raftkv.fast.plain_accounting import measure_strings


def names_at(names: Collection[bytes], positions: Sequence[int]) -> list[bytes]:
    """Return the names at ``positions``, which must exist."""
    listed = list(islice(names, max(positions, default=-1) + 1))
    return [listed[at] for at in positions]


class HashValue(Rows[bytes]):
    """The fields of a hash, in insertion order. In C, its added queries do not visit the other fields."""

    __slots__ = ()

    names_at = names_at

    def items_at(self, positions: Sequence[int], /) -> list[tuple[bytes, bytes]]:
        """Like :meth:`names_at`, with the values."""
        return [(name, self[name]) for name in names_at(self, positions)]

    def update(self, changes: Mapping[bytes, bytes]) -> None:  # type: ignore[override]  # the form that C offers
        """Set fields. This is the only way to add one."""
        if self._log is None and self._crc_index is None and self._positions is None:
            super().update(changes)
        else:
            for name, value in changes.items():
                Rows.set_row(self, name, value)

    def copy(self) -> HashValue:
        """Return an independent hash with the same fields in the same order."""
        return HashValue(self)

    def memory(self, samples: int) -> int:
        """Return the bytes in use, extrapolated from ``samples`` fields (0 for all). The C type needs no samples."""
        return getsizeof(self) + measure_strings(self, samples) + measure_strings(self.values(), samples)
