"""A value that cannot be digested or written to a snapshot is reported by its key, and never stops apply."""

from __future__ import annotations

import os
import signal

import pytest

from chaos.cluster import wait_until
from persistence.snapshots import SnapshotMeta, SnapshotStore
from raftkv.consensus.snapshots.fork import ForkedDigester, ForkedWriter
from raftkv.errors import BAD_KEY_BYTES_MAX, BAD_VALUES_MAX, BadValuesError
from raftkv.machine.batch import header, plain
from raftkv.machine.full_digest import full_digest
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_command
from raftkv.store.slots import SLOTS
from raftkv.util import forked
from tests.injected.values import CorruptList

CORRUPTIONS = {
    "element of a wrong type": lambda database, key: database.set(key, CorruptList()),
    "value of an unknown type": lambda database, key: database.set(key, 1.5),
}


def apply(machine, *words):
    entry = b"".join([header(1000), *plain(3, 1, [encode_command(list(words))])])
    return machine.apply(machine.index + 1, entry)[0][0]


@pytest.fixture(params=CORRUPTIONS)
def machine(request):
    """A state machine in which the corrupt key ``{slot}bad`` shares a slot with a valid key."""
    machine = StateMachine(digest_interval=1)
    apply(machine, b"SET", b"{slot}good", b"v")
    CORRUPTIONS[request.param](machine.keyspace[3], b"{slot}bad")
    return machine


def locations(values):
    return [(value.database, value.key) for value in values]


def test_digest_and_snapshot_name_the_key_and_work_again_once_it_is_deleted(machine):
    assert locations(full_digest(machine)[1]) == [(3, b"{slot}bad")]
    with pytest.raises(BadValuesError, match=r"delete key '\{slot\}bad' in database 3") as caught:
        list(machine.dump())
    assert locations(caught.value.values) == [(3, b"{slot}bad")]
    assert apply(machine, b"DEL", b"{slot}bad") == 1
    other = StateMachine(digest_interval=7)
    other.load(machine.dump())
    assert full_digest(machine) == (full_digest(other)[0], [])


def test_apply_continues_while_legacy_digest_windows_cover_a_bad_value(machine):
    for count in range(1, SLOTS // 64 + 2):
        assert apply(machine, b"INCR", b"counter") == count
    assert machine.digest()[1] == machine.index


def test_a_bad_value_does_not_hide_a_difference_in_its_slot(machine):
    before = full_digest(machine)[0]
    machine.keyspace[3].set(b"{slot}good", b"changed")
    assert full_digest(machine)[0] != before


def test_an_expiry_out_of_range_cannot_be_stored():
    machine = StateMachine()
    apply(machine, b"SET", b"key", b"v", b"EX", b"100")
    before = full_digest(machine)
    with pytest.raises(OverflowError):
        machine.keyspace[3].set_expiry(b"key", 1 << 70)
    assert full_digest(machine) == before


def wait_for_result(task):
    outcomes = []
    wait_until(lambda: outcomes.append(task.poll()) or not task.running, "the child has ended")
    return outcomes[-1]


def test_children_report_a_bounded_list_of_keys_with_bounded_names(tmp_path):
    machine, store, found = StateMachine(), SnapshotStore(str(tmp_path)), []
    for number in range(BAD_VALUES_MAX + 5):
        machine.keyspace[0].set(b"\r\n%d" % number * 1000, CorruptList())
    writer = ForkedWriter(
        *(lambda *meta, do=do: do(SnapshotMeta(*meta)) for do in (store.begin, store.adopt, store.discard))
    )
    writer.start(5, 1, b"", machine.dump)
    assert (wait_for_result(writer), list(tmp_path.iterdir())) == (False, [])
    digester = ForkedDigester(lambda: full_digest(machine), found.extend, pytest.fail)
    digester.start()
    assert wait_for_result(digester) == full_digest(machine)[0]
    for values in (writer.failure.values, found):
        assert [(len(value.key), value.is_cut) for value in values] == [(BAD_KEY_BYTES_MAX, True)] * BAD_VALUES_MAX
    assert "\n" not in writer.failure.message
    machine.keyspace[0].clear()
    writer.start(6, 1, b"", machine.dump)
    assert (wait_for_result(writer), writer.failure) == (True, None)


def test_a_digest_whose_process_is_killed_or_cannot_start_is_reported(monkeypatch):
    failures = []
    digester = ForkedDigester(lambda: os.kill(os.getpid(), signal.SIGKILL), pytest.fail, failures.append)
    digester.start()
    assert wait_for_result(digester) is None

    def refuse(*_):
        raise OSError(12, "Cannot allocate memory")

    monkeypatch.setattr(forked, "start", refuse)
    digester.start()
    assert not digester.running
    assert failures == [
        "the child process exited with status -9",
        "cannot start a child process: Cannot allocate memory",
    ]
