"""``raftkv server``: parse the arguments and run a node."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from raftkv.cli.lean_imports import lean_imports
from raftkv.config import OTHER_FLAGS, SETTINGS, load
from raftkv.errors import RaftKVError
from raftkv.util.garbage import without_gc
from raftkv.util.setting_types import YesNo

EXIT_CONFIG: Final = 2
"""Exit code for an invalid setting or a failed startup, which a restart will not fix."""
CONFIG: Final = "--config"


def parse_flags(args: Sequence[str]) -> dict[str, Any] | None:
    """Parse setting flags without typer, for :func:`serve`. Return None if ``args`` contains anything else.

    Values are returned as written; the settings table validates them later.
    """
    valued = {CONFIG: "config", "-c": "config"} | {flag: name for name, flags in OTHER_FLAGS.items() for flag in flags}
    switches: dict[str, tuple[str, bool]] = {}
    for name, setting in SETTINGS.items():
        if isinstance(setting.kind, YesNo):
            switches |= {setting.flag: (name, True), f"--no-{setting.flag[2:]}": (name, False)}
        else:
            valued[setting.flag] = name
    given: dict[str, Any] = {}
    rest = iter(args)
    for word in rest:
        flag, equals, value = word.partition("=")
        if word in switches:
            name, on = switches[word]
            given[name] = on
        elif flag in valued and (equals or not (value := next(rest, "-")).startswith("-")):
            given[valued[flag]] = value
        else:
            return None
    return given


def serve(given: dict[str, Any]) -> int:
    """Run one node until SIGTERM or Ctrl-C, and return its exit code.

    ``given`` holds the settings from flags, plus the path of a settings file under ``config``. Raises ConfigError for
    an invalid setting.
    """
    file = given.pop("config", None)
    if file is None:
        file = os.environ.get("RAFTKV_CONFIG") or None
    settings = load(None if file is None else Path(file), os.environ, given)
    with lean_imports(), without_gc(freeze=True):
        from raftkv.server import start
        from raftkv.util.temporary import require_memory_directory, temporary_directory

    try:
        with ExitStack() as cleanup:
            if settings.in_memory:
                directory = temporary_directory(require_memory_directory())
                cleanup.callback(directory.remove)
                settings = replace(settings, data_dir=Path(directory.path))
            return start.run(settings)
    except RaftKVError as error:
        print(f"raftkv: {error.message}", file=sys.stderr)
        return EXIT_CONFIG
