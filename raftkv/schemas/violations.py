"""Finds out why a value is invalid, by descending into the first subschema that refuses its part of the value."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from raftkv.documents.text import TYPE_NAMES
from raftkv.schemas import engine
from raftkv.schemas.cost import VISIT_STEPS, spend_on
from raftkv.schemas.nodes import Assertion, Node
from raftkv.schemas.wording import REQUIREMENTS, member_path, quote
from raftkv.work import WorkBudget

_BUILD_STEPS: Final = 5000


class _Part(NamedTuple):
    """A subschema with the part of the value that it applies to."""

    node: Node
    value: Any
    path: str
    keyword: str
    """The keyword that applies the subschema."""


def _describe(assertion: Assertion, value: Any, path: str) -> str:
    keyword, argument = assertion.keyword, assertion.argument
    if keyword == "type":
        return f"{path} must be {' or '.join(argument)}, not {TYPE_NAMES[type(value)]} (type)"
    if keyword == "dependentRequired":
        argument = [name for present, names in argument.items() if present in value for name in names]
    elif keyword != "required":
        return f"{path} {REQUIREMENTS[keyword].format(quote(argument))} ({keyword})"
    return f"{member_path(path, next(name for name in argument if name not in value))} is missing ({keyword})"


def _is_meant(node: Node, value: Any) -> bool:
    """Return whether a branch of a union is for values of this type and, in a tagged union, with this tag."""
    kind = TYPE_NAMES[type(value)]
    if node.types and kind not in node.types and not (kind == "integer" and "number" in node.types):
        return False
    if type(value) is dict:
        for name, child in node.properties.items():
            if type(tag := child.schema.get("const")) is str and value.get(name, tag) != tag:
                return False
    return all(_is_meant(child, value) for child in node.lists.get("allOf", ()))


class Search:
    """Tests parts of one value against subschemas. Methods raise LimitError."""

    def __init__(self, work: WorkBudget) -> None:
        self._work = work
        self._predicates: dict[Node, engine.Predicate] = {}

    def accepts(self, node: Node, value: Any) -> bool:
        """Return whether ``value`` is valid under a subschema."""
        if node not in self._predicates:
            self._work.spend(_BUILD_STEPS + node.compile_steps)
            self._predicates[node] = engine.build(node.schema)
        self._work.spend(3 * VISIT_STEPS)
        spend_on(self._work, node, value)
        return self._predicates[node](value)

    def explain(self, part: _Part) -> str:
        """Describe a violation in a part that is known to be invalid."""
        node, value, path, applied_by = part
        if node.is_false:
            return f"{path} is not allowed ({applied_by})"
        for assertion in node.assertions:
            self._work.spend(_BUILD_STEPS + assertion.compile_steps)
            if not engine.build(assertion.schema)(value):
                return _describe(assertion, value, path)
        for inner in self._required_parts(part):
            if not self.accepts(inner.node, inner.value):
                return self.explain(inner)
        return self._explain_union(part) or self._explain_rest(part)

    def _required_parts(self, part: _Part) -> Iterator[_Part]:
        """Yield the parts that must each be valid."""
        node, value, path, applied_by = part
        if type(value) is dict:
            for name, member in value.items():
                self._work.spend(VISIT_STEPS * (2 + len(node.pattern_properties)))
                inner = member_path(path, name)
                if names := node.single.get("propertyNames"):
                    yield _Part(names, name, f"the name of {inner}", "propertyNames")
                for child in node.for_member(name):
                    keyword = "properties" if child is node.properties.get(name) else "patternProperties"
                    if child is node.single.get("additionalProperties"):
                        keyword = "additionalProperties"
                    yield _Part(child, member, inner, keyword)
            for name, child in node.dependent.items():
                if name in value:
                    yield _Part(child, value, path, "dependentSchemas")
        elif type(value) is list:
            for index, item in enumerate(value):
                if item_node := node.for_item(index):
                    yield _Part(item_node, item, f"{path}[{index}]", "items")
        for child in node.lists.get("allOf", ()):
            yield _Part(child, value, path, applied_by)
        if "if" in node.single:
            keyword = "then" if self.accepts(node.single["if"], value) else "else"
            if keyword in node.single:
                yield _Part(node.single[keyword], value, path, keyword)

    def _explain_union(self, part: _Part) -> str | None:
        node, value, path, _ = part
        for keyword in ("anyOf", "oneOf"):
            if branches := node.lists.get(keyword):
                matches = sum(self.accepts(branch, value) for branch in branches)
                if matches > 1 and keyword == "oneOf":
                    return f"{path} must match only one alternative, but matches {matches} (oneOf)"
                if not matches:
                    meant = [branch for branch in branches if _is_meant(branch, value)]
                    if len(meant) == 1:
                        return self.explain(_Part(meant[0], value, path, keyword))
                    types = frozenset().union(*(branch.types for branch in branches))
                    if types and not _is_meant(Node(types=types), value):
                        return f"{path} must be {' or '.join(sorted(types))}, not {TYPE_NAMES[type(value)]} ({keyword})"
                    return f"{path} matches none of the alternatives ({keyword})"
        return None

    def _explain_rest(self, part: _Part) -> str:
        node, value, path, _ = part
        if "not" in node.single and self.accepts(node.single["not"], value):
            return f"{path} matches a forbidden schema (not)"
        if type(value) is list and "contains" in node.single:
            matches = sum(self.accepts(node.single["contains"], item) for item in value)
            if matches < node.schema.get("minContains", 1):
                return f"{path} has too few matching items (contains)"
            if matches > node.schema.get("maxContains", matches):
                return f"{path} has too many matching items (maxContains)"
        if type(value) is list:
            return f"{path} has an item that is not allowed (unevaluatedItems)"
        return f"{path} has a member that is not allowed (unevaluatedProperties)"


def explain(root: Node, value: Any, work: WorkBudget) -> str:
    """Return the path and keyword of a violation in an invalid value. Raises LimitError."""
    return Search(work).explain(_Part(root, value, "$", "false"))
