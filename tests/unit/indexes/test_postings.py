"""Postings and stems, which change with each write."""

from __future__ import annotations

from random import Random

import pytest

from raftkv.indexes import postings, stemming


@pytest.mark.parametrize("documents", [5, 2000], ids=["short", "long"])
def test_postings_follow_their_changes_and_stay_compact(documents):
    rng, model, array = Random(0), {documents: 1}, postings.new_postings((documents << postings.FREQUENCY_BITS) + 1)
    for turn in range(10_000):
        number = rng.randrange(documents)
        if number in model:
            postings.remove(array, (number << postings.FREQUENCY_BITS) + model.pop(number))
        else:
            model[number] = rng.randint(1, 2)
            array.append((number << postings.FREQUENCY_BITS) + model[number])
        assert postings.count(array) == len(model)
        assert len(array) <= 3 * len(model) + 16
        if turn % 3000 in (0, 1, 20):
            numbers, frequencies = postings.read([array])
            assert [*zip(numbers.tolist(), frequencies.tolist(), strict=True)] == sorted(model.items())


def test_stems_are_those_of_redis():
    """Snowball 3 has other stems for these English words."""
    words = {"added": "english", "university": "english", "kinder": "german", "x" * 70 + "ing": "english"}
    assert [stemming.stem(word.encode(), language) for word, language in words.items()] == [
        b"ad",
        b"univers",
        b"kind",
        b"x" * 70 + b"ing",
    ]
    assert stemming.stem(b"\xffings", "english") == b"\xffings"


@pytest.mark.parametrize("words", [40, pytest.param(5000, marks=pytest.mark.soak)])
@pytest.mark.parametrize("language", stemming.LANGUAGES)
@pytest.mark.native
def test_both_builds_of_the_stemmer_agree(language, words):
    pytest.importorskip("Stemmer")
    python, c = (stemming._stemmer(language, is_ascii=is_ascii) for is_ascii in (False, True))
    assert type(python) is not type(c)
    tables = [table for table in vars(type(python)).values() if isinstance(table, list)]
    affixes = [item.s for table in tables for item in table if hasattr(item, "s") and item.s.isascii()]
    rng, parts = Random(0), [*"aeiouybdlnrst'1_~"]
    for _ in range(words):
        word = "".join(rng.choices(parts, k=rng.randrange(7)) + rng.choices(affixes or parts, k=rng.randint(1, 3)))
        assert python.stemWord(word) == c.stemWord(word), word
