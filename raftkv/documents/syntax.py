"""Parses JSONPath with python-jsonpath and converts the result to the syntax tree of :mod:`raftkv.documents.evaluator`.

The library's evaluator is not used, because it bounds neither the number of values visited nor regular expression
backtracking. Tests compare the two evaluators. The library's parser is recursive, so tokens are counted first: whether
a path is accepted must not depend on the depth of the caller's stack.
"""

from __future__ import annotations

import re
from collections import Counter
from itertools import pairwise
from typing import Any, Final, NoReturn

from jsonpath import JSONPath, JSONPathEnvironment, JSONPathError, JSONPathSyntaxError, Parser, selectors, token
from jsonpath import filter as nodes
from jsonpath.lex import Lexer
from jsonpath.segments import JSONPathRecursiveDescentSegment
from jsonpath.stream import TokenStream
from jsonpath.unescape import unescape_string

from raftkv.documents import patterns, text
from raftkv.documents.evaluator import COMPARISONS, Expression, Literals, Operation, Query, Segment, Segments, Selector
from raftkv.errors import CommandError, LimitError

FILTERS_MAX: Final = 8
OPERATORS_MAX: Final = 100
"""The maximum number of operators and opening parentheses in a path."""

_OPERATORS: Final = (*Parser.BINARY_OPERATORS, token.TOKEN_NOT, token.TOKEN_LPAREN)
_REFUSED: Final = (token.TOKEN_NAME, token.TOKEN_RE_PATTERN, token.TOKEN_PSEUDO_ROOT, token.TOKEN_KEYS_FILTER)
_KEYWORDS: Final = (token.TOKEN_TRUE, token.TOKEN_FALSE, token.TOKEN_NULL, token.TOKEN_NIL, token.TOKEN_NONE)
_COMPARING: Final = frozenset(Parser.BINARY_OPERATORS) - {token.TOKEN_AND, token.TOKEN_OR}
_BLANKS: Final = " \t\n\r"
_PIECES: Final = re.compile(
    r"""  "(?:[^"\\]|\\.)*"? | '(?:[^'\\]|\\.)*'? | [0-9]+(?:\.[0-9]+)?
        | (?P<dots>\.\.?) (?: (?P<name>[^\x00-\x20.\[\]()*,'"\\=!<>&|?]+) | (?=\[) )""",
    re.VERBOSE | re.DOTALL,
)
NEWER_LETTERS: Final = (
    "\u1c89-\u1c8a\ua7cb-\ua7cd\ua7da-\ua7dc\U000105c0-\U000105f3\U00010d40-\U00010d85\U00010ec2-\U00010ec4"
    "\U0001123f-\U00011240\U00011380-\U000113d3\U000116d0-\U000116e3\U00011bc0-\U00011bf9\U00011f02-\U00011f59"
    "\U0001342f-\U000143fa\U00016100-\U00016139\U00016d40-\U00016d79\U00018cff\U0001b132\U0001b155"
    "\U0001ccf0-\U0001d2d3\U0001df25-\U0001e06d\U0001e4d0-\U0001e5fa\U0002b739\U0002ebf0-\U0002ee5d"
    "\U00031350-\U000323af"
)
"""Ranges that hold the letters and digits of Unicode 15 and 16, and none of Unicode 14, which Python 3.11 uses."""


class _TooComplexError(Exception):
    """The path exceeds a limit that RedisJSON does not have."""


class _UnsupportedSyntaxError(Exception):
    """Syntax that python-jsonpath accepts or ignores, but that RedisJSON and RFC 9535 do not allow."""


class _Lexer(Lexer):
    def compile_rules(self) -> re.Pattern[str]:
        """End a keyword at the same characters in every Python version.

        The library's word boundary follows the interpreter's Unicode version. It decides which token an error quotes,
        and a script can store that error.
        """
        rules = super().compile_rules()
        return re.compile(rules.pattern.replace(r"\b", rf"(?:\b|(?=[{NEWER_LETTERS}]))"), rules.flags)


class _Parser(Parser):
    def parse_integer_literal(self, stream: TokenStream) -> nodes.BaseExpression:
        """Parse an integer exactly. The library would convert it through a double."""
        return nodes.FilterExpressionLiteral(value=text.parse(stream.next().value.encode()))

    def parse_singular_query_selector(self, stream: TokenStream) -> NoReturn:  # noqa: ARG002 -- overrides a base method
        raise _UnsupportedSyntaxError("a path cannot stand in brackets")

    def _decode_string_literal(self, found: token.Token) -> str:
        """Decode a string literal according to the RFC, which forbids lone surrogates."""
        return unescape_string(found.value, found, "'" if found.kind == token.TOKEN_SINGLE_QUOTE_STRING else '"')

    def _raise_for_non_comparable_function(self, *_: Any) -> None:
        """Disable a python-jsonpath check, so that a filter may compare a path that matches several values.

        :func:`_operand` validates the operands instead.
        """


class _Environment(JSONPathEnvironment):
    lexer_class = _Lexer
    parser_class = _Parser


_LIBRARY: Final = _Environment(filter_caching=False)


def _bracketed(piece: re.Match[str]) -> str:
    """Rewrite one JSONPath step from dot form to bracket form: ``.name`` becomes ``["name"]``.

    This is needed because RedisJSON accepts dotted steps that RFC 9535 does not, such as ``.2fa``, ``.first-name``,
    ``.@id`` and ``.[0]``.
    """
    if piece["dots"] is None:
        return piece[0]
    return (".." if piece["dots"] == ".." else "") + (f'["{piece["name"]}"]' if piece["name"] else "")


def parse(path: str, given: str, *, strict: bool = False) -> Segments:
    """Parse a path that starts with ``$``. Raises CommandError, quoting the path as the client sent it (``given``).

    ``strict`` refuses some syntax that neither RedisJSON nor the RFC allows, but that cluster versions before 8 accept.
    """
    bracketed = _PIECES.sub(_bracketed, path)
    try:
        tokens = list(_LIBRARY.lexer.tokenize(bracketed))
        _check(tokens)
        if strict:
            _check_dots_and_blanks(path)
            _check_strictly([item for item in tokens if item.kind != token.TOKEN_WHITESPACE])
            bracketed = _with_zero_fractions(bracketed, tokens)
        return _segments(_LIBRARY.compile(bracketed))
    except _TooComplexError as error:
        raise LimitError(f"invalid JSONPath '{given[:128]}': {error}") from None
    except _UnsupportedSyntaxError as error:
        reason = str(error)
    except JSONPathSyntaxError as error:
        reason = f"unexpected '{error.token.value[:32]}'" if error.token and error.token.value else "it ends too early"
    except (JSONPathError, CommandError, ValueError, KeyError):
        reason = "a number, an operator or a function's arguments are wrong"
    raise CommandError(f"invalid JSONPath '{given[:128]}': {reason}")


def _check(tokens: list[token.Token]) -> None:
    for item in tokens:
        if item.kind in _REFUSED:
            raise _UnsupportedSyntaxError(
                f"unexpected '{item.value[:32]}'; paths begin with $ or @, strings stand in quotes"
            )
    counts = Counter(token.kind for token in tokens)
    if counts[token.TOKEN_FILTER] > FILTERS_MAX or sum(counts[kind] for kind in _OPERATORS) > OPERATORS_MAX:
        raise _TooComplexError(f"{FILTERS_MAX} filters and {OPERATORS_MAX} operators and parentheses are the most")


def _check_dots_and_blanks(path: str) -> None:
    if path.rstrip(" ") != path.rstrip(_BLANKS):
        raise _UnsupportedSyntaxError("it ends with a tab or a line break")
    for piece in _PIECES.finditer(path):
        if piece["dots"] and path[: piece.start()].rstrip(_BLANKS).endswith((*"=<>!&|?,([", "=~")):
            raise _UnsupportedSyntaxError(
                f"unexpected '{piece[0][:32]}'; paths begin with $ or @, and numbers with a digit"
            )


def _check_strictly(tokens: list[token.Token]) -> None:
    is_grouping: list[bool] = []
    has_closed_group = False
    for before, item in pairwise(tokens):
        if item.kind in _KEYWORDS and item.value not in {"true", "false", "null"}:
            raise _UnsupportedSyntaxError(f"unexpected '{item.value}'; write true, false or null")
        if (before.kind, item.kind) == (token.TOKEN_COMMA, token.TOKEN_RPAREN):
            raise _UnsupportedSyntaxError("a comma must be followed by an argument")
        if (before.kind, item.kind) == (token.TOKEN_COMMA, token.TOKEN_RBRACKET):
            raise _UnsupportedSyntaxError("a comma must be followed by a selector or a value")
        if before.kind == item.kind == token.TOKEN_INT:
            raise _UnsupportedSyntaxError(f"unexpected '{item.value[:32]}' after a number")
        if item.kind == token.TOKEN_FLOAT and re.match(r"-?0[0-9]", item.value):
            raise _UnsupportedSyntaxError("a number cannot have leading zeros")
        if (has_closed_group and item.kind in _COMPARING) or (
            before.kind in _COMPARING and item.kind == token.TOKEN_LPAREN
        ):
            raise _UnsupportedSyntaxError("the operands of a comparison cannot stand in parentheses")
        if item.kind == token.TOKEN_LPAREN:
            is_grouping.append(before.kind != token.TOKEN_FUNCTION)
        has_closed_group = item.kind == token.TOKEN_RPAREN and bool(is_grouping) and is_grouping.pop()


def _with_zero_fractions(path: str, tokens: list[token.Token]) -> str:
    """Rewrite ``0e-1`` as ``0.0e-1``, because the library mistakes its zero for a leading zero."""
    for item in reversed(tokens):
        if item.kind == token.TOKEN_FLOAT and item.value.startswith(("0e", "0E")):
            path = f"{path[: item.index]}0.{path[item.index :]}"
    return path


def _segments(path: object) -> Segments:
    if not isinstance(path, JSONPath):
        raise _UnsupportedSyntaxError("paths cannot be joined with | or &")
    return tuple(
        Segment(tuple(map(_selector, segment.selectors)), isinstance(segment, JSONPathRecursiveDescentSegment))
        for segment in path.segments
    )


def _selector(node: object) -> Selector:
    match node:
        case selectors.NameSelector():
            return node.name
        case selectors.IndexSelector():
            return node.index
        case selectors.SliceSelector():
            return node.slice
        case selectors.WildcardSelector():
            return None
        case selectors.Filter():
            return _test(node.expression.expression)
    raise _UnsupportedSyntaxError("expected a name, an index, a slice, * or a filter")


def _test(node: object) -> Expression:
    match node:
        case nodes.PrefixExpression():
            return Operation("!", (_test(node.right),))
        case nodes.InfixExpression(operator="&&" | "||"):
            return Operation(node.operator, (_test(node.left), _test(node.right)))
        case nodes.InfixExpression(operator="!="):
            return Operation("!", (Operation("==", (_operand(node.left), _operand(node.right))),))
        case nodes.InfixExpression(operator="in", right=nodes.ListLiteral(items=items)):
            return Operation("==", (_operand(node.left), Literals(tuple(map(_literal, items)))))
        case nodes.InfixExpression(operator="=~"):
            return _matching("search", node.left, node.right)
        case nodes.InfixExpression() if node.operator in COMPARISONS:
            return Operation(node.operator, (_operand(node.left), _operand(node.right)))
        case nodes.FunctionExtension(name="match" | "search"):
            return _matching(node.name, *node.args)
        case nodes.FilterQuery():
            return _operand(node)
    raise _UnsupportedSyntaxError("expected a path, or a comparison with == != < <= > >= =~ or in [...]")


def _matching(name: str, subject: object, pattern: object) -> Operation:
    if isinstance(pattern, nodes.StringLiteral) and patterns.try_compile(pattern.value) is None:
        raise _UnsupportedSyntaxError(
            f"expected a regular expression in RE2's syntax, of at most {patterns.PATTERN_CHARS_MAX} characters and "
            f"{patterns.INSTRUCTIONS_MAX} instructions"
        )
    return Operation(name, (_operand(subject), _operand(pattern)))


def _operand(node: object) -> Expression:
    match node:
        case nodes.RootFilterQuery() | nodes.RelativeFilterQuery():
            return Query(_segments(node.path), isinstance(node, nodes.RootFilterQuery))
        case nodes.FunctionExtension(name="length" | "count" | "value"):
            return Operation(node.name, (_operand(node.args[0]),))
    return Literals((_literal(node),))


def _literal(node: object) -> Any:
    match node:
        case nodes.Nil():
            return None
        case nodes.FilterExpressionLiteral():
            return node.value
        case nodes.ListLiteral():
            return [_literal(item) for item in node.items]
    raise _UnsupportedSyntaxError("expected a path, a literal, length(), count() or value()")
