"""Adds the command ``IMPAIR kind 1|0``, which gives a node one of the problems of :mod:`raftkv.health`, or ends it."""

from __future__ import annotations

from datetime import UTC, datetime
from types import SimpleNamespace

from chaos.patches import inject
from raftkv.commands.registry import command
from raftkv.protocol.replies import OK
from raftkv.server.commands import own_health

_backup_fields = {}
BACKUP_FIELDS = {
    "archive_failing": {"archive_error": "no space"},
    "archive_late": {"archive_lag_seconds": "9000.0"},
    "backup_failing": {"backup_error": "no space"},
    "backup_late": {"backup_interval_seconds": 60, "backup_age_seconds": 121},
    "restore_test_failed": {"restore_test_error": "another digest"},
    "listing_failed": {"restorable_error": "access denied"},
}


def install():
    command(
        "IMPAIR",
        arity=3,
        flags="admin loading stale",
        group="server",
        since="raftkv 0.1.0",
        scope="server",
        summary="Impair.",
    )(_impair)
    inject(own_health, "backup_fields", lambda *_: _backup_fields)


def _impair(context, argv):
    node, kind, on = context.node, argv[1].decode(), argv[2] == b"1"
    replica = node.replicator.replica
    match kind:
        case "halted":
            node.replicator.halt("a test")
        case "paused":
            replica.core.apply_paused = "a test" * on
        case "lagging":
            replica.core.engine.gate = SimpleNamespace(admits=lambda *_: False) if on else None
        case "mute_to_n2":  # as behind a proxy that keeps the connection open and passes nothing
            replica.placement.understands = lambda peer: not (on and peer == "n2")
        case "stalled_recently":
            replica.placement._stalled_until = replica.core.monotonic() + 600 * on
        case "tls_invalid":
            node.tls.expiry["tls_cert_file"] = datetime(2000 if on else 3000, 1, 1, tzinfo=UTC)
        case "snapshot_failed":
            node.saves.last_ok = not on
        case _:
            _backup_fields.clear()
            _backup_fields.update(BACKUP_FIELDS[kind] if on else {})
    return OK
