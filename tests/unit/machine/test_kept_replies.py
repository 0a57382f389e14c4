"""Under ``maxmemory``, the replies that every replica keeps are bounded, and all replicas keep the same."""

from __future__ import annotations

from random import Random

import pytest
from xxhash import xxh3_64_intdigest

from raftkv.machine.batch import OPEN, PLAIN, TXN, Group, SessionRequest, encode_group, header
from raftkv.machine.blocked_clients import (
    ORIGIN_SHARE,
    BlockedCommand,
    block_group,
    leave_group,
    origin_unreachable_group,
    try_group,
    unblock_group,
)
from raftkv.machine.components import control_group
from raftkv.machine.idempotency import idempotent_group
from raftkv.machine.machine import StateMachine
from raftkv.machine.memory import jobs_group
from raftkv.machine.results import NOT_RUN, REPLY_TOO_LARGE
from raftkv.machine.sessions import DROPPED_REPLY, SENT, SESSIONS
from raftkv.protocol.encoder import encode_commands
from raftkv.serialization import encode_msgpack
from raftkv.store.jobs import JobLimits
from raftkv.store.slots import SLOTS, key_slot
from raftkv.versions import LATEST
from tests.unit.machine.test_blocked_clients import BlockingHarness, words

SPARE = 1024 * 1024
LONG = "x" * (SPARE // ORIGIN_SHARE)
HERE, THERE = b"n1/a", b"n2/b"


class Replicas(BlockingHarness):
    """A second replica applies each entry to a snapshot, without the fast path."""

    def __init__(self):
        super().__init__(LATEST)
        self.apply(jobs_group(JobLimits(False, (), 0, 0, SPARE)))

    def apply(self, *groups):
        machine, other = self.machine, StateMachine()
        other.load(machine.dump())
        entry = header(self.now_ms, LATEST) + b"".join(map(encode_group, groups))
        other.apply(machine.index + 1, entry, on_step=lambda _position: None)
        results = machine.apply(machine.index + 1, entry)
        mine, theirs = ((item.sessions.packed(), item.blocked.packed()) for item in (machine, other))
        is_alike = mine == theirs
        assert is_alike
        return results

    def open(self, count, ttl_ms=600_000):
        return [
            bytes.fromhex(item.decode()) for item in self.apply(*[Group(OPEN, 0, 0, b"", numbers=(ttl_ms,))] * count)
        ]

    def leave(self, client, received=1):
        self.apply(leave_group(HERE, client, received))
        return [*self.take()]


def request(session, sequence, text, acknowledged=0):
    return Group(PLAIN, 0, 1, encode_commands([words(text)]), run=SessionRequest(session, sequence, acknowledged))


@pytest.fixture
def stage():
    return Replicas()


# ------------------------------------------------------------------ blocking commands
def test_large_elements_are_served_as_deliveries_are_confirmed(stage):
    for client in (1, 2, 3):
        stage.block(client, "BLPOP q 1", 1000)
    stage.do(f"RPUSH q {LONG} {LONG}")
    stage.block(4, "BLPOP q 0")
    assert ([*stage.take()], stage.do("LLEN q")) == ([1], [1])
    assert (stage.leave(1), stage.leave(2)) == ([2], [])
    stage.now_ms += 5000
    stage.do("RPUSH q short")
    assert stage.take() == {3: b"*-1\r\n", 4: [b"q", b"short"]}


@pytest.mark.parametrize("keys", [" ".join(map(str, range(700))), "k" * 600_000], ids=["many", "long"])
def test_commands_cannot_wait_for_more_keys_than_fit(stage, keys):
    for client in (1, 2):
        stage.block(client, f"BLPOP {keys} 0")
    stage.block(3, "BLPOP q 0")
    ((client, reply),) = stage.take().items()
    assert (client, "this request needs more" in str(reply)) == (2, True)


def test_a_command_on_absent_keys_times_out_although_its_origin_has_no_room(stage):
    stage.do(f"RPUSH q {LONG}")
    stage.block(1, "BLPOP q 0")
    stage.block(2, "BLPOP absent 1", 1000)
    stage.now_ms += 2000
    stage.do("DEL other")
    assert [*stage.take()] == [1, 2]


@pytest.mark.parametrize("was_queued", [False, True])
@pytest.mark.parametrize("is_unblocked", [False, True])
@pytest.mark.parametrize(("meanwhile", "reply", "left"), [("LLEN q", b"-OOM", 1), ("LPOP q", b"*-1\r", 0)])
def test_a_delayed_command_ends_at_its_timeout(stage, was_queued, is_unblocked, meanwhile, reply, left):
    stage.do(f"RPUSH q {LONG}" + " a" * (not was_queued))
    stage.block(1, "BLPOP q 0")
    stage.block(2, "BLPOP q 1", 1000)
    stage.do("RPUSH q a; " * was_queued + meanwhile)
    assert ([*stage.take()], stage.machine.next_expiry_ms) == ([1], stage.now_ms + 1000)
    if is_unblocked:  # as the proxy ends a command that it has resent
        stage.apply(unblock_group(HERE, 2, 1, error=False))
    else:
        stage.now_ms += 1000
        stage.do("DEL other")
    assert stage.take()[2][:4] == reply
    assert (stage.leave(1), stage.do("LLEN q")) == ([], [left])


def test_the_retry_of_a_delayed_command_inherits_its_timeout(stage):
    run = SessionRequest(stage.open(1)[0], 1, 0)
    stage.do(f"RPUSH q {LONG} a")
    stage.block(1, "BLPOP q 0")
    stage.apply(*(block_group(HERE, client, 1, 1000, 0, words("BLPOP q 1"), run) for client in (2, 3)))
    stage.leave(2, received=0)
    stage.now_ms += 1000
    assert (stage.do("LLEN q"), stage.take()[3][:4]) == ([1], b"-OOM")


def test_a_delayed_command_follows_its_slot(stage):
    stage.do(f"RPUSH other {LONG}; RPUSH q a")
    stage.block(1, "BLPOP other 0")
    stage.block(2, "BLPOP q 0")
    stage.machine.blocked.redirect(range(SLOTS))
    assert stage.take()[2] == b"-WRONGSHARD %d\r\n" % key_slot(b"q")


def test_a_push_completes_if_its_session_gives_way_to_those_that_it_serves(stage):
    stage.do(f"SET k {'x' * 500}")
    pusher, *others = stage.open(14)
    for client, session in enumerate(others):
        stage.apply(*(request(session, sequence, "GETEX k") for sequence in range(1, 31)))
        stage.apply(block_group(HERE, client, 1, 0, 0, words("BLPOP q 0"), SessionRequest(session, 100, 0)))
    ((reply, _),) = stage.apply(request(pusher, 1, f"RPUSH q {('y' * 480 + ' ') * 12}{'z' * 9000}"))
    assert (reply, pusher in stage.machine.sessions.by_id) == (b":13\r\n", False)


def test_an_origin_that_does_not_confirm_delays_only_its_own_clients_which_keep_their_places(stage):
    for client, origin in enumerate((HERE, HERE, THERE, THERE), 1):
        stage.block(client, "BLPOP q 0", origin=origin)
    stage.do(f"RPUSH q {LONG} a")
    assert ([*stage.take()], stage.leave(1)) == ([1, 3], [])
    stage.do("RPUSH q b")
    assert [*stage.take()] == [2]


@pytest.mark.parametrize(
    "pop", ["BRPOP no q 0", "BLMPOP 0 1 q LEFT COUNT 2", "BLMOVE q r RIGHT LEFT 0", "BZPOPMAX z 0", "BZMPOP 0 1 z MAX"]
)
def test_a_large_element_is_put_back_from_its_reply(stage, pop):
    contents = "LRANGE q 0 -1; LRANGE r 0 -1; ZRANGE z 0 -1 WITHSCORES"
    before = stage.do(f"RPUSH q a {LONG}; ZADD z 0.1 {LONG}; {contents}")[2:]
    stage.block(1, pop)
    assert len(repr(stage.machine.blocked.by_origin[HERE][1].undo)) < 100
    stage.leave(1, received=0)
    assert stage.do(contents) == before


@pytest.mark.parametrize("sizes", [(65_536, 0), (65_536, 65_535), (70_000, 65_536)])
def test_a_large_reply_has_the_checksum_of_its_packed_form(sizes):
    command = BlockedCommand(HERE, 1, 2, (3, 4), 5, [], reply=tuple(map(bytes, sizes)), undo=[words("LPUSH q a")])
    assert command.checksum() == xxh3_64_intdigest(encode_msgpack(command.packed()))


def test_a_delayed_command_ends_with_its_database(stage):
    stage.do(f"RPUSH q {LONG} a")
    stage.block(1, "BLPOP q 0")
    stage.block(2, "BLPOP q 0")
    stage.machine.blocked.dismiss(0, "dropped")
    assert stage.take()[2] == b"-UNBLOCKED dropped\r\n"


@pytest.mark.soak
def test_replicas_delay_alike(stage):
    rng, (session,) = Random(1), stage.open(1)
    for step in range(1, 400):
        origin, client = rng.choice((HERE, THERE)), rng.randrange(6)
        known = stage.machine.blocked.by_origin.get(origin, {}).get(client)
        run = rng.choice((None, SessionRequest(session, 1 + step // 15, 0)))
        pop = words(rng.choice(("BLPOP q r 0", "BLMOVE q r LEFT LEFT 0", "BLMPOP 0 9 q LEFT")))
        choices = [
            *[block_group(origin, client, step, rng.choice((0, 20)), 0, pop, run)] * 4,
            *[leave_group(origin, client, rng.choice((0, step)))] * 3,
            Group(PLAIN, 0, 1, encode_commands([words(f"RPUSH q {LONG}")])),
            try_group(origin, client, step, 0, 2, [(encode_commands([words("BLPOP q 0")]), 1, 3)]),
            unblock_group(origin, client, known.sequence if known else 0, error=False),
            *[origin_unreachable_group(origin, [])] * (step % 9 == 0),
        ]
        stage.now_ms += 1
        stage.apply(rng.choice(choices))


# ------------------------------------------------------------------ sessions
def test_a_large_reply_that_was_sent_gives_way_only_when_room_is_needed(stage):
    stage.do(f"SET k {'x' * 200_000}")
    first, second, third = stage.open(3)
    *_, (refusal, _) = stage.apply(*(request(session, 1, "GETEX k") for session in (first, second, third)))
    assert refusal.endswith(b"try again\r\n")
    stage.apply(control_group(SESSIONS, SENT, second, b"1"))
    attempts = [(second, 1), (third, 2), (second, 1), (first, 1)]
    replies = [stage.apply(request(*attempt, "GETEX k"))[0][0][:4] for attempt in attempts]
    assert replies == [b"$200", b"$200", b"-UNK", b"$200"]


@pytest.mark.parametrize("size", [3000, 8000, 60_000, 120_000])
def test_medium_replies_are_bounded_and_displace_no_short_ones(stage, size):
    stage.do(f"SET k {'x' * size}")
    counter, *others = stage.open(1 + SPARE // size)
    results = stage.apply(request(counter, 1, "INCR n"), *(request(session, 1, "GET k") for session in others))
    assert min(len(reply) for reply, _ in results[1:]) > size
    kept = [session.replies[1][0] for session in stage.machine.sessions.by_id.values()]
    assert (kept[0], kept[1], kept[-1]) == (b":1\r\n", DROPPED_REPLY, results[-1][0])
    assert sum(len(reply) for reply in kept if reply != DROPPED_REPLY) <= SPARE // 4


def test_too_many_short_replies_evict_the_oldest_sessions(stage):
    stage.do(f"SET k {'x' * 500}")
    sessions = stage.open(3)
    for session in sessions:
        stage.apply(*(request(session, sequence, "GET k") for sequence in range(1, 150)))
    assert [*stage.machine.sessions.by_id] == sessions[1:]


@pytest.mark.soak
def test_replicas_drop_alike(stage):
    rng, sizes, sessions = Random(1), (1, 500, 4000, 7000, 30_000, 140_000), []
    stage.do(";".join(f"SET {size} {'x' * size}" for size in sizes))
    for step in range(0, 4000, 40):
        stage.now_ms += rng.randrange(3)
        sessions = sessions[-20:] + stage.open(1, rng.choice((3, 500)))
        groups = []
        for sequence in range(step + 1, step + rng.randrange(41)):
            session, acknowledged = rng.choice(sessions), step * (rng.random() < 0.1)
            groups.append(request(session, sequence, f"GET {rng.choice(sizes)}", acknowledged))
            groups += [control_group(SESSIONS, SENT, session, b"%d" % sequence)] * (rng.random() < 0.9)
        stage.apply(*groups)


# ------------------------------------------------------------------ transactions
def test_an_idempotent_transaction_with_too_large_a_result_is_refused(stage):
    stage.do(f"SET k {'x' * 600_000}")
    group = idempotent_group(b"", b"", b"", [words("GETDEL k")], database=0, proto=2, window_ms=1, capacity=SPARE)
    assert "kept for a retry" in str(stage.apply(group)[0])[:200]
    assert stage.do("EXISTS k") == [1]


def test_a_replica_does_not_collect_the_large_results_of_other_nodes(stage):
    stage.do(f"SET k {LONG}")
    other = StateMachine.for_replay()
    other.load(stage.machine.dump())
    group = Group(TXN, 0, 1, encode_commands([words("GETDEL k")]))
    assert other.apply(other.index + 1, header(0, LATEST) + encode_group(group)) == [None]


@pytest.mark.parametrize("size", [1000, 60_000, 400_000])
def test_a_pipeline_stops_before_its_replies_are_too_large(stage, size):
    stage.apply(jobs_group(JobLimits(False, (), 0, 0, 16 * SPARE)))
    (session,), count = stage.open(1), 2 * SPARE // size
    stage.do("RPUSH q" + f" {'x' * size}" * count)
    pops = encode_commands([words("LPOP q")] * count)
    ((replies, _),) = stage.apply(Group(PLAIN, 0, count, pops, run=SessionRequest(session, 1, 0), numbers=(2,)))
    assert [replies.count(NOT_RUN)] == stage.do("LLEN q") == [count - replies.count(b"$")]
    assert SPARE < replies.index(NOT_RUN) < SPARE + size + 20


def pipeline(stage, *commands):
    (session,) = stage.open(1)
    group = Group(PLAIN, 0, len(commands), encode_commands(commands), run=SessionRequest(session, 1, 0), numbers=(2,))
    return stage.apply(group)[0][0]


def test_long_errors_stop_a_pipeline_too(stage):
    assert pipeline(stage, *[[b"EVAL", b"error(('x'):rep(40000))", b"0"]] * 5).count(NOT_RUN) == 3


@pytest.mark.parametrize("kind", [PLAIN, TXN])
def test_replies_of_numbers_take_room_in_sessions(stage, kind):
    stage.apply(jobs_group(JobLimits(False, (), 0, 0, 4 * SPARE)))
    code = b"redis.call('INCR', 'n') local t = {} for i = 1, 10000 do t[i] = 2 ^ 62 end return t"
    data = encode_commands([[b"EVAL", code, b"0"]])
    results = stage.apply(*(Group(kind, 0, 1, data, run=SessionRequest(item, 1, 0)) for item in stage.open(12)))
    assert [reply.endswith(b"try again\r\n") for reply, _ in results] == [False] * 9 + [True] * 3
    assert stage.do("GET n") == [b"9"]


def test_an_oversized_reply_leaves_the_others_of_its_pipeline(stage):
    stage.do(f"SET k {'x' * 2 * SPARE}")
    raw, context = (
        encode_commands([*map(words, ("STRLEN n", "GET k", "GET n"))]),
        stage.machine.read_context(0, Random(0)),
    )
    result = stage.machine.runner.run_encoded(context, raw, 3, 2, SPARE, cut=SPARE // 2)
    assert result.replies == b":0\r\n" + REPLY_TOO_LARGE + NOT_RUN
