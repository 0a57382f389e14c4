"""A crash in the middle of a backup. Apply it with ``Patch.of(function, ...)``."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from chaos.patches import inject
from raftkv.server.disk import Backups


def die_during_first_backup(folder):
    """Kill the first node that has served 22 MiB of a backup, which is more than one part of an upload."""
    read, died = Backups.read, Path(folder, "died")

    def read_and_die(self, backup_id, offset, length):
        if offset > 22 << 20 and not died.exists():
            died.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return read(self, backup_id, offset, length)

    inject(Backups, "read", read_and_die)
