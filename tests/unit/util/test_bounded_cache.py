from __future__ import annotations

import pytest

from raftkv.util.bounded_cache import BoundedCache


def test_the_cache_starts_afresh_at_either_limit() -> None:
    cache = BoundedCache(str.upper, len, entries_max=3, bytes_max=8)
    kept = []
    for key in ("a", "b", "a", "c", "d", "1234567", "e", "too long to fit", "f"):
        assert cache[key] == key.upper()
        kept.append("+".join(cache))
    assert kept == ["a", "a+b", "a+b", "a+b+c", "d", "d+1234567", "e", "too long to fit", "f"]


def test_a_failure_is_not_cached() -> None:
    cache = BoundedCache[str, int](int, len, entries_max=1, bytes_max=8)
    assert cache["1"] == 1
    with pytest.raises(ValueError, match="invalid literal"):
        cache["x"]
    assert cache == {"1": 1}
