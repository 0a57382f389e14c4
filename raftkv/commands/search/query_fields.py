"""Parses the parts of a query that are in braces or brackets: tags, ranges, shapes, vector searches and attributes."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Final

from raftkv.commands.args import parse_float, parse_int, printable_arg
from raftkv.commands.search import query_tree as tree
from raftkv.commands.search.query_scanner import QUOTED, SINGLE_QUOTED, WILDCARD, Kind, Scanner, pattern
from raftkv.commands.search.query_tree import Clause, Pattern
from raftkv.commands.search.query_values import parse_integer, parse_radius, parse_range, unsupported
from raftkv.errors import CommandError, module_error
from raftkv.indexes.schema import VECTOR

NEIGHBOURS_MAX: Final = 1_000_000
"""The largest K of a nearest-neighbour search."""

_WILDCARD: Final = pattern(WILDCARD)
_QUOTED_TAG: Final = pattern(rb"(\*?)(%b|%b)(\*?)(?=\s*[|}])" % (QUOTED, SINGLE_QUOTED))
_TAG: Final = pattern(rb"(\*?)((?:\\.|[^\\|{}*\s]|\s+(?![\s|}]))+)(\*?)")
_BAR: Final = pattern(rb"\|")
_CLOSING_BRACE: Final = pattern(rb"\}")
_BRACKETS: Final = pattern(rb"\[((?:\\.|[^\\\]])*)\]")
_ARGUMENT: Final = pattern(rb"(?:\(\s*)?(?:[-+]\s+)?(?:\\.|[^\\\s,])+")
_OPERAND: Final = pattern(rb"[-+]?[$\w.]+(?:(?<=[eE])[-+]\d+)?")
_NUMBER_START: Final = pattern(rb"(?i)[-+]?(?:[\d.]|inf)")
_BRACES: Final = pattern(rb"\{([^}]*)\}")
_ATTRIBUTE: Final = pattern(rb"\s*\$(\w+)\s*:\s*(\S+)\s*")
_TAG_WORDS: Final = (Kind.WORD, Kind.STOPWORD, Kind.NUMBER)
_RELATIONS: Final = (b"WITHIN", b"CONTAINS", b"INTERSECTS", b"DISJOINT")
_EFFORTS: Final = (b"EF_RUNTIME", b"SEARCH_WINDOW_SIZE")
_CHOICES: Final = {b"HYBRID_POLICY": (b"BATCHES", b"ADHOC_BF"), b"USE_SEARCH_HISTORY": (b"OFF", b"ON", b"AUTO")}
_BOOLEANS: Final = {b"true": True, b"1": True, b"false": False, b"0": False}


# ---------------------------------------------------------------- tags
def parse_tags(scanner: Scanner, name: bytes) -> tree.Tags:
    """Parse the tags that follow ``@name:{``."""
    patterns = [_tag(scanner)]
    while scanner.match(_BAR):
        scanner.count_term()
        patterns.append(_tag(scanner))
    scanner.expect(_CLOSING_BRACE)
    if scanner.syntax.dialect == 1 and not scanner.syntax.is_literal:
        # There, the brace does not end the list: ``@name:{a} | b`` is ``@name:{a | b}``.
        while scanner.peek().kind == b"|" and scanner.second_kind() in (*_TAG_WORDS, Kind.AFFIX):
            scanner.take()
            scanner.count_term()
            words = [first := scanner.take()]
            while first.kind in (Kind.WORD, Kind.NUMBER) and scanner.peek().kind in _TAG_WORDS:
                words.append(scanner.take())
            text = scanner.unescaped(b" ".join([word.text for word in words]))
            patterns.append(Pattern(text, first.any_start, first.any_end))
    return tree.Tags(name, tuple(patterns))


def wildcard(scanner: Scanner, text: bytes) -> Pattern:
    """Return the pattern of ``w'...'``."""
    return Pattern(scanner.value(text[2:-1]), is_wildcard=True)


def _tag(scanner: Scanner) -> Pattern:
    if found := scanner.match(_WILDCARD):
        scanner.need_dialect_2("a wildcard pattern")
        return wildcard(scanner, found[0])
    if found := scanner.match(_QUOTED_TAG):
        return Pattern(scanner.unescaped(found[2][1:-1]), bool(found[1]), bool(found[3]))
    found = scanner.expect(_TAG)
    text = scanner.last_text = found[2]
    if text.startswith(b"$"):
        text = scanner.value(text)
        return Pattern(text if scanner.syntax.is_literal else scanner.unescaped(text), bool(found[1]), bool(found[3]))
    if not (scanner.syntax.is_literal or found[1] or found[3] or text.isalnum()):
        # Redis joins the words with blanks. It refuses a tag with an operator, which can therefore be taken literally.
        words = scanner.split(text)
        if words and all(word.kind in _TAG_WORDS for word in words):
            text = b" ".join([word.text for word in words])
    return Pattern(scanner.unescaped(text), bool(found[1]), bool(found[3]))


# ---------------------------------------------------------------- numbers and places
def _bound(scanner: Scanner, word: bytes) -> bytes:
    """Resolve the parameter in a bound such as ``(-$low``."""
    number = b"".join(word.removeprefix(b"(").split())
    if number.startswith(b"-$"):
        value = scanner.value(number[1:])
        number = value[1:] if value.startswith(b"-") else b"-" + value.removeprefix(b"+")
    elif number.startswith((b"$", b"+$")):
        number = scanner.value(number.removeprefix(b"+"))
    elif not _NUMBER_START.match(number):
        raise scanner.error(f"'{printable_arg(number)}' is not a number")
    return b"(" + number if word.startswith(b"(") else number


def parse_comparison(scanner: Scanner, name: bytes, operator: bytes) -> Clause:
    """Parse the number that follows ``@name <`` or another comparison."""
    scanner.need_dialect_2("a comparison")
    bound = _bound(scanner, scanner.expect(_OPERAND)[0])
    if operator in (b"<", b">"):
        bound = b"(" + bound
    clause = parse_range(name, b"-inf" if b"<" in operator else bound, b"inf" if b">" in operator else bound)
    return tree.Negation(clause) if operator == b"!=" else clause


def parse_brackets(scanner: Scanner, name: bytes) -> Clause:
    """Parse the brackets that follow ``@name:``."""
    words = _ARGUMENT.findall(scanner.expect(_BRACKETS)[1])
    keyword = words[0].upper() if words else b""
    if keyword in _RELATIONS and len(words) == 2 and words[1].startswith(b"$"):
        return tree.GeoRelation(name, keyword.decode(), scanner.value(words[1]))
    if keyword == b"VECTOR_RANGE" and len(words) == 3:
        vector, radius = _vector(scanner, words[2]), _size(scanner.value(words[1]), "the radius")
        return tree.VectorRange(name, vector, radius, parameter=words[2])
    if len(words) == 4:
        longitude, latitude, distance = [_bound(scanner, word) for word in words[:3]]
        return parse_radius(name, longitude, latitude, distance, scanner.value(words[3]))
    if len(words) == 2 or (len(words) == 1 and not keyword.startswith(b"(")):
        return parse_range(name, _bound(scanner, words[0]), _bound(scanner, words[-1]))
    raise scanner.error(
        "expected [low high], [longitude latitude radius unit], [WITHIN $shape] or [VECTOR_RANGE radius $vector]"
    )


# ---------------------------------------------------------------- vectors
def _size(word: bytes, what: str) -> float:
    message = f"{what} must be a finite number that is not negative"
    number = parse_float(word, message)
    if not 0 <= number < math.inf:
        raise CommandError(message)
    return number


def _vector(scanner: Scanner, word: bytes) -> bytes:
    if not word.startswith(b"$"):
        raise scanner.error("the vector must be a parameter, such as $vector")
    return scanner.parameter(word)


def _check_tuning(name: bytes, value: bytes) -> None:
    """Validate a parameter of approximate vector search."""
    if name in (*_EFFORTS, b"BATCH_SIZE", b"SEARCH_BUFFER_CAPACITY"):
        parse_int(value, f"{name.decode()} must be a whole number above 0", low=1)
    elif name in (b"EPSILON", b"SHARD_K_RATIO"):
        _size(value, name.decode())
    elif name not in _CHOICES:
        raise unsupported(f"the vector search parameter {printable_arg(name)}")
    elif value.upper() not in _CHOICES[name]:
        raise CommandError(f"{name.decode()} must be {b' or '.join(_CHOICES[name]).decode()}")


def parse_nearest(scanner: Scanner, clause: Clause) -> tuple[Clause, tree.Nearest]:
    """Parse what follows the ``=>`` of a nearest-neighbour search among the matches of ``clause``."""
    brackets = scanner.expect(_BRACKETS)
    words = brackets[1].split()
    scanner.need_dialect_2("KNN")
    if len(words) < 4 or len(words) % 2 or words[0].upper() != b"KNN" or not words[2].startswith(b"@"):
        raise scanner.error("expected [KNN count @field $vector], then pairs of a name and a value")
    message = f"the count of KNN must be a whole number from 0 to {NEIGHBOURS_MAX}"
    k, name = parse_int(scanner.value(words[1]), message, low=0, high=NEIGHBOURS_MAX), scanner.unescaped(words[2][1:])
    scanner.check_field(name, brackets.start() + brackets[0].index(words[2]), VECTOR)
    nearest = tree.Nearest(name, _vector(scanner, words[3]), k, b"__%b_score" % name, parameter=words[3])
    options = [(word, scanner.value(value)) for word, value in zip(words[4::2], words[5::2], strict=True)]
    tuning = {}
    for option, value in options + (_attributes(scanner) if scanner.skip(Kind.ATTRIBUTES) else []):
        if option.upper() in (b"AS", b"YIELD_DISTANCE_AS"):
            nearest = nearest._replace(alias=scanner.unescaped(value))
        elif option.upper() == b"WEIGHT":
            clause = tree.Weighted(clause, _weight(value)) if not isinstance(clause, tree.Everything) else clause
        else:
            _check_tuning(option.upper(), value)
            tuning[option.upper()] = option, value
    effort = next((int(tuning[option][1]) for option in _EFFORTS if option in tuning), None)
    is_exact = b"HYBRID_POLICY" in tuning and tuning[b"HYBRID_POLICY"][1].upper() == b"ADHOC_BF"
    return clause, nearest._replace(effort=effort, is_exact=is_exact, tuning=tuple(tuning.values()))


# ---------------------------------------------------------------- attributes
def _attributes(scanner: Scanner) -> list[tuple[bytes, bytes]]:
    attributes = []
    for item in filter(bytes.strip, scanner.expect(_BRACES)[1].split(b";")):
        scanner.count_term()
        if (found := _ATTRIBUTE.fullmatch(item)) is None:
            raise scanner.error("an attribute has the form $name: value")
        attributes.append((found[1], scanner.value(found[2])))
    return attributes


def _invalid(name: str, value: bytes) -> str:
    return f"Invalid value ({printable_arg(value)}) for `{name}`"


def _weight(value: bytes) -> float:
    weight = parse_float(value, _invalid("weight", value))
    if not 0 <= weight < math.inf:
        raise module_error(_invalid("weight", value))
    return weight


def _boolean(name: str, value: bytes) -> bool:
    if value.lower() not in _BOOLEANS:
        raise module_error(_invalid(name, value))
    return _BOOLEANS[value.lower()]


def _with_vector_attribute(clause: Clause, name: bytes, value: bytes) -> Clause:
    if not isinstance(clause, tree.VectorRange):
        raise module_error(f"Invalid attribute {printable_arg(name)}")
    if name.upper() == b"YIELD_DISTANCE_AS":
        return replace(clause, alias=value)
    _check_tuning(name.upper(), value)
    return replace(clause, epsilon=_size(value, "EPSILON")) if name.upper() == b"EPSILON" else clause


def parse_attributes(scanner: Scanner, clause: Clause | None) -> Clause | None:
    """Parse the braces that follow ``clause =>``. A clause of stop words is None, and stays so."""
    attributes = _attributes(scanner)
    if clause is None:
        return None
    clause, settings = tree.without_attributes(clause)
    for name, value in attributes:
        match name.lower():
            case b"weight":
                settings = settings._replace(weight=_weight(value))
            case b"slop":
                slop = parse_integer(value, _invalid("slop", value), low=-1)
                settings = settings._replace(slop=None if slop < 0 else slop)
            case b"inorder":
                settings = settings._replace(in_order=_boolean("inorder", value))
            case b"phonetic":
                if _boolean("phonetic", value):
                    raise module_error("field does not support phonetics")
            case _:
                clause = _with_vector_attribute(clause, name, value)
    return tree.with_attributes(clause, settings)
