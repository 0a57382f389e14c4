"""A source tree that cannot take part in a run is refused before anything starts."""

from __future__ import annotations

import pytest

from chaos.run.other_release import check_other
from raftkv.errors import ConfigError
from raftkv.versions import LATEST


def tree(path, version):
    (path / "raftkv").mkdir()
    (path / "raftkv/__init__.py").touch()
    if version:
        (path / "raftkv/versions.py").write_text(f"LATEST = {version}")
    return str(path)


@pytest.mark.parametrize(
    ("version", "nemeses", "option", "problem"),
    [
        (None, ["rolling-upgrade"], "", "too old for --nemesis rolling-upgrade"),
        (6, ["upgrade"], "sharded", "too old for --shards"),
        (7, ["rolling-upgrade"], "tier", "too old for --tier"),
        (LATEST + 1, ["rolling-upgrade"], "", "is newer than this release"),
        (LATEST, ["upgrade", "rolling-upgrade"], "", "choose one"),
    ],
)
def test_an_unsuitable_release_is_refused(tmp_path, version, nemeses, option, problem):
    with pytest.raises(ConfigError, match=problem):
        check_other(tree(tmp_path, version), nemeses, sharded=option == "sharded", tier=option == "tier")


@pytest.mark.parametrize("version", [None, LATEST + 1])
def test_the_nemesis_upgrade_takes_any_release(tmp_path, version):
    check_other(tree(tmp_path, version), ["upgrade"], sharded=False, tier=False)


def test_only_the_upgrades_need_another_tree():
    check_other("", ["kill-leader"], sharded=True, tier=True)
    with pytest.raises(ConfigError, match=r"rolling-upgrade needs --other DIR.*got nothing"):
        check_other("", ["rolling-upgrade"], sharded=False, tier=False)
