"""Keeps the logs, the slow log and key sampling configured as the settings say."""

from __future__ import annotations

from raftkv.config import Settings
from raftkv.server.analytics import Sampler
from raftkv.server.runtime import Component
from raftkv.server.telemetry import Slowlog, logs


class TelemetrySettings(Component):
    """Applies the settings to the logs, the slow log and key sampling.

    The telemetry package cannot define a :class:`Component` for this itself, because the runtime package, which defines
    that class, imports telemetry.
    """

    def __init__(self, slowlog: Slowlog, sampler: Sampler) -> None:
        self._slowlog = slowlog
        self._sampler = sampler

    def apply_settings(self, settings: Settings) -> None:
        self._sampler.enable(settings.analytics)
        self._slowlog.max_len = settings.slowlog_max_len
        self._slowlog.threshold_us = settings.slowlog_log_slower_than
        logs.configure(settings.loglevel, settings.logformat, secrets=(settings.requirepass, settings.peer_secret))
