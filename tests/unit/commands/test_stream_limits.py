"""Stream counters and ids at the ends of their ranges can be digested, snapshotted, dumped and exported."""

from __future__ import annotations

import pytest

from raftkv.machine.batch import header, plain
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_command
from raftkv.store.consumers import Consumer, Group
from raftkv.store.rdb import rebuild
from raftkv.store.stream import ID_MIN
from raftkv.versions import V3, V4

MAX = 2**63 - 1
OVERFLOWS = {
    "entries read": [f"XGROUP CREATE s g 0 ENTRIESREAD {MAX}", "XREADGROUP GROUP g c COUNT 1 STREAMS s >"],
    "entries added": [f"XSETID s 2-0 ENTRIESADDED {MAX}", "XADD s 3-0 f v"],
    "entries read, derived from entries added": [
        f"XSETID s 2-0 ENTRIESADDED {MAX}",
        "XADD s 3-0 f v",
        "XGROUP CREATE s g 0",
        "XREADGROUP GROUP g c STREAMS s >",
    ],
    "deliveries": ["XGROUP CREATE s g 0", f"XCLAIM s g c 0 1-0 FORCE RETRYCOUNT {MAX}", "XCLAIM s g c 0 1-0"],
}


def run(machine, command, version=V4):
    argv = command.encode().split() if isinstance(command, str) else command
    [[reply]] = machine.apply(machine.index + 1, header(1000, version) + b"".join(plain(0, 1, [encode_command(argv)])))
    return reply


def overflowed(name, version):
    machine = StateMachine()
    for command in ("XADD s 1-0 f v", "XADD s 2-0 f v", *OVERFLOWS[name]):
        assert not isinstance(run(machine, command, version), Exception)
    return machine


def integers(reply):
    if isinstance(reply, dict | list):
        return [n for item in (reply.values() if isinstance(reply, dict) else reply) for n in integers(item)]
    return [reply] if isinstance(reply, int) else []


@pytest.mark.parametrize("version", [V3, V4])
@pytest.mark.parametrize("name", OVERFLOWS)
def test_a_counter_past_its_maximum_survives_copy_digest_and_snapshot(name, version):
    machine, restored = overflowed(name, version), StateMachine()
    assert run(machine, "COPY s t", version) == 1
    restored.load(machine.dump())
    assert restored.digest() == machine.digest()
    assert run(restored, "XINFO STREAM t FULL", V3) == run(machine, "XINFO STREAM s FULL", V3)


@pytest.mark.parametrize("name", OVERFLOWS)
def test_replies_saturate_from_version_4_on(name):
    machine = overflowed(name, V3)
    assert max(integers(run(machine, "XINFO STREAM s FULL", V3))) == MAX + 1
    assert max(integers(run(machine, "XINFO STREAM s FULL", V4))) == MAX


@pytest.mark.parametrize("name", OVERFLOWS)
def test_restore_takes_the_dump_from_version_4_on(name):
    machine = overflowed(name, V3)
    restore = [b"RESTORE", b"t", b"0", run(machine, "DUMP s")]
    assert str(run(machine, restore, V3)) == "ERR Bad data format"
    assert run(machine, restore, V4) == "OK"
    assert max(integers(run(machine, "XINFO STREAM t FULL"))) == MAX


@pytest.mark.parametrize("name", OVERFLOWS)
def test_exported_commands_are_accepted(name):
    copy = StateMachine()
    for piece in rebuild.pieces(0, overflowed(name, V4).keyspace[0]):
        for argv in rebuild.commands(piece):
            assert not isinstance(run(copy, argv), Exception), argv
    assert max(integers(run(copy, "XINFO STREAM s FULL"))) == MAX


@pytest.mark.parametrize("version", [V3, V4])
def test_ids_in_one_block_may_be_more_than_63_bits_apart(version):
    machine, last = StateMachine(), f"{2**64 - 1}-1"
    run(machine, "XADD s 1-1 f v", version)
    assert run(machine, f"XADD s {last} f v", version) == last.encode()
    assert run(machine, [b"RESTORE", b"t", b"0", run(machine, "DUMP s")]) == "OK"
    assert [entry[0] for entry in run(machine, "XRANGE t - +")] == [b"1-1", last.encode()]


def far_apart(version, **options):
    """Return the digest after a pipeline whose last two IDs are more than 2**63 ms after the first."""
    machine = StateMachine(**options)
    commands = [command.encode().split() for command in ("XADD s 1-1 f v", f"XADD s {2**63 + 5}-1 f v", "XADD s * f v")]
    machine.apply(1, header(1000, version) + b"".join(plain(0, 3, list(map(encode_command, commands)))))
    return machine.digest()[0]


def test_the_fast_path_counts_the_same_bytes_for_ids_that_are_far_apart():
    assert far_apart(V4, collect_replies=False) == far_apart(V4)


def test_version_3_counts_those_bytes_as_it_did_when_it_was_released():
    assert far_apart(V3) == "8adfff8ab62e3993295c443c511ba6e5"


def test_a_last_id_below_a_deleted_one_is_restored_from_version_4_on():
    machine = StateMachine()
    for command in ("XADD s 9-0 f v", "XADD s 10-0 f v", "XDEL s 10-0", "XSETID s 9-0"):
        run(machine, command)
    restore = [b"RESTORE", b"t", b"0", run(machine, "DUMP s")]
    assert str(run(machine, restore, V3)) == "ERR Bad data format"
    assert run(machine, restore, V4) == "OK"
    assert run(machine, "XINFO STREAM t")[b"max-deleted-entry-id"] == b"9-0"


def test_consumer_numbers_wrap_around_and_skip_those_in_use():
    group = Group(ID_MIN, 0)
    group.consumer(b"first", 1)
    group._add(Consumer(b"newest", 2**32 - 1, 1))
    assert group.consumer(b"next", 1).number == 1
    assert list(group.copy().consumers) == [b"first", b"newest", b"next"]
