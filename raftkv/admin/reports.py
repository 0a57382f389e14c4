"""Reads a node's report, from which :mod:`raftkv.health` assesses its Raft group."""

from __future__ import annotations

from typing import Any

from raftkv.admin.connection import Connection, ReplyError
from raftkv.client.conversion import info, report, reports
from raftkv.health import Report


def read_report(connection: Connection, address: str) -> Report:
    """Return the node's report. It needs permission for RAFT.MEMBERS, and omits what else the user may not read."""
    membership = report(connection.request("RAFT.MEMBERS"))
    membership["members"] = reports(membership["members"])
    status = report(_if_permitted(connection, "RAFT.STATUS") or [])
    fields = info(_if_permitted(connection, "INFO", "memory", "persistence") or b"")
    return Report(status.get("node", ""), address, membership, status, fields)


def _if_permitted(connection: Connection, *words: str) -> Any:
    try:
        return connection.request(*words)
    except ReplyError as error:
        if error.code != "NOPERM":
            raise
        return None
