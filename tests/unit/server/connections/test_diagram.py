"""The diagram of a request on the architecture page names functions that exist."""

from __future__ import annotations

import re
from importlib import import_module
from operator import attrgetter
from pathlib import Path

PAGE = Path(__file__).parents[4] / "docs" / "internals" / "architecture.md"


def test_each_step_is_defined_in_the_file_beside_it():
    steps = re.findall(r"^([\w.]+) [ │]+([\w/]+)\.py ", PAGE.read_text(encoding="utf-8"), re.MULTILINE)
    assert len(steps) > 10
    for name, path in steps:
        module = "raftkv." + path.replace("/", ".")
        assert attrgetter(name)(import_module(module)).__module__ == module
