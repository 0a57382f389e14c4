"""The defaults that depend on a node's RAM."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.config import Settings
from raftkv.server.memory import BufferDefaults
from raftkv.util.setting_types import GIB, MIB


def test_nothing_changes_with_plenty_of_ram():
    settings = Settings(maxmemory="40%")
    assert not BufferDefaults(16 * GIB).changes(settings, settings)


def test_defaults_follow_maxmemory_until_the_operator_sets_them():
    defaults, settings = BufferDefaults(176 * MIB), Settings(max_pending_bytes=64 * MIB)
    settings = replace(settings, **defaults.changes(settings, settings))
    assert (settings.max_request_bytes, settings.max_pending_bytes) == (10 * MIB, 64 * MIB)
    assert settings.idempotency_max_bytes == 176 * MIB // 12
    settings = replace(settings, client_output_buffer_limit=256 * MIB)
    assert defaults.changes(settings, Settings(maxmemory=24 * MIB)) == {"max_request_bytes": 7 * MIB}


@pytest.mark.parametrize("ram", [MIB, 176 * MIB])
def test_the_defaults_do_not_conflict_with_other_settings(ram):
    settings = Settings(max_batch_bytes=100 * MIB, maxmemory=GIB)
    assert replace(settings, **BufferDefaults(ram).changes(settings, settings)).max_pending_bytes == 100 * MIB
