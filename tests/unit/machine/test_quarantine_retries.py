"""A quarantine error means "not executed", so the retry of an executed request must get its original reply instead."""

from __future__ import annotations

from raftkv.errors import WHOLE_GROUP, AbortedError, Position
from raftkv.machine.batch import OPEN, Group, SessionRequest
from raftkv.machine.blocked_clients import block_group
from raftkv.machine.idempotency import idempotent_group
from raftkv.machine.machine import StateMachine
from tests.unit.consensus.test_aborts import apply, group

BLPOP = [b"BLPOP", b"jobs", b"0"]
POPPED = b"*2\r\n$4\r\njobs\r\n$3\r\njob\r\n"


def abort(machine, request):
    assert isinstance(apply(machine, request, aborted=[Position(0, WHOLE_GROUP)])[0], AbortedError)


def is_refused(machine, request):
    return isinstance(apply(machine, request)[0], AbortedError)


def test_a_session_that_retries_a_blocking_pop_gets_the_element_it_took():
    machine = StateMachine()
    (opened,) = apply(machine, Group(OPEN, 0, 0, b"", numbers=(60_000,)))
    session = bytes.fromhex(opened.decode())
    apply(machine, block_group(b"n1/x", 1, 1, 0, 0, BLPOP, SessionRequest(session, 1, 0)), group("RPUSH jobs job"))
    abort(machine, block_group(b"n3/z", 1, 1, 0, 0, BLPOP))
    assert not is_refused(machine, block_group(b"n2/y", 1, 1, 0, 0, BLPOP, SessionRequest(session, 1, 0)))
    assert machine.blocked.by_origin[b"n2/y"][1].reply[0] == POPPED
    assert is_refused(machine, block_group(b"n2/y", 1, 2, 0, 0, BLPOP, SessionRequest(session, 2, 1)))


def test_node_that_retries_for_a_blocked_client_gets_its_element():
    machine = StateMachine()
    apply(machine, block_group(b"n1/x", 1, 1, 0, 0, BLPOP))
    abort(machine, block_group(b"n3/z", 1, 1, 0, 0, BLPOP))
    apply(machine, group("RPUSH jobs job"))
    assert not is_refused(machine, block_group(b"n1/x", 1, 1, 0, 0, BLPOP))
    assert machine.blocked.by_origin[b"n1/x"][1].retried
    assert is_refused(machine, block_group(b"n1/x", 1, 2, 0, 0, BLPOP))


def test_a_used_idempotency_key_gets_its_first_reply():
    def request(name):
        return idempotent_group(
            b"", name, b"", [[b"INCR", b"n"]], database=0, proto=2, window_ms=60_000, capacity=1 << 20
        )

    machine = StateMachine()
    ((index, _, reply),) = apply(machine, request(b"done"))
    abort(machine, request(b"a"))
    abort(machine, request(b"b"))
    assert apply(machine, request(b"done")) == [[index, 1, reply]]
    assert is_refused(machine, request(b"new"))
