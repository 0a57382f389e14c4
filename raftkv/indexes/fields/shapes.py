"""The index of a GEOSHAPE field."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any, Final

from raftkv.errors import CommandError, module_error
from raftkv.geo import wkt
from raftkv.geo.relations import Geometry, Polygon, Spend, contains, geometry_of, intersect
from raftkv.geo.wkt import BOX, Figure, InvalidShapeError
from raftkv.indexes.fields.base import VALUE_BYTES, FieldIndex, InvalidValueError
from raftkv.indexes.fields.geo import sort_text, utf8
from raftkv.indexes.schema import FLAT, Field
from raftkv.vectors.table import Table
from raftkv.work import BYTES_PER_UNIT, UNLIMITED, WorkBudget

_FIGURE_BYTES: Final = 500
_VERTEX_SIZE: Final = 200
"""What a vertex adds to :meth:`FieldIndex.size_of`."""
_PARSING_STEPS: Final = 30
_VALIDATION_STEPS: Final = 120
"""The most steps per vertex that checking a document's polygon may take. An ordinary one takes 25 to 50."""
_CHECKING_STEPS: Final = 50
_BOXES_PER_STEP: Final = 32


class ShapeIndex(FieldIndex):
    """A GEOSHAPE field. A query scans the bounding boxes, and compares only the shapes whose boxes allow a match."""

    def __init__(self, field: Field) -> None:
        super().__init__(field)
        self._is_spherical = field.coordinates != FLAT
        self.figures: dict[bytes, Figure] = {}
        self._boxes = Table(BOX.size)

    def size_of(self, values: Sequence[Figure]) -> int:
        return sum([_VERTEX_SIZE * figure.vertex_count for figure in values])

    def checking_steps(self, source: Any) -> int:
        path = self.field.path
        found = [] if path is None else path.find(source, WorkBudget(UNLIMITED, None))
        text = source.get(self.field.identifier) if path is None else found[0].value if found else None
        if not isinstance(text, str | bytes):
            return 0
        commas = text.count(",") if isinstance(text, str) else text.count(b",")
        return _CHECKING_STEPS * min(commas, wkt.VERTICES_MAX)

    def _from_hash(self, raw: bytes) -> Sequence[Figure]:
        try:
            figure = wkt.parse(raw, is_spherical=self._is_spherical)
            work = WorkBudget(UNLIMITED, None)
            work.left = _VALIDATION_STEPS * (figure.vertex_count + 200) + 1
            _validated(figure, work.spend)
        except InvalidShapeError as error:
            raise InvalidValueError(f"Error indexing geoshape: {error}") from None
        except CommandError:
            raise InvalidValueError("Error indexing geoshape: too many edges are close together; simplify it") from None
        return (figure,)

    def _from_json(self, found: list[Any]) -> Sequence[Figure]:
        texts = [value for value in found if value is not None]
        if len(texts) > 1 or (texts and type(texts[0]) is not str):
            raise InvalidValueError("a GEOSHAPE field holds one string")
        return self._from_hash(utf8(texts[0][: wkt.TEXT_BYTES_MAX + 1])) if texts else ()

    def set_values(self, key: bytes, values: Sequence[Figure]) -> None:
        self.document_bytes += _bytes_of(values[0] if values else None) - _bytes_of(self.figures.pop(key, None))
        if values:
            self.figures[key] = values[0]
        self._boxes.replace(key, [figure.box for figure in values])

    def has(self, key: bytes) -> bool:
        return key in self.figures

    def sort_value(self, key: bytes, load: Callable[[bytes], Any]) -> bytes | None:
        return sort_text(self.field, load(key)) if key in self.figures else None

    def related(self, relation: str, text: bytes, keys: Collection[bytes] | None, work: WorkBudget) -> set[bytes]:
        """Return those of ``keys`` whose shape is WITHIN, CONTAINS, INTERSECTS or is DISJOINT from the shape ``text``.

        Raises CommandError.
        """
        work.spend(min(len(text), wkt.TEXT_BYTES_MAX) // BYTES_PER_UNIT)
        work.spend(_PARSING_STEPS * min(1 + text.count(b",", 0, wkt.TEXT_BYTES_MAX), wkt.VERTICES_MAX))
        try:
            figure = wkt.parse(text, is_spherical=self._is_spherical)
            query = _validated(figure, work.spend)
        except InvalidShapeError as error:
            raise module_error(f"Error querying geoshape index: {error}") from None
        found = set()
        for key in self._near(figure, keys, work):
            shape = geometry_of(self.figures[key], work.spend)
            if relation in ("WITHIN", "CONTAINS"):
                is_match = contains(query, shape) if relation == "WITHIN" else contains(shape, query)
            else:
                is_match = intersect(query, shape)
            if is_match:
                found.add(key)
        if relation != "DISJOINT":
            return found
        work.spend(len(self.figures if keys is None else keys) // 4)
        return {key for key in (self.figures if keys is None else keys) if key in self.figures} - found

    def _near(self, figure: Figure, keys: Collection[bytes] | None, work: WorkBudget) -> list[bytes]:
        """Return those of ``keys`` whose box meets that of ``figure``."""
        work.spend(len(self._boxes) // _BOXES_PER_STEP)
        near = [self._boxes.rows[at].key for at in _overlapping(self._boxes, BOX.unpack(figure.box))]
        work.spend(len(near) // 4)
        return near if keys is None else [key for key in near if key in keys]


def _overlapping(table: Table, box: Sequence[float]) -> list[int]:
    import numpy as np

    boxes = np.frombuffer(table.buffer, "<f8").reshape(-1, 6)
    positions = np.flatnonzero((boxes[:, 0] <= box[3]) & (boxes[:, 3] >= box[0]))
    boxes = boxes[positions]
    found: list[int] = positions[((boxes[:, :3] <= box[3:]) & (boxes[:, 3:] >= box[:3])).all(axis=1)].tolist()
    return found


def _validated(figure: Figure, spend: Spend) -> Geometry:
    geometry = geometry_of(figure, spend)
    if isinstance(geometry, Polygon):
        geometry.validate()
    return geometry


def _bytes_of(figure: Figure | None) -> int:
    return 0 if figure is None else _FIGURE_BYTES + sum([VALUE_BYTES + len(ring) for ring in figure.rings])
