"""Session requests that the fast path must leave to the general path, or replicas would diverge."""

from __future__ import annotations

import pytest

from raftkv.machine import machine as machine_module
from raftkv.machine.batch import OPEN, PLAIN, Group, SessionRequest, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.machine.modes import EventualPlaceholder, modes_group
from raftkv.protocol.encoder import encode_command
from raftkv.store.keyspace import Database
from raftkv.versions import LATEST


def apply(machine, *groups):
    return machine.apply(machine.index + 1, header(1000, LATEST) + b"".join(map(encode_group, groups)))


def in_session(machine, database, *argv):
    """Apply one command in a new session, and return its RESP2 reply."""
    apply(machine, Group(OPEN, 0, 0, b"", numbers=(60_000,)))
    (session,) = machine.sessions.by_id
    ((reply, _),) = apply(machine, Group(PLAIN, database, 1, encode_command(argv), run=SessionRequest(session, 1, 0)))
    return reply


def test_a_write_to_a_database_that_has_become_eventual_is_refused():
    machine = StateMachine()
    apply(machine, modes_group([1]))
    assert in_session(machine, 1, b"SET", b"k", b"v").startswith(b"-ERR this database is eventual")
    assert machine.keyspace.databases[1].size == 0


def test_an_eventual_database_overrides_every_entry_to_the_fast_path():
    assert {name for name in vars(Database) if name.startswith("run")} <= vars(EventualPlaceholder).keys()


@pytest.mark.parametrize(
    ("write", "read"),
    [((b"SET", b"k"), (b"GETDEL", b"k")), ((b"RPUSH", b"k"), (b"LPOP", b"k"))],
    ids=["string", "list"],
)
def test_a_reply_above_the_limit_refuses_its_command(write, read):
    machine = StateMachine()
    value = bytes(machine_module.SESSION_REPLY_BYTES_MAX + 1)
    apply(machine, Group(PLAIN, 0, 1, encode_command([*write, value])))
    assert in_session(machine, 0, *read).startswith(b"-ERR the reply would exceed")
    assert machine.keyspace.databases[0].size == 1
