"""Observes what a node imports."""

import sys
import traceback
from pathlib import Path
from types import SimpleNamespace


def report_import(module, path):
    """Write the stack to a file if ``module`` is imported."""
    assert module not in sys.modules

    def find_spec(name, *_):
        if name == module:
            Path(path).write_text("".join(traceback.format_stack()))

    sys.meta_path.insert(0, SimpleNamespace(find_spec=find_spec))
