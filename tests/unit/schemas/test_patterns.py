"""Patterns mean what they do in JavaScript."""

import json
import subprocess
from random import Random

import pytest

from raftkv.documents.document import Document
from raftkv.errors import CommandError
from raftkv.schemas.dialects import Dialect
from raftkv.schemas.validator import SchemaValidator
from tests.programs import needs

MEMBERS = r"""a b z é 😀 - - && ~~ ^ . \d \D \w \W \s \S \b \n \r \v \0 \cJ \x41 \u00e9 \u{1F600} \ud83d\ude00 \udc00 \ue000
    \p{Lu} \P{L} \p{Script=Greek} \. \] \\ \/"""
OPERATORS = r"^ $ | * + ? *? {2} {1,} {0,2}? \B \A \z ( )"
NODE = """
const [patterns, texts] = JSON.parse(require("fs").readFileSync(0, "utf8"));
// The prefix keeps V8 from trying a match in the middle of a surrogate pair.
const compile = p => RegExp(p, "u") && RegExp(`^[^]*?(?:${p})`, "u");
const run = p => { try { const r = compile(p); return texts.map(t => r.test(t)) } catch (e) { return e.message } };
console.log(JSON.stringify(patterns.map(run)));
"""


def matches(pattern, texts, dialect=Dialect.V10):
    try:
        check = SchemaValidator(json.dumps({"pattern": pattern}).encode(), dialect)
    except CommandError:
        return None
    return [check._accepts(text) for text in texts]


def random_pattern(rng):
    parts = [
        lambda: rng.choice(MEMBERS.split()),
        lambda: rng.choice(OPERATORS.split()),
        lambda: f"[{rng.choice(['', '^'])}{''.join(rng.choices([*MEMBERS.split(), '['], k=rng.randrange(5)))}]",
        lambda: f"({rng.choice(['', '?:'])}{random_pattern(rng)})",
    ]
    return "".join(part() for part in rng.choices(parts, [4, 3, 3, 1], k=rng.randrange(1, 5)))


@needs("node")
def test_random_patterns_match_as_in_node():
    rng, letters = Random(1), "abzA1_éλ😀-&~^[].\\/ \n\r\v\0\b\x85\xa0\u2003\u2028\u3000\ufeff\u0661"
    texts = ["", "aéa", *letters, *("".join(rng.choices(letters, k=rng.randrange(2, 5))) for _ in range(60))]
    patterns = [random_pattern(rng) for _ in range(1000)]
    output = subprocess.check_output(["node", "-e", NODE], input=json.dumps([patterns, texts]).encode())
    for pattern, expected in zip(patterns, json.loads(output), strict=True):
        if isinstance(expected, list):
            assert matches(pattern, texts) == expected, pattern
        elif not expected.endswith("Invalid character class"):  # such as [\w-.]
            assert matches(pattern, texts) is None, expected


@pytest.mark.parametrize(
    ("pattern", "good", "bad"),
    [
        (r"^\<b\>\_\-$", "<b>_-", "b_-"),
        (r"^[\w-.]+$", "a-.", ","),
        (r"^[a&&b]]}$", "&]}", "a"),
        (r"^[\[:]$", ":", "a"),
        (r"^.$", "😀", "\r"),
        (r"\bb", "éb", "ab"),
        (r"^[^\ud800-\udfff]$", "😀", ""),
        (r"^(?=.*\<)(?!.*\s)(?<rest>.*)", "<", "<\u3000"),
        (r"(?i)^(?P<word>[a-c]x)$", "BX", "DX"),
    ],
)
def test_what_other_engines_read_differently(pattern, good, bad):
    assert matches(pattern, [good, bad]) == [True, False]


@pytest.mark.parametrize("pattern", ["[[:alpha:]]", "[0[:]", "a++", r"\pL", r"\x{41}", r"\u{110000}", "a{,2}", "\\"])
def test_the_syntax_of_other_engines_is_refused(pattern):
    assert matches(pattern, []) is None


def test_a_stored_pattern_that_only_some_pythons_accepted_works_on_all():
    assert matches("^[0[:]+$", ["0[:", "1"], Dialect.V9) == [True, False]


def test_patterns_of_names_all_apply_even_if_they_are_equivalent():
    schema = {"patternProperties": {r"\<": {"minimum": 1}, "<": {"maximum": 1}}, "additionalProperties": False}
    check = SchemaValidator(json.dumps(schema).encode())
    values = [{"<": 0}, {"<": 1}, {"<": 2}, {"a": 1}]
    assert [check(Document.of(value))[0] is None for value in values] == [False, True, False, False]
