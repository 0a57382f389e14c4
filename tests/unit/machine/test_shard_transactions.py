"""One shard's part in two-phase commit: locks, outcomes, and the other features that must respect them."""

from __future__ import annotations

from random import Random
from unittest import mock

import msgspec
import pytest

from raftkv.errors import CommandError
from raftkv.machine.batch import OPEN, PLAIN, TICK, TXN, WATCH, Group, SessionRequest, WatchedKey, encode_group, header
from raftkv.machine.blocked_clients import ASK, LEAVE, NO_LOCK, WAITING
from raftkv.machine.components import control_group
from raftkv.machine.machine import StateMachine
from raftkv.machine.memory import MEMORY, ceiling_group
from raftkv.machine.shards import guard, orders
from raftkv.machine.shards.directory import Directory, Shard
from raftkv.machine.shards.guard import SlotError
from raftkv.machine.shards.transaction_orders import (
    KEEP_MS,
    Abort,
    Commit,
    Confirm,
    Decide,
    Outcome,
    Part,
    Prepare,
    Resolve,
    TransactionId,
    transaction_group,
)
from raftkv.protocol.encoder import encode_commands
from raftkv.rules import rules_of
from raftkv.store.slots import key_slot
from raftkv.versions import LATEST, V9, V10

START_MS = 1_000_000


def words(*lines):
    return [line.encode().split() for line in lines]


class Participant:
    """Shard 0, on a replica that restarts from a snapshot before every entry if ``restarts`` is set."""

    def __init__(self, restarts):
        self.machine, self.now_ms, self.restarts, self.version = StateMachine(), START_MS, restarts, V10
        shards = (Shard(0, "c0", (), "active"), Shard(1, "c1", (), "active"))
        self.apply(orders.order_group(orders.Enlist(0, Directory(id="d", revision=1, shards=shards))))

    def apply(self, *groups):
        if self.restarts:
            machine = StateMachine()
            machine.load(self.machine.dump())
            assert machine.digest() == self.machine.digest()
            self.machine = machine
        entry = header(self.now_ms, self.version) + b"".join(map(encode_group, groups))
        return self.machine.apply(self.machine.index + 1, entry)[-1]

    def run(self, *lines, kind=PLAIN):
        return self.apply(Group(kind, 0, len(lines), encode_commands(words(*lines))))

    def read(self, line):
        return self.machine.read(0, words(line), self.now_ms, Random(0))[0]

    def order(self, order):
        result = self.apply(transaction_group(order))
        if isinstance(result, CommandError):
            raise result
        return msgspec.msgpack.decode(result, type=Outcome)

    def prepare(self, number, *lines, finished_below=0, **part):
        return self.order(
            Prepare(attempt(number), finished_below, Part(0, words(*lines), **part), 2, 1, 1000, revision=1)
        )

    def decide(self, number, *lines, others=(1,), **fields):
        return self.order(Decide(attempt(number), 0, Part(0, words(*lines)), 2, others, b"", **fields))

    def tick(self, passed_ms):
        self.now_ms += passed_ms
        self.apply(Group(TICK, 0, 0, b""))


def attempt(number):
    return TransactionId(b"origin", number, START_MS)


def is_refused(reply):
    return isinstance(reply, SlotError)


@pytest.fixture(params=[False, True], ids=["running", "restarting"])
def shard(request):
    return Participant(request.param)


def test_a_prepared_part_runs_once_at_its_commit(shard):
    assert shard.prepare(1, "INCR a", "MSET b 1 c 2").state == "prepared"
    assert shard.machine.keyspace.databases[0].size == 0
    assert shard.prepare(1, "INCR a", "MSET b 1 c 2").state == "prepared"
    for _ in range(2):
        assert shard.order(Commit(attempt(1))).replies == [b":1\r\n", b"+OK\r\n"]
    assert shard.prepare(1, "INCR a").state == "committed"
    assert shard.run("GET a", "GET c") == [b"1", b"2"]


def test_a_write_lock_refuses_its_keys_and_no_others(shard):
    shard.prepare(1, "SET {t}a 1")
    assert is_refused(shard.read("GET {t}a"))
    assert is_refused(shard.run("SET {t}a 2")[0])
    assert is_refused(shard.run("SET {t}b 2", "GET {t}a", kind=TXN))
    assert is_refused(shard.run("EVAL return 1 {t}b")[0])  # a script may use any key of its slot
    assert is_refused(shard.run("FLUSHALL")[0])
    assert shard.prepare(2, "GET {t}a").state == shard.decide(3, "DEL {t}a").state == "locked"
    assert shard.run("INCR {t}b") == [1]
    assert shard.prepare(4, "INCR {t}b").state == "prepared"


def test_no_command_overtakes_a_refused_one_of_its_slot(shard):
    shard.prepare(1, "SET {t}a 1")
    replies = shard.run("INCR {t}b", "INCR {t}a", "INCR {t}b", "INCR other")
    assert [None if is_refused(reply) else reply for reply in replies] == [1, None, None, 1]


def test_the_commands_behind_a_refused_one_need_no_claim(shard):
    shard.prepare(1, "SET {t}a 1")
    with mock.patch.object(guard, "claim_of", wraps=guard.claim_of) as claim_of:
        assert all(map(is_refused, shard.run(*["INCR {t}a"] * 10)))
    assert claim_of.call_count == 1


def test_the_refused_slots_are_not_copied_for_each_refusal(shard):
    shard.prepare(1, "MSET a 1 b 1")
    context = shard.machine.read_context(shard.now_ms, Random(0))
    refused = context.refused_slots
    shard.machine.run(context, 0, words("GET a", "GET b"))
    assert refused == {key_slot(b"a"), key_slot(b"b")}


def test_readers_share_a_lock_until_its_key_expires(shard):
    shard.run("SET a 1 PX 100")
    assert shard.prepare(1, "GET a").state == shard.prepare(2, "GET a").state == "prepared"
    assert shard.read("GET a") == b"1"
    assert is_refused(shard.run("SET a 2")[0])
    shard.tick(100)
    assert is_refused(shard.read("GET a"))
    assert shard.order(Commit(attempt(1))).replies == [b"$1\r\n1\r\n"]


def test_a_locked_key_outlives_its_deadline_without_keeping_the_leader_busy(shard):
    shard.run("SET a 5 PX 100", "SET other 1 PX 100", "HSET h f 1", "HPEXPIRE h 100 FIELDS 1 f")
    shard.prepare(1, "PERSIST a", "INCR a", "HGET h f")
    shard.tick(500)
    assert shard.machine.keyspace.databases[0].size == 2
    assert shard.machine.next_expiry_ms > shard.machine.stamp_ms
    assert shard.order(Commit(attempt(1))).replies == [b":1\r\n", b":6\r\n", b"$1\r\n1\r\n"]
    assert shard.run("GET a", "EXISTS h") == [b"6", 0]


@pytest.mark.parametrize(("locker", "left"), [("INCR {t}0", 1), ("EVAL return 1 {t}0", 1000)])
def test_a_lock_holds_up_the_expiry_of_no_other_key(shard, locker, left):
    shard.run(*(f"SET {{t}}{number} 1 PX 100" for number in range(1000)), "SET later 1 PX 200")
    shard.prepare(1, locker)
    for _ in range(3):
        shard.tick(200)
    assert shard.machine.keyspace.databases[0].size == left


def test_a_lock_holds_up_the_expiry_of_no_other_hash(shard):
    for line in ("HSET {{t}}{} f 1", "HPEXPIRE {{t}}{} 100 FIELDS 1 f"):
        shard.run(*map(line.format, range(500)))
    shard.prepare(1, "HGET {t}0 f")
    for _ in range(2):
        shard.tick(200)
    assert shard.machine.keyspace.databases[0].stored_keys() == [b"{t}0"]


def test_a_locked_key_is_not_evicted_but_others_of_its_slot_are(shard):
    shard.run("SET a 1", "SET b 1", "SET {a}c 1")
    shard.prepare(1, "INCR a")
    assert shard.apply(control_group(MEMORY, b"EVICT", b"0", b"ANY", b"a", b"b", b"{a}c")) == 2
    assert shard.order(Commit(attempt(1))).replies == [b":2\r\n"]


def test_full_memory_refuses_a_prepare_but_not_a_commit(shard):
    shard.prepare(1, "SET a 1")
    shard.apply(control_group(MEMORY, b"FULL", b"1"))
    with pytest.raises(CommandError, match="OOM"):
        shard.prepare(2, "SET b 1")
    assert shard.order(Commit(attempt(1))).replies == [b"+OK\r\n"]
    assert shard.run("SET b 1")[0].code == "OOM"


@pytest.mark.parametrize(
    "lines",
    [
        ["SET {} " + "x" * 60_000],
        ["SETRANGE {} 60000 x"],
        ["SETBIT {} 480000 1"],
        ["BITFIELD {} GET u8 4000000000 SET u8 #60000 1"],
        ["COPY string:{0} {0}"],
        ["SELECT 1", "SUNIONSTORE {0} set:{0}"],
    ],
    ids=lambda lines: lines[-1].split()[0],
)
@pytest.mark.parametrize("version", [V10, LATEST])
def test_a_part_waits_while_others_have_reserved_the_free_memory(shard, lines, version):
    shard.version = version

    def prepare(number):
        return shard.prepare(number, *(line.format(number) for line in lines)).state

    for number in (1, 2, 3):
        shard.run(f"SETRANGE string:{number} 60000 x")
        shard.run("SELECT 1", f"SADD set:{number} " + " ".join(map(str, range(600))), kind=TXN)
    shard.apply(ceiling_group(0, 100_000))
    assert [prepare(number) for number in (1, 2, 3)] == ["prepared", "prepared", "full"]
    assert shard.prepare(4, "GET other", "DEL other").state == "prepared"
    shard.order(Abort(attempt(1)))
    assert prepare(3) == "prepared"


@pytest.mark.parametrize(
    ("line", "old", "new"),
    [
        ("EVAL redis.call('SETRANGE',KEYS[1],200000,'x') 1 a", "prepared", "full"),
        ("COPY large taken", "full", "prepared"),
    ],
)
def test_a_part_reserves_what_its_trial_has_added(shard, line, old, new):
    shard.run("SETRANGE large 200000 x", "SET taken 1")
    shard.apply(ceiling_group(0, 100_000))
    for number, shard.version, expected in ((1, V10, old), (3, LATEST, new)):
        assert shard.prepare(number, line).state == "prepared"
        assert shard.prepare(number + 1, f"SET b{number} 1").state == expected
        shard.order(Abort(attempt(number)))


@pytest.mark.parametrize(
    ("version", "expected"),
    [(V10, [b"-ERR the command was applied"] * 3), (LATEST, [b"-UNKNOWN", b"-ERR the replies", b":1"])],
)
def test_replies_that_outgrow_their_limit_after_prepare(monkeypatch, shard, version, expected):
    monkeypatch.setattr("raftkv.machine.shards.transactions.REPLY_BYTES_MAX", 100)
    grow = "redis.call('SET',KEYS[1],string.rep('x',200*redis.call('DBSIZE')));return(redis.call('GET',KEYS[1]))"
    assert shard.prepare(1, f"EVAL {grow} 1 a", "GET a", "INCR n").state == "prepared"
    shard.version = version  # only a part of cluster version 10 has had no trial
    shard.run("SET other 1")
    replies = shard.order(Commit(attempt(1))).replies
    assert [reply[: len(start)] for reply, start in zip(replies, expected, strict=True)] == expected
    assert (shard.read("STRLEN a"), shard.read("GET n")) == (200, b"1")


@pytest.mark.parametrize("version", [V10, LATEST])
def test_a_part_reserves_nothing_for_what_exists_or_will_fail(shard, version):
    shard.version = version
    shard.run("SETBIT large 8000000 1")
    shard.apply(ceiling_group(0, 100_000))
    failing = ["SETRANGE a 99999999999 x", "SETBIT a -1 1", "BITFIELD a SET", "SETRANGE a", "SELECT x", "NONE a"]
    assert shard.prepare(1, "SETBIT large 7999999 1", *failing).state == "prepared"
    assert shard.prepare(2, "SET b 1").state == "prepared"


def test_prepare_settles_the_watched_keys(shard):
    watches = (WatchedKey(0, b"w", shard.run("w", kind=WATCH)),)
    assert shard.prepare(1, watches=watches).state == "prepared"
    assert is_refused(shard.run("SET w 1")[0])
    shard.order(Abort(attempt(1)))
    shard.run("SET w 1")
    assert shard.prepare(2, watches=watches).state == "changed"


def test_an_undelivered_element_returns_after_the_transaction(shard):
    shard.version, lookups = LATEST, rules_of.cache_info()
    shard.run("RPUSH jobs first")
    shard.apply(Group(WAITING, 0, 2, encode_commands([[ASK, b"n1/a", b"1", b"1", b"0"], *words("BLPOP jobs 0")])))
    shard.prepare(1, "DEL jobs", "RPUSH jobs second")
    shard.apply(Group(WAITING, 0, 1, encode_commands([[LEAVE, b"n1/a", b"1", b"0"]])))
    shard.order(Commit(attempt(1)))
    assert shard.run("LRANGE jobs 0 -1") == [[b"first", b"second"]]
    assert rules_of.cache_info() == lookups, "a new cluster needs no old rules"


def test_a_slot_stays_until_its_locks_and_decisions_are_gone(shard):
    def freeze(key):
        return shard.apply(orders.order_group(orders.Freeze(key_slot(key), key_slot(key), 1)))

    shard.prepare(1, "SET a 1")
    shard.decide(2, "SET b 1")
    assert freeze(b"a").code == freeze(b"b").code == "TRYAGAIN"
    shard.order(Confirm([(attempt(2), b"")]))
    assert isinstance(freeze(b"b"), int)
    assert shard.prepare(3, "GET b").state == "locked"


def test_resolve_aborts_for_good_unless_the_decision_came_first(shard):
    assert shard.order(Resolve(attempt(1))).state == "aborted"
    assert shard.decide(1, "INCR a").state == "aborted"
    assert shard.decide(2, "INCR a").replies == shard.decide(2, "INCR a").replies == [b":1\r\n"]
    shard.tick(10 * KEEP_MS)
    assert shard.order(Resolve(attempt(2))).state == "committed"
    assert shard.decide(1, "INCR a").state == "forgotten"
    assert shard.run("GET a") == [b"1"]


def test_a_refused_decision_cannot_be_made_by_a_late_copy(shard):
    shard.prepare(1, "SET a 1")
    assert shard.decide(2, "INCR a").state == "locked"
    shard.order(Abort(attempt(1)))
    assert shard.decide(2, "INCR a").state == shard.prepare(1, "SET a 1").state == "aborted"


def test_outcomes_are_dropped_without_letting_a_late_copy_run(shard):
    shard.decide(1, "INCR a", others=())
    shard.prepare(2, "GET b", finished_below=2)
    assert not shard.machine.transactions.outcomes.by_origin[b"origin"].replies
    assert shard.decide(1, "INCR a", others=()).state == "forgotten"
    shard.order(Abort(attempt(2)))
    shard.tick(KEEP_MS)
    assert shard.machine.transactions.packed() == b""
    assert shard.decide(1, "INCR a", others=()).state == "forgotten"


@pytest.mark.parametrize("kind", [PLAIN, TXN])
def test_a_session_does_not_store_that_a_lock_has_refused_its_request(shard, kind):
    session = SessionRequest(bytes.fromhex(shard.apply(Group(OPEN, 0, 0, b"", numbers=(9000,))).decode()), 1, 0)
    request = Group(kind, 0, 1, encode_commands(words("INCR a")), run=session)
    shard.prepare(1, "SET a 5")
    assert shard.apply(request)[0] == b"-WRONGSHARD %d not stored\r\n" % key_slot(b"a")
    shard.order(Commit(attempt(1)))
    assert shard.apply(request) == shard.apply(request)
    assert shard.run("GET a") == [b"6"]


def test_a_retry_in_a_session_finds_the_decision_and_then_the_reply(shard):
    session = SessionRequest(bytes.fromhex(shard.apply(Group(OPEN, 0, 0, b"", numbers=(9000,))).decode()), 1, 0)
    shard.decide(1, "INCR a", session=session)
    assert shard.decide(2, "INCR a", session=session).decision.id == attempt(1)
    shard.order(Confirm([(attempt(1), b"+whole\r\n")]))
    assert shard.decide(3, "INCR a", session=session).replies == [b"+whole\r\n"]
    assert shard.run("GET a") == [b"1"]


def test_an_entry_of_an_earlier_version_runs_no_transaction(shard):
    shard.version = V9
    with pytest.raises(CommandError, match="cluster version 10"):
        shard.prepare(1, "SET a 1")


def test_repeating_a_pipeline_in_a_session_runs_only_what_locks_have_refused(shard):
    session = SessionRequest(bytes.fromhex(shard.apply(Group(OPEN, 0, 0, b"", numbers=(9000,))).decode()), 1, 0)
    request = Group(PLAIN, 0, 4, encode_commands(words("INCR a", "INCR b", "INCR c", "INCR a")), (), session, (2,))
    a, c = (b"-WRONGSHARD %d not stored\r\n" % key_slot(key) for key in (b"a", b"c"))
    shard.prepare(1, "SET a 5")
    shard.prepare(2, "SET c 8")
    assert shard.apply(request)[0] == shard.apply(request)[0] == a + b":1\r\n" + c + a
    shard.order(Commit(attempt(1)))
    assert shard.apply(request)[0] == b":6\r\n:1\r\n%b:7\r\n" % c
    shard.order(Commit(attempt(2)))
    assert shard.apply(request)[0] == shard.apply(request)[0] == b":6\r\n:1\r\n:9\r\n:7\r\n"


def test_a_script_without_declared_keys_is_refused_only_if_it_can_be_run_again(shard):
    shard.run("SET a 1")
    shard.prepare(1, "SET a 2")
    get, caught = "return(redis.call('GET','a'))", "redis.pcall('GET','a');redis.pcall('SET','b',1)"
    refusal = f"WRONGSHARD {key_slot(b'a')}"
    assert str(shard.read(f"EVAL_RO {get} 0")) == refusal
    assert [*map(str, shard.run(f"EVAL {caught} 0", f"EVAL {get} 0"))] == [refusal, refusal]
    assert shard.run("EXISTS b", "EVAL return(redis.call('INCR','b')) 0") == [0, 1]
    for (error,) in shard.run(f"EVAL {get} 0", kind=TXN), shard.run(f"EVAL redis.call('PUBLISH',1,1);{get} 0"):
        assert (error.code, "declare the key in KEYS" in error.message) == ("ERR", True)


def test_the_effects_of_a_script_on_a_time_series_need_only_the_locks_of_its_first_round(shard):
    shard.prepare(1, "SET {t}a 1")
    assert shard.prepare(2, keys=[b"{t}series"], writes=True).state == "prepared"
    effects = Prepare(attempt(2), 0, Part(0, words("TS.ADD {t}series 5 1")), 2, 1, 1000, 2, START_MS)
    assert shard.order(effects).state == "prepared"
    assert shard.run("INCR {t}b") == [1]
    assert is_refused(shard.read("TS.GET {t}series"))
    assert shard.order(Commit(attempt(2))).replies == [b":5\r\n"]


def ask(shard, client, line, timeout_ms=0, lock=()):
    head = [ASK, b"n1/a", b"%d" % client, b"1", b"%d" % timeout_ms, *lock]
    shard.apply(Group(WAITING, 0, 2, encode_commands([head, *words(line)])))


def pop_replies(shard):
    return [item.reply and item.reply[0] for _, item in sorted(shard.machine.blocked.by_origin[b"n1/a"].items())]


@pytest.mark.parametrize("ending", [Commit, Abort])
def test_pops_of_a_locked_key_run_in_order_as_soon_as_the_lock_ends(shard, ending):
    shard.version = LATEST
    shard.run("RPUSH q 1")
    shard.prepare(1, "RPUSH q 2")
    shard.prepare(2, "SET other 1")
    for client, lock in enumerate([(), [NO_LOCK], [NO_LOCK], ()]):
        ask(shard, client, "BLPOP q 0", lock=lock)
    shard.order(Commit(attempt(2)))
    assert pop_replies(shard) == [None] * 4
    shard.order(ending(attempt(1)))
    first, second, third = (b"*2\r\n$1\r\nq\r\n$1\r\n%d\r\n" % number for number in (1, 2, 3))
    assert pop_replies(shard) == [first, second if ending is Commit else b"*-1\r\n", b"*-1\r\n", None]
    shard.run("RPUSH q 3")
    assert pop_replies(shard)[3] == third


def test_a_pop_that_times_out_at_a_lock_is_refused_because_its_key_may_have_data(shard):
    shard.version = LATEST
    shard.run("RPUSH q 1")
    shard.prepare(1, "RPUSH q 2")
    ask(shard, 1, "BLPOP q 0.1", 100)
    shard.tick(101)
    assert pop_replies(shard) == [b"-WRONGSHARD %d\r\n" % key_slot(b"q")]
    shard.order(Commit(attempt(1)))
    assert shard.run("LLEN q") == [2]


def test_a_lock_refuses_a_pop_of_cluster_version_10(shard):
    shard.prepare(1, "RPUSH q 2")
    ask(shard, 1, "BLPOP q 0")
    assert pop_replies(shard) == [b"-WRONGSHARD %d\r\n" % key_slot(b"q")]
