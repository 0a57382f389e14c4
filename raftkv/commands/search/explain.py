"""FT.EXPLAIN and FT.EXPLAINCLI, which show how a query is read, in Redis' format."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import ANY_SHARD
from raftkv.commands.search import query_tree as tree
from raftkv.commands.search.lookup import find_index
from raftkv.commands.search.query_syntax import QUERY_BYTES_MAX
from raftkv.commands.search.query_tree import Clause, Pattern, Scope
from raftkv.commands.search.query_values import parse_double
from raftkv.commands.search.request import Arguments, Options, parse_options
from raftkv.commands.traits import always
from raftkv.indexes.schema import TEXT, Schema
from raftkv.indexes.stemming import stem
from raftkv.indexes.tokens import fold, tokenize
from raftkv.protocol.replies import Reply
from raftkv.versions import V10
from raftkv.work import SEARCH_QUERY, WorkBudget

_OPERATORS: Final = {
    tree.Intersection: b"INTERSECT ",
    tree.Union: b"UNION ",
    tree.Negation: b"NOT",
    tree.Preference: b"OPTIONAL",
}
_AFFIXES: Final = {(False, True): b"PREFIX{%b*}", (True, False): b"SUFFIX{*%b}", (True, True): b"INFIX{*%b*}"}
_RELATIONS: Final = {"CONTAINS": 1, "WITHIN": 2, "INTERSECTS": 3, "DISJOINT": 4}
_STEM_STEPS: Final = 100
_BYTES_PER_STEP: Final = 8


def _pattern(pattern: Pattern) -> bytes:
    if pattern.is_wildcard:
        return b"WILDCARD{%b}" % pattern.text
    return _AFFIXES.get((pattern.any_start, pattern.any_end), b"%b") % pattern.text or b'""'


def _range(clause: tree.Range) -> bytes:
    low, high = [b"%f" % parse_double(bound.removeprefix(b"("), "range") for bound in clause.bounds]
    above, below = [b"<" if bound.startswith(b"(") else b"<=" for bound in clause.bounds]
    return b"NUMERIC {%b %b @%b %b %b}" % (low, above, clause.name, below, high)


def _vectors(what: bytes, name: bytes, tuning: Iterable[tuple[bytes, bytes]], alias: bytes | None) -> bytes:
    details = [b", %b = %b" % pair for pair in tuning] + (
        [] if alias is None else [b", yields distance as `%b`" % alias]
    )
    return b"{%b in vector index associated with field @%b%b}" % (what, name, b"".join(details))


def _field_line(clause: Clause) -> bytes:
    match clause:
        case tree.Range():
            return _range(clause)
        case tree.GeoRadius(name, longitude, latitude, radius, unit):
            return b"GEO %b:{%f,%f --> %f %b}" % (name, longitude, latitude, radius, unit.encode())
        case tree.GeoRelation(_, relation, shape):
            return b"GEOSHAPE{%d %b}" % (_RELATIONS[relation], shape)
        case tree.Missing(name):
            return b"ISMISSING{%b}" % name
        case tree.VectorRange(name, _, radius, alias, epsilon, parameter):
            what = b"Vectors that are within %g distance radius from `%b`" % (radius, parameter)
            return b"VECTOR " + _vectors(what, name, [] if epsilon is None else [(b"epsilon", b"%g" % epsilon)], alias)
    return b"<WILDCARD>"


def _attributes(attributes: tree.Attributes) -> bytes:
    parts = [] if attributes.weight in (None, 1) else [b"$weight: %g; " % attributes.weight]
    if attributes.slop is not None:
        parts.append(b"$slop: %d; " % attributes.slop)
    if attributes.slop is not None or attributes.in_order:
        parts.append(b"$inorder: %b; " % (b"true" if attributes.in_order else b"false"))
    return b" => { %b}" % b"".join(parts) if parts else b""


class _Plan:
    """Writes the lines of a query's plan."""

    def __init__(self, schema: Schema, options: Options, work: WorkBudget) -> None:
        self._schema, self._options, self._work = schema, options, work
        self._texts = [field.name for field in schema.fields if field.kind == TEXT]
        self._depth = 0
        self.lines: list[bytes] = []

    def query(self, query: tree.Query) -> None:
        nearest = query.nearest
        if nearest is None:
            self._clause(query.clause)
            return
        what = b"K=%d nearest vectors to `%b`" % (nearest.k, nearest.parameter)
        search = _vectors(what, nearest.name, nearest.tuning, nearest.alias)
        if isinstance(query.clause, tree.Everything):
            self._write(b"VECTOR " + search)
        else:
            self._block(b"VECTOR ", [query.clause], b" => " + search)

    def _write(self, line: bytes) -> None:
        line = b"  " * self._depth + line
        self._work.spend(1 + len(line) // _BYTES_PER_STEP)
        self.lines.append(line)

    def _block(self, head: bytes, children: Iterable[Clause | bytes], tail: bytes = b"") -> None:
        self._write(head + b"{")
        self._depth += 1
        for child in children:
            if isinstance(child, bytes):
                self._write(child)
            else:
                self._clause(child)
        self._depth -= 1
        self._write(b"}" + tail)

    def _fields(self, scope: Scope) -> bytes:
        if scope is None or scope is self._options.scope:
            return b""
        self._work.spend(len(scope) + len(self._texts))
        return b"@%b:" % (b"|".join(filter(frozenset(scope).__contains__, self._texts)) or b"NULL")

    def _clause(self, clause: Clause) -> None:
        clause, attributes = tree.without_attributes(clause)
        tail = _attributes(attributes)
        match clause:
            case tree.Union(()):
                self._write(b"<empty>")
            case tree.Intersection(children, scope) | tree.Union(children, scope):
                self._block(self._fields(scope) + _OPERATORS[type(clause)], children, tail)
            case tree.Negation(child, scope) | tree.Preference(child, scope):
                self._block(self._fields(scope) + _OPERATORS[type(clause)], [child], tail)
            case tree.Phrase():
                self._phrase(clause, attributes)
            case tree.Affix(scope, pattern):
                self._write(self._fields(scope) + _pattern(pattern) + tail)
            case tree.Fuzzy(scope, text):
                self._write(b"%bFUZZY{%b}%b" % (self._fields(scope), fold(text), tail))
            case tree.Tags(name, patterns):
                self._block(b"TAG:@%b " % name, map(_pattern, patterns), tail)
            case _:
                self._write(_field_line(clause) + tail)

    def _phrase(self, phrase: tree.Phrase, attributes: tree.Attributes) -> None:
        fields, words = self._fields(phrase.scope), tokenize(phrase.text, frozenset(), self._schema.format)
        if phrase.text and (len(words) != 1 or (phrase.is_exact and self._options.dialect > 1)):
            self._block(fields + b"EXACT ", (fields + word for word in words), _attributes(attributes))
            return
        weight = b"" if attributes.weight in (None, 1) else b" => {$weight: %g;}" % attributes.weight
        line = fields + (words[0] if words else b'""') + weight
        if words and not phrase.is_exact and (expansions := self._expansions(words[0])):
            self._block(fields + b"UNION ", [line, *[b"%b%b(expanded)" % (fields, term) for term in expansions]])
        else:
            self._write(line)

    def _expansions(self, word: bytes) -> list[bytes]:
        """Return the synonym groups and the stem of a word, as the terms that stand for them in Redis' index."""
        selection = self._options.selection
        if selection.verbatim:
            return []
        terms = (
            [] if selection.expander == "SBSTEM" else [b"~" + group for group in self._schema.synonyms.get(word, ())]
        )
        is_number = selection.dialect > 1 and word.lstrip(b"+-").replace(b".", b"").isdigit()
        if selection.expander != "SYNONYM" and self._schema.format > 1 and not is_number:
            self._work.spend(_STEM_STEPS)
            found = stem(word, selection.language or self._schema.language)
            terms += [b"+" + found] if found == word else [b"+" + found, found]
        return terms


def _explain(ctx: Context, argv: Argv) -> bytes:
    work = WorkBudget(SEARCH_QUERY, ctx)
    words = Arguments(argv[3:])
    work.spend(len(argv) + 2 * min(len(argv[2]), QUERY_BYTES_MAX))  # the parser, even if it fails
    options, schema = parse_options(words, ctx.version), find_index(ctx, argv[1]).schema
    plan = _Plan(schema, options, work)
    plan.query(options.query(argv[2], schema, is_strict=True))
    return b"\n".join([*plan.lines, b""])


_SYNTAX: Final = "index query [VERBATIM] [PARAMS count name value [name value ...]] [DIALECT dialect]"


@command(
    "FT.EXPLAIN",
    arity=-3,
    flags="readonly",
    group="search",
    since="raftkv 0.1.0",
    version=V10,
    syntax=_SYNTAX,
    complexity="O(N) for a query of N terms",
    summary="Show how a search query is read, with the stems and synonyms of its words.",
    reads_any_key=always,
    routing=ANY_SHARD,
)
def ft_explain(ctx: Context, argv: Argv) -> Reply:
    return _explain(ctx, argv)


@command(
    "FT.EXPLAINCLI",
    arity=-3,
    flags="readonly",
    group="search",
    since="raftkv 0.1.0",
    version=V10,
    syntax=_SYNTAX,
    complexity="O(N) for a query of N terms",
    summary="Return the lines of FT.EXPLAIN as an array.",
    reads_any_key=always,
    routing=ANY_SHARD,
)
def ft_explaincli(ctx: Context, argv: Argv) -> Reply:
    return [line.decode(errors="replace").replace("\r", " ") for line in _explain(ctx, argv).split(b"\n")]
