"""The index of a GEO field."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from typing import Any, Final

from raftkv.errors import module_error
from raftkv.fast.plain_numbers import LATITUDES, LONGITUDES
from raftkv.geo.geohash import UNITS, Shape, encode_location
from raftkv.indexes.collection import RANKS, SortedIndex
from raftkv.indexes.fields.base import FieldIndex, InvalidValueError, scalars, source_of
from raftkv.indexes.schema import Field, parse_number
from raftkv.work import UNLIMITED, WorkBudget

_TEXT_BYTES_MAX: Final = 128
_SEPARATOR: Final = re.compile(rb"[, ]")
_QUERY_STEPS: Final = 300
_LOCATIONS_PER_STEP: Final = 2


def utf8(text: str) -> bytes:
    """Return a JSON string as a hash would hold it."""
    return text.encode("utf-8", "surrogatepass")


def sort_text(field: Field, value: Any) -> bytes | None:
    """Return the first string of a field in a hash or document. Redis sorts locations and shapes as text."""
    source = source_of(value, on_json=field.path is not None)
    if field.path is None:
        raw: bytes | None = source.get(field.identifier)
        return raw
    found = scalars([location.value for location in field.path.find(source, WorkBudget(UNLIMITED, None))])
    return utf8(found[0]) if found else None


def _is_on_map(longitude: float, latitude: float) -> bool:
    return LONGITUDES[0] <= longitude <= LONGITUDES[1] and LATITUDES[0] <= latitude <= LATITUDES[1]


def _in_grid(longitude: float, latitude: float) -> tuple[float, float]:
    """Move a location on the map's eastern or northern edge, which is in no cell, by a fraction of a millimetre."""
    return min(longitude, LONGITUDES[1] - 1e-9), min(latitude, LATITUDES[1] - 1e-9)


class GeoIndex(FieldIndex):
    """A GEO field. Its values are geohashes, as in a sorted set, so a query reads a few ranges of them."""

    def __init__(self, field: Field) -> None:
        super().__init__(field)
        self._sorted = SortedIndex()

    def size_of(self, values: Sequence[int]) -> int:
        return 32 * len(values)

    def _from_hash(self, raw: bytes) -> Sequence[int]:
        if len(raw) > _TEXT_BYTES_MAX:
            raise InvalidValueError(f"Geo string cannot be longer than {_TEXT_BYTES_MAX} bytes")
        # Redis reads an empty number as 0.
        numbers = [parse_number(part.lstrip()) if part else 0.0 for part in _SEPARATOR.split(raw, 1)]
        if len(numbers) != 2 or numbers[0] is None or numbers[1] is None:
            raise InvalidValueError("Invalid geo string")
        if not _is_on_map(numbers[0], numbers[1]):
            raise InvalidValueError(f"Invalid geo coordinates: {numbers[0]:f}, {numbers[1]:f}")
        return (encode_location(_in_grid(numbers[0], numbers[1])),)

    def _from_json(self, found: list[Any]) -> Sequence[int]:
        texts = scalars(found)
        if not {str}.issuperset(map(type, texts)):
            raise InvalidValueError("Invalid geo string")
        return [self._from_hash(utf8(text[: _TEXT_BYTES_MAX + 1]))[0] for text in texts]

    def set_values(self, key: bytes, values: Sequence[int]) -> None:
        self._sorted.set_values(key, values)
        self.document_bytes = self._sorted.memory

    def has(self, key: bytes) -> bool:
        return key in self._sorted.by_key

    def sort_value(self, key: bytes, load: Callable[[bytes], Any]) -> bytes | None:
        return sort_text(self.field, load(key)) if self.has(key) else None

    def values_of(self, key: bytes) -> list[int]:
        """Return the distinct geohashes of a document."""
        return [score for _, score, _ in self._sorted.by_key.get(key, ())]

    def within(
        self,
        longitude: float,
        latitude: float,
        radius: float,
        unit: str,
        keys: Collection[bytes] | None,
        work: WorkBudget,
    ) -> set[bytes]:
        """Return those of ``keys`` that have a location in a circle. Raises CommandError."""
        metres = UNITS.get(unit.lower().encode())
        if metres is None:
            raise module_error("Invalid GeoFilter unit")
        if not (abs(longitude) <= 180 and abs(latitude) <= 90):
            raise module_error("Invalid GeoFilter lat/lon")
        if not radius > 0:
            raise module_error("Invalid GeoFilter radius")
        work.spend(_QUERY_STEPS)
        if not _is_on_map(longitude, latitude):
            return set()
        circle = Shape((longitude, latitude), metres, radius, radius, circle=True)
        ordered, by_key = self._sorted.entries, self._sorted.by_key
        spans = [[ordered.bisect_left((RANKS[int], score)) for score in cell] for cell in circle.covering_cells()]
        count = sum([stop - start for start, stop in spans])
        if keys is not None and len(keys) < count:
            work.spend(len(keys))
            entries, keys = [entry for key in keys for entry in by_key.get(key, ())], None
            work.spend(len(entries) // _LOCATIONS_PER_STEP)
        else:
            work.spend(count // _LOCATIONS_PER_STEP)
            entries = [entry for start, stop in spans for entry in ordered.islice(start, stop)]
        found = {entries[at][2] for at in circle.positions_inside([entry[1] for entry in entries])}
        return found if keys is None else {key for key in found if key in keys}
