"""The source tree that ``--other`` names, for the nemeses ``upgrade`` and ``rolling-upgrade``."""

from __future__ import annotations

import runpy
from collections.abc import Collection
from pathlib import Path

from raftkv.errors import ConfigError
from raftkv.versions import LATEST, V4, V7, V9


def highest_version(tree: str) -> int | None:
    """Return the highest cluster version that a tree supports, or None if it predates the replicated version."""
    declaration = Path(tree, "raftkv", "versions.py")
    return int(runpy.run_path(str(declaration))["LATEST"]) if declaration.exists() else None


def check_other(tree: str, nemeses: Collection[str], *, sharded: bool, tier: bool, features: bool = False) -> None:
    """Raise ConfigError if one of ``nemeses`` needs another release, and ``tree`` cannot take part in the run."""
    chosen = [name for name in ("upgrade", "rolling-upgrade") if name in nemeses]
    if not chosen:
        return
    if len(chosen) > 1:
        raise ConfigError("--nemesis upgrade returns to --other, which rolling-upgrade makes impossible; choose one")
    if not tree or not Path(tree, "raftkv", "__init__.py").exists():
        raise ConfigError(
            f"--nemesis {chosen[0]} needs --other DIR, a checkout of another version; got {tree or 'nothing'}"
        )
    version = highest_version(tree) or 0
    for wanted, option, needed in (
        (tier, "--tier", V9),  # the first release whose nodes can load the tier's probe
        (features, "--features", V9),
        (sharded, "--shards", V7),
        ("rolling-upgrade" in chosen, "--nemesis rolling-upgrade", V4),
    ):
        if wanted and version < needed:
            raise ConfigError(f"--other {tree} is too old for {option}; use a release with cluster version {needed}")
    if "rolling-upgrade" in chosen and version > LATEST:
        raise ConfigError(f"--other {tree} is newer than this release; run the test from that tree instead")
