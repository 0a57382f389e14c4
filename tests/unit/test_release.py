"""The version is declared once, and the running code knows its commit."""

import json
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import yaml

from raftkv import __version__
from raftkv.revision import COMMIT, find_commit

ROOT = Path(__file__).parents[2]
HASH = "0123456789abcdef" * 2 + "01234567"
IN_A_CLONE = pytest.mark.skipif(not (ROOT / ".git").is_dir(), reason="an archive has its commit written into it")


def project(file):
    return tomllib.loads((ROOT / file).read_text(encoding="utf-8"))


@pytest.mark.parametrize("file", ["pyproject.toml", "release/client.toml"])
def test_the_distributions_read_the_version_from_the_package(file):
    assert "version" not in project(file)["project"]
    assert project(file)["tool"]["setuptools"]["dynamic"]["version"] == {"attr": "raftkv.__version__"}


def test_the_chart_and_the_changelog_have_the_version():
    chart = yaml.safe_load((ROOT / "docker/kubernetes/chart/Chart.yaml").read_text(encoding="utf-8"))
    assert (chart["version"], chart["appVersion"]) == (__version__, __version__)
    assert re.search(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"), re.MULTILINE)[1] == __version__


def test_the_client_needs_only_the_hiredis_that_the_server_needs():
    [needed] = project("release/client.toml")["project"]["dependencies"]
    assert needed.startswith("hiredis")
    assert needed in project("pyproject.toml")["project"]["dependencies"]


@IN_A_CLONE
def test_the_command_shows_the_version_and_the_commit():
    assert subprocess.check_output(["git", "cat-file", "-t", COMMIT], cwd=ROOT, text=True) == "commit\n"
    shown = subprocess.check_output([sys.executable, "-m", "raftkv", "--version"], text=True)
    assert shown == f"raftkv {__version__} ({find_commit(ROOT)})\n"


@IN_A_CLONE
@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({".git/HEAD": f"{HASH}\n"}, HASH[:8]),
        ({".git/HEAD": "ref: refs/heads/a/b\n", ".git/refs/heads/a/b": f"{HASH}\n"}, HASH[:8]),
        (
            {
                ".git/HEAD": "ref: refs/heads/b\n",
                ".git/packed-refs": f"{'f' * 40} refs/heads/bb\n{HASH} refs/heads/b\n",
            },
            HASH[:8],
        ),
        ({f"raftkv-{__version__}.dist-info/direct_url.json": json.dumps({"vcs_info": {"commit_id": HASH}})}, HASH[:8]),
        ({f"raftkv-{__version__}.dist-info/direct_url.json": json.dumps({"url": f"file:///{HASH}/"})}, ""),
        ({".git/HEAD": "ref: refs/heads/unborn\n"}, ""),
        ({".git": "gitdir: elsewhere\n"}, ""),
        ({}, ""),
    ],
)
def test_the_commit_of_a_clone_or_a_git_url_is_found(tmp_path, files, expected):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert find_commit(tmp_path) == expected
