"""A pop runs under a transaction's lock at most once, and only one of the shard and its proxy undoes it."""

from __future__ import annotations

import pytest

from raftkv.commands.blocking import put_back_command
from raftkv.machine.batch import OPEN, PLAIN, Group, SessionRequest
from raftkv.machine.blocked_clients import NO_LOCK, block_group, leave_group
from raftkv.machine.required_versions import group_requirement
from raftkv.machine.shards.transaction_orders import Part, Prepare, Resolve
from raftkv.protocol.encoder import encode_command
from raftkv.versions import LATEST, V11
from tests.unit.machine.test_shard_transactions import Participant, attempt

ORIGIN, POP, LOCK = b"n1/a", [b"BLPOP", b"q", b"0"], str(attempt(1)).encode()
JOB, NIL = b"*2\r\n$1\r\nq\r\n$3\r\njob\r\n", b"*-1\r\n"


@pytest.fixture(params=[False, True], ids=["running", "restarted"])
def shard(request):
    shard = Participant(request.param)
    shard.version = LATEST
    shard.run("RPUSH q job")
    return shard


def lock(shard, decider=0):
    shard.order(Prepare(attempt(1), 0, Part(0, keys=[b"q"], writes=True), 2, decider, 1000))


def pop(shard, name, client=1, run=None):
    shard.apply(block_group(ORIGIN, client, 1, 0, 0, POP, run, name))
    return shard.machine.blocked.by_origin[ORIGIN][client].reply[0]


def test_a_pop_ends_the_transaction_and_can_be_undone(shard):
    lock(shard)
    assert (pop(shard, LOCK), shard.machine.transactions.prepared) == (JOB, {})
    shard.apply(leave_group(ORIGIN, 1, 0))
    assert (pop(shard, LOCK, client=2), shard.read("LLEN q")) == (NIL, 1)


def test_a_pop_takes_nothing_once_another_shard_may_have_released_its_locks(shard):
    lock(shard)
    shard.order(Resolve(attempt(1)))
    assert (pop(shard, LOCK), shard.read("LLEN q")) == (NIL, 1)


def test_only_the_decider_hands_its_lock_over(shard):
    lock(shard, decider=1)
    assert (pop(shard, LOCK), [*shard.machine.transactions.prepared]) == (NIL, [attempt(1)])


def test_the_first_key_needs_no_lock_and_does_not_wait(shard):
    assert [pop(shard, NO_LOCK, client) for client in (1, 2)] == [JOB, NIL]
    assert group_requirement(block_group(ORIGIN, 1, 1, 0, 0, POP, None, NO_LOCK)).version == V11


@pytest.mark.parametrize("step", [1, -1], ids=["shard first", "proxy first"])
def test_the_shard_and_the_proxy_put_an_element_back_once(shard, step):
    session = bytes.fromhex(shard.apply(Group(OPEN, 0, 0, b"", numbers=(60_000,))).decode())
    assert pop(shard, NO_LOCK, run=SessionRequest(session, 1, 0)) == JOB
    put_back = Group(PLAIN, 0, 1, encode_command(put_back_command([[b"LPUSH", b"q", b"job"]], (session, 1))))
    for group in [leave_group(ORIGIN, 1, 0), put_back][::step]:
        shard.apply(group)
        assert shard.read("LLEN q") == 1
