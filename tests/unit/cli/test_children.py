"""Child processes import the raftkv of their parent, whatever is in the working directory."""

from __future__ import annotations

import subprocess
import sys

import pytest

from raftkv.admin.topology import spawn
from tests.ports import free_layout


def test_a_node_ignores_the_working_directory(tmp_path, monkeypatch):
    (tmp_path / "raftkv.py").write_text("raise SystemExit(9)")
    monkeypatch.chdir(tmp_path)
    [member] = free_layout(1, tmp_path / "data")
    assert spawn(member, [member], ["--fsync", "never"]).wait(60) == 2
    assert "fsync" in member.log.read_text()


@pytest.mark.extended
def test_python_m_ignores_the_working_directory(tmp_path):
    for name in ("persistence", "typer"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit(9)")
    subprocess.run([sys.executable, "-m", "raftkv", "--version"], cwd=tmp_path, check=True)
