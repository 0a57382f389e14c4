"""Splits repetition between CI, which runs the first seeds or examples, and ``make soak``."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable
from itertools import product
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis.strategies import SearchStrategy

SOAK_SCALE = float(os.environ.get("SOAK_SCALE", "1"))


def scaled(count: int) -> int:
    """Return the number of seeds or rounds for a soak test. ``make soak SCALE=50`` multiplies it for a longer search."""
    return max(1, round(count * SOAK_SCALE))


def in_soak(value: object) -> Any:
    """Return a test parameter that only ``make soak`` runs."""
    return pytest.param(value, marks=pytest.mark.soak)


def soak_after(count: int, values: Iterable[object]) -> list[Any]:
    """Return test parameters of which CI runs the first ``count``."""
    return [value if place < count else in_soak(value) for place, value in enumerate(values)]


def each_once(**parameters: Collection[object]) -> pytest.MarkDecorator:
    """Parametrize a test with all combinations of these values. CI runs the fewest that contain every value."""
    sizes = [len(values) for values in parameters.values()]
    in_ci = {tuple(turn % size for size in sizes) for turn in range(max(sizes))}
    cases = zip(product(*map(range, sizes)), product(*parameters.values()), strict=True)
    return pytest.mark.parametrize(
        list(parameters),
        [pytest.param(*values, marks=() if places in in_ci else pytest.mark.soak) for places, values in cases],
    )


def for_all(
    *strategies: SearchStrategy[Any], examples: int, soak: int
) -> Callable[[Callable[..., None]], Callable[[int], None]]:
    """Like ``given`` without a deadline, with one number of examples for CI and one for ``make soak``."""

    def decorate(check: Callable[..., None]) -> Callable[[int], None]:
        @pytest.mark.parametrize("count", [examples, in_soak(soak)])
        def test(count: int) -> None:
            settings(max_examples=count, deadline=None)(given(*strategies)(check))()

        return test

    return decorate
