"""Keeps the logs, the slow log and key sampling configured as the settings say."""

from __future__ import annotations

from raftkv.config import Settings
from raftkv.server.access import NodeSecrets
from raftkv.server.analytics import Sampler
from raftkv.server.runtime import Component
from raftkv.server.telemetry import Slowlog, logs


def configure_logs(settings: Settings, secrets: NodeSecrets) -> None:
    """Apply the settings to the logs, and mask the secrets in them, also after a rotation."""
    secrets.on_reload = lambda: logs.configure(settings.loglevel, settings.logformat, secrets=secrets.values)
    secrets.on_reload()


class TelemetrySettings(Component):
    """Applies the settings to the logs, the slow log and key sampling.

    The telemetry package cannot define a :class:`Component` for this itself, because the runtime package, which defines
    that class, imports telemetry.
    """

    def __init__(self, slowlog: Slowlog, sampler: Sampler, secrets: NodeSecrets) -> None:
        self._slowlog = slowlog
        self._sampler = sampler
        self._secrets = secrets

    def apply_settings(self, settings: Settings) -> None:
        self._sampler.enable(settings.analytics)
        self._slowlog.max_len = settings.slowlog_max_len
        self._slowlog.threshold_us = settings.slowlog_log_slower_than
        configure_logs(settings, self._secrets)
