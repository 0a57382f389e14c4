"""The modules that MODULE LIST, HELLO and INFO report."""

from __future__ import annotations

import pytest

from raftkv.versions import V7, V8, V10

SINCE_8 = [b"search", b"ReJSON", b"timeseries", b"vectorset"]


@pytest.mark.parametrize(("version", "names"), [(V7, []), (V8, SINCE_8), (V10, [*SINCE_8, b"bf"])])
def test_modules_are_reported_once_their_commands_are_accepted(server, version, names):
    server.node.machine.cluster_version = version
    modules = server.line("MODULE LIST")
    assert [module[b"name"] for module in modules] == names
    assert server.line("HELLO")[b"modules"] == modules
    lines = server.line("INFO modules").text.splitlines()[1:]
    assert [line.split(b",")[0] for line in lines] == [b"module:name=" + name for name in names]
