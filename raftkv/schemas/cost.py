"""An upper bound on the work of validating one value.

The validator has no step limit, and every replica must give up at the same point. So the schema and the value are first
walked together, counting each subschema that could apply to each part of the value. The walk stops at the limit, which
bounds it too. What a step is affects how the log replays and must not change.
"""

from __future__ import annotations

from typing import Any, Final

from raftkv.schemas.nodes import Node
from raftkv.work import WorkBudget

VISIT_STEPS: Final = 80
NUMBER_STEPS_MAX: Final = 5000
_MEMBER_STEPS: Final = 20
_BYTES_PER_STEP: Final = 4

_WHOLE_VALUE: Final = Node(steps=100, steps_per_byte=1, steps_per_name_byte=1)
"""Stands for ``uniqueItems``, which serializes every part of every item."""
_WHOLE_VALUE.single.update(items=_WHOLE_VALUE, additionalProperties=_WHOLE_VALUE)


def number_steps(number: float) -> int:
    """Return the cost of a comparison or division. They are exact, so extreme exponents need long integers."""
    if type(number) is int:
        return 30 if abs(number) < 2**53 else 200
    return 200 if not number or 1e-20 < abs(number) < 1e20 else NUMBER_STEPS_MAX


def _utf8_bytes(text: str) -> int:
    return len(text) if text.isascii() else len(text.encode())


def spend_on(work: WorkBudget, node: Node, value: Any, times: int = 1) -> None:
    """Spend what validating ``value`` ``times`` times can cost. Raises LimitError."""
    times *= node.repeats
    steps, kind = VISIT_STEPS + node.steps, type(value)
    if kind is str:
        size = _utf8_bytes(value)
        steps += size // _BYTES_PER_STEP + size * node.steps_per_byte
    elif kind is dict or kind is list:
        steps += node.container_steps + _MEMBER_STEPS * len(value)
    elif node.comparisons and (kind is int or kind is float):
        steps += node.comparisons * max(node.comparison_steps, number_steps(value))
    work.spend(times * steps)
    for child in node.in_place:
        spend_on(work, child, value, times)
    if kind is dict:
        _spend_on_members(work, node, value, times)
    elif kind is list:
        _spend_on_items(work, node, value, times)


def _spend_on_members(work: WorkBudget, node: Node, members: dict[str, Any], times: int) -> None:
    size = _utf8_bytes("".join(members))
    work.spend(times * (size // _BYTES_PER_STEP + size * node.steps_per_name_byte))
    single = node.single
    additional, names = single.get("additionalProperties"), single.get("propertyNames")
    possible = [entry.node for entry in node.pattern_properties]  # matching the names would be the work itself
    if "unevaluatedProperties" in single:
        possible.append(single["unevaluatedProperties"])
    for name, member in members.items():
        if child := node.properties.get(name, additional):
            spend_on(work, child, member, times)
        for child in possible:
            spend_on(work, child, member, times)
        if names:
            spend_on(work, names, name, times)


def _spend_on_items(work: WorkBudget, node: Node, items: list[Any], times: int) -> None:
    for child, item in zip(node.lists.get("prefixItems", ()), items, strict=False):
        spend_on(work, child, item, times)
    children = [node.single[name] for name in ("items", "contains", "unevaluatedItems") if name in node.single]
    if "uniqueItems" in node.schema:
        children.append(_WHOLE_VALUE)
    for child in children:
        for item in items:
            spend_on(work, child, item, times)
