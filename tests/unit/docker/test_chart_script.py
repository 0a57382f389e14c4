"""The chart's check before an upgrade. tests/kubernetes runs the rest of docker/image/chart.py."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest

rollout_problem = runpy.run_path(str(Path(__file__).parents[3] / "docker" / "image" / "chart.py"))["rollout_problem"]


@pytest.mark.parametrize(
    ("count", "broken", "refused"),
    [
        (3, "", ""),
        (3, "0", "2"),
        (3, "1", "2"),
        (3, "2", ""),  # it is replaced first, so that an upgrade can repair a failed one
        (3, "012", ""),
        (5, "0", ""),
        (5, "01", "4"),
        (5, "04", ""),
        (1, "", ""),
    ],
)
def test_rollout_is_refused_only_if_it_would_lose_the_quorum(count, broken, refused):
    pods = [str(number) for number in range(count)]
    assert rollout_problem(pods, pods, set(pods) - set(broken)).partition(" ")[0] == refused
