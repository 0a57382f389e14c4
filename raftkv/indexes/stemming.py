"""Reduces words to their stems with the Snowball algorithms, as Redis does.

The library is pinned to the release that agrees with Redis. Another has other stems, which affect how the log replays.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from functools import cache, lru_cache
from importlib import import_module
from typing import Any, Final

LANGUAGES: Final = (
    *("arabic", "armenian", "basque", "catalan", "danish", "dutch", "english", "finnish", "french", "german", "greek"),
    *("hindi", "hungarian", "indonesian", "irish", "italian", "lithuanian", "nepali", "norwegian", "portuguese"),
    *("romanian", "russian", "serbian", "spanish", "swedish", "tamil", "turkish", "yiddish"),
)
"""Redis's languages except Chinese, which needs a dictionary to find the words of a text."""
STEMMED_BYTES_MIN: Final = 4
"""Redis does not stem a shorter word of a document."""
_C_RELEASE: Final = "2.2.0.3"
WORD_BYTES_MAX: Final = 64
"""A longer word is its own stem, because some algorithms take quadratic time."""


@cache
def _stemmer(language: str, *, is_ascii: bool) -> Any:
    """Return the library's C build if possible, which is 100 times faster. It counts bytes where the Python build
    counts characters, so the two can differ on other words than ASCII ones.
    """
    from importlib.metadata import PackageNotFoundError, version  # slow to import

    with suppress(PackageNotFoundError):
        if is_ascii and version("PyStemmer") == _C_RELEASE:
            return import_module("Stemmer").Stemmer(language, 0)
    return getattr(import_module(f"snowballstemmer.{language}_stemmer"), f"{language.title()}Stemmer")()


@lru_cache(maxsize=4096)
def _stem(word: bytes, language: str) -> bytes:
    try:
        found: bytes = _stemmer(language, is_ascii=word.isascii()).stemWord(word.decode()).encode()
    except (UnicodeError, IndexError):  # some algorithms run past the end of a malformed word
        return word
    return found


def stem(word: bytes, language: str) -> bytes:
    """Return the stem of a folded word in one of the :data:`LANGUAGES`. Invalid UTF-8 is its own stem."""
    return word if len(word) > WORD_BYTES_MAX else _stem(word, language)


class Stems:
    """The stems of the words that a text field has in one language. A word is stemmed only when it first appears."""

    def __init__(self, language: str) -> None:
        self._language = language
        self._uses: dict[bytes, int] = {}
        self.by_word: dict[bytes, bytes] = {}
        """The stem of each word that differs from its stem."""
        self.forms: dict[bytes, dict[bytes, None]] = {}
        """The reverse of :attr:`by_word`, in no defined order."""

    def add(self, words: Iterable[bytes]) -> None:
        """Count one more use of each word."""
        for word in words:
            if len(word) >= STEMMED_BYTES_MIN:
                uses = self._uses[word] = self._uses.get(word, 0) + 1
                if uses == 1 and (found := stem(word, self._language)) != word:
                    self.by_word[word] = found
                    self.forms.setdefault(found, {})[word] = None

    def remove(self, words: Iterable[bytes]) -> None:
        """Undo :meth:`add`."""
        for word in words:
            uses = self._uses.pop(word, 0)
            if uses > 1:
                self._uses[word] = uses - 1
            elif (found := self.by_word.pop(word, None)) is not None:
                del self.forms[found][word]
                if not self.forms[found]:
                    del self.forms[found]
