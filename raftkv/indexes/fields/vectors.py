"""The index of a VECTOR field."""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from raftkv.errors import CommandError, module_error
from raftkv.indexes.fields.base import VALUE_BYTES, VALUES_MAX, FieldIndex, InvalidValueError
from raftkv.indexes.schema import Field
from raftkv.vectors import distances, indexing
from raftkv.vectors.matrix import Matrix
from raftkv.vectors.table import Row
from raftkv.work import WorkBudget

if TYPE_CHECKING:
    from raftkv.vectors.graph import Graph

_SCREENED_DIMENSIONS_PER_STEP: Final = 512
_MEASURED_DIMENSIONS_PER_STEP: Final = 128
_LISTED_SHARE_MAX, _PENDING_SHARE_MAX = 0.1, 0.2
"""Beyond these shares of a field, screening all vectors is faster than picking out a filter's or the pending ones."""
_BATCH_KEYS: Final = 1024
_LINKS: Final = 16
_EFFORT_MIN: Final = 50
"""The fewest candidates to take from a graph. Redis's default of 10 misses many neighbours."""
_EFFORT_MAX: Final = 2048
"""The most candidates to take from a graph, which takes about 20 ms."""
_SCREENED_PER_EFFORT: Final = 10
"""The vectors that an exact search handles in the time in which a graph finds one candidate."""
_WIDENING: Final = 4
_ROW_BYTES: Final = 100
"""What a vector takes in the matrix beyond its numbers and the overhead that apply counts."""


class VectorIndex(FieldIndex):
    """A VECTOR field. Searches are exact, except that a read outside the log may use this node's graph."""

    def __init__(self, field: Field, schema_format: int) -> None:
        super().__init__(field)
        assert field.vector is not None
        self.options = options = field.vector
        self._format = schema_format
        tuning = dict(options.tuning)
        self.matrix = Matrix(options.type, options.dim, options.metric, max(_LINKS, int(tuning.get("M", 0))))
        self._effort = int(tuning.get("EF_RUNTIME", tuning.get("SEARCH_WINDOW_SIZE", 0)))

    def __len__(self) -> int:
        return self.matrix.key_count

    @property
    def cache_bytes(self) -> int:
        """The memory that this node uses beyond :attr:`memory`. Nothing replicated may depend on it."""
        graph_bytes = 0 if self.options.algorithm == "FLAT" else indexing.reserved_bytes(self.matrix)
        return _ROW_BYTES * len(self.matrix) + graph_bytes

    # ------------------------------------------------------------ documents
    def size_of(self, values: Sequence[bytes]) -> int:
        return len(values) * self.options.dim // 2 + VALUE_BYTES * max(0, len(values) - 1)

    def _from_hash(self, raw: bytes) -> Sequence[bytes]:
        if len(raw) != self.options.size:
            raise self._invalid(f"Could not add vector with blob size {len(raw)} (expected size {self.options.size})")
        if not distances.is_valid(raw, self.options.type, self.options.dim):
            raise self._invalid()
        return (raw,)

    def _from_json(self, found: list[Any]) -> Sequence[bytes]:
        if len(found) > VALUES_MAX:
            raise InvalidValueError(f"more than {VALUES_MAX} values")
        return [self._packed(numbers) for numbers in found if numbers is not None]

    def _packed(self, numbers: Any) -> bytes:
        if type(numbers) is not list:
            raise self._invalid()
        if len(numbers) != self.options.dim:
            raise self._invalid(
                f"Invalid vector length. Expected {self.options.dim}, got {len(numbers)}"
                if numbers
                else "Empty array for vector field on JSON document"
            )
        if not {int, float}.issuperset(map(type, numbers)):
            at = next(at for at, number in enumerate(numbers) if type(number) not in (int, float))
            raise self._invalid(f"Invalid vector element at index {at}")
        packed = distances.pack(numbers, self.options.type)
        if packed is None:
            raise self._invalid()
        return packed

    def _invalid(self, in_redis: str | None = None) -> InvalidValueError:
        if in_redis is not None and self._format > 1:
            return InvalidValueError(in_redis)
        return InvalidValueError(f"not a vector of {self.options.dim} finite {self.options.type} numbers")

    def set_values(self, key: bytes, values: Sequence[bytes]) -> None:
        self.matrix.replace(key, [*map(self.matrix.prepared, values)])
        self.document_bytes = len(self.matrix) * (VALUE_BYTES + self.options.size)

    def has(self, key: bytes) -> bool:
        return key in self.matrix.records

    def sort_value(self, key: bytes, load: Callable[[bytes], Any]) -> None:  # noqa: ARG002 -- an override
        return None

    def values_of(self, key: bytes) -> list[bytes]:
        """Return the vectors of a document."""
        return [*map(bytes, self.matrix.read(self.matrix.rows_of([key])))]

    def vector_of(self, key: bytes) -> bytes | None:
        """Return the first vector of a document, or None."""
        row = self.matrix.records.get(key)
        return None if row is None else bytes(self.matrix.read([row])[0])

    # ------------------------------------------------------------ queries
    def nearest(
        self,
        vector: bytes,
        k: int,
        keys: Collection[bytes] | None,
        work: WorkBudget,
        *,
        approximate: bool,
        effort: int | None,
    ) -> dict[bytes, float]:
        """Return the distances of the ``k`` nearest of ``keys``, nearest first. Ties go to the lower key.

        ``approximate`` is for reads outside the log: their result and cost may depend on this node. Raises CommandError.
        """
        query = self._query(vector)
        if not k:
            return {}
        candidates = None
        if approximate and (graph := self._graph()) is not None:
            candidates = self._nearest_in(graph, query, k, keys, work, effort or self._effort)
        if candidates is None:
            candidates = self._screen(query, keys, work, k, math.inf)
        self._charge(min(k, len(self), len(self if keys is None else keys)), _MEASURED_DIMENSIONS_PER_STEP, work)
        measured = self.matrix.measure(query, candidates)
        return {key: distance for distance, key in heapq.nsmallest(k, zip(measured.values(), measured, strict=True))}

    def within(
        self,
        vector: bytes,
        radius: float,
        keys: Collection[bytes] | None,
        work: WorkBudget,
        *,
        approximate: bool = False,
    ) -> dict[bytes, float]:
        """Return the distances of those of ``keys`` that are within ``radius``, in no order. See :meth:`nearest`."""
        query = self._query(vector)
        if radius < 0:
            raise module_error(
                f"Error parsing vector similarity query: negative radius ({radius:g}) given in a range query"
            )
        candidates = None
        if approximate and (graph := self._graph()) is not None:
            candidates = self._within_in(graph, query, radius, keys, work)
        if candidates is None:
            candidates = self._screen(query, keys, work, None, radius)
        found: dict[bytes, float] = {}
        remaining = iter(candidates)
        while measured := self.matrix.measure(query, islice(remaining, _BATCH_KEYS)):
            near = {key: distance for key, distance in measured.items() if distance <= radius}
            self._charge(len(near), _MEASURED_DIMENSIONS_PER_STEP, work)
            found |= near
        return found

    def _query(self, vector: bytes) -> bytes:
        options = self.options
        if len(vector) != options.size:
            raise module_error(
                f"Error parsing vector similarity query: query vector blob size ({len(vector)}) does not match "
                f"index's expected size ({options.size})."
            )
        if not distances.is_valid(vector, options.type, options.dim):
            raise CommandError(f"the query vector must consist of finite {options.type} numbers")
        return self.matrix.prepared(vector)

    def _charge(self, vectors: int, dimensions_per_step: int, work: WorkBudget) -> None:
        work.spend(vectors * (1 + self.options.dim // dimensions_per_step))

    def _screen(
        self, query: bytes, keys: Collection[bytes] | None, work: WorkBudget, count: int | None, radius: float
    ) -> set[bytes]:
        """Return the candidates of an exact search. Their number depends on the processor, so it is never charged."""
        rows = self.matrix.rows
        if keys is not None and len(keys) <= _LISTED_SHARE_MAX * len(rows):
            work.spend(len(keys) // 4)
            rows, keys = self.matrix.rows_of(keys), None
        self._charge(len(rows), _SCREENED_DIMENSIONS_PER_STEP, work)
        return self.matrix.screen(query, rows, keys, count, radius)

    # ------------------------------------------------------------ the graph
    def _graph(self) -> Graph | None:
        return None if self.options.algorithm == "FLAT" else indexing.usable_graph(self.matrix, _PENDING_SHARE_MAX)

    def _rounds(
        self, graph: Graph, query: bytes, keys: Collection[bytes] | None, work: WorkBudget, effort: int, count: int
    ) -> Iterator[list[Row]]:
        """Yield ever more of the graph's nearest rows, up to ``count``, while that is faster than an exact search."""
        matrix = self.matrix
        target = matrix.in_space(query)[0]
        while effort <= min(_EFFORT_MAX, len(matrix if keys is None else keys) // _SCREENED_PER_EFFORT):
            self._charge(_SCREENED_PER_EFFORT * effort, _SCREENED_DIMENSIONS_PER_STEP, work)
            yield [*graph.nearest(target, effort, count, matrix.records).values()]
            effort *= _WIDENING

    def _pending(
        self, graph: Graph, query: bytes, keys: Collection[bytes] | None, work: WorkBudget, k: int | None, radius: float
    ) -> set[bytes]:
        self._charge(len(graph.pending), _SCREENED_DIMENSIONS_PER_STEP, work)
        return self.matrix.screen(query, [*graph.pending.values()], keys, k, radius)

    def _nearest_in(
        self, graph: Graph, query: bytes, k: int, keys: Collection[bytes] | None, work: WorkBudget, effort: int
    ) -> set[bytes] | None:
        """Return the candidates of an approximate search, or None if an exact one is better."""
        # The graph's distances differ slightly from ours, so its order is not final.
        wanted = 2 * k
        expected = wanted if keys is None else 2 * wanted * len(self) // max(1, len(keys))
        count = wanted if keys is None and len(self) == len(self.matrix) else _EFFORT_MAX
        for rows in self._rounds(graph, query, keys, work, max(_EFFORT_MIN, effort, expected), count):
            found = [*dict.fromkeys([row.key for row in rows if keys is None or row.key in keys])]
            if len(found) >= wanted:
                return self._pending(graph, query, keys, work, k, math.inf).union(found[:wanted])
        return None

    def _within_in(
        self, graph: Graph, query: bytes, radius: float, keys: Collection[bytes] | None, work: WorkBudget
    ) -> set[bytes] | None:
        """As :meth:`_nearest_in`. A round is enough if most of its rows are too far away."""
        for rows in self._rounds(graph, query, keys, work, max(_EFFORT_MIN, self._effort), _EFFORT_MAX):
            near = self.matrix.screen(query, rows, None, None, radius)
            if 2 * sum([row.key in near for row in rows]) < len(rows):
                found = [key for key in near if keys is None or key in keys]
                return self._pending(graph, query, keys, work, None, radius).union(found)
        return None
