"""The replicated table of plugins, and the session requests that plugin calls commit."""

from __future__ import annotations

import pytest

from raftkv.errors import CommandError, InvariantError
from raftkv.machine import plugins
from raftkv.machine.batch import OPEN, PLAIN, TXN, WATCH, Group, SessionRequest, WatchedKey, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.machine.plugins import delete_group, load_group
from raftkv.machine.required_versions import group_requirement
from raftkv.machine.sessions import RESULT
from raftkv.protocol.encoder import encode_commands
from raftkv.store.jobs import JobLimits
from raftkv.versions import V9


def apply(machine, group):
    return machine.apply(machine.index + 1, header(0, V9) + encode_group(group))[0]


def load(machine, name, module, *, replace=False):
    return apply(machine, load_group(name, module, [b"f"], replace=replace))


def test_a_plugin_is_replaced_only_on_request_and_survives_a_snapshot():
    machine, copy = StateMachine(), StateMachine()
    assert [load(machine, b"a", b"one"), load(machine, b"a", b"one")] == [1, 1]
    first = machine.plugins.checksum
    assert "already exists" in str(load(machine, b"a", b"two"))
    assert load(machine, b"a", b"two", replace=True) == 1
    copy.load(machine.dump())
    assert copy.plugins.by_name[b"a"].module == b"two"
    assert copy.plugins.checksum == machine.plugins.checksum != first
    assert "PLUGIN.DELETE" in copy.sharding_veto()
    assert [apply(copy, delete_group(b"a")), apply(copy, delete_group(b"a"))] == [1, 0]
    assert (copy.plugins.packed(), copy.plugins.checksum, copy.sharding_veto()) == (b"", 0, None)
    assert group_requirement(delete_group(b"a")).version == V9
    with pytest.raises(InvariantError, match="damaged"):
        copy.plugins.restore(machine.plugins.packed()[:-1], copy.keyspace)


def test_the_table_has_a_share_of_the_spare_ram():
    machine = StateMachine()
    machine.keyspace.job_limits = JobLimits(False, (), 0, 0, 128 << 20)
    assert load(machine, b"a", bytes(8 << 20)) == 1
    assert f"may have {8 << 20} bytes" in str(load(machine, b"b", b"x"))


def test_the_table_is_bounded(monkeypatch):
    monkeypatch.setattr(plugins, "PLUGINS_MAX", 2)
    monkeypatch.setattr(plugins, "TOTAL_BYTES_MAX", 10)
    machine = StateMachine()
    assert load(machine, b"a", b"x" * 8) == 1
    assert "may have 10 bytes" in str(load(machine, b"b", b"xxx"))
    assert [load(machine, b"b", b"xx"), load(machine, b"a", b"y" * 8, replace=True)] == [1, 1]
    assert "already 2 plugins" in str(load(machine, b"c", b""))
    assert isinstance(apply(machine, plugins.control_group(plugins.PLUGINS, b"ADD")), CommandError)


def test_a_session_stores_the_first_result_that_commits_and_no_conflict():
    machine = StateMachine()
    run = SessionRequest(bytes.fromhex(apply(machine, Group(OPEN, 0, 0, b"", numbers=(1000,))).decode()), 1, 0)

    def commit(watched_from, result):
        commands = encode_commands([[b"INCR", b"n"], [RESULT, result]])
        return apply(machine, Group(TXN, 0, 2, commands, (WatchedKey(0, b"n", watched_from),), run))[0]

    def watch():
        return apply(machine, Group(WATCH, 0, 1, encode_commands([[b"n"]])))

    stale = watch()
    apply(machine, Group(PLAIN, 0, 1, encode_commands([[b"SET", b"n", b"5"]])))
    assert commit(stale, b"lost") == b"*-1\r\n"
    assert commit(watch(), b"won") == commit(watch(), b"late") == commit(stale, b"x") == b"*2\r\n:6\r\n$3\r\nwon\r\n"
    assert machine.keyspace[0].get(b"n") == b"6"
