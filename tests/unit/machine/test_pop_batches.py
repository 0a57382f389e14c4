"""Pop batches as replicated state: they do what their commands do one by one, and their pops can be undone."""

from __future__ import annotations

from random import Random

import pytest

from raftkv.errors import InvariantError
from raftkv.machine import pop_batches
from raftkv.machine.batch import WAITING, Group
from raftkv.machine.blocked_clients import leave_group, origin_exited_group, recall_group, try_group
from raftkv.machine.machine import StateMachine
from raftkv.machine.pop_batches import Outcome, decode_outcome
from raftkv.machine.required_versions import group_requirement
from raftkv.machine.shards import orders
from raftkv.machine.validation import validate_group
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.protocol.replies import NIL_ARRAY
from raftkv.store.keyspace import DATABASES
from raftkv.versions import LATEST, V10
from tests.repetition import in_soak
from tests.unit.machine.shard_machines import DIRECTORY, SLOT
from tests.unit.machine.test_blocked_clients import BlockingHarness, words

ORIGIN, BATCH = b"n1/a", 99
FILL = "RPUSH a 1 2 3 4;RPUSH b 5 6 7;ZADD z 0.1 p -inf q 3 r;SET k v;XADD s 1-1 f v;XADD s 2-1 f v;XGROUP CREATE s g 0"
POPS = [
    "BLPOP a 0",
    "brpop a 1",
    "BrPop none a b 0.5",
    "BLPOP b a 0",
    "BLPOP none 0",
    "BLPOP k 0",
    "BLPOP none k a 0",
    "BLPOP a -1",
    "BRPOP a",
    "BLMPOP 0 2 a b RIGHT COUNT 2",
    "BLMOVE a c LEFT RIGHT 0",
    "BRPOPLPUSH b d 0",
    "BZPOPMIN z 0",
    "BZMPOP 0 1 z MAX COUNT 2",
    "XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS s >",
    "XREAD BLOCK 0 STREAMS s 1-1",
]
OTHERS = ("LPUSH a x", "rpush none y", "LPUSH k x", "LPUSH a", "XADD s 3-* f v", "LLEN a", "INCR k", "GET none")
CONTENTS = "LRANGE a 0 -1;LRANGE b 0 -1;LRANGE c 0 -1;LRANGE d 0 -1;ZRANGE z 0 -1 WITHSCORES"


class Stage(BlockingHarness):
    def __init__(self) -> None:
        super().__init__(LATEST)
        self.do(FILL)

    def batch(self, *rows: tuple[str, int], proto: int = 2, sequence: int = 1) -> Outcome:
        encoded = [(encode_commands(map(words, row.split(";"))), row.count(";") + 1, count) for row, count in rows]
        self.apply(try_group(ORIGIN, BATCH, sequence, 0, proto, encoded))
        return decode_outcome(self.replies[BATCH])


def random_rows(rng: Random, choices: list[str]) -> list[tuple[str, int]]:
    return [
        (";".join(rng.choices(choices, k=rng.choice((1, 1, 3, 6)))), rng.choice((1, 2, 6)))
        for _ in range(rng.randint(1, 4))
    ]


@pytest.mark.parametrize("proto", [2, 3])
@pytest.mark.parametrize("seeds", [range(10), in_soak(range(10, 30))], ids=str)
def test_rows_run_like_single_commands_until_one_would_wait(proto: int, seeds: range) -> None:
    for seed in seeds:
        stage, model, expected = Stage(), Stage(), Outcome([], {}, [])
        rows = random_rows(Random(seed), [*POPS, *OTHERS])
        for row in (row for row, count in rows for _ in range(count)):
            replies = []
            for command in row.split(";"):
                (reply,) = model.do(command)
                if command in POPS and (reply is None or reply is NIL_ARRAY):
                    expected.stopped[len(expected.replies)] = len(replies)
                    break
                replies.append(encode(reply, proto))
            expected.replies.append(b"".join(replies))
        assert stage.batch(*rows, proto=proto) == expected, rows
        assert stage.machine.digest()[0] == model.machine.digest()[0], rows
        assert not stage.machine.blocked


@pytest.mark.parametrize("proto", [2, 3])
@pytest.mark.parametrize("end", [leave_group(ORIGIN, BATCH, 0), origin_exited_group(ORIGIN, 0, [])])
def test_an_undelivered_batch_is_put_back_in_order_also_after_a_snapshot(proto: int, end: Group) -> None:
    for seed in range(10):
        stage, rng = Stage(), Random(seed)
        before = stage.do(CONTENTS)
        stage.batch(*random_rows(rng, POPS), proto=proto)
        checksum = stage.machine.blocked.checksum
        stage.machine.load([*stage.machine.dump()])
        assert stage.machine.blocked.checksum == checksum
        stage.apply(end)
        assert (stage.do(CONTENTS), stage.machine.blocked.checksum) == (before, 0)


def test_a_recalled_row_is_put_back_once_and_serves_a_blocked_client() -> None:
    stage = Stage()
    stage.batch(("BLPOP b 0", 3))
    stage.block(1, "BLPOP b 0")
    for _ in range(2):
        assert stage.apply(recall_group(ORIGIN, BATCH, 1, [0, 2])) == [1]
    assert decode_outcome(stage.replies.pop(BATCH)).dropped == [0, 2]
    assert (stage.take(), stage.do("LRANGE b 0 -1")) == ({1: [b"b", b"5"]}, [[b"7"]])
    stage.apply(leave_group(ORIGIN, BATCH, 0))
    assert stage.do("LRANGE b 0 -1") == [[b"6", b"7"]]
    assert stage.apply(recall_group(ORIGIN, BATCH, 1, [])) == [0]


def test_a_batch_runs_once_and_confirms_the_one_before() -> None:
    stage = Stage()
    for sequence in (1, 1, 2, 1):
        stage.batch(("BLPOP a 0", 1), sequence=sequence)
    stage.apply(leave_group(ORIGIN, BATCH, 1))
    assert stage.do("LRANGE a 0 -1") == [[b"2", b"3", b"4"]]


def test_a_push_in_a_row_serves_blocked_clients_before_the_rows_own_pop() -> None:
    stage = Stage()
    stage.block(1, "BLPOP q 0")
    assert stage.batch(("RPUSH q x;BLPOP q 0;DEL a", 1)) == Outcome([b":1\r\n"], {0: 1}, [])
    assert (stage.replies[1], stage.do("LLEN a")) == (encode([b"q", b"x"], 2), [4])


def test_a_frozen_slot_stops_rows_and_waits_for_the_delivery_of_earlier_ones() -> None:
    stage = Stage()
    stage.apply(orders.order_group(orders.Enlist(0, DIRECTORY)))
    assert stage.batch(("BLPOP a b 0", 1), ("BLPOP a 0", 1)).replies[0].startswith(b"-CROSSSLOT")
    stage.apply(orders.order_group(orders.Freeze(SLOT, SLOT, 1)))
    assert stage.machine.blocked.unconfirmed(range(SLOT, SLOT + 1)) == [ORIGIN]
    assert stage.batch(("BLPOP a 0", 1), ("LPUSH a x;BLPOP a 0", 1), sequence=2).stopped == {0: 0, 1: 0}
    assert stage.machine.blocked.unconfirmed(range(SLOT, SLOT + 1)) == []


@pytest.mark.extended
@pytest.mark.parametrize("room", [0, 30, 100, 1000, pop_batches.REPLY_BYTES_MAX])
def test_the_fast_path_changes_no_outcome(monkeypatch: pytest.MonkeyPatch, room: int) -> None:
    monkeypatch.setattr(pop_batches, "REPLY_BYTES_MAX", room)
    for seed in range(15):
        fast, general = Stage(), Stage()
        general.machine.runner.run_scalars = lambda *_: []
        rows = [row for _ in range(2) for row in random_rows(Random(f"{seed}/{_}"), [*POPS[:8], *OTHERS])]
        assert fast.batch(*rows, proto=3) == general.batch(*rows, proto=3), rows
        assert fast.machine.digest() == general.machine.digest(), rows


def test_large_replies_stop_pipelines_and_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pop_batches, "REPLY_BYTES_MAX", 40)
    rows = ("BLPOP a 0", 2), ("XREAD BLOCK 0 STREAMS s 0", 1), ("BLPOP a 0;BLPOP a 0", 1), ("BLPOP a 0", 1)
    assert Stage().batch(*rows).stopped == {2: 0, 3: 1, 4: 0}


@pytest.mark.parametrize("size", [1000, 30_000, 100_000])
def test_a_batch_exceeds_its_limit_by_one_reply_at_most(monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    monkeypatch.setattr(pop_batches, "REPLY_BYTES_MAX", room := 200_000)
    count, fitting = 2 * room // size, -(-room // len(encode([b"q", bytes(size)], 2)))
    stage = Stage()
    stage.do("RPUSH q" + f" {'x' * size}" * count)
    outcome = stage.batch(("BLPOP q 0", count // 4), ("BLPOP none q 0", count - count // 4))
    assert (outcome.stopped, stage.do("LLEN q")) == (dict.fromkeys(range(fitting, count), 0), [count - fitting])


def test_batches_need_cluster_version_10() -> None:
    groups = (
        try_group(ORIGIN, 1, 1, 0, 2, [(encode_commands([words("BLPOP a 0")]), 1, 1)]),
        recall_group(ORIGIN, 1, 1, []),
    )
    assert [group_requirement(group).version for group in groups] == [V10, V10]


@pytest.mark.parametrize("tail", ["2", "2 1", "4 1 1", "2 2 1", "2 1 0", "2 1 1 0 1", "2 1 1025", "2 1 x", "2 1 1 1"])
def test_a_malformed_batch_is_kept_out_of_the_log(tail: str) -> None:
    group = Group(WAITING, 0, 2, encode_commands([words(f"TRY n1/a 1 1 {tail}"), words("BLPOP a 0")]))
    with pytest.raises(InvariantError, match="malformed WAITING group"):
        validate_group(group, StateMachine().components, DATABASES)
