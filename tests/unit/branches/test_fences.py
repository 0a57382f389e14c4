"""What apply does with the groups behind a FENCE."""

from __future__ import annotations

import pytest

from raftkv.errors import DroppedBranchError
from raftkv.machine.batch import FENCE, OPEN, PLAIN, TXN, Group, SessionRequest
from raftkv.machine.blocked_clients import block_group, leave_group, try_group
from raftkv.machine.idempotency import idempotent_group
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_commands
from raftkv.versions import V10, V11
from tests.unit.machine.test_blocked_clients import BlockingHarness, words

OLD = Group(FENCE, 15, 0, b"", numbers=(1,))
REPLACE = "BRANCH.MERGE old; BRANCH.DROP old; BRANCH.CREATE new"


def branched(version: int = V11) -> BlockingHarness:
    stage = BlockingHarness(version)
    stage.do("RPUSH q a b; BRANCH.CREATE old")
    return stage


def in_branch(text: str, kind: int = PLAIN, run: SessionRequest | None = None) -> Group:
    return Group(kind, 15, text.count(";") + 1, encode_commands([*map(words, text.split(";"))]), run=run)


def open_session(stage: BlockingHarness) -> bytes:
    return bytes.fromhex(stage.apply(Group(OPEN, 0, 0, b"", numbers=(60_000,)))[0].decode())


@pytest.mark.parametrize("kind", [PLAIN, TXN])
def test_a_retry_gets_its_stored_reply_and_the_next_request_is_refused(kind):
    session = open_session(stage := branched())
    first, second = (in_branch("INCR n", kind, SessionRequest(session, sequence, 0)) for sequence in (1, 2))
    _, reply = stage.apply(OLD, first)
    stage.do(REPLACE)
    _, again, refused = stage.apply(OLD, first, second)
    assert (again, type(refused)) == (reply, DroppedBranchError)
    stage.now_ms += 60_000
    assert stage.apply(OLD, first)[1].code == "SESSIONEXPIRED"
    assert stage.apply(in_branch("GET n")) == [[b"1"]]


def test_a_known_idempotency_key_gets_its_stored_reply():
    stage, options = branched(), {"database": 15, "proto": 2, "window_ms": 1000, "capacity": 9999}
    first, second = (idempotent_group(b"user", name, b"", [words("INCR n")], **options) for name in (b"a", b"b"))
    _, (index, _, replies) = stage.apply(OLD, first)
    stage.do(REPLACE)
    _, again, refused = stage.apply(OLD, first, second)
    assert (again, type(refused)) == ([index, 1, replies], DroppedBranchError)


@pytest.mark.parametrize("origin", [b"n1/a", b"n2/b"])
def test_a_retried_pop_gets_its_element(origin):
    run = SessionRequest(open_session(stage := branched()), 1, 0)
    stage.apply(OLD, block_group(b"n1/a", 1, 1, 0, 15, words("BLPOP q 0"), run))
    stage.take()
    stage.do(REPLACE)
    stage.apply(OLD, block_group(origin, 1, 1, 0, 15, words("BLPOP q 0"), run))
    assert stage.take() == {1: [b"q", b"a"]}


@pytest.mark.parametrize(("version", "left"), [(V10, [b"a", b"a", b"b"]), (V11, [b"a", b"b"])])
@pytest.mark.parametrize("is_batch", [False, True])
def test_an_undelivered_element_is_not_put_back_into_the_next_branch(is_batch, version, left):
    stage, pop = branched(version), words("BLPOP q 0")
    batch = try_group(b"n1/a", 1, 1, 15, 2, [(encode_commands([pop]), 1, 1)])
    stage.apply(batch if is_batch else block_group(b"n1/a", 1, 1, 0, 15, pop))
    stage.do("BRANCH.DROP old; BRANCH.CREATE new")
    stage.apply(leave_group(b"n1/a", 1, 0))
    assert stage.apply(in_branch("LRANGE q 0 -1")) == [[left]]


@pytest.mark.parametrize("kind", [PLAIN, TXN])
@pytest.mark.parametrize("drop", ["BRANCH.DROP old", "FLUSHALL"])
@pytest.mark.parametrize("has_replies", [False, True])  # only a pipeline without them takes the fast path
def test_writes_behind_a_drop_in_their_group_are_refused(kind, drop, has_replies):
    stage = BlockingHarness(V11)
    stage.machine = StateMachine(collect_replies=has_replies)
    stage.do("BRANCH.CREATE old")
    group = in_branch(f"SET a 1; {drop}; SET b 1; EVAL redis.call('SET','c',1) 0; BRANCH.CREATE x; BRANCH.LIST", kind)
    _, replies = stage.apply(OLD, group)
    assert stage.machine.keyspace[15].size == 0
    if has_replies:
        assert [*map(type, replies[2:])] == [DroppedBranchError] * 3 + [list]
    stage.apply(in_branch("SET k 1"))  # from a client that has selected the number since
    assert stage.machine.keyspace[15].size == 1


def test_a_transaction_may_replace_its_branch_and_select_the_new_one():
    group = in_branch("BRANCH.DROP old; SELECT 0; INCR n; BRANCH.CREATE new; SELECT 15; INCR n", TXN)
    assert branched().apply(OLD, group)[1][-1] == 2
