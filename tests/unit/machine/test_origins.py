"""Forwarding sessions as replicated state: deduplication, order, bounds, snapshots and the digest."""

import pytest

from raftkv.errors import InvariantError
from raftkv.machine.batch import ALARM, FORWARDED, OPEN, PLAIN, Group, encode_group, groups_in, header
from raftkv.machine.full_digest import full_digest
from raftkv.machine.machine import StateMachine
from raftkv.machine.origins import ORIGINS_MAX, Skipped
from raftkv.offline.entries import explain, one_line
from raftkv.protocol.encoder import encode_command
from raftkv.versions import V4

INCR = Group(PLAIN, 0, 1, encode_command([b"INCR", b"n"]))


def batch(sequence, previous=0, origin=7, inner=(INCR,)):
    data = b"".join(map(encode_group, inner))
    return Group(FORWARDED, 0, sum(item.commands for item in inner), data, numbers=(origin, sequence, previous))


def entry(*groups):
    return header(1000, V4) + b"".join(map(encode_group, groups))


def apply(machine, *groups):
    return machine.apply(machine.index + 1, entry(*groups))


def test_a_batch_is_applied_once():
    machine = StateMachine()
    assert apply(machine, batch(1), batch(1)) == [[[1]], Skipped.DUPLICATE]
    assert apply(machine, batch(1), batch(1, origin=8)) == [Skipped.DUPLICATE, [[2]]]


def test_a_batch_is_skipped_until_its_predecessor_is_applied():
    machine = StateMachine()
    assert apply(machine, batch(2, previous=1)) == [Skipped.OUT_OF_ORDER]
    assert apply(machine, batch(1), batch(2, previous=1)) == [[[1]], [[2]]]


def test_an_abandoned_batch_cannot_be_applied_after_a_later_one():
    assert apply(StateMachine(), batch(2), batch(1)) == [[[1]], Skipped.DUPLICATE]


def test_nested_groups_get_distinct_ordinals():
    opening = Group(OPEN, 0, 0, b"", numbers=(60_000,))
    first, nested, last = apply(StateMachine(), opening, batch(1, inner=(opening, opening)), opening)
    assert len({first, *nested, last}) == 4


@pytest.mark.parametrize("inner", [batch(2), Group(ALARM, 0, 0, b"")])
def test_a_batch_holds_only_forwardable_kinds(inner):
    with pytest.raises(InvariantError, match="which cannot be forwarded"):
        list(groups_in(batch(1, inner=(inner,))))


def test_a_snapshot_keeps_the_sessions_and_the_order_of_their_eviction():
    machine, restored = StateMachine(), StateMachine()
    apply(machine, *(batch(1, origin=origin) for origin in range(ORIGINS_MAX)), batch(2, origin=0))
    restored.load(machine.dump())
    for state_machine in (machine, restored):
        apply(state_machine, batch(1, origin=ORIGINS_MAX))
        assert len(state_machine.origins.last) == ORIGINS_MAX
        assert 1 not in state_machine.origins.last, "the least recently used"
        assert apply(state_machine, batch(2, origin=0)) == [Skipped.DUPLICATE]
    assert full_digest(machine) == full_digest(restored)


def test_damaged_sessions_in_a_snapshot_are_refused():
    machine = StateMachine()
    with pytest.raises(InvariantError, match="forwarding sessions"):
        machine.origins.restore(b"\x91\x01", machine.keyspace)


def test_the_digest_covers_origin_and_sequence():
    digests = set()
    for group in (batch(1), batch(2), batch(1, origin=8)):
        machine = StateMachine()
        apply(machine, group)
        digests.add(full_digest(machine)[0])
    assert len(digests) == 3


def test_the_log_viewer_shows_the_commands_of_a_batch():
    assert one_line(explain(entry(batch(5)), 2)).endswith("forwarded by 000000000000007 #5 (1 groups); db0 INCR n")
