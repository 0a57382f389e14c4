"""The value behind a vector set key."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from sortedcontainers import SortedList

from raftkv.util.undo import Journaled
from raftkv.vectors.layout import Layout, Space

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from raftkv.vectors.graph import Graph

ATTRIBUTE_BYTES_MAX: Final = 1024 * 1024


class VectorSet(Journaled):
    """Named vectors with optional attributes. The order of the dicts differs between replicas, so no reply may
    reveal it.
    """

    __slots__ = ("__weakref__", "attributes", "graphs", "layout", "names", "records", "text_bytes")

    def __init__(self, layout: Layout, records: dict[bytes, bytes], attributes: dict[bytes, bytes]) -> None:
        super().__init__()
        self.layout = layout
        self.records = records
        self.attributes = attributes
        """The attributes of the elements that have any. They are usually JSON, but are not validated."""
        self.names = SortedList(records)
        self.text_bytes = sum(map(len, records)) + sum(map(len, attributes.values()))
        """The total length of the names and attributes."""
        self.graphs: list[Graph] = []
        """This node's search graph, if it has one, followed by any replacement that is being built."""

    def __len__(self) -> int:
        return len(self.records)

    @property
    def space(self) -> Space:
        return self.layout.space

    def graph_rows(self, records: Sequence[bytes]) -> NDArray[Any]:
        """Return the components of some records, as the graph takes them."""
        from raftkv.vectors.records import components

        return components(self.layout, records)

    def copy(self) -> VectorSet:
        """Return a copy without the search graph."""
        return VectorSet(self.layout, self.records.copy(), self.attributes.copy())

    def _keep(self, before: dict[bytes, Any], name: bytes) -> None:
        if name not in before:
            record = self.records.get(name)
            indexed = [graph for graph in self.graphs if name not in graph.pending]
            before[name] = None if record is None else (record, self.attributes.get(name, b""), indexed)

    def _restore(self, before: dict[bytes, Any], /) -> None:
        for name, old in before.items():
            if name in self.records:  # put() would keep an equal record, but a graph knows the old one by its identity
                self.remove(name)
            if old is not None:
                record, attributes, indexed = old
                self.put(name, record)
                self.set_attributes(name, attributes)
                for graph in indexed:
                    graph.pending.pop(name, None)

    def put(self, name: bytes, record: bytes) -> bool:
        """Add an element or replace its vector. Return whether it is new."""
        if self._before is not None:
            self._keep(self._before, name)
        previous = self.records.get(name)
        if record != previous:
            self.records[name] = record
            for graph in self.graphs:
                graph.pending[name] = record
        if previous is None:
            self.names.add(name)
            self.text_bytes += len(name)
        return previous is None

    def set_attributes(self, name: bytes, text: bytes) -> None:
        """Replace the attributes of an existing element. An empty text removes them."""
        if self._before is not None:
            self._keep(self._before, name)
        self.text_bytes += len(text) - len(self.attributes.pop(name, b""))
        if text:
            self.attributes[name] = text

    def remove(self, name: bytes) -> None:
        """Remove an existing element."""
        self.set_attributes(name, b"")
        del self.records[name]
        self.names.remove(name)
        self.text_bytes -= len(name)
        self._forget_if_new(name)
        for graph in self.graphs:
            graph.pending.pop(name, None)
