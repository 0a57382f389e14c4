"""The script that runs a patched node: ``python -P patched_node.py PATCH server ...``."""

from __future__ import annotations

import sys
from importlib import import_module
from pathlib import Path


def main() -> None:
    """Apply the encoded patch in the first argument, and run ``raftkv`` with the others."""
    # The search path may start with another version's source (`raftkv chaos run --other`), whose chaos package lacks
    # these patches. Load them from this version, and leave the rest of the package to the search path.
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
    patches = import_module("chaos.patches")
    import_module("chaos.trouble")
    del sys.path[0], sys.modules["chaos"]

    patches.Patch.decode(sys.argv.pop(1)).apply()
    import_module("raftkv.cli.main").main()


if __name__ == "__main__":
    main()
