from __future__ import annotations

import pytest

from tests.unit.server.connections.harness import Host


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr("raftkv.server.connections.blocking.has_hung_up", lambda _: False)  # there is no socket
    return Host(tmp_path)


@pytest.fixture
def peer(node):
    return node.connect()
