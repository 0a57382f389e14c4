"""Finds the terms of an index that a word or pattern stands for, and reads their postings."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import accumulate, islice
from typing import Final, TypeAlias

from raftkv.commands.search.match_tree import Kind, Node, Source, TermStatistics
from raftkv.commands.search.number_sets import charge, kept, locate, nothing, run_starts
from raftkv.commands.search.query_tree import Pattern
from raftkv.commands.search.statistics import Statistics
from raftkv.indexes import postings
from raftkv.indexes.fields.terms import TermIndex, TextIndex
from raftkv.indexes.numbering import Numbers, take
from raftkv.indexes.search_index import SearchIndex
from raftkv.work import SEARCH_QUERY, WorkBudget

_Selector: TypeAlias = Callable[[Collection[bytes]], list[bytes]]

_AFFIX_BYTES_MIN: Final = 2
"""Redis's MINPREFIX. A shorter prefix, suffix or infix matches nothing."""
_TERMS_PER_STEP: Final = 4
_INFIX_BYTES_PER_STEP: Final = 256
_SOURCE_STEPS: Final = 4
_MERGE_STEPS: Final = 50
_MERGED_PER_STEP: Final = 16
_MERGED_MAX: Final = 4_000_000
_DENSE: Final = 8
"""Postings of more than one in this many document numbers are quicker to add up in a table than to sort."""
_COMPILATION_STEPS: Final = 50
_WILDCARD_PART: Final = re.compile(rb"\\?.", re.DOTALL)
_CHARACTER: Final = rb"(?:.[\x80-\xbf]{0,3}(?![\x80-\xbf]))"
_CHARACTER_COMPARISONS: Final = 32
"""How much slower ``?`` is than a literal byte."""
_COMPARISONS_PER_STEP: Final = 1024


class Term(list[Source]):
    """The sources of a word, stem or synonym group, and a name by which all shards know it."""

    __slots__ = ("name",)

    def __init__(self, name: bytes, sources: Iterable[Source]) -> None:
        super().__init__(sources)
        self.name = name


def _tallied(
    term: Sequence[Source], sizes: list[int], numbers: Numbers, frequencies: Numbers
) -> tuple[Numbers, TermStatistics]:
    """Combine the postings of a common term, with the same result as :meth:`Vocabulary._merged`."""
    import numpy as np

    totals = np.zeros(numbers.max() + 1, np.int64)
    is_match = np.zeros(len(totals), np.bool_)
    for source, size, end in zip(term, sizes, accumulate(sizes), strict=True):
        totals[numbers[end - size : end]] += frequencies[end - size : end] * source.weight
        if source.is_searched:
            is_match[numbers[end - size : end]] = True
    found = is_match.nonzero()[0]
    return found, TermStatistics(totals.take(found), [int(np.count_nonzero(totals))], None)


def _is_searched(sources: Iterable[Source]) -> bool:
    return any(source.is_searched for source in sources)


def _stemmed(fields: Iterable[TermIndex]) -> list[TextIndex]:
    return [field for field in fields if isinstance(field, TextIndex) and field.is_stemmed]


class Vocabulary:
    """The terms of the fields that one clause searches: a TAG field, or some of the TEXT fields."""

    def __init__(self, index: SearchIndex, fields: Sequence[TermIndex], work: WorkBudget, whole: Statistics) -> None:
        self._index, self._searched, self._work, self._whole = index, dict.fromkeys(fields), work, whole
        self._is_text = all(isinstance(field, TextIndex) for field in fields)
        self._fields: Sequence[TermIndex] = index.texts if self._is_text and fields else fields
        self.stemmed = _stemmed(fields)

    def word(self, word: bytes, *, if_stemmed: bool = False) -> Term:
        """Return the term for exactly ``word``. With ``if_stemmed``, it matches only in fields that are stemmed."""
        self._work.spend(len(self._fields))
        searched = self.stemmed if if_stemmed else self._searched
        sources = [
            Source(field, word, field.frequency, field in searched) for field in self._fields if field.count(word)
        ]
        return Term(b"%d" % if_stemmed + word, sources)

    def forms(self, stem: bytes) -> Term:
        """Return the term for the words that have ``stem`` and differ from it."""
        sources = []
        for field in self._index.texts:
            self._work.spend(1)
            for language, stems in sorted(field.stems.items()):
                only_in = -1 if self._index.languages is None else language
                words = sorted(stems.forms.get(stem, ()))
                sources += [
                    Source(field, word, field.stem_frequency, field in self._searched, only_in) for word in words
                ]
        return Term(b"+" + stem, sources)

    def synonyms(self, word: bytes) -> list[Term]:
        """Return a term for each synonym group of ``word``."""
        synonyms = self._index.schema.synonyms
        terms: list[Term] = []
        for group in synonyms.get(word, ()):
            self._work.spend(sum(map(len, synonyms.values())) // _TERMS_PER_STEP)
            members = sorted([member for member, groups in synonyms.items() if group in groups])
            terms.append(Term(b"~" + group, [source for member in members for source in self.word(member)]))
        return terms

    def matching(self, pattern: Pattern) -> list[Term]:
        """Return the terms that match a folded pattern, in order."""
        text = pattern.text
        if pattern.is_wildcard:
            return self._wildcard(text)
        if len(text) < _AFFIX_BYTES_MIN and self._index.schema.format > 1:
            return []
        if not pattern.any_start:
            return self._expand(text, list)
        if not pattern.any_end:
            return self._expand(b"", lambda terms: [term for term in terms if term.endswith(text)])
        self._work.spend(sum([field.term_bytes for field in self._searched]) // _INFIX_BYTES_PER_STEP)
        return self._expand(b"", lambda terms: [term for term in terms if text in term])

    def _wildcard(self, text: bytes) -> list[Term]:
        self._work.spend(_COMPILATION_STEPS * (5 + len(text)))
        scanned = sum([field.term_bytes + 64 * len(field.terms) for field in self._searched])
        parts, one = _WILDCARD_PART.findall(text), _CHARACTER if self._is_text else b"."
        literals = next((at for at, part in enumerate(parts) if part in (b"*", b"?")), len(parts))
        runs: list[list[bytes]] = [[]]
        for part in parts:
            if part == b"*":
                runs.append([])
            else:
                runs[-1].append(one if part == b"?" else re.escape(part[-1:]))
        first, *rest = map(b"".join, runs)
        # Each run takes its first occurrence for good, so the time is at most the product of the two lengths.
        # A lookahead does that here, because early releases of Python 3.11 match some atomic groups wrongly.
        middle = b"".join([b"(?=(?P<r%d>.*?%b))(?P=r%d)" % (at, run, at) for at, run in enumerate(rest[:-1]) if run])
        matches = re.compile(first + middle + (b".*" + rest[-1] if rest else b""), re.DOTALL).fullmatch
        self._work.spend(scanned * (8 + len(text)) // (16 * _INFIX_BYTES_PER_STEP))
        if rest:
            comparisons = len(parts) + _CHARACTER_COMPARISONS * parts.count(b"?") * self._is_text
            self._work.spend(sum([field.term_bytes for field in self._searched]) * comparisons // _COMPARISONS_PER_STEP)
        return self._expand(b"".join([part[-1:] for part in parts[:literals]]), lambda terms: [*filter(matches, terms)])

    def similar(self, word: bytes, distance: int) -> list[Term]:
        """Return the terms within a Levenshtein distance of ``word``, in order."""
        from rapidfuzz.distance.Levenshtein import distance as edits
        from rapidfuzz.process import extract

        text = word.decode(errors="surrogateescape")

        def is_match(term: str) -> bool:
            # Redis also accepts one more character after a match, if the term is still near a prefix of the word.
            self._work.spend(2 + len(text) // 8)
            return edits(text, term, score_cutoff=distance) <= distance or (
                edits(text, term[:-1], score_cutoff=distance) <= distance
                and any(
                    edits(text[:length], term, score_cutoff=distance) <= distance
                    for length in range(max(0, len(term) - distance), len(text))
                )
            )

        def select(terms: Collection[bytes]) -> list[bytes]:
            self._work.spend(len(terms) // _TERMS_PER_STEP + sum(map(len, terms)) // 64)
            decoded = [term.decode(errors="surrogateescape") for term in terms if term]
            near = extract(text, decoded, scorer=edits, score_cutoff=distance + 1, limit=None)
            return [term.encode(errors="surrogateescape") for term, _, _ in near if is_match(term)]

        return self._expand(b"", select)

    def _expand(self, prefix: bytes, select: _Selector) -> list[Term]:
        """Return the selected terms with a prefix. As in Redis, each stem is also a term, with a + before it."""
        words: set[bytes] = set()
        stems: set[bytes] = set()
        # Another shard may have a term in a searched field, and then its other occurrences count too.
        fields = self._searched if self._whole.known is None else self._fields
        for field in fields:
            terms = [*islice(field.terms_with_prefix(prefix), SEARCH_QUERY.units)] if prefix else field.terms
            words.update(self._scan(terms, select))
        for text in () if prefix else _stemmed(fields):
            for language in text.stems.values():
                if language.forms:
                    stems.update(self._scan([b"+" + stem for stem in language.forms], select))
        return [self.forms(stem[1:]) for stem in sorted(stems)] + [*map(self.word, sorted(words))]

    def _scan(self, terms: Collection[bytes], select: _Selector) -> Iterable[bytes]:
        self._work.spend(1 + len(terms) // _TERMS_PER_STEP)
        return select(terms)

    def exists(self, term: Term) -> bool:
        """Return whether any shard has a term."""
        return bool(term or (self._whole.known is not None and self._whole.counts(self._subject(term.name))))

    def _subject(self, pattern: object) -> object:
        return [field.field.name for field in self._searched], pattern

    def read(self, terms: Sequence[Term], within: Numbers | None, pattern: object = None) -> Node:
        """Return the candidates that have one of the terms, which are those of ``pattern`` or else a single one. As in
        Redis, only a document's first term is scored.
        """
        whole = self._whole
        if whole.known is None:
            return self._read(terms, within)
        subject = self._subject(pattern or terms[0].name)
        if whole.is_counting:
            self._count(subject, [*filter(None, terms)])
            return Node(Kind.TERM, nothing())
        counts, searched = whole.counts(subject), whole.counts(("searched", subject))
        terms = [term for term in terms if term and (term.name in searched or _is_searched(term))]
        node = self._read(terms, within)
        if whole.matched_anywhere([within is None or len(within) > 0])[0]:  # or else a node has no sources
            node.sources = [source for term in terms for source in term]
        node.size = sum([counts.get(name, 0) for name in searched])
        if node.statistics is not None:
            own = node.statistics.counts
            own[:] = [counts.get(term.name) or count for term, count in zip(terms, own, strict=True)]
        return node

    def _count(self, subject: object, terms: Sequence[Term]) -> None:
        if not (sources := [source for term in terms for source in term]):
            return
        self._work.spend(_SOURCE_STEPS * len(sources))
        counts = self._combined(terms, sources)[1].counts
        self._whole.report(subject, {term.name: count for term, count in zip(terms, counts, strict=True)})
        searched = [term.name for term in terms if _is_searched(term)]
        self._whole.report(("searched", subject), dict.fromkeys(searched, 1))
        for field, word, *_ in sources if self._index.schema.format == 1 else ():
            self._whole.total((field.field.name, word), field.count(word))

    def _read(self, terms: Sequence[Term], within: Numbers | None) -> Node:
        sources = [source for term in terms for source in term]
        self._work.spend(1 + _SOURCE_STEPS * len(sources))
        if not _is_searched(sources) or (within is not None and not len(within)):
            return Node(Kind.TERM, nothing())
        numbers, statistics = self._combined(terms, sources)
        if within is not None:
            at, (frequencies, counts, choices) = locate(numbers, within, self._work), statistics
            numbers = numbers.take(at)
            statistics = TermStatistics(frequencies.take(at), counts, None if choices is None else choices.take(at))
        kept(statistics.frequencies, self._work)
        return Node(
            Kind.TERM, kept(numbers, self._work), sources=sources, statistics=statistics, size=sum(statistics.counts)
        )

    def _combined(self, terms: Sequence[Term], sources: Sequence[Source]) -> tuple[Numbers, TermStatistics]:
        sizes = [source.field.count(source.word) for source in sources]
        charge(self._work, sum(sizes))
        is_single = len(sources) == 1 and sources[0].language < 0
        if not is_single:  # the square bounds the memory of the merge
            self._work.spend(
                _MERGE_STEPS + sum(sizes) // _MERGED_PER_STEP + SEARCH_QUERY.units * sum(sizes) ** 2 // _MERGED_MAX**2
            )
        numbers, frequencies = postings.read([source.field.postings[source.word] for source in sources])
        if is_single:
            return numbers, TermStatistics(frequencies * sources[0].weight, sizes, None)
        if len(terms) == 1 and self._index.languages is None and len(numbers) * _DENSE > numbers.max():
            return _tallied(sources, sizes, numbers, frequencies)
        return self._merged(terms, sizes, numbers, frequencies)

    def _merged(
        self, terms: Sequence[Term], sizes: list[int], numbers: Numbers, frequencies: Numbers
    ) -> tuple[Numbers, TermStatistics]:
        """Combine the postings of several sources into one per document."""
        import numpy as np

        rows = [(at, *source[2:]) for at, term in enumerate(terms) for source in term]
        positions, weights, searched, languages = np.array(rows, np.int64).T
        pairs = numbers * len(terms) + positions.repeat(sizes)
        order = pairs.argsort(kind="stable")
        if self._index.languages is not None:
            wanted = languages.repeat(sizes)
            order = order[((wanted < 0) | (wanted == take(self._index.languages, numbers))).take(order)]
        pairs = pairs.take(order)
        starts = run_starts(pairs)

        def summed(values: Numbers) -> Numbers:
            return np.add.reduceat(values.take(order), starts) if len(starts) < len(order) else values.take(order)

        frequencies, (numbers, choices) = summed(frequencies * weights.repeat(sizes)), divmod(pairs[starts], len(terms))
        counts = np.bincount(choices, minlength=len(terms)).tolist()
        if not searched.all():
            at = summed(searched.repeat(sizes)).nonzero()[0]
            numbers, frequencies, choices = numbers[at], frequencies[at], choices[at]
        if len(terms) == 1:
            return numbers, TermStatistics(frequencies, counts, None)
        first = run_starts(numbers)
        return numbers[first], TermStatistics(frequencies[first], counts, choices[first])
