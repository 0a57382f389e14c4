"""Finds the documents that match a query, from the index alone.

An intersection starts with its most selective clause and passes the matches on as candidates, so a clause that looks
at each document costs only as much as the narrow one before it.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import compress
from typing import Final, TypeVar

from raftkv.commands.args import printable_arg
from raftkv.commands.search import query_tree as tree
from raftkv.commands.search.match_tree import Kind, Node
from raftkv.commands.search.number_sets import KeySet, charge, difference, kept, locate, nothing, union
from raftkv.commands.search.proximity import within_slop
from raftkv.commands.search.query_tree import Clause, Pattern, Scope, Selection
from raftkv.commands.search.statistics import Statistics
from raftkv.commands.search.vocabulary import Vocabulary
from raftkv.errors import CommandError, module_error
from raftkv.indexes.fields.base import FieldIndex
from raftkv.indexes.fields.geo import GeoIndex
from raftkv.indexes.fields.numeric import NumericIndex
from raftkv.indexes.fields.shapes import ShapeIndex
from raftkv.indexes.fields.terms import TagIndex, TermIndex, TextIndex
from raftkv.indexes.fields.vectors import VectorIndex
from raftkv.indexes.numbering import Numbers, take
from raftkv.indexes.search_index import SearchIndex
from raftkv.indexes.stemming import WORD_BYTES_MAX, stem
from raftkv.indexes.tokens import fold, tokenize
from raftkv.work import WorkBudget

_Field = TypeVar("_Field", bound=FieldIndex)

_KEYS_PER_STEP: Final = 4
_PHRASE_WORD_STEPS: Final = 40
_STEM_STEPS: Final = 10
"""Per byte of the word."""
_KINDS: Final[dict[type, str]] = {
    TagIndex: "TAG",
    TextIndex: "TEXT",
    NumericIndex: "NUMERIC",
    VectorIndex: "VECTOR",
    GeoIndex: "GEO",
    ShapeIndex: "GEOSHAPE",
}


def _trimmed(pattern: Pattern) -> bytes:
    """Return the text of a tag pattern without outer blanks. A blank next to a ``*`` is inside the tag."""
    text = pattern.text if pattern.any_start else pattern.text.lstrip()
    return text if pattern.any_end else text.rstrip()


def _is_literal(pattern: Pattern) -> bool:
    return not (pattern.any_start or pattern.any_end or pattern.is_wildcard)


def _require_empty_values(field: TermIndex) -> None:
    if "INDEXEMPTY" not in field.field.flags:
        raise module_error("Use `INDEXEMPTY` in field creation in order to index and query for empty strings")


class Matcher:
    """Evaluates the clauses of one query. Its results include keys that have expired but are not yet removed."""

    def __init__(
        self,
        index: SearchIndex,
        selection: Selection,
        work: WorkBudget,
        whole: Statistics,
        *,
        approximate: bool,
        scores_tags: bool,
    ) -> None:
        self._index, self._selection, self._work, self._approximate = index, selection, work, approximate
        self._stopwords = frozenset() if selection.keeps_stopwords else index.schema.stopwords
        self._whole, self._scores_tags = whole, scores_tags
        self._is_legacy = index.schema.format == 1
        self._split: dict[bytes, list[bytes]] = {}
        self.distances: dict[bytes, dict[bytes, float]] = {}
        """The vector distances that the query has named, by name and key."""

    def match(self, clause: Clause) -> Node | None:
        """Return the matches of ``clause`` and the selection's filters, or None for ``*``. Raises CommandError."""
        pruned = self._pruned(clause) or tree.Union(())
        if filters := self._selection.filters:
            pruned = tree.Intersection(filters if isinstance(pruned, tree.Everything) else (pruned, *filters))
        if self._whole.is_counting:
            return self._match(pruned, nothing())
        return None if isinstance(pruned, tree.Everything) else self._match(pruned, None)

    def nearest(self, query: tree.Nearest, within: Numbers | None) -> Numbers:
        """Return the ``k`` nearest candidates. Ties go to the lower key."""
        field = self._field(query.name, VectorIndex)
        if field is None:
            return nothing()
        approximate = self._approximate and not query.is_exact
        found = field.nearest(
            query.vector, query.k, self._keys(within), self._work, approximate=approximate, effort=query.effort
        )
        self._name_distances(query.alias, found)
        return self.numbers_of(found)

    @cached_property
    def everything(self) -> Numbers:
        """All documents."""
        charge(self._work, len(self._index.keys))
        return self._index.numbering.all()

    def numbers_of(self, keys: Collection[bytes]) -> Numbers:
        """Return the documents with the given keys, which must be in the index."""
        self._work.spend(1 + len(keys) // _KEYS_PER_STEP)
        return self._index.numbering.numbers_of(keys)

    # ------------------------------------------------------------ operators
    def _pruned(self, clause: Clause) -> Clause | None:
        """Return ``clause`` without its stop words, or None if it has nothing else."""
        match clause:
            case tree.Phrase(scope, text) if text and not self._words(text):
                self._text_fields(scope)
                return None
            case tree.Intersection(children) | tree.Union(children):
                kept = tuple([pruned for child in children if (pruned := self._pruned(child)) is not None])
                return type(clause)(kept) if kept else None
            case tree.Negation(child) | tree.Preference(child) | tree.Weighted(child) | tree.Proximity(child):
                return None if (pruned := self._pruned(child)) is None else replace(clause, child=pruned)
        return clause

    def _match(self, clause: Clause, within: Numbers | None) -> Node:
        """Return the candidates that match. None stands for all documents."""
        selection = self._selection
        match clause:
            case tree.Intersection(children):
                return self._intersection(children, within, selection.slop, in_order=selection.in_order)
            case tree.Proximity(tree.Intersection(children), slop, in_order):
                slop = selection.slop if slop is None else slop
                return self._intersection(children, within, slop, in_order=in_order or selection.in_order)
            case tree.Union(children):
                return self._any([self._match(child, within) for child in children])
            case tree.Negation(child):
                excluded = self._match(child, within).numbers
                return Node(Kind.UNSCORED, difference(self._explicit(within), excluded, self._work))
            case tree.Preference(child):
                node = self._match(child, within)
                if not self._is_legacy:
                    node.weight = 1.0  # Redis replaces it by the weight of the optional clause
                return Node(Kind.ANY, self._explicit(within), [node])
            case tree.Weighted(tree.Phrase() as phrase, weight):
                return self._phrase(phrase, within, weight)
            case tree.Weighted(child, weight):
                node = self._match(child, within)
                return node if node.kind is Kind.FILTER else replace(node, weight=node.weight * weight)
            case tree.Everything():
                return Node(Kind.EVERYTHING, self._explicit(within))
            case tree.Phrase():
                return self._phrase(clause, within, 1.0)
            case tree.Affix(scope, pattern):
                words = self._vocabulary(self._text_fields(scope))
                return words.read(words.matching(pattern._replace(text=fold(pattern.text))), within, pattern)
            case tree.Fuzzy(scope, text, distance):
                words = self._vocabulary(self._text_fields(scope))
                return words.read(words.similar(fold(text), distance), within, clause)
            case tree.Tags():
                return self._tags(clause, within)
        node = self._condition(clause, within)
        kept(node.numbers, self._work)
        return node

    def _intersection(
        self, clauses: Sequence[Clause], within: Numbers | None, slop: int | None, *, in_order: bool
    ) -> Node:
        nodes: dict[int, Node] = {}
        estimates = [*map(self._estimate, clauses)]
        for at in sorted(range(len(clauses)), key=estimates.__getitem__):
            nodes[at] = self._match(clauses[at], within)
            within = nodes[at].numbers
        # Scores depend on the distances between neighbours in Redis's order, which is by size.
        order = sorted(nodes, key=lambda at: (0 if in_order else nodes[at].size or estimates[at], at))
        node = Node(Kind.ALL, self._explicit(within), [nodes[at] for at in order])
        if slop is not None or in_order:
            node.numbers = within_slop(self._index, self._index.texts, node, slop, self._work, in_order=in_order)
        return node

    def _any(self, nodes: Sequence[Node]) -> Node:
        size = sum([node.size for node in nodes])
        if not self._is_legacy:  # format 1 scores every word
            nodes = [*compress(nodes, self._whole.matched_anywhere([len(node.numbers) > 0 for node in nodes]))]
        return Node(Kind.ANY, union([node.numbers for node in nodes], self._work), nodes, size=size)

    def _estimate(self, clause: Clause) -> int:
        """Return a rough number of matches, by which the clauses of an intersection are ordered."""
        self._work.spend(1)
        everything, total = self._whole.documents(self._index), self._whole.total
        match clause:
            case tree.Intersection(children):
                return min(map(self._estimate, children))
            case tree.Union(children):
                return min(sum(map(self._estimate, children)), everything)
            case tree.Weighted(child) | tree.Proximity(child):
                return self._estimate(child)
            case tree.Range(name, low, high):
                numbers = self._field(name, NumericIndex)
                return 0 if numbers is None or low > high else total(clause, numbers.count_between(low, high))
            case tree.Tags(name, patterns) if all(map(_is_literal, patterns)):
                tags = self._field(name, TagIndex)
                self._work.spend(len(patterns))
                return (
                    0
                    if tags is None
                    else total(clause, sum([tags.count(tags.normalize(item.text)) for item in patterns]))
                )
            case tree.Phrase(_, text) if len(words := self._words(text)) == 1:
                self._work.spend(len(self._index.texts))
                return min(total(clause, sum([field.count(words[0]) for field in self._index.texts])), everything)
            case tree.Phrase() | tree.Affix() | tree.Fuzzy() | tree.Tags() | tree.GeoRadius():
                return everything // 8
        return everything + 1

    def _explicit(self, within: Numbers | None) -> Numbers:
        return self.everything if within is None else within

    def _keys(self, within: Numbers | None) -> KeySet | None:
        return None if within is None else KeySet(self._index.numbering, within)

    # ------------------------------------------------------------ fields
    def _field(self, name: bytes, kind: type[_Field]) -> _Field | None:
        """Return a field of the given kind, or None if the clause matches nothing. Raises CommandError.

        The parser has raised those errors that Redis has. Format 1 also refuses the other mistakes.
        """
        found = self._index.fields.get(name)
        if isinstance(found, kind) and "NOINDEX" not in found.field.flags:
            return found
        if not self._is_legacy and (kind is not VectorIndex or self._selection.dialect == 1):
            return None
        shown = printable_arg(name)
        if found is None:
            raise CommandError(f"Unknown field '{shown}'; FT.INFO lists the attributes of the index")
        if isinstance(found, kind):
            raise CommandError(f"the field '{shown}' is NOINDEX, so it cannot be searched")
        raise CommandError(
            f"Syntax error: the field '{shown}' is {found.field.kind}, but the query treats it as {_KINDS[kind]}"
        )

    def _text_fields(self, scope: Scope) -> list[TextIndex]:
        self._work.spend(len(scope or self._index.texts))
        if scope is None:
            return self._index.texts
        return [field for name in dict.fromkeys(scope) if (field := self._field(name, TextIndex)) is not None]

    def _condition(self, clause: Clause, within: Numbers | None) -> Node:
        """Return the matches of a clause that has no terms."""
        work, keys = self._work, self._keys(within)
        match clause:
            case tree.Range(name, low, high) if (numeric := self._field(name, NumericIndex)) and low <= high:
                found = numeric.in_range(low, high, within, work)
                return Node(Kind.FILTER, found if within is None else found.take(locate(found, within, work)))
            case tree.GeoRadius(name, longitude, latitude, radius, unit) if points := self._field(name, GeoIndex):
                return Node(Kind.FILTER, self.numbers_of(points.within(longitude, latitude, radius, unit, keys, work)))
            case tree.GeoRelation(name, relation, shape) if shapes := self._field(name, ShapeIndex):
                return Node(Kind.UNSCORED, self.numbers_of(shapes.related(relation, shape, keys, work)))
            case tree.VectorRange(name, vector, radius) if (vectors := self._field(name, VectorIndex)) is not None:
                near = vectors.within(vector, radius, keys, work, approximate=self._approximate)
                if clause.alias is not None:
                    self._name_distances(clause.alias, near)
                return Node(Kind.UNSCORED, self.numbers_of(near))
            case tree.Missing(name) if self._field(name, FieldIndex) is not None:  # type: ignore[type-abstract]  # it is only for isinstance
                if name not in self._index.missing:
                    raise module_error(
                        f"'ismissing' requires field '{printable_arg(name)}' to be defined with 'INDEXMISSING'"
                    )
                within = self._explicit(within)
                charge(work, len(within))
                return Node(Kind.UNSCORED, within.compress(take(self._index.missing[name], within)))
        return Node(Kind.UNSCORED, nothing())

    def _name_distances(self, alias: bytes, found: dict[bytes, float]) -> None:
        if alias in self.distances:
            raise module_error(f"Property `{printable_arg(alias)}` specified more than once")
        if alias in self._index.fields and not self._is_legacy:
            raise module_error(f"Property `{printable_arg(alias)}` already exists in schema")
        self.distances[alias] = found

    # ------------------------------------------------------------ words and tags
    def _vocabulary(self, fields: Sequence[TermIndex]) -> Vocabulary:
        return Vocabulary(self._index, fields, self._work, self._whole)

    def _tags(self, clause: tree.Tags, within: Numbers | None) -> Node:
        field = self._field(clause.name, TagIndex)
        if field is None:
            return self._any(())
        tags, nodes = self._vocabulary([field]), []
        for pattern in clause.patterns:
            text = field.folded(_trimmed(pattern))
            if not text and _is_literal(pattern):
                _require_empty_values(field)
            terms = [tags.word(text)] if _is_literal(pattern) else tags.matching(pattern._replace(text=text))
            nodes.append(tags.read(terms, within, pattern))
            nodes[-1].weight = float(self._scores_tags)
        return self._any(nodes)

    def _words(self, text: bytes) -> list[bytes]:
        if text not in self._split:  # each level of nesting asks again
            self._split[text] = tokenize(text, self._stopwords, self._index.schema.format)
        return self._split[text]

    def _phrase(self, clause: tree.Phrase, within: Numbers | None, weight: float) -> Node:
        fields, words = self._text_fields(clause.scope), self._words(clause.text) or [b""]
        if not clause.text and clause.scope is not None:
            for field in fields:
                _require_empty_values(field)
        if len(words) == 1:
            return self._word(clause, words[0], fields, within, weight)
        if self._is_legacy:  # the words must be in one field
            node = self._any([self._consecutive(words, [field], [field], within) for field in fields])
        else:
            node = self._consecutive(words, fields, self._index.texts, within)
        return replace(node, weight=weight)

    def _consecutive(
        self, words: list[bytes], fields: list[TextIndex], positioned: list[TextIndex], within: Numbers | None
    ) -> Node:
        self._work.spend(_PHRASE_WORD_STEPS * len(words))
        vocabulary, children = self._vocabulary(fields), []
        for word in words:
            children.append(vocabulary.read([vocabulary.word(word)], within))
            within = children[-1].numbers
        node = Node(Kind.ALL, children[-1].numbers, children)
        node.numbers = within_slop(self._index, positioned, node, 0, self._work, in_order=True)
        return node

    def _word(
        self, clause: tree.Phrase, word: bytes, fields: list[TextIndex], within: Numbers | None, weight: float
    ) -> Node:
        """Match a word, its synonyms and the words with its stem. As in Redis, only the word itself has the weight."""
        vocabulary, selection = self._vocabulary(fields), self._selection
        node = vocabulary.read([vocabulary.word(word)], within)
        node.weight = weight
        if clause.is_exact or not word or selection.verbatim:
            return node
        others = [] if selection.expander == "SBSTEM" else vocabulary.synonyms(word)
        if vocabulary.stemmed and selection.expander != "SYNONYM":
            self._work.spend(_STEM_STEPS * min(len(word), WORD_BYTES_MAX))
            root = stem(word, selection.language or self._index.schema.language)
            others.append(vocabulary.forms(root))
            if root != word:  # Redis leaves out NOSTEM fields only if the query names fields
                others.append(vocabulary.word(root, if_stemmed=clause.scope is not None))
        nodes = [vocabulary.read([term], within) for term in others if vocabulary.exists(term)]
        return self._any([node, *nodes]) if nodes else node
