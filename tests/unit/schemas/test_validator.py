"""Verdicts, their wording and their bounds, without a state machine."""

import codecs
import json
from decimal import Decimal
from typing import Annotated, Literal

import jsonschema_rs
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict, Field

from raftkv.documents.document import Document
from raftkv.errors import CommandError
from raftkv.fast import HashValue
from raftkv.schemas import engine
from raftkv.schemas.validator import SchemaValidator
from raftkv.work import SCHEMA_CHECK
from tests.unit.schemas import verdicts


def compiled(schema):
    return SchemaValidator(schema if isinstance(schema, bytes) else json.dumps(schema).encode())


def reason(schema, value):
    return compiled(schema)(Document.of(value))[0]


def nested(wrap, inner, depth):
    for _ in range(depth):
        inner = wrap(inner)
    return inner


def test_stored_verdicts_still_hold():
    lines = [json.loads(line) for line in verdicts.FILE.read_text().splitlines()]
    assert len(lines) > 30
    for line in lines:
        assert verdicts.results(line["schema"], line["values"], line.get("dialect", "V9")) == line["results"], line[
            "schema"
        ]


class Card(BaseModel):
    kind: Literal["card"]
    last4: str = Field(pattern=r"^\d{4}$")


class Cash(BaseModel):
    kind: Literal["cash"]


class Line(BaseModel):
    price: Decimal
    count: int = Field(gt=0)


class Order(BaseModel):
    model_config = ConfigDict(extra="forbid")
    lines: list[Line]
    payment: Annotated[Card | Cash, Field(discriminator="kind")]
    gift: Line | None = None
    tags: set[str] = set()
    place: tuple[float, float] = (0, 0)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, None),
        ({"lines": [{"price": 1, "count": 1}, {"price": 1}]}, "$.lines[1].count is missing (required)"),
        ({"gift": {"price": 1, "count": 0}}, "$.gift.count must be greater than 0 (exclusiveMinimum)"),
        ({"gift": 5}, "$.gift must be null or object, not integer (anyOf)"),
        ({"payment": {"kind": "card", "last4": "1"}}, r'$.payment.last4 must match "^\\d{4}$" (pattern)'),
        ({"payment": {"kind": "gold"}}, "$.payment matches none of the alternatives (oneOf)"),
        ({"tags": ["a", "a"]}, "$.tags must not have duplicate items (uniqueItems)"),
        ({"place": [1, "x"]}, "$.place[1] must be number, not string (type)"),
        ({"a\r\nb": 1}, r'$["a\r\nb"] is not allowed (additionalProperties)'),
    ],
)
def test_a_pydantic_model(change, expected):
    order = Order(lines=[Line(price="19.99", count=2)], payment=Cash(kind="cash")).model_dump(mode="json")
    assert reason(Order.model_json_schema(), order | change) == expected


@pytest.mark.parametrize(
    "draft",
    [
        "http://json-schema.org/draft-04/schema#",
        "http://json-schema.org/draft-07/schema#",
        "https://json-schema.org/draft-07/schema",
        "https://json-schema.org/draft/2020-12/schema",
    ],
)
def test_a_schema_file_with_a_bom_an_id_and_formats(draft):
    schema = {
        "$schema": draft,
        "$id": "urn:example:user",
        "definitions": {"e mail": {"type": "string", "format": "email"}},
        "properties": {"$ref": {"$ref": "urn:example:user#/definitions/e%20mail", "default": {"$ref": "data"}}},
    }
    check = compiled(codecs.BOM_UTF8 + json.dumps(schema, indent=2).replace("\n", "\r\n").encode())
    assert check(b'{"$ref": "unchecked"}')[0] is None
    assert check(b'{"$ref": 1}')[0] == '$["$ref"] must be string, not integer (type)'


@pytest.mark.parametrize(
    ("schema", "accepted", "refused"),
    [
        ({"type": "integer"}, [b"42", b"-1"], [b"4.5", b"4.0", b"042", b" 42", b"", b"x", b"true", b"9" * 5000]),
        ({"type": "number", "maximum": 5}, [b"4", b"4.5", b"1e-3"], [b"6", b"NaN", b"-inf"]),
        ({"minimum": 0}, [b"1"], [b"-1"]),
        ({"type": "string", "maxLength": 4}, [b"42", b"true", b"null", b"\xff\xfe"], [b"12345"]),
        ({"type": "boolean"}, [b"true", b"False", b"0", b"1"], [b"2", b"yes"]),
        ({"enum": [1, "2"]}, [b"1", b"2"], [b"3"]),
        ({"anyOf": [{"type": "integer"}, {"type": "null"}]}, [b"1", b"", b"null"], [b"x"]),
        ({"type": ["string", "null"], "minLength": 1}, [b"null"], [b""]),
        ({"type": "array", "items": {"type": "integer"}}, [b"[1, 2]"], [b'["1"]', b"1,2"]),
    ],
)
def test_hash_fields_take_the_type_that_the_schema_declares(schema, accepted, refused):
    for outer in (
        {"allOf": [{"properties": {"f": schema}}]},
        {"patternProperties": {"^f": schema}},
        {"additionalProperties": schema},
    ):
        check = compiled(outer)
        assert [raw for raw in accepted + refused if check(HashValue({b"f": raw}))[0] is None] == accepted


def test_each_field_is_text_if_only_that_is_valid():
    mixed = {"enum": ["7", 8]}
    check = compiled({"additionalProperties": mixed})
    assert check(HashValue({b"a": b"7", b"b": b"8"}))[0] is None
    assert check(HashValue({b"a": b"7", b"b": b"8", b"c": b"9"}))[0].startswith("$.c must be one of")
    assert [compiled(mixed)(raw)[0] is None for raw in (b"7", b"8", b"9")] == [True, True, False]
    assert reason(mixed, 7) is not None
    union = [{"properties": {"kind": {"const": kind}, "id": {"type": kind}}} for kind in ("integer", "string")]
    assert compiled({"oneOf": union})(HashValue({b"kind": b"string", b"id": b"7"}))[0] is None


def test_a_string_is_json_unless_the_schema_asks_for_text():
    colour = compiled({"enum": ["red", "12"]})
    assert [colour(raw)[0] is None for raw in (b"red", b'"red"', b"12", b"blue")] == [True, True, True, False]
    for raw in (b"red", b"\xff", b'"\\ud800"', b"1e999", b"[" * 200 + b"]" * 200):
        assert compiled({})(raw)[0].startswith("the value must be JSON")
    assert compiled({})(HashValue({b"\xff": b""}))[0] == "the names of hash fields must be UTF-8"


DOUBLING = {str(n): {"allOf": [{"$ref": f"#/$defs/{n + 1}"}] * 2} for n in range(20)} | {"20": {}}
CHAIN = {str(n): {"$ref": f"#/$defs/{n + 1}"} for n in range(2000)} | {"2000": {}}


@pytest.mark.parametrize(
    ("schema", "problem"),
    [
        (b"{'type': 1}", "not valid JSON"),
        (b'{\r\n "a": [],\r\n}', "line 3, column 1: remove the comma"),
        ('{"é": {} "b": 1}'.encode(), "line 1, column 10: expected a comma"),
        (rb'{"pattern": "\d"}', "column 13: a string must"),
        (b'{"a": "\xff"}', "column 7: a string must"),
        (b'{"a": [1, NaN]}', "column 11: expected a value"),
        (b'{"a"', "column 5: expected a colon"),
        (b"{}}", "column 3: expected the end"),
        (b"", "column 1: expected a value"),
        (b"[" * 200 + b"]" * 200, "nests at most"),
        (
            nested(lambda inner: {"items": inner}, {"$ref": "#/end"}, 45)
            | {"end": {"enum": nested(lambda inner: [inner], 0, 125)}},
            "nest too deeply",
        ),
        (b" " * 300_000 + b"{}", "longer than"),
        ([], "'#': a schema must be an object"),
        ({"properties": {"a": {"type": "int"}}}, "'#/properties/a': type must be one or more of"),
        ({"properties": {"a": {"required": True}}}, "required must be an array"),
        ({"multipleOf": 0}, "must be a positive number"),
        ({"maxLength": 1e300}, "must be a non-negative integer"),
        ({"anyOf": []}, "one or more schemas"),
        ({"$schema": "urn:example:meta"}, "$schema must be"),
        ({"$ref": "https://schemas.invalid/a.json"}, "nothing is ever fetched"),
        ({"$ref": "address.json#/a"}, "nothing is ever fetched"),
        ({"$ref": "#/$defs/a"}, "has no target"),
        ({"items": {"$id": "urn:other", "$ref": "#/$defs/a"}, "$defs": {"a": {}}}, "its own $id"),
        ({"items": {"$ref": "#"}}, "'#/items': recursive"),
        ({"$dynamicRef": "#a"}, "not supported"),
        ({"$ref": "#/$defs/0", "$defs": DOUBLING}, "too large"),
        ({"$ref": "#/$defs/0", "$defs": CHAIN}, "nest at most"),
        (nested(lambda inner: {"anyOf": [inner], "unevaluatedProperties": False}, {}, 16), "too large"),
        ({"pattern": "((a{99}){99}){99}"}, "repeats too often"),
        ({"pattern": r"\p{L}{1000}"}, "too large"),
        ({"pattern": r"(?i)\p{Any}"}, "only with ASCII"),
        ({"pattern": r"(?x)(a) {9}"}, "a flag other than"),
        ({"pattern": "("}, "unclosed"),
        ({"pattern": ")"}, "'#/pattern': the pattern is invalid"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_bad_schema_is_refused_with_the_cause(schema, problem):
    with pytest.raises(CommandError, match="invalid schema") as caught:
        compiled(schema)
    assert problem in str(caught.value)


@pytest.mark.parametrize(
    ("schema", "value"),
    [
        ({"pattern": "a[ab]{200}c"}, "ab" * 50_000),
        ({"patternProperties": {"a[ab]{200}c": {}}}, {"ab" * 50_000: 1}),
        ({"items": {"multipleOf": 1e-300}}, [1e308] * 10_000),
        ({"items": {"enum": [[n] for n in range(1000)]}}, [[999]] * 1000),
        ({"items": {"anyOf": [{"minLength": 1}] * 1000}}, ["a" * 1000] * 1000),
    ],
    ids=lambda _: "",
)
def test_a_costly_check_is_refused_before_it_runs(schema, value):
    why, steps = compiled(schema)(Document.of(value))
    assert why.startswith("checking the value takes more than")
    assert steps == SCHEMA_CHECK.units


@pytest.mark.parametrize(
    ("schema", "value"),
    [
        ({"items": {"multipleOf": 3}}, [3] * 5),
        ({"contains": {"multipleOf": 3}}, [1, 1, 1, 1, 3]),
        ({"additionalProperties": {"multipleOf": 3}}, dict.fromkeys("abcde", 3)),
        ({"patternProperties": {".": {"multipleOf": 3}}}, dict.fromkeys("abcde", 3)),
    ],
)
def test_the_library_lets_other_threads_run_between_elements(schema, value, monkeypatch):
    paused = []
    monkeypatch.setattr(engine._Pause, "validate", lambda _self, element: paused.append(element))
    assert (SchemaValidator(json.dumps(schema).encode())(Document.of(value))[0], len(paused)) == (None, 5)


def test_large_and_deep_values_are_within_the_budget():
    assert reason({"uniqueItems": True}, [2**63 + n for n in range(20_000)]) is None
    deep = nested(lambda inner: [inner], 1, 127)
    assert "duplicate" in reason({"uniqueItems": True}, [deep, deep])
    schema = nested(lambda inner: {"items": inner}, {"type": "null"}, 47)
    assert reason(schema, deep) == "$" + "[0]" * 47 + " must be null, not array (type)"
    lines = [{"price": 1.5, "count": 1}] * 5000 + [{}]
    why = reason(Order.model_json_schema(), {"lines": lines, "payment": {"kind": "cash"}})
    assert why == "$.lines[5000].price is missing (required)"


@pytest.mark.parametrize(
    "others", [[], [2], [0.5], ["a"], [None, 2.0], [*range(2, 40)], [*"abcdefghijklmnopqrstuvwxyz"]]
)
def test_equal_numbers_match_in_every_kind_of_enum(others):
    for listed in (1, 1.0):
        schema = {"enum": [listed, *others]}
        assert [reason(schema, value) is None for value in (1, 1.0, True, 1.5)] == [True, True, False, False]


NAMES = st.sampled_from(["a", "b", ""])
VALUES = st.recursive(
    st.sampled_from([None, True, 0, 1, 1.0, 2.5, "", "a", "ab"]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(NAMES, inner),
    max_leaves=5,
)
ASSERTIONS = [
    *({"type": name} for name in ("object", "array", "integer", "string")),
    *(
        {name: 1}
        for name in ("const", "minimum", "multipleOf", "maxLength", "minItems", "maxProperties", "maxContains")
    ),
    {"enum": ["a", [1]]},
    {"required": ["a"]},
    {"dependentRequired": {"a": ["b"]}},
    {"uniqueItems": True},
    {"pattern": "^(?=a)(?!ab)."},
]
SINGLE = ["not", "if", "then", "else", "items", "contains", "additionalProperties", "propertyNames"]


def with_subschemas(inner):
    keywords = st.one_of(
        st.sampled_from(ASSERTIONS),
        st.dictionaries(st.sampled_from([*SINGLE, "unevaluatedItems", "unevaluatedProperties"]), inner, max_size=2),
        st.dictionaries(
            st.sampled_from(["allOf", "anyOf", "oneOf", "prefixItems"]),
            st.lists(inner, min_size=1, max_size=2),
            max_size=1,
        ),
        st.dictionaries(
            st.sampled_from(["properties", "patternProperties", "dependentSchemas"]),
            st.dictionaries(NAMES, inner),
            max_size=1,
        ),
    )
    return st.builds(dict.__or__, keywords, keywords)


@pytest.mark.extended
@settings(max_examples=200, deadline=None)
@given(
    st.recursive(st.booleans() | st.sampled_from(ASSERTIONS), with_subschemas, max_leaves=6),
    st.lists(VALUES, min_size=4, max_size=4),
)
@example({"patternProperties": {"b": False}}, [{"b": None}])
def test_translating_a_schema_keeps_its_meaning(schema, values):
    check, untranslated = compiled(schema), jsonschema_rs.Draft202012Validator(schema, offline=True)
    for value in values:
        why, _ = check(Document.of(value))
        assert (why is None) == untranslated.is_valid(value)
        if why is not None and not why.endswith("(false)"):
            assert f'"{why.rpartition("(")[2][:-1]}"' in json.dumps(schema).replace("prefixItems", "items")
