"""A route that loses the rights of a restricted user fails, instead of running the command without restriction."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from raftkv.server.connections import admission
from tests.unit.server.connections.harness import Host


@pytest.mark.parametrize(
    "lines",
    [
        ["EVAL script 0"],
        ["eval_ro script 0"],
        ["MULTI", "FCALL f 0", "EXEC"],
        ["MULTI", "FCALL_RO f 0", "EXEC"],
        ["MULTI", "HOOK.ADD h app:k AFTER f", "RAFT.ONCE name request"],
    ],
)
def test_a_request_without_rights_is_not_submitted(tmp_path, monkeypatch, lines):
    monkeypatch.setattr(admission, "wrap_script", lambda argv, *_: argv)
    host = Host(tmp_path)
    host.catalog = Mock(enabled=False)
    host.restrict("~app:* +@all")
    host.routing.table = {}  # scanned scripts get their rights elsewhere, as test_scanned_permits.py shows
    assert b"-NOPERM the command did not run" in host.connect().send(*lines)
    assert not host.requests


def test_a_watched_key_is_not_taken_for_a_script(tmp_path):
    host = Host(tmp_path)
    host.restrict("~eval +@all")
    assert (host.connect().send("WATCH eval"), len(host.requests)) == (b"", 1)
