"""Turns the text of a JSON Schema into nodes, and refuses what could not be checked within bounds.

The parser knows the keywords of drafts 4 to 2020-12, which do not contradict each other, and enforces all
of them whichever draft ``$schema`` names. Annotations, including ``format``, and unknown keywords are dropped.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Callable
from typing import Any, Final, TypeAlias
from urllib.parse import unquote

from raftkv.documents import text
from raftkv.errors import CommandError, LimitError
from raftkv.schemas import engine, patterns
from raftkv.schemas.cost import NUMBER_STEPS_MAX, number_steps
from raftkv.schemas.dialects import Dialect
from raftkv.schemas.json_errors import syntax_error
from raftkv.schemas.nodes import Assertion, Node, PatternProperty
from raftkv.schemas.wording import escape, quote
from raftkv.work import SCHEMA_SIZE, WorkBudget

SCHEMA_BYTES_MAX: Final = 256 * 1024
DEPTH_MAX: Final = 48
_NODE_STEPS: Final = 2000
_KEYWORD_STEPS: Final = 1000

Location: TypeAlias = tuple[str, ...]

_DRAFTS: Final = re.compile(r"https?://json-schema\.org/(draft-0[467]/|draft/(2019-09|2020-12)/)?schema#?")
_TYPES: Final = tuple(text.TYPE_NAMES.values())
_IN_PLACE: Final = ("not", "if", "then", "else")
_UNEVALUATED: Final = ("unevaluatedProperties", "unevaluatedItems")
_SINGLE: Final = (*_IN_PLACE, "additionalProperties", "propertyNames", "items", "contains", *_UNEVALUATED)
_COMBINATIONS: Final = ("allOf", "anyOf", "oneOf")
_BOUNDS: Final = ("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum")
_COUNTS: Final = tuple(end + what for what in ("Length", "Items", "Properties", "Contains") for end in ("min", "max"))


def _is_number(value: Any) -> bool:
    return type(value) in (int, float)


def _is_names(value: Any) -> bool:
    return type(value) is list and all(type(name) is str for name in value)


def _as_list(value: Any) -> list[Any]:
    return value if type(value) is list else [value]


_ASSERTIONS: Final[dict[str, tuple[Callable[[Any], bool], str]]] = {
    "type": (
        lambda value: value != [] and all(name in _TYPES for name in _as_list(value)),
        f"one or more of {', '.join(_TYPES)}",
    ),
    "const": (lambda _: True, "a value"),
    "enum": (lambda value: type(value) is list, "an array"),
    **dict.fromkeys(_BOUNDS, (_is_number, "a number")),
    "multipleOf": (lambda value: _is_number(value) and value > 0, "a positive number"),
    **dict.fromkeys(
        _COUNTS, (lambda value: _is_number(value) and 0 <= value < 2**63 and not value % 1, "a non-negative integer")
    ),
    "pattern": (lambda value: type(value) is str, "a string"),
    "uniqueItems": (lambda value: type(value) is bool, "true or false"),
    "required": (_is_names, "an array of names, in the schema of the enclosing object"),
    "dependentRequired": (
        lambda value: type(value) is dict and all(map(_is_names, value.values())),
        "an object of arrays of names",
    ),
}
"""The keywords without subschemas, in the order in which they are reported, each with a test of its argument."""


def _error(location: Location, problem: str) -> CommandError:
    pointer = "".join("/" + step.replace("~", "~0").replace("/", "~1") for step in location)
    return CommandError(f"invalid schema at '#{escape(pointer, 200)}': {problem}")


def _modernize(raw: dict[str, Any], location: Location) -> dict[str, Any]:
    """Return a subschema with the keywords of older drafts replaced by their successors."""
    raw = dict(raw)
    if type(raw.get("items")) is list:
        raw["prefixItems"] = raw.pop("items")
        if "additionalItems" in raw:
            raw["items"] = raw["additionalItems"]
    for bound, exclusive in zip(_BOUNDS[:2], _BOUNDS[2:], strict=True):
        if type(raw.get(exclusive)) is bool and raw.pop(exclusive) and bound in raw:
            raw[exclusive] = raw.pop(bound)
    if "dependencies" in raw:
        if type(old := raw["dependencies"]) is not dict or raw.keys() & {"dependentRequired", "dependentSchemas"}:
            raise _error(location, "dependencies must be an object, and excludes its successors dependent*")
        raw["dependentRequired"] = {name: value for name, value in old.items() if type(value) is list}
        raw["dependentSchemas"] = {name: value for name, value in old.items() if type(value) is not list}
    return raw


def _weigh(value: Any) -> int:
    """Return the cost of comparing a constant of the schema with a value of any size."""
    if type(value) is dict:
        return _weigh([*value]) + _weigh([*value.values()])
    if type(value) is list:
        return 30 + sum(map(_weigh, value))
    if type(value) is str:
        return 10 + len(value) // 16
    return NUMBER_STEPS_MAX if _is_number(value) else 10


class _Parser:
    """Parses each subschema once, however often it is referred to."""

    def __init__(self, root: Any, dialect: Dialect) -> None:
        self._dialect = dialect
        self._root = root
        self._nodes: dict[Location, Node] = {}
        self._open: list[Location] = []
        self._work = WorkBudget(SCHEMA_SIZE, None)

    def node(self, raw: Any, location: Location) -> Node:
        if location in self._open:
            raise _error(self._open[-1], "recursive references are not supported; spell out the levels that you need")
        node = self._nodes.get(location)
        if len(self._open) + (node.height if node else 1) > DEPTH_MAX:
            raise _error(location, f"subschemas and references nest at most {DEPTH_MAX} deep")
        if node is None:
            self._open.append(location)
            node = self._nodes[location] = self._parse(raw, location)
            self._open.pop()
        return node

    def _spend(self, node: Node, steps: int) -> None:
        """Count work before it is done: for the node with its references expanded, and for this parser."""
        node.compile_steps += steps
        self._work.charge(steps)
        self._check_size(max(self._work.spent, node.compile_steps))

    def _check_size(self, steps: int) -> None:
        if steps > SCHEMA_SIZE.units:
            raise _error(self._open[-1], SCHEMA_SIZE.message)

    def _parse(self, raw: Any, location: Location) -> Node:
        node = Node(is_false=raw is False)
        self._spend(node, _NODE_STEPS)
        if type(raw) is bool:
            node.schema = {} if raw else {"not": {}}
            return node
        if type(raw) is not dict:
            raise _error(location, "a schema must be an object, true or false")
        if "$schema" in raw and not (type(raw["$schema"]) is str and _DRAFTS.fullmatch(raw["$schema"])):
            raise _error(location, "$schema must be the URL of draft 4, 6, 7, 2019-09 or 2020-12, or be left out")
        if raw.keys() & {"$dynamicRef", "$recursiveRef"}:
            raise _error(location, "$dynamicRef and $recursiveRef are not supported; use $ref without recursion")
        raw = _modernize(raw, location)
        for keyword, (is_valid, expected) in _ASSERTIONS.items():
            if keyword in raw:
                if not is_valid(raw[keyword]):
                    raise _error(location, f"{keyword} must be {expected}")
                self._add_assertion(node, keyword, raw[keyword], location)
        self._add_subschemas(node, raw, location)
        self._summarize(node)
        return node

    def _add_assertion(self, node: Node, keyword: str, argument: Any, location: Location) -> None:
        steps_before = node.compile_steps
        self._spend(node, _KEYWORD_STEPS + 50 * len(text.write(argument)))
        node.steps += 10
        numbers = []
        if keyword == "type":
            argument = [*dict.fromkeys(_as_list(argument))]
            node.comparisons += "integer" in argument
        elif keyword in {"const", "enum"}:
            options = argument if keyword == "enum" else [argument]
            node.types |= {text.TYPE_NAMES[type(option)] for option in options}
            numbers = [*filter(_is_number, options)]
            node.steps += sum(_weigh(option) if type(option) is str else 10 for option in options)
            node.container_steps += sum(_weigh(option) for option in options if type(option) in (dict, list))
        elif keyword in _BOUNDS or keyword == "multipleOf":
            numbers = [argument]
            node.types = node.types or frozenset({"number"})
        elif keyword in _COUNTS:
            argument = int(argument)
        elif keyword == "required":
            argument = [*dict.fromkeys(argument)]
            node.container_steps += 2 * _weigh(argument)
        elif keyword == "dependentRequired":
            argument = {name: [*dict.fromkeys(names)] for name, names in argument.items()}
            node.container_steps += 2 * _weigh(argument)
        elif argument is False:  # uniqueItems
            return
        node.comparisons += len(numbers)
        node.comparison_steps = max([node.comparison_steps, *map(number_steps, numbers)])
        schema = {keyword: argument}
        if keyword == "pattern":
            pattern, _ = self._pattern(node, argument, (*location, keyword))
            schema, node.steps_per_byte = pattern.schema, pattern.steps_per_byte
        node.assertions.append(Assertion(keyword, argument, schema, node.compile_steps - steps_before))
        node.schema |= schema

    def _pattern(self, node: Node, source: str, location: Location) -> tuple[patterns.Pattern, engine.Predicate]:
        try:
            pattern = patterns.translate(source, self._dialect)
        except CommandError as error:
            raise _error(location, error.message) from None
        self._spend(node, pattern.compile_steps)
        try:
            return pattern, engine.build(pattern.schema)
        except ValueError:
            raise _error(
                location,
                "the pattern is invalid, or has a backreference or a lookaround other than a lookahead after ^",
            ) from None

    def _add_subschemas(self, node: Node, raw: dict[str, Any], location: Location) -> None:
        def by_name(keyword: str) -> dict[str, Node]:
            if type(entries := raw.get(keyword, {})) is not dict:
                raise _error(location, f"{keyword} must be an object of schemas")
            nodes = {name: self.node(entry, (*location, keyword, name)) for name, entry in entries.items()}
            if nodes:
                node.schema[keyword] = {name: child.schema for name, child in nodes.items()}
                self._spend(node, 50 * len("".join(nodes)))
                node.container_steps += 2 * _weigh([*nodes])
            return nodes

        node.properties, node.dependent = by_name("properties"), by_name("dependentSchemas")
        by_pattern: dict[str, list[dict[str, Any]]] = {}  # different patterns can have the same translation
        for source, child in by_name("patternProperties").items():
            pattern, matches = self._pattern(node, source, (*location, "patternProperties", source))
            if "allOf" in pattern.schema:
                raise _error(location, "patternProperties cannot have lookaheads")
            by_pattern.setdefault(pattern.schema["pattern"], []).append(child.schema)
            node.pattern_properties.append(PatternProperty(matches, child))
            node.steps_per_name_byte += pattern.steps_per_byte
        if by_pattern:
            node.schema["patternProperties"] = {name: engine.interruptible(*each) for name, each in by_pattern.items()}
        for keyword in _SINGLE:
            if keyword in raw:
                node.single[keyword] = self.node(raw[keyword], (*location, keyword))
                inner = node.single[keyword].schema
                node.schema[keyword] = inner if keyword in _IN_PLACE else engine.interruptible(inner)
        for keyword in (*_COMBINATIONS, "prefixItems"):
            if keyword in raw:
                if type(entries := raw[keyword]) is not list or not (entries or keyword == "prefixItems"):
                    raise _error(location, f"{keyword} must be an array of one or more schemas")
                node.lists[keyword] = [self.node(one, (*location, keyword, str(at))) for at, one in enumerate(entries)]
        if "$ref" in raw:
            node.lists.setdefault("allOf", []).append(self._follow(raw["$ref"], location))
        for keyword, nodes in node.lists.items():
            if nodes:  # a pattern with lookaheads has begun an allOf
                node.schema[keyword] = [*node.schema.get(keyword, ()), *(child.schema for child in nodes)]

    def _follow(self, reference: Any, location: Location) -> Node:
        """Return the target of the ``$ref`` at ``location``."""
        if type(reference) is not str:
            raise _error(location, "$ref must be a string")
        document, _, fragment = reference.partition("#")
        if document not in ("", str(self._root.get("$id")).removesuffix("#")) or fragment[:1] not in {"", "/"}:
            raise _error(
                location,
                f"$ref {quote(reference)} is not a pointer into this schema, and nothing is ever fetched. "
                'Put the target under $defs and refer to it as "#/$defs/name"',
            )
        for part in self._walk(location)[1:]:
            if type(part) is dict and type(base := part.get("$id")) is str and not base.startswith("#"):
                raise _error(location, "$ref is not supported inside a subschema with its own $id; remove that $id")
        target = tuple(step.replace("~1", "/").replace("~0", "~") for step in unquote(fragment).split("/")[1:])
        if len(parts := self._walk(target)) <= len(target):
            raise _error(location, f"$ref {quote(reference)} has no target")
        return self.node(parts[-1], target)

    def _walk(self, location: Location) -> list[Any]:
        """Return the values on the way from the root to ``location``, as far as they exist."""
        parts = [self._root]
        for step in location:
            if type(part := parts[-1]) is dict and step in part:
                parts.append(part[step])
            elif type(part) is list and re.fullmatch("[0-9]{1,9}", step) and int(step) < len(part):
                parts.append(part[int(step)])
            else:
                break
        return parts

    def _summarize(self, node: Node) -> None:
        """Derive what depends on the subschemas."""
        node.in_place = [
            *(child for keyword in _COMBINATIONS for child in node.lists.get(keyword, ())),
            *(node.single[keyword] for keyword in _IN_PLACE if keyword in node.single),
            *node.dependent.values(),
        ]
        implied = node.types.union(*(child.types for child in node.in_place))
        node.types = frozenset(node.schema.get("type", implied))
        node.in_place_height = max((1 + child.in_place_height for child in node.in_place), default=0)
        node.height = 1 + max((child.height for child in node.children()), default=0)
        if node.single.keys() & _UNEVALUATED:
            node.repeats = 2 + node.in_place_height
        node.compile_steps = node.repeats * (node.compile_steps + sum(one.compile_steps for one in node.children()))
        self._check_size(node.compile_steps)


def parse(source: bytes, dialect: Dialect) -> Node:
    """Parse a schema. Raises CommandError, which says where the schema is wrong."""
    if len(source) > SCHEMA_BYTES_MAX:
        raise LimitError(f"invalid schema: it is longer than {SCHEMA_BYTES_MAX} bytes; split it by key pattern")
    source = source.removeprefix(codecs.BOM_UTF8)
    try:
        root = text.parse(source)
    except CommandError as error:
        located = syntax_error(source) if dialect is Dialect.V10 else None
        raise CommandError(f"invalid schema: {located or error.message}") from None
    return _Parser(root, dialect).node(root, ())
