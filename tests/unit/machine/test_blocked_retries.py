"""A blocking pop that its client retries through other nodes, while the abandoned attempts may still reach the log."""

from __future__ import annotations

from random import Random
from unittest.mock import Mock

import pytest

from raftkv.machine import blocked_clients
from raftkv.machine.batch import OPEN, Group, SessionRequest
from raftkv.server.blocking import ReplyDispatcher
from raftkv.versions import LATEST, V4
from tests.repetition import in_soak, scaled
from tests.unit.machine.test_blocked_clients import BlockingHarness

ABANDONED, RETRY = 1, 2
ELEMENT = [b"q", b"a"]


class Retries(BlockingHarness):
    """Attempts of one session request. Attempt ``n`` is client ``n`` of node ``n``."""

    def __init__(self, version=LATEST):
        super().__init__(version)
        (identity,) = self.apply(Group(OPEN, 0, 0, b"", numbers=(60_000,)))
        self.run = SessionRequest(bytes.fromhex(identity.decode()), 1, 0)

    def ask(self, attempt, timeout_ms=0, command="BLPOP q 0"):
        self.sequences[attempt] = 1
        self.block(attempt, command, timeout_ms, origin=origin(attempt), run=self.run, again=True)

    def leave(self, attempt, *, delivered=False):
        self.apply(blocked_clients.leave_group(origin(attempt), attempt, int(delivered)))

    def unblock(self, attempt):
        self.apply(blocked_clients.unblock_group(origin(attempt), attempt, 1, error=False))

    def restart(self):
        digest, dump = self.machine.digest(), list(self.machine.dump())
        self.machine = type(self.machine)(digest_interval=8)
        self.machine.load(dump)
        self.machine.blocked.listener = self
        assert self.machine.digest() == digest

    def queue(self):
        return self.do("LRANGE q 0 -1")[0]


def origin(attempt):
    return b"n%d/a" % attempt


@pytest.mark.parametrize(("version", "left"), [(LATEST, []), (V4, [b"a"])])
def test_a_late_attempt_does_not_put_back_a_delivered_element_except_in_old_logs(version, left):
    stage = Retries(version)
    stage.ask(ABANDONED)
    stage.ask(RETRY)
    stage.do("RPUSH q a")
    assert stage.take()[RETRY] == ELEMENT
    stage.ask(ABANDONED)
    stage.leave(ABANDONED)
    assert stage.queue() == left


@pytest.mark.parametrize("unblocked", [False, True])
def test_the_retry_keeps_its_position_when_a_late_attempt_ends(unblocked):
    stage = Retries()
    stage.ask(RETRY)
    stage.block(9, "BLPOP q 0", origin=b"n9/a")
    stage.ask(ABANDONED)
    if unblocked:
        stage.unblock(ABANDONED)
        assert stage.take() == {ABANDONED: b"*-1\r\n"}
    stage.leave(ABANDONED, delivered=unblocked)
    stage.do("RPUSH q a")
    assert stage.take() == {RETRY: ELEMENT}


def test_the_retry_times_out_after_the_first_attempt_has_left():
    stage = Retries()
    stage.ask(ABANDONED, 50)
    stage.ask(RETRY, 50)
    stage.leave(ABANDONED)
    stage.now_ms += 50
    stage.queue()
    assert stage.take() == {RETRY: b"*-1\r\n"}


def test_a_retry_that_is_not_delivered_keeps_the_reply_for_the_next_one():
    stage = Retries()
    stage.do("RPUSH q a b")
    stage.ask(ABANDONED)
    stage.leave(ABANDONED, delivered=True)  # written to a socket that the client had given up
    stage.ask(RETRY)
    stage.leave(RETRY)
    stage.ask(3)
    assert stage.take()[3] == ELEMENT
    assert stage.queue() == [b"b"]


@pytest.mark.parametrize("version", [V4, LATEST])
def test_a_snapshot_with_a_reply_taken_from_the_session_can_be_loaded(version):
    stage = Retries(version)
    stage.do("RPUSH q a")
    stage.ask(ABANDONED)
    stage.leave(ABANDONED, delivered=True)
    stage.ask(RETRY)
    stage.restart()
    stage.ask(RETRY)
    assert stage.take()[RETRY] == ELEMENT


def test_an_upgrade_keeps_a_reply_that_an_undelivered_retry_took_from_the_session():
    stage = Retries(V4)
    stage.do("RPUSH q a b")
    stage.ask(ABANDONED)
    stage.leave(ABANDONED, delivered=True)
    stage.ask(RETRY)
    stage.version = LATEST
    stage.leave(RETRY)
    stage.ask(3)
    assert stage.take()[3] == ELEMENT
    assert stage.queue() == [b"b"]


@pytest.mark.parametrize("version", [V4, LATEST])
@pytest.mark.parametrize(
    ("before", "command", "meanwhile"),
    [
        ("RPUSH q a b", "BLMOVE q work LEFT LEFT 0", "LPOP work"),
        ("RPUSH q a", "BLPOP q 0", "SET q text"),
        (
            "XGROUP CREATE s g 0 MKSTREAM ; XADD s 1 f a ; XADD s 2 f b",
            "XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS s >",
            "XLEN s",
        ),
    ],
)
def test_a_command_that_cannot_be_undone_does_not_run_again_except_in_old_logs(version, before, command, meanwhile):
    stage = Retries(version)
    stage.do(before)
    stage.ask(ABANDONED, command=command)
    stage.do(meanwhile)
    stage.leave(ABANDONED)
    stage.ask(RETRY, command=command)
    assert (stage.replies[RETRY] == stage.replies[ABANDONED]) == (version == LATEST)


def test_a_retry_blocks_again_after_a_timeout_that_was_not_delivered():
    stage = Retries()
    stage.ask(ABANDONED)
    stage.unblock(ABANDONED)
    stage.leave(ABANDONED)
    stage.ask(RETRY)
    stage.do("RPUSH q a")
    assert stage.take()[RETRY] == ELEMENT


def test_a_lagging_member_remembers_that_a_retry_was_delivered():
    stage, lagging = Retries(), Retries()
    for replica in (stage, lagging):
        replica.do("RPUSH q a")
        replica.ask(ABANDONED)
    view = Mock(is_leader=False, origin_state=lambda name: "ended" if name == origin(RETRY) else "reachable")
    view.reachable_peers, view.monotonic = list, float
    peer = ReplyDispatcher(Mock(), lagging.machine, view, lambda group, _done: lagging.apply(group), Mock())
    peer.track_origin(origin(RETRY))

    # The retry's node applies the retry and announces the delivery before the lagging member has that entry.
    links = Mock(is_leader=False, send_all=lambda data: peer.on_message("n2", data))
    flushes = []
    stage.machine.blocked.listener = ReplyDispatcher(
        Mock(origin=origin(RETRY)), stage.machine, links, Mock(), flushes.append
    )
    stage.ask(RETRY)
    flushes.pop()()
    peer.step()

    lagging.ask(RETRY)
    lagging.leave(ABANDONED)
    view.is_leader = True
    peer.step()
    assert not lagging.machine.blocked.by_origin
    assert lagging.queue() == []


@pytest.mark.parametrize("restored", [False, True])
def test_elements_of_attempts_on_one_node_are_put_back_in_their_original_order(restored):
    stage = Retries()
    stage.do("RPUSH q a b")
    stage.block(3, "BLPOP q 0", run=stage.run)
    stage.block(2, "BLPOP q 0")
    stage.block(1, "BLPOP q 0", run=stage.run)
    if restored:
        stage.restart()
    stage.apply(blocked_clients.origin_exited_group(b"n1/a", 0, []))
    assert stage.queue() == [b"a", b"b"]


@pytest.mark.parametrize("restored", [False, True])
def test_a_version_4_entry_treats_several_attempts_alike_on_a_restored_replica(restored):
    stage = Retries()
    stage.ask(RETRY)
    stage.ask(ABANDONED)
    if restored:
        stage.restart()
    stage.version = V4
    stage.ask(3)
    stage.do("RPUSH q a")
    assert stage.take() == dict.fromkeys((ABANDONED, RETRY, 3), ELEMENT)


def run_random_attempts(seed, version):
    """Return the elements that were pushed, and those that reached a client or are still in the list."""
    rng, stage = Random(seed), Retries(version)
    pushed, delivered, live, finished = [], set(), set(), set()

    def end(attempt):
        reply = stage.replies.pop(attempt, b"")
        was_delivered = bool(reply) and rng.random() < 0.4
        if was_delivered:
            delivered.update(reply.split(b"\r\n")[4:5])
        if rng.random() < 0.7:
            stage.leave(attempt, delivered=was_delivered)
        else:
            stage.apply(blocked_clients.origin_exited_group(origin(attempt), 0, [(attempt, 1)] * was_delivered))
        live.remove(attempt)
        finished.add(attempt)

    for _ in range(20):
        attempt, draw = rng.randint(1, 4), rng.random()
        if draw < 0.15:
            pushed.append(b"%d" % len(pushed))
            stage.do(f"RPUSH q {pushed[-1].decode()}")
        elif draw < 0.2:
            stage.restart()
        elif draw < 0.65 and attempt not in finished:
            live.add(attempt)
            stage.ask(attempt)
        elif draw < 0.75 and attempt in live:
            stage.unblock(attempt)
        elif attempt in live:
            end(attempt)
    for attempt in sorted(live):
        end(attempt)
    assert stage.machine.blocked.checksum == 0
    assert len(delivered) <= 1
    return sorted(pushed), sorted([*delivered, *stage.queue()])


@pytest.mark.extended
@pytest.mark.parametrize("seeds", [range(50), in_soak(range(50, 50 + scaled(150)))], ids=str)
def test_no_order_of_attempts_loses_or_duplicates_an_element(seeds):
    for seed in seeds:
        pushed, found = run_random_attempts(seed, LATEST)
        assert found == pushed, f"seed {seed}"
