"""Reads the documents of search results, and selects the fields that FT.SEARCH returns."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from raftkv.commands.json.args import serialize_metered
from raftkv.documents.budget import BYTES_PER_STEP, WorkBudget
from raftkv.documents.document import Document
from raftkv.documents.paths import Path, parse_paths
from raftkv.fast import HashValue
from raftkv.indexes.search_index import SearchIndex
from raftkv.store.cold import is_cold
from raftkv.store.keyspace import Database
from raftkv.store.read_ahead import ReadAhead
from raftkv.store.value_types.hashes import HASH
from raftkv.store.value_types.json import JSON
from raftkv.versions import V8

_LOAD_STEPS: Final = 2


def loader(
    db: Database, index: SearchIndex, upcoming: Callable[[], Iterable[bytes]], work: WorkBudget
) -> Callable[[bytes], Any]:
    """Return a function from a live key to its document or its hash's live fields.

    Cold values are read in batches, in the order of ``upcoming``, and stay cold.
    """
    cold = ReadAhead(db, JSON if index.schema.on_json else HASH, upcoming)

    def load(key: bytes) -> Any:
        value = db.get_or_stub(key)
        if is_cold(value):
            value = cold.load(key, value)
        if type(value) is Document:
            work.spend(_LOAD_STEPS + value.parsed_bytes // BYTES_PER_STEP)
            return value
        work.spend(_LOAD_STEPS)
        fields = db.live_fields(value)
        if type(fields) is not HashValue:  # a view that hides expired fields
            work.spend(len(value))
            return HashValue(fields)
        return fields

    return load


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
        self._work.spend(len(found) + len(self._fields) + size // BYTES_PER_STEP)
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
