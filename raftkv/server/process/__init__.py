"""The components that exist once per server process, however many Raft groups the process hosts. Nothing in this
package refers to a Raft group.
"""

from raftkv.server.process.client_supervisor import ClientSupervisor
from raftkv.server.process.services import ProcessServices
from raftkv.server.process.telemetry_settings import TelemetrySettings, configure_logs

__all__ = ["ClientSupervisor", "ProcessServices", "TelemetrySettings", "configure_logs"]
