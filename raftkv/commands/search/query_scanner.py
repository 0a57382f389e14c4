"""Splits a query into tokens, and substitutes its parameters.

As in Redis, the longest token wins, so ``-19`` and ``3.5`` are single terms, and any character that starts no token
only separates words.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import Enum, auto
from functools import cache
from typing import Final, NamedTuple

from raftkv.commands.args import printable_arg
from raftkv.errors import CommandError, LimitError, module_error
from raftkv.indexes.tokens import fold

PARAMETER_BYTES_MAX: Final = 1024 * 1024
"""The most bytes that parameters other than vectors may add to a query. Each use of a parameter counts."""
TERMS_MAX: Final = 4096

# No possessive quantifiers: early releases of Python 3.11 match them wrongly, so replicas would disagree.
NAME: Final = rb"(?:\\.|[\w\x80-\xff])+"
WILDCARD: Final = rb"w'(?:\\.|[^'\\])+'"
QUOTED: Final = rb'"(?:\\.|[^"\\])*"'
SINGLE_QUOTED: Final = rb"(?<![\w\x80-\xff])'(?:\\.|[^'\\])*'"
_PUNCTUATION: Final = rb"[\s!-/:-@\[-`{-~]"


def pattern(source: bytes) -> re.Pattern[bytes]:
    """Compile a regular expression in which ``.`` is any byte."""
    return re.compile(source, re.DOTALL)


_SPACE: Final = pattern(rb"\s*")
_NUMBER: Final = pattern(rb"[-+]?(?:\d+(?:\.\d+)?(?:[eE][-+]?\d+)?|inf)")
_SEPARATOR: Final = pattern(rb"[^\w\x80-\xff]")
_ESCAPE: Final = pattern(rb"\\(%b)" % _PUNCTUATION)
_ANY_ESCAPE: Final = pattern(rb"\\(.)")


class Kind(Enum):
    """The kinds of token that are not a single character."""

    WORD = auto()
    STOPWORD = auto()
    NUMBER = auto()
    PARAMETER = auto()
    QUOTED = auto()
    AFFIX = auto()
    WILDCARD = auto()
    FIELD = auto()
    MISSING = auto()
    ATTRIBUTES = auto()
    NEAREST = auto()
    END = auto()


class Token(NamedTuple):
    """A token. The kind of an operator is its character."""

    kind: Kind | bytes
    start: int
    end: int
    text: bytes = b""
    """The token as it is written, without the ``*`` of an affix. Of a field, only the name."""
    any_start: bool = False
    any_end: bool = False


class Syntax(NamedTuple):
    """What decides how a query is read, besides its parameters."""

    dialect: int
    stopwords: frozenset[bytes]
    kinds: Mapping[bytes, str]
    """The type of each field of the index."""
    is_literal: bool = False
    """Whether the index predates cluster version 10. It keeps the literal reading of punctuation in tags, numbers and
    parameters, and no kind of term binds more tightly than a word.
    """
    is_strict: bool = False
    """Whether to refuse a ``*`` or a field where only raftkv accepts one."""


@cache
def _tokens(*, is_dialect_1: bool, is_literal: bool) -> re.Pattern[bytes]:
    word = NAME if is_literal else rb"(?:\\%b|[\w\x80-\xff])+" % _PUNCTUATION
    sign = b"-" if is_dialect_1 else b"[-+]"
    exponent = rb"(?:[eE]%b?\d+)?" % sign
    # Only the numbers that reach further than a word does.
    number = rb"%b\d+(?:\.\d+)?%b|\d+\.\d+%b|\d+[eE]%b\d+|[-+]inf(?![\w\x80-\xff])" % (sign, exponent, exponent, sign)
    if is_literal:
        number = rb"(?!)"  # a sign is an operator, and a point separates words
    quoted = QUOTED + b"|" + (b"(?<=:)''" if is_dialect_1 and not is_literal else SINGLE_QUOTED)
    alternatives = [
        rb"(?P<ATTRIBUTES>=>(?=\s*\{))|(?P<NEAREST>=>)",
        *([] if is_dialect_1 else [rb"(?P<WILDCARD>%b)" % WILDCARD]),
        rb"(?i:ismissing)\s*\(\s*@(?P<MISSING>%b)\s*\)" % NAME,
        rb"@(?P<FIELD>%b)" % NAME,
        rb"(?P<term>(?P<start>\*?)(?P<text>%b|%b|\$?%b)(?P<end>\*?))" % (quoted, number, word),
        rb'(?P<operator>[-~|(){}\[\]:%*"])',
    ]
    return pattern(b"|".join(alternatives))


def escaped(term: bytes) -> bytes:
    """Return the text that the tokenizer reads as this one term."""
    return _SEPARATOR.sub(rb"\\\g<0>", term)


class Scanner:
    """A position in a query. The methods raise CommandError."""

    def __init__(self, text: bytes, params: Mapping[bytes, bytes], syntax: Syntax) -> None:
        self.syntax, self._text, self._params = syntax, text, params
        self._tokens = _tokens(is_dialect_1=syntax.dialect == 1, is_literal=syntax.is_literal)
        self._at = self._terms = self.parameter_bytes = 0
        self._next: Token | None = None
        self._last_start = 0
        self.last_text = b""
        """The last word or name, near which Redis says that a syntax error is."""

    # ------------------------------------------------------------ tokens
    def peek(self) -> Token:
        """Return the next token."""
        if self._next is None:
            found = self._tokens.search(self._text, self._at)
            self._next = Token(Kind.END, len(self._text), len(self._text)) if found is None else self._token(found)
        return self._next

    def second_kind(self) -> Kind | bytes:
        """Return the kind of the token after the next."""
        found = self._tokens.search(self._text, self.peek().end)
        return Kind.END if found is None else self._token(found).kind

    def take(self) -> Token:
        """Return the next token, and move past it."""
        token = self.peek()
        self._move(token.start, token.end)
        self.last_text = token.text or self.last_text
        return token

    def skip(self, kind: Kind | bytes) -> bool:
        """Take the next token if it is of this kind."""
        return self.peek().kind == kind and bool(self.take())

    def require(self, kind: Kind | bytes) -> None:
        """Take the next token, which must be of this kind."""
        if not self.skip(kind):
            raise self.error()

    def split(self, text: bytes) -> list[Token]:
        """Return the tokens of a part of the query."""
        return [*map(self._token, self._tokens.finditer(text))]

    def _token(self, found: re.Match[bytes]) -> Token:
        group = found.lastgroup or ""
        if group == "operator":
            return Token(found[0], *found.span())
        if group != "term":
            return Token(Kind[group], *found.span(), found[group])
        text, any_start, any_end = found["text"], bool(found["start"]), bool(found["end"])
        return Token(Kind.AFFIX if any_start or any_end else self._kind(text), *found.span(), text, any_start, any_end)

    def _kind(self, term: bytes) -> Kind:
        if term[0] in b"\"'":
            return Kind.QUOTED
        if term.startswith(b"$"):
            return Kind.PARAMETER
        if _NUMBER.fullmatch(term):
            return Kind.NUMBER
        return Kind.STOPWORD if fold(term) in self.syntax.stopwords else Kind.WORD

    def _move(self, start: int, end: int) -> None:
        self._last_start, self._at, self._next = start, end, None

    # ------------------------------------------------------------ the insides of brackets and braces
    def match(self, expected: re.Pattern[bytes]) -> re.Match[bytes] | None:
        """Take the text that follows any blanks, if it matches."""
        blanks = _SPACE.match(self._text, self._at)
        found = blanks and expected.match(self._text, blanks.end())
        if found:
            self._move(*found.span())
        return found

    def expect(self, expected: re.Pattern[bytes]) -> re.Match[bytes]:
        """Take the text that follows any blanks, which must match."""
        if (found := self.match(expected)) is None:
            raise self.error()
        return found

    # ------------------------------------------------------------ values
    def unescaped(self, text: bytes) -> bytes:
        """Remove the backslashes that protect punctuation and blanks."""
        return (_ANY_ESCAPE if self.syntax.is_literal else _ESCAPE).sub(rb"\1", text) if b"\\" in text else text

    def parameter(self, word: bytes) -> bytes:
        """Return the value of ``$name`` without counting its size."""
        self.need_dialect_2("a parameter")
        value = self._params.get(word[1:])
        if value is None:
            raise module_error(f"No such parameter `{printable_arg(word[1:])}`")
        return value

    def value(self, word: bytes) -> bytes:
        """Return ``word``, or the value of the parameter that it names."""
        if not word.startswith(b"$"):
            return word
        value = self.parameter(word)
        self.parameter_bytes += len(value)
        if self.parameter_bytes > PARAMETER_BYTES_MAX:
            raise LimitError(f"a query uses at most {PARAMETER_BYTES_MAX} bytes of parameters; split it into several")
        return value

    def count_term(self) -> None:
        """Count a term against the limit."""
        self._terms += 1
        if self._terms > TERMS_MAX:
            raise LimitError(f"a query has at most {TERMS_MAX} terms; split it into several")

    # ------------------------------------------------------------ errors
    def error(self, reason: str = "", kind: type[CommandError] = CommandError) -> CommandError:
        """Return Redis' error for an unexpected next token, or else an error with a reason for what was taken last."""
        if not reason and self.peek().kind is not Kind.END:
            self.take()
        near = printable_arg(self.last_text.removeprefix(b"$"))
        return kind(f"error at offset {self._last_start} near {near}{reason and ': '}{reason}", code="Syntax")

    def check_field(self, name: bytes, offset: int, kind: str | None = None) -> None:
        """From dialect 2 on, refuse a field that the index lacks, or that is not of the type ``kind``."""
        kinds = self.syntax.kinds
        if self.syntax.dialect > 1 and (name not in kinds or kind not in (None, kinds[name])):
            problem = f"Expected a {kind} field" if name in kinds else "Unknown field"
            raise module_error(f"{problem} at offset {offset} near {printable_arg(name)}")

    def need_dialect_2(self, what: str) -> None:
        """Refuse what was taken last in dialect 1."""
        if self.syntax.dialect < 2:
            raise self.error(f"{what} needs DIALECT 2")
