"""Routing on a sharded cluster, in the cases that real shards cannot be made to produce on demand."""

from __future__ import annotations

from contextlib import suppress
from random import Random
from types import SimpleNamespace

import pytest

from raftkv.client import BusyError, ConnectionLostError, CrossSlotError, PartialError, ResponseError, TlsError
from raftkv.client.base import single_request
from raftkv.client.effects import Exchanges, Outcome, Wait
from raftkv.client.key_slots import keys_of, slots_of
from raftkv.client.legacy.version9_spanning import Part, merger_of
from raftkv.client.read_tokens import ReadTokens
from raftkv.client.requests import RequestKind, Session
from raftkv.client.topology import REFRESH_S
from raftkv.commands.registry import lookup
from raftkv.errors import OVERLOADED
from raftkv.protocol.change_merge import _started_before_a_move
from raftkv.protocol.slots import key_slot
from raftkv.server.commands.docs import load_all
from tests.unit.client.policy_driver import PolicyDriver, commands_of, read, write

# The key "b" is in slot 3300, on shard 0. The key "a" is in slot 15495, on shard 1.
MAP = {
    b"shard": 0,
    b"eventual": 0,
    b"shards": [[0, 0, b"a:1", [b"a:1"]], [1, 0, b"b:2", [b"b:2"]]],
    b"slots": [[0, 8191, 0], [8192, 16383, 1]],
}
MOVED_TO_SELF = ResponseError("MOVED 3300 a:1")


@pytest.fixture
def driver():
    driver = PolicyDriver("a:1")
    topology = driver.policy.topology
    topology.sharded = True
    topology.load("a:1", MAP)
    for shard in topology.shards.values():
        shard.session = Session(b"s%d" % shard.number, shard.number)
    return driver


@pytest.mark.parametrize(
    "line",
    [
        "get k",
        "BITOP AND k x",
        "OBJECT ENCODING k",
        "OBJECT HELP",
        "XGROUP CREATE k g $",
        "EVAL s 1 k x",
        "EVAL s 0 x",
        "BLMPOP 0 1 k LEFT",
        "ZUNIONSTORE k 1 x",
        "XREAD COUNT 1 STREAMS k 0",
        "XREADGROUP GROUP streams c STREAMS k >",
        "SPUBLISH k x",
        "PING",
        "GET",
        "MSET k v x v",
        "MSETEX 2 k v x v EX 1",
        "JSON.MGET k x $",
        "BLPOP k x 0",
        "EVAL s 2 k x y",
        "EVAL s -1 k x y",
        "XREAD STREAMS k x 0 0",
        "SORT k BY store LIMIT 0 1 STORE y STORE x",
        "GEORADIUS k 0 0 1 km COUNT 1 STOREDIST store",
        "GEORADIUSBYMEMBER k store 1 km STORE x",
        "HISTORY.AT INDEX 1 MGET k x",
        "HISTORY.REVERT INDEX 1 KEY k",
        "HISTORY.REVERT INDEX 1 PREFIX k",
    ],
)
def test_requests_are_routed_by_the_keys_that_the_server_sees(line):
    load_all()
    argv = line.encode().split()
    keys = lookup(argv).keys_of(argv) if argv != [b"GET"] else []
    assert (keys_of(argv), slots_of([argv])) == (keys, {*map(key_slot, keys)})


def test_the_client_finds_the_keys_of_every_data_command():
    words = [b"2", b"2", b"2", *(b"k%d" % at for at in range(6))]
    with_keywords = {"HISTORY.AT", "XREAD", "XREADGROUP"}
    for command in load_all():
        if "internal" in command.flags:  # no client can send it
            continue
        if command.scope == "data" and not command.subcommands and command.name not in with_keywords:
            argv = [command.name.encode(), *words]
            assert keys_of(argv) == command.keys_of(argv), command.name


def in_whole_keyspace(*replies):
    return [b"OK", *replies, b"OK"]


def test_keys_in_several_slots_go_to_the_highest_of_their_shards_in_its_session(driver):
    assert driver.run([write("MSET", "b", "1", "a", "2")], in_whole_keyspace(b"OK")) == [b"OK"]
    sent = ["RAFT.KEYSPACE ALL", "RAFT.SESSION RUN s1 1 0 MSET b 1 a 2", "RAFT.KEYSPACE SHARD"]
    assert driver.sent == [("b:2", sent)]


def test_the_first_map_is_not_read_again_from_a_shard_that_the_request_does_not_need():
    driver = PolicyDriver("a:1")
    topology = driver.policy.topology
    topology.learn("a:1", {b"shard": 0, b"role": b"leader"})
    topology.load("a:1", MAP)
    driver.clock.now += 2 * REFRESH_S
    assert topology.start_refresh() is None


def test_a_request_for_several_slots_keeps_its_place_in_a_pipeline(driver):
    requests = [write("INCR", "b"), read("MGET", "a", "b"), write("INCR", "a")]
    assert driver.run(requests, [1], in_whole_keyspace([None, b"1"]), [1]) == [1, [None, b"1"], 1]


def test_a_transaction_in_doubt_stays_with_its_session_until_that_has_stored_a_refusal(driver):
    request = write("INCR", "a")
    request.commands, request.atomic = [*request.commands, [b"INCR", b"b"]], True
    queued = [b"OK", b"QUEUED", b"QUEUED"]
    driver.policy.topology.doubt = lambda *_args, **_options: None
    assert driver.run(
        [request],
        ConnectionLostError("lost"),
        in_whole_keyspace(*queued, ResponseError("TRYAGAIN slots are moving")),
        in_whole_keyspace(*queued, ResponseError("MOVED 15495 a:1")),
        in_whole_keyspace(*queued, [1, 1]),
    ) == [[1, 1]]
    ends = [(address, commands[-2]) for address, commands in driver.sent]
    assert ends == [("b:2", "RAFT.SESSION RUN s1 1 0 EXEC")] * 3 + [("a:1", "RAFT.SESSION RUN s0 1 0 EXEC")]


def test_a_write_in_doubt_since_before_the_sharding_is_settled_before_it_becomes_a_transaction(driver):
    request, status = write("DEL", "a", "b"), {b"shard": 0, b"role": b"leader"}
    request.session, request.in_doubt = driver.policy.topology.first.session, True
    request.sequence = request.session.take()
    driver.policy.topology.first.nodes.learn("a:1", status)
    assert driver.run([request], [ResponseError("CROSSSLOT no")], [MAP, status], in_whole_keyspace(2)) == [2]
    assert driver.sent[0] == ("a:1", ["RAFT.SESSION RUN s0 1 0 DEL a b"])
    assert driver.sent[2][1][1] == "RAFT.SESSION RUN s1 1 0 DEL a b"


def test_a_node_without_transactions_across_slots_gives_crossslot(driver):
    unknown = ResponseError("ERR unknown command 'RAFT.KEYSPACE'")
    (error,) = driver.run([write("DEL", "a", "b")], [unknown, ResponseError("CROSSSLOT no"), unknown])
    assert (type(error), error.definite) == (CrossSlotError, True)


def test_a_pop_across_slots_that_lost_its_element_to_another_client_waits_again(driver):
    request = single_request(["BLPOP", "a", "b", 5])
    outcomes = ConnectionLostError("lost"), in_whole_keyspace(None), in_whole_keyspace(None)
    assert driver.run([request], *outcomes, in_whole_keyspace([b"a", b"x"])) == [[b"a", b"x"]]
    sent = [commands[1].removeprefix("RAFT.SESSION RUN s1 ") for _, commands in driver.sent]
    assert sent == ["1 0 BLPOP a b 0.001", "1 0 BLPOP a b 0.001", "2 1 BLPOP a b 5.000", "3 2 BLPOP a b 5.000"]


def test_a_write_to_a_locked_key_is_repeated_after_one_to_another_key_of_its_slot(driver):
    requests = [write("SET", "{b}1", "x"), write("SET", "{b}2", "x")]
    assert driver.run(requests, [MOVED_TO_SELF, b"OK"], [b"OK"]) == [b"OK", b"OK"]


def test_the_shards_of_a_pipeline_are_sent_to_together(driver):
    effect = next(driver.policy.run([write("INCR", "a"), write("INCR", "b"), read("GET", "a")]))
    assert isinstance(effect, Exchanges)
    assert [(item.address, commands_of(item)) for item in effect.exchanges] == [
        ("b:2", ["RAFT.SESSION RUN s1 1 0 INCR a", "GET a"]),
        ("a:1", ["RAFT.SESSION RUN s0 1 0 INCR b"]),
    ]


def test_a_request_waits_for_an_earlier_one_of_its_slot_that_is_in_doubt_elsewhere(driver):
    doubtful = write("INCR", "a")
    doubtful.session, doubtful.in_doubt = driver.policy.topology.first.session, True
    doubtful.sequence = doubtful.session.take()
    assert driver.run([doubtful, read("GET", "a")], [1], [b"1"]) == [1, b"1"]
    assert [address for address, _ in driver.sent] == ["a:1", "b:2"]


def test_a_read_that_overtook_a_refused_write_runs_again(driver):
    assert driver.run([write("INCR", "b"), read("GET", "b")], [MOVED_TO_SELF, b"0"], [1, b"1"]) == [1, b"1"]
    assert driver.sent[-1][1] == ["RAFT.SESSION RUN s0 2 1 INCR b", "GET b"]


@pytest.mark.parametrize("refusal", [MOVED_TO_SELF, ResponseError("TRYAGAIN a retry would reorder the commands")])
def test_a_refused_write_does_not_run_after_a_later_one(driver, refusal):
    first, second = driver.run([write("SET", "b", "1"), write("SET", "b", "2")], [refusal, b"OK"])
    assert (type(first), first.definite, second) == (BusyError, True, b"OK")


def test_a_refusal_while_queueing_does_not_settle_a_transaction_in_doubt(driver):
    request = write("INCR", "b")
    request.atomic = True
    refused = [b"OK", MOVED_TO_SELF, ResponseError("EXECABORT")]
    assert driver.run([request], ConnectionLostError("lost"), refused, [b"OK", b"QUEUED", [1]]) == [[1]]
    assert {commands[-1] for _, commands in driver.sent} == {"RAFT.SESSION RUN s0 1 0 EXEC"}


def test_a_flush_that_only_some_shards_ran_is_partial(driver):
    request, owned = single_request(["FLUSHDB"]), [[0, 8191, 0]]
    flow = driver.policy.run([request])
    next(flow)
    flow.send(Outcome([MAP]))  # the shards are still of an earlier release
    with pytest.raises(StopIteration):
        flow.send(Outcome([Outcome([owned, b"OK", owned]), Outcome([[], ResponseError("ERR no"), []])]))
    assert isinstance(request.reply, PartialError)


def part(merger, before, reply, after):
    found = Part([merger.command()], RequestKind.READ)
    found.reply = found.reply_among([before, reply, after])
    return found


def test_a_slot_that_left_and_returned_during_a_read_is_asked_for_again():
    merger = merger_of([b"KEYS", b"*"], Random(1))
    merger.add(0, part(merger, [[0, 8191, 0], [8192, 16383, 0]], [b"b"], [[0, 8191, 0], [8192, 16383, 2]]))
    assert not merger.is_complete
    merger.add(0, part(merger, [[0, 16383, 2]], [b"b", b"a"], [[0, 16383, 2]]))
    assert (merger.is_complete, merger.result()) == (True, [b"b", b"a"])


def test_a_limit_is_raised_when_rows_of_known_slots_use_it_up():
    merger, everything = merger_of(b"JSON.FIND c q LIMIT 1 NOCONTENT".split(), Random(1)), [[0, 16383, 1]]
    merger.add(1, part(merger, [[8192, 16383, 0]], [b"a"], [[8192, 16383, 0]]))
    merger.add(1, part(merger, everything, [b"a"], everything))
    assert (merger.is_complete, merger.command()[4]) == (False, b"2")
    merger.add(1, part(merger, everything, [b"a", b"b"], everything))
    assert (merger.is_complete, merger.result()) == (True, [b"a"])


def test_a_shard_that_any_token_omits_needs_a_barrier():
    tokens = ReadTokens()
    tokens.add("0:5,1:9")
    assert tokens.command(1)[-1] == b"1:9"
    tokens.add(7)
    assert (tokens.command(0)[-1], tokens.command(1)[-1]) == (b"7", b"LINEARIZABLE")
    tokens.passed_barrier(tokens.generation - 1, b"1:10")
    assert tokens.needs_barrier(1), "the barrier may have preceded the latest token"
    tokens.passed_barrier(tokens.generation, b"1:12")
    assert tokens.command(1)[-1] == b"1:12"


def test_a_stream_that_started_before_a_move_that_another_has_seen_starts_again():
    source = SimpleNamespace(start_ranges=[[0, 16383, 0, 0]])
    target = SimpleNamespace(start_ranges=[[0, 9, 1, 1], [10, 16383, 0, 0]])
    assert _started_before_a_move({0: source, 1: target}) == [source]
    assert _started_before_a_move({0: SimpleNamespace(start_ranges=target.start_ranges), 1: target}) == []


def test_a_swap_that_a_move_has_applied_twice_to_a_slot_is_partial():
    for command, expected in ((b"SWAPDB 0 1", PartialError), (b"FLUSHDB", bytes)):
        merger, source, target = merger_of(command.split(), Random(1)), [[0, 8191, 0]], [[8191, 16383, 1]]
        merger.add(0, part(merger, source, b"OK", source))
        merger.add(1, part(merger, target, b"OK", target))
        assert isinstance(merger.result(), expected)


def test_a_token_never_has_the_source_before_a_move_and_the_target_after_it(driver):
    topology, merger = driver.policy.topology, merger_of([b"RAFT.TOKEN"], Random(1))
    source, target = topology.active()
    kept, taken = [[0, 8190, 0]], [[8191, 16383, 1]]
    merger.add(source, part(merger, [[0, 8191, 0]], b"0:5", kept))
    merger.add(target, part(merger, taken, b"1:9", taken))
    assert not merger.is_complete
    assert source in merger.next_shards(topology)
    merger.add(source, part(merger, kept, b"0:7", kept))
    assert (merger.is_complete, merger.result()) == (True, b"0:7,1:9")


def test_writes_keep_no_session_alive_on_a_shard_that_has_lost_its_slots(driver):
    topology, everything = driver.policy.topology, [[0, 16383, 1]]
    topology.home = topology.shards[1]
    driver.clock.now += 60
    driver.run([write("EVAL", "return 1", "0")], [1, {b"shard": 1, b"role": b"leader"}])
    drained, status = MAP | {b"slots": [[0, 16383, 0]]}, {b"shard": 0, b"role": b"leader"}
    driver.run([write("EVAL", "return 1", "0")], [drained], [1, status])
    driver.run([single_request(["FLUSHDB"])], [drained], [everything, b"OK", everything])
    assert [address for address, _ in driver.sent[-3:]] == ["a:1"] * 3


def test_a_bad_certificate_on_one_node_does_not_fail_a_shard_with_others(driver):
    driver.policy.topology.load("a:1", MAP | {b"shards": [[1, 0, b"b:2", [b"b:2", b"c:3"]]]})
    refused = Outcome((), TlsError("b:2: the certificate has expired"), sent=False)
    driver.policy.topology.doubt = lambda *_args, **_options: None
    assert driver.run([read("GET", "a")], refused, [b"1"]) == [b"1"]


def test_a_blocked_pop_follows_any_number_of_moves(driver):
    flow, outcome, attempts = driver.policy.run([request := single_request(["BLPOP", "b", 0])]), None, 0
    with suppress(StopIteration):
        while True:
            effect, outcome = flow.send(outcome), Outcome()
            if isinstance(effect, Wait):
                driver.clock.now += effect.seconds
            elif "BLPOP" in commands_of(effect)[0]:
                driver.clock.now, attempts = driver.clock.now + 1, attempts + 1
                reply = MOVED_TO_SELF if attempts < 100 else [b"b", b"job"]
                outcome = Outcome([reply, *[{}] * (effect.replies - 1)])
            else:
                outcome = Outcome([MAP] * effect.replies)
    assert (request.reply, attempts) == ([b"b", b"job"], 100)


def write_across_slots(driver, took_s, reply=2):
    """Return the exchanges of a write, each of which takes this long, and its result."""
    flow, exchanges, outcome = driver.policy.run([request := write("DEL", "a", "b")]), [], None
    with suppress(StopIteration):
        while effect := flow.send(outcome):
            driver.clock.now += effect.seconds if isinstance(effect, Wait) else took_s
            if not isinstance(effect, Wait):
                exchanges.append(effect)
                outcome = Outcome([*in_whole_keyspace(reply), {}][: effect.replies])
    return exchanges, request.reply


def test_writes_across_slots_get_more_time_while_they_are_slow(driver):
    exchanges = [write_across_slots(driver, took_s)[0][0] for took_s in (2, 5, 0, 0)]
    assert [(item.timeout_s, item.reserve_s) for item in exchanges] == [(3, 0), (6, 3), (6, 6), (3, 0)]


@pytest.mark.parametrize(("took_s", "attempts"), [(5, 1), (2, 4)])
def test_a_write_is_not_sent_to_wait_beyond_its_deadline(driver, took_s, attempts):
    exchanges, error = write_across_slots(driver, took_s, ResponseError(f"TRYAGAIN {OVERLOADED}"))
    assert (len(exchanges), error.definite) == (attempts, True)
