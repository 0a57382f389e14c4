"""What exists once per server process, however many Raft groups it hosts. Nothing here refers to a group."""

from raftkv.server.process.client_supervisor import ClientSupervisor
from raftkv.server.process.services import ProcessServices
from raftkv.server.process.telemetry_settings import TelemetrySettings

__all__ = ["ClientSupervisor", "ProcessServices", "TelemetrySettings"]
