"""Blocking commands: their timeouts, their retries, their pool and the detection of a failed node."""

from __future__ import annotations

import asyncio
import math
import time

import pytest

from raftkv.client import ClosedError, ConnectionLostError, NoAnswerError, UnknownOutcomeError
from raftkv.client.base import single_request
from raftkv.client.block_timeouts import blocking_timeout_s, streams_read_from_end, with_timeout
from raftkv.client.effects import Outcome, Wait
from tests.unit.client.policy_driver import SESSION, PolicyDriver, commands_of
from tests.unit.client.test_network import cluster, form  # noqa: F401 -- fixtures

# ruff: noqa: F811 -- tests request the imported fixtures by name

LEADER = {b"role": b"leader"}


@pytest.mark.parametrize(
    ("line", "seconds", "shortened"),
    [
        (b"BLPOP a b 2.5", 2.5, b"BLPOP a b 0.250"),
        (b"bzmpop 0 1 a MIN", math.inf, b"bzmpop 0.250 1 a MIN"),
        (
            b"XREADGROUP GROUP BLOCK c NOACK BLOCK 900 STREAMS s >",
            0.9,
            b"XREADGROUP GROUP BLOCK c NOACK BLOCK 250 STREAMS s >",
        ),
        (b"WAITAOF 1 1 4000", 4, b"WAITAOF 1 1 250"),
        (b"XREAD STREAMS BLOCK 5", 0, None),
        (b"BLPOP a nan", 0, None),
        (b"BLPOP a -1", 0, None),
        (b"BLMPOP", 0, None),
        (b"GET 5", 0, None),
    ],
)
def test_timeouts_are_read_and_rewritten(line, seconds, shortened):
    assert blocking_timeout_s(line.split()) == seconds
    assert shortened is None or with_timeout(line.split(), 0.25) == shortened.split()


def test_only_ids_are_taken_for_the_end_of_a_stream():
    assert streams_read_from_end(b"XREAD BLOCK 0 STREAMS $ b c $ 0 $".split()) == {7: b"$", 9: b"c"}
    assert streams_read_from_end(b"XREAD BLOCK".split()) == {}


def drive(driver, request, node):
    """Run a request against ``node``, a function from a command to its outcome, and return the commands sent."""
    flow, outcome, sent = driver.policy.run([request]), None, []
    for _ in range(200):
        try:
            effect = flow.send(outcome)
        except StopIteration:
            return sent
        if isinstance(effect, Wait):
            driver.clock.now += effect.seconds
            outcome = Outcome()
        elif (command := commands_of(effect)[0]) == "RAFT.SESSION OPEN":
            outcome = Outcome([SESSION])
        else:
            sent.append(command)
            outcome = node(effect)
    return pytest.fail("the request never ends")


@pytest.mark.parametrize(("timeout", "rest"), [(60, "10.000"), (0, "0.000")])
def test_a_retry_blocks_briefly_and_a_new_request_gets_the_rest_of_the_timeout(timeout, rest):
    driver = PolicyDriver()
    outcomes = [Outcome((), ConnectionLostError("reset")), Outcome([None]), Outcome([[b"q", b"a"]])]

    def node(effect):
        assert effect.reuse == (len(outcomes) != 2)
        driver.clock.now += 25  # longer than the deadline
        return outcomes.pop(0)

    request = single_request(["BLPOP", "q", timeout])
    sent = [line.removeprefix(f"RAFT.SESSION RUN {SESSION.decode()} ") for line in drive(driver, request, node)]
    assert sent == [f"1 0 BLPOP q {timeout}", "1 0 BLPOP q 3.000", f"2 1 BLPOP q {rest}"]
    assert request.reply == [b"q", b"a"]


@pytest.mark.parametrize(("timeout", "probes_pass"), [(0, False), (5, True)])
def test_a_command_gives_up_when_no_node_answers_it(timeout, probes_pass):
    driver = PolicyDriver()

    def node(effect):
        driver.clock.now += 4
        driver.policy.record_probe(effect.address, Outcome([LEADER if probes_pass else {b"role": b"candidate"}]))
        return Outcome((), NoAnswerError("silent"))

    request = single_request(["BLPOP", "q", timeout])
    drive(driver, request, node)
    assert isinstance(request.reply, UnknownOutcomeError)
    assert driver.clock.now < 125


def test_an_indefinite_wait_survives_any_number_of_failovers():
    driver = PolicyDriver()

    def node(effect):
        if driver.clock.now > 2000:
            return Outcome([[b"q", b"a"]])
        driver.clock.now += 100
        driver.policy.record_probe(effect.address, Outcome([LEADER]))
        return Outcome((), NoAnswerError("frozen"))

    request = single_request(["BLPOP", "q", 0])
    drive(driver, request, node)
    assert request.reply == [b"q", b"a"]


def test_a_node_is_not_left_because_of_one_election():
    driver, results = PolicyDriver(), []
    for status in ({b"role": b"candidate"}, {b"leader": b"b:2"}, {b"role": b"candidate"}, {b"role": b"candidate"}):
        driver.clock.now += 3
        assert not driver.policy.liveness_probe("a:1").needs_leader
        assert driver.policy.liveness_probe("a:1") is None
        driver.policy.record_probe("a:1", Outcome([status]))
        results.append(driver.policy.liveness.failed_since("a:1", 0))
    assert results == [False, False, False, True]


def test_a_retried_xread_starts_where_the_first_attempt_did():
    driver, request = PolicyDriver(), single_request(["XREAD", "BLOCK", "0", "STREAMS", "a", "b", "$", "$"])
    driver.run([request], [[[b"7-1", []]], []], ConnectionLostError("reset"), [{}])
    assert [commands for _, commands in driver.sent[1:]] == [["XREAD BLOCK 0 STREAMS a b 7-1 0-0"]] * 2


def blocks(argv):
    return asyncio.sleep(60) if b"BLPOP" in argv else None


def test_blocked_commands_leave_the_pool_free_and_end_with_the_client(cluster, form):
    cluster.leader.hook = blocks

    async def scenario():
        async with form(cluster.addresses, max_connections=1, attempt_timeout_s=0.3) as client:
            blocked = [asyncio.ensure_future(client.blpop("q")) for _ in range(3)]
            await asyncio.sleep(0.5)
            assert await client.incr("n") == 1
            assert not any(task.done() for task in blocked)
        assert {type(error) for error in await asyncio.gather(*blocked, return_exceptions=True)} == {ClosedError}

    asyncio.run(scenario())


@pytest.mark.parametrize("failure", ["frozen", "isolated"])
def test_a_blocked_command_leaves_a_failed_node(cluster, form, failure):
    old, new = cluster.nodes[:2]
    new.hook = lambda argv: [b"q", b"a"] if b"BLPOP" in argv else None

    def failed(argv):
        return {b"role": b"candidate"} if failure == "isolated" and b"RAFT.STATUS" in argv else asyncio.sleep(60)

    def fail_at_blpop(argv):
        if b"BLPOP" in argv:
            old.hook, cluster.leader = failed, new
        return blocks(argv)

    old.hook = fail_at_blpop

    async def scenario():
        async with form(cluster.addresses, attempt_timeout_s=0.2) as client:
            began = time.monotonic()
            assert await client.blpop("q") == (b"q", b"a")
            assert time.monotonic() - began < 5

    asyncio.run(scenario())


def test_a_pipeline_that_is_split_at_xread_still_reads_its_writes_from_the_leader():
    driver = PolicyDriver(reads="local")
    driver.policy.nodes.set_leader("c:3")
    requests = [single_request(line.split()) for line in ("INCR n", "XREAD BLOCK 1 STREAMS s $", "GET n")]
    driver.run(requests, [SESSION], [1], [[]], [None, b"1"])
    assert driver.sent[-1] == ("c:3", ["XREAD BLOCK 1 STREAMS s 0-0", "GET n"])
