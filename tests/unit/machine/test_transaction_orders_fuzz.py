"""Damaged orders, queries and snapshots of transactions across slots get a documented error, and halt no shard."""

from contextlib import suppress

from hypothesis import given
from hypothesis import strategies as st

from raftkv.errors import CommandError, InvariantError
from raftkv.machine.batch import SessionRequest, WatchedKey
from raftkv.machine.components import control_group
from raftkv.machine.shards import transaction_orders as orders
from raftkv.serialization import encode_msgpack
from raftkv.server.shards.transactions.values import Detail, Need, encode_query, read_values
from tests.unit.machine.shard_machines import ShardMachine, words
from tests.unit.machine.test_shard_orders import assert_survives_a_restart
from tests.unit.persistence.test_decoders_fuzz import FUZZ, mutated, mutations

PREPARED, DECIDED, NEW = (orders.TransactionId(b"origin", number, 1000) for number in range(3))
ONCE = orders.Once(bytes(16), bytes(16), 1000, 1 << 20, 7)
WATCHING = orders.Part(0, [words("SET c 1")], [b"d"], writes=True, watches=(WatchedKey(0, b"w", 2),))
ORDERS = [
    orders.Prepare(NEW, 0, WATCHING, 2, 1, 1200),
    orders.Prepare(PREPARED, 0, orders.Part(1, [words("RPUSH a y"), words("SELECT 2")]), 3, 1, 1200, 2, 1001),
    orders.Decide(NEW, 1, orders.Part(0, [words("INCR e")]), 2, (1, 2), b"layout", once=ONCE),
    orders.Decide(NEW, 1, orders.Part(0, [words("FLUSHDB")]), 2, (), b"", session=SessionRequest(bytes(16), 2, 1)),
    orders.Commit(PREPARED),
    orders.Abort(PREPARED),
    orders.Resolve(DECIDED),
    orders.Confirm([(DECIDED, b"+OK\r\n")]),
]
changed_bytes = st.tuples(st.just("set"), st.integers(0, 1 << 20), st.just(0), st.binary(min_size=1, max_size=1))
damage = mutations | st.lists(changed_bytes, min_size=1, max_size=1)
"""One changed byte often leaves an order that can be decoded."""


def busy_shard():
    shard = ShardMachine(0)
    shard.run("RPUSH a x", "SADD s m")
    for order in (
        orders.Prepare(PREPARED, 0, orders.Part(0, [words("RPUSH a y")]), 2, 1, 1200),
        orders.Decide(DECIDED, 0, orders.Part(0, [words("INCR b")]), 2, (1,), b"layout", once=ONCE),
    ):
        shard.apply(orders.transaction_group(order))
    state = shard.machine.transactions
    assert ([*state.prepared], [*state.decisions]) == ([PREPARED], [DECIDED])
    return shard


def assert_can_finish(shard):
    assert_survives_a_restart(shard)
    state = shard.machine.transactions
    for order in (*map(orders.Commit, state.prepared), orders.Confirm([(item, b"") for item in state.decisions])):
        assert isinstance(shard.apply(orders.transaction_group(order)), bytes)
    assert state.prepared == state.decisions == state.locks.by_slot == {}
    assert shard.run("SET z 1") == ["OK"]


@FUZZ
@given(order=st.sampled_from(ORDERS), mutation=damage)
def test_a_damaged_order_gets_an_error_or_is_applied(order, mutation):
    shard = busy_shard()
    data = mutated(encode_msgpack(order), mutation)
    assert isinstance(shard.apply(control_group(orders.TRANSACTIONS, data)), bytes | CommandError)
    assert_can_finish(shard)


@FUZZ
@given(mutation=damage)
def test_damaged_transactions_in_a_snapshot_are_refused_or_usable(mutation):
    shard, restored = busy_shard(), ShardMachine(0)
    try:
        restored.machine.transactions.restore(
            mutated(shard.machine.transactions.packed(), mutation), restored.machine.keyspace
        )
    except InvariantError:
        return
    assert_can_finish(restored)


@FUZZ
@given(mutation=damage)
def test_a_damaged_query_gets_an_error_or_an_answer(mutation):
    query = encode_query([Need(0, key, detail, b"m") for key in (b"a", b"s") for detail in Detail])
    with suppress(CommandError):
        assert isinstance(read_values(busy_shard().machine, mutated(query, mutation), 1000), bytes)
