"""Generates documents and queries for comparing search with Redis."""

from __future__ import annotations

import json
import re
import struct
from collections.abc import Callable, Iterator
from random import Random

WORDS = [
    "run",
    "runs",
    "running",
    "runner",
    "cat",
    "cats",
    "city",
    "cities",
    "invoice",
    "invoices",
    "invoiced",
    "study",
    "studies",
    "studied",
    "studying",
    "happy",
    "happiness",
    "connect",
    "connected",
    "connection",
    "quick",
    "quickly",
    "red",
    "car",
    "cars",
    "care",
    "caring",
    "world",
    "worlds",
    "data",
    "news",
    "general",
    "generous",
    "generation",
    "boy",
    "child",
    "café",
    "émile",
    "москва",
    "foo_bar",
    "x2",
    "mp3",
    "19",
    "42",
    "2024",
    "covid",
]
STOPWORDS = ["the", "a", "of", "and", "is", "to", "in", "not"]
ODDITIES = ["covid-19", "3.5", "don't", "e-mail", "U.S.", "(red)", "1,000", "cats/cars", "50%", "x=2"]
TAGS = ["red", "Blue", "new york", "New Jersey", "a-b", "a@b.c", "3.5", "the", "c++", "émile", "sci fi", "42"]
GAPS = [" "] * 12 + [", ", ". ", "  ", "; ", " - ", "! "]
PARAMS = {"word": "Running", "tag": "new york", "low": "1990", "stem": "conn", "shape": "c?r*"}
FIELDS = {
    # First, because Redis 7.4 adds a vector that follows the text to the divisor of TFIDF.
    "v": "VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2",
    "title": "TEXT WEIGHT 2 SORTABLE",
    "body": "TEXT",
    "note": "TEXT INDEXMISSING",
    "tags": "TAG INDEXMISSING",
    "code": "TAG CASESENSITIVE SORTABLE",
    "year": "NUMERIC SORTABLE",
    "price": "NUMERIC INDEXMISSING",
    "place": "GEO",
}
_HASH_VALUES = [
    {"note": ""},
    {"tags": ""},
    {"tags": " red , ,Blue"},
    {"price": "1e1"},
    {"price": "-inf"},
    {"year": "x"},
]
_JSON_VALUES = [{"note": None}, {"note": ["red cars", "the cat"]}, {"tags": []}, {"tags": "red,Blue"}, {"tags": True}]
_JSON_VALUES += [{"price": [1, 50.5]}, {"year": "1990"}]
TEXTS = ("title", "body", "note")


def _cased(word: str, change: Callable[[bytes], bytes]) -> str:
    """Change the case of ASCII letters only. Redis folds the others from version 8 on."""
    return change(word.encode()).decode()


def _text(rng: Random, most: int) -> str:
    words = [rng.choice(rng.choices([WORDS, STOPWORDS, ODDITIES], [12, 4, 1])[0]) for _ in range(rng.randint(1, most))]
    return "".join(
        (_cased(word, bytes.title) if rng.random() < 0.2 else word) + rng.choice(GAPS) for word in words
    ).strip()


def load_commands(rng: Random, *, on_json: bool, count: int = 60) -> Iterator[list[str | bytes]]:
    """Yield the commands that create the index ``idx`` and its documents."""
    schema = " ".join(f"$.{name} AS {name} {kind}" if on_json else f"{name} {kind}" for name, kind in FIELDS.items())
    yield f"FT.CREATE idx ON {'JSON' if on_json else 'HASH'} SCHEMA {schema}".split()
    yield ["FT.SYNUPDATE", "idx", "7", "boy", "child"]
    for number in range(count):
        tags, vector = rng.sample(TAGS, rng.randint(1, 3)), [number / 4, rng.randrange(250) / 16]
        document = {
            "title": _text(rng, 5),
            "body": _text(rng, 50),
            "note": _text(rng, 8),
            "tags": tags if on_json else ",".join(tags),
            "code": rng.choice(TAGS),
            "year": rng.randint(1980, 2000),
            "price": rng.randint(-40, 400) / 4,
            "place": f"{rng.uniform(-1, 1):.4f},{rng.uniform(50, 52):.4f}",
            "v": vector if on_json else struct.pack("<2f", *vector),
            "other": "not indexed",
        }
        if rng.random() < 0.3:
            document |= rng.choice(_JSON_VALUES if on_json else _HASH_VALUES)
        kept = {name: value for name, value in document.items() if name == "body" or rng.random() < 0.85}
        pairs = [
            part for name, value in kept.items() for part in (name, value if isinstance(value, bytes) else str(value))
        ]
        yield ["JSON.SET", f"d{number:02}", "$", json.dumps(kept)] if on_json else ["HSET", f"d{number:02}", *pairs]


class Queries:
    """Random queries, which leave out the defects of Redis that docs/reference/search-queries.md lists."""

    def __init__(self, rng: Random, dialect: int, *, has_patterns: bool) -> None:
        self._rng, self._dialect, self._has_patterns = rng, dialect, has_patterns

    def query(self, depth: int = 2, *, is_text: bool = False) -> str:
        rng = self._rng
        text = self._operand(depth, is_text=is_text)
        for _ in range(rng.choice([0, 0, 1, 1, 2]) if depth else 0):
            text += rng.choice([" ", " ", " | ", "|", ", "]) + self._operand(depth - 1, is_text=is_text)
        return text

    def nearby(self) -> str:
        """Return words with a limit on their distance."""
        rng = self._rng
        words = " ".join(rng.sample(WORDS, rng.randint(2, 3)))
        return f"({words})=>{{$slop: {rng.randint(0, 6)}; $inorder: {rng.choice(['true', 'false'])}}}"

    def options(self, query: str, *, has_filters: bool) -> list[str]:
        """Return options that change which documents match."""
        choices = ["VERBATIM", "LANGUAGE german"]
        if "-" not in query:  # Redis 7.4 would lose the last documents
            choices.append("INFIELDS 2 title note")
        if not re.search(r"[-~@*%'|]", query):  # Redis 7.4 finds no or arbitrary positions for other clauses
            choices += ["SLOP 2 VERBATIM", "SLOP 1 INORDER VERBATIM"]
        if has_filters and '"' not in query and "$slop" not in query:  # Redis 7.4 makes a filter part of a phrase
            choices += ["FILTER year 1985 (1995", "INKEYS 4 d01 d02 d30 none", "GEOFILTER place 0 51 60 km"]
        return self._rng.choice(choices).split() if self._rng.random() < 0.25 else []

    def _operand(self, depth: int, *, is_text: bool) -> str:
        rng = self._rng
        match rng.randrange(12) if depth else rng.randrange(5, 12):
            case 0 | 1:
                return rng.choice("--~") + f"({self.query(depth - 1, is_text=is_text)})"
            case 2:
                return f"({self.query(depth - 1, is_text=is_text)})"
            case 3:
                return f"({self.query(depth - 1, is_text=is_text)})=>{{$weight: {rng.choice([0.5, 2])}}}"
            case 4 if not is_text:
                fields = "|".join(rng.sample(TEXTS, rng.choice([1, 1, 2])))
                return f"@{fields}:" + rng.choice(["{}", "({})"]).format(self.query(depth - 1, is_text=True))
            case 5 | 6 if not is_text:
                return rng.choice(["", "", "", "-"]) + self._field()
        return self._term()

    def _term(self) -> str:
        rng = self._rng
        word = rng.choice(WORDS)
        long = rng.choice([word for word in WORDS if len(word) > 3])
        terms = [_cased(word, bytes.upper), rng.choice(STOPWORDS), rng.choice(ODDITIES[:5]), f"-{word}", f'"{word}"']
        terms += [f'"{word} {rng.choice(WORDS)}"', *["$word"] * (self._dialect > 1)]
        if self._has_patterns:
            terms += [f"{long[:3]}*", f"*{long[-3:]}", f"*{long[1:3]}*", f"%{long[:-1]}%", f"%%{long[1:]}x%%"]
        if self._has_patterns and self._dialect > 1:
            terms += ["$stem*", "w'$shape'", f"w'{long[:2]}*{long[-1]}'", f"w'?{long[1:]}'"]
        return word if rng.random() < 0.55 else rng.choice(terms)

    def _tag(self) -> str:
        rng = self._rng
        tag = rng.choice(TAGS)
        escaped = "".join(character if character.isalnum() else f"\\{character}" for character in tag)
        forms = [escaped, escaped, _cased(escaped, bytes.upper), "ne*", "*ork", "3.5", "sci fi", "sci.fi"]
        return rng.choice(forms + ([f'"{tag}"', "$tag", "w'*e?'"] if self._dialect > 1 else []))

    def _field(self) -> str:
        rng = self._rng
        year, price = rng.randint(1980, 2000), rng.randint(-40, 400) / 4
        tags = " | ".join(self._tag() for _ in range(rng.choice([1, 1, 2])))
        clauses = [f"@tags:{{{tags}}}", f"@tags:{{{tags}}}", f"@code:{{{tags}}}", f"@year:[{year} ({year + 6}]"]
        clauses += [f"@price:[({price} +inf]", f"@price:[-inf {price}]", f"@place:[0.2 51 {rng.randint(20, 90)} km]"]
        if self._dialect > 1:
            clauses += [f"@year{rng.choice(['<', '<=', '==', '!=', '>=', '>'])}{year}", "@year:[$low inf]"]
            clauses += [f"ismissing(@{rng.choice(['note', 'tags', 'price'])})"]
        return rng.choice(clauses)


def punctuated(rng: Random) -> str:
    """Return a short run of words, numbers and operators, which need not be a valid query."""
    pieces = ["foo", "Bar", "the", "19", "3.5", "baz*", "%foo%", '"foo bar"', "$word", "=>{$weight: 2}"]
    pieces += [*rng.choice([["@title:", "@body:"], ["@tags:{foo}", "@year:[1 2]"]]), *"()--||~,.=<>/!?+&"]
    return "".join(rng.choice(pieces) + rng.choice(["", " ", " "]) for _ in range(rng.randint(1, 7)))


def changed_in_redis_8(query: str) -> bool:
    """Return whether a query may have a stop word in a long union, of which Redis 7.4 loses the last operands."""
    return query.count("|") > 1 and not set(STOPWORDS).isdisjoint(re.findall("[a-z]+", query))
