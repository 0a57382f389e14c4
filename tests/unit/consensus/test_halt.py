"""A halted member changes nothing further, however it is called."""

from __future__ import annotations

from raftkv.consensus.transport.messages import ReadIndexRequest, ReadProbeAck
from raftkv.errors import InvariantError


def test_a_halted_member_does_not_retry_the_entry_that_halted_it(trio, monkeypatch):
    follower, attempts = trio.replica("n2"), []

    def fail_once(index, _entry):
        attempts.append(index)
        if len(attempts) == 1:
            raise InvariantError("the state is damaged")

    monkeypatch.setattr(follower.machine, "apply", fail_once)
    applied = follower.core.applied
    trio.write(1)
    assert "the state is damaged" in follower.core.halted
    follower.tick()
    assert not follower.advance()  # a node calls this whenever a peer has sent something
    assert (attempts, follower.core.applied) == ([applied + 1], applied)


def test_a_log_error_while_answering_a_read_index_request_halts_the_leader(trio, monkeypatch):
    leader, outcomes = trio.replica(), []

    def unreadable(*_):
        raise InvariantError("entry 3 is damaged")

    leader.receive("n3", ReadIndexRequest(1))
    monkeypatch.setattr(leader.replication, "_send", unreadable)
    leader.reads.await_applied(leader.core.applied + 1, outcomes.append)
    (number,) = leader.reads._rounds
    leader.receive("n2", ReadProbeAck(leader.core.term, number))
    assert leader.advance()
    assert "entry 3 is damaged" in leader.core.halted
    leader.tick()
    assert [error.code for error in outcomes] == ["MISCONF"]
