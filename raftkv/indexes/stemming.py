"""Reduces words to their stems with the Snowball algorithms, as Redis does.

The library is pinned, because another release has other stems, and they affect how the log replays.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final

LANGUAGES: Final = (
    *("arabic", "armenian", "basque", "catalan", "danish", "dutch", "english", "finnish", "french", "german", "greek"),
    *("hindi", "hungarian", "indonesian", "irish", "italian", "lithuanian", "nepali", "norwegian", "portuguese"),
    *("romanian", "russian", "serbian", "spanish", "swedish", "tamil", "turkish", "yiddish"),
)
"""Redis's languages except Chinese, which needs a dictionary to find the words of a text."""
WORD_BYTES_MAX: Final = 128
"""A longer word is its own stem, because some algorithms take quadratic time."""


@cache
def _stemmer(language: str) -> Any:
    from Stemmer import Stemmer  # few nodes ever need it

    return Stemmer(language, 0)


def stem(word: bytes, language: str) -> bytes:
    """Return the stem of a folded word in one of the :data:`LANGUAGES`. Invalid UTF-8 is its own stem."""
    if len(word) > WORD_BYTES_MAX:
        return word
    try:
        found: bytes = _stemmer(language).stemWord(word.decode()).encode()
    except UnicodeError:
        return word
    return found
