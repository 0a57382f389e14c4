"""The architecture page's table of where features live names only paths that exist."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def test_the_paths_of_every_feature_exist():
    page = (ROOT / "docs" / "internals" / "architecture.md").read_text(encoding="utf-8")
    section = page.split("\n## Where features live\n")[1].split("\n## ")[0]
    cells = [line.split("|", 2)[2] for line in section.splitlines() if line.startswith("| ")]
    paths = re.findall(r"`([^`]+)`", "".join(cells))
    assert len(paths) > 40
    paths = [path if path.startswith("persistence/") else f"raftkv/{path}" for path in paths]
    assert [path for path in paths if not (ROOT / path).exists()] == []
