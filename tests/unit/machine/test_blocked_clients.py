"""Blocked clients as replicated state."""

from __future__ import annotations

import pytest

from raftkv.errors import InvariantError
from raftkv.machine import blocked_clients
from raftkv.machine.batch import ALARM, OPEN, PLAIN, TXN, WAITING, Group, SessionRequest, encode_group, header
from raftkv.machine.events import KeyspaceNotifier
from raftkv.machine.machine import StateMachine
from raftkv.machine.validation import validate_group
from raftkv.protocol.encoder import encode_commands
from raftkv.store.keyspace import DATABASES


def words(text: str) -> list[bytes]:
    return text.encode().split()


class BlockingHarness:
    """A state machine, and the replies that its blocked clients have received, by client ID."""

    def __init__(self, version: int = 1) -> None:
        self.version = version
        self.machine = StateMachine(digest_interval=8)
        self.machine.blocked.listener = self
        self.now_ms = 1000
        self.replies: dict[int, bytes] = {}
        self.sequences: dict[int, int] = {}

    def on_reply(self, blocked) -> None:
        assert blocked.reply is not None
        self.replies[blocked.client] = blocked.reply[0]

    def on_origin_dropped(self, origin: bytes) -> None:
        self.replies[0] = origin

    def replaced(self) -> None:
        self.replies = {}

    def apply(self, *groups: Group, version: int | None = None):
        entry = header(self.now_ms, version or self.version) + b"".join(map(encode_group, groups))
        for group in groups:
            validate_group(group, StateMachine().components, DATABASES)
        return self.machine.apply(self.machine.index + 1, entry)

    def block(
        self, client: int, text: str, timeout_ms: int = 0, *, origin: bytes = b"n1/a", run=None, again=False
    ) -> None:
        self.sequences[client] = self.sequences.get(client, 0) + (not again)
        self.apply(blocked_clients.block_group(origin, client, self.sequences[client], timeout_ms, 0, words(text), run))

    def do(self, text: str):
        (replies,) = self.apply(
            Group(PLAIN, 0, text.count(";") + 1, encode_commands(list(map(words, text.split(";")))))
        )
        return replies

    def take(self) -> dict[int, list]:
        got, self.replies = self.replies, {}
        return {client: answer.split(b"\r\n")[2::2] or answer for client, answer in got.items()}


@pytest.fixture
def stage() -> BlockingHarness:
    return BlockingHarness()


def test_longest_blocked_client_is_served_before_the_next_command(stage: BlockingHarness) -> None:
    stage.block(1, "BLPOP q 0")
    stage.block(2, "BLPOP q 0", origin=b"n2/b")
    assert stage.take() == {}
    assert stage.do("RPUSH q a ; LLEN q ; LPOP q") == [1, 0, None]
    assert stage.take() == {1: [b"q", b"a"]}
    stage.do("RPUSH q b c")
    assert stage.take() == {2: [b"q", b"b"]}
    assert stage.do("LRANGE q 0 -1") == [[b"c"]]


def test_timeouts_follow_log_time(stage: BlockingHarness) -> None:
    stage.block(1, "BLPOP q 0.05", 50)
    stage.block(2, "BLPOP q 9", 9000)
    assert stage.machine.next_expiry_ms == 1050
    stage.now_ms = 1049
    stage.do("LLEN q")
    assert stage.take() == {}
    stage.now_ms = 1050
    assert stage.do("RPUSH q a") == [1]
    assert stage.take() == {1: b"*-1\r\n", 2: [b"q", b"a"]}
    assert stage.machine.next_expiry_ms is None


def test_undelivered_elements_are_put_back_in_order(stage: BlockingHarness) -> None:
    stage.block(1, "BLPOP q 0")
    stage.block(2, "BLPOP q 0")
    stage.block(3, "BRPOP q 0")
    stage.do("RPUSH q a b c d")
    assert stage.take() == {1: [b"q", b"a"], 2: [b"q", b"b"], 3: [b"q", b"d"]}
    stage.apply(blocked_clients.leave_group(b"n1/a", 2, 1))  # it has got its answer
    stage.apply(blocked_clients.leave_group(b"n1/a", 3, 0))
    assert stage.do("LRANGE q 0 -1") == [[b"c", b"d"]]
    stage.apply(blocked_clients.leave_group(b"n1/a", 1, 0))
    stage.apply(blocked_clients.leave_group(b"n1/a", 1, 0))
    assert stage.do("LRANGE q 0 -1") == [[b"a", b"c", b"d"]]
    assert stage.machine.blocked.checksum == 0


@pytest.mark.parametrize(
    ("filled", "command", "there"),
    [
        ("RPUSH q a b c", "BLMPOP 0 1 q LEFT COUNT 2", "LRANGE q 0 -1"),
        ("RPUSH q a b c", "BLMPOP 0 2 p q RIGHT COUNT 2", "LRANGE q 0 -1"),
        ("RPUSH q a b c", "BLMOVE q r RIGHT LEFT 0", "LRANGE q 0 -1"),
        ("RPUSH q a b c", "BLMOVE q q LEFT RIGHT 0", "LRANGE q 0 -1"),
        ("RPUSH q a", "BRPOPLPUSH q r 0", "LRANGE q 0 -1"),
        ("ZADD z 1.5 a -inf b", "BZPOPMIN y z 0", "ZRANGE z 0 -1 WITHSCORES"),
        ("ZADD z 1.5 a 2 b", "BZMPOP 0 1 z MAX COUNT 5", "ZRANGE z 0 -1 WITHSCORES"),
    ],
)
def test_every_blocking_pop_can_be_undone(stage: BlockingHarness, filled: str, command: str, there: str) -> None:
    stage.do(filled)
    before = stage.do(there)
    stage.block(1, command)
    assert stage.take().keys() == {1}
    stage.apply(blocked_clients.leave_group(b"n1/a", 1, 0))
    assert stage.do(there) == before
    assert stage.do("EXISTS r") == [0]


@pytest.mark.parametrize(("version", "left"), [(3, [b"a"]), (2, [])])
def test_full_disk_does_not_prevent_undo_except_in_old_logs(stage: BlockingHarness, version: int, left: list) -> None:
    stage.block(1, "BLPOP q 0")
    stage.do("RPUSH q a")
    stage.apply(Group(ALARM, 0, 1, encode_commands([words("RAISE n2 NOSPACE full")])))
    stage.apply(blocked_clients.leave_group(b"n1/a", 1, 0), version=version)
    assert stage.do("RPUSH q b; LRANGE q 0 -1") == [stage.machine.refusal, left]


@pytest.mark.parametrize(("version", "left"), [(11, [b"a"]), (10, [])])
def test_a_move_is_not_undone_by_half_except_in_old_logs(stage: BlockingHarness, version: int, left: list) -> None:
    stage.block(1, "BLMOVE q r LEFT LEFT 0")
    stage.do("RPUSH q a")
    stage.do("SET q string")
    stage.apply(blocked_clients.leave_group(b"n1/a", 1, 0), version=version)
    assert stage.do("LRANGE r 0 -1") == [left]


def test_next_client_gets_an_element_that_was_put_back(stage: BlockingHarness) -> None:
    stage.block(1, "BLPOP q 0")
    stage.block(1, "BLPOP q 0", origin=b"n2/b")
    stage.do("RPUSH q a")
    assert stage.take() == {1: [b"q", b"a"]}
    stage.apply(blocked_clients.origin_unreachable_group(b"n1/a", [(1, 1)]))
    assert stage.take() == {1: [b"q", b"a"], 0: b"n1/a"}
    assert stage.do("EXISTS q") == [0]


def test_retried_reply_is_not_undone(stage: BlockingHarness) -> None:
    stage.block(1, "BLPOP q 0")
    stage.do("RPUSH q a b")
    assert stage.take() == {1: [b"q", b"a"]}
    stage.block(1, "BLPOP q 0", again=True)
    assert stage.take() == {1: [b"q", b"a"]}
    stage.apply(blocked_clients.origin_unreachable_group(b"n1/a", [(1, 1)]))
    assert stage.do("LRANGE q 0 -1") == [[b"b"]]


def test_undelivered_elements_of_an_exited_node_are_put_back(stage: BlockingHarness) -> None:
    for client in (1, 2, 3, 4):
        stage.block(client, "BLPOP q 0")
    stage.do("RPUSH q a")
    index = stage.machine.index
    stage.do("RPUSH q b c")
    stage.block(3, "BLPOP q 0", again=True)
    stage.apply(blocked_clients.origin_exited_group(b"n1/a", index, [(2, 1), (7, 1)]))
    assert stage.do("LRANGE q 0 -1") == [[b"c"]]
    assert stage.machine.blocked.by_origin == {}


def test_dropped_client_blocks_again_when_it_retries(stage: BlockingHarness) -> None:
    stage.block(1, "BLPOP q 0")
    stage.apply(blocked_clients.origin_unreachable_group(b"n1/a", []))
    assert stage.take() == {0: b"n1/a"}
    stage.do("RPUSH q a")
    assert stage.take() == {}
    stage.block(1, "BLPOP q 0", again=True)
    assert stage.take() == {1: [b"q", b"a"]}


def test_session_gets_its_reply_through_any_node(stage: BlockingHarness) -> None:
    (identity,) = stage.apply(Group(OPEN, 0, 0, b"", numbers=(60_000,)))
    run = SessionRequest(bytes.fromhex(identity.decode()), 1, 0)
    stage.block(1, "BLPOP q 0", run=run)
    stage.block(7, "BLPOP q 0", origin=b"n2/b", run=run)
    stage.do("RPUSH q a b")
    assert stage.take() == {7: [b"q", b"a"]}
    stage.block(8, "BLPOP q 0", origin=b"n3/c", run=run)
    assert stage.take() == {8: [b"q", b"a"]}
    assert stage.do("LRANGE q 0 -1") == [[b"b"]]


def test_digest_covers_blocked_clients(stage: BlockingHarness) -> None:
    found = []
    for client in (1, 2):
        harness = BlockingHarness()
        harness.machine.verifier.on_digest = lambda _index, digest: found.append(digest)
        harness.block(client, "BLPOP q 0")
        for _ in range(8):
            harness.do("LLEN q")
    assert len(found) == 2
    assert found[0] != found[1]


@pytest.mark.parametrize(
    "words",
    [
        [b"ASK", b"n1/a", b"1", b"1", b"0"],
        [b"ASK", b"n1/a", b"1", b"-1", b"0"],
        [b"LEAVE", b"n1/a", b"x", b"1"],
        [b"UNBLOCK", b"n1/a", b"1", b"1", b"SOON"],
        [b"GONE", b"n1/a", b"0"],
        [b"OVER", b"n1/a"],
        [b"OVER", b"n1/a", b"0", b"1"],
        [b"LEAVE", b"n" * 65, b"1", b"1"],
        [b"SLEEP"],
        [],
    ],
)
def test_malformed_waiting_group_is_refused_before_the_log(words: list[bytes]) -> None:
    with pytest.raises(InvariantError, match="malformed WAITING group"):
        validate_group(
            Group(WAITING, 0, bool(words), encode_commands([words] if words else [])),
            StateMachine().components,
            DATABASES,
        )


def test_xread_consumes_nothing_and_waits_for_later_entries(stage: BlockingHarness) -> None:
    stage.do("XADD s 1-0 f a")
    stage.block(1, "XREAD BLOCK 0 STREAMS s $")
    stage.block(2, "XREAD BLOCK 0 STREAMS t s $ 2")
    stage.block(3, "XREAD BLOCK 0 STREAMS s 0")
    for client, entry_id, write in ((3, b"1-0", "XLEN s"), (1, b"2-0", "XADD s 2 f b"), (2, b"3-0", "XADD s 3 f c")):
        stage.do(write)
        assert entry_id in stage.replies[client]
        assert stage.take().keys() == {client}
    stage.apply(blocked_clients.leave_group(b"n1/a", 2, 0))
    assert stage.do("XLEN s") == [3]


def test_undelivered_stream_entry_stays_pending(stage: BlockingHarness) -> None:
    stage.do("XGROUP CREATE s g $ MKSTREAM")
    stage.block(1, "XREADGROUP GROUP g ada BLOCK 0 STREAMS s >")
    stage.do("XADD s 1 f a")
    stage.apply(blocked_clients.leave_group(b"n1/a", 1, 0))
    assert stage.do("XPENDING s g")[0][:2] == [1, b"1-0"]


def test_consumer_is_unblocked_by_the_entry_that_expires_its_stream(stage: BlockingHarness) -> None:
    stage.do("XGROUP CREATE s g $ MKSTREAM; PEXPIRE s 10")
    stage.block(1, "XREADGROUP GROUP g ada BLOCK 0 STREAMS s >")
    stage.now_ms += 10
    stage.apply()
    assert stage.replies == {1: b"-UNBLOCKED the stream key no longer exists\r\n"}


def test_a_replica_from_a_snapshot_serves_keys_in_the_same_order(stage: BlockingHarness) -> None:
    stage.do("RPUSH a 1; RPUSH b 2; SWAPDB 0 1")
    stage.block(1, "BLPOP b 0")
    stage.block(2, "BLPOP a b 0")
    stage.apply(blocked_clients.leave_group(b"n1/a", 1, 0))
    other = BlockingHarness()
    other.machine.load(stage.machine.dump())
    for harness in (stage, other):
        harness.do("SWAPDB 0 1")
    assert stage.take() == other.take() != {}


def test_no_client_is_served_within_a_transaction_even_with_notifications_on():
    script = b"redis.call('RPUSH', 'l', 'a') return redis.call('LLEN', 'l')"
    notifying, silent = BlockingHarness(), BlockingHarness()
    events = KeyspaceNotifier(lambda: notifying.machine.keyspace, lambda *_: None)
    notifying.machine.observe(events, wanted=True)
    results = []
    for stage in (notifying, silent):
        stage.block(1, "BLPOP l 0")
        results.append(stage.apply(Group(TXN, 0, 1, encode_commands([[b"EVAL", script, b"0"]]))))
        assert 1 in stage.replies
    assert results == [[[1]], [[1]]]
    assert notifying.machine.digest() == silent.machine.digest()
