"""What becomes of the rows of a pop batch when clients leave, replies are lost, or no leader answers."""

from __future__ import annotations

import pytest

from raftkv.errors import AbortedError, UnknownOutcomeError
from raftkv.machine.blocked_clients import origin_unreachable_group
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.server.blocking import PopBatch, Row
from tests.unit.server.test_blocked_clients import NO_LEADER, UNKNOWN_OUTCOME, Leader

POP = [b"BLPOP", b"q", b"0"]
FOREVER = Row(encode_commands([POP]), 1, 0)
TIMED = FOREVER._replace(timeout_ms=2000)
PIPELINE = Row(encode_commands([[b"RPUSH", b"q", b"x"], POP]), 2, 0)


def popped(item: bytes) -> bytes:
    return encode([b"q", item], 2)


class Batch(PopBatch):
    def __init__(self, *rows: Row) -> None:
        super().__init__(0, 2, [(row, 1) for row in rows])
        self.gone: set[int] = set()
        self.ends: dict[int, object] = {}

    def disconnected(self, rows, *, is_late):
        return self.gone.intersection(rows)

    def _end(self, row, end) -> None:
        assert row not in self.ends
        self.ends[row] = end

    def complete(self, rows, replies) -> None:
        for row, reply in zip(rows, replies, strict=True):
            self._end(row, reply)

    def resume(self, row, done, replies) -> None:
        self._end(row, (done, replies))

    def fail(self, row, error) -> None:
        self._end(row, type(error))


class Origin(Leader):
    """A leader whose own submissions stay pending until the test commits or fails them."""

    def __init__(self, *rows: Row) -> None:
        super().__init__()
        self.began, self.pending = 0, []
        self.node.clients._submit_group = lambda *submission: self.pending.append(submission)
        self.do("RPUSH q a b")
        self.batch = Batch(*rows)
        self.node.clients.try_batch(self.batch)

    def commit(self, error=None) -> None:
        group, done = self.pending.pop(0)
        results = []
        apply = self.machine.apply
        self.machine.apply = lambda *args: results.extend(apply(*args))
        self.apply(group)
        del self.machine.apply
        done(None if error else results[0], error)

    def fail(self, error) -> None:
        self.pending.pop(0)[1](None, error)


def test_a_batch_takes_one_entry_and_one_announcement() -> None:
    origin = Origin(FOREVER, FOREVER, FOREVER, PIPELINE)
    origin.commit()
    assert origin.batch.ends == {0: popped(b"a"), 1: popped(b"b"), 2: (0, b""), 3: b":1\r\n" + popped(b"x")}
    assert (len(origin.broadcasts), origin.pending) == (1, [])


def test_the_element_of_a_disconnected_client_is_put_back_before_the_delivery_is_announced() -> None:
    origin = Origin(FOREVER, FOREVER)
    origin.batch.gone.add(0)
    origin.commit()
    assert (origin.batch.ends, origin.broadcasts) == ({}, [])
    origin.commit()
    assert (origin.batch.ends, origin.elements(), len(origin.broadcasts)) == ({1: popped(b"b")}, [b"a"], 1)


def test_a_lost_reply_is_recalled_without_running_the_batch_again() -> None:
    origin = Origin(PIPELINE)
    origin.is_leader = False
    origin.commit(UNKNOWN_OUTCOME)
    origin.node.run(0.05)
    origin.commit()
    assert (origin.batch.ends, origin.elements()) == ({0: b":3\r\n" + popped(b"a")}, [b"b", b"x"])


@pytest.mark.parametrize("was_undone", [False, True])
def test_single_commands_start_again_if_the_batch_has_no_record(was_undone: bool) -> None:
    origin = Origin(FOREVER, PIPELINE)
    origin.is_leader = False
    if was_undone:
        origin.commit()
        origin.apply(origin_unreachable_group(b"n1/a", [(1, 1)]))
    else:
        origin.fail(UNKNOWN_OUTCOME)
        origin.node.run(0.05)
    origin.commit()
    assert origin.batch.ends == {0: (0, b""), 1: UnknownOutcomeError}
    assert origin.elements() == [b"a", b"b", b"x"][: 2 + was_undone]


@pytest.mark.parametrize(("error", "end"), [(NO_LEADER, type(NO_LEADER)), (AbortedError("quarantined"), (0, b""))])
def test_a_refused_batch_fails_unless_one_command_may_be_the_cause(error, end) -> None:
    origin = Origin(FOREVER, PIPELINE)
    origin.fail(error)
    assert origin.batch.ends == {0: end, 1: end}


def test_rows_time_out_one_by_one_without_a_leader_and_their_pops_are_undone() -> None:
    origin = Origin(TIMED, FOREVER, PIPELINE)
    origin.is_leader = False
    origin.commit()
    for seconds, ends in (5.9, {}), (0.2, {2: UnknownOutcomeError}), (1, {2: UnknownOutcomeError, 0: b"*-1\r\n"}):
        origin.node.run(seconds)
        assert origin.batch.ends == ends
    origin.node.clients.resubmit_all()
    origin.commit()
    assert (origin.batch.ends[1], origin.elements()) == (popped(b"b"), [b"a", b"x"])


def test_a_late_batch_whose_clients_have_all_left_is_released() -> None:
    origin = Origin(FOREVER)
    origin.is_leader = False
    origin.commit()
    origin.batch.gone.add(0)
    origin.node.run(0.05)
    origin.commit()
    assert (origin.elements(), origin.machine.blocked.by_origin, origin.node.timers) == ([b"a", b"b"], {}, [])
