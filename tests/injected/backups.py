"""Faults of backups and restore tests. Apply them with ``Patch.of(function, ...)``."""

from __future__ import annotations

import asyncio
import dataclasses
import os
import signal
from pathlib import Path

from msgspec.structs import replace

from chaos.patches import inject
from raftkv.eventual.disk_format import encode_entry
from raftkv.server.disk import Backups
from raftkv.server.eventual.log_copier import LogCopier
from raftkv.server.offsite import restore_test, service


def never_test_restores():
    inject(restore_test, "GRACE_S", 0)
    inject(restore_test.RestoreTester, "step", lambda *_: None)


def archive_no_eventual_writes(flag):
    """Store empty entries in place of those of the eventual databases while the file ``flag`` exists."""
    next_request = LogCopier.next_request

    def emptied(self):
        request = next_request(self)
        entries = [dataclasses.replace(entry, payload=encode_entry([])) for entry in request.entries]
        return replace(request, entries=entries) if Path(flag).exists() else request

    inject(LogCopier, "next_request", emptied)


def live_in_another_network(ports):
    """Reach other nodes at the same addresses, as a copy for staging does. ``ports`` has pairs of old and new ports."""
    dial = asyncio.open_connection
    inject(asyncio, "open_connection", lambda *address: dial(address[0], dict(ports)[address[1]]))
    inject(service, "TIMELINE_WAIT_S", 0.5)


def stall_backups(flag):
    """Let no backup get its snapshot while the file ``flag`` exists."""
    connect = service.ScheduledBackups._connect

    def connect_later(*args):
        if Path(flag).exists():
            asyncio.get_running_loop().call_later(0.05, connect_later, *args)
        else:
            connect(*args)

    inject(service.ScheduledBackups, "_connect", connect_later)


def die_during_first_backup(folder):
    """Kill the first node that has served 22 MiB of a backup, which is more than one part of an upload."""
    read, died = Backups.read, Path(folder, "died")

    def read_and_die(self, backup_id, offset, length):
        if offset > 22 << 20 and not died.exists():
            died.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return read(self, backup_id, offset, length)

    inject(Backups, "read", read_and_die)
