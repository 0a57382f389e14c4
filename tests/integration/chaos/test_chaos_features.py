"""Chaos runs with hooks, history, indexes and tiering together."""

from __future__ import annotations

import pytest

from tests.integration.chaos.test_chaos_run import chaos, results
from tests.repetition import scaled

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("nemeses", "shards", "seconds"),
    [
        ("kill-leader", 1, 8),
        pytest.param("kill,pause,partition", 1, scaled(40), marks=pytest.mark.soak),
        pytest.param("power,snapshots,members", 1, scaled(40), marks=pytest.mark.soak),
        pytest.param("rebalance,kill,partition,snapshots", 2, scaled(40), marks=pytest.mark.soak),
    ],
)
def test_all_features_together(tmp_path, nemeses, shards, seconds):
    pytest.importorskip("rocksdict")
    options = ("-w", "register", "-n", nemeses, "--concurrency", "4", "--shards", str(shards), "--time", str(seconds))
    done = chaos("run", "--features", "all", *options, cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    directory, found = results(tmp_path / "runs")
    features = {"tier", "hooks", "indexes"} | (set() if shards > 1 else {"history"})
    assert set(found["features"]) == features
    assert {check["name"] for check in found["checks"]} >= {"record", *features}
    saved = chaos("check", str(directory / "history.jsonl"), cwd=tmp_path)
    assert (saved.returncode, "VALID    record" in saved.stdout) == (0, True), saved.stdout + saved.stderr


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--features", "history", "--shards", "2"), "needs one log"),
        (("--features", "hooks", "--cluster", "compose"), "cannot be combined with --cluster"),
    ],
)
def test_an_unsupported_feature_is_refused_before_anything_starts(light_chaos, tmp_path, options, message):
    done = light_chaos("run", *options, cwd=tmp_path)
    assert (done.returncode, message in done.stderr) == (2, True), done.stderr
    assert not (tmp_path / "runs").exists()
