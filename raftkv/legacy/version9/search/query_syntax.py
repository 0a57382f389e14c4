"""The parser of FT.SEARCH queries, in Redis' dialects 1 and 2.

The dialects differ in precedence. In dialect 2, ``-`` and ``@field:`` apply to one operand, and ``|`` binds less tightly
than juxtaposition. In dialect 1, a run of plain words is one operand, ``|`` binds more tightly than juxtaposition,
``@field:`` covers a whole union, and ``-`` covers everything up to the next ``-``, ``~`` or quote.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from raftkv.commands.args import parse_float, parse_int, printable_arg
from raftkv.commands.search import query_tree as tree
from raftkv.commands.search.query_fields import _size
from raftkv.commands.search.query_tree import Clause, Pattern, Scope
from raftkv.errors import CommandError

QUERY_BYTES_MAX: Final = 128 * 1024
PARAMETER_BYTES_MAX: Final = 1024 * 1024
"""The most bytes that parameters other than vectors may add to a query. Each use of a parameter counts."""
DEPTH_MAX: Final = 64
TERMS_MAX: Final = 4096
RESULTS_MAX: Final = 10_000
"""The most documents that one reply can hold, and so the largest K of a nearest-neighbour search."""

# No possessive quantifiers: early releases of Python 3.11 match them wrongly, so replicas would disagree.
_WORD: Final = rb"(?:\\.|[\w\x80-\xff])+"
_QUOTED: Final = rb'"(?:\\.|[^"\\])*"'
_SINGLE_QUOTED: Final = rb"(?<![\w\x80-\xff])'(?:\\.|[^'\\])*'"


def _pattern(source: bytes) -> re.Pattern[bytes]:
    return re.compile(source, re.DOTALL)


_SPACE: Final = _pattern(rb"\s*")
_SEPARATORS: Final = _pattern(rb"(?:[\s,.;!?#&+/^`]|(?<=[\w\x80-\xff])')*")
"""Punctuation that is no operator separates words, as it does in documents."""
_TERM: Final = _pattern(rb"(\*?)(\$?)(%b)(\*?)" % _WORD)
_PLAIN_WORD: Final = _pattern(rb"%b(?![*\\\w\x80-\xff])" % _WORD)
_PHRASE: Final = _pattern(rb"%b|%b" % (_QUOTED, _SINGLE_QUOTED))
_FIELDS: Final = _pattern(rb"@(%b(?:\|%b)*)\s*(:|[<>=!]=|[<>])" % (_WORD, _WORD))
_NAME: Final = _pattern(_WORD)
_MISSING: Final = _pattern(rb"(?i)ismissing\s*\(\s*@(%b)\s*\)" % _WORD)
_TAG: Final = _pattern(rb"(\*?)((?:\\.|[^\\|{}*\s]|\s+(?![\s|}]))+)(\*?)")
_BRACKETS: Final = _pattern(rb"\[((?:\\.|[^\\\]])*)\]")
_ARGUMENT: Final = _pattern(rb"(?:\(\s*)?(?:\\.|[^\\\s,])+")
_OPERAND: Final = _pattern(rb"[-+]?[$\w.]+(?:[-+]\d+)?")
_ATTRIBUTES: Final = _pattern(rb"=>\s*\{([^}]*)\}")
_ATTRIBUTE: Final = _pattern(rb"\s*\$(\w+)\s*:\s*(\S+)\s*")
_ESCAPE: Final = _pattern(rb"\\(.)")
_HYBRID_POLICIES: Final = (b"BATCHES", b"ADHOC_BF")


def unsupported(what: str) -> CommandError:
    """Return the error for a feature of Redis' search that raftkv lacks."""
    return CommandError(f"FT.SEARCH does not support {what}")


def _unescaped(text: bytes) -> bytes:
    return _ESCAPE.sub(rb"\1", text)


def parse_range(name: bytes, low: bytes, high: bytes) -> tree.Range:
    """Parse the bounds of a numeric range. A bound that starts with ``(`` is exclusive."""
    bounds, is_empty = [], False
    for word, inward in ((low, math.inf), (high, -math.inf)):
        number = parse_float(word.removeprefix(b"("), f"Syntax error: '{printable_arg(word)}' is not a number")
        bounds.append(math.nextafter(number, inward) if word.startswith(b"(") else number)
        is_empty |= word.startswith(b"(") and number == inward  # no number lies beyond infinity
    return tree.Range(name, math.inf, -math.inf) if is_empty else tree.Range(name, bounds[0], bounds[1])


def _check_tuning(name: bytes, value: bytes) -> None:
    """Validate a parameter of approximate vector search. Ours is exact, which satisfies every value."""
    if name in (b"EF_RUNTIME", b"BATCH_SIZE"):
        parse_int(value, f"{name.decode()} must be a whole number above 0", low=1)
    elif name == b"EPSILON":
        _size(value, "EPSILON")
    elif name != b"HYBRID_POLICY":
        raise unsupported(f"the vector search parameter {printable_arg(name)}")
    elif value.upper() not in _HYBRID_POLICIES:
        raise CommandError("HYBRID_POLICY must be BATCHES or ADHOC_BF")


class _Parser:
    def __init__(self, text: bytes, params: Mapping[bytes, bytes], dialect: int) -> None:
        self._text, self._params, self._dialect = text, params, dialect
        self._at = self._depth = self._field_depth = self._terms = self._parameter_bytes = 0

    def query(self, scope: Scope) -> tree.Query:
        clause, nearest = self._expression(scope), None
        if self._skip(b"=>"):
            nearest = self._nearest()
        if self._peek():
            raise self._error()
        return tree.Query(clause, nearest, self._parameter_bytes)

    # ------------------------------------------------------------ tokens
    def _take(self, pattern: re.Pattern[bytes]) -> re.Match[bytes] | None:
        found = pattern.match(self._text, self._at)
        if found:
            self._at = found.end()
        return found

    def _expect(self, pattern: re.Pattern[bytes]) -> re.Match[bytes]:
        self._take(_SPACE)
        found = self._take(pattern)
        if found is None:
            raise self._error()
        return found

    def _peek(self) -> bytes:
        """Move to the next token, and return its first byte, or nothing at the end."""
        self._take(_SEPARATORS)
        return self._text[self._at : self._at + 1]

    def _skip(self, token: bytes) -> bool:
        self._take(_SPACE)
        found = self._text.startswith(token, self._at)
        self._at += len(token) * found
        return found

    def _error(self, reason: str = "") -> CommandError:
        near = printable_arg(self._text[self._at : self._at + 24])
        place = f"near '{near}'" if near else "at the end of the query"
        return CommandError(f"Syntax error at offset {self._at} {place}{reason and ': '}{reason}")

    def _need_dialect_2(self, what: str) -> None:
        if self._dialect < 2:
            raise self._error(f"{what} needs DIALECT 2")

    def _count_term(self) -> None:
        self._terms += 1
        if self._terms > TERMS_MAX:
            raise CommandError(f"a query has at most {TERMS_MAX} terms; split it into several")

    def _value(self, word: bytes) -> bytes:
        """Return ``word``, or the value of the parameter that it names."""
        if not word.startswith(b"$"):
            return word
        value = self._parameter(word)
        self._parameter_bytes += len(value)
        if self._parameter_bytes > PARAMETER_BYTES_MAX:
            raise CommandError(f"a query uses at most {PARAMETER_BYTES_MAX} bytes of parameters; split it into several")
        return value

    def _parameter(self, word: bytes) -> bytes:
        self._need_dialect_2("a parameter")
        value = self._params.get(word[1:])
        if value is None:
            raise CommandError(f"No such parameter '{printable_arg(word[1:])}'; give its value in PARAMS")
        return value

    def _bound(self, word: bytes) -> bytes:
        """Resolve the parameter in a bound such as ``(-$low``."""
        number = word.removeprefix(b"(").lstrip()
        if number.startswith(b"-$"):
            value = self._value(number[1:])
            number = value[1:] if value.startswith(b"-") else b"-" + value.removeprefix(b"+")
        else:
            number = self._value(number[1:] if number.startswith(b"+$") else number)
        return b"(" + number if word.startswith(b"(") else number

    def _vector(self, word: bytes) -> bytes:
        if not word.startswith(b"$"):
            raise self._error("the vector must be a parameter, such as $vector")
        return self._parameter(word)

    # ------------------------------------------------------------ operators
    def _expression(self, scope: Scope) -> Clause:
        return self._union(scope) if self._dialect > 1 else self._intersection(scope)

    def _union(self, scope: Scope) -> Clause:
        operand = self._intersection if self._dialect > 1 else self._operand
        children = [operand(scope)]
        while self._peek() == b"|":
            self._at += 1
            children.append(operand(scope))
        return children[0] if len(children) == 1 else tree.Union(tuple(children))

    def _intersection(self, scope: Scope, ends: bytes = b"") -> Clause:
        operand = self._operand if self._dialect > 1 else self._union
        children = [operand(scope)]
        while (first := self._peek()) and first not in b"|)=" + ends:
            children.append(operand(scope))
        return children[0] if len(children) == 1 else tree.Intersection(tuple(children))

    def _operand(self, scope: Scope) -> Clause:
        self._depth += 1
        if self._depth > DEPTH_MAX:
            raise CommandError(f"a query is nested at most {DEPTH_MAX} levels deep; remove some parentheses")
        first = self._peek()
        if first in (b"-", b"~"):
            self._at += 1
            ends = b'-~"' if first == b"-" else b"~"
            child = self._operand(scope) if self._dialect > 1 else self._intersection(scope, ends)
            clause: Clause = tree.Negation(child) if first == b"-" else tree.Preference(child)
        elif self._skip(b"("):
            clause = self._expression(scope)
            if not self._skip(b")"):
                raise self._error("expected )")
        else:
            self._count_term()
            clause = self._field_clause() if first == b"@" else self._text_clause(scope)
        self._depth -= 1
        return self._with_attributes(clause)

    def _attributes(self) -> dict[bytes, bytes]:
        self._take(_SPACE)
        block, attributes = self._take(_ATTRIBUTES), {}
        for item in filter(bytes.strip, block[1].split(b";") if block else ()):
            self._count_term()
            if (found := _ATTRIBUTE.fullmatch(item)) is None:
                raise self._error("an attribute has the form $name: value")
            attributes[found[1].upper()] = self._value(found[2])
        return attributes

    def _with_attributes(self, clause: Clause) -> Clause:
        attributes = self._attributes()
        weight = attributes.pop(b"WEIGHT", None)
        for name, value in attributes.items():
            if not isinstance(clause, tree.VectorRange):
                raise unsupported(f"the attribute ${printable_arg(name.lower())} on this clause")
            if name == b"YIELD_DISTANCE_AS":
                clause = replace(clause, alias=value)
            else:
                _check_tuning(name, value)
        return clause if weight is None else tree.Weighted(clause, _size(weight, "$weight"))

    # ------------------------------------------------------------ text
    def _text_clause(self, scope: Scope) -> Clause:
        if self._text.startswith(b"%", self._at):
            raise unsupported("fuzzy matching (%word%); use a prefix, such as wor*")
        self._refuse_wildcard()
        if found := self._take(_MISSING):
            self._need_dialect_2("ismissing")
            return tree.Missing(_unescaped(found[1]))
        if found := self._take(_PHRASE):
            return tree.Phrase(scope, found[0][1:-1])
        if found := self._take(_TERM):
            text = self._value(found[2] + found[3])
            if found[1] or found[4]:
                self._refuse_inner_star()
                return tree.Affix(scope, Pattern(_unescaped(text), bool(found[1]), bool(found[4])))
            words = [text]
            while self._dialect == 1 and self._peek():
                self._refuse_wildcard()
                if (found := self._take(_PLAIN_WORD)) is None:
                    break
                self._count_term()
                words.append(found[0])
            phrases = tuple([tree.Phrase(scope, word) for word in words])
            return phrases[0] if len(phrases) == 1 else tree.Intersection(phrases)
        if self._skip(b"*"):
            if self._field_depth:
                raise unsupported("@field:*; use * alone for all documents, or -ismissing(@field)")
            return tree.Everything()
        raise self._error()

    def _refuse_wildcard(self) -> None:
        if self._text.startswith(b"w'", self._at):
            raise unsupported("wildcard patterns (w'...'); use a prefix, suffix or infix, such as *or*")

    def _refuse_inner_star(self) -> None:
        if _NAME.match(self._text, self._at):
            raise unsupported("a * inside a word or tag; put it at the start or the end")

    # ------------------------------------------------------------ fields
    def _field_clause(self) -> Clause:
        found = self._expect(_FIELDS)
        names = tuple([_unescaped(name) for name in _NAME.findall(found[1])])
        self._take(_SPACE)
        opening = self._text[self._at : self._at + 1]
        if found[2] == b":" and opening not in (b"{", b"["):
            self._field_depth += 1
            clause = self._operand(names) if self._dialect > 1 else self._union(names)
            self._field_depth -= 1
            return clause
        if len(names) > 1:
            raise self._error("only text can be searched in several fields at once")
        if found[2] != b":":
            return self._comparison(names[0], found[2])
        return self._tags(names[0]) if opening == b"{" else self._bracketed(names[0])

    def _comparison(self, name: bytes, operator: bytes) -> Clause:
        self._need_dialect_2("a comparison")
        bound = self._bound(self._expect(_OPERAND)[0])
        if operator in (b"<", b">"):
            bound = b"(" + bound
        low, high = b"-inf" if b"<" in operator else bound, b"inf" if b">" in operator else bound
        clause = parse_range(name, low, high)
        return tree.Negation(clause) if operator == b"!=" else clause

    def _tags(self, name: bytes) -> Clause:
        self._at += 1
        patterns = [self._tag()]
        while self._skip(b"|"):
            self._count_term()
            patterns.append(self._tag())
        if not self._skip(b"}"):
            raise self._error("expected | or }")
        return tree.Tags(name, tuple(patterns))

    def _tag(self) -> Pattern:
        self._take(_SPACE)
        self._refuse_wildcard()
        if found := self._take(_PHRASE):
            return Pattern(_unescaped(found[0][1:-1]))
        found = self._expect(_TAG)
        self._refuse_inner_star()
        text = self._value(found[2]) if found[2].startswith(b"$") else _unescaped(found[2])
        return Pattern(text, bool(found[1]), bool(found[3]))

    def _bracketed(self, name: bytes) -> Clause:
        words = _ARGUMENT.findall(self._expect(_BRACKETS)[1])
        keyword = words[0].upper() if words else b""
        if keyword in (b"WITHIN", b"CONTAINS", b"INTERSECTS", b"DISJOINT"):
            raise unsupported(f"GEOSHAPE queries ({keyword.decode()})")
        if keyword == b"VECTOR_RANGE" and len(words) == 3:
            self._need_dialect_2("VECTOR_RANGE")
            return tree.VectorRange(name, self._vector(words[2]), _size(self._value(words[1]), "the radius"))
        if len(words) == 4:
            raise unsupported("GEO queries; use GEOSEARCH")
        if len(words) == 2 or (len(words) == 1 and not keyword.startswith(b"(")):
            return parse_range(name, self._bound(words[0]), self._bound(words[-1]))
        raise self._error("expected [low high] or [VECTOR_RANGE radius $vector]")

    def _nearest(self) -> tree.Nearest:
        self._need_dialect_2("KNN")
        words = self._expect(_BRACKETS)[1].split()
        if len(words) < 4 or len(words) % 2 or words[0].upper() != b"KNN" or not words[2].startswith(b"@"):
            raise self._error("expected [KNN count @field $vector], then pairs of a name and a value")
        message = f"the count of KNN must be a whole number from 0 to {RESULTS_MAX}"
        k, name = parse_int(self._value(words[1]), message, low=0, high=RESULTS_MAX), _unescaped(words[2][1:])
        options = {word.upper(): self._value(value) for word, value in zip(words[4::2], words[5::2], strict=True)}
        alias = b"__%b_score" % name
        for option, value in (options | self._attributes()).items():
            if option in (b"AS", b"YIELD_DISTANCE_AS"):
                alias = _unescaped(value)
            else:
                _check_tuning(option, value)
        return tree.Nearest(name, self._vector(words[3]), k, alias)


def parse_query(text: bytes, params: Mapping[bytes, bytes], dialect: int, scope: Scope = None) -> tree.Query:
    """Parse a query, and substitute its parameters. Words without a field are looked up in ``scope``.

    Raises CommandError.
    """
    if len(text) > QUERY_BYTES_MAX:
        raise CommandError(f"a query has at most {QUERY_BYTES_MAX} bytes; split it into several")
    if not text.strip():
        return tree.Query(tree.Union(()), None)
    return _Parser(text, params, dialect).query(scope)
