"""Derives a node's memory settings from its own settings and the cluster-wide ones."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final

from raftkv.config import CLUSTER_WIDE, TIER_POLICY, ConfigError, Settings, change
from raftkv.store.database.loads import REQUEST_SHARE
from raftkv.util.setting_types import MemoryLimit

_DEFAULT_OUTPUT_LIMIT: Final = Settings().client_output_buffer_limit


def effective_settings(own: Settings, overrides: Mapping[bytes, bytes]) -> Settings:
    """Return a node's ``own`` settings, overridden by the cluster-wide values from CONFIG SET."""
    for name in CLUSTER_WIDE:
        if value := overrides.get(name.encode()):
            with suppress(ConfigError):  # a value that only a later version understands
                own = change(own, name, value.decode(errors="replace"))
    return own


def tier_limit(settings: Settings, available: int) -> int:
    """Return the memory use above which a node with these settings moves values to disk, or 0 if it never does."""
    return MemoryLimit.in_bytes(settings.maxmemory, available) if settings.maxmemory_policy == TIER_POLICY else 0


def with_tiered_output_limit(settings: Settings, available: int) -> Settings:
    """Lower the default ``client_output_buffer_limit`` to what a node with ``available`` bytes of RAM can hold.

    Under tiering, one pipeline can ask for more data than the machine has memory.
    """
    limit = available // REQUEST_SHARE
    if limit < settings.client_output_buffer_limit == _DEFAULT_OUTPUT_LIMIT:
        return replace(settings, client_output_buffer_limit=limit)
    return settings
