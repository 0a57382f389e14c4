"""Fixtures for chaos runs that execute in the test's own process."""

from __future__ import annotations

import pytest

from tests.forks import AFTER_IMPORTS, FORKS


@pytest.fixture
def forked_patches(monkeypatch):
    """Fork patched nodes too. Injected bugs and clock jumps replace names where the server looks them up."""

    def spawn(member, members, extra, env, patch):
        return FORKS.spawn_patched(member, members, extra, env, AFTER_IMPORTS + patch)

    monkeypatch.setattr("chaos.cluster.spawn_patched", spawn)
