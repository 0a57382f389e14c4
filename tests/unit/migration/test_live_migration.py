"""Live import without a real Redis: arbitrarily split and delayed streams, into a cluster that loses replies."""

from __future__ import annotations

import signal
import socket
import threading
import time
from itertools import pairwise
from unittest.mock import Mock

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftkv.commands.registry import Context, lookup
from raftkv.errors import CommandError, RaftKVError, UnknownOutcomeError
from raftkv.migration.aof_loader import AofLoader
from raftkv.migration.live.lag import Lag
from raftkv.migration.live.link import Link, Position, Stream
from raftkv.migration.live.remote import Remote
from raftkv.migration.live.sentinel import FailoverWatch
from raftkv.migration.live.sync_reader import SyncReader
from raftkv.migration.live.target import Target
from raftkv.migration.mirror import Mirror, MirrorBatch, MirrorUnion
from raftkv.protocol.decoder import ResponseError
from raftkv.protocol.encoder import encode_commands
from raftkv.store.keyspace import Keyspace
from raftkv.store.rdb import writer
from raftkv.store.rdb.reader import UnsupportedError
from tests.unit.examples import examples

LINES = [
    "INCR a", "INCR b", "SETNX b 5", "DEL a b", "DEL a ours", "PEXPIREAT a 1500", "PEXPIREAT l 1500", "PEXPIRE a 9000",
    "PERSIST a", "PERSIST l", "SET a 1 PXAT 900", "RENAME a b", "RPUSH l 1 2", "RPOPLPUSH l m", "SORT l GET a* STORE m",
    "BITOP OR b a ours", "MOVE a 1", "COPY a a DB 0 REPLACE", "SWAPDB 0 1", "FLUSHDB",
]  # fmt: skip


class Unreliable(Target):
    """A target backed by a local keyspace. ``fate`` selects the fault that the next transaction suffers."""

    def __init__(self):
        client = Mock(execute=Mock(side_effect=[ResponseError("ERR no database is eventual")] * 16 + [0] * 16))
        super().__init__(lambda _: client, "redis", lambda _: None)
        self.keyspace, self.fate = Keyspace(), ""
        self.keyspace.now_ms = 1000
        self.keyspace[self.metadata_db].set(self._owner, self._token)

    def _attempt(self, commands):
        fate, self.fate, replies = self.fate, "", []
        context = Context(self.keyspace, self.metadata_db)
        self.keyspace.now_ms += 600 * (fate == "late")
        for argv in commands if fate != "lost" else ():
            if argv[0] == b"SELECT":
                context.db_index = int(argv[1])
            try:
                replies.append(argv[0] == b"SELECT" or lookup(argv).function(context, argv))
            except CommandError as error:
                replies.append(error)
        if fate in {"lost", "unanswered"}:
            raise UnknownOutcomeError(fate)
        return replies


@settings(deadline=None, max_examples=examples(40))
@given(
    st.lists(
        st.tuples(
            st.lists(st.tuples(st.integers(0, 1), st.sampled_from(LINES)), min_size=1, max_size=8),
            st.sampled_from(["", "late", "lost", "unanswered"]),
        ),
        max_size=6,
    ),
    st.sampled_from([{0: 0, 1: 1}, {0: 1}]),
)
@example([([(0, "INCR a"), (0, "PEXPIREAT a 1500")], ""), ([(0, "PERSIST a")], "late")], {0: 1})
@example([([(0, "INCR a")], ""), ([(0, "INCR a")], "unanswered"), ([(0, "INCR a")], "lost")], {0: 1})
@example([([(0, "INCR a"), (0, "DEL a ours"), (1, "INCR a"), (1, "COPY a a DB 0 REPLACE")], "")], {0: 1})
@example([([(0, "INCR a"), (1, "COPY a a DB 0 REPLACE")], "")], {0: 0, 1: 1})
def test_after_each_batch_the_cluster_has_the_redis_keys_and_its_own(batches, databases):
    theirs, mirror, target = AofLoader(1000), Mirror(databases, 1000), Unreliable()
    target.keyspace[1].set(b"ours", b"kept")
    for lines, target.fate in batches:
        batch = MirrorBatch(soon_ms=1100)
        for database, line in lines:
            if line.startswith("COPY") and b"a" not in theirs.keyspace[database]:
                continue  # Redis replicates only a COPY that took effect, and the mirror relies on that
            try:
                theirs.run(database, line.encode().split(), 1000)
            except CommandError:
                continue  # Redis replicates only successful commands
            mirror.run(database, line.encode().split(), 1000, batch)
        target.deliver(mirror, batch)
        ledger = target.keyspace[target.metadata_db].get(target.manifest) or ()
        for source, number in databases.items():
            there, here = theirs.keyspace[source], target.keyspace[number]
            for key in (b"a", b"b", b"l", b"m"):
                alive = there.expiries.get(key, 1 << 60) > target.keyspace.now_ms
                expected = (there.get(key), there.expire_at(key)) if alive else (None, None)
                assert (here.get(key), here.expire_at(key)) == expected
                assert (b"%d:%b" % (number, key) in ledger) == (key in there)
        assert target.keyspace[1].get(b"ours") == b"kept"


@pytest.mark.parametrize("source", [0, 1])
@pytest.mark.parametrize("deleted_at", range(1, 5))
def test_a_key_moves_between_masters_in_any_order_of_their_streams(source, deleted_at):
    union, target = MirrorUnion([Mirror(None, 1000), Mirror(None, 1000)]), Unreliable()
    events = [(source, "SET k 1"), (1 - source, "SET k 5"), (1 - source, "INCR k"), (1 - source, "COPY k other")]
    events.insert(deleted_at, (source, "DEL k"))
    for number, line in [*events, (source, "SET own 1"), (source, "FLUSHALL")]:
        union.mirrors[number].run(0, line.encode().split(), 1000, batch := MirrorBatch(1100))
        union.reconcile(union.mirrors[number], batch)
        target.deliver(union, batch)
    assert (dict(target.keyspace[0].items()), union.duplicates) == ({b"k": b"6", b"other": b"6"}, set())


def test_a_change_to_a_large_key_is_sent_as_the_command_and_expiry_is_not_a_write():
    mirror, batch = Mirror(None, 1000), MirrorBatch(1100)
    mirror.run(0, [b"RPUSH", b"l", *[b"x"] * 1000], 1000, MirrorBatch(0))
    mirror.run(0, [b"RESTORE", b"old", b"900", writer.payload(b"x"), b"ABSTTL"], 1000, MirrorBatch(0))
    assert (0, b"old") in mirror
    mirror.run(0, [b"LPOP", b"l"], 1000, batch)
    mirror.run(0, [b"DEL", b"old"], 1000, batch)
    assert (batch.steps, batch.rewrites, batch.writes) == ([(0, [b"LPOP", b"l"])], {(0, b"old")}, 1)


def test_unsupported_features_are_named():
    (rounding,) = Mirror(None, 0).run(0, b"JSON.SET k $ [0.1] FPHA FP16".split(), 0, MirrorBatch(0))
    assert "FPHA" in rounding.kind
    with pytest.raises(RaftKVError, match="whole slots"):
        Stream(Position()).feed(encode_commands([b"TRIMSLOTS RANGES 1 0 9".split()]))
    with pytest.raises(UnsupportedError, match=r"FT\.SUGADD words.*--skip-unsupported"):
        Mirror(None, 0).run(0, [b"FT.SUGADD", b"words", b"x", b"1"], 0, MirrorBatch(0))
    with pytest.raises(RaftKVError, match="--database 17:0"):
        Mirror(None, 0).run(17, [b"INCR", b"n"], 0, MirrorBatch(0))


def test_a_stream_broken_at_any_byte_resumes_with_each_command_once():
    lines = b"SELECT 3,INCR a,PING,MULTI,INCR b,SELECT 4,INCR c,EXEC,PUBLISH x y,INCR d"
    data = encode_commands([part.split() for part in lines.split(b",")])
    for cut in range(len(data)):
        first = Stream(Position("id", 0))
        steps = first.feed(data[: cut // 2]) + first.feed(data[cut // 2 : cut])
        assert len(steps) != 2, "half a transaction"
        second = Stream(first.position)
        steps += second.feed(data[first.position.offset :])
        assert [(database, argv[1]) for database, argv in steps] == [(3, b"a"), (3, b"b"), (4, b"c"), (4, b"d")]
        assert second.position.offset == len(data)


@given(st.binary(), st.booleans(), st.sets(st.integers(1, 150)))
def test_an_rdb_is_unframed_however_it_is_split(content, sized, cuts):
    mark = b"0123456789abcdefghijklmnopqrstuvwxyzABCD"
    frame = b"$%d\r\n%b" % (len(content), content) if sized else b"$EOF:%b\r\n%b%b" % (mark, content, mark)
    data = b"\n+FULLRESYNC\r\n\n\n" + frame + b"stream"
    parts = (data[start:end] for start, end in pairwise([0, *sorted(cuts), None]))
    inflow = SyncReader(parts.__next__)
    assert inflow.line() == b"+FULLRESYNC"
    assert b"".join(inflow.file()) == content
    assert inflow.rest + b"".join(parts) == b"stream"


def test_switchover_is_safe_only_when_redis_is_idle_and_caught_up():
    lag = Lag(0, 100)
    lag.mark(5, 160)
    lag.committed(9, 100, wrote=False)
    assert (lag.is_safe(9), lag.behind_bytes, lag.behind_s(9)) == (False, 60, 4)
    for now, wrote, safe in ((10, True, False), (11, False, False), (12, False, True)):
        lag.mark(now, 160)
        lag.committed(now, 160, wrote=wrote)
        assert lag.is_safe(now) == safe
    assert not lag.is_safe(14)


@pytest.mark.parametrize(
    "url",
    [
        "http://:secret@h",
        "redis://:secret@",
        "redis://:secret@h:x",
        "redis://:secret@h/x",
        "redis://u:secret/@h",
        "redis://:secret@h?ssl_ca_certs=ca",
        "unix:///secret",
    ],
)
def test_a_wrong_url_is_explained_without_its_password(url):
    with pytest.raises(ValueError, match="redis://") as raised:
        Remote(url)
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(
    ("monitored", "port", "later", "suspected"),
    [
        (True, 6380, [(1, {}), (30, {}), (31, {})], [True, True, False]),
        (True, 6380, [(1, {}), (2, {"slave0": "ip=::1,port=6380,state=online"})], [True, False]),
        (True, 6380, [(1, {}), (2, {"role": "slave"})], [True, False]),
        (True, 0, [(1, {})], [False]),
        (False, 6380, [(1, {})], [False]),
    ],
)
def test_a_replica_that_leaves_under_sentinel_may_have_been_promoted(monitored, port, later, suspected):
    watch = FailoverWatch()
    watch.monitored = monitored
    assert not watch.suspicion({"role": "master", "slave0": f"ip=::1,port={port},state=online,offset=7,lag=0"}, 0)
    assert [bool(watch.suspicion({"role": "master"} | info, now)) for now, info in later] == suspected


def test_a_wait_for_the_stream_ends_although_a_signal_is_handled_after_its_deadline():
    ours, theirs = socket.socketpair()
    theirs.sendall(b"+CONTINUE\r\n")
    link = Link("redis", ours, Position("history", 0), 0)
    link.listen()
    assert link.take(0) == b""
    interrupt = threading.Timer(0.05, signal.pthread_kill, [threading.get_ident(), signal.SIGUSR1])
    next_ping = threading.Timer(10, theirs.sendall, [encode_commands([[b"PING"]])])
    usual = signal.signal(signal.SIGUSR1, lambda *_: time.sleep(0.2))
    with ours, theirs:
        interrupt.start()
        next_ping.start()
        try:
            assert link.take(0.2) == b""
        finally:
            next_ping.cancel()
            interrupt.join()
            signal.signal(signal.SIGUSR1, usual)
            link.close()
