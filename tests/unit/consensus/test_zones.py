"""The warning that losing one zone would lose the quorum."""

from __future__ import annotations

import pytest

from raftkv.consensus.zones import zone_warning


def warning(zones: str) -> str:
    """``zones`` has one letter per voter, or a dash if its zone is unknown."""
    return zone_warning({f"n{number}": zone.strip("-") for number, zone in enumerate(zones, 1)})


@pytest.mark.parametrize("zones", ["", "-", "---", "abc", "aabbc", "abcd", "abcd-"])
def test_no_warning_if_any_zone_can_be_lost_or_none_is_set(zones):
    assert warning(zones) == ""


@pytest.mark.parametrize(
    ("zones", "text"),
    [
        ("a", "zone a would lose the quorum (0 of 1 voters left, 1 needed)"),
        ("aab", "zone a would lose the quorum (1 of 3 voters left, 2 needed)"),
        ("aa-", "zone a would"),
        ("aabc", "zone a would lose the quorum (2 of 4 voters left, 3 needed)"),
        ("bbaa", "zone a or b would"),
        ("aabbb", "zone b would"),
        ("ab-", "may lose the quorum: no zone is known for n3;"),
        ("aab--", "no zone is known for n4, n5;"),
    ],
)
def test_the_warning_names_the_cause(zones, text):
    assert text in warning(zones)
