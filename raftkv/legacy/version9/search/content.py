"""Selects the fields that FT.SEARCH returns."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from raftkv.commands.json.args import serialize_metered
from raftkv.documents.document import Document
from raftkv.documents.paths import Path, parse_paths
from raftkv.indexes.search_index import SearchIndex
from raftkv.versions import V8
from raftkv.work import BYTES_PER_UNIT, WorkBudget


class Projection:
    """Selects what RETURN names, or else the named distances and the whole document."""

    def __init__(
        self,
        index: SearchIndex,
        returned: Mapping[bytes, bytes] | None,
        distances: Mapping[bytes, Mapping[bytes, float]],
        work: WorkBudget,
    ) -> None:
        self._work = work
        self._is_whole = returned is None
        self._distances: dict[bytes, Mapping[bytes, float]] = {}
        self._fields: dict[bytes, bytes] = {}
        self._paths: dict[bytes, Path] = {}
        for name, source in ({alias: alias for alias in distances} if returned is None else returned).items():
            field = index.fields[source].field if source in index.fields else None
            if source in distances:
                self._distances[name] = distances[source]
            elif not index.schema.on_json:
                self._fields[name] = source if field is None else field.identifier
            elif field is not None and field.path is not None:
                self._paths[name] = field.path
            elif source.startswith(b"$"):
                (self._paths[name],) = parse_paths([source], work, V8)

    def of(self, key: bytes, load: Callable[[bytes], Any]) -> dict[bytes, bytes]:
        """Return the fields of one result. A field that the document lacks is left out."""
        found = {name: b"%.12g" % by_key[key] for name, by_key in self._distances.items() if key in by_key}
        if self._is_whole:
            value = load(key)
            whole = {b"$": value.text()} if type(value) is Document else value
            found |= {name: text for name, text in whole.items() if name not in found}
        elif self._fields:
            value = load(key)
            found |= {name: value[source] for name, source in self._fields.items() if source in value}
        elif self._paths:
            box = load(key).open()
            found |= {name: text for name, path in self._paths.items() if (text := self._at(box, path)) is not None}
        size = sum(map(len, found)) + sum(map(len, found.values()))
        self._work.spend(len(found) + len(self._fields) + size // BYTES_PER_UNIT)
        return found

    def _at(self, box: list[Any], path: Path) -> bytes | None:
        """Return the first value at ``path``: a string as it is, a boolean as 1 or 0, and anything else as JSON."""
        locations = path.find(box, self._work)
        value = locations[0].value if locations else None
        if value is None:
            return None
        if path.segments and isinstance(value, str | bool):
            return value.encode(errors="surrogatepass") if isinstance(value, str) else b"%d" % value
        return serialize_metered(value, self._work)
