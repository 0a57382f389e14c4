"""HIGHLIGHT, which marks the matching words of a text, and SUMMARIZE, which cuts it down to the fragments around them.

Programs show and compare these texts, so they are cut exactly where Redis cuts them.
"""

from __future__ import annotations

import re
import string
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple, TypeAlias

from raftkv.commands.args import printable_arg
from raftkv.commands.search.matches import Matches
from raftkv.commands.search.request import Highlight, Options, Summary
from raftkv.errors import module_error
from raftkv.indexes.schema import TEXT, Schema
from raftkv.indexes.search_index import SearchIndex
from raftkv.indexes.tokens import word_spans
from raftkv.work import BYTES_PER_UNIT, WorkBudget

Fields: TypeAlias = dict[bytes, bytes | None]
"""The fields of a result. None is a null in a JSON document."""

_GAP_MAX: Final = 8
"""The greatest distance in words between neighbouring matches of one fragment."""
_WORD_BYTES: Final = 6
"""The estimate by which LEN is converted to bytes."""
_SCANNED_BYTES_PER_STEP: Final = 2
_SEPARATORS: Final = (string.punctuation + " \t").encode().translate(None, b"_\\")
_WORD_CHARACTERS: Final = bytes(range(256)).translate(None, _SEPARATORS)
_BLANKS: Final = re.compile(rb"\s+")
_UNMARKED: Final = Highlight(opening=b"", closing=b"")


class _Match(NamedTuple):
    start: int
    end: int
    position: int
    word: bytes


def _find(text: bytes, words: Mapping[bytes, tuple[int, float]], schema: Schema) -> list[_Match]:
    spans = (span for span in word_spans(text, schema.format) if span[2] not in schema.stopwords)
    return [_Match(start, end, position, word) for position, (start, end, word) in enumerate(spans) if word in words]


def _marked(text: bytes, start: int, end: int, matches: Sequence[_Match], tags: Highlight) -> bytes:
    parts = []
    for match in matches:
        parts += [text[start : match.start], tags.opening, text[match.start : match.end], tags.closing]
        start = match.end
    return b"".join([*parts, text[start:end]])


def _best_fragments(
    matches: Sequence[_Match], words: Mapping[bytes, tuple[int, float]], count: int
) -> list[list[_Match]]:
    """Group nearby matches, and return the groups with the rarest words in the order of the text."""
    fragments: list[list[_Match]] = []
    for match in matches:
        if not fragments or match.position - fragments[-1][-1].position > _GAP_MAX:
            fragments.append([])
        fragments[-1].append(match)

    def score(fragment: list[_Match]) -> float:
        total = 0.0
        for _, rarity in dict.fromkeys([words[match.word] for match in fragment]):
            total += rarity
        return total

    return sorted(sorted(fragments, key=score, reverse=True)[:count])


def _context(text: bytes, fragment: Sequence[_Match], low: int, high: int, words: int) -> tuple[int, int]:
    """Return the start and end of a fragment with its context, which lies between the offsets ``low`` and ``high``."""
    start, end = fragment[0].start, fragment[-1].end
    spare = words - (fragment[-1].position - fragment[0].position + 1 - len(fragment))
    if spare <= 0:
        return start, end
    reach = spare // 2 * _WORD_BYTES
    # The outermost words may be cut, so they are dropped, even at the ends of the text. One byte always follows.
    before = text[max(start - reach, low) : start].lstrip(_WORD_CHARACTERS).lstrip(_SEPARATORS)
    after = text[end + 1 : min(end + reach, high) + 1].rstrip(_WORD_CHARACTERS).rstrip(_SEPARATORS)
    return start - len(before), end + 1 + len(after)


def _summarized(text: bytes, fragments: Sequence[Sequence[_Match]], summary: Summary, tags: Highlight) -> bytes:
    parts = []
    for at, fragment in enumerate(fragments):
        low = fragments[at - 1][-1].end if at else 0
        high = fragments[at + 1][0].start if at + 1 < len(fragments) else len(text)
        start, end = _context(text, fragment, low, high, summary.words)
        parts += [_BLANKS.sub(b" ", _marked(text, start, end, fragment, tags)), summary.separator]
    return b"".join(parts)


def _beginning(text: bytes, summary: Summary) -> bytes:
    """Return the summary of a text without matches."""
    head = _BLANKS.sub(b" ", text[: _WORD_BYTES * (summary.words * summary.fragments + 1)])
    return (head.rstrip(_WORD_CHARACTERS) or head[:1]).rstrip()


class _Highlighter:
    def __init__(self, index: SearchIndex, matches: Matches, options: Options, work: WorkBudget) -> None:
        self._schema, self._matches, self._work = index.schema, matches, work
        self._highlights, self._summaries = options.highlights, options.summaries
        if self._schema.options & {"NOHL", "NOOFFSETS"}:
            # The misspelling is Redis'.
            raise module_error("Cannot use highlight/summarize because NOOFSETS was specified at index level")
        self._named = {name for name in (*self._highlights, *self._summaries) if name is not None}
        self._leading = options.leading
        self._only_named = bool(self._named) and options.returned is None
        self._texts = frozenset([field.name for field in self._schema.fields if field.kind == TEXT])
        known = {field.name for field in self._schema.fields}
        for name in sorted(self._named):
            if name not in known:
                raise module_error(f"No such property `{printable_arg(name)}`")

    def __call__(self, key: bytes, fields: Fields) -> Fields:
        if not fields:
            return fields
        self._work.spend(len(self._leading) + len(fields))
        words = self._matches.matched_words(key)
        changed = {name: fields[name] for name in self._leading if name in fields} | fields
        for name, text in fields.items():
            if (name in self._named or not self._only_named) and name != b"$" and name not in self._matches.distances:
                tags = self._highlights.get(name, self._highlights.get(None))
                summary = self._summaries.get(name, self._summaries.get(None))
                if text is not None and (tags or summary):
                    changed[name] = self._changed(text, words if name in self._texts else {}, tags, summary)
        return changed

    def _changed(
        self, text: bytes, words: Mapping[bytes, tuple[int, float]], tags: Highlight | None, summary: Summary | None
    ) -> bytes:
        self._work.spend(len(text) // (_SCANNED_BYTES_PER_STEP if words else BYTES_PER_UNIT))
        matches = _find(text, words, self._schema) if words else []
        if not matches:
            return _beginning(text, summary) if summary and not tags else text
        tags = tags or _UNMARKED
        self._work.produce(len(matches) + len(matches) * (len(tags.opening) + len(tags.closing)) // BYTES_PER_UNIT)
        if summary is None:
            return _marked(text, 0, len(text), matches, tags)
        fragments = _best_fragments(matches, words, summary.fragments)
        self._work.spend(len(fragments) * len(summary.separator) // BYTES_PER_UNIT)
        return _summarized(text, fragments, summary, tags)


def highlighter(
    index: SearchIndex, matches: Matches, options: Options, work: WorkBudget
) -> Callable[[bytes, Fields], Fields]:
    """Return a function that applies HIGHLIGHT and SUMMARIZE to the fields of a key. Both raise CommandError."""
    if not (options.highlights or options.summaries):
        return lambda _, fields: fields
    return _Highlighter(index, matches, options, work)
