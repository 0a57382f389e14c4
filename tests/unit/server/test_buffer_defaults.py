"""The defaults that depend on a node's RAM."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.config import Settings
from raftkv.server.memory import BufferDefaults, clients_limit
from raftkv.util.setting_types import GIB, MIB


def test_nothing_changes_with_plenty_of_ram():
    settings = Settings(maxmemory="40%")
    assert not BufferDefaults(16 * GIB).changes(settings, settings)


@pytest.mark.parametrize(("ram", "limit"), [(64, 4), (176, 16), (256, 32), (384, 48), (8192, 1024)])
def test_clients_get_an_eighth_of_the_ram_unless_their_copies_would_not_fit(ram, limit):
    assert clients_limit(ram * MIB) == limit * MIB


def test_defaults_follow_maxmemory_until_the_operator_sets_them():
    defaults, settings = BufferDefaults(176 * MIB), Settings(max_pending_bytes=64 * MIB)
    settings = replace(settings, **defaults.changes(settings, settings))
    assert (settings.max_request_bytes, settings.max_pending_bytes) == (10 * MIB, 64 * MIB)
    assert settings.idempotency_max_bytes == 5 * MIB
    settings = replace(settings, client_output_buffer_limit=256 * MIB)
    assert defaults.changes(settings, Settings(maxmemory=24 * MIB)) == {
        "max_request_bytes": 7 * MIB,
        "idempotency_max_bytes": 4 * MIB,
    }


def test_the_largest_request_shrinks_and_grows_with_the_spare_ram():
    defaults, settings = BufferDefaults(384 * MIB), Settings(maxmemory=128 * MIB)
    for taken, *expected in (0, 20, 53), (80, 10, 40), (0, 20, 53):
        settings = replace(settings, **defaults.changes(settings, settings, taken * MIB))
        assert [settings.max_request_bytes // MIB, settings.client_output_buffer_limit // MIB] == expected


@pytest.mark.parametrize("ram", [MIB, 176 * MIB])
def test_the_defaults_do_not_conflict_with_other_settings(ram):
    settings = Settings(max_batch_bytes=100 * MIB, maxmemory=GIB)
    assert replace(settings, **BufferDefaults(ram).changes(settings, settings)).max_pending_bytes == 100 * MIB


@pytest.mark.parametrize(("ram", "threads", "memory"), [(384, 1, 24), (1024, 1, 64), (4096, 4, 64)])
def test_plugins_lose_threads_before_memory(ram, threads, memory):
    settings = replace(Settings(), **BufferDefaults(ram * MIB).changes(Settings(), Settings()))
    assert (settings.plugin_threads, settings.plugin_max_memory_bytes) == (threads, memory * MIB)


def test_a_chosen_value_stays_when_the_default_passes_through_it():
    defaults, settings = BufferDefaults(384 * MIB), Settings(maxmemory=128 * MIB, max_request_bytes=10 * MIB)
    assert not any("max_request_bytes" in defaults.changes(settings, settings, taken * MIB) for taken in (0, 80, 0))
