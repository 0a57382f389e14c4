"""Makes every read long that announces work, and lets a test decide when and how its child ends."""

from __future__ import annotations

import os
import time
from pathlib import Path

from chaos.patches import inject
from raftkv import work
from raftkv.commands import registry
from raftkv.server.reads import long_reads


def fork_at_once():
    inject(long_reads, "PATIENCE_S", 1e-9)
    inject(long_reads, "FORK_S_PER_BYTE", 0.0)
    inject(work, "ANNOUNCED_STEPS", 0)
    inject(registry, "ANNOUNCED_STEPS", 0)


def hold_children(path):
    """While the folder ``path`` exists, each child stops after the fork, until the file with its ID is gone."""
    give_way = long_reads.LongReads._give_way

    def held(self, context, steps):
        give_way(self, context, steps)
        if self._parent is not None and Path(path).exists():
            (mark := Path(path, str(os.getpid()))).touch()
            while mark.exists():
                time.sleep(0.005)

    inject(long_reads.LongReads, "_give_way", held)


def limit_allowance(size, least):
    inject(long_reads.LongReads, "_allowance", lambda _self: size)
    inject(long_reads, "ALLOWANCE_BYTES_MIN", least)
