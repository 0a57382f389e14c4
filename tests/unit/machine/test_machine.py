"""The replicated state machine: the same entries give the same replies and the same state on every replica."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.commands.registry import TABLE
from raftkv.errors import ApplyFailedError, CommandError, InvariantError
from raftkv.legacy.version3.machine import KEYS_BEFORE_V4
from raftkv.machine.batch import (
    DIGEST,
    OPEN,
    PLAIN,
    TICK,
    TXN,
    WATCH,
    Group,
    SessionRequest,
    WatchedKey,
    encode_group,
    header,
)
from raftkv.machine.machine import StateMachine
from raftkv.machine.results import PerRequestResults
from raftkv.protocol.encoder import encode, encode_commands, encode_many
from raftkv.protocol.replies import NIL_ARRAY, OK
from raftkv.store.digest import digest_of
from tests.repetition import for_all, scaled

START_MS = 1_700_000_000_000


def plain(*commands, database=0, run=None):
    return Group(PLAIN, database, len(commands), encode_commands(commands), run=run), [
        list(command) for command in commands
    ]


def txn(*commands, database=0, watches=(), run=None):
    group = Group(TXN, database, len(commands), encode_commands(commands), tuple(watches), run)
    return group, [list(command) for command in commands]


def watch(*keys, database=0):
    return Group(WATCH, database, 1, encode_commands([keys])), [list(keys)]


def tick():
    return Group(TICK, 0, 0, b""), []


def open_session(ttl_ms):
    return Group(OPEN, 0, 0, b"", numbers=(ttl_ms,)), []


def entry_of(stamp_ms, parts):
    return header(stamp_ms) + b"".join(encode_group(group) for group, _ in parts)


class Sender:
    """A fake request that awaits the replies of one group, in RESP3."""

    is_shared = False
    proto = 3
    group = parsed = None
    max_reply_bytes = 1 << 20

    def __init__(self, group, commands):
        self.rows, self.sizes, self.database = [group.data], [len(commands)], group.database


class Replica:
    """A state machine with its own log index. Times are in milliseconds after START_MS."""

    def __init__(self, **options):
        self.machine = StateMachine(**options)
        self.index = 0

    def apply(self, *parts, **options):
        """Apply one entry of groups and return their results, unwrapped if there is only one."""
        results = self.apply_all(*parts, **options)
        return results if len(parts) > 1 else results[0]

    def apply_all(self, *parts, at=0, prepared=False):
        entry = entry_of(START_MS + at, parts)
        if prepared:
            self.machine.prepare(entry, [[Sender(group, commands)] for group, commands in parts])
        self.index += 1
        return self.machine.apply(self.index, entry)

    def call(self, *args, now=0, database=0):
        return self.machine.read(database, [list(args)], START_MS + now, Random(1))[0]

    def moved(self):
        """Return a copy of this replica, made through a snapshot."""
        other = Replica(digest_interval=self.machine.verifier.interval)
        other.index = self.index
        other.machine.load(list(self.machine.dump()))
        return other

    def state(self):
        machine = self.machine
        watched = {
            place: (watch.changed_index, watch.registered_ms, watch.expired)
            for place, watch in machine.watches.by_key.items()
        }
        sessions = [
            (name, session.ttl_ms, session.used_ms, session.acknowledged, session.replies)
            for name, session in machine.sessions.by_id.items()
        ]
        return machine.digest(), machine.stamp_ms, sessions, watched, machine.verifier.round_of(machine.index)


def as_resp3(result):
    """Encode a result as a RESP3 client would receive it, for comparison."""
    if type(result) is PerRequestResults:
        return b"".join(getattr(row, "replies", row) for (row,) in result)
    return encode_many(result, 3) if isinstance(result, list) else encode(result, 3)


# ------------------------------------------------------------------ two replicas
KEYS = (b"a", b"b", b"{t}c", b"list", b"set", b"zset")
key = st.sampled_from(KEYS)
number = st.integers(-5, 300).map(lambda item: b"%d" % item)
commands = st.one_of(
    st.tuples(st.sampled_from([b"GET", b"INCR", b"DEL", b"PERSIST", b"SPOP", b"LPOP", b"get"]), key),
    st.tuples(st.sampled_from([b"SET", b"APPEND", b"PEXPIRE", b"LPUSH", b"SADD", b"incrby", b"GETSET"]), key, number),
    st.tuples(st.just(b"SET"), key, number, st.just(b"PX"), number),
    st.tuples(st.just(b"ZADD"), key, number, number),
    st.tuples(st.just(b"SADD"), key, number, number, number, number),
    st.tuples(st.just(b"SRANDMEMBER"), key, number),
    st.just((b"RANDOMKEY",)),
    st.tuples(st.just(b"PEXPIRETIME"), key),
    st.just((b"SWAPDB", b"0", b"1")),
    st.just((b"SELECT", b"1")),
    st.just((b"NO-SUCH", b"thing")),
    st.just((b"FLUSHDB",)),
)
batches = st.lists(commands, min_size=1, max_size=10)
run_of_one = st.lists(st.tuples(st.just(b"SET"), key, number), min_size=8, max_size=10)
session_runs = st.builds(
    SessionRequest, st.just((1).to_bytes(8, "big") + bytes(8)), st.integers(1, 6), st.integers(0, 3)
)
small_databases = st.integers(0, 1)
watched = st.lists(st.builds(WatchedKey, small_databases, key, st.integers(0, 12)), max_size=2)
parts = st.one_of(
    st.builds(lambda them, where: plain(*them, database=where), batches | run_of_one, small_databases),
    st.builds(lambda them, where, seen: txn(*them, database=where, watches=seen), batches, small_databases, watched),
    st.builds(lambda item, run: plain(item, run=run), commands, session_runs),
    st.builds(lambda them, run, seen: txn(*them, run=run, watches=seen), batches, session_runs, watched),
    st.builds(lambda them, where: watch(*them, database=where), st.lists(key, min_size=1, max_size=3), small_databases),
    st.builds(open_session, st.integers(0, 400)),
    st.builds(tick),
)
logs = st.lists(st.tuples(st.integers(-50, 500), st.lists(parts, min_size=1, max_size=4)), max_size=12)


@pytest.mark.extended
@for_all(logs, st.integers(0, 12), examples=20, soak=scaled(100))
def test_replicas_agree_from_prepared_commands_from_bytes_and_across_a_snapshot(log, moved_at):
    leader, follower, late = Replica(digest_interval=3), Replica(digest_interval=3), Replica(digest_interval=3)
    quiet = Replica(digest_interval=3, collect_replies=False)
    for replica in (leader, follower, late, quiet):
        replica.apply(open_session(200))
    for turn, (at, groups) in enumerate(log):
        if turn == moved_at:
            late = late.moved()
        first = [as_resp3(item) for item in leader.apply_all(*groups, at=at, prepared=True)]
        # Reads come between, on one replica only and with a clock ahead of the log's: they must leave no trace.
        follower.call(b"GET", b"a", now=10_000)
        assert [as_resp3(item) for item in follower.apply_all(*groups, at=at)] == first
        assert [as_resp3(item) for item in late.apply_all(*groups, at=at)] == first
        quiet.apply(*groups, at=at)
        assert leader.state() == follower.state() == late.state() == quiet.state()
    assert leader.state()[0][0] == digest_of(follower.machine.keyspace)


@pytest.mark.parametrize("size", [100, 100_000, 3_000_000])
def test_values_of_any_size_are_the_same_on_every_path(size):
    value = Random(size).randbytes(size)
    parts = [plain([b"SET", b"k", value], [b"APPEND", b"k", b"x"]), txn([b"SET", b"t", value], [b"STRLEN", b"t"])]
    leader, follower, quiet = Replica(), Replica(), Replica(collect_replies=False)
    assert follower.apply(*parts) == [[OK, size + 1], [OK, size]]
    found = leader.apply(*parts, prepared=True)
    assert [as_resp3(item) for item in found] == [b"+OK\r\n:%d\r\n" % length for length in (size + 1, size)]
    quiet.apply(*parts)
    assert follower.call(b"GET", b"t") == value
    assert leader.state() == follower.state() == quiet.state()


def test_entry_that_replaces_a_prepared_one_is_parsed_itself():
    replica = Replica()
    kept = entry_of(START_MS, [plain([b"SET", b"k", b"mine"])])
    other = entry_of(START_MS, [plain([b"SET", b"k", b"theirs"])])
    replica.machine.prepare(kept, [[Sender(*plain([b"SET", b"k", b"mine"]))]])
    replica.machine.apply(1, other)
    assert replica.call(b"GET", b"k") == b"theirs"


# ------------------------------------------------------------------ time
@settings(deadline=None)
@given(st.lists(st.integers(-1000, 1000), min_size=1))
def test_time_never_goes_back_whatever_the_timestamps(stamps):
    replica = Replica()
    seen = []
    for at in stamps:
        replies = replica.apply(plain([b"SET", b"k", b"v", b"PX", b"5000"], [b"PEXPIRETIME", b"k"]), at=at)
        seen.append(replies[1] - START_MS - 5000)
    assert seen == [max(stamps[: turn + 1]) for turn in range(len(stamps))]


def test_a_clock_that_goes_back_revives_no_key():
    replica = Replica()
    replica.apply(plain([b"SET", b"k", b"v", b"PX", b"100"]))
    replica.apply(tick(), at=100)
    assert replica.apply(plain([b"EXISTS", b"k"]), at=50) == [0]
    assert replica.call(b"EXISTS", b"k", now=-1000) == 0


def test_read_sees_expiry_before_the_log_does_but_writes_do_not():
    replica = Replica()
    replica.apply(plain([b"SET", b"k", b"v", b"PX", b"100"]))
    assert replica.call(b"GET", b"k", now=99) == b"v"
    assert replica.call(b"GET", b"k", now=100) is None
    assert replica.apply(plain([b"GET", b"k"]), at=99) == [b"v"]


def test_keys_expire_at_the_same_entry_everywhere_in_bounded_batches():
    first = Replica()
    count = KEYS_BEFORE_V4 + 30
    first.apply(plain(*([b"SET", b"%04d" % number, b"v", b"PX", b"%d" % (1 + number % 7)] for number in range(count))))
    second = first.moved()
    sizes = []
    for replica in (first, second):
        assert replica.apply(plain([b"DBSIZE"], [b"EXISTS", b"0000", b"%04d" % (count - 1)]), at=7) == [30, 0]
        assert replica.apply(plain([b"DBSIZE"])) == [0]
        sizes.append(replica.machine.expired_keys)
    assert sizes == [count, count]
    assert first.state() == second.state()


def test_the_next_expiry_is_the_earliest_of_all_databases():
    replica = Replica()
    assert replica.machine.next_expiry_ms is None
    replica.apply(plain([b"SET", b"k", b"v", b"PX", b"500"], database=3), plain([b"SET", b"k", b"v", b"PX", b"300"]))
    assert replica.machine.next_expiry_ms == START_MS + 300


# ------------------------------------------------------------------ commands
def test_errors_in_a_batch_are_replies_and_the_rest_runs():
    replies = Replica().apply(
        plain(
            [b"SET", b"k", b"v"],
            [b"NO-SUCH"],
            [b"GET"],
            [b"LPUSH", b"k", b"x"],
            [b"CLIENT", b"ID"],
            [b"CONFIG", b"GET", b"*"],
            [b"PING"],
            [b"append", b"k", b"w"],
        )
    )
    assert replies[0] == OK
    assert replies[-1] == 2
    texts = [str(reply) for reply in replies[1:-1]]
    assert texts[0].startswith("ERR unknown command 'NO-SUCH'")
    assert texts[1] == "ERR wrong number of arguments for 'get' command"
    assert texts[2].startswith("WRONGTYPE ")
    assert all(isinstance(error, CommandError) and error.deterministic for error in replies[1:-1])


def test_oversized_replies_are_not_built():
    machine = StateMachine()
    context = machine.read_context(0, Random(1))
    context.db.set(b"k", b"v" * 1000)
    result = machine.runner.run_encoded(context, encode_commands([[b"GET", b"k"]] * 9), 9, 2, 5000)
    assert result.size > 5000
    assert not result.replies


def test_server_commands_inside_a_batch_get_errors():
    import raftkv.server.commands  # noqa: F401 -- adds the server commands to the table

    replies = Replica().apply(plain([b"CLIENT", b"ID"], [b"ping"], [b"SET", b"k", b"v"]))
    assert [str(reply) for reply in replies[:2]] == [
        "ERR 'client id' cannot be part of a replicated batch",
        "ERR 'ping' cannot be part of a replicated batch",
    ]
    assert replies[2] == OK


@pytest.mark.parametrize("count", [1, 8])
def test_unexpected_exception_fails_the_apply(monkeypatch, count):
    replica = Replica()
    command = TABLE[b"APPEND"]

    def broken(_context, _argv):
        raise ZeroDivisionError

    for handlers in (replica.machine.runner._direct, replica.machine.runner._versioned):
        monkeypatch.setitem(handlers, b"APPEND", (broken, command.arity))
    with pytest.raises(ApplyFailedError) as failure:
        replica.apply(plain(*[[b"APPEND", b"k", b"v"]] * count))
    assert isinstance(failure.value.__cause__, ZeroDivisionError)


@pytest.mark.parametrize("name", [b"SET", b"GET", b"INCR", b"set"])
@pytest.mark.parametrize("count", [7, 24])
def test_repeated_command_replies_as_it_does_alone(name, count):
    words = {b"SET": [b"v"], b"set": [b"w"]}.get(name, [])
    argvs = [[name, b"k%d" % (number % 5), *words] for number in range(count)]
    argvs[1] = [name]  # a wrong arity among them
    together, alone = Replica(), Replica()
    for replica in (together, alone):
        replica.apply(plain([b"SET", b"k1", b"5"], [b"LPUSH", b"k2", b"x"]))
    expected = [alone.apply(plain(argv))[0] for argv in argvs]
    assert as_resp3(together.apply(plain(*argvs))) == as_resp3(expected)
    assert together.machine.digest()[0] == alone.machine.digest()[0]


# ------------------------------------------------------------------ transactions
def test_transaction_runs_if_watched_keys_are_unchanged():
    replica = Replica()
    index = replica.apply(watch(b"k"))
    replica.apply(plain([b"SET", b"other", b"v"]), plain([b"SET", b"k", b"elsewhere"], database=1))
    assert replica.apply(txn([b"SET", b"k", b"1"], [b"INCR", b"k"], watches=[WatchedKey(0, b"k", index)])) == [OK, 2]


CHANGES = {
    "written": [[b"SET", b"k", b"w"]],
    "written as it was": [[b"SET", b"k", b"v"]],
    "deleted": [[b"DEL", b"k"]],
    "flushed": [[b"FLUSHALL"]],
    "given an expiry": [[b"PEXPIRE", b"k", b"1000"]],
    "renamed": [[b"RENAME", b"k", b"l"]],
    "swapped away": [[b"SWAPDB", b"0", b"1"]],
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize("moved", [False, True])
def test_transaction_fails_if_a_watched_key_changed(change, moved):
    replica = Replica()
    replica.apply(plain([b"SET", b"k", b"v"]))
    index = replica.apply(watch(b"j", b"k"))
    replica = replica.moved() if moved else replica
    replica.apply(plain(*change))
    seen = [WatchedKey(0, b"j", index), WatchedKey(0, b"k", index)]
    assert replica.apply(txn([b"SET", b"done", b"1"], watches=seen)) is NIL_ARRAY
    assert replica.call(b"EXISTS", b"done") == 0


def test_a_key_that_expires_while_it_is_watched_breaks_the_transaction():
    replica = Replica()
    replica.apply(plain([b"SET", b"k", b"v", b"PX", b"100"]))
    seen = [WatchedKey(0, b"k", replica.apply(watch(b"k")))]
    assert replica.apply(txn([b"GET", b"k"], watches=seen), at=99) == [b"v"]
    assert replica.apply(txn([b"GET", b"k"], watches=seen), at=100) is NIL_ARRAY


def test_select_inside_a_transaction_lasts_until_its_end():
    replica = Replica()
    replies = replica.apply(
        txn(
            [b"SET", b"k", b"0"],
            [b"select", b"2"],
            [b"SET", b"k", b"2"],
            [b"SELECT", b"16"],
            [b"SELECT", b"x"],
            [b"GET", b"k"],
        )
    )
    assert replies[:3] == [OK, OK, OK]
    assert [str(reply) for reply in replies[3:5]] == [
        "ERR DB index is out of range",
        "ERR value is not an integer or out of range",
    ]
    assert replies[5] == b"2"
    assert replica.apply(plain([b"GET", b"k"])) == [b"0"]
    assert replica.call(b"GET", b"k", database=2) == b"2"


def test_swapdb_inside_a_transaction_is_seen_by_what_follows():
    replica = Replica()
    replica.apply(plain([b"SET", b"k", b"zero"]), plain([b"SET", b"k", b"one"], database=1))
    replies = replica.apply(
        txn([b"GET", b"k"], [b"SWAPDB", b"0", b"1"], [b"GET", b"k"], [b"SELECT", b"1"], [b"GET", b"k"])
    )
    assert replies == [b"zero", OK, b"one", OK, b"zero"]


def test_an_error_inside_a_transaction_is_one_of_its_replies():
    replies = Replica().apply(txn([b"SET", b"k", b"v"], [b"INCR", b"k"], [b"GET", b"k"]))
    assert [replies[0], replies[2]] == [OK, b"v"]
    assert isinstance(replies[1], CommandError)


# ------------------------------------------------------------------ snapshots
def test_damaged_or_newer_snapshot_is_refused():
    replica = Replica()
    replica.apply(plain([b"SET", b"k", b"v"]))
    whole = b"".join(replica.machine.dump())
    size = 4 + int.from_bytes(whole[:4], "big")
    newer = bytearray(whole)
    newer[5] = 7
    with pytest.raises(InvariantError, match="version 7, this node reads 1 to 6: upgrade it"):
        StateMachine().load([bytes(newer)])
    for cut in range(size):
        with pytest.raises(InvariantError):
            StateMachine().load([whole[:cut]])
    with pytest.raises(InvariantError, match="header is damaged"):
        StateMachine().load([whole[:4] + b"\xc1" + whole[5:]])


@settings(deadline=None)
@given(st.lists(st.integers(1, 9), min_size=1))
def test_snapshot_loads_however_its_stream_is_split(sizes):
    replica = Replica()
    replica.apply(plain([b"SET", b"k", b"v", b"PX", b"99"]), open_session(10), watch(b"k"), at=5)
    whole = b"".join(replica.machine.dump())
    chunks, at, turn = [], 0, 0
    while at < len(whole):
        chunks.append(whole[at : at + sizes[turn % len(sizes)]])
        at, turn = at + len(chunks[-1]), turn + 1
    other = Replica()
    other.machine.load(chunks)
    assert other.state() == replica.state()


# ------------------------------------------------------------------ digests in the log
def test_digest_mismatch_is_reported_and_apply_continues():
    replica = Replica(digest_interval=2)
    taken = []
    replica.machine.verifier.on_digest = lambda index, digest: taken.append((index, digest))
    replica.apply(plain([b"SET", b"k", b"v"]))
    replica.apply(tick())
    (index, digest) = taken[0]
    assert index == 2
    assert replica.apply((Group(DIGEST, 0, 0, b"", numbers=(index, digest)), [])) is None
    assert replica.machine.verifier.compared == 1
    differed = []
    replica.machine.verifier.on_mismatch = differed.append
    assert replica.apply((Group(DIGEST, 0, 0, b"", numbers=(index, digest ^ 1)), [])) is None
    assert differed == [index]


def test_an_entry_prepared_before_a_state_repair_is_still_answered():
    machine = StateMachine(collect_replies=False)
    entry = header(1) + encode_group(plain([b"INCR", b"n"])[0])
    machine.prepare(entry, [])
    machine.load(StateMachine().dump())
    assert machine.apply(1, bytes(bytearray(entry))) == [[1]]


def test_a_leader_that_waits_for_its_own_entry_builds_no_replies_for_older_ones():
    machine = StateMachine(collect_replies=False)
    older, own = (entry_of(1, [plain([b"GETDEL", key])]) for key in (b"a", b"b"))
    machine.prepare(own, [])
    assert machine.apply(1, older) == [None]


def test_no_entry_is_applied_twice():
    replica = Replica()
    replica.apply(plain([b"INCR", b"n"]))
    with pytest.raises(InvariantError, match="would be applied after entry"):
        replica.machine.apply(replica.index, entry_of(START_MS, [plain([b"INCR", b"n"])]))
