"""From requests to log entries: what shares an entry, what waits, what is rejected, and the order of replies."""

from __future__ import annotations

import gc
from functools import partial
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.consensus.pacing import DEPTH_MAX
from raftkv.errors import BusyError, NoLeaderError, UnknownOutcomeError
from raftkv.machine.batch import (
    ALARM,
    DIGEST,
    OPEN,
    PLAIN,
    TICK,
    TXN,
    Group,
    commands_in,
    groups,
    tick_group,
    timestamp_of,
)
from raftkv.machine.events import KeyspaceNotifier
from raftkv.machine.machine import StateMachine
from raftkv.machine.memory import full_group
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.replies import OK
from raftkv.server.client_state.requests import PendingGroup, PendingRequest
from raftkv.server.writes import ClusterVersion
from raftkv.server.writes import proposer as proposer_module
from raftkv.server.writes.proposer import (
    ENTRY_COMMANDS_MAX,
    FULL_ENTRIES_IN_FLIGHT,
    Proposer,
    digest_group,
)
from raftkv.versions import LATEST
from tests.unit.fake_requests import values_of

WALL_MS = 1_700_000_000_000


class RecordingRequest(PendingRequest):
    """A request that records its outcome, and its completion order in a shared list."""

    __slots__ = ("got", "outcomes")

    max_reply_bytes = 1 << 30

    def __init__(self, commands, database=0, *, outcomes=None, raw=None):
        super().__init__([list(command) for command in commands], raw, database)
        self.got = []
        self.outcomes = outcomes if outcomes is not None else []

    def complete(self, results):
        self.got.append(values_of(results))
        self.outcomes.append(self)

    def fail(self, error):
        self.got.append(error)
        self.outcomes.append(self)


class World:
    """A proposer with fake dependencies. Entries commit only when the test says so."""

    def __init__(self, *, entry_bytes_max=1 << 20, pending_bytes_max=1 << 20, round_trip_s=0.0):
        self.machine = StateMachine()
        self.now = 5.0
        self.timers = []
        self.in_flight = []
        self.entries = []
        self.callbacks = []
        self.refused = []
        self.batches = []
        self.counted = []
        self.error_at_once = None
        self.proposer = Proposer(
            self,
            self.machine,
            self,
            self,
            self.callbacks.append,
            call_later=lambda delay_s, work: self.timers.append((self.now + delay_s, work)),
            round_trip_s=lambda: round_trip_s,
            entry_bytes_max=entry_bytes_max,
            pending_bytes_max=pending_bytes_max,
            refused=self.refused.append,
            account=self,
        )

    # what the proposer calls
    def wall_ms(self):
        return WALL_MS

    def monotonic(self):
        return self.now

    def observe_batch(self, commands, size_bytes):
        self.batches.append((commands, size_bytes))

    def record_requests(self, requests, started):
        self.counted.append((list(requests), started))

    def propose(self, entry, done):
        self.entries.append(entry)
        if self.error_at_once is not None:
            done(None, self.error_at_once)
        else:
            self.in_flight.append((entry, done))

    # what the test does
    def add(self, *requests):
        for request in requests:
            self.proposer.add(request)

    def run_loop(self):
        turns, self.callbacks[:] = list(self.callbacks), []
        for work in turns:
            work()
        return len(turns)

    def commit(self):
        """Apply the oldest entry in flight, then run one event loop iteration."""
        entry, done = self.in_flight.pop(0)
        done(self.machine.apply(self.machine.index + 1, entry), None)
        self.run_loop()

    def fail(self, error):
        self.in_flight.pop(0)[1](None, error)

    def wait(self, seconds):
        """Let time pass, run the timers that are due, then one event loop iteration."""
        self.now += seconds
        for timer in [timer for timer in self.timers if timer[0] <= self.now]:
            self.timers.remove(timer)
            timer[1]()
        self.run_loop()


def sets(*keys, **options):
    return RecordingRequest([[b"SET", key, b"v"] for key in keys], **options)


def group_request(group, commands, got):
    return PendingGroup(group, commands, 2, lambda result, error: got.append((result, error)))


def keys_of(entry):
    return [[argv[1] for argv in commands_in(group)] for group in groups(entry)]


def test_a_preface_comes_first_and_never_goes_to_another_leader():
    world, request, over = World(), sets(b"a"), []
    world.proposer.governor = SimpleNamespace(preface=lambda _: ([full_group(full=True)] * 2, lambda: over.append(1)))
    world.add(request)
    world.run_loop()
    assert (world.entries[0][1], keys_of(world.entries[0])) == (LATEST, [[b"FULL"], [b"FULL"], [b"a"]])
    world.fail(NoLeaderError("deposed"))
    assert (world.refused, over) == ([[request]], [1])


def test_requests_of_one_loop_iteration_form_one_entry_and_one_group():
    world = World()
    first, second = sets(b"a", b"b"), sets(b"c")
    world.add(first, second)
    assert world.entries == []
    assert world.run_loop() == 1
    assert [keys_of(entry) for entry in world.entries] == [[[b"a", b"b", b"c"]]]
    assert timestamp_of(world.entries[0]) == WALL_MS
    assert world.batches == [(3, len(world.entries[0]))]
    world.commit()
    assert (first.got, second.got) == ([[OK, OK]], [[OK]])
    assert world.counted == [([first, second], 5.0)]


def test_requests_that_arrive_while_an_entry_is_in_flight_form_the_next():
    world = World()
    world.add(sets(b"a"))
    world.run_loop()
    for key in (b"b", b"c", b"d"):
        world.add(sets(key))
        world.run_loop()
    assert len(world.entries) == 1
    world.commit()
    assert [keys_of(entry) for entry in world.entries] == [[[b"a"]], [[b"b", b"c", b"d"]]]


def test_raw_bytes_go_into_the_entry_unchanged():
    world = World()
    raw = b"*3\r\n$3\r\nsEt\r\n$1\r\nk\r\n$2\r\n\r\n\r\n"
    world.add(RecordingRequest([[b"sEt", b"k", b"\r\n"]], raw=raw))
    world.run_loop()
    assert [group.data for group in groups(world.entries[0])] == [raw]
    world.commit()
    assert world.machine.keyspace[0].get(b"k") == b"\r\n"


def test_databases_and_groups_between_plain_requests_keep_the_order():
    world, outcomes, got = World(), [], []
    commands = [[b"GET", b"k"], [b"SET", b"k", b"txn"]]
    transaction = group_request(Group(TXN, 0, 2, encode_commands(commands)), commands, got)
    opening = group_request(Group(OPEN, 0, 0, b"", numbers=(5,)), [], got)
    requests = [
        RecordingRequest([[b"SET", b"k", b"1"]], outcomes=outcomes),
        RecordingRequest([[b"GET", b"k"]], outcomes=outcomes),
        RecordingRequest([[b"GET", b"k"]], database=1, outcomes=outcomes),
        transaction,
        opening,
        RecordingRequest([[b"GET", b"k"]], outcomes=outcomes),
    ]
    world.add(*requests)
    world.run_loop()
    shape = [(group.kind, group.database, group.commands) for group in groups(world.entries[0])]
    assert shape == [(PLAIN, 0, 2), (PLAIN, 1, 1), (TXN, 0, 2), (OPEN, 0, 0), (PLAIN, 0, 1)]
    world.commit()
    assert [outcome.got for outcome in outcomes] == [[[OK]], [[b"1"]], [[None]], [[b"txn"]]]
    assert outcomes == [requests[0], requests[1], requests[2], requests[5]]
    (session,) = world.machine.sessions.by_id
    assert got == [([b"1", OK], None), (session.hex().encode(), None)]


@settings(deadline=None)
@given(st.lists(st.tuples(st.integers(1, 4), st.integers(0, 2), st.integers(0, 30), st.booleans()), max_size=30))
def test_each_request_gets_its_own_replies_in_order_of_arrival(asked):
    world, outcomes = World(entry_bytes_max=400), []
    requests = []
    for number, (count, database, size, turns) in enumerate(asked):
        words = [[b"ECHO-IS-NOT-HERE", b"%d" % number], [b"GETSET", b"k", b"%d/" % number + b"x" * size]]
        commands = [words[0]] * (count - 1) + [words[1]]
        requests.append(RecordingRequest(commands, database, outcomes=outcomes))
        world.add(requests[-1])
        if turns:
            world.run_loop()
    world.run_loop()
    while world.in_flight:
        world.commit()
    assert outcomes == requests
    last = {}
    for number, request in enumerate(requests):
        (replies,) = request.got
        assert len(replies) == len(request.commands)
        assert all(f"'{number}'" in str(reply) for reply in replies[:-1])
        assert replies[-1] == last.get(request.database)
        last[request.database] = request.commands[-1][2]


def test_an_entry_has_a_bounded_number_of_commands_and_a_request_is_never_split():
    world = World()
    big = [sets(*[b"k"] * (ENTRY_COMMANDS_MAX - 1)) for _ in range(3)]
    world.add(*big)
    world.run_loop()
    assert [sum(map(len, keys_of(entry))) for entry in world.entries] == [2 * (ENTRY_COMMANDS_MAX - 1)]
    world.commit()
    assert [sum(map(len, keys_of(entry))) for entry in world.entries][1:] == [ENTRY_COMMANDS_MAX - 1]


def test_an_entry_has_a_bounded_number_of_bytes_or_one_larger_request():
    request = sets(b"k")
    size = len(encode_commands(request.commands))
    world = World(entry_bytes_max=2 * size)
    world.add(sets(b"a"), sets(b"b"), sets(b"c"), RecordingRequest([[b"SET", b"d", b"v" * 3 * size]]), sets(b"e"))
    world.run_loop()
    while world.in_flight:
        world.commit()
    assert [keys_of(entry) for entry in world.entries] == [[[b"a", b"b"]], [[b"c"]], [[b"d"]], [[b"e"]]]


def test_full_entries_do_not_wait_for_each_other_up_to_a_bound():
    world = World()
    for _ in range(FULL_ENTRIES_IN_FLIGHT + 2):
        world.add(sets(*[b"k"] * ENTRY_COMMANDS_MAX))
    world.add(sets(b"last"))
    world.run_loop()
    assert len(world.in_flight) == FULL_ENTRIES_IN_FLIGHT
    world.add(sets(b"later"))
    world.run_loop()
    assert len(world.in_flight) == FULL_ENTRIES_IN_FLIGHT
    for _ in range(2):
        world.commit()
        assert len(world.in_flight) == FULL_ENTRIES_IN_FLIGHT
    for _ in range(FULL_ENTRIES_IN_FLIGHT - 1):  # what is left is not full and waits for all the others
        world.commit()
        assert len(world.entries) == FULL_ENTRIES_IN_FLIGHT + 2
    world.commit()
    assert keys_of(world.entries[-1]) == [[b"last", b"later"]]


def run_steady_load(world, commit_s, *, gap_s=0.0002, seconds=1.0):
    """Add a request every ``gap_s``, and apply each entry ``commit_s`` after it was proposed. Return the latencies and
    the most entries in flight.
    """
    proposed, waiting, latencies, deepest = [], [], [], 0
    for _ in range(int(seconds / gap_s)):
        waiting.append((sets(b"k"), world.now))
        world.add(waiting[-1][0])
        world.wait(gap_s)
        proposed += [world.now] * (len(world.in_flight) - len(proposed))
        deepest = max(deepest, len(proposed))
        while proposed and proposed[0] + commit_s <= world.now:
            del proposed[0]
            world.commit()
        proposed += [world.now] * (len(world.in_flight) - len(proposed))
        while waiting and waiting[0][0].got:
            latencies.append(world.now - waiting.pop(0)[1])
    return latencies, deepest


def test_a_write_takes_one_round_trip_on_a_slow_network_and_still_shares_its_entry():
    world = World(round_trip_s=0.04)
    latencies, deepest = run_steady_load(world, 0.041)
    assert max(latencies) < 0.044
    assert deepest <= DEPTH_MAX
    assert len(latencies) > 5 * len(world.entries)


def test_one_entry_is_in_flight_on_a_fast_network_however_slow_the_disk():
    world = World(round_trip_s=0.0002)
    assert run_steady_load(world, 0.04)[1] == 1
    assert world.timers == []


def test_entries_grow_instead_of_piling_up_when_commits_take_longer_than_the_network():
    quick, slow = World(round_trip_s=0.004), World(round_trip_s=0.004)
    assert run_steady_load(quick, 0.004)[1] <= run_steady_load(slow, 0.1)[1] == 8
    assert len(quick.entries) > 10 * len(slow.entries)


@pytest.mark.parametrize("is_gathered", [False, True])
def test_the_last_request_of_a_burst_is_proposed_by_one_timer(is_gathered):
    world = World(round_trip_s=0.064)
    world.add(sets(b"a"))
    world.run_loop()
    for key in b"b", b"c":
        submit = partial(world.add, sets(key))
        world.proposer.before_entry(submit) if is_gathered else submit()
        world.wait(0.0005)
    assert (len(world.entries), len(world.timers)) == (1, 1)
    world.wait(0.0011)
    assert [keys_of(entry) for entry in world.entries] == [[[b"a"]], [[b"b", b"c"]]]
    world.wait(1)
    assert (world.timers, world.callbacks) == ([], [])


@pytest.mark.parametrize("limit", ["max_pending_bytes", "governor"])
def test_the_bytes_in_flight_are_bounded_on_a_slow_network(limit):
    world = World(round_trip_s=0.04, pending_bytes_max=200 if limit == "max_pending_bytes" else 1 << 20)
    if limit == "governor":
        world.proposer.governor = SimpleNamespace(preface=lambda _: None, allows=lambda size: size < 200)
    for _ in range(8):
        world.add(sets(b"k"))
        world.wait(0.002)
    *earlier, last = map(len, world.entries)
    assert sum(earlier) < 200 <= sum(earlier) + last


def test_an_entry_that_raises_the_cluster_version_waits_for_those_in_flight():
    """If an earlier entry cannot be applied, the operator must still be able to roll back."""
    raft = SimpleNamespace(
        me=SimpleNamespace(node_id="n1", version=LATEST, version_limit=LATEST - 1),
        links=SimpleNamespace(),
        replica=SimpleNamespace(
            membership=SimpleNamespace(latest=SimpleNamespace(members=())),
            core=SimpleNamespace(
                term=1, is_leader=True, apply_paused="", applied=0, log=SimpleNamespace(term_at=lambda _: 1)
            ),
        ),
    )
    world = World(round_trip_s=0.04)
    world.proposer.versions = ClusterVersion(raft, world.machine, None)
    for limit in LATEST - 1, LATEST - 1, LATEST, LATEST:
        raft.me.version_limit = limit
        world.add(sets(b"k"))
        world.wait(0.002)
    world.commit()
    assert [entry[1] for entry in world.entries] == [LATEST - 1] * 2
    world.commit()
    world.add(sets(b"k"))
    world.wait(0.002)
    assert [entry[1] for entry in world.entries] == [LATEST - 1] * 2 + [LATEST] * 2


@pytest.mark.parametrize("outcome", ["applied", "applied from the log", "unknown", "refused at once"])
def test_nothing_is_kept_of_an_entry_whose_outcome_is_known(outcome):
    world = World()
    if outcome == "refused at once":
        world.error_at_once = UnknownOutcomeError("no quorum")
    world.add(sets(b"k"))
    world.run_loop()
    if outcome.startswith("applied"):
        entry, done = world.in_flight.pop()
        if outcome == "applied from the log":
            entry = bytes(bytearray(entry))
        done(world.machine.apply(1, entry), None)
        del done
    elif outcome == "unknown":
        world.fail(UnknownOutcomeError("no quorum"))
    kept = [referrer for referrer in gc.get_referrers(world.entries[0]) if referrer is not world.entries]
    assert kept == []


def test_too_many_waiting_bytes_fail_definitely_as_busy():
    size = len(encode_commands([[b"SET", b"k", b"v"]]))
    world = World(pending_bytes_max=2 * size)
    taken, late = [sets(b"a"), sets(b"b")], sets(b"c")
    world.add(*taken, late)
    (error,) = late.got
    assert isinstance(error, BusyError)
    assert error.definite
    assert str(error) == (
        f"TRYAGAIN {2 * size} bytes of writes are waiting, and {size} more would be above max_pending_bytes ({2 * size}); "
        "nothing was done, try again"
    )
    world.run_loop()
    world.commit()
    assert [item.got for item in taken] == [[[OK]], [[OK]]]
    assert world.machine.keyspace[0].get(b"c") is None
    again = sets(b"c")
    world.add(again)
    world.run_loop()
    world.commit()
    assert again.got == [[OK]]


def test_one_request_larger_than_the_bound_is_accepted_when_nothing_waits():
    world = World(pending_bytes_max=10)
    large = sets(b"k" * 100)
    world.add(large)
    world.run_loop()
    world.commit()
    assert large.got == [[OK]]


def test_full_entries_wait_when_too_many_bytes_are_in_flight():
    size = len(encode_commands([[b"SET", b"k", b"v"]]))
    world = World(entry_bytes_max=size, pending_bytes_max=3 * size)
    world.add(*[sets(b"abc"[at : at + 1]) for at in range(3)])
    world.run_loop()
    world.add(*[sets(b"def"[at : at + 1]) for at in range(3)])
    world.run_loop()
    # Headers count too, so two entries reach the bound.
    assert len(world.entries) == len(world.in_flight) < FULL_ENTRIES_IN_FLIGHT
    launched = len(world.entries)
    assert launched <= 3
    world.commit()
    world.run_loop()
    assert len(world.entries) == launched + 1


def test_commands_too_large_to_replicate_fail_definitely(monkeypatch):
    size = len(encode_commands([[b"SET", b"k", b"v"]]))
    monkeypatch.setattr(proposer_module, "ENTRY_BYTES_MAX", size)
    world = World()
    largest, larger = sets(b"k"), sets(b"kk")
    world.add(largest, larger)
    (error,) = larger.got
    assert (error.code, error.definite) == ("ERR", True)
    assert f"exceed the log entry limit of {size}" in str(error)
    world.run_loop()
    world.commit()
    assert largest.got == [[OK]]


@pytest.mark.parametrize("at_once", [True, False])
def test_requests_of_a_deposed_leader_are_returned_not_failed(at_once):
    world = World()
    world.error_at_once = NoLeaderError("this node is not the leader") if at_once else None
    requests = [sets(b"a"), group_request(tick_group(), [], []), sets(b"b")]
    world.add(*requests)
    world.run_loop()
    if not at_once:
        world.fail(NoLeaderError("the entry was overwritten by another leader's entry; it was not applied"))
    assert world.refused == [requests]
    assert requests[0].got == requests[2].got == []
    world.error_at_once = None
    after = sets(b"c")
    world.add(after)
    world.run_loop()
    world.commit()
    assert after.got == [[OK]]


@pytest.mark.parametrize(
    "error",
    [UnknownOutcomeError("in time"), UnknownOutcomeError("who knows", code="CLUSTERDOWN"), BusyError("4096 batches")],
)
def test_any_other_error_reaches_every_request_unchanged(error):
    world, got = World(), []
    first, second = sets(b"a"), group_request(tick_group(), [], got)
    world.add(first, second)
    world.run_loop()
    world.add(third := sets(b"b"))
    world.fail(error)
    assert first.got == [error]
    assert got == [(None, error)]
    assert world.refused == []
    assert third.got == []
    world.run_loop()
    world.commit()
    assert third.got == [[OK]]


def test_what_was_not_proposed_can_be_taken_back():
    world = World()
    gone, kept = sets(b"a"), [sets(b"b"), sets(b"c")]
    world.add(gone)
    world.run_loop()
    world.add(*kept)
    assert world.proposer.take_back() == kept
    assert world.proposer.take_back() == []
    world.run_loop()
    world.commit()
    assert len(world.entries) == 1
    assert gone.got == [[OK]]


def test_what_the_server_itself_proposes_is_a_group():
    world, got = World(), []
    world.add(group_request(tick_group(), [], got), group_request(digest_group(3, 2**64 - 1), [], got))
    world.run_loop()
    assert [(group.kind, group.numbers) for group in groups(world.entries[0])] == [(TICK, ()), (DIGEST, (3, 2**64 - 1))]
    world.commit()
    assert got == [(1, None), (None, None)], "a tick returns its index"
    assert world.counted == []


def test_a_script_behind_an_alarm_does_the_same_on_a_node_whose_changes_are_observed():
    world, observed = World(), StateMachine()
    observed.observe(KeyspaceNotifier(lambda: observed.keyspace, lambda *_: None), wanted=True)
    alarm = Group(ALARM, 0, 1, encode_commands([[b"RAISE", b"n2", b"NOSPACE", b"full"]]))
    world.add(
        PendingGroup(alarm, [], 2, lambda *_: None), RecordingRequest([[b"EVAL", b"redis.call('SET', 'k', 1)", b"0"]])
    )
    world.run_loop()
    while world.in_flight:
        world.commit()
    for index, entry in enumerate(world.entries, 1):
        observed.apply(index, entry)
    assert observed.digest() == world.machine.digest()
