"""Splits the examples of Hypothesis tests between CI and ``make soak``, which both run every such test."""

from __future__ import annotations

import os

from tests.repetition import scaled

SOAKING = "SOAK_SCALE" in os.environ
"""Whether this is the run of ``make soak`` that selects the long tests."""
EXAMPLES_MIN = 20


def examples(count: int) -> int:
    """Return ``max_examples`` for a test that tries ``count`` examples in ``make soak``, and a third in CI."""
    return scaled(count) if SOAKING else min(count, max(EXAMPLES_MIN, count // 3))
