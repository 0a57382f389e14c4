"""Values of any size cross shards with all of their state, in small messages and log entries."""

import pytest

from raftkv.machine.shards import transactions
from raftkv.machine.shards.transaction_orders import Stage
from raftkv.server.shards.transactions.values import VALUE_ELEMENTS_MAX
from raftkv.store.pieces import PIECE_BYTES
from tests.unit.server.shards.twin_world import TwinWorld, contents, direct, finish, key_on, run, start

MANY = [b"member:%d" % number for number in range(VALUE_ELEMENTS_MAX + 1000)]


def stream(key, count):
    return [
        *(["XADD", key, number, "job", "x" * 100] for number in range(1, count + 1)),
        ["XGROUP", "CREATE", key, "workers", 0],
        ["XREADGROUP", "GROUP", "workers", "first", "COUNT", 3, "STREAMS", key, ">"],
        ["XTRIM", key, "MAXLEN", count - 2],
    ]


VALUES = {
    "string": lambda key: [["SETRANGE", key, 5_000_000, "end"]],
    "list": lambda key: [["RPUSH", key, *MANY]],
    "set": lambda key: [["SADD", key, *MANY]],
    "sorted set": lambda key: [["ZADD", key, *(word for at, name in enumerate(MANY) for word in (at % 7, name))]],
    "hash with a TTL": lambda key: [["HSET", key, *MANY], ["HPEXPIREAT", key, 10**12, "FIELDS", 1, MANY[0]]],
    "small trimmed stream": lambda key: stream(key, 3),
    "large trimmed stream": lambda key: stream(key, 700),
    "document": lambda key: [["JSON.SET", key, "$", str([*range(100_000)])]],
    "time series": lambda key: [
        ["TS.CREATE", key],
        ["TS.MADD", *(word for at in range(9000) for word in (key, at, at))],
    ],
    "filter": lambda key: [["BF.RESERVE", key, 0.001, 500_000], ["BF.ADD", key, "x"]],
}


@pytest.fixture
def world():
    world = TwinWorld()
    yield world
    world.assert_idle()


@pytest.fixture
def stages(monkeypatch):
    """The orders that the shards have applied."""
    seen, apply = [], transactions.TransactionState._stage
    monkeypatch.setattr(transactions.TransactionState, "_stage", lambda *args: seen.append(args[2]) or apply(*args))
    return seen


@pytest.mark.parametrize("kind", VALUES)
def test_a_value_keeps_its_state_and_deadline(world, kind):
    first, second, third = (key_on(world, shard) for shard in range(3))
    world.load(*VALUES[kind](first), ["PEXPIREAT", first, 10**12])
    world.compare(["RENAME", first, third])  # the decider stores it without a trial
    world.compare(["COPY", third, second])
    world.compare(["COPY", second, third])
    world.compare(["RENAMENX", second, third])
    world.compare(["COPY", second, first, "DB", 3])
    world.compare(["RENAME", third, second])


def test_a_renamed_value_passes_in_small_batches_and_is_not_kept_on_the_way(world, stages):
    source, target = key_on(world, 1), key_on(world, 2)
    world.load(["SETRANGE", source, 20_000_000, "end"])
    allowances = world.node(0).control.transactions.allowances
    allowances.memory.set_limit(1024 * 1024, lambda: False)
    world.compare(["RENAME", source, target])
    assert max(sum(map(len, order.pieces)) for order in stages) <= 2 * PIECE_BYTES
    assert len({order.id for order in stages}) == 1


def test_commands_compute_with_large_values(world):
    first, second, third = (key_on(world, shard) for shard in range(3))
    world.load(["SADD", first, *MANY], ["SADD", second, *MANY[::2], "other"])
    assert world.compare(["SINTERCARD", 2, first, second]) == len(MANY) // 2
    assert world.compare(["ZUNIONSTORE", third, 2, first, second]) == len(MANY) + 1
    assert world.compare(["SDIFFSTORE", second, first, second]) == len(MANY) // 2
    assert len(world.compare(["ZINTER", 2, third, first])) == len(MANY)


def test_a_transaction_changes_a_large_value_before_and_after_it_moves(world):
    first, second, third = (key_on(world, shard) for shard in range(3))
    world.load(["RPUSH", first, *MANY])
    world.compare(["RPUSH", first, "a"], ["RENAME", first, second], ["LPOP", second], ["LLEN", second])
    world.compare(["RENAME", second, first], ["RPOP", first], ["RPOPLPUSH", first, third])
    world.compare(
        ["COPY", first, second], ["RENAME", first, third], ["LSET", second, 0, "b"], ["RENAME", second, first]
    )
    text = "redis.call('RENAME', ARGV[1], ARGV[2]) return {redis.call('LPOP', ARGV[2]), redis.call('LLEN', ARGV[2])}"
    world.compare(["EVAL", text, 0, third, second])


def test_a_transfer_may_take_much_longer_than_the_timeouts(world, monkeypatch):
    source, target = key_on(world, 0), key_on(world, 1)
    world.load(["SETRANGE", source, 10_000_000, "end"])
    monkeypatch.setattr("tests.unit.server.shards.harness.DELAY_S", 0.06)
    began = world.now
    world.compare(["RENAME", source, target], timeout_s=1)
    assert world.now - began > 10


@pytest.mark.parametrize("shard", [1, 2])
def test_a_transfer_survives_the_leader_of_either_shard(stages, shard):
    world = TwinWorld(size=3)
    source, target = key_on(world, 1), key_on(world, 2)
    world.load(["SETRANGE", source, 3_000_000, "end"])
    outcome = start(world, ["RENAME", source, target])
    world.until(lambda: len(stages) == 3)
    world[shard].kill_leader()
    assert finish(world, [outcome]) == [world.on_twin(["RENAME", source, target])]
    assert contents(*(group.machine for group in world.groups)) == contents(world.twin)


def test_a_snapshot_holds_a_value_that_has_partly_arrived(world, stages):
    source, target = key_on(world, 2), key_on(world, 1)
    world.load(["RPUSH", source, *MANY])
    outcome, state = start(world, ["RENAME", source, target]), world[1].machine.transactions
    world.until(lambda: len(stages) == 2)
    checksum, packed = state.checksum, state.packed()
    state.staged.drop(stages[0].id)
    assert state.checksum != checksum
    state.restore(packed, world[1].machine.keyspace)
    assert state.checksum == checksum
    assert finish(world, [outcome]) == [b"OK"]
    assert direct(world, "LRANGE", target, 0, -1) == MANY


def test_damaged_pieces_change_nothing(world):
    source, target = key_on(world, 2), key_on(world, 1)
    world.load(["RPUSH", source, *MANY])
    add = world[1].machine.transactions.staged.add
    world[1].machine.transactions.staged.add = lambda order: add(Stage(order.id, order.name, 1, 0, 0, [b"damaged"]))
    assert "cannot be read; nothing was done" in str(run(world, ["RENAME", source, target]))
    assert contents(*(group.machine for group in world.groups)) == contents(world.twin)


def test_the_payload_of_a_client_is_never_read_as_a_packed_value(world):
    source, target = key_on(world, 2), key_on(world, 1)
    world.load(["SADD", source, "a"])
    other = key_on(world, 1, "other")
    assert "payload" in str(world.compare(["RENAME", source, target], ["RESTORE", other, 0, b"\xff\x00text"])[1])
