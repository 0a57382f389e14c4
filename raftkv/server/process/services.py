"""The process-wide services, such as the clock, logger and metrics, that all Raft groups in a server process share."""

from __future__ import annotations

from dataclasses import dataclass

from raftkv.server.access import AccessControl
from raftkv.server.client_state import Accounting, ClientRegistry
from raftkv.server.telemetry import History, Logger, Metrics
from raftkv.server.tls import NodeTls
from raftkv.util.clock import Clock


@dataclass(frozen=True, slots=True)
class ProcessServices:
    """The process-wide services, such as the clock, logger and metrics, that the code of a Raft group may use."""

    run_id: str
    """40 hex digits, new at every start."""
    clock: Clock
    log: Logger
    metrics: Metrics
    history: History
    account: Accounting
    clients: ClientRegistry
    access: AccessControl
    tls: NodeTls
