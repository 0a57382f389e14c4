"""How stored values appear to a schema.

Hash fields and plain strings have no types of their own, so the schema decides: ``42`` is a number where the schema
expects one, and text where it does not. Where it allows both, the number is tried first.
"""

from __future__ import annotations

from collections.abc import Iterator
from collections.abc import Set as AbstractSet
from typing import Any, Final

from raftkv.documents import text
from raftkv.documents.document import Document
from raftkv.errors import CommandError
from raftkv.fast import HashValue
from raftkv.schemas.cost import VISIT_STEPS
from raftkv.schemas.nodes import Node
from raftkv.schemas.violations import Search
from raftkv.store.keyspace import type_name
from raftkv.store.paged_containers import PagedHash
from raftkv.work import WorkBudget

_BOOLEANS: Final = {b"true": True, b"True": True, b"1": True, b"false": False, b"False": False, b"0": False}
_NOT_JSON: Final = object()


class NotJsonError(Exception):
    """A value has no JSON form. The message says why."""


def _parse(raw: bytes, work: WorkBudget) -> Any:
    work.spend(300 + 2 * len(raw) + 30 * (raw.count(b",") + raw.count(b"[")))
    try:
        return text.parse(raw)
    except CommandError:
        return _NOT_JSON


def _typed(raw: bytes, types: AbstractSet[str], work: WorkBudget) -> Any:
    """Return the value of one of ``types`` that ``raw`` spells, or else ``raw`` as a string."""
    if types - {"string"}:
        value = _parse(raw, work)
        kind = text.TYPE_NAMES.get(type(value))
        if kind in {"integer", "number"}:
            if (kind in types or "number" in types) and raw == raw.strip():
                return value
        elif kind in {"array", "object"} and kind in types:
            return value
        if "boolean" in types and raw in _BOOLEANS:
            return _BOOLEANS[raw]
        if "null" in types and "string" not in types and raw in {b"", b"null"}:
            return None
    return _as_text(raw)


def _as_text(raw: bytes) -> str:
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return raw.decode("latin-1")  # binary data, such as an embedding, has one character per byte


def _in_place(node: Node, work: WorkBudget) -> Iterator[Node]:
    work.spend(VISIT_STEPS * node.height)
    yield node
    for child in node.in_place:
        yield from _in_place(child, work)


def _fields(fields: HashValue, root: Node, work: WorkBudget) -> Iterator[tuple[str, bytes, list[Node]]]:
    """Yield the name and value of each field of a hash, with the subschemas that may apply to it."""
    nodes = [*_in_place(root, work)]
    field_steps = VISIT_STEPS * sum(2 + len(node.pattern_properties) for node in nodes)
    byte_steps = sum(node.steps_per_name_byte for node in nodes)
    for field, raw in fields.items():
        work.spend(field_steps + byte_steps * len(field) + len(raw) // 8)
        try:
            name = field.decode()
        except UnicodeDecodeError:
            raise NotJsonError("the names of hash fields must be UTF-8") from None
        yield name, raw, [child for node in nodes for child in node.for_member(name)]


def _types(nodes: list[Node]) -> set[str]:
    return {kind for node in nodes for kind in node.types}


def as_json(value: Any, root: Node, work: WorkBudget) -> Any:
    """Return the JSON form of a stored value, which must not be changed. Raises NotJsonError or LimitError."""
    if type(value) is Document:
        work.spend(value.parsed_bytes)
        return value.open()[0]
    if type(value) in {HashValue, PagedHash}:
        return {name: _typed(raw, _types(nodes), work) for name, raw, nodes in _fields(value, root, work)}
    if (kind := type_name(value)) != "string":
        raise NotJsonError(f"a schema needs a JSON document, a hash or a string, not a {kind}")
    raw = bytes(value)
    parsed = _parse(raw, work)
    if "string" in root.types and type(parsed) is not str and not (parsed is None and "null" in root.types):
        return _typed(raw, root.types, work)
    if parsed is _NOT_JSON:
        raise NotJsonError(f"the value must be JSON in UTF-8, nested at most {text.DEPTH_MAX} deep")
    return parsed


def text_readings(stored: Any, refused: Any, root: Node, work: WorkBudget) -> list[Any]:
    """Return further JSON forms of a value whose :func:`as_json` was refused, with strings where the schema has them
    as an alternative. Raises LimitError.

    Trying every combination of fields would take exponential time. So a hash is read with all such fields as strings,
    and then with only those whose own subschemas favor it.
    """
    if type(stored) is Document:
        return []
    if type(stored) not in {HashValue, PagedHash}:
        return [_as_text(bytes(stored))] if "string" in root.types and type(refused) is not str else []
    accepts, possible, favored = Search(work).accepts, {}, {}
    for name, raw, nodes in _fields(stored, root, work):
        if type(refused[name]) is not str and "string" in _types(nodes):
            string = possible[name] = _as_text(raw)
            if sum(accepts(node, string) - accepts(node, refused[name]) for node in nodes) > 0:
                favored[name] = string
    return [refused | possible, refused | favored] if possible else []
