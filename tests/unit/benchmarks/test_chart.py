"""The chart of the benchmarks page takes its figures from the page's tables."""

from __future__ import annotations

import pytest

from benchmarks.chart import OURS, PAGE, panels

TEXT = PAGE.read_text(encoding="utf-8")


def test_every_panel_compares_raftkv_with_its_peers():
    found = panels(TEXT)
    assert list(found[0].values) == [OURS, "Redis + WAIT", "etcd"]
    assert all(len(panel.values) >= 2 and min(panel.values.values()) > 0 for panel in found)


@pytest.mark.parametrize("row", ["| GET 50x1 |", "| Resident memory |"])
def test_a_missing_row_is_an_error(row):
    with pytest.raises(ValueError, match="not enough values"):
        panels(TEXT.replace(row, "| Something else |"))
