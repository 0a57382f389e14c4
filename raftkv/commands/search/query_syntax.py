"""The parser of search queries, in Redis' dialects. Dialects 3 and 4 have the syntax of dialect 2.

Each operator has a precedence, and its operand extends over the following tokens that have a higher one. The kinds of
term have precedences too, since juxtaposition has no token of its own. That explains Redis' surprises: in dialect 2,
``-a b`` negates only ``a``, but ``-a b*`` negates both. In dialect 1, a run of words is a single operand.

A stop word is dropped, and so is an operator that is left without an operand. Both are None here.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from raftkv.commands.search import query_tree as tree
from raftkv.commands.search.query_fields import (
    parse_attributes,
    parse_brackets,
    parse_comparison,
    parse_nearest,
    parse_tags,
    wildcard,
)
from raftkv.commands.search.query_scanner import NAME, Kind, Scanner, Syntax, Token, escaped, pattern
from raftkv.commands.search.query_tree import Clause, Pattern, Scope
from raftkv.errors import LimitError, RefusedError
from raftkv.indexes.schema import GEO, GEOSHAPE, NUMERIC, TAG, TEXT, VECTOR

QUERY_BYTES_MAX: Final = 128 * 1024
DEPTH_MAX: Final = 64
_CHAIN_MAX: Final = 16
"""The most intersections that nest without parentheses. Further terms join the innermost, which matches the same."""
_EDITS_MAX: Final = 3

_FIELD_END: Final = pattern(rb"((?:\|\s*%b\s*)*)(:|[<>=!]=|[<>])" % NAME)
_NAME: Final = pattern(NAME)
_KINDS: Final[dict[type, str]] = {
    tree.Tags: TAG,
    tree.GeoRadius: GEO,
    tree.GeoRelation: GEOSHAPE,
    tree.VectorRange: VECTOR,
}
_WORDS: Final = (Kind.WORD, Kind.STOPWORD, Kind.NUMBER, Kind.PARAMETER)
_TIGHT: Final[tuple[Kind | bytes, ...]] = (Kind.NUMBER, Kind.PARAMETER, Kind.AFFIX, Kind.WILDCARD, b"%")
_OPERANDS: Final[tuple[Kind | bytes, ...]] = (
    *_WORDS,
    *_TIGHT,
    Kind.QUOTED,
    Kind.FIELD,
    Kind.MISSING,
    b"(",
    b"*",
    b"-",
    b"~",
)


class _Precedences(NamedTuple):
    tokens: Mapping[Kind | bytes, int]
    """A token that is not listed ends every operand."""
    intersection: int
    field: int


_DIALECT_1: Final = _Precedences(
    {**dict.fromkeys(_OPERANDS, 4), b"~": 1, Kind.QUOTED: 2, b"-": 3, b"|": 5, Kind.ATTRIBUTES: 6}, 4, 4
)
_LITERAL: Final = _Precedences({**dict.fromkeys(_OPERANDS, 2), b"|": 1, Kind.ATTRIBUTES: 3}, 2, 3)
_DIALECT_2: Final = _LITERAL._replace(tokens={**_LITERAL.tokens, **dict.fromkeys(_TIGHT, 4)})


def _joined(kind: type[tree.Intersection | tree.Union], operands: list[Clause | None], scope: Scope) -> Clause | None:
    """Combine operands. As in Redis, the others join a first one of the same kind, and share its attributes."""
    children = [operand for operand in operands if operand is not None]
    if len(children) < 2:
        return children[0] if children else None
    first, attributes = tree.without_attributes(children[0])
    if isinstance(first, kind) and first.scope is scope:
        return tree.with_attributes(kind((*first.children, *children[1:]), scope), attributes)
    return kind(tuple(children), scope)


class _Parser:
    def __init__(self, scanner: Scanner) -> None:
        self._scanner, self._syntax = scanner, scanner.syntax
        self._is_dialect_1 = self._syntax.dialect == 1
        self._precedences = _DIALECT_1 if self._is_dialect_1 else _LITERAL if self._syntax.is_literal else _DIALECT_2
        self._depth = self._field_depth = self._chain = 0

    def query(self, scope: Scope) -> tree.Query:
        scanner, nearest = self._scanner, None
        clause = None if scanner.peek().kind is Kind.END else self._expression(scope)
        if scanner.skip(Kind.NEAREST):
            clause, nearest = parse_nearest(scanner, clause or tree.Everything())
        scanner.require(Kind.END)
        return tree.Query(clause or tree.Union(()), nearest, scanner.parameter_bytes)

    # ------------------------------------------------------------ operators
    def _expression(self, scope: Scope, above: int = 0) -> Clause | None:
        """Parse an operand, and combine it with what follows for as long as that has a precedence above ``above``."""
        scanner, precedences = self._scanner, self._precedences
        clause = self._operand(scope)
        while precedences.tokens.get(kind := scanner.peek().kind, 0) > above:
            operands = [clause]
            if scanner.skip(Kind.ATTRIBUTES):
                clause = parse_attributes(scanner, clause)
            elif kind == b"|":
                while scanner.skip(b"|"):
                    operands.append(self._expression(scope, precedences.tokens[b"|"]))
                clause = _joined(tree.Union, operands, scope)
            else:
                self._chain += 1
                while (kind := scanner.peek().kind) in _OPERANDS and precedences.tokens[kind] > above:
                    operands.append(self._conjunct(scope))
                self._chain -= 1
                clause = _joined(tree.Intersection, operands, scope)
        return clause

    def _conjunct(self, scope: Scope) -> Clause | None:
        if self._is_dialect_1 or self._chain < _CHAIN_MAX:
            return self._expression(scope, self._precedences.intersection)
        clause = self._operand(scope)
        while self._scanner.skip(Kind.ATTRIBUTES):
            clause = parse_attributes(self._scanner, clause)
        return clause

    def _operand(self, scope: Scope) -> Clause | None:
        scanner = self._scanner
        if scanner.peek().kind not in _OPERANDS:
            raise scanner.error()
        self._depth += 1
        if self._depth > DEPTH_MAX:
            raise LimitError(f"a query is nested at most {DEPTH_MAX} levels deep; remove some parentheses")
        token = scanner.take()
        if token.kind in (b"-", b"~"):
            operator = tree.Negation if token.kind == b"-" else tree.Preference
            clause = self._expression(scope, self._precedences.tokens[token.kind])
            clause = clause and operator(clause, scope)
        elif token.kind == b"(":
            clause = self._expression(scope)
            scanner.require(b")")
        else:
            scanner.count_term()
            clause = self._field_clause(token, scope) if token.kind is Kind.FIELD else self._text_clause(token, scope)
        self._depth -= 1
        return clause

    # ------------------------------------------------------------ text
    def _text_clause(self, token: Token, scope: Scope) -> Clause | None:
        scanner = self._scanner
        match token.kind:
            case Kind.MISSING:
                scanner.need_dialect_2("ismissing")
                scanner.check_field(scanner.unescaped(token.text), token.start)
                return tree.Missing(scanner.unescaped(token.text))
            case Kind.QUOTED:
                return tree.Phrase(scope, self._phrase(token.text[1:-1]), is_exact=True)
            case Kind.AFFIX:
                text = token.text[1:-1] if token.text[0] in b"\"'" else scanner.value(token.text)
                return tree.Affix(scope, Pattern(scanner.unescaped(text), token.any_start, token.any_end))
            case Kind.WILDCARD:
                return tree.Affix(scope, wildcard(scanner, token.text))
            case b"%":
                return self._fuzzy(scope)
            case b"*":
                return self._everything()
        return self._run(token, scope) if self._is_dialect_1 else self._word(token, scope)

    def _word(self, token: Token, scope: Scope) -> Clause | None:
        if token.kind is Kind.STOPWORD:
            return None
        text = self._scanner.value(token.text)
        if token.kind is not Kind.WORD and not self._syntax.is_literal:
            text = escaped(self._scanner.unescaped(text))
        return tree.Phrase(scope, text)

    def _run(self, first: Token, scope: Scope) -> Clause | None:
        """Parse consecutive words. A stop word ends the run, and so does a number after its second word."""
        scanner, words = self._scanner, [self._word(first, scope)]
        while (kind := scanner.peek().kind) in _WORDS:
            continues = kind is Kind.WORD or (kind is Kind.NUMBER and len(words) == 1)
            if not (self._syntax.is_literal or (continues and first.kind is not Kind.STOPWORD)):
                break
            scanner.count_term()
            words.append(self._word(scanner.take(), scope))
        return _joined(tree.Intersection, words, scope)

    def _phrase(self, text: bytes) -> bytes:
        """Dialect 1 splits the text in quotes like a query, and dialect 2 like a document."""
        if not self._is_dialect_1 or self._syntax.is_literal:
            return text
        words = self._scanner.split(text)
        if not words or any(word.kind not in (Kind.WORD, Kind.NUMBER) for word in words):
            return text  # Redis refuses it
        return b" ".join([escaped(word.text) if word.kind is Kind.NUMBER else word.text for word in words])

    def _fuzzy(self, scope: Scope) -> Clause:
        scanner, edits = self._scanner, 1
        while edits < _EDITS_MAX and scanner.skip(b"%"):
            edits += 1
        if scanner.peek().kind not in _WORDS:
            raise scanner.error()
        text = scanner.unescaped(scanner.value(scanner.take().text))
        for _ in range(edits):
            scanner.require(b"%")
        return tree.Fuzzy(scope, text, edits)

    def _everything(self) -> Clause:
        if self._field_depth:
            raise self._scanner.error("@field:* is not supported; use * alone, or -ismissing(@field)", RefusedError)
        if self._syntax.is_strict and self._depth > 1:
            self._scanner.need_dialect_2("a * in parentheses")
        return tree.Everything()

    # ------------------------------------------------------------ fields
    def _field_clause(self, token: Token, scope: Scope) -> Clause | None:
        scanner = self._scanner
        if self._syntax.is_strict and self._field_depth and not self._is_dialect_1:
            raise scanner.error("a field within a field needs DIALECT 1")
        more, operator = scanner.expect(_FIELD_END).groups()
        names = [scanner.unescaped(name) for name in (token.text, *_NAME.findall(more))]
        if operator == b":" and scanner.peek().kind not in (b"{", b"["):
            # Redis refuses a field within a field in dialect 2, and searches the fields common to both otherwise.
            inner = tuple(names)
            if scope is not None and not self._syntax.is_literal and (self._is_dialect_1 or not self._field_depth):
                inner = tuple(filter(frozenset(scope).__contains__, names))
            self._field_depth += 1
            clause = self._expression(inner, self._precedences.field)
            self._field_depth -= 1
            for name in names:
                scanner.check_field(name, token.start, TEXT)
            return clause
        if more:
            raise scanner.error("only text can be searched in several fields at once")
        if operator != b":":
            clause = parse_comparison(scanner, names[0], operator)
        else:
            clause = parse_tags(scanner, names[0]) if scanner.skip(b"{") else parse_brackets(scanner, names[0])
        scanner.check_field(names[0], token.start, _KINDS.get(type(clause), NUMERIC))
        return clause


def parse_query(text: bytes, params: Mapping[bytes, bytes], syntax: Syntax, scope: Scope) -> tree.Query:
    """Parse a query, and substitute its parameters. Words without a field are looked up in ``scope``.

    Raises CommandError.
    """
    if len(text) > QUERY_BYTES_MAX:
        raise LimitError(f"a query has at most {QUERY_BYTES_MAX} bytes; split it into several")
    return _Parser(Scanner(text, params, syntax)).query(scope)
