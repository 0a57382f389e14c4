"""The client's retry and routing policy, with the test standing in for the clock and the cluster."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.client.effects import Exchange, Outcome, Wait, WaitFor
from raftkv.client.errors import ConnectionLostError, NoAnswerError, SessionExpiredError, WatchError
from raftkv.client.nodes import LEADER_CHECK_S
from raftkv.client.policy import BACKOFF_S_MAX, BACKOFF_S_MIN, Options
from raftkv.client.requests import OUTSTANDING_MAX, Request, RequestKind
from raftkv.errors import BEHIND_REFUSAL, AuthError, BusyError, NodeStoppedError, NoLeaderError, UnknownOutcomeError
from raftkv.protocol.decoder import ResponseError
from tests.unit.client.policy_driver import SESSION, PolicyDriver, commands_of, other, read, write
from tests.unit.examples import examples

LOST = ConnectionLostError("gone")
SILENT = NoAnswerError("slow")
DOWN = ResponseError("CLUSTERDOWN no leader")


def test_a_write_opens_a_session_and_gets_a_sequence_number():
    driver = PolicyDriver()
    assert driver.run([write()], [SESSION], [1]) == [1]
    assert driver.run([write()], [2]) == [2]
    assert [sent for _, sent in driver.sent] == [
        ["RAFT.SESSION OPEN"],
        [f"RAFT.SESSION RUN {SESSION.decode()} 1 0 INCR n"],
        [f"RAFT.SESSION RUN {SESSION.decode()} 2 1 INCR n"],
    ]


def test_a_read_needs_no_session_and_is_retried_on_another_node():
    driver = PolicyDriver()
    assert driver.run([read()], SILENT, [b"v"]) == [b"v"]
    assert driver.sent == [("a:1", ["GET k"]), ("b:2", ["GET k"])]


def test_a_lost_write_is_retried_with_its_sequence_number():
    driver = PolicyDriver()
    assert driver.run([write()], [SESSION], SILENT, SILENT, [1]) == [1]
    assert {sent[0] for _, sent in driver.sent[1:]} == {f"RAFT.SESSION RUN {SESSION.decode()} 1 0 INCR n"}
    assert len({address for address, _ in driver.sent[1:]}) == 3


def test_other_commands_are_unknown_when_lost_and_retried_when_unsent():
    driver = PolicyDriver()
    [reply] = driver.run([other()], Outcome((), LOST, sent=False), Outcome((), BusyError("pool"), sent=False), LOST)
    assert isinstance(reply, UnknownOutcomeError)
    assert not reply.definite


def test_a_broken_connection_is_reopened_to_the_same_node_first():
    driver = PolicyDriver()
    driver.policy.nodes.leader = "c:3"
    assert driver.run([read()], LOST, [b"v"]) == [b"v"]
    assert [address for address, _ in driver.sent] == ["c:3", "c:3"]


def test_a_redirect_is_followed_at_once():
    driver = PolicyDriver()
    assert driver.run([read()], [ResponseError("MOVED 7 d:4")], [b"v"]) == [b"v"]
    assert driver.sent[1][0] == "d:4"
    assert driver.delays == []
    assert driver.run([read()], [ResponseError("MOVED 7 :5")], [b"v"]) == [b"v"]
    assert driver.sent[-1][0] == "d:5"
    for written in ("fd00::7:6", "[fd00::7]:6"):  # as Redis writes it, and with the brackets of an address
        assert driver.run([read()], [ResponseError(f"MOVED 7 {written}")], [b"v"]) == [b"v"]
        assert driver.sent[-1][0] == "[fd00::7]:6"


def test_the_successor_of_a_leader_that_stops_is_found_without_a_pause():
    driver = PolicyDriver()
    driver.policy.nodes.leader = "a:1"
    refused = Outcome((), LOST, sent=False)

    def follower_knows(flow):
        """Feed a handshake in which b:2 names c:3 as the leader."""
        driver.policy.check_handshake("b:2", handshake_replies("b:2", "c:3", leader="c:3"))
        return flow.send(Outcome((), NoLeaderError("b:2 does not lead"), sent=False))

    request = read()
    flow = driver.policy.run([request])
    asked = [next(flow), flow.send(Outcome((), LOST)), flow.send(refused), follower_knows(flow)]
    assert [effect.address for effect in asked] == ["a:1", "a:1", "b:2", "c:3"]
    with pytest.raises(StopIteration):
        flow.send(Outcome([b"v"]))
    assert request.reply == b"v"


def test_backoff_starts_after_every_node_was_tried():
    driver = PolicyDriver()
    refused = Outcome((), LOST, sent=False)
    driver.run([read()], *[refused] * 8, [b"v"])
    assert {address for address, _ in driver.sent[:3]} == {"a:1", "b:2", "c:3"}
    assert len(driver.delays) == 8 - len(driver.policy.options.nodes) - 1
    assert driver.delays[-1] > driver.delays[0]


def test_redirects_in_a_circle_are_slowed_down_and_end_at_the_deadline():
    driver = PolicyDriver(deadline_s=1.0)
    circle = [[ResponseError(f"MOVED 7 {'ab'[i % 2]}:1")] for i in range(1, 100)]
    flow = driver.policy.run([request := read()])
    effect = next(flow)
    exchanges = 0
    with pytest.raises(StopIteration):
        while True:
            if isinstance(effect, Exchange):
                exchanges += 1
                effect = flow.send(Outcome(circle.pop(0)))
            else:
                driver.clock.now += effect.seconds
                effect = flow.send(Outcome())
    assert isinstance(request.reply, NoLeaderError)
    assert 3 < exchanges < 15


@pytest.mark.parametrize("code", ["CLUSTERDOWN", "TRYAGAIN", "LOADING", "MASTERDOWN", "READONLY"])
def test_refusals_are_retried_with_growing_backoff(code):
    driver = PolicyDriver(deadline_s=60)
    refusals = [[ResponseError(f"{code} x")]] * 9
    assert driver.run([other()], *refusals, [b"OK"]) == [b"OK"]
    for i, wait in enumerate(driver.delays):
        longest = min(BACKOFF_S_MAX, BACKOFF_S_MIN * 2**i)
        assert longest / 2 <= wait <= longest


@pytest.mark.parametrize("early_s", [0, 0.001])
def test_an_attempt_that_the_deadline_cuts_short_does_not_hide_the_cause(early_s):
    driver = PolicyDriver(deadline_s=1.0)
    flow = driver.policy.run([request := read()])
    effect, deadline, outcomes = next(flow), driver.clock.now + 1.0, [Outcome([DOWN])]
    with pytest.raises(StopIteration):
        while True:
            if isinstance(effect, Wait):
                driver.clock.now += effect.seconds
                effect = flow.send(Outcome())
            elif outcomes:
                effect = flow.send(outcomes.pop())
            else:
                driver.clock.now = max(driver.clock.now, deadline - early_s)
                effect = flow.send(Outcome((), SILENT))
    assert request.reply.message == "not done within 1 s: CLUSTERDOWN no leader; then CONNECTION slow"


def test_at_the_deadline_a_write_in_doubt_is_unknown_and_any_other_is_not_done():
    driver = PolicyDriver(deadline_s=1.0)
    driver.run([write()], [SESSION], [1])
    forever = [[DOWN]] * 100
    flow_of = {"doubt": [LOST, *forever], "refused": forever}
    for name, expected in [("doubt", UnknownOutcomeError), ("refused", NoLeaderError)]:
        request = write()
        flow = driver.policy.run([request])
        effect, outcomes = next(flow), list(flow_of[name])
        with pytest.raises(StopIteration):
            while True:
                if isinstance(effect, Wait):
                    driver.clock.now += effect.seconds
                    effect = flow.send(Outcome())
                else:
                    assert 0 < effect.wait_s <= 1.0
                    one = outcomes.pop(0)
                    effect = flow.send(Outcome(one) if isinstance(one, list) else Outcome((), one))
        assert type(request.reply) is expected
        assert request.reply.definite == (expected is NoLeaderError)
        assert "CLUSTERDOWN" in str(request.reply)


def test_the_servers_unknown_outcome_is_resolved_by_the_session():
    driver = PolicyDriver()
    assert driver.run([write()], [SESSION], [ResponseError("UNKNOWN leadership lost")], [5]) == [5]
    [reply] = driver.run([other()], [ResponseError("UNKNOWN leadership lost")])
    assert isinstance(reply, UnknownOutcomeError)


def test_a_full_disk_on_a_retry_leaves_the_earlier_attempt_unknown():
    full = ResponseError("NOSPACE the disk of n1 is full")
    aborted = ResponseError("EXECABORT Transaction discarded because of: NOSPACE the disk of n1 is full")
    driver = PolicyDriver(deadline_s=1.0)
    assert driver.run([write()], [SESSION], LOST, [full], [aborted], [5]) == [5]
    [reply] = driver.run([write()], LOST, *[[full]] * 8)
    assert isinstance(reply, UnknownOutcomeError)
    assert driver.run([write()], [full]) == [full], "it was sent once, and refused"


REJECTIONS = [AuthError("no", code="WRONGPASS"), ResponseError("ERR max number of clients reached")]


@pytest.mark.parametrize(
    "refused", [[ResponseError("NOPERM")], *(Outcome((), kverror, sent=False) for kverror in REJECTIONS)]
)
def test_a_rejected_connection_on_a_retry_leaves_the_earlier_attempt_unknown(refused):
    [reply] = PolicyDriver().run([write()], [SESSION], LOST, refused)
    assert isinstance(reply, UnknownOutcomeError)


def test_an_expired_session_is_replaced_unless_a_write_is_in_doubt():
    driver = PolicyDriver()
    expired = ResponseError("SESSIONEXPIRED the session is unknown")
    driver.run([write()], [SESSION], [1])
    assert driver.run([write()], [expired], [b"f" * 32], [2]) == [2]
    assert driver.sent[-1][1] == [f"RAFT.SESSION RUN {'f' * 32} 1 0 INCR n"]
    [reply] = driver.run([write()], LOST, [expired])
    assert isinstance(reply, SessionExpiredError)
    assert not reply.definite


def test_of_a_broken_pipeline_only_the_unanswered_is_sent_again():
    driver = PolicyDriver()
    requests = [write("INCR", "a"), read("GET", "b"), write("INCR", "c"), other("CONFIG", "SET", "x", "1")]
    replies = driver.run(requests, [SESSION], Outcome([1], LOST), [b"v", 3])
    assert replies[:3] == [1, b"v", 3]
    assert isinstance(replies[3], UnknownOutcomeError)
    assert driver.sent[-1][1] == ["GET b", f"RAFT.SESSION RUN {SESSION.decode()} 2 1 INCR c"]


def test_an_error_reply_is_a_reply():
    driver = PolicyDriver()
    error = ResponseError("WRONGTYPE Operation against a key")
    assert driver.run([read(), read()], [error, b"v"]) == [error, b"v"]


def test_a_transaction_is_one_request_of_the_session():
    driver = PolicyDriver()
    batch = Request([[b"SET", b"a", b"1"], [b"INCR", b"b"]], RequestKind.WRITE, atomic=True)
    refused = [b"OK", DOWN, b"QUEUED", ResponseError("EXECABORT because of previous errors")]
    assert driver.run(
        [batch], [SESSION], Outcome([b"OK", b"QUEUED"], LOST), refused, [b"OK", b"QUEUED", b"QUEUED", [b"OK", 1]]
    ) == [[b"OK", 1]]
    assert {tuple(sent) for _, sent in driver.sent[1:]} == {
        ("MULTI", "SET a 1", "INCR b", f"RAFT.SESSION RUN {SESSION.decode()} 1 0 EXEC")
    }
    wrong = ResponseError("ERR unknown command")
    batch = Request([[b"SETT"]], RequestKind.READ, atomic=True)
    assert driver.run([batch], [b"OK", wrong, ResponseError("EXECABORT x")]) == [wrong]


def test_long_pipelines_go_in_parts():
    driver = PolicyDriver()
    replies = driver.run([read() for _ in range(1200)], [b"1"] * 512, [b"2"] * 512, [b"3"] * 176)
    assert replies == [b"1"] * 512 + [b"2"] * 512 + [b"3"] * 176
    large = [read("ECHO", "x" * 3_000_000) for _ in range(2)]
    assert driver.run(large, [b"a"], [b"b"]) == [b"a", b"b"]


def test_a_session_that_cannot_be_opened_fails_only_its_part_of_a_pipeline():
    driver, full = PolicyDriver(), ResponseError("ERR too many sessions")
    requests = [read(), *(write() for _ in range(512))]
    assert driver.run(requests, [full], [SESSION], [1]) == [full] * 512 + [1]


def test_each_part_of_a_pipeline_starts_with_the_shortest_backoff():
    driver = PolicyDriver()
    driver.run([read() for _ in range(513)], *[[DOWN] * 512] * 3, [b"v"] * 512, [DOWN], [b"v"])
    assert driver.delays[2] > BACKOFF_S_MIN >= driver.delays[3]


def test_a_session_is_replaced_before_the_server_would_run_out_of_replies():
    driver = PolicyDriver()
    stuck = driver.policy.run([write()])
    next(stuck)
    stuck.send(Outcome([SESSION]))
    numbers = set()
    for i in range(OUTSTANDING_MAX - 1):
        driver.run([write()], [i])
        numbers.add(driver.sent[-1][1][0])
    assert all(f" {SESSION.decode()} " in number and " 0 INCR" in number for number in numbers)
    driver.run([write()], [b"f" * 32], [1])
    assert driver.sent[-1][1] == [f"RAFT.SESSION RUN {'f' * 32} 1 0 INCR n"]


def test_one_operation_opens_the_session_and_the_others_wait_for_it():
    driver = PolicyDriver()
    first, second = driver.policy.run([one := write()]), driver.policy.run([two := write()])
    assert commands_of(next(first)) == ["RAFT.SESSION OPEN"]
    waiting = next(second)
    assert isinstance(waiting, WaitFor)
    assert not waiting.event.is_set()
    assert commands_of(first.send(Outcome([SESSION]))) == [f"RAFT.SESSION RUN {SESSION.decode()} 1 0 INCR n"]
    assert waiting.event.is_set()
    assert commands_of(second.send(Outcome())) == [f"RAFT.SESSION RUN {SESSION.decode()} 2 0 INCR n"]
    for flow, reply in [(second, 2), (first, 1)]:
        with pytest.raises(StopIteration):
            flow.send(Outcome([reply]))
    assert (one.reply, two.reply) == (1, 2)


def test_an_abandoned_session_open_does_not_block_others():
    driver = PolicyDriver()
    flow = driver.policy.run([write()])
    next(flow)
    waiting = next(driver.policy.run([write()]))
    flow.close()
    assert waiting.event.is_set()
    assert driver.run([write()], [SESSION], [1]) == [1]


def test_an_abandoned_write_releases_its_sequence_number():
    driver = PolicyDriver()
    flow = driver.policy.run([write()])
    next(flow)
    flow.send(Outcome([SESSION]))
    flow.close()
    driver.run([write()], [1])
    assert driver.sent[-1][1] == [f"RAFT.SESSION RUN {SESSION.decode()} 2 1 INCR n"]


def test_handshake_finds_the_leader_and_raises_on_errors():
    driver = PolicyDriver(password="secret", client_name="me", db=3)
    payload, count = driver.policy.hello()
    assert count == 3
    assert all(word in payload for word in (b"AUTH", b"secret", b"SETNAME"))
    ok = [{b"proto": 3}, b"OK"]
    assert not driver.policy.check_handshake("a:1", [*ok, {b"role": b"follower", b"leader": b"b:2"}])
    assert driver.policy.nodes.leader == "b:2"
    assert driver.policy.check_handshake("b:2", [*ok, [b"role", b"leader", b"leader", b"b:2"]])
    assert driver.policy.check_handshake("c:3", [*ok, {b"role": b"candidate", b"leader": b""}]) is False
    driver.run([read()], Outcome((), LOST, sent=False), [b"v"])
    assert driver.policy.nodes.leader is None
    assert driver.policy.check_handshake("a:1", [*ok, {b"role": b"follower", b"leader": b"b:2"}]), (
        "b:2 is down: let a:1 forward"
    )
    with pytest.raises(AuthError, match="WRONGPASS"):
        driver.policy.check_handshake("a:1", [ResponseError("WRONGPASS invalid"), b"OK", {}])
    with pytest.raises(NoLeaderError):
        driver.policy.check_handshake("a:1", [ResponseError("LOADING"), b"OK", {}])
    with pytest.raises(ResponseError, match="DB index"):
        driver.policy.check_handshake("a:1", [{}, ResponseError("ERR DB index is out of range"), {}])


def test_auth_errors_are_not_retried():
    driver = PolicyDriver()
    replies = driver.run([read(), other()], Outcome((), AuthError("no", code="WRONGPASS"), sent=False))
    assert [type(reply) for reply in replies] == [AuthError, AuthError]
    [reply] = driver.run([read()], [ResponseError("NOPERM not you")])
    assert isinstance(reply, AuthError)
    assert reply.code == "NOPERM"


def test_the_leader_is_rechecked_periodically():
    driver = PolicyDriver()
    driver.policy.check_handshake("a:1", [{}, b"OK", {b"role": b"leader"}])
    driver.run([read()], [b"v"])
    driver.clock.now += LEADER_CHECK_S + 1
    driver.run([read()], [b"v", {b"role": b"follower", b"leader": b"c:3"}])
    assert driver.sent[-1] == ("a:1", ["GET k", "RAFT.STATUS role leader halted client_addresses"])
    driver.run([read()], [b"v"])
    assert driver.sent[-1] == ("c:3", ["GET k"])


def test_a_user_who_may_not_check_the_leader_does_not_ask_with_every_request():
    driver = PolicyDriver()
    driver.clock.now += 1
    assert driver.run([read()], [b"v", ResponseError("NOPERM not for you")]) == [b"v"]
    driver.run([read()], [b"v"])
    assert driver.sent[-1][1] == ["GET k"]


def handshake_replies(*members, leader):
    role = b"leader" if leader == members[0] else b"follower"
    return [
        {},
        b"OK",
        {b"role": role, b"leader": leader.encode(), b"client_addresses": [member.encode() for member in members]},
    ]


def test_new_members_are_learnt_and_removed_ones_forgotten():
    driver = PolicyDriver()
    driver.policy.check_handshake("a:1", handshake_replies("a:1", "d:4", "e:5", leader="a:1"))
    driver.policy.check_handshake("a:1", handshake_replies("a:1", "e:5", leader="a:1"))
    driver.run([read()], SILENT, SILENT, SILENT, SILENT, [b"v"])
    assert {address for address, _ in driver.sent} == {"a:1", "b:2", "c:3", "e:5"}, "those given at the start stay"


def test_members_from_a_node_without_a_leader_are_ignored():
    driver = PolicyDriver()
    driver.policy.check_handshake("a:1", handshake_replies("a:1", "d:4", leader="a:1"))
    driver.policy.check_handshake("x:9", handshake_replies("x:9", "y:9", leader=""))
    driver.policy.nodes.leader = None
    driver.run([read()], SILENT, SILENT, SILENT, SILENT, [b"v"])
    assert "d:4" in {address for address, _ in driver.sent}
    assert "y:9" not in {address for address, _ in driver.sent}


def test_removed_nodes_still_reveal_newer_members():
    driver = PolicyDriver()
    for gone, successor in (("a:1", "d:4"), ("b:2", "d:4"), ("c:3", "e:5")):
        with pytest.raises(NodeStoppedError):
            driver.policy.check_handshake(
                gone, [{}, b"OK", {b"halted": b"removed", b"client_addresses": [successor.encode()]}]
            )
    driver.run([read()], SILENT, [b"v"])
    assert {address for address, _ in driver.sent} == {"d:4", "e:5"}


def test_a_halted_node_is_avoided():
    driver = PolicyDriver()
    stopped = [{}, b"OK", {b"role": b"follower", b"leader": b"", b"halted": b"it was removed"}]
    with pytest.raises(NodeStoppedError, match="a:1 has stopped: it was removed"):
        driver.policy.check_handshake("a:1", stopped)
    driver.run([read()], [b"v"])
    assert driver.sent[-1][0] == "b:2"


def test_a_leader_that_stepped_down_is_not_followed():
    driver = PolicyDriver()
    driver.policy.check_handshake("a:1", [{}, b"OK", {b"role": b"leader"}])
    driver.clock.now += LEADER_CHECK_S + 1
    driver.run([read()], [b"v", {b"role": b"follower", b"leader": b""}])
    assert driver.policy.nodes.leader is None


@pytest.mark.parametrize("options", [{"deadline_s": 0}, {"max_connections": 0}, {"nodes": ()}, {"nodes": ("here",)}])
def test_options_are_checked(options):
    with pytest.raises(ValueError, match=next(iter(options))):
        Options(**{"nodes": ("a:1",), **options})


# -------------------------------------------------------------------- watched transactions
def run_on_held_connection(driver, request, outcome):
    flow = driver.policy.run_pinned(request, "a:1", object())
    effect = next(flow)
    assert effect.hold
    with pytest.raises(StopIteration) as stop:
        flow.send(outcome)
    return request.reply, stop.value.value


def test_watch_finds_a_node_that_takes_it():
    driver = PolicyDriver()
    flow = driver.policy.watch(Request([[b"WATCH", b"k"]], RequestKind.READ))
    assert next(flow).hold
    assert isinstance(flow.send(Outcome([DOWN])), Wait)
    assert isinstance(flow.send(Outcome()), Exchange)
    connection = object()
    with pytest.raises(StopIteration) as stop:
        flow.send(Outcome([b"OK"], connection=connection))
    assert stop.value.value[1] is connection


def test_exec_says_what_happened():
    driver = PolicyDriver()

    def batch():
        return Request([[b"SET", b"k", b"1"]], RequestKind.WRITE, atomic=True)

    assert run_on_held_connection(driver, batch(), Outcome([b"OK", b"QUEUED", [b"OK"]])) == ([b"OK"], True)
    reply, clean = run_on_held_connection(driver, batch(), Outcome([b"OK", b"QUEUED", None]))
    assert isinstance(reply, WatchError)
    assert clean
    for outcome, kind in [
        (Outcome([b"OK"], LOST), UnknownOutcomeError),
        (Outcome([], LOST, sent=False), ConnectionLostError),
        (Outcome([b"OK", b"QUEUED", ResponseError("UNKNOWN")]), UnknownOutcomeError),
        (Outcome([b"OK", b"QUEUED", DOWN]), NoLeaderError),
    ]:
        reply, clean = run_on_held_connection(driver, batch(), outcome)
        assert type(reply) is kind
        assert not clean
    reply, clean = run_on_held_connection(driver, read(), Outcome([], LOST))
    assert isinstance(reply, ConnectionLostError)
    reply, clean = run_on_held_connection(driver, read(), Outcome([ResponseError("MISCONF the log failed")]))
    assert isinstance(reply, NoLeaderError), "nothing was done, and another node may serve"


# -------------------------------------------------------------------- exactly once under arbitrary faults
class Counter:
    """A model cluster with sessions that supports only INCR and injects the given faults."""

    def __init__(self):
        self.value = 0
        self.replies = {}
        self.sessions_opened = 0

    def reply_to(self, command):
        words = command.split()
        if words[0] == "RAFT.STATUS":
            return {b"role": b"leader"}
        if words[1] == "OPEN":
            self.sessions_opened += 1
            return b"%032x" % self.sessions_opened
        if words[1] == "RUN":
            session, sequence, acknowledged = words[2], int(words[3]), int(words[4])
            assert acknowledged < sequence
            kept = self.replies.setdefault(session, {})
            for old in [item for item in kept if item <= acknowledged]:
                del kept[old]
            if sequence not in kept:
                self.value += 1
                kept[sequence] = self.value
            assert len(kept) <= OUTSTANDING_MAX
            return kept[sequence]
        raise AssertionError(command)

    def exchange(self, effect, fault):
        commands = commands_of(effect)
        if fault == "refused":
            return Outcome([DOWN] * len(commands))
        if fault == "unreachable":
            return Outcome((), LOST, sent=False)
        if fault == "lost before":
            return Outcome((), LOST)
        if fault == "unknown after":
            return Outcome([self.reply_to(command) and ResponseError("UNKNOWN lost") for command in commands])
        replies = [self.reply_to(command) for command in commands]
        if isinstance(fault, int):
            return Outcome(replies[:fault], LOST) if fault < len(replies) else Outcome(replies)
        return Outcome((), LOST) if fault == "lost after" else Outcome(replies)


faults = st.sampled_from(["refused", "unreachable", "lost before", "lost after", "unknown after", None, 0, 1, 2, 3])


@settings(max_examples=examples(200))
@given(st.lists(st.integers(1, 5), min_size=1, max_size=6), st.lists(faults, max_size=30))
def test_every_write_happens_exactly_once(pipelines, schedule):
    driver, counter = PolicyDriver(deadline_s=1000), Counter()
    schedule = iter(schedule)
    expected = 0
    for size in pipelines:
        requests = [write() for _ in range(size)]
        flow = driver.policy.run(requests)
        effect = next(flow)
        try:
            while True:
                if isinstance(effect, Wait):
                    driver.clock.now += effect.seconds
                    effect = flow.send(Outcome())
                else:
                    effect = flow.send(counter.exchange(effect, next(schedule, None)))
        except StopIteration:
            pass
        assert sorted(request.reply for request in requests) == list(range(expected + 1, expected + size + 1))
        expected += size
    assert counter.value == expected


# ------------------------------------------------------------------ reads that need not be linearizable
def test_relaxed_reads_go_to_the_nodes_in_turn_and_writes_to_the_leader():
    driver = PolicyDriver(reads="local")
    driver.policy.nodes.leader = "b:2"
    for _ in range(4):
        assert driver.run([read()], [b"v"]) == [b"v"]
    assert [address for address, _ in driver.sent] == ["a:1", "b:2", "c:3", "a:1"]
    assert driver.run([write()], [SESSION], [1]) == [1]
    assert driver.run([read(), write()], [b"v", 2]) == [b"v", 2]
    assert [address for address, _ in driver.sent[5:]] == ["b:2", "b:2"]


@pytest.mark.parametrize(("reads", "said"), [("local", b"local"), ("bounded 500", b"bounded")])
def test_handshake_sets_the_read_mode_and_followers_are_used(reads, said):
    driver = PolicyDriver(reads=reads)
    payload, count = driver.policy.hello()
    assert said in payload
    status = {b"role": b"follower", b"leader": b"c:3"}
    assert driver.policy.check_handshake("a:1", [{}, "OK", status])
    assert count == 3
    assert not PolicyDriver().policy.check_handshake("a:1", [{}, "OK", status])


def test_reads_send_the_newest_token_and_discard_its_reply():
    driver = PolicyDriver(reads="token")
    assert b"READ" not in driver.policy.hello()[0]
    driver.policy.read_after(7)
    driver.policy.read_after(3)
    assert driver.run([read(), read()], ["OK", b"v", b"w"]) == [b"v", b"w"]
    assert driver.sent == [("a:1", ["READ AT LEAST 7", "GET k", "GET k"])]
    assert driver.run([read()], ["OK", ResponseError("TRYAGAIN not applied")], ["OK", b"v"]) == [b"v"]
    assert [address for address, _ in driver.sent[1:]] == ["b:2", "c:3"]


@pytest.mark.parametrize("reads", ["", "fresh", "bounded", "bounded x", "at least 3"])
def test_an_unknown_mode_is_refused(reads):
    with pytest.raises(ValueError, match="not one of linearizable"):
        PolicyDriver(reads=reads)


NO_DATABASE = "branch 'b' was dropped, so this connection has no database; choose one with SELECT"


@pytest.mark.parametrize(
    "refusal",
    [
        Outcome((), ResponseError("ERR no such branch 'b'"), sent=False),
        [ResponseError(f"ERR {NO_DATABASE}")],
        [ResponseError(f"UNKNOWN an earlier attempt may have been applied, but {NO_DATABASE}")],
    ],
)
def test_a_lost_write_stays_unknown_if_its_branch_is_gone(refusal):
    [reply] = PolicyDriver().run([write()], [SESSION], LOST, refusal)
    assert isinstance(reply, UnknownOutcomeError)


# ------------------------------------------------------------------ the order of a pipeline
UNKNOWN = ResponseError("UNKNOWN the leader did not answer")


BUSY = ResponseError("TRYAGAIN too many writes")
BEHIND = ResponseError(f"TRYAGAIN {BEHIND_REFUSAL}")


@pytest.mark.parametrize(("refusal", "kind"), [(DOWN, BusyError), (BUSY, BusyError), (UNKNOWN, UnknownOutcomeError)])
def test_a_refused_command_does_not_run_after_a_later_one(refusal, kind):
    error, reply, last = PolicyDriver().run([write(), write(), write()], [SESSION], [refusal, b"OK", DOWN], [2])
    assert (type(error), reply, last) == (kind, b"OK", 2)


@pytest.mark.parametrize("outcome", [[DOWN, UNKNOWN], Outcome([DOWN], LOST)])
def test_a_refused_command_does_not_run_after_one_that_may_have_run(outcome):
    error, reply = PolicyDriver().run([write(), write()], [SESSION], outcome, [1])
    assert (type(error), reply) == (BusyError, 1)


def test_a_node_that_keeps_the_order_has_run_nothing_behind_a_refusal():
    outcome = Outcome([DOWN], LOST, is_ordered=True)
    assert PolicyDriver().run([write(), write()], [SESSION], outcome, [1, 2]) == [1, 2]


def test_the_commands_behind_an_expired_session_all_move_to_the_new_one():
    driver, expired = PolicyDriver(), Outcome([ResponseError("SESSIONEXPIRED gone"), BEHIND], is_ordered=True)
    assert driver.run([write(), write()], [b"old"], expired, [b"new"], [1, 2]) == [1, 2]
    assert [words.split()[2] for words in driver.sent[-1][1][:2]] == ["new", "new"]


def test_the_error_at_the_deadline_names_the_first_refusal():
    errors = PolicyDriver(deadline_s=0.001).run([write(), write()], [SESSION], [BUSY, BEHIND])
    assert all("too many writes" in str(error) for error in errors)


@pytest.mark.parametrize("outcome", [[DOWN, DOWN], [UNKNOWN, DOWN], [UNKNOWN, UNKNOWN], Outcome([UNKNOWN], LOST)])
def test_a_pipeline_that_nothing_has_overtaken_is_retried(outcome):
    assert PolicyDriver().run([write(), write()], [SESSION], outcome, [1, 2]) == [1, 2]


def test_a_read_that_overtook_a_refused_write_runs_again():
    assert PolicyDriver().run([write(), read()], [SESSION], [DOWN, b"0"], [1, b"1"]) == [1, b"1"]


def test_a_bulk_load_of_different_keys_outlasts_an_overload_of_an_earlier_release():
    pipeline = [write("SET", key, "v") for key in "abc"]
    assert PolicyDriver().run(pipeline, [SESSION], [BUSY, 2, BUSY], [1, 3]) == [1, 2, 3]


@pytest.mark.parametrize(("first", "later"), [("GET a", "DEL a"), ("KEYS *", "DEL a"), ("GET a", "EVAL s 1 b")])
def test_a_read_whose_reply_is_lost_does_not_see_a_later_write(first, later):
    driver = PolicyDriver()
    assert driver.run([read(*first.split()), write(*later.split())], LOST, [b"x"], [SESSION], [1]) == [b"x", 1]
    assert [commands for _, commands in driver.sent[:2]] == [[first]] * 2


def test_the_round_trips_between_reads_and_writes_do_not_count_against_the_deadline():
    driver, requests = PolicyDriver(), [item for _ in range(20) for item in (write(), read("GET", "n"))]
    driver.run([write()], [SESSION], [1])
    flow = driver.policy.run(requests)
    effect = next(flow)
    with suppress(StopIteration):
        while True:
            driver.clock.now += 1
            effect = flow.send(Outcome([1] * effect.replies))
    assert [request.reply for request in requests] == [1] * 40


def test_a_read_shares_its_exchange_with_writes_to_other_keys():
    assert PolicyDriver().run([read("GET", "a"), write("DEL", "b")], [SESSION], [b"x", 1]) == [b"x", 1]


@pytest.mark.parametrize("count", [1, 600], ids=["before a write of its key", "too long for one exchange"])
def test_every_part_of_a_pipeline_with_a_write_goes_to_the_leader(count):
    driver = PolicyDriver(reads="local")
    driver.policy.nodes.leader = "b:2"
    driver.run([write()], [SESSION], [1])
    driver.run([read()], [b"x"])  # the next turn is a follower's
    driver.sent.clear()
    reads = [[b"x"] * min(512, count - at) for at in range(0, count, 512)]
    driver.run([*(read("GET", "a") for _ in range(count)), write("DEL", "a")], *reads, [1])
    assert {address for address, _ in driver.sent} == {"b:2"}
