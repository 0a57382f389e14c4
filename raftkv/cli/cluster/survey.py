"""Queries the state of all cluster members, in parallel and with a deadline. All requests are read-only."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from dataclasses import replace
from typing import Final

from raftkv.admin.connection import Connection, ReplyError
from raftkv.admin.endpoint import Endpoint
from raftkv.admin.reports import read_report
from raftkv.client.conversion import report
from raftkv.errors import RaftKVError
from raftkv.health import UNAVAILABLE, Health, Report, assess, best_view
from raftkv.protocol.typed import ErrorText

PROBE_S: Final = 2.0
"""Timeout for probing one member. It exceeds ``SILENT_MS``, so the leader has noticed a frozen member
by then.
"""
RECHECK_S: Final = 3.0
"""How long an outage must last before it is reported, unless a startup or an election is under way."""
POLL_S: Final = 0.1
_FAILURES: Final = (OSError, RaftKVError, ValueError)


def check_health(node: Endpoint) -> Health:
    """Assess the cluster's health, retrying while the cluster is unavailable.

    During a startup or an election, retry until the timeout of ``node``. For any other outage, and while
    a member is connecting or catching up, retry for :data:`RECHECK_S`.
    """
    deadline = time.monotonic() + node.timeout_s
    settled_at = deadline
    while True:
        try:
            health = assess(_survey(node))
        except ReplyError as error:
            if error.code != "LOADING" or time.monotonic() >= deadline:
                raise
        else:
            now = time.monotonic()
            settled_at = deadline if health.recovering else min(settled_at, now + RECHECK_S)
            if not (health.verdict == UNAVAILABLE or health.settling) or now >= settled_at:
                return health
        time.sleep(POLL_S)


def _survey(node: Endpoint) -> list[Report]:
    with node.connect(node.timeout_s) as connection:
        first = read_report(connection, node.address)
    probe = replace(node, timeout_s=max(PROBE_S, node.timeout_s / 4), retry=False)
    found: dict[str, Report] = {}
    asked: set[str] = set()
    reports = [first]
    while targets := {name: at for name, at in _addresses(reports).items() if name not in asked}:
        asked |= targets.keys()
        threads = [
            threading.Thread(target=_probe, args=(probe, name, at, first, found), daemon=True)
            for name, at in targets.items()
        ]
        deadline = time.monotonic() + probe.timeout_s
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(max(0.0, deadline - time.monotonic()))
        reports = list(({first.node: first} | found.copy()).values())
    view = best_view(reports)
    # ``view`` was read before the probes finished. Read it again to see which members have been silent since.
    with suppress(*_FAILURES), probe.at(view.address).connect(probe.timeout_s) as connection:
        fresh = replace(read_report(connection, view.address), node=view.node, confirmed=view.confirmed)
        return [fresh if report is view else report for report in reports]
    return reports


def _addresses(reports: list[Report]) -> dict[str, str]:
    members = (member for report in reports for member in report.membership["members"])
    advertised = {member["node"]: member["client_address"] for member in members if member["client_address"]}
    return advertised | {report.node: report.address for report in reports}


def _probe(node: Endpoint, name: str, address: str, first: Report, found: dict[str, Report]) -> None:
    with suppress(*_FAILURES), node.at(address).connect(node.timeout_s) as connection:
        own = read_report(connection, address)
        # Behind NAT or a port forward, an advertised address may lead to a different node.
        if own.node not in {name, ""} or own.membership["cluster"] != first.membership["cluster"]:
            return
        own = found[name] = replace(own, node=name)
        if own.membership["leader_id"] and not (own.status.get("halted") or own.status.get("apply_paused")):
            confirmed = _confirm(connection, own, time.monotonic() + node.timeout_s)
            found[name] = replace(own, confirmed=confirmed)
            # Read the status again: if the barrier waited for an election, ``own`` does not name the new leader.
            found[name] = replace(read_report(connection, address), node=name, confirmed=confirmed)


def _confirm(connection: Connection, own: Report, deadline: float) -> bool | None:
    """Return whether the cluster can commit writes, or None if the user lacks the permission to check.

    There are two checks. First, a read barrier must succeed. Second, the queried node's log must be fully committed by
    ``deadline``. The second check detects followers with stalled disks, since those still answer a read barrier.
    """
    reply = connection.call("RAFT.TOKEN")
    if isinstance(reply, ErrorText):
        return None if reply.startswith("NOPERM") else False
    while own.status and report(connection.request("RAFT.STATUS"))["commit_index"] < own.status["last_index"]:
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_S)
    return True
