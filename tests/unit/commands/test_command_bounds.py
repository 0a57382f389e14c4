"""From version 4 on, a short command cannot multiply stored data without bound."""

from __future__ import annotations

import pytest

from raftkv.commands import sorting
from raftkv.commands.registry import Context, lookup
from raftkv.errors import CommandError
from raftkv.store.keyspace import Keyspace
from raftkv.versions import V3, V4

MEGABYTE = "v" * (1 << 20)


@pytest.fixture
def keyspace():
    return Keyspace()


def run(keyspace, command, version=V4):
    argv = command.encode().split()
    return lookup(argv).function(Context(keyspace, version=version), argv)


def test_sort_bounds_elements_times_patterns(keyspace, monkeypatch):
    monkeypatch.setattr(sorting, "LOOKUPS_MAX", 4)
    run(keyspace, "RPUSH l 1 2 3 4 5")
    assert len(run(keyspace, "SORT l GET #")) == 5
    assert len(run(keyspace, "SORT l LIMIT 0 2 GET # GET #")) == 4
    assert len(run(keyspace, "SORT l GET # GET #", V3)) == 10
    with pytest.raises(CommandError, match="more than 4 values"):
        run(keyspace, "SORT l GET # GET #")


def test_sort_does_not_store_one_value_without_bound(keyspace):
    run(keyspace, f"SET v1 {MEGABYTE}")
    run(keyspace, "RPUSH l" + " 1" * 513)
    with pytest.raises(CommandError, match="would store more than"):
        run(keyspace, "SORT l GET v* STORE out")
    assert run(keyspace, "EXISTS out") == 0
    assert run(keyspace, "SORT l LIMIT 0 512 GET v* STORE out") == 512
    assert run(keyspace, "SORT l GET v* STORE out", V3) == 513


@pytest.mark.parametrize("command", ["XREAD", "XREADGROUP GROUP g c"])
def test_a_large_stream_cannot_be_read_many_times_in_one_command(keyspace, command):
    for step in (f"XADD s 1 f {MEGABYTE}", "XGROUP CREATE s g 0", "XREADGROUP GROUP g c STREAMS s >"):
        run(keyspace, step)
    assert len(run(keyspace, f"{command} STREAMS s s 0 0")) == 2
    many = f"{command} STREAMS{' s' * 20}{' 0' * 20}"
    assert len(run(keyspace, many, V3)) == 20
    with pytest.raises(CommandError, match="named more than once"):
        run(keyspace, many)
