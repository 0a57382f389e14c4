"""Finds the shell command that starts this installation of raftkv, for the hints that users copy."""

from __future__ import annotations

import shlex
import shutil
import sys
from pathlib import Path


def program() -> str:
    """Return a command that runs this ``raftkv`` in another terminal, where no virtual environment is activated."""
    script = Path(sys.argv[0])
    if script.name != "raftkv" or not script.is_file():
        return shlex.join([sys.executable, "-m", "raftkv"])
    found = shutil.which("raftkv")
    if found and script.samefile(found) and not (Path(found).parent.parent / "pyvenv.cfg").exists():
        return "raftkv"
    return shlex.quote(str(script.absolute()))
